"""What durable actors add to the store's own commands. kv/cli/plugins.py loads this module."""

from __future__ import annotations

from typing import Final

from raft_actors.addons.durable_actors.cli.demo_step import run_tickets
from raft_actors.addons.durable_actors.cli.findings import examine
from raft_actors.addons.durable_actors.cli.state_conflicts import check_dump
from raft_actors.kv.cli.plugins import Plugin

PLUGIN: Final = Plugin(
    examine=examine,
    check_dump=check_dump,
    demo_title="killing a durable actor",
    demo_step=run_tickets,
)
