"""Decides the keeper's next steps: how to create a group, and how to make the running members match the log.

These functions have no side effects: bootstrap.py and reconciler.py take the steps. A *check* is one pass of the
keeper's loop (check.py). A *slot* is a member's number in the configuration, and is *empty* while it has no data
directory. A *learner* receives the log, but does not vote yet. `descriptions` are the peers' answers in this check.

The first half of the file interprets those answers during a start. For example, if all members are empty, `new_genesis`
computes the *genesis*, the record of the group's first configuration. The second half is for a running group.

The log is the source of truth. An empty slot needs a member, a learner should become a voter, and no member should run
on a directory that the configuration does not list. For example, a user replaces member 2, which empties slot 2. In the
following checks, `next_steps` ends member 2's actors, fills the slot, adds the new directory, and promotes the learner.

The keeper may forget everything between two checks, and may crash during any check. So each step is derived only from
the current state, is harmless to repeat, and changes the log only under the configuration that it was derived from.

The only harm that a keeper could do is to lose data. These rules prevent that:

- The keeper kills a member's actors only if the member's slot is empty or unlisted in a *committed* configuration. A
  leader must have confirmed that configuration *after* the actor reported which directory it holds. The same rule
  decides which directory is quarantined (reconciler.py).
- A silent voter is replaced only while the slots without an answering voter, including this voter's slot, are a
  minority. repairs.py decides when that happens.
- A learner has no vote to lose. After a minute without an answer, it is considered lost and is replaced.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, TypeAlias

from raft_actors.cluster.history import unreplaced
from raft_actors.cluster.members.descriptions import ALIVE, SILENT, Descriptions, is_ready
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.events import AddMember, Annotate, BeginMove, Change, Promote, RemoveMember, RemoveSlot
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.peer.status import PeerDescription, PeerState
from raft_actors.protocol.entries import cluster_id_of, decode_configuration, decode_genesis

if TYPE_CHECKING:  # nodes.py loads Ray, and the simulator runs this module without Ray
    from raft_actors.cluster.nodes import NodeReport, RayNode

STALLED: Final = (
    "the member does not answer, although Ray reports it alive: check whether its process is paused, or its node is "
    "overloaded or cut off from the network"
)
NOT_CREATED: Final = "the keeper has not created the member's actors yet"
NOT_STARTED: Final = (
    "Ray has not started the member yet: if this lasts, check with `ray status` that a live node matches {}"
)
"""`{}` stands for the member's pin."""
DIRECTORY_AWAY: Final = "the member's data directory is on no live node: bring back the node or the disk that holds it"
LOST: Final = (
    "the member ran before, but its data directory is on no live node: bring back the node or the disk that holds it; "
    "to start with no data instead, shut the store down and start it again"
)
RECEIVING: Final = "the member is receiving the store's initial configuration"
NOT_NAMED: Final = (
    "the member's data directory is empty, and is not the directory in the store's configuration: bring the old "
    "directory back"
)

OWN_COUNT_MS_MIN: Final = 1000
"""How long a member must be silent under the current leader before its silence under earlier leaders is added."""
SILENT_S_MAX: Final = 10.0
"""Seconds after which the keeper gives up on an actor in an empty slot that has stopped answering. The actor's node is
presumably gone."""
NEWCOMER_S_MAX: Final = 60.0
"""Seconds that a new actor may take to answer. Ray must first schedule and start the actor."""
ANSWERING_MS_MAX: Final = 1000
"""A member that has been silent for longer counts as not answering."""


class Undecided(RuntimeError):
    """The keeper cannot decide yet, because a node or a member has not answered. The keeper waits; this is not a
    failure."""


# -- a new group -----------------------------------------------------------------------------------------------------


def of_the_present_cluster(descriptions: Descriptions, cluster: str | None = None) -> Descriptions:
    """Returns the descriptions with the genesis and configuration of superseded clusters removed.

    Members can hold data of different Raft clusters. A node with a directory from before a restore may return at any
    time. So may a node that was away while its group was deleted and created again under the same name.

    If the id of the present `cluster` is known, all other clusters are superseded.

    If the clusters are unrelated, the cluster that runs in a majority of all slots is kept. If no cluster does, this
    function raises `RuntimeError`, or `Undecided` while some members are still to answer.
    """
    records = {
        each["genesis"]: decode_genesis(each["genesis"]) for each in descriptions.values() if each and each["genesis"]
    }
    # Superseded: every cluster but `cluster`; or, if that is None, each cluster that another one here has replaced.
    latest = unreplaced(records.values())
    superseded = {
        record
        for record, genesis in records.items()
        if (genesis not in latest if cluster is None else genesis.cluster_id.hex() != cluster)
    }
    candidates = records.keys() - superseded
    if len(candidates) > 1:
        present = _in_most_slots(candidates, descriptions)
        if present is None:
            ids = " and ".join(sorted(records[record].cluster_id.hex() for record in candidates))
            is_settled = all(each and each["state"] != PeerState.STARTING.value for each in descriptions.values())
            raise (RuntimeError if is_settled else Undecided)(
                f"the members' data directories belong to unrelated Raft clusters (ids {ids}), so the store cannot "
                "start: keep the directories of one cluster, and move the others out of data_dir"
            )
        superseded = records.keys() - {present}
    return {
        member_id: {**each, "genesis": None, "configuration": None} if each and each["genesis"] in superseded else each
        for member_id, each in descriptions.items()
    }


