"""Benchmarks durable actors against a plain actor, hand-written checkpoints, and optionally a base commit.

- subjects.py: the actor classes. table.py: the workloads, and their targets.
- actors.py: runs in each side's process (benchmarks/shapes/side.py), and measures one turn.
- comparison.py: runs in the command's process, alternates the turns, and makes the tables.
- lists.py: compares `kv.List` with plain containers, without Ray.
"""
