"""The keeper's part in starting a group that has a `storage_path` or `restore_from`.

The *archive* is the group's log and snapshots in a bucket. A *generation* is all that one owner writes to the archive.

Before any member exists, the keeper compares the data directories on the nodes with the archive. It then resumes the
local data, restores the archive, or creates an empty group. For example, a new Ray cluster has empty disks, so the
keeper restores the archive. To write to the archive, the start acquires ownership of it, which begins a new generation.

The keeper never calls the bucket, because its node may lack the credentials or the mount. The *restorer*, an actor on a
member's node, makes those calls (cluster/restore). Nothing is decided while any member has an actor: the group is
running then, and its own keeper would take the archive away from it.

`ArchiveStart` has one method for each step:

1. `review` reads the local data and the archive, and makes a preliminary `Decision`. It changes neither.
2. `acquire` acquires ownership, and checks that the decision is still the same.
3. `apply` downloads the archive if that was decided, and *quarantines* (renames) the outdated directories.
4. `poll` is called once the members run, until the generation is *restorable*: the archive holds a snapshot for it.

A *cluster* is one Raft history, with an id of its own. A restore creates a new cluster, so the nodes may hold
directories of several clusters. A `Held` is a node with one directory on it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from ray.exceptions import RayError, RayTaskError

from raft_actors.archive.starting import Action, LocalData, Survivor
from raft_actors.cluster.keeper import admission
from raft_actors.cluster.keeper.plan import Undecided
from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.state import ReplacedMajority
from raft_actors.cluster.members import placement
from raft_actors.cluster.members.placement import Held
from raft_actors.cluster.nodes import NOT_READ, NodeReport, RayNode, pin_in_words
from raft_actors.cluster.restore import probing
from raft_actors.cluster.restore.decision import Decision
from raft_actors.cluster.settings import repetition
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.config import ArchiveOptions
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.types import DirectoryId, EntryId, MemberId
from raft_actors.errors import ArchiveInUse, BucketError, BucketUnsupported, RaftActorsError
from raft_actors.network.names import shell_command
from raft_actors.protocol.application_messages import OTHER_VERSION
from raft_actors.storage.inspection import DirectoryContent
from raft_actors.storage.starts import merge_starts

LOG: Final = logging.getLogger("raft_actors.keeper")

MINORITY_S: Final = 30.0
"""Seconds to wait for more nodes if a start finds the data of only a minority of the members."""
STALLED_S: Final = 90.0
"""After this many seconds without progress, a step's time counts towards the start's timeout again. A single call to
the bucket times out sooner."""
STEP_S_MAX: Final = 600.0
"""After this many seconds without progress, the restorer is killed and the start is retried."""
READ_S: Final = 120.0
"""Seconds without progress after which a node that reads its data directories is asked again."""
ASK_S: Final = 1.0
"""Seconds to wait for the restorer's progress message, or for a probe's result."""
RELEASE_S: Final = 5.0
"""Seconds that the restorer may take to release ownership before it is killed."""


class LocalState(NamedTuple):
    """The non-empty data directories that a start has found on the nodes."""

    directories: Mapping[bytes | None, list[Held]]
    """The directories by cluster id. Unreadable directories are under the key None."""
    clusters: list[LocalData]
    """A summary of each cluster that has a readable directory."""
    is_opaque: bool
    """Whether so many directories are unreadable that they could be a majority of the group, possibly one that is still
    in use. The members that open those directories will report the cause."""
    survivors: list[Survivor]
    """The directories whose log a restore may continue from."""


def local_state(
    held: Sequence[Held], contents: Sequence[DirectoryContent | str], members: int, replaced_cluster: str | None = None
) -> LocalState:
    """Groups directories by cluster. `contents` has, for each directory, its content or the reason it is unreadable."""
    directories: dict[bytes | None, list[Held]] = {}
    readable: dict[bytes, dict[DirectoryId | None, DirectoryContent]] = {}
    for each, content in zip(held, contents, strict=True):
        if isinstance(content, DirectoryContent) and content.cluster is not None:
            cluster_id = bytes.fromhex(content.cluster)
            directories.setdefault(cluster_id, []).append(each)
            logs = readable.setdefault(cluster_id, {})
            # Of two copies of one directory, keep the copy with the newer log.
            logs[each[1].directory_id] = max(
                content, logs.get(each[1].directory_id, content), key=lambda content: content.last
            )
        else:
            directories.setdefault(None, []).append(each)
    unreadable = {found.directory_id for _, found in directories.get(None, [])}
    clusters = [_local_data(cluster_id, logs, unreadable) for cluster_id, logs in readable.items()]
    clusters = [replace(data, is_being_replaced=data.cluster_id.hex() == replaced_cluster) for data in clusters]
    is_opaque = len(directories.get(None, [])) >= majority(members) and not any(each.has_majority for each in clusters)
    return LocalState(directories, clusters, is_opaque, list(_survivors(held, contents)))


def _survivors(held: Sequence[Held], contents: Sequence[DirectoryContent | str]) -> Iterator[Survivor]:
    """Yields the directories that a restore may continue from. Skips a member that was removed, or that has stopped
    after a failure, because its state may have diverged."""
    for position, ((_, found), content) in enumerate(zip(held, contents, strict=True)):
        if isinstance(content, str) or content.cluster is None:
            continue
        if content.configuration is None or content.settings is None:
            continue
        is_sound = content.stopped is None or OTHER_VERSION in content.stopped  # a refusal has changed nothing
        if is_sound and (slot := content.configuration.find(found.member_id)) is not None:
            yield Survivor(
                member_id=found.member_id,
                position=position,
                cluster_id=bytes.fromhex(content.cluster),
                settings=content.settings,
                configuration=content.configuration,
                has_joined=slot.directory_id == found.directory_id,
                last=content.last,
                starts=content.starts,
            )


def _local_data(
    cluster_id: bytes, logs: Mapping[DirectoryId | None, DirectoryContent], unreadable: Set[DirectoryId | None]
) -> LocalData:
    newest = max(logs.values(), key=lambda content: content.last)
    assert newest.configuration is not None, "a directory of a cluster has a configuration"
    voters = {member.directory_id for member in newest.configuration.voters()}
    needed = majority(len(voters))
    # A leader's log is at least as up to date as those of a majority (Raft §5.4.1). So if three voters' logs end at 5,
    # 7 and 9, then the next leader's log ends at 7 or later, and `last` is 7.
    ends = sorted(content.last for directory_id, content in logs.items() if directory_id in voters)
    is_known = len(ends) >= needed  # a majority holds every committed entry
    return LocalData(
        cluster_id=cluster_id,
        has_majority=len(voters.intersection({*logs, *unreadable})) >= needed,
        last=ends[needed - 1] if is_known else None,
        starts=merge_starts(content.starts for content in logs.values()),
    )


class Review(NamedTuple):
    """What the start would be if the keeper acquired ownership of the archive now."""

    reports: Sequence[NodeReport]
    """The survey, without the directories that would be quarantined."""
    restored: GroupOptions | None = None
    """The options of the group, if it would be restored."""
    archived: Set[bytes] = frozenset()
    """The ids of the clusters that have begun a generation of the archive."""


class ReviewFindings(NamedTuple):
    """What `ArchiveStart.review` has found, for the steps that follow it."""

    reports: Sequence[NodeReport]
    held: Sequence[Held]
    """All directories with data. `Survivor.position` is an index into this list."""
    local: LocalState
    outdated: Sequence[Held]
    """The directories to quarantine."""
    decision: Decision
    """Preliminary, until `acquire` replaces it."""


class DeadlineExtension:
    """Adds up the time in which a slow step, such as a download, keeps making progress.

    That time does not count towards the start's timeout.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.total_s = 0.0
        self._clock = clock
        self._seen: set[Hashable] = set()
        """The states that the current step has been in."""
        self._checked_s = self._advanced_s = clock()
        """When `note` was last called, and when it last saw progress."""

    def begin(self) -> None:
        """Begins a step. The time since the previous step is not added."""
        self._checked_s = self._advanced_s = self._clock()
        self._seen.clear()

    def note(self, state: Hashable) -> float:
        """Records the step's `state`, and returns the seconds since its last progress. Only a new state is progress."""
        now_s = self._clock()
        if state not in self._seen:
            self._seen.add(state)
            self._advanced_s = now_s
        if now_s - self._advanced_s < STALLED_S:
            self.total_s += now_s - self._checked_s
        self._checked_s = now_s
        return now_s - self._advanced_s


