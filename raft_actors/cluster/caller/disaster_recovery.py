"""Recovers a group that has permanently lost its quorum, as a new cluster built from one member's data.

This is disaster recovery, like etcd's `--force-new-cluster`: writes that the chosen member lacks are lost.
`plan_recovery` shows what each member holds and changes nothing. `carry_out` stops the group and rewrites the chosen
member's data directory; its caller then starts the group. A group that still has a quorum is rejected, unless its
members' results differ and no majority agrees (peer/delivery/state_hash.py).
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.cluster.caller.lifecycle import member_rows
from raft_actors.cluster.caller.restoring import STEP_TIMEOUT_S, ask_restorer, restorer_of
from raft_actors.cluster.caller.shutdown import stop_group
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.members.actors import ask_membership, peers_of
from raft_actors.cluster.members.placement import directories_by_member
from raft_actors.cluster.nodes import (
    FoundDirectory,
    NodeReport,
    RayNode,
    contents_of,
    live_nodes,
    options_for_node,
    survey_from_job,
)
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.entries import Genesis
from raft_actors.core.types import DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import PeerFailed, RecoveryRejected, UnknownStore
from raft_actors.network.actors import require_ray
from raft_actors.network.names import check_group, shell_command
from raft_actors.peer.membership import Membership
from raft_actors.peer.status import PeerRow
from raft_actors.storage.inspection import inspect_directory

QUORUM_TIMEOUT_S: Final = 3.0
"""Seconds to wait for the group to show that it has a leader. Longer than an election takes."""
TIE_BREAK_S: Final = 4.0
"""Seconds to wait for a majority to agree, if the members' results differ. A running member reports its hash sooner."""
POLL_S: Final = 0.1
INSPECT_TIMEOUT_S: Final = 60.0
"""Seconds allowed for reading a data directory, which may hold a large log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Holding:
    """A summary of one member's data; unknown fields are None."""

    member: MemberId
    node: str
    cluster: str | None = None
    """The id of the member's cluster, in hexadecimal."""
    last_index: int | None = None
    last_term: int | None = None
    snapshot_index: int | None = None
    commit_index: int | None = None
    """The member's commit index, if the member is running."""
    archive: str | None = None
    """The path of the archive that the member has had, unless another cluster has taken it over."""
    problem: str | None = None
    """Why the data could not be read, or why the member stopped."""

    @property
    def last(self) -> EntryId | None:
        """The member's last log entry. A greater value means a more up-to-date log (Raft §5.4.1)."""
        if self.last_index is None or self.last_term is None:
            return None
        return EntryId(Term(self.last_term), LogIndex(self.last_index))


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPlan:
    """The result of `plan_recovery`: what a recovery would start from. Creating a plan changes nothing."""

    group: str = field(repr=False)
    """The store's name."""
    member: MemberId
    node: RayNode
    holdings: tuple[Holding, ...]
    """The data of each member with a directory on a live node, sorted by member."""
    problems: tuple[str, ...] = ()
    """A message for each node that did not answer."""

    @property
    def chosen(self) -> Holding | None:
        """The data to recover from; None if an interrupted attempt only needs to be completed."""
        return next((each for each in self.holdings if each.member == self.member), None)

    def risks(self) -> list[str]:
        """Returns one sentence for each possible loss of data, and for each reason not to recover from this member."""
        chosen = self.chosen
        risks = [*self.problems]
        if chosen is None:
            return [*risks, f"An earlier recovery from member {self.member} was interrupted. This run completes it."]
        if chosen.problem is not None:
            risks.append(f"member {self.member}: {chosen.problem}")
        if chosen.last is not None:
            better = [
                each
                for each in self.holdings
                if each.cluster == chosen.cluster and each.last is not None and each.last > chosen.last
            ]
            risks += [
                f"Member {each.member} has a more recent log, up to entry {each.last_index} of term {each.last_term}. "
                f"Recovering from member {each.member} instead would lose fewer writes."
                for each in better
            ]
            risks.append(f"Acknowledged writes after log entry {chosen.last_index} will be lost permanently.")
        risks.append(
            "All entries in this member's log will be committed, so writes whose outcome was unknown may take effect."
        )
        return risks


def plan_recovery(
    group: str, member: MemberId, data_dir: str | None, *, quorum_timeout_s: float = QUORUM_TIMEOUT_S
) -> RecoveryPlan:
    """Inspects the members' data and plans a recovery from `member`. Changes nothing.

    Raises `RecoveryRejected` if the member has no directory on a live node, `UnsupportedEnvironment`,
    `ConfigError`.
    """
    require_ray()
    check_group(group)
    _reject_quorum(group, quorum_timeout_s)
    reports = survey_from_job(live_nodes(), data_dir, group)
    interrupted_on = [report.node for report in reports if member in report.cut_off]  # an earlier recovery's node
    node = interrupted_on[0] if interrupted_on else _node_of(member, reports, group, data_dir)
    return RecoveryPlan(
        group=group,
        member=member,
        node=node,
        holdings=_holdings(group, reports),
        problems=() if interrupted_on else tuple(report.problem for report in reports if report.problem is not None),
    )


def with_spread(options: GroupOptions) -> GroupOptions:
    """Adds on how many machines the members run or last ran, so that the recovered group spreads out again."""
    if options.placement is not None:
        return options
    machines = {row.peer["node"] if row.peer else row.last_node for row in member_rows(options.group, QUORUM_TIMEOUT_S)}
    return replace(options, spread_before_recovery=len(machines - {None}))


