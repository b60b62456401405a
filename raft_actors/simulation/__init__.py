"""A whole store in one thread and in virtual time.

The Raft core, the peer's engine, its timers, the server and the state machine are the real ones. This folder replaces
what is around them: threads, sockets, disks and Ray. Each delay is an event on one timeline (timeline.py), and is drawn
from one seed, so a seed repeats a run exactly. world.py puts the parts together.

The client is the real one too. simulation.py connects it to a world, with a runtime (client_runtime.py) whose waits
run the timeline (virtual_time.py). The user's coroutines are events of that timeline (event_loop.py).

`Faults` is the real class as well, whose injector (injector.py) acts on the world. So is `Members`, whose leader
(membership.py) and keeper (keeper.py) are simulated. recording.py writes the run.
"""