class ArchiveStart:
    """Reconciles a group's local data with its archive before any member exists. Used only by the keeper's thread.

    starting.py calls `review`, admits the start, and then calls `acquire` and `apply`. Each of these three methods
    raises `Undecided` if the keeper should try again, or the error that rejects the start.
    """

    def __init__(
        self, options: GroupOptions, ports: KeeperPorts, stop: threading.Event, *, is_recovery: bool = False
    ) -> None:
        location = options.archive or options.restore_from
        assert location is not None, "ArchiveStart requires an archive or a source"
        self._options, self._archive, self._stop = options, options.archive, stop
        assert ports.restorers is not None, "a store with an archive has restorers"
        self._nodes, self._actors, self._restorers = ports.nodes, ports.actors, ports.restorers
        self._now_s, self._poll_s = ports.clock.now_s, ports.pace.restorer_s
        self._is_recovery = is_recovery
        self._searched: set[str] = set()
        """Ids of the nodes on which `search_for_replaced_majority` has last searched in vain."""
        # `restore_from` may name another group's archive, so only the restorer knows that archive's full path.
        self._uri = location.storage_path if options.archive is None else location.uri(options.group)
        self._earlier_starts: Mapping[str, EntryId] = {}
        """The earlier starts that ran on the local data being resumed, each with its last log entry."""
        self._restorer: Any = None
        """The `Restorer` actor, which dies with the keeper. It outlives `apply` only for a new, empty group, to
        hold ownership of the archive until `begin_new_group`."""
        self._probed: set[str] = set()
        """Ids of the nodes that have just passed the start's *probe*, a test of their access to the bucket."""
        self._checks: dict[str, tuple[Any, float]] = {}
        """By the id of a new member's node: the probe that is running for that node, and when the probe began."""
        self._demands: dict[MemberId, Any] = {}
        """For each member whose labels match no node: the pending task that asks Ray's autoscaler for such a node."""
        self._waited_for: str | None = None
        """What the previous attempt waited for. The next attempt keeps showing it, so that progress does not
        flicker."""
        self._minority_until_s: float | None = None
        """When the wait for the rest of the members' data ends; None until that wait has begun."""
        self.extension: Final = DeadlineExtension(self._now_s)
        self.progress: str | None = None
        """What the start is waiting for; None if the start is not waiting on the archive."""
        self._findings: ReviewFindings | None = None
        """None if the members start without a decision about the archive."""
        self.decision: Decision | None = None
        """The decision that `apply` has carried out; None until then."""
        self.cluster: str | None = None
        """The id of the cluster that `apply` has made the archive's newest generation, in hexadecimal."""
        self.warnings: list[str] = []
        """Sentences that the caller of `start` logs."""
        self.is_pending = False
        """Whether the start must still wait for the new generation. `why_pending` lists the reasons."""

    @property
    def restored(self) -> GroupOptions | None:
        """The options of the group, if `apply` has restored it."""
        if self.decision is None or not self.decision.restores:
            return None
        return replace(self._options, members=self.decision.members)

    def for_peers(self) -> ArchiveOptions | None:
        """Returns the archive options for new peers, including the generation that `apply` has begun.

        A keeper that Ray has restarted has no decision. The peers that it creates must ask whether their generation is
        restorable.
        """
        if self._archive is None:
            return None
        archive, decision = replace(self._archive, about=self._restorers.about_this_cluster()), self.decision
        # A peer with a `pending_id` serves no requests until it learns that the generation is restorable.
        if decision is None:
            return replace(archive, pending_id=os.urandom(8).hex())
        pending_id = os.urandom(8).hex() if decision.needs_flush else None
        return replace(
            archive, generation=decision.generation, pending_id=pending_id, earlier_starts=self._earlier_starts
        )

    # -- before the members exist -------------------------------------------------------------------------------------

    def review(self, reports: Sequence[NodeReport], replaced_cluster: str | None = None) -> Review:
        """Compares the local data with the archive. Changes neither, except to complete an interrupted rename."""
        self.abandon()
        self.decision, self.cluster, self.is_pending, self._findings = None, None, False, None
        self.progress = self._waited_for or f"reading {self._uri}"
        self._waited_for = None
        with self._released_on_failure():
            self._complete_a_rename(reports)
            return self._review(reports, replaced_cluster)

    def _complete_a_rename(self, reports: Sequence[NodeReport]) -> None:
        """Gives a survivor's copy its name if a crash has followed the survivor's quarantine, and raises `Undecided`.

        The node would otherwise seem to have no data. The generation's record precedes the quarantine, so the archive
        knows the copy's cluster, and the next review treats the copy like any other directory.
        """
        for report in reports:
            for member_id in report.pending_renames:
                self._restorer = self._restorers.create(report.node, self._options)
                self._call("settle", member_id)
                self._warn(f"an interrupted restore from the data of member {member_id} is completed")
                raise Undecided("an interrupted restore has left data; comparing that data with the archive")

    def _review(self, reports: Sequence[NodeReport], replaced_cluster: str | None) -> Review:
        """Reads the local directories, asks a restorer for its decision (the `preview`), and ends in one of these ways:

        - The members open the local data unchecked, because the group has only a `restore_from`, or because too little
          of the data is readable. In the second case, a request to go back to a restore point takes precedence.
        - The preview is a restore, but nodes with newer data may still join: `Undecided`, for up to `MINORITY_S`.
        - The user has asked for a restore point, but there is nothing to restore: `NotFound`.
        - Otherwise the preview and the directories that it makes outdated are kept for `acquire` and `apply`.
        """
        options = self._options
        held = placement.directories_with_data(reports)
        contents = self._nodes.read_contents(held, READ_S)
        for (node, found), content in zip(held, contents, strict=True):
            if isinstance(content, str) and content.startswith(NOT_READ):
                raise Undecided(f"member {found.member_id} on node {node.address}: {content}")
        local = local_state(held, contents, options.members, replaced_cluster)
        # `is_opaque`: too much of the data is unreadable. `own_point`: a restore point in the group's own archive.
        if held and (self._archive is None or (local.is_opaque and options.own_point is None)):
            candidates = [data for data in local.clusters if data.has_majority] or local.clusters
            self._require_same_origin(_origins(contents, [data.cluster_id for data in candidates]))
            return self._open_unchecked(reports, local)
        resumable = [
            each for data in local.clusters if data.has_majority for each in local.directories[data.cluster_id]
        ]
        # The members will run where the resumable data is, or else on the nodes that a new group would get.
        nodes = _distinct([node for node, _ in resumable]) or self._first_nodes(options, reports)
        preview = self._preview(nodes, local, may_resume=bool(resumable))
        # A retried job passes the same restore point again. Such a *repetition* is an ordinary start.
        goes_back = options.own_point is not None and not preview.is_repetition
        if not preview.is_new:
            self._require_same_origin(
                [preview.origin] if preview.restores else _origins(contents, [preview.cluster_id])
            )
        if preview.is_repetition:
            self._warn(repetition.repeated_point(options))
        if held and not goes_back and (preview.is_new or local.is_opaque):  # no archive may replace unreadable data
            return self._open_unchecked(reports, local)
        restored = None
        if preview.restores:
            if self._is_recovery:
                # The keeper has already waited for the dead nodes. It waits again only for an unreadable directory
                # (the key None), which may be a survivor's and still locked, or for a live node that has not answered.
                if None in local.directories or not all(report.answered for report in reports):
                    self._wait_for_a_majority(reports)
            # A minority of the data was found. The rest may still come, and may be newer than the archive.
            elif held and (not resumable or preview.survivor is not None) and not goes_back:
                self._wait_for_a_majority(reports)
            restored = replace(options, members=preview.members)
            # The restorer must run on the restored member's node, which is the survivor's node if there is one.
            source = [] if preview.survivor is None else [held[preview.survivor.position][0]]
            restored_nodes = _distinct([*source, *self._first_nodes(restored, reports)])
            if restored_nodes != nodes:
                first, preview = preview, self._preview(restored_nodes, local, may_resume=False)
                self._require_same_decision(first, preview)
        elif preview.action is Action.CREATE and options.restore_point is not None:
            raise admission.nothing_to_resume(options, reports)
        outdated = outdated_directories(local, preview)
        self._findings = ReviewFindings(reports, held, local, outdated, preview)
        return Review(placement.without(reports, outdated), restored, preview.archived)

    def _require_same_origin(self, origins: Iterable[str | None]) -> None:
        """Raises `ConfigError` if the start names a source that has not created the data with these origins.

        A recovery serves all users of the store, so it is left to each caller of `start` to compare its own source.
        """
        if not self._is_recovery:
            for origin in origins:
                repetition.require_same_origin(self._options, origin)

    def _require_same_decision(self, earlier: Decision, later: Decision) -> None:
        if _outline(later) != _outline(earlier):
            raise Undecided(f"the archive at {self._uri} has changed meanwhile; checking it again")

    def _open_unchecked(self, reports: Sequence[NodeReport], local: LocalState) -> Review:
        """Lets the members open the local data without a decision about an archive."""
        self.abandon()
        if local.is_opaque and self._archive is not None:
            self._warn(
                "most of the local data cannot be read, so it is opened without a check of the archive's owner: see "
                f"{shell_command(self._options.group, 'status')} for each member's error"
            )
        self._warn_of_an_unread_source()
        return Review(reports)

    def acquire(self) -> Decision | None:
        """Acquires ownership of the archive, and returns the final decision. None if `review` has made none."""
        if self._findings is None:
            return None
        reports, _, local, _, preview = self._findings
        with self._released_on_failure():
            decision: Decision = self._call("acquire_ownership")
            self._require_same_decision(preview, decision)
            if decision.action is not Action.RESUME and _node_ids(reports) != {
                node.node_id for node in self._nodes.live()
            }:
                # The next attempt acquires ownership again, without waiting for the ownership acquired here to expire.
                raise Undecided("nodes have come or gone meanwhile; checking their data again")
        self._earlier_starts = next(
            (data.starts for data in local.clusters if data.cluster_id == decision.cluster_id), {}
        )
        self._findings = self._findings._replace(decision=decision)
        return decision

    def apply(self) -> None:
        """Quarantines every directory that the members must not open, and restores the archive if that was decided."""
        if self._findings is not None:
            with self._released_on_failure():
                self._carry_out(self._findings.decision, self._findings.held, self._findings.outdated)
        self.progress = None

    def release(self) -> None:
        """Ends an attempt that does not reach the end of `apply`."""
        try:
            self.abandon()
        finally:
            self.progress = None

    @contextlib.contextmanager
    def _released_on_failure(self) -> Iterator[None]:
        """Releases ownership before the keeper reports the failure, because a rejected caller kills the keeper."""
        try:
            yield
        except BaseException as failure:
            self.release()
            is_owned_by_this_ray_cluster = (
                isinstance(failure, ArchiveInUse)
                and failure.details.get("about") == self._restorers.about_this_cluster()
            )
            if self._is_recovery and is_owned_by_this_ray_cluster:
                raise Undecided(
                    f"the lost members still write to {self._uri}, although Ray reports their nodes dead: the recovery "
                    "continues once those machines or their processes have stopped"
                ) from failure
            raise

    def _carry_out(self, decision: Decision, held: Sequence[Held], outdated: Sequence[Held]) -> None:
        """Applies the decision. Writes the generation's record before any rename, because a crash could otherwise
        leave a directory that the archive does not know, and that every later start would reject."""
        cluster_id = decision.cluster_id
        if decision.restores:
            self.progress = "downloading"
            cluster_id = self._call("stage")  # writes the new directory under a temporary name
            self._require_no_more_data(held)
            self._call("begin", cluster_id)  # writes the generation's record
        elif decision.action is Action.ADOPT:  # the members continue with local data that the archive does not know
            self._call("begin", decision.cluster_id)
        self._warn(*decision.warnings)
        if not decision.is_new:
            self._warn_of_an_unread_source()
        source = None if decision.survivor is None else held[decision.survivor.position]
        for each in outdated:
            if each != source:  # the restorer replaces its source in one call
                self._warn_of_old_data(each, self._nodes.quarantine(*each))
        # `settle` gives the new directory its final name, and returns the new path of a directory that it replaces.
        if decision.restores and (quarantined := self._call("settle")) and source is not None:
            self._warn_of_old_data(source, quarantined)
        if decision.loss is not None:
            LOG.warning("store=%s %s", self._options.group, decision.loss)
        if decision.action is not Action.CREATE:
            self._end_restorer()
        self.decision = decision
        self.cluster = None if cluster_id is None or decision.generation is None else cluster_id.hex()
        self.is_pending = decision.needs_flush or decision.restores
        self.extension.begin()

    def _require_no_more_data(self, held: Sequence[Held]) -> None:
        """Raises `Undecided` if new local data appeared during the download. That data may be newer than the
        archive."""
        now = placement.directories_with_data(self._nodes.survey(self._nodes.live()))
        if {found.directory_id for _, found in now} - {found.directory_id for _, found in held}:
            raise Undecided("a node has brought data meanwhile; comparing that data with the archive")

    def begin_new_group(self, cluster_id: bytes) -> bool:
        """Writes the generation's record for a new group. Call it before the members receive their genesis.

        Returns False if this keeper does not own the archive, because Ray restarted the keeper or another start has
        acquired ownership. The caller must then kill the empty members and start over.
        """
        if self._restorer is None:
            return False
        try:
            self._call("begin", cluster_id)
        except (RaftActorsError, RayError) as failure:
            LOG.warning(
                "store=%s could not be recorded in its archive, so the start is retried: %s",
                self._options.group,
                failure,
            )
            self.abandon()
            return False
        finally:
            self.progress = None
        self._end_restorer()
        return True

    def abandon(self) -> None:
        """Releases ownership of the archive if the start stopped before it began a generation."""
        if self._restorer is not None:
            self._restorers.ask(self._restorer, "release", RELEASE_S)
            self._end_restorer()

    def _preview(self, nodes: Sequence[RayNode], local: LocalState, *, may_resume: bool) -> Decision:
        """Probes the archive from `nodes`, and returns the decision that a restorer on the first node would make.

        A failed probe normally rejects the start. The exception is an outage of the bucket, which shows as a probe that
        fails on every node: if the decision is to resume the local data, the group then starts anyway.
        """
        self.abandon()
        self._restorer = self._restorers.create(nodes[0], self._options)
        preview: Callable[[], Decision] = partial(
            self._call, "preview", local.clusters, local.survivors, self._is_recovery
        )
        try:
            self._call("probe", nodes)
        except BucketError as failure:
            has_first_node_failed = failure.details.get("node") == probing.name_of(nodes[0])
            if not (may_resume and has_first_node_failed) or isinstance(failure, BucketUnsupported):
                raise
            if self._call("any_passes", nodes[1:]):  # the bucket works, so the first node is at fault
                raise
            decision = preview()
            if decision.action is not Action.RESUME:
                raise
            if decision.is_checked:
                self._warn(
                    "the local data resumes, but the archive cannot be written; the archive catches up once you fix "
                    f"this error: {failure}"
                )
            return decision
        self._probed = {node.node_id for node in nodes}
        return preview()

    def _first_nodes(self, options: GroupOptions, reports: Sequence[NodeReport]) -> list[RayNode]:
        """Returns the nodes for a new group. Waits a while and raises `Undecided` if a member has no node yet.

        All nodes are needed before the decision, because each must pass the probe and may hold data.
        """
        nodes = admission.first_nodes(options, reports)
        absent = [member_id for member_id in map(MemberId, range(options.members)) if member_id not in nodes]
        if not absent:
            return _distinct(list(nodes.values()))
        pins = {member_id: placement.first_pin(member_id, options.placement, reports) for member_id in absent}
        for member_id, pin in pins.items():
            if member_id not in self._demands and "label_selector" in pin:  # no autoscaler can supply an address
                self._demands[member_id] = self._nodes.request(pin)
        self.progress = "; ".join(
            f"member {each} waits for a node with {pin_in_words(pin)}" for each, pin in pins.items()
        )
        self._wait_for_nodes(reports, self._now_s() + MINORITY_S, extends_deadline=False)
        raise Undecided(self.progress)

    def _wait_for_a_majority(self, reports: Sequence[NodeReport]) -> None:
        """Waits for more nodes and raises `Undecided`, so that the next check looks at their data. Returns only once
        `MINORITY_S` have passed since the first call."""
        if self._minority_until_s is None:
            self._minority_until_s = self._now_s() + MINORITY_S
        if self._now_s() < self._minority_until_s:
            self.progress = (
                f"only a minority of the members' data was found; waiting up to {MINORITY_S:.0f} s for nodes with the "
                "rest"
            )
            self._wait_for_nodes(reports, self._minority_until_s, extends_deadline=True)
            raise Undecided(self.progress)

    def _wait_for_nodes(self, reports: Sequence[NodeReport], until_s: float, *, extends_deadline: bool) -> None:
        """Returns when a node has joined or left, or at `until_s`."""
        self._waited_for = self.progress
        self.extension.begin()
        while self._now_s() < until_s and {node.node_id for node in self._nodes.live()} == _node_ids(reports):
            if self._stop.wait(5 * self._poll_s):
                return
            if extends_deadline:
                self.extension.note(None)  # a wait has only one state, so it adds at most `STALLED_S`

    def _call(self, step: str, *arguments: Any) -> Any:
        """Calls the restorer's method `step`, and reports its progress while waiting. Raises the method's own error."""
        ref = self._restorers.begin(self._restorer, step, *arguments)
        self.extension.begin()
        while not self._restorers.wait(ref, self._poll_s):
            if self._stop.is_set():
                raise Undecided("the store is being shut down")
            sentence = self._restorers.ask(self._restorer, "activity", ASK_S)
            self.progress = sentence or self.progress
            if self.extension.note(self.progress) > STEP_S_MAX:
                raise TimeoutError(
                    f"the start made no progress for {STEP_S_MAX:.0f} s ({self.progress or 'Ray starts no process'}) "
                    f"and is retried: check `ray status`, and that the nodes can reach {self._uri}"
                )
        try:
            return self._restorers.result(ref)
        except RayTaskError as failure:
            raise failure.cause if isinstance(failure.cause, RaftActorsError) else failure from None

    def _end_restorer(self) -> None:
        self._restorers.kill(self._restorer)
        self._restorer = None

    def _warn_of_an_unread_source(self) -> None:
        if self._options.restore_from is not None and not self._is_recovery:
            self._warn(repetition.unread_source(self._options))

    def _warn_of_old_data(self, held: Held, quarantined: str | None) -> None:
        if quarantined is not None:
            self._warn(
                f"the old data of member {held[1].member_id} is kept in {held[0].address}:{quarantined}; delete it "
                "when you no longer need it"
            )

    def _warn(self, *sentences: str) -> None:
        """The caller of the start logs these warnings in its own process. A recovery may have no caller."""
        level = logging.WARNING if self._is_recovery else logging.INFO
        for sentence in sentences:
            if sentence not in self.warnings:
                LOG.log(level, "store=%s %s", self._options.group, sentence)
                self.warnings.append(sentence)

    # -- once the members run ------------------------------------------------------------------------------------------

    def poll(self, configuration: Configuration) -> None:
        """Clears `is_pending` once a majority of the voters knows that the generation is restorable, and all members of
        a restored group are voters."""
        assert self.decision is not None, "a generation is pending that was never decided"
        rows = self._actors.statuses([member.member_id for member in configuration.members])
        self.progress = why_pending(self.decision, configuration, rows)
        self.is_pending = self.progress is not None
        self.extension.note(
            tuple(row.get(key) for row in rows.values() for key in ("state", "snapshot", "snapshot_index"))
        )
        if not self.is_pending:
            self._probed.clear()

    def is_restorable(self, running: Iterable[MemberId]) -> bool:
        """Whether one of the `running` members knows that the generation is restorable."""
        rows = self._actors.statuses(list(running)).values()
        return any(row.get("archive_pending") is False and not row.get("superseded") for row in rows)

    def search_for_replaced_majority(self, recovered: Member, replaced_cluster: str) -> ReplacedMajority:
        """Asks the recovered member whether it awaits its first snapshot. If so, searches the nodes for the directories
        of `replaced_cluster`. Reads the directories again only after a node has joined, or has failed to answer."""
        options, nodes = self._options, [node for node in self._nodes.live() if not node.draining]
        rows = self._actors.statuses([recovered.member_id]).values()  # empty if the member does not answer
        if not all(row.get("archive_pending") and not row.get("superseded") for row in rows):
            return ReplacedMajority.OUTDATED
        if not rows or self._searched.issuperset(node.node_id for node in nodes):
            return ReplacedMajority.MAY_RETURN
        reports = self._nodes.survey(nodes)
        held = [
            each for each in placement.directories_with_data(reports) if each[1].directory_id != recovered.directory_id
        ]
        local = local_state(held, self._nodes.read_contents(held, READ_S), options.members, replaced_cluster)
        if any(data.has_majority and data.is_being_replaced for data in local.clusters):
            return ReplacedMajority.RETURNED
        if None not in local.directories:  # every directory was readable, so these nodes need no second search
            self._searched = {report.node.node_id for report in reports if report.answered}
        return ReplacedMajority.MAY_RETURN

    def why_unfit(self, node: RayNode, members_nodes: Sequence[RayNode]) -> str | None:
        """Returns why `node` cannot host a member, or None if it can. The other members run on `members_nodes`.

        Raises `Undecided` while the probe is running, so that a hanging bucket does not block the keeper's other work.
        """
        # A probe compares this node's view of the archive with that of a member's node. So no probe is needed without
        # an archive or a member, on a member's own node, or on a node that the current start has just probed.
        if (
            self._archive is None
            or not members_nodes
            or node in members_nodes
            or (self.is_pending and node.node_id in self._probed)
        ):
            return None
        now_s = self._now_s()
        # Forget the probes whose results were never fetched, because they are outdated by now.
        self._checks = {each: check for each, check in self._checks.items() if now_s < check[1] + 2 * probing.PROBE_S}
        if node.node_id not in self._checks:
            ref = self._restorers.begin_probe(node, members_nodes[0], self._options)
            self._checks[node.node_id] = ref, now_s
        ref, began_s = self._checks[node.node_id]
        if not self._restorers.wait(ref, ASK_S) and now_s < began_s + probing.PROBE_S:
            raise Undecided(f"node {node.address} is checking its access to {self._uri}")
        del self._checks[node.node_id]
        return probing.why_unfit(node, self._restorers.probe_failure(ref))


