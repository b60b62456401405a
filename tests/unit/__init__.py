"""Tests without Ray: one folder for each folder of the product, under its name."""
