"""What a durable actor on Ray tells its operator. No call and no commit depends on it.

- measuring.py: the times and sizes of calls and commits. recording.py: their rows in a recorded run.
- monitor.py: reports a restart, and runs the threads of notes.py and metrics.py.
- notes.py: keeps the actor's warnings and the names of its unsaved attributes in the store, for the command line.
- metrics.py: counts calls and commits, for Prometheus.
"""
