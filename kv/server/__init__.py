"""What runs in the members only: the replicated state, and the actor that serves it.

machine.py applies each command to the keyspace and three tables. A lock is granted in leases.py, and an item is handed
out in queues.py.
"""
