"""Benchmarks entities against durable actors of their own, a plain actor, and optionally a base commit.

workloads.py runs in a side (benchmarks/shapes/side.py). comparison.py alternates the turns, and makes the tables.
"""