def _in_most_slots(records: Collection[bytes], descriptions: Descriptions) -> bytes | None:
    """Returns the genesis whose voters run in a majority of all the slots that these clusters list, if there is one."""
    running = Counter(dict.fromkeys(records, 0))
    slots: set[MemberId] = set()
    for record in records:
        of_cluster = {member_id: each for member_id, each in descriptions.items() if each and each["genesis"] == record}
        configuration = newest_configuration(of_cluster)
        for member in () if configuration is None else configuration.voters():
            slots.add(member.member_id)
            running[record] += runs_on(member.directory_id, of_cluster.get(member.member_id))
    ((record, count),) = running.most_common(1)
    return record if count >= majority(len(slots)) else None


def is_superseded(description: PeerDescription | None) -> bool:
    """Whether this peer runs in a superseded cluster. `description` must come from `of_the_present_cluster`."""
    at_work = (PeerState.RUNNING.value, PeerState.RECOVERING.value)
    return description is not None and description["genesis"] is None and description["state"] in at_work


def require_enough_answers(reports: Sequence[NodeReport]) -> None:
    """Raises unless members may be created by this survey while no configuration is known.

    A node that does not answer may hold the group's only data, so this function raises unless other nodes have data.
    If they do, it is safe to start the members whose data was found: no member is created empty, and any majority of
    the members holds every acknowledged write.
    """
    has_data = any(found.directory_id is not None and not found.empty for report in reports for found in report.found)
    # A problem that a node has reported always blocks the start. A silent node blocks it only if no data was found.
    blocking = next((report for report in reports if report.problem and (report.answered or not has_data)), None)
    if blocking is not None:
        raise (RuntimeError if blocking.answered or blocking.has_raised else Undecided)(blocking.problem)


def record_of(descriptions: Descriptions) -> bytes | None:
    """Returns the encoded genesis of the first member that holds one, or None."""
    return next(
        (each["genesis"] for each in descriptions.values() if each is not None and each["genesis"] is not None), None
    )


def are_all_empty(descriptions: Descriptions, members: int) -> bool:
    """Whether members 0 to `members` - 1 are present, and all peers are empty."""
    return set(range(members)) <= set(descriptions) and all(is_empty(each) for each in descriptions.values())


def new_genesis(group: str, settings: bytes, descriptions: Descriptions, members: int) -> Genesis:
    """Computes the genesis for these empty directories. Every process computes the same result. Members with an id of
    `members` or above are omitted."""
    directories = {
        member_id: each["directory_id"] for member_id, each in descriptions.items() if each and member_id < members
    }
    voters = tuple(
        Member(member_id=member_id, directory_id=directory_id, voter=True)
        for member_id, directory_id in sorted(directories.items())
        if directory_id is not None
    )
    assert len(voters) == len(directories), "a peer that says it is empty has opened its directory"
    return Genesis(
        cluster_id=cluster_id_of(group, voters, settings),
        group=group,
        configuration=Configuration(members=voters),
        settings=settings,
    )


def empty_ones(record: bytes, descriptions: Descriptions) -> tuple[list[MemberId], list[MemberId]]:
    """Splits the empty members into those whose directory the genesis names, and the rest."""
    configuration = decode_genesis(record).configuration
    named: list[MemberId] = []
    strangers: list[MemberId] = []
    for member_id, description in descriptions.items():
        if description is not None and is_empty(description):
            member = configuration.find(member_id)
            is_named = member is not None and member.directory_id == description["directory_id"]
            (named if is_named else strangers).append(member_id)
    return named, strangers


