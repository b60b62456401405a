"""The process that holds a member's state machine, applies committed commands exactly once, and answers clients.

Each member is two Ray actors on one node: the *peer* runs Raft, and the *server* is this package. Start with
machine.py (the user's interface), then applier.py (applying), server.py (the peer and the clients, without I/O) and
actor.py (the I/O).
"""
