"""What replication and elections need besides the core: calls to other peers, their flow control, and timers."""
