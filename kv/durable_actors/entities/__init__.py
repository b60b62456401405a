"""Runs entities: durable objects that are loaded by their id, many in each process.

The entities of one class and name are a *collection*. A *host* is a Ray actor that holds some of them in memory. The
first call of `sessions["ann"]` activates that entity in its host, and the host deactivates the entity when it is idle.
The design and its safety argument are in docs/internals/design/entities.md.

- collection_keys.py: the keys of a collection. One of them, the *plan*, names the present hosts.

In the caller's process:

- deployment.py: `kv.entities`, which starts or replaces the hosts.
- handles.py: `sessions["ann"].say.remote(...)`.
- routes.py: how a handle finds the plan and the hosts. ray_route.py does that on Ray, in_memory.py in a test.
- order.py: keeps each caller's calls in order. The waiting runs in the host.

In a host:

- host_actor.py: the Ray actor, which follows the plan, and forwards calls once it is replaced.
- activations.py: activates entities, and runs their calls. `Activations.evict` decides the eviction order: the least
  recently used idle entity goes first.
- shared_parts.py: the connection and the threads that a host's entities share, and each entity's `Dependencies`.
- context.py: what each entity is told about its process.
- group_commit.py: sends the commits of several entities as one store commit.
- expiring_calls.py: remembers an entity's calls in records that expire.
- suspects.py: bars an entity that keeps killing its host.
- deactivation.py: how an object ends, with its `__ray_shutdown__`.
- reporting.py: the host's status and metrics.
"""
