"""What a durable object needs from the process that it runs in.

- host.py: the interface, and its implementation for an object outside Ray.
- ray_process.py: the implementation for a Ray actor.
- creation.py: what `Actor.remote(...)` adds for a durable class, with kept_arguments.py and package_files.py.
- ray_objects.py: fetches and rebuilds `ObjectRef`s and actor handles.
- libraries.py: rejects an object without a key in a task or actor, and a deployment actor of Ray Serve.
"""
