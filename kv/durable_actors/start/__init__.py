"""Builds a durable object from its `__init__` and its stored state.

- starting.py: the steps of a start.
- loading.py: takes ownership of the stored state, and reads that state.
- succession.py: whether a new actor may continue from the state of another job.
- cleanup.py: deletes the states of unnamed actors and objects that have ended.
- versions.py: makes a stored state fit the class.
- init_messages.py: which timers of `__init__` an existing state gets.
- installing.py: gives the object that state, or lets it keep what `__init__` has made.
- holders.py: checks that nothing still uses an object that the load has replaced.
"""
