"""What is built on the store, and optional: durable actors with entities, Serve tasks, and Optuna's journal.

Users import these from `raft_actors.kv`, `raft_actors.serve` and `raft_actors.optuna`. Other code only lists them.
"""
