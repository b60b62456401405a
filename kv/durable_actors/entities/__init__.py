"""Entities: durable objects that are loaded by their id, many in each process.

The entities of one class and name are a *collection*. A few Ray actors, its *hosts*, hold those that are in use, and
the *plan* is the key that names the present hosts (collection_keys.py). The design and its safety argument are in
docs/internals/design/entities.md.

In the caller's process:

- deployment.py: `kv.entities`, which starts or replaces the hosts.
- handles.py: `sessions["ann"].say.remote(...)`.
- routes.py: how a handle finds the plan and the hosts. ray_route.py does that on Ray, in_memory.py in a test.
- order.py: keeps each caller's calls in order. Its second half runs in the host.

In a host:

- host_actor.py: the Ray actor, which follows the plan, and forwards calls once it is replaced.
- activations.py: the entities in memory, their calls and their eviction. It needs no Ray.
- reporting.py: the host's status and metrics.
- context.py: what each entity is told about its process.
- suspects.py: bars an entity that keeps killing its host.
"""
