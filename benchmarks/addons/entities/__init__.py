"""Benchmarks entities against durable actors of their own, against Restate, and optionally against a base commit.

workloads.py runs in a side (benchmarks/shapes/side.py). comparison.py alternates the turns, and makes the tables.
restate_side.py and restate_service.py run Restate. They need what benchmarks/Makefile installs.
"""
