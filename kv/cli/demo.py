"""The options of `raft-kv demo`. demo_run.py has its steps."""

from __future__ import annotations

from typing import Any

import click

from raft_actors.analysis.exit_codes import Question
from raft_actors.common.checks import DAY_S, number
from raft_actors.common.command_line import FOLDER, Seconds
from raft_actors.common.system import require_supported_system


@click.command("demo", cls=Question)
@click.option(
    "--all",
    "all_failures",
    is_flag=True,
    help="Also kill a durable actor, restart all members, kill a queue's worker, and delete the members' data to "
    "restore it from the archive.",
)
@click.option(
    "--address",
    metavar="HOST:PORT",
    help="Run the demo on this Ray cluster. [default: start a temporary cluster on this machine]",
)
@click.option(
    "--members",
    default=3,
    type=click.IntRange(1, 15),
    help="Number of members (replicas) of the demo's store.",
)
@click.option(
    "--clients",
    default=8,
    type=click.IntRange(1, 64),
    help="Number of concurrent clients that read and write during the demo.",
)
@click.option(
    "--keys",
    default=20_000,
    type=click.IntRange(1),
    help="Number of keys to load at the beginning of the demo.",
)
@click.option(
    "--seconds",
    default=8.0,
    type=Seconds(number(f"from 2 to {DAY_S:g}", lambda s: 2 <= s <= DAY_S)),
    help="Seconds for which the clients read and write, at least 2. Calls are dropped for half of that time.",
)
@click.option(
    "--data-dir",
    type=FOLDER,
    help="Store the members' data in this directory, and keep it after the demo. [default: a temporary directory]",
)
@click.option(
    "--record-dir",
    type=FOLDER,
    default="runs",
    help="Directory for the recording of the demo's operations, and for its HTML report.",
)
@click.option("--seed", default=1, help="Seed for the clients' random choice of operations and keys.")
@click.pass_context
def demo(context: click.Context, /, address: str | None, **options: Any) -> None:
    """Run a demonstration of fault tolerance.

    The demo starts its own store and loads data into it. While clients are writing, it drops some calls and kills the
    leader. It then reads everything back, shows the latencies for each fault and what made the slowest operations slow,
    and writes a report. It needs no running Ray cluster, and touches no other store.

    Exit code: 0 if nothing was lost, 1 if a check failed, 2 if the demo could not run.
    """
    from raft_actors.kv.cli.demo_run import run_demo

    address = address or context.ensure_object(dict).get("address")
    require_supported_system()  # fail before the first step
    context.exit(run_demo(address, **options))
