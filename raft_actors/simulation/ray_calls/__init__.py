"""In a simulated task, Ray's tasks and actors are further simulated processes, and no call reaches a real Ray.

gate.py       diverts Ray's functions in the threads of a simulation: to cluster.py, or to an error
internals.py  the private names of Ray that this takes
cluster.py    the functions that are simulated, such as `ray.get`, and remote functions
actors.py     actors, their handles, and the order of their calls
calls.py      one call of a remote function or a method: its options, its arguments and its attempts
objects.py    refs, their owners, and the copies that travel between processes

docs/guide/simulation.md lists the subset. tests/support/simulation/like_ray.py compares it with Ray.
"""
