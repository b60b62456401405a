"""Rigs and example classes for the tests of durable actors and Serve tasks."""
