"""Helpers for the tests of the archive: an in-memory bucket, fake clusters and sample objects."""
