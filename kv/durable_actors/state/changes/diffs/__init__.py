"""Saves a large dict, list, set or deque of constant items by its changes.

- tracking.py: which containers of an actor are saved this way. container.py: the comparison and the load of one.
- edits.py: the difference between two lists. census.py: whether items are constant, and what they consist of.
- journal.py: the stored diffs of one container. numbers.py: a faster comparison for numbers.
"""
