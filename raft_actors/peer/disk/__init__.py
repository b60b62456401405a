"""Decisions about a peer's disk: when it is synced and measured, how full it is, and how to free space. No I/O."""
