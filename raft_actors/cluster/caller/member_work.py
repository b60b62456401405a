"""Watches the members' work on a large state, for a call that waits while there is progress (cluster/deadline.py).

For example, a restarted member reads its files, loads its snapshot, and applies the log after that snapshot. Its status
has a counter for each of these steps. `MemberWork.poll` passes the counters to the call's deadline, and returns a line
such as "member 0 has loaded 512 MiB of its snapshot".

Clients and elections keep adding log entries, also to a group that is stuck. So work on entries is progress only up to
the end that the log had when the call first saw it.

A snapshot that is under way when the call begins may be too old for the call. So once a member has completed a
snapshot, its counters may begin at 0 again, but only this once.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Final

from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.members.actors import members_with_actors
from raft_actors.cluster.nodes import bytes_being_read
from raft_actors.config import MIB
from raft_actors.core.types import MemberId
from raft_actors.network.actors import ANSWERED_S, answer_of, begin_named, wait_for_all
from raft_actors.network.names import peer_name, server_name

INTERVAL_S: Final = 0.5
"""Seconds between two rounds of questions, and before the first. So a quick call asks nothing."""
ASK_AGAIN_S: Final = 10.0
"""Seconds after which an unanswered question is repeated. Ray can lose a call to an actor that restarts."""

BYTE_COUNTERS: Final = {
    "opening_bytes": "has read {} MiB of its files",
    "fetching_bytes": "has received {} MiB of a snapshot",
    "restoring_bytes": "has loaded {} MiB of its snapshot",
    "taking_bytes": "has written {} MiB of a snapshot",
    "archive_uploading_bytes": "has uploaded {} MiB of a snapshot",
    "archive_verified_bytes": "has verified {} MiB of the archive",
}
"""The fields of a peer's or server's status that count the bytes of a step in progress, and how each is shown."""
INDEX_COUNTERS: Final = ("last_index", "applied_index", "archive_index")
"""The fields that say up to which entry a member has received, applied and uploaded the log."""


class MemberWork:
    """The work of a group's members during one call; with `only`, that of one member."""

    def __init__(self, group: str, only: MemberId | None = None) -> None:
        self._group = group
        self._only = only
        self._due_s = time.monotonic() + INTERVAL_S
        self._asked: dict[str, tuple[object, float]] = {}
        """By actor name: the open call of `status`, and when that call began."""
        self._first_log_ends: dict[MemberId, int] = {}
        """The last index of each member's log when this call first saw it."""
        self._first_snapshots: dict[MemberId, int] = {}
        """The index of each member's newest snapshot at that time."""
        self._in_second_pass: set[MemberId] = set()
        """The members that have completed a snapshot since."""
        self._line = ""

    def poll(self, deadline: Deadline) -> str:
        """Notes any progress in `deadline`, and describes the work; "" if there is little. Waits for no member."""
        if time.monotonic() < self._due_s:
            return self._line
        self._due_s = time.monotonic() + INTERVAL_S
        members = members_with_actors(self._group) if self._only is None else [self._only]
        sentences: list[str] = []
        if not members and (read_bytes := bytes_being_read(self._group)):
            deadline.note("read by the keeper", read_bytes)
            sentences.append(f"the keeper has read {read_bytes // MIB} MiB of the members' files")
        for member_id in members:
            peer = self._new_status(peer_name(self._group, member_id))
            server = self._new_status(server_name(self._group, member_id))
            sentences += self._note(member_id, {**peer, **server}, deadline)
        self._line = "; ".join(sentences)
        return self._line

    def _new_status(self, name: str) -> Mapping[str, Any]:
        """Returns the actor's answer to the last round's question, and asks again. Empty if there is no answer yet."""
        call, asked_s = self._asked.get(name, (None, 0.0))
        status: Mapping[str, Any] = {}
        if call is not None:
            if wait_for_all([call], 0):
                status = answer_of(call, ANSWERED_S, {})
            elif time.monotonic() - asked_s < ASK_AGAIN_S:
                return {}
        self._asked[name] = begin_named(name, "status"), time.monotonic()
        return status

    def _note(self, member_id: MemberId, status: Mapping[str, Any], deadline: Deadline) -> list[str]:
        """Notes one member's counters, and returns a sentence for each large step."""
        if "last_index" in status:
            self._first_log_ends.setdefault(member_id, status["last_index"])
            if status["snapshot_index"] > self._first_snapshots.setdefault(member_id, status["snapshot_index"]):
                self._in_second_pass.add(member_id)
        log_end = max(self._first_log_ends.values(), default=0)
        sentences = []
        for counter, wording in BYTE_COUNTERS.items():
            done_bytes = status.get(counter, 0)
            if done_bytes:
                deadline.note((member_id, counter, member_id in self._in_second_pass), done_bytes)
            if done_bytes >= MIB:
                sentences.append(f"member {member_id} {wording.format(done_bytes // MIB)}")
        for counter in INDEX_COUNTERS:
            if index := min(status.get(counter, 0), log_end):
                deadline.note((member_id, counter), index)
        applied_index = status.get("applied_index", 0)
        if 0 < applied_index < log_end <= status.get("commit_index", 0):
            sentences.append(f"member {member_id} has applied {applied_index} of {log_end} log entries")
        # A caller that waits for this one member must learn that its disk is too full to take the state.
        if self._only is not None and (obstacle := status.get("warning") or status.get("snapshot_error")):
            sentences.append(obstacle)
        return sentences
