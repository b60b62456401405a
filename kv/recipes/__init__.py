"""What runs in the caller only: one file for each thing that a user looks for.

A lock is waited for in lock.py. Its commands are encoded in kv/protocol/leases.py, and kv/server/leases.py grants it.
"""
