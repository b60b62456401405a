"""Numbers from a run's frames: rates, latencies, outages, replication, and comparisons of two runs."""
