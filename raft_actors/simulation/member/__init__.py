"""The two processes of one simulated member: its peer, and the server with the state machine.

The files come in two layers. The lower one only queues work, so that a test can also run each step by hand:

    peer.py, writers.py, transfers.py    the peer's engine, its writes, and the slices of its snapshots
    memory_storage.py                    the disk
    invitable.py                         a new member, until the leader invites it

The upper one schedules that work on the timeline:

    timed_peer.py, timers.py             the peer's threads
    server.py, loop.py                   the server's process, and its event loop
    link.py                              the socket between the two processes
    member.py                            starts, kills and pauses both

surroundings.py says what each layer needs from outside.
"""
