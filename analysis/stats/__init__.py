"""Statistics of a recorded run: rates, latencies, outages, replication, and comparisons of two runs."""