def newest_configuration(descriptions: Descriptions) -> Configuration | None:
    """Returns the newest configuration that any member uses. For a failed member, that of its genesis is used."""
    found: list[tuple[int, Configuration]] = []
    for description in descriptions.values():
        if description is None or description["genesis"] is None:
            continue
        if description["configuration"] is None:
            found.append((0, decode_genesis(description["genesis"]).configuration))
        else:
            found.append((description["configuration_index"] or 0, decode_configuration(description["configuration"])))
    return max(found, key=lambda each: each[0])[1] if found else None


def why_waited_for(description: PeerDescription | None, state: str | None = None) -> str | None:
    """Returns why the keeper waits for a member, or None if the member is running. `state` is the Ray state of the
    member's peer actor (nodes.py)."""
    if description is None:
        return STALLED if state == ALIVE else SILENT
    if why := description["error"] or description.get("failure"):
        return why
    if description["state"] in (PeerState.RUNNING.value, PeerState.RECOVERING.value):
        return None
    return f"the member is still {description['state']}"


def presumed_members(present: Collection[MemberId], size: int) -> list[MemberId]:
    """Returns the members of a group of this size whose configuration is not known yet. `present` have actors.

    A new group has the ids 0 to `size` - 1. After moves, a group has other ids, and those of its missing members are
    unknown. The lowest free ids stand for them: with size 3 and members 0 and 4 present, the result is [0, 1, 4].
    """
    first = [MemberId(number) for number in range(size)]
    absent = [member_id for member_id in first if member_id not in present]
    return sorted({*present, *absent[: max(0, size - len(present))]}) if absent else first


def blocking_failures(
    descriptions: Descriptions, crashed: Collection[MemberId], configuration: Configuration | None, members: int
) -> list[MemberId]:
    """Returns the failing members that prevent the group from starting; an empty list if the group can still start.

    A group needs a majority of its voters. A new group needs all `members`. The group is new if there is no
    `configuration` and every member that has not failed is empty.

    A member that is slow, absent, or running on a directory other than its configured one does not block the start,
    because it may still join. `crashed` lists the members whose peer cannot even report its failure.
    """
    failed = {
        *crashed,
        *(member_id for member_id, each in descriptions.items() if each is not None and each.get("failure")),
    }
    if configuration is not None:
        voters = configuration.voters()
        needed, slots = majority(len(voters)), len(voters)
        missing = [
            member.member_id
            for member in voters
            if member.member_id in failed and not is_stray(member, descriptions.get(member.member_id))
        ]
    else:
        presumed = presumed_members({*descriptions, *failed}, members)
        others = [descriptions.get(member_id) for member_id in presumed if member_id not in failed]
        needed, slots = members if all(map(is_empty, others)) else majority(len(presumed)), len(presumed)
        missing = [member_id for member_id in failed if member_id in presumed]
    return sorted(missing) if slots - len(missing) < needed else []


def is_stray(member: Member, description: PeerDescription | None) -> bool:
    """Whether this peer runs on a directory other than the one configured for its slot. The configured directory may be
    on another node. False for a peer that has not opened a directory yet, and so reports None."""
    return description is not None and description["directory_id"] not in (None, member.directory_id)


def runs_on(directory_id: DirectoryId | None, description: PeerDescription | None) -> bool:
    """Whether the peer has answered that it is running, and on this directory."""
    if description is None:
        return False
    return description["directory_id"] == directory_id and description["state"] == PeerState.RUNNING.value


def is_empty(description: PeerDescription | None) -> bool:
    """Whether the peer has answered that its directory holds no genesis and no log."""
    return description is not None and description["state"] == PeerState.UNINITIALISED.value


# -- an existing group -----------------------------------------------------------------------------------------------


def leaves(
    descriptions: Descriptions, nodes: Sequence[RayNode], configuration: Configuration | None
) -> tuple[list[MemberId], list[DirectoryId]]:
    """Returns the members that should leave draining nodes, and the directories of the running voters that stay.

    Ray drains a node before it stops the node, for example when Kubernetes sends SIGTERM to a pod or a machine is
    reclaimed. Ray waits up to 30 s for the node's processes to exit, and then kills the rest. If a member stayed, its
    pod would be stopped with SIGKILL, and its followers would lose their leader. A member that leaves first transfers
    leadership and closes its log.

    Voters stay while the majority depends on other voters that are absent, because those may return before the node
    stops. A voter that is killed loses no vote or acknowledged entry.
    """
    draining = {node.node_id for node in nodes if node.draining}
    answered: Mapping[MemberId, PeerDescription] = {
        member_id: each for member_id, each in descriptions.items() if each is not None
    }
    going = [member_id for member_id, each in sorted(answered.items()) if each["node_id"] in draining]
    voters = () if configuration is None else configuration.voters()
    staying = (member for member in voters if member.member_id not in going)
    running = [member for member in staying if runs_on(member.directory_id, answered.get(member.member_id))]
    running.sort(key=lambda member: answered[member.member_id]["server_index"] is None)  # those with a server first
    successors = [member.directory_id for member in running]
    voter_ids = {member.member_id for member in voters}
    # The voters on other nodes would be a majority, but too few of them run now.
    if voter_ids and len(successors) < majority(len(voter_ids)) <= len(voter_ids.difference(going)):
        going = [member_id for member_id in going if member_id not in voter_ids]
    return going, successors


