"""`python -m raft_actors.kv`, the same as `raft-kv`.

Here:   nothing but the call.
See also: commands (kv/cli/main.py).
"""

from __future__ import annotations

from raft_actors.kv.cli.main import main

main()
