"""Runs in a host: a Ray actor that holds some of a collection's entities in memory.

- host.py: decides in which host a call runs. host_actor.py makes it a Ray actor.
- relocator.py: replaces the hosts if one is on a draining node.
- plan_reader.py: what the host knows of the plan. arrival.py: the tries of one call.
- activations.py: runs the calls of the entities in memory. `Activations.evict` decides the eviction order: the least
  recently used idle entity goes first.
- activation.py: one entity in memory, with its three states. thread_jobs.py: runs a sync class's calls in threads.
- call_hooks.py: where an entity's call differs from a durable actor's. entity_object.py: how an entity deletes itself.
- row_group.py: runs one entity's rows of a map as one call.
- shared_services.py: the connection and the threads that a host's entities share, and each entity's `Dependencies`.
- entity_succession.py: whether a load may create a missing state. entity_recording.py: an entity in a recorded run.
- stream_items.py: the items of a generator method. class_mismatch.py: notices an edited class after a restart.
- context.py: what each entity is told about its process.
- group_commit.py: sends the commits of several entities as one store commit. group_read.py: reads their states.
- expiring_calls.py: remembers an entity's calls in records that expire.
- answered_results.py: deletes the stored results of answered calls before they expire.
- suspects.py: bars an entity that keeps killing its host.
- deactivation.py: how an object ends, with its `__ray_shutdown__`.
- reporting.py: the host's status and metrics.

A shared client may start its task inside one entity's `__init__`, so discarding an entity cancels only its calls and
the tasks that refer to it. Others can change only objects that nothing saves.

Reference counting frees a dropped object, because the cycle collector counts objects and not bytes, and would let many
large caches pile up. So no frame or call may keep an exception after passing it on: its traceback holds the object.

An open call takes more memory in Ray than a small entity, and the allocator would keep part of that after a burst of
calls. So at the next pause, a host returns its freed memory to the system.
"""
