"""What durable actors add to `raft-kv`. This folder runs in a shell, and plugin.py hands it to the command line.

- commands.py: `actors`, `actor`, `messages` and `copy-actor`.
- findings.py: the checks of `raft-kv doctor`.
- state_conflicts.py: the check of `raft-kv load`.
- demo_step.py: a step of `raft-kv demo`.
"""