def why_pending(
    decision: Decision, configuration: Configuration, rows: Mapping[MemberId, Mapping[str, Any]]
) -> str | None:
    """Returns what a start must still wait for in the new generation, or None. `rows` are the peers' statuses."""
    if any(row.get("superseded") for row in rows.values()):  # the caller's first write raises `Superseded`
        return None
    voters = {member.member_id for member in configuration.voters()}
    serving = voters.intersection(each for each, row in rows.items() if row.get("archive_pending") is False)
    if decision.needs_flush and len(serving) < majority(len(voters)):  # so any later leader can ask one of them
        errors = [f" ({row['archive_error']})" for row in rows.values() if row.get("archive_error")]
        return "the first snapshot is being uploaded to the archive" + "".join(errors[:1])
    joining = [member.member_id for member in configuration.members if not member.voter]
    # Once a repair has begun, an empty slot may wait for a free machine for any length of time.
    is_repairing = Annotations.decode(configuration.annotations).target_spread > 0
    has_majority = len(voters) >= majority(len(configuration.slots()))
    if decision.restores and joining and not (is_repairing and has_majority):
        return f"the restored state is being sent to {placement.members_named(joining)}"
    return None


def outdated_directories(local: LocalState, decision: Decision) -> list[Held]:
    """Returns the directories to quarantine: all for a restore, otherwise those of clusters that are not resumed."""
    if decision.restores:
        return [each for held in local.directories.values() for each in held]
    if not decision.is_checked or not any(each.has_majority for each in local.clusters):
        return []
    kept = None, decision.cluster_id  # the unreadable directories, and those of the resumed cluster
    return [each for cluster_id, held in local.directories.items() if cluster_id not in kept for each in held]


def _origins(contents: Sequence[DirectoryContent | str], cluster_ids: Sequence[bytes | None]) -> Iterator[str | None]:
    """Yields the origin in each readable directory of these clusters."""
    for content in contents:
        if isinstance(content, DirectoryContent) and bytes.fromhex(content.cluster or "") in cluster_ids:
            yield repetition.origin_in(content.configuration)


def _outline(decision: Decision) -> tuple[object, ...]:
    """Returns the parts of a decision that the keeper's review depends on."""
    source = decision.cluster_id, decision.survivor, decision.origin
    return decision.action, source, decision.is_new, decision.is_repetition


def _node_ids(reports: Sequence[NodeReport]) -> set[str]:
    return {report.node.node_id for report in reports}


def _distinct(nodes: Sequence[RayNode]) -> list[RayNode]:
    return list({node.node_id: node for node in nodes}.values())
