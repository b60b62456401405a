"""Serve tasks. raft_actors/serve/__init__.py has the public names. Start with adapter.py."""
