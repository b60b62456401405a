"""Changes a group's members from any driver, task or actor: `Group.membership`, `kv.membership`.

A *configuration* is the log entry that lists the members. A *slot* is a member's number; an empty slot waits for a new
data directory. The *keeper* is the actor that supervises the members. core/membership.py decides which changes are
safe. leader.py asks the leader for a change, and member_waits.py waits for the keeper to carry it out.

A *view* is the leader's answer about the current configuration (`Membership`). A *move* is a pair of member ids: the
keeper adds the second member on another machine, and then removes the first.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial, wraps
from typing import Any, Final, cast

from raft_actors.client.discovery import group_options
from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.cluster.caller.leader import POLL_S, TRANSFER_TIMEOUT_S, GroupLeader, Progress, outcome_unknown_if
from raft_actors.cluster.caller.member_waits import (
    wait_for_servers,
    wait_for_spread,
    wait_for_successor,
    wait_for_voter,
)
from raft_actors.cluster.deadline import Deadline, total_limit_s
from raft_actors.cluster.members.placement import names
from raft_actors.cluster.nodes import live_nodes, survey_from_job
from raft_actors.common.checks import TIME_LIMIT, checked, typed
from raft_actors.config import MEMBERS_MAX
from raft_actors.core.configuration import majority
from raft_actors.core.effects import TransferEnd, TransferEnded
from raft_actors.core.entries import Member
from raft_actors.core.events import AddMember, Change, Promote, RemoveMember, RemoveSlot, TransferRequested
from raft_actors.core.types import EMPTY_SLOT, MemberId
from raft_actors.errors import MembershipError, NoLeader, TransferFailed
from raft_actors.network.actors import require_ray
from raft_actors.network.names import check_group, shell_command
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.peer.status import PeerRow
from raft_actors.protocol.application_messages import NotLeader

NOT_PERSISTENT: Final = (
    "{0.node.address}:{0.group_path} is lost when its {0.ephemeral_scope} stops, unlike the members' present disks; "
    "mount a volume there, or start the store with a storage_path"
)
"""Why no member may move to a node. It is formatted with the node's `NodeReport`."""

TIMEOUT_S: Final = 10.0
FILL_TIMEOUT_S: Final = 300.0
"""Seconds without progress after which the wait for a new member fails. Ray may first have to launch a machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRow:
    """One slot in a store's configuration, as the leader sees it. A slot holds a voter or a learner, or is empty."""

    id: int
    is_: str
    """"voter", "learner" or "empty"."""
    directory_id: str | None
    leads: bool
    lag: int | None
    """Number of committed entries that the member is not known to hold."""
    silent_ms: int | None
    """Milliseconds since the leader last heard from the member."""

    def row(self) -> dict[str, Any]:
        return {name.rstrip("_"): value for name, value in asdict(self).items()}  # `is` is a Python keyword


