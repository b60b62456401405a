"""The module that the command line lists in kv/cli/plugins.py."""

from __future__ import annotations

from typing import Final

from raft_actors.kv.cli.plugins import Plugin
from raft_actors.kv.durable_actors.cli.commands import COMMANDS
from raft_actors.kv.durable_actors.cli.demo_step import run_tickets
from raft_actors.kv.durable_actors.cli.findings import examine
from raft_actors.kv.durable_actors.cli.state_conflicts import check_dump

PLUGIN: Final = Plugin(
    section="Durable actors",
    commands=COMMANDS,
    examine=examine,
    check_dump=check_dump,
    demo_title="killing a durable actor",
    demo_step=run_tickets,
)
