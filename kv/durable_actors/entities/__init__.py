"""Runs entities: durable objects that are loaded by their id, many in each process.

The entities of one class and name are a *collection*. A *host* is a Ray actor that holds some of them in memory. The
first call of `sessions["ann"]` activates that entity in its host, and the host deactivates the entity when it is idle.
The design and its safety argument are in docs/internals/design/entities.md.

- collection_keys.py: the keys of a collection. One of them, the *plan*, names the present hosts.

In the caller's process:

- deployment.py: `kv.entities`, which starts or replaces the hosts.
- handles.py: `sessions["ann"].say.remote(...)`.
- data_frame.py: `sessions.to_frame(...)`, which reads the stored states into pandas.
- routes.py: how a handle finds the plan and the hosts. ray_route.py does that on Ray, in_memory.py in a test.
- placement.py: chooses the nodes of new hosts.
- order.py: keeps each caller's calls in order. The waiting runs in the host.
- deletion.py: deletes an entity's state. An entity that deletes itself runs this in its host.

In a host:

- host.py: decides in which host a call runs. host_actor.py makes it a Ray actor.
- relocator.py: replaces the hosts if one is on a draining node.
- plan_reader.py: what the host knows of the plan. envelopes.py: a call as it arrives.
- activations.py: runs the calls of the entities in memory. `Activations.evict` decides the eviction order: the least
  recently used idle entity goes first.
- activation.py: one entity in memory, with its three states. thread_jobs.py: runs a sync class's calls in threads.
- shared_parts.py: the connection and the threads that a host's entities share, and each entity's `Dependencies`.
- context.py: what each entity is told about its process.
- group_commit.py: sends the commits of several entities as one store commit. group_read.py: reads their states.
- expiring_calls.py: remembers an entity's calls in records that expire.
- answered_results.py: deletes the stored results of answered calls before they expire.
- suspects.py: bars an entity that keeps killing its host.
- deactivation.py: how an object ends, with its `__ray_shutdown__`.
- reporting.py: the host's status and metrics.
"""
