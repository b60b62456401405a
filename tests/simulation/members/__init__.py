"""Random changes of members in `raft_actors.simulate`, under kills and partitions, judged by the checker."""