class LivenessTracker:
    """Tracks how long each member of a group has been silent, across leader changes.

    A leader measures a member's silence only from its own election. If leaders changed more often than the silence
    limit, each measurement would restart, and a lost machine would never be replaced. So the measurements of successive
    leaders are added up.

    The sum can be too high, because the member may have answered a leader that came and went between two checks. So the
    sum is used only after the current leader has itself measured `OWN_COUNT_MS_MIN` of silence. A healthy member
    answers within that time.
    """

    def __init__(self) -> None:
        self._since_ms: dict[DirectoryId, int] = {}
        """By directory: when the member's silence began, as of the last check."""

    def across_leaders(self, view: Membership, now_ms: int) -> Membership:
        """Returns the view with `silent_ms` of members that have not answered this leader yet counted across leaders.

        `now_ms` must always come from the same clock. Call this at every check; it forgets unlisted directories.
        """
        before, self._since_ms = self._since_ms, {}
        return replace(view, members=tuple(self._with_total_silence(member, before, now_ms) for member in view.members))

    def _with_total_silence(self, member: MemberView, before: dict[DirectoryId, int], now_ms: int) -> MemberView:
        if member.directory_id is None or member.silent_ms is None:
            return member
        since_ms = now_ms - member.silent_ms
        if not member.has_answered:  # the silence may have begun under an earlier leader
            since_ms = min(since_ms, before.get(member.directory_id, since_ms))
        # A member that answers now is not remembered, because its last answer may come long after this check.
        if not member.has_answered or member.silent_ms >= OWN_COUNT_MS_MIN:
            self._since_ms[member.directory_id] = since_ms
        return member if member.silent_ms < OWN_COUNT_MS_MIN else replace(member, silent_ms=now_ms - since_ms)


class ReadinessTracker:
    """Tracks which members are ready (cluster/members/descriptions.py), as of each member's last answer.

    While clients write, every follower is a little behind the leader. So a server has to reach only what was committed
    at the last check in which that server was still missing.
    """

    def __init__(self) -> None:
        self._indexes: dict[DirectoryId, tuple[int | None, int]] = {}
        """By directory: the index that the member's server has applied, and the index that it has to apply."""

    def ready(self, view: Membership, descriptions: Descriptions) -> set[MemberId]:
        """Returns the members that are ready. Call this at every check; it forgets unlisted directories."""
        before, self._indexes, ready = self._indexes, {}, set()
        for member in view.members:
            if member.directory_id is None:
                continue
            # A keeper that has just started takes the voters' servers to have caught up, until they say otherwise.
            applied, awaited = before.get(member.directory_id, (0, 0) if member.voter else (None, view.commit_index))
            if (description := descriptions.get(member.member_id)) is not None:
                applied = description["server_index"] if description["directory_id"] == member.directory_id else None
            if applied is None:
                awaited = view.commit_index
            if is_ready(applied, awaited):
                ready.add(member.member_id)
            self._indexes[member.directory_id] = applied, awaited
        return ready


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """The state of one member's peer actor, observed before the keeper asked the leader for the membership."""

    state: PeerState | None
    """None if the peer does not answer."""
    directory_id: DirectoryId | None
    for_s: float
    """Seconds for which the keeper has seen the peer in this state."""
    is_past_startup: bool
    """False only while a peer that this keeper has created has yet to give its first answer. Such a peer may be silent
    for `NEWCOMER_S_MAX`, and any other peer for `SILENT_S_MAX`."""
    in_the_way: bool
    """Whether the peer's node is draining, its disk is bad, or a caller has requested another node for this slot."""


@dataclass(frozen=True, slots=True)
class Fill:
    """Create actors at this empty slot, on an empty directory."""

    member_id: MemberId


@dataclass(frozen=True, slots=True)
class End:
    """Kill this member's actors, because their directory is not in the configuration or they do not answer."""

    member_id: MemberId
    why: str


