"""What a durable object needs from the process that it runs in, and from Ray.

- interface.py: the `Process` interface, and `LocalProcess`, its implementation for an object outside Ray.
- ray_process.py: `RayProcess`, the implementation for a Ray actor.
- creation.py: what `Actor.remote(...)` adds for a durable class, so that Ray can restart the actor.
- kept_arguments.py: keeps large constructor arguments in Ray's object store, for the restarts.
- class_pickle.py: explains why a class cannot be sent to its processes.
- package_files.py: lets a process without raft-actors load a durable class.
- placement_groups.py: removes the placement groups of the previous run of `__init__`.
- ray_objects.py: fetches and rebuilds `ObjectRef`s and actor handles.
- libraries.py: rejects the uses of a durable class, as in Ray Tune or Serve, that would give it the wrong state.
- advice.py: logs warnings and errors, and remembers them for `raft-kv doctor`.
- probing.py: the hook through which a crash test kills the process around a commit.
"""
