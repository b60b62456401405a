"""Benchmarks entities against durable actors of their own, and against the targets of entities.

workloads.py runs in a side (shapes/side.py). comparison.py alternates the turns, and makes the table.
"""
