"""Measures how many sessions of an agent fit into a store, and what a large store costs.

sessions.py reads or makes up conversations, and programs.py replays them through entities. comparison.py alternates the
turns of two sides (side.py). large.py has the two runs with gigabytes of sessions, and tables.py makes all tables.

programs.py, side.py and large.py need pydantic-ai, which benchmarks/installs.py installs.
"""
