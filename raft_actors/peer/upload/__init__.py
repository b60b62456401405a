"""The thread that uploads a group's archive. archive_control.py says when, and raft_actors/archive has the protocol."""
