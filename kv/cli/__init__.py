"""The `raft-kv` command line, including its demo and its benchmark.

main.py is the entry point. `import raft_actors.kv` does not import this package.
"""
