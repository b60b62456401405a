"""Takes the changes of a durable object to the store.

A *checkpoint* is all that must be committed before a call may answer. An *instance* is one process of the actor.

- checkpoint.py: what a checkpoint holds. outgoing.py: its messages and queue items.
- live.py: collects the object's changes, and the calls that made them, into checkpoints.
- committer.py: the queue of checkpoints, and their commits. gathering.py: delays a commit so that more calls share it.
- remembered_calls.py: the results of recent calls, so that a repeated call does not run twice.
- large_calls.py: the calls that Ray may repeat much later, to rebuild a lost result.
- once_hashes.py: the ids of `kv.once` calls, for a day after their records are gone.
- bundles.py: joins the values of an entity in a few compressed keys.
- outgoing_growth.py: whether a commit's messages need space in a full store.
- staging.py: changes that are too large for one commit.
- owner.py: the head key, which names the current instance and keeps older instances from writing.
- lease.py: for how long an instance may answer reads without asking the store.
- outside.py: how a deletion or a copy of the state waits for the end of that lease.
- connection.py: the clients through which an instance reaches its store.
- reading.py: reads a state's keys at one moment, while an instance may be writing.
"""
