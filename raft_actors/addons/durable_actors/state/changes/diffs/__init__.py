"""Saves a large dict, list, set or deque of immutable items by its changes.

- tracking.py: chooses which containers of an actor are saved this way.
- memo.py: how an attribute's pickle refers to such a container.
- shared_items.py: rules out a container that shares an item with the rest of the state.
- container.py: compares, saves and loads one container. journal.py: the stored diffs of one container.
- edits.py: the difference between two lists. numbers.py: a faster comparison for a container of numbers.
- census.py: checks that the items are immutable, and counts what they consist of.

Each kept item was compared by identity with a shallow copy, which keeps it alive. That follows the pickling, because
pickle methods may change the container. Diffs are ordinary changes, so the journal has no gap.
"""
