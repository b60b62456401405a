"""`python -m raft_actors.kv`, the same as `raft-kv`."""

from __future__ import annotations

from raft_actors.kv.cli.main import main

main()
