"""Benchmarks a durable counter against what a user would weigh it with: Restate, DBOS, and an actor that uses Redis.

- counters.py: runs in the side's process (shapes/side.py), starts every counter, and measures one turn.
- restate_object.py, dbos_workflow.py, redis_actor.py: one rival each. They need what benchmarks/Makefile installs.
- comparison.py: runs in the command's process, alternates the turns, and makes the table.
"""
