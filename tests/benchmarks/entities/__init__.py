"""Benchmarks entities against durable actors of their own, against an earlier commit, and against Restate.

workloads.py runs in a side (shapes/side.py). comparison.py alternates the turns, and makes the tables.
restate_side.py and restate_service.py run Restate. They need what the Makefile installs.
"""
