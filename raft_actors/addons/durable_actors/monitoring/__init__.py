"""Tells an operator what a durable actor is doing. No call and no commit depends on this folder's reports.

- measuring.py: the times and sizes of calls and commits. recording.py: their rows in a recorded run.
- monitor.py: reports a restart, and runs the threads for the notes and the metrics.
- notes.py: keeps the actor's warnings and the names of its unsaved attributes in the store, for the command line.
- metrics.py: counts calls and commits, for Prometheus.
"""
