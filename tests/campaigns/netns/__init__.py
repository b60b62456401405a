"""A campaign with real network partitions: each Ray node has a network namespace, and nftables drops its packets.

Run it as root: `make campaign NAME=netns-chaos ARGS=--chaos=20`. The results are in build/results/netns-chaos.csv.
"""
