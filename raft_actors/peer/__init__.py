"""The *peer*: the Ray actor that runs Raft for one member, by connecting the pure core to disk, network and timers.

From the outside in: actor.py is the Ray actor, peer.py its lifecycle, runtime.py its daemon threads, and engine.py the
single-threaded logic that calls raft_actors/core. The state machine is in another process (raft_actors/application).
"""
