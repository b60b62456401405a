"""`raft-kv top`: a live view of a running store, like `htop` for a machine.

It polls the members' status, and computes rates and latencies from the difference between two polls. A server counts
its requests in a histogram, with a bucket for each latency in `BOUNDS_S` and one for anything slower. `headline`
computes the numbers of the whole store, and `members` a row for each member.

The demo and progress.py use the display too (`live_screen`, `screen`).
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from itertools import product
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple, Self

import click

from raft_actors.common.checks import number
from raft_actors.common.command_line import Seconds
from raft_actors.common.process import BOUNDS_S
from raft_actors.config import MIB
from raft_actors.core.types import MemberId
from raft_actors.kv.cli.options import Common, command_options
from raft_actors.kv.cli.render import cell, json_text

if TYPE_CHECKING:
    from rich.console import Group
    from rich.live import Live
    from rich.table import Table

    from raft_actors.cluster.members.actors import MemberAnswers

QUANTILES: Final = {0.5: 1, 0.99: 100}
"""The quantiles shown, each with the number of requests that it needs: with fewer, a p99 is a guess."""
FIRST_GAUGE_INDEX: Final = 9
"""How many fields `headline` puts before the state machine's gauges: three each for the group, writes and reads."""
WORDS: Final = ("node", "state", "role")
"""Columns whose text may wrap onto several lines."""
HEAD_EVERY: Final = 20
"""Lines between two header lines, if stdout is not a terminal."""


class Sample(NamedTuple):
    """The status of all members at one moment."""

    at_s: float
    rows: list[MemberAnswers]

    @classmethod
    def at(cls, group: str) -> Self:
        """Polls all members now. Raises `UnknownStore`."""
        from raft_actors.cluster.caller.lifecycle import member_rows

        return cls(time.monotonic(), with_absent_voters(member_rows(group)))


def with_absent_voters(rows: Sequence[MemberAnswers]) -> list[MemberAnswers]:
    """Adds a row for each voter that has no actor. Otherwise two running members of three would be shown as 2/2."""
    from raft_actors.cluster.caller.status import status_of, with_missing_members
    from raft_actors.cluster.members.actors import MemberAnswers

    present = {int(row.member_id): row for row in rows}
    ids = (MemberId(status.id) for status in with_missing_members(list(map(status_of, rows)), {}))
    return [present.get(member_id) or MemberAnswers(member_id=member_id, peer=None, server=None) for member_id in ids]


def headline(before: Sample, now: Sample) -> dict[str, Any]:
    """Returns the state of the whole store, and its rates and latencies between the two polls."""
    running = [row.peer for row in now.rows if row.peer is not None and row.peer["state"] == "running"]
    leaders = [peer for peer in running if peer.get("role") == "leader"]
    leader = max(leaders, key=lambda peer: peer["term"], default=None)
    shown: dict[str, Any] = {
        "leader": None if leader is None else int(leader["member_id"]),
        "term": max((peer.get("term", 0) for peer in running), default=None),
        "running": f"{len(running)}/{len(now.rows)}",
    }
    for name, kinds in (("writes", ("submit",)), ("reads", ("query", "lease_read"))):
        counts, operations = _answered_between(before, now, kinds)
        shown[f"{name}_per_s"] = round(operations / (now.at_s - before.at_s))
        for share, count_min in QUANTILES.items():
            found = quantile(counts, share) if sum(counts) >= count_min else None
            shown[f"{name}_p{100 * share:g}_ms"] = None if found is None else round(1000 * found, 1)
    gauges = [row.server["gauges"] for row in now.rows if row.server is not None]
    for what in sorted(set().union(*gauges)):
        shown[what] = max(each.get(what, 0) for each in gauges)
    return shown


def members(before: Sample, now: Sample) -> list[dict[str, Any]]:
    """Returns a row for each member. `behind` is the number of committed entries that the member has not applied."""
    earlier = {row.member_id: row.peer for row in before.rows}
    newest = max((row.peer.get("commit_index", 0) for row in now.rows if row.peer is not None), default=0)
    return [_member(row, earlier.get(row.member_id), now.at_s - before.at_s, newest) for row in now.rows]


def _member(row: MemberAnswers, before: Mapping[str, Any] | None, seconds: float, newest: int) -> dict[str, Any]:
    peer: Mapping[str, Any] | None = row.peer
    if peer is None:
        return {"member": int(row.member_id), "node": row.last_node, "state": "unreachable"}
    shown = {"member": int(row.member_id), "node": peer["node"], "state": peer["state"], "role": peer.get("role")}
    if before is not None and before["pid"] == peer["pid"]:
        shown["cpu_%"] = round(100 * (peer["cpu_s"] - before["cpu_s"]) / seconds)
        syncs = peer.get("log_syncs", 0) - before.get("log_syncs", 0)
        if syncs > 0:
            shown["fsync_ms"] = round(1000 * (peer["log_sync_s"] - before["log_sync_s"]) / syncs, 1)
    shown["memory_mib"] = round(peer["rss_bytes"] / MIB)
    if "log_bytes" in peer:
        shown["log_mib"] = round(peer["log_bytes"] / MIB, 1)
        shown["behind"] = newest - peer["last_applied"]
        shown["stall_ms"] = round(peer["stall_ms_max"])
    return shown


