"""`raft-kv member` and `raft-kv move-leader`.

A membership change reports its progress on stderr, then prints the resulting members on stdout.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import click

from raft_actors import kv
from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.core.configuration import majority
from raft_actors.kv.cli.options import Commands, Common, command_options, say
from raft_actors.kv.cli.progress import showing_progress

if TYPE_CHECKING:
    from raft_actors.cluster.caller.membership import Members

MEMBER_COLUMNS: Final = ("id", "is", "leads", "node", "state", "lag", "silent_ms", "directory_id", "error")

node_option = click.option(
    "--node",
    metavar="NODE",
    help="Ray node to run the member on: an IP address, a node id, or a label as LABEL=VALUE. [default: chosen "
    "automatically]",
)
id_argument = click.argument("member_id", metavar="ID", type=click.IntRange(0, 9999))


@click.group(cls=Commands)
def member() -> None:
    """List, add, remove or replace members.

    A member is one replica of the store. The store keeps serving requests during a change. Changes are made one at a
    time, and need a working majority of the members.
    """


@member.command("list")
@command_options
def list_members(common: Common) -> None:
    """List the members and whether they vote.

    The list comes from the leader. A member is a voter, a learner that is still catching up and does not vote yet, or
    an empty slot that is waiting for a new member. `lag` is the number of log entries by which a member trails the
    leader.
    """
    with common.connected():
        rows = _rows(common, kv.membership(common.name))
    common.show(rows, MEMBER_COLUMNS)


@member.command()
@command_options
@click.argument("member_id", metavar="[ID]", type=click.IntRange(0, 9999), required=False)
@node_option
def add(common: Common, member_id: int | None, node: str | None) -> None:
    """Add a member.

    The new member gets the id ID, by default the lowest unused one. It first receives the store's data as a learner,
    and the command returns when it has become a voter. Keep the number of voters odd: 4 tolerate no more failures than
    3.

    Without --timeout, the command gives up only after 300 seconds without progress.

    If it is interrupted, the change continues; follow it
    with `raft-kv member list`.
    """
    with _changing(common) as members, showing_progress() as on_progress:
        added = members.add(member_id, node=node, timeout_s=common.timeout or USE_DEFAULT, on_progress=on_progress)
    say(f"Added member {added} to store {common.name!r} as a voter.")


@member.command()
@command_options
@id_argument
def remove(common: Common, member_id: int) -> None:
    """Remove a member.

    ID is the member's id from `raft-kv member list`. The member's processes are stopped. Its data directory stays on
    its node, and you may delete it.
    """
    with _changing(common) as members:
        members.remove(member_id, timeout_s=_timeout_s(common))
    say(f"Removed member {member_id} from store {common.name!r}. Its data was left on its node.")


@member.command()
@command_options
@id_argument
def promote(common: Common, member_id: int) -> None:
    """Promote a learner to a voter.

    ID is the id of a learner (a member that does not vote yet) from `raft-kv member list`. The learner must have caught
    up with the leader. This command is rarely needed, because such learners are promoted automatically.
    """
    with _changing(common) as members:
        members.promote(member_id, timeout_s=_timeout_s(common))
    say(f"Promoted member {member_id} of store {common.name!r} to a voter.")


@member.command()
@command_options
@id_argument
@node_option
def replace(common: Common, member_id: int, node: str | None) -> None:
    """Replace a member whose disk, data or node was lost.

    Member ID gets a new, empty data directory and receives the store's data from the leader. If the new member starts
    on the same node, the old directory is quarantined (renamed to ID.aside-*). On another node, the old directory stays
    as it is, and you may delete it. The command returns when the member votes again.

    Without --timeout, the command gives up only after 300 seconds without progress.

    If it is interrupted, the replacement continues; follow it with `raft-kv member list`.

    \b
    Example:
      raft-kv member replace 2 --node 10.0.0.7
    """
    with _changing(common) as members, showing_progress() as on_progress:
        members.replace(member_id, node=node, timeout_s=common.timeout or USE_DEFAULT, on_progress=on_progress)
    say(f"Replaced member {member_id} of store {common.name!r}. It is a voter again, with a new data directory.")


@member.command()
@command_options
def rebalance(common: Common) -> None:
    """Spread the members over more machines.

    Members that share a machine move to machines without a member, while the store serves requests. Use this after the
    store has started on a lone head, and workers have joined. A member that moves gets a new id, and keeps its new node
    from being scaled down.

    Without --timeout, the command gives up only after 300 seconds without progress.

    If it is interrupted, the moves continue; follow them
    with `raft-kv member list`.
    """
    with common.connected(), showing_progress() as on_progress:
        members = kv.membership(common.name)
        machines = members.rebalance(timeout_s=common.timeout or USE_DEFAULT, on_progress=on_progress)
        rows = _rows(common, members)
    common.show(rows, MEMBER_COLUMNS)
    more = " Add machines to give each member its own." if machines < len(rows) else ""
    say(f"Members of store {common.name!r}: {len(rows)}. Machines that they are on: {machines}.{more}")


@click.command("move-leader")
@command_options
@click.argument("member_id", metavar="[ID]", type=click.IntRange(0, 9999), required=False)
def move_leader(common: Common, member_id: int | None) -> None:
    """Transfer leadership to another member.

    ID is the member that becomes the leader, by default the follower with the most complete log. Use this before you
    take the leader's node down for maintenance.
    """
    with common.connected():
        leader = kv.membership(common.name).move_leader(member_id, timeout_s=_timeout_s(common))
    say(f"Member {leader} is now the leader of store {common.name!r}.")


def losses(voters: int) -> str:
    """Returns a sentence on how many voters the store can lose, with a hint if their number is even."""
    hint = f" That is no better than with {voters - 1}, so prefer an odd number of voters." if voters % 2 == 0 else ""
    return f"Voters: {voters}. The store can tolerate the loss of {voters - majority(voters) or 'none'} of them.{hint}"


def _timeout_s(common: Common) -> float:
    """Returns the seconds for a request that only the leader has to answer: --timeout, or else its default."""
    from raft_actors.cluster.caller.membership import TIMEOUT_S

    return common.timeout or TIMEOUT_S


@contextmanager
def _changing(common: Common) -> Iterator[Members]:
    """Yields the store's members to a block that changes them, and then prints the resulting members."""
    with common.connected():
        members = kv.membership(common.name)
        yield members
        rows = _rows(common, members)
    common.show(rows, MEMBER_COLUMNS)
    say(losses(sum(row["is"] == "voter" for row in rows)))


def _rows(common: Common, members: Members) -> list[dict[str, Any]]:
    """Returns the leader's list of members, merged with each member's own status."""
    known = {
        own.id: {"node": own.node, "state": own.state, "error": own.error} for own in kv.status(common.name).members
    }
    return [{**each.row(), **known.get(each.id, {})} for each in members.list(timeout_s=_timeout_s(common))]
