"""Worlds in which the real keeper repairs a running group, while nodes come, drain, die and return."""
