"""Decides whose code runs when in a durable object, so that each change belongs to a known call.

- actor_call.py: one run of a call.
- endings.py: the call's result or exception, and how a repeat gets it from the record.
- call_errors.py: the errors of a call that cannot be completed.
- arguments.py: the call's id, and copies of its arguments.
- copies.py: copies a result or an argument by pickling.
- call_states.py: the states of a call, and which thread writes each.
- scheduler.py: runs calls and tasks under one mutex.
- mutex.py: that mutex.
- waiting.py: how a call waits, in a thread or on an event loop.
- pool.py: threads on demand.
- threads.py: finds the threads that can change the object without the mutex.
"""
