"""Runs entities: durable objects that are loaded by their id, many in each process.

The entities of one class and name are a *collection*. A *host* is a Ray actor that holds some of them in memory. The
first call of `sessions["ann"]` activates that entity in its host, and the host deactivates the entity when it is idle.
The safety argument is in docs/internals/safety.md#entities-and-messages.

A key in the store, the *plan*, names the present hosts (raft_actors/addons/durable_actors/collection_keys.py).

Each folder says which process runs it:

- caller: `kv.entities` and the handles.
- host: the hosts, and the entities in them.

The files at the top run in both, and import from neither folder:

- routes.py: finds the plan and the hosts, and replaces them. placement.py: chooses the nodes of new hosts.
- envelopes.py: a call on its way to a host. order.py: keeps each caller's calls in order.
- rows.py: the rows of a map, and their outcomes.
- present_call.py: the call to which the running code belongs.
- deletion.py: deletes an entity's state. task_ids.py: the ids by which a retry is recognised afterwards.

The known limits of calls:

- If a caller's clock is over a minute ahead, a retry after ten minutes may run again.
- In an outage, a call can take twice `timeout_s`, because its commit waits for those of other entities.
- Ray holds a call back until its `ObjectRef` arguments are ready. If a deployment has ended the call's host by then,
  the call fails. So `ray.wait` for a slow argument before the call.
- If a call of a `kv.resumable` method is interrupted and never retried, the store remembers that call until the entity
  is deleted.
- If `__init__` saves a global's mutable value, or a frame that shares a global's arrays, each load searches the whole
  host for callbacks that hold it (start/holders.py), and warns once that takes 0.1 s. Another entity's closure over
  that global counts as such a callback.

Of deletions:

- A deleted entity can be created again by the retry of a call that had committed nothing, or by a message that a killed
  deletion has left.
- If a deletion cannot reach the entity's host, the entity's next call there raises `Interrupted`.
- A deletion of over 2,000 keys that is killed leaves the rest until the id's next deletion or call. `prune` misses
  them.

Of hosts:

- Every host watches all messages of its collection. The threads of a discarded entity stay in its host.
- While you go back to a lower version, a replaced host can still migrate or create an entity. That entity's calls then
  raise until you deploy the newer class again.
- If `kv.entities` is killed while a new host waits for a node, that host keeps waiting until `stop()`. Two simultaneous
  starts can each get half of the last GPUs, and both time out.
- After a `stop()` during the first start, calls may go to dead hosts until the next `kv.entities`. After any `stop()`
  and new start, other processes may get `ActorDiedError` for 5 s.
- `raft-kv doctor` sees no call of a replaced host, and a recorded run does not show its death.
"""
