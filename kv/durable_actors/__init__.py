"""Durable actors: classes whose attributes are committed with each call (docs/internals/adr/0041 and 0053).

This folder runs in the user's actor, and uses only the store's public calls. In reading order:

What a user writes
- decorator.py: `durable`, the marks of methods, `atomic` and `enqueue`. settings.py: their arguments.
- table.py: `Table`. inspection.py: listing, reading and deleting a state from outside.

The path of a call
- wrappers.py: how a method becomes a call. instance.py: the path of one call, and what follows if it is undone.
  hints.py: the advice to let calls overlap.
- live.py: the object on which methods run, and the changes that it has not committed yet.
  sharing.py: which overlapping calls share a snapshot.
- nested.py: methods and blocks that run inside a call, or as background work.
- scheduler.py: whose code runs when. mutex.py and waiting.py: how a call waits, in a thread or on an event loop.
- calls.py: a call and its ending. arguments.py and fingerprints.py: its id, and copies of its arguments.

From objects to bytes
- attributes.py: which attributes are the state. snapshots.py and entries.py: what has changed in them, and in tables.
- class_attributes.py: the warning about state that belongs to the class.
- pickling.py: how a value is pickled. primitives.py: locks, events and queues. views.py: views.
- chunks.py: large values.

From bytes to the store
- committer.py: the queue of checkpoints, and their commits. records.py: which calls are remembered.
- staging.py: changes that are too large for one commit.
- owner.py: the head key, which names the current instance and keeps older instances from writing.
- layout.py: the keys and their values.

A start
- starting.py: its steps. loading.py: taking the head and reading. versions.py: making a stored state fit the class.
- unpickling.py: reading attributes without their classes.
- finalizers.py: keeps objects with a `__del__` out of a trial load.
- threads.py: finds the threads that were given the actor.
- holders.py: the check that nothing still uses an object that the load has replaced.

host.py is what an instance needs of Ray, and ray_host.py is the only file that imports Ray.
"""
