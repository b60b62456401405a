"""Durable actors: classes whose attributes are committed with each call.

This folder runs in the user's actor. The safety argument is in docs/internals/safety.md#durable-actors.

The files at the top are what users or stored data depend on, and the boundary to the store:

- decorator.py: `durable`, the decorators of methods, `atomic`, `enqueue` and `send`. settings.py: their arguments.
- deleting.py: `delete_durable`.
- table.py: `Table`. lists.py: `List`. errors.py: the private errors; the public ones are in kv/errors.py.
- layout.py: an actor's keys in the store. head.py and records.py: the values of its head key and of its calls' records.
- collection_keys.py: the keys that describe a collection of entities.
- stored_names.py: the functions that stored pickles call. store_handles.py: what a saved handle of a store means.
- store.py: the one file through which the others reach the store.
- cpython.py: what durable actors read of CPython's internals.

The runtime runs one durable object, and imports no feature. What differs between the kinds of object is handed in
(start/dependencies.py). Each of the runtime's folders imports only from those after it in this list:

- calls: the path of a call, from its arrival to the answer.
- start: builds the object from `__init__` and the stored state.
- commit: from changed bytes to the store.
- scheduling: whose code runs when.
- state: from objects to bytes, and back.
- process: what a durable object needs from Ray.
- monitoring: what the actor tells its operator. The other folders fill in its measurements.

The features are above the runtime:

- entities: many durable objects in one process, and their handles.
- messages: the messages and timers of `kv.send`.
- write_behind: calls that answer before their commit, and `kv.committed`.
- admin: lists, reads, copies and deletes states from outside.
- wrapping: makes a class durable, and gives each of its objects a runtime with messages and write-behind.

At the very top are the tools:

- cli: what durable actors add to `raft-kv`.
- survival: `kv.testing.assert_survives_crashes`.
"""
