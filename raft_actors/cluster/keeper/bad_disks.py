"""Decides when a voter's report of a bad disk is reason enough to replace the voter. repairs.py then makes the repair.

For example, member 2 reports that its log is damaged. A *check* is one pass of the keeper's loop. In the first check
with that report the commit index is 100, and member 2 becomes a *suspect*. From the second check on, the keeper asks
the leader for a snapshot beyond index 100. Member 2 is *due* once the leader has read that snapshot back, and members 0
and 1 report no fault and hold entry 101.

The repair makes the group depend on the other disks, and members answer from memory. So each condition proves that one
of those disks works now.

A repair takes these steps:

1. The voter reports the fault in two checks in a row. The keeper notes the first check's commit index.
2. The leader appends an empty entry if it has no later one. It writes a snapshot beyond that index from memory, and
   reads it back before the file gets its name. A leader with a fault transfers leadership instead.
3. A majority reports no fault, and holds an entry beyond that index.
4. The keeper chooses a node.
5. The annotations count the repair, and name the directory and its machine.
6. A running member is moved, and any other's slot is emptied.
7. Once all slots vote, the old directory is quarantined, and the annotations close the repair.

These are ordinary repairs, and safe for four more reasons:

- *The remaining disks work.* Members answer from memory, so step 3 needs a synced write after the report. If all share
  one hung disk, nothing changes.
- *The new member does not take the leader down.* It needs the leader's snapshot, which may have rotted unread, so step
  2 replaces that file. That read may come from the page cache, and the file may rot later. So a peer that cannot read
  its snapshot writes another, and exits only if its server lacks the state.
- *A crash neither loses a count nor adds one.* Step 5 is committed before step 6, and a named repair is not counted
  again. A restarted keeper repeats steps 1 to 3. The annotations also keep the slot off the bad machine.
- *No step waits for the bad disk.* The keeper makes no test write there, kills the actors without closing the log, and
  does not await the quarantine.

A later repair may use the machine once a test write returns. A disk that still hangs delays the keeper once, by 20 s.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raft_actors.cluster.keeper.plan import runs_on
from raft_actors.cluster.members.descriptions import Descriptions
from raft_actors.cluster.settings.annotations import Annotations, DiskRepairs
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.configuration import majority
from raft_actors.core.types import DirectoryId, LogIndex, MemberId
from raft_actors.peer.disk_faults import DiskFault
from raft_actors.peer.membership import Membership
from raft_actors.peer.status import PeerDescription

if TYPE_CHECKING:
    from raft_actors.cluster.members.actors import Actors

LASTING_S: Final = 60.0
"""Seconds for which a disk must be failing or stuck. A network disk that only fails over is usually back by then."""


def fault_of(description: PeerDescription | None, directory_id: DirectoryId | None = None) -> DiskFault | None:
    """Returns the fault that a peer reports; None if the peer runs on another directory than the given one.

    A peer that cannot open its directory may not know the directory's id.
    """
    if description is None or (kind := description.get("disk_fault")) is None:
        return None
    is_stray = directory_id is not None and description["directory_id"] not in (None, directory_id)
    return None if is_stray else DiskFault(kind, description["disk_fault_s"])


def is_lasting(fault: DiskFault | None) -> bool:
    return fault is not None and (fault.kind == "damaged" or fault.for_s >= LASTING_S)


def may_repair(options: GroupOptions, repairs: DiskRepairs, directory_id: DirectoryId) -> bool:
    """Whether the options and the count of repairs let the keeper replace this member for its disk."""
    is_counted = repairs.current is not None and repairs.current.directory_id == directory_id
    return options.replace_after_s != math.inf and (is_counted or not repairs.are_used_up)


@dataclass(frozen=True, slots=True, kw_only=True)
class DueDisks:
    """The result of `Suspects.judge`."""

    due: frozenset[MemberId] = frozenset()
    """The voters to replace for their disks."""
    is_leader_bad: bool = False
    """Whether the leader's own disk is bad, so that a healthy voter has to lead first."""


class Suspects:
    """Follows the voters' reports from one check to the next. A restarted keeper begins anew."""

    def __init__(self, actors: Actors) -> None:
        self._actors = actors
        self._since: dict[DirectoryId, LogIndex] = {}
        """For each suspect of this check: the commit index when the first of its reports in a row arrived."""
        self._since_before: Mapping[DirectoryId, LogIndex] = {}
        """`_since` of the previous check."""

    def __bool__(self) -> bool:
        return bool(self._since)

    def begin_check(self) -> None:
        self._since_before, self._since = self._since, {}

    def judge(self, options: GroupOptions, view: Membership, descriptions: Descriptions) -> DueDisks:
        """Returns the voters that are due. May ask the leader for a snapshot, but does not wait for the snapshot."""
        repairs = Annotations.decode(view.annotations).disk_repairs
        voters = [member for member in view.members if member.voter]
        confirmed: dict[MemberId, LogIndex] = {}
        for member in voters:
            directory_id, description = member.directory_id, descriptions.get(member.member_id)
            assert directory_id is not None, "a voter has a directory"
            if is_lasting(fault_of(description, directory_id)) and may_repair(options, repairs, directory_id):
                self._since.setdefault(directory_id, self._since_before.get(directory_id, view.commit_index))
                if directory_id in self._since_before:
                    confirmed[member.member_id] = self._since[directory_id]
        described = ((member, descriptions.get(member.member_id)) for member in voters)
        healthy = [
            member for member, each in described if runs_on(member.directory_id, each) and fault_of(each) is None
        ]
        needed = majority(max(len(voters), view.size))
        if not confirmed or len(healthy) < needed:
            return DueDisks()
        if view.member(view.leader) not in healthy:
            return DueDisks(is_leader_bad=is_lasting(fault_of(descriptions.get(view.leader))))
        since = max(confirmed.values())
        is_renewed = self._actors.renew_snapshot(view.leader, since)  # the leader also appends an entry, if need be
        have_written = sum(view.commit_index - (member.lag or 0) > since for member in healthy)
        return DueDisks(due=frozenset(confirmed if is_renewed and have_written >= needed else ()))
