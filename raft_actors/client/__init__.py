"""The client of a group: sessions, retries, batches, and the one thread of a process that sends.

See also: what a command means (kv/client.py and other callers).

Pure, given `now_ms` and a random generator: limits, operation, route, pending_operations, outcomes, direct, engine.
Threads: sender, futures, shared_client. Ray: ray_servers alone.
"""
