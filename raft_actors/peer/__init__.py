"""The peer: the Ray actor that runs Raft for one member, by connecting the pure core to disk, network and timers.

From the outside in: actor.py is the Ray actor, peer.py its lifecycle, runtime.py starts the threads of daemons/, and
engine.py is the single-threaded logic that calls raft_actors/core. The other folders each hold one duty of the engine.

Processes of different releases exchange pickles that name actor.py, environment.py, membership.py, replays.py and
snapshots/__init__.py, so the classes in those files must not move.
"""
