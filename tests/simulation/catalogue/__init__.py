"""Plays the rows of tests/support/catalogue in the simulation."""
