"""Durable actors: classes whose attributes are committed with each call.

This folder runs in the user's actor, where it uses only the store's public calls. The design and its safety argument
are in docs/internals/design/durable-actors.md.

The files at the top are what users or stored data depend on:

- decorator.py: `durable`, the decorators of methods, `atomic`, `enqueue` and `send`. settings.py: their arguments.
- confirmation.py: `committed`, with which a caller waits for the commit of write-behind calls.
- table.py: `Table`. lists.py: `List`. errors.py: the errors.
- listing.py: the list of a store's actors. inspection.py: reading and deleting a state from outside.
- copying.py: copying a state.
- layout.py: an actor's keys in the store. stored_names.py: the functions that stored pickles call.
- probing.py: the hook of `kv.testing.assert_survives_crashes`.
- advice.py: the warnings about a class, each logged once. time_of_day.py: the clock of timers and ages.

Each folder imports only from the folders below it in this list:

- entities: many durable objects in one process, and their handles. collection_keys.py has their keys.
- calls: the path of a call, from the method's wrapper to the answer.
- mail: when the messages of `kv.send` are delivered.
- start: building the object from `__init__` and the stored state.
- monitoring: what the actor tells its operator: restarts, warnings and metrics. Its measuring.py alone is below
  all folders, which fill in the measurements.
- commit: from changed bytes to the store.
- scheduling: whose code runs when.
- state: from objects to bytes, and back.
- hosts: what a durable object needs from Ray.
"""
