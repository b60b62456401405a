"""The simulated member of a Raft group, and the safety checks that watch it.

A member is the product's engine, storage and application host, without threads, sockets or Ray. It queues its work and
never decides when that work happens. One of two worlds does:

- ../rig: a test moves each message, write and apply call by hand;
- ../sim: a seed draws delays and faults.
"""
