"""What replication and elections need besides the core: limits and timeouts of calls, and timers. No I/O."""