def _within_timeout[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Checks a method's arguments, and makes it respect its `timeout_s` even if Ray's head node does not answer."""
    default_s = inspect.signature(method).parameters["timeout_s"].default  # noqa: TID251 - of our own code

    @wraps(method)
    def bounded(*arguments: P.args, **options: P.kwargs) -> T:
        timeout_s = cast("float | UseDefault | None", options.get("timeout_s", default_s))
        with cast("Members", arguments[0])._leader.calling(total_limit_s(timeout_s)):
            return method(*arguments, **options)

    return checked(timeout_s=TIME_LIMIT)(bounded)


@typed
class Members:
    """Lists and changes the members of one store.

    Every method takes `timeout_s` (None means no limit), and can raise `MembershipError` and `HeadUnreachable`.

    Example:
        members = kv.membership("jobs")
        added = members.add()
        members.move_leader(added)
        members.remove(0)
    """

    _simulated: GroupLeader | None = None

    def __init__(self, group: str) -> None:
        """Raises `ConfigError`, `UnsupportedEnvironment`."""
        self._group = check_group(group)
        require_ray()

    @classmethod
    def _of_simulation(cls, leader: GroupLeader) -> Members:
        members = cls.__new__(cls)
        members._group, members._simulated = leader.group, leader
        return members

    @property
    def _leader(self) -> GroupLeader:
        """Not a field, because a stored pickle of this class has only `_group`."""
        return self._simulated or GroupLeader(self._group)

    @_within_timeout
    def list(self, *, timeout_s: float | None = TIMEOUT_S) -> list[MemberRow]:
        """Returns a `MemberRow` for each slot of the store, in the order of their ids, as confirmed by the leader.

        A row has `id`, `is_` ("voter", "learner" or "empty"), `directory_id`, `leads`, `lag` and `silent_ms`. A voter
        that is down is still listed, with a growing `silent_ms`. `pandas.DataFrame(members.list())` makes a table.

        Args:
            timeout_s: Seconds that the call may take.

        Raises:
            MembershipError: No leader answered in time.
        """
        view = self._leader.view(self._leader.deadline(timeout_s))
        return [_row(view, member) for member in view.members]

    @_within_timeout
    def add(
        self,
        member_id: int | None = None,
        *,
        node: str | None = None,
        timeout_s: float | UseDefault | None = USE_DEFAULT,
        on_progress: Progress | None = None,
    ) -> int:
        """Adds a member, and waits until it votes and its server has loaded the state.

        Args:
            member_id: The new member's id; by default the lowest free one.
            node: Where to place the member: an address, a node id or LABEL=VALUE. By default the keeper chooses.
            timeout_s: Seconds that the call may take. By default, it gives up only after 300 s without progress.
            on_progress: Called with a line such as "replicating to member 3: 120 entries behind" when progress changes.
                By default, a call that takes over 3 s prints such lines to stderr.

        Returns:
            The member's id.

        Raises:
            MembershipError: The id is already in use, or `timeout_s` has passed. After a timeout the keeper continues
                to add the member: while it does not vote, call `add` again with its id to keep waiting.
        """
        deadline = self._leader.deadline(timeout_s, FILL_TIMEOUT_S)
        self._require_node(node)
        wanted: list[int] = []  # empty, or the id that `change` has chosen last

        def change(view: Membership, may_be_done: bool) -> Change | None:
            taken = {int(member.member_id): member for member in view.members}
            if may_be_done and wanted and wanted[0] in taken:  # our earlier request has added it: choose no second id
                return None
            new = member_id if member_id is not None else min(set(range(MEMBERS_MAX + 1)) - taken.keys())
            if new in taken and taken[new].voter:
                raise MembershipError(
                    f"cannot add member {new}, because store {self._group!r} has a member {new} already: leave the id "
                    "out to get a free one, or replace that member"
                )
            if new in taken:  # an earlier call added this member, and it is still joining
                wanted[:] = [new]
                return None
            if len(taken) >= MEMBERS_MAX or not 0 <= new < 10_000:
                raise MembershipError(
                    f"cannot add member {new} to store {self._group!r}, which has {len(taken)} members: a store has at "
                    f"most {MEMBERS_MAX} members, with ids from 0 to 9999; remove a member, or choose a valid id"
                )
            wanted[:] = [new]
            return AddMember(member=Member(member_id=MemberId(new), directory_id=EMPTY_SLOT, voter=False))

        self._leader.change(change, _for_one_change(deadline))
        self._fill(MemberId(wanted[0]), node, deadline, on_progress)
        return wanted[0]

    @_within_timeout
    def wait_for_all(
        self, *, timeout_s: float | UseDefault | None = USE_DEFAULT, on_progress: Progress | None = None
    ) -> None:
        """Waits until every slot has a voter, and every voter's server has restored its state.

        Use it after a restore or a recovery, and between the restarts of several members. It does not wait for a voter
        whose peer is down, or for the target of a move.

        Args:
            timeout_s: Seconds that the call may take. By default, it gives up only after 300 s without progress.
            on_progress: Called with a line such as "replicating to member 3: 120 entries behind" when progress changes.
                By default, a call that takes over 3 s prints such lines to stderr.

        Raises:
            MembershipError: `timeout_s` has passed, or a server keeps failing. The keeper continues to fill the slots.
        """
        deadline = self._leader.deadline(timeout_s, FILL_TIMEOUT_S)
        while True:
            view = self._leader.view(deadline)
            moving = {member_id for move in view.moves for member_id in move}
            unfilled = [
                member.member_id for member in view.members if not member.voter and member.member_id not in moving
            ]
            if not unfilled:
                break
            self._fill(unfilled[0], None, deadline, on_progress)
        with self._leader.progress(on_progress, "the members are ready") as report:
            wait_for_servers(self._leader, deadline, report)

    @_within_timeout
    def rebalance(
        self, *, timeout_s: float | UseDefault | None = USE_DEFAULT, on_progress: Progress | None = None
    ) -> int:
        """Moves members that share a machine to machines without a member, while the store serves requests.

        Use this method after a store has started on a small Ray cluster, such as a lone head, and workers have joined.
        A member that moves gets a new id, and keeps its new node from being scaled down. The call returns when the
        members' servers have restored their state.

        Args:
            timeout_s: Seconds that the call may take. By default, it gives up only after 300 s without progress.
            on_progress: Called with a line such as "replicating to member 3: 120 entries behind" when progress changes.
                By default, a call that takes over 3 s prints such lines to stderr.

        Returns:
            The number of machines that the members are on afterwards.

        Raises:
            MembershipError: The store has a `placement`. Or the free machines cannot run a member, or their disks are
                lost with their containers. Or `timeout_s` has passed; the keeper then continues.
        """
        deadline = self._leader.deadline(timeout_s, FILL_TIMEOUT_S)
        self._leader.require_machines("rebalance")
        peers = self._leader.voting_peers(self._leader.view(_for_one_change(deadline)))
        machines = len({peer["node"] for peer in peers})
        spread = min(len(peers), machines + len(self._free_machines(peers, _for_one_change(deadline))))
        with self._leader.progress(on_progress, f"on {spread} machines") as report:
            if spread > machines:
                self._leader.annotate(lambda old: replace(old, target_spread=max(old.target_spread, spread)), deadline)
                self._leader.wake_keeper()
                wait_for_spread(self._leader, spread, deadline, report)
            wait_for_servers(self._leader, deadline, report)
        return spread

    @_within_timeout
    def remove(self, member_id: int, *, timeout_s: float | None = TIMEOUT_S) -> None:
        """Removes a member. Its actors are stopped, and its data stays on disk.

        Args:
            member_id: The member's id.
            timeout_s: Seconds that the call may take.

        Raises:
            MembershipError: The member does not exist or is the only voter, or too few of the remaining voters answer
                to form a majority.
        """
        deadline = self._leader.deadline(timeout_s)
        member = self._leader.find_member(member_id, deadline)
        self._stop_leading(member.member_id, deadline)
        self._leader.change(lambda view, _: self._removal(view, member, keep_slot=False), deadline)
        self._leader.wake_keeper()
        while self._leader.has_actors(member.member_id) and not deadline.has_passed:
            deadline.clock.sleep(POLL_S)

    @_within_timeout
    def promote(self, member_id: int, *, timeout_s: float | None = TIMEOUT_S) -> None:
        """Promotes a learner to a voter now. The keeper does this automatically once the learner has caught up.

        Args:
            member_id: The member's id.
            timeout_s: Seconds that the call may take.

        Raises:
            MembershipError: The member does not exist, is already a voter or has not caught up, or its slot is empty.
        """
        deadline = self._leader.deadline(timeout_s)
        member = self._leader.find_member(member_id, deadline)
        if member.directory_id is None:
            raise MembershipError(
                f"cannot promote member {member_id}, because its slot is empty: wait until the store has started the "
                f"member on a node (see {self._leader.listing()})"
            )
        if member.voter:
            raise MembershipError(f"member {member_id} votes already, so it does not need to be promoted")
        directory_id = member.directory_id

        def change(view: Membership, _: bool) -> Change | None:
            current = view.member(member_id)
            voting = current is not None and current.voter and current.directory_id == directory_id
            return None if voting else Promote(directory_id=directory_id)

        self._leader.change(change, deadline)

    @_within_timeout
    def replace(
        self,
        member_id: int,
        *,
        node: str | None = None,
        timeout_s: float | UseDefault | None = USE_DEFAULT,
        on_progress: Progress | None = None,
    ) -> None:
        """Replaces the member's directory with an empty one, and waits until the member votes and has the state again.

        Use this method if a member's disk or node is lost, or if its data is damaged or wrong. The other members first
        commit the removal of the old directory, and then the keeper adds a new directory. A keeper that has stopped
        replacing members with bad disks, after three such repairs in 24 hours, then continues.

        If this call times out or is interrupted, the keeper continues, and `list` shows the progress. Repeating the
        call while the slot has no voter resumes the wait.

        Args:
            member_id: The member's id.
            node: Where to place the member: an address, a node id or LABEL=VALUE. By default the keeper chooses.
            timeout_s: Seconds that the call may take. By default, it gives up only after 300 s without progress.
            on_progress: Called with a line such as "replicating to member 3: 120 entries behind" when progress changes.
                By default, a call that takes over 3 s prints such lines to stderr.

        Raises:
            MembershipError: The member does not exist or is the only voter, or too few of the remaining voters answer
                to form a majority.
        """
        deadline = self._leader.deadline(timeout_s, FILL_TIMEOUT_S)
        self._require_node(node)
        member = self._leader.find_member(member_id, _for_one_change(deadline))
        if member.voter:
            # Checked before leadership is moved.
            _require_others(self._leader, self._leader.view(_for_one_change(deadline)), member)
            self._stop_leading(member.member_id, deadline)

            def change(view: Membership, _: bool) -> Change | None:
                wanted = self._removal(view, member, keep_slot=True)
                if wanted is not None:
                    _require_others(self._leader, view, member)  # another replacement may have begun since
                return wanted

            self._leader.change(change, _for_one_change(deadline))
        # Only now, or the keeper might begin to move this very member.
        with outcome_unknown_if(member.voter):
            self._leader.annotate(
                lambda old: replace(old, disk_repairs=replace(old.disk_repairs, times_s=())), deadline
            )
        self._fill(member.member_id, node, deadline, on_progress)

    @_within_timeout
    def move_leader(self, to: int | None = None, *, timeout_s: float | None = TIMEOUT_S) -> int:
        """Transfers leadership (dissertation §3.10). First waits for a member whose server is still loading the state.

        The call fails if no successor is ready within its timeout, and the leader then stays. So pass a longer
        `timeout_s` if a member needs over 10 s to load its state.

        Args:
            to: Id of the member that should become the leader. The default is the most up-to-date voter that is ready.
            timeout_s: Seconds that the call may take.

        Returns:
            The new leader's id.

        Raises:
            MembershipError: The member does not exist or is down, leadership did not move to it in time, or no leader
                answered. If the error's `outcome` is "unknown", leadership may still move.
        """
        deadline = self._leader.deadline(timeout_s)
        first_leader: int | None = None
        may_move = False  # whether a member may have been told to campaign, and no later leader has been seen since
        while True:
            with outcome_unknown_if(may_move):
                view = self._leader.view(deadline)
                first_leader = view.leader if first_leader is None else first_leader
                if view.leader == to or (to is None and view.leader != first_leader):
                    return int(view.leader)
                if to is not None and not self._leader.find_member(to, deadline).voter:
                    raise TransferFailed(f"member {to} does not vote, so it cannot become the leader: promote it first")
                successor = wait_for_successor(self._leader, view, to, deadline)
            ended = self._leader.ask(view, partial(TransferRequested, to=successor))
            why = ended.why if isinstance(ended, TransferEnded) else None
            if isinstance(ended, NotLeader):  # the leader has just stopped, perhaps in the middle of the transfer
                why = TransferEnd.STEPPED_DOWN
            may_move = may_move or why in (None, TransferEnd.UNCONFIRMED, TransferEnd.STEPPED_DOWN)
            if why is TransferEnd.MOVED:
                leader, may_move = int(self._leader.next_leader(view, deadline)), False
                if leader == to or (to is None and leader != first_leader):
                    return leader
                if deadline.has_passed:  # otherwise try again: another member was elected first, or right afterwards
                    wanted = "another member" if to is None else f"member {to}"
                    raise TransferFailed(
                        f"leadership of store {self._group!r} went to member {leader} instead of {wanted}: try again",
                        outcome="not_done",
                    )
            elif deadline.has_passed or why not in (TransferEnd.NOT_LEADER, TransferEnd.STEPPED_DOWN):
                raise self._transfer_failure(view, None if may_move else why)

    # -- steps of the calls -------------------------------------------------------------------------------------------

    def _transfer_failure(self, view: Membership, why: TransferEnd | None) -> TransferFailed:
        """Returns the error for a transfer that has certainly ended for this reason. None: it may still succeed."""
        if why is None:
            return TransferFailed(
                f"the leader, member {view.leader}, did not confirm in time whether leadership of store "
                f"{self._group!r} moved, and it may still move: see {self._leader.listing()} for the current leader",
                outcome="unknown",
            )
        return TransferFailed(
            f"member {view.leader} did not hand over the leadership of store {self._group!r} ({why.value}): see "
            f"{self._leader.listing()} for the leader and for members that lag, and try again",
            outcome="not_done",
        )

    def _require_node(self, node: str | None) -> None:
        if node is None:
            return
        self._leader.require_machines("node=")
        if not any(names(node, each) for each in live_nodes()):
            raise MembershipError(
                f"no live node matches {node!r}: give a node's address, a node id from `ray list nodes`, or LABEL=VALUE"
            )

    def _free_machines(self, peers: Sequence[PeerRow], deadline: Deadline) -> set[str]:
        """Returns the addresses of the machines without a member that one of these members could move to."""
        options = group_options(self._group, deadline.left_s)
        if not options or options["placement"] is not None:
            why = "has a placement, which decides where its members run" if options else "has no keeper that answers"
            raise MembershipError(
                f"cannot rebalance store {self._group!r}, because it {why}: move a single member with "
                f"{shell_command(self._group, 'member replace ID --node NODE')}"
            )
        taken = {peer["node"] for peer in peers}
        free = [node for node in live_nodes() if node.address not in taken and not node.draining]
        # Without an archive, members on disks that outlive their container must not move to disks that do not.
        needs_disk = options["storage_path"] is None and any(peer["goes_with"] is None for peer in peers)
        unfit: dict[str, str] = {}
        share_a_machine = len(taken) < len(peers)
        for report in survey_from_job(free if share_a_machine else [], options["data_dir"], self._group):
            if report.problem is not None or (needs_disk and report.ephemeral_scope is not None):
                unfit[report.node.address] = report.problem or NOT_PERSISTENT.format(report)
        usable = {node.address for node in free} - unfit.keys()
        if unfit and not usable:
            raise MembershipError(
                f"no member of store {self._group!r} can move to a free machine: {min(unfit.values())}"
            )
        return usable

    def _removal(self, view: Membership, wanted: MemberView, *, keep_slot: bool) -> Change | None:
        """Returns the change that removes `wanted`, or None if it is already gone."""
        current = view.member(wanted.member_id)
        if current is None:
            return None
        for source, target in view.moves:
            if wanted.member_id in (source, target):
                raise MembershipError(
                    f"member {source} of store {self._group!r} is moving to another machine as member {target}: wait "
                    f"until {self._leader.listing()} shows only one of them, and try again",
                    retryable=True,
                )
        if current.directory_id != wanted.directory_id:
            if keep_slot:  # a replacement only has to remove the old directory, and that has happened
                return None
            raise MembershipError(
                f"member {wanted.member_id} of store {self._group!r} was replaced meanwhile, and was not removed: "
                f"check {self._leader.listing()}, and repeat the removal if you still want it"
            )
        if current.directory_id is None:
            return RemoveSlot(member_id=current.member_id)
        return RemoveMember(directory_id=current.directory_id, keep_slot=keep_slot)

    def _stop_leading(self, member_id: MemberId, deadline: Deadline) -> None:
        """Tries to move leadership away from a member that is about to be removed. A leader that removes itself leaves
        its clients without an answer."""
        view = self._leader.view(deadline)
        if view.leader == member_id:
            wait_for_successor(self._leader, view, None, deadline)  # without one, the removal would begin an outage
            try:
                self.move_leader(timeout_s=TRANSFER_TIMEOUT_S)
            except TransferFailed, NoLeader:
                return  # the leader will remove itself, or reject the removal because it is the last voter

    def _fill(self, member_id: MemberId, node: str | None, deadline: Deadline, on_progress: Progress | None) -> None:
        with self._leader.progress(on_progress, f"member {member_id} votes") as report:
            wait_for_voter(self._leader, member_id, node, deadline, report)
            wait_for_servers(self._leader, deadline, report, member_id)


def _for_one_change(deadline: Deadline) -> Deadline:
    """A change gets less time than the whole call, because it either commits quickly or does not commit at all."""
    return Deadline(min(deadline.left_s, TIMEOUT_S), clock=deadline.clock)


def _row(view: Membership, member: MemberView) -> MemberRow:
    return MemberRow(
        id=int(member.member_id),
        is_="empty" if member.directory_id is None else "voter" if member.voter else "learner",
        directory_id=None if member.directory_id is None else member.directory_id.hex(),
        leads=member.member_id == view.leader,
        lag=member.lag,
        silent_ms=member.silent_ms,
    )


def _require_others(leader: GroupLeader, view: Membership, replaced: MemberView) -> None:
    """Rejects overlapping replacements that would leave acknowledged writes on fewer than a majority of the disks."""
    joining_ids = [int(member.member_id) for member in view.members if not member.voter]
    left = sum(member.voter for member in view.members if member.member_id != replaced.member_id)
    if joining_ids and left < majority(len(view.members)):
        raise MembershipError(
            f"cannot replace member {replaced.member_id} now, because member {joining_ids[0]} does not vote yet and "
            f"too few voters would remain: wait until member {joining_ids[0]} votes (see "
            f"{leader.listing()}), or remove that member"
        )
