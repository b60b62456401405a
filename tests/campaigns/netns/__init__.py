"""Several hosts on one machine: a network namespace for each node of Ray, real partitions by nftables.

`make campaign NAME=netns-chaos ARGS=--chaos=20` (root). What came of it: docs/results/netns-chaos.csv,
docs/internals/test-results.md.
"""
