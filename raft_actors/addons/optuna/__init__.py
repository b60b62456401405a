"""Optuna's journal. raft_actors/optuna/__init__.py has the public names."""
