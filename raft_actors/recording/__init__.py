"""Records a group's operations and events as tables in a directory (a *run*), which `raft_actors.analysis` reads.

Start with schema.py. This package imports neither Ray nor pandas.
"""
