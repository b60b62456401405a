"""A peer's part in the archive: when to upload, and what. raft_actors/archive has the protocol."""
