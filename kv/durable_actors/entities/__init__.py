"""Runs entities: durable objects that are loaded by their id, many in each process.

The entities of one class and name are a *collection*. A *host* is a Ray actor that holds some of them in memory. The
first call of `sessions["ann"]` activates that entity in its host, and the host deactivates the entity when it is idle.
The design and its safety argument are in docs/internals/design/entities.md.

A key in the store, the *plan*, names the present hosts (kv/durable_actors/collection_keys.py).

Each folder says which process runs it:

- caller: `kv.entities` and the handles.
- host: the hosts, and the entities in them.

The files at the top run in both, and import from neither folder:

- routes.py: finds the plan and the hosts, and replaces them. placement.py: chooses the nodes of new hosts.
- envelopes.py: a call on its way to a host. order.py: keeps each caller's calls in order.
- rows.py: the rows of a map, and their outcomes.
- present_call.py: the call to which the running code belongs.
- deletion.py: deletes an entity's state. task_ids.py: the ids by which a retry is recognised afterwards.
"""
