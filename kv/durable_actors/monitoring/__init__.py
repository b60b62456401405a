"""What a durable actor on Ray tells its operator. No call and no commit depends on it.

- monitor.py: reports a restart, and runs the threads of the other two files.
- notes.py: keeps the actor's warnings and the names of its unsaved attributes in the store, for the command line.
- metrics.py: counts calls and commits, for Prometheus.
"""