def _answered_between(before: Sample, now: Sample, kinds: Sequence[str]) -> tuple[list[int], int]:
    """Returns the requests per bucket (`BOUNDS_S`) and the operations that all members answered between two polls."""
    earlier = {row.member_id: row.server for row in before.rows}
    counts, operations = [0] * (len(BOUNDS_S) + 1), 0
    for row, kind in product(now.rows, kinds):
        server_before = earlier.get(row.member_id)
        if row.server is None or server_before is None or server_before["pid"] != row.server["pid"]:
            continue  # the counters of a server that is absent or has restarted cannot be subtracted
        new, old = row.server["requests"][kind], server_before["requests"][kind]
        counts = [total + a - b for total, a, b in zip(counts, new["counts"], old["counts"], strict=True)]
        operations += new["operations"] - old["operations"]
    return counts, operations


def quantile(counts: Sequence[int], share: float) -> float | None:
    """Returns the latency quantile `share` in seconds, interpolated linearly within its bucket as Prometheus does.
    Returns None if there were no requests."""
    rank = share * sum(counts)
    if not rank:
        return None
    below = 0
    for lower, upper, count in zip((0.0, *BOUNDS_S), (*BOUNDS_S, BOUNDS_S[-1]), counts, strict=True):
        if count and below + count >= rank:
            return lower + (upper - lower) * (rank - below) / count
        below += count
    return BOUNDS_S[-1]


@click.command()
@command_options
@click.option(
    "--interval",
    default=2.0,
    type=Seconds(number("seconds from 0.2 to 3600", lambda s: 0.2 <= s <= 3600)),
    help="Seconds between updates of the display, from 0.2 to 3600.",
)
@click.option("--count", type=click.IntRange(1), help="Exit after this many updates. [default: run until Ctrl-C]")
def top(common: Common, interval: float, count: int | None) -> None:
    """Show live request rates, latencies and member load.

    The display also counts the store's keys, locks and queue items. If stdout is not a terminal, each update is printed
    as one line; with `--format json`, as one JSON object.
    """
    stdout = sys.stdout  # saved, because `connected` redirects stdout to keep Ray's output off it
    live = live_screen(stdout) if common.format == "table" else None
    with common.connected(), suppress(KeyboardInterrupt):
        before = Sample.at(common.name)
        with live or nullcontext():
            for turn in itertools.count() if count is None else range(count):
                time.sleep(interval)
                now = Sample.at(common.name)
                head, rows = headline(before, now), members(before, now)
                if live is not None:
                    live.update(_screen(common.name, head, rows), refresh=True)
                elif common.format == "table":
                    if turn % HEAD_EVERY == 0:
                        click.echo("  ".join(head), file=stdout)
                    click.echo("  ".join(cell(value).rjust(len(name)) for name, value in head.items()), file=stdout)
                else:
                    click.echo(json_text({**head, "members": rows}), file=stdout)
                before = now


def live_screen(file: IO[str], *, transient: bool = False) -> Live | None:
    """Returns a display that is updated in place; None if `file` is not a terminal.

    A `transient` display is erased when it stops.
    """
    from rich.console import Console
    from rich.live import Live

    console = Console(file=file, markup=False, emoji=False, highlight=False)  # "[b]" or ":x:" may be a user's text
    return Live(console=console, auto_refresh=False, transient=transient) if console.is_terminal else None


def screen(title: str, *parts: Sequence[Mapping[str, Any]] | str) -> Group:
    """Returns a display with a title, followed by the given tables and lines."""
    from rich.console import Group

    shown = (part if isinstance(part, str) else _table(part) for part in parts)
    return Group(title, *(each for part in shown for each in ("", part)))


def _screen(name: str, head: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]) -> Group:
    leads = "no leader" if head["leader"] is None else f"leader: member {head['leader']}"
    operation_rows = [
        {"operations": kind, **{column: head[f"{kind}_{column}"] for column in ("per_s", "p50_ms", "p99_ms")}}
        for kind in ("writes", "reads")
    ]
    gauges = "   ".join(f"{what.replace('_', ' ')} {head[what]:,}" for what in list(head)[FIRST_GAUGE_INDEX:])
    title = f"store {name}   {leads}, term {head['term']}, {head['running']} members running"
    return screen(title, operation_rows, rows, gauges)


def _table(rows: Sequence[Mapping[str, Any]]) -> Table:
    from rich.table import Table

    names = list(dict.fromkeys(name for row in rows for name in row))
    table = Table(box=None, header_style="bold", collapse_padding=True, pad_edge=False)
    for name in names:  # on a narrow terminal, text wraps; a number or an address is never truncated
        table.add_column(name.replace("_", "\n"), no_wrap=name not in WORDS, overflow="fold")
    for row in rows:
        table.add_row(*(cell(row.get(name)) for name in names))
    return table
