"""Wrappers for calling other processes through Ray: actor names, lookups and timeouts.

Raft peers, servers and clients all use this package. It treats their messages as opaque bytes.
"""
