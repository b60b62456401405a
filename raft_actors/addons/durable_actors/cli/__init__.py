"""What durable actors add to `raft-kv`. This folder runs in a shell, and kv/cli/plugins.py lists it.

- commands.py: `actors`, `actor`, `messages` and `copy-actor`.
- findings.py: the checks of `raft-kv doctor`.
- state_conflicts.py: the check of `raft-kv load`.
- demo_step.py: a step of `raft-kv demo --all`.
- plugin.py: hands the last three to the command line.
"""