def carry_out(plan: RecoveryPlan, options: GroupOptions) -> Genesis:
    """Stops the remaining members, bootstraps the new directory, and quarantines the old one. Returns the new genesis.

    `options` locates the data; its settings are ignored. The next start resumes from the new directory.

    Raises `RecoveryRejected` without stopping anything if the group has regained a quorum. After the group is stopped,
    raises `AlreadyExists` if another process is starting the group, `RecoveryRejected`, `DirectoryLocked`, or an error
    from reading the old directory. The old directory is then unchanged, and the group stays stopped.
    """
    stop_without_quorum(plan.group)
    rejection = f"store {plan.group!r} is being started by another process: shut it down, then recover it again"
    with restorer_of(options, options_for_node(plan.node.node_id), rejection=rejection) as restorer:
        what = f"recovering store {plan.group!r} on node {plan.node.address}"
        ask_restorer(lambda: restorer.open_member.remote(plan.member), STEP_TIMEOUT_S, what)
        genesis: Genesis = ask_restorer(restorer.restore.remote, STEP_TIMEOUT_S, what)
        return genesis


# -- is there a quorum? ---------------------------------------------------------------------------------------------


def stop_without_quorum(group: str) -> None:
    """Stops the group's remaining members.

    First checks again for a quorum, because lost members may have returned and be electing a leader. Raises
    `RecoveryRejected` if the group has one.
    """
    _reject_quorum(group, QUORUM_TIMEOUT_S)
    with suppress(UnknownStore, PeerFailed):  # failures recorded by the old cluster no longer matter
        stop_group(group, delete_data=False, flush=False, has_quorum=False)


def _reject_quorum(group: str, quorum_timeout_s: float) -> None:
    view = confirmed_membership(group, quorum_timeout_s)
    if view is not None and view.in_doubt:
        time.sleep(TIE_BREAK_S)
        view = confirmed_membership(group, quorum_timeout_s)
    if view is not None and not view.in_doubt:
        raise RecoveryRejected(
            f"store {group!r} has a quorum, led by member {view.leader}, so it needs no recovery: restart the missing "
            f"members, or replace them with {shell_command(group, 'member replace')}",
            leader=view.leader,
        )


def confirmed_membership(group: str, quorum_timeout_s: float) -> Membership | None:
    """Returns the membership from a leader that a majority has just confirmed; None if none is found in time."""
    for _ in Deadline(quorum_timeout_s).polls(POLL_S):
        peers = peers_of(group)
        if (view := ask_membership(peers)) is not None or not peers:
            break
    return view


# -- the data of each member -------------------------------------------------------------------------------------------


def _node_of(member: MemberId, reports: Sequence[NodeReport], group: str, data_dir: str | None) -> RayNode:
    """Returns the node that holds the member's directory."""
    one, several = directories_by_member(reports)
    if member in several:
        addresses = " and ".join(sorted(node.address for node, _ in several[member]))
        raise RecoveryRejected(
            f"member {member} of store {group!r} has data on {addresses}, and only one directory can be recovered: "
            "move the outdated directory away, then try again"
        )
    if member not in one:
        root = "the default data root" if data_dir is None else data_dir
        held = sorted(map(int, {*one, *several}))
        hints = [f"the directories of members {held} were found: recover from one of those members"] if held else []
        hints += [report.problem for report in reports if report.problem is not None]
        raise RecoveryRejected(
            f"member {member} of store {group!r} has no data directory under {root} on any reachable node; "
            + ("; ".join(hints) or "no other member has one there either: check the name and data_dir")
        )
    return one[member][0]


def _holdings(group: str, reports: Sequence[NodeReport]) -> tuple[Holding, ...]:
    """Asks the running members for their status, and reads the other members' directories on their nodes."""
    running: dict[DirectoryId | None, PeerRow] = {}
    with suppress(UnknownStore):
        rows = [row.peer for row in member_rows(group) if row.peer is not None and "last_index" in row.peer]
        running = {row["directory_id"]: row for row in rows}
    found: dict[DirectoryId | None, tuple[RayNode, FoundDirectory]] = {}
    for report in reports:
        for each in report.found:
            found.setdefault(each.directory_id, (report.node, each))
    holdings: list[Holding] = []
    idle: list[tuple[RayNode, FoundDirectory]] = []
    for directory_id, (node, each) in found.items():
        row = running.get(directory_id)
        if row is None:
            idle.append((node, each))
            continue
        holdings.append(
            Holding(
                member=each.member_id,
                node=node.address,
                cluster=row["cluster"],
                last_index=row["last_index"],
                last_term=row["last_term"],
                snapshot_index=row["snapshot_index"],
                commit_index=row["commit_index"],
                archive=each.archive,
            )
        )
    contents = contents_of(idle, group, Deadline(USE_DEFAULT, INSPECT_TIMEOUT_S), inspect_directory)
    for (node, each), holds in zip(idle, contents, strict=True):
        if isinstance(holds, str):
            holdings.append(Holding(member=each.member_id, node=node.address, archive=each.archive, problem=holds))
            continue
        holdings.append(
            Holding(
                member=each.member_id,
                node=node.address,
                cluster=holds.cluster,
                last_index=holds.last.index,
                last_term=holds.last.term,
                snapshot_index=holds.snapshot_index,
                archive=each.archive,
                problem=None if holds.stopped is None else f"it stopped before: {holds.stopped}",
            )
        )
    return tuple(sorted(holdings, key=lambda holding: (holding.member, holding.node)))
