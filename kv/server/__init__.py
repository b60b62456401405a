"""The server side of the key-value store: the replicated state machine, and the Ray actor that hosts it.

Start with machine.py, which applies each command to the keys, leases, locks, queues and rate limiters.
"""
