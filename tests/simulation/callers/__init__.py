"""Worlds for the product's own callers: the real client, with its threads stepped on one event loop in virtual time."""