Step: TypeAlias = Fill | End | Change
"""A `Change` is sent to the leader, and is valid only for the configuration that it was derived from."""


def next_steps(
    view: Membership,
    seen: Mapping[MemberId, Seen],
    *,
    lost_before: Collection[DirectoryId] = (),
    unready: Collection[MemberId] = (),
) -> list[Step]:
    """Returns the next steps. They include at most one membership change, and there are no steps while the previous
    change is uncommitted.

    `lost_before` holds the learners that were already lost at the previous check. Only those are removed, because a
    leader that has stalled briefly sees all members as silent. The learners in `unready` are not promoted.
    """
    if not view.committed:
        return []
    listed = {member.member_id for member in view.members}
    steps: list[Step] = [
        End(member_id, "the member was removed") for member_id in sorted(seen) if member_id not in listed
    ]
    changes: list[Change] = []
    for member in view.members:
        if member.directory_id is None:
            step = _for_empty_slot(member.member_id, seen.get(member.member_id))
            if isinstance(step, AddMember):
                changes.append(step)
            elif step is not None:
                steps.append(step)
        elif member.is_promotable and member.member_id not in unready:
            changes.append(Promote(directory_id=member.directory_id))
    changes += [
        RemoveMember(directory_id=directory_id, keep_slot=True)
        for directory_id in lost_learners(view)
        if directory_id in lost_before
    ]
    return steps + changes[:1]


def _for_empty_slot(member_id: MemberId, seen: Seen | None) -> AddMember | Fill | End | None:
    """Returns the next step towards filling this slot, or None to wait for its peer. `seen` is None without actors."""
    if seen is None:
        return Fill(member_id)
    if seen.in_the_way:
        return End(member_id, "the member is being moved to another node")
    match seen.state:
        case None:
            timeout_s = SILENT_S_MAX if seen.is_past_startup else NEWCOMER_S_MAX
            return End(member_id, "the member does not answer") if seen.for_s >= timeout_s else None
        case PeerState.STARTING:
            return End(member_id, "the member did not start in time") if seen.for_s >= NEWCOMER_S_MAX else None
        case PeerState.UNINITIALISED if seen.directory_id is not None:
            return AddMember(member=Member(member_id=member_id, directory_id=seen.directory_id, voter=False))
        case PeerState.FAILED if seen.directory_id is None:  # another node may have a usable data directory
            return End(member_id, "the member cannot use its data directory") if seen.for_s >= NEWCOMER_S_MAX else None
        case _:
            return End(member_id, "the member's data directory is no longer in the configuration")


def lost_learners(view: Membership) -> list[DirectoryId]:
    """Returns the directories of the learners that have been silent for `NEWCOMER_S_MAX`."""
    silent = (member for member in view.members if not member.voter and _is_silent(member, NEWCOMER_S_MAX))
    return [member.directory_id for member in silent if member.directory_id is not None]


def lost_voters(view: Membership, silent_s: float) -> list[MemberView]:
    """Returns the voters that have been silent for `silent_s`, if the slots without an answering voter are a minority.

    For example, in a group of three, one silent voter is returned, unless another slot is empty or has a learner.

    The target of a move counts as a slot only once it votes. So near the end of a move, a group of two has three
    voters, and a silent one is returned. It must be replaced before the move's source is removed, because only one of
    the two remaining voters would answer.
    """
    voters = [member for member in view.members if member.voter and _is_silent(member, silent_s)]
    targets = {move.target for move in view.moves}
    slots = [member for member in view.members if member.voter or member.member_id not in targets]
    missing = len(voters) + sum(not member.voter for member in slots)
    largest_minority = (len(slots) - 1) // 2
    return [] if missing > largest_minority else voters


def _is_silent(member: MemberView, for_s: float) -> bool:
    return member.silent_ms is not None and member.silent_ms >= for_s * 1000


def in_words(change: Change) -> str:
    match change:
        case AddMember(member=member):
            what = "an empty slot" if member.is_empty else f"directory {member.directory_id.hex()}"
            return f"add {what} as member {member.member_id}"
        case Promote(directory_id=directory_id):
            return f"let directory {directory_id.hex()} vote"
        case RemoveMember(directory_id=directory_id, keep_slot=keep_slot):
            return f"remove directory {directory_id.hex()}{', keeping its slot' if keep_slot else ''}"
        case RemoveSlot(member_id=member_id):
            return f"remove the empty slot {member_id}"
        case BeginMove(source=source, target=target):
            return f"add the empty slot {target}, to take over from member {source}"
        case Annotate(annotations=annotations):
            return f"record the annotations {annotations!r}"
