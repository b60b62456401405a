"""Builds a durable object from its `__init__` and its stored state.

- starting.py: the steps of a start.
- loading.py: takes ownership of the stored state, and reads that state.
- versions.py: makes a stored state fit the class.
- holders.py: checks that nothing still uses an object that the load has replaced.
"""
