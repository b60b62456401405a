"""Serve tasks. raft_actors/serve/__init__.py has the public names. Start with adapter.py.

A task is a queue item and a record, which one commit writes and one commit ends. The last commit is fenced by the claim
and compares the record's version, so only the holder gives a result, and a cancelled task stays cancelled.

- The consumer counts runs, because the queue's dead letters would leave a task pending. Items that were tried before
  are claimed singly, to keep their counts.
- A known id raises `AlreadyExists`, since it may mean a repeat or new work. An unknown id is not `PENDING`, or a poll
  for an expired task would never end. A `STARTED` status would cost a write.
- A thread that blocks in C cannot be interrupted, so 10 s after its `time_limit` the replica is replaced.
- No capacity is kept for results, which may each be a megabyte. The adapter makes no lease reads, which would slow
  every failover.
"""
