"""Saves a large dict, list, set or deque of immutable items by its changes.

- tracking.py: chooses which containers of an actor are saved this way.
- container.py: compares, saves and loads one container. journal.py: the stored diffs of one container.
- edits.py: the difference between two lists. numbers.py: a faster comparison for a container of numbers.
- census.py: checks that the items are immutable, and counts what they consist of.
"""
