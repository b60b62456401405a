"""The snapshot with which a group of a user's state machine shuts down, so that the next start replays no command.

The next start may bring a changed class, which would give the old commands other results. shutdown.py calls
`FinalSnapshot.take` before the archive's last flush:

1. Each peer *closes* its log to commands, and the leader commits an empty entry (peer/replays.py).
2. The running members apply that entry, and their state hashes are compared.
3. If the hashes are equal, those members write a snapshot.
4. The leader uploads its snapshot to the archive.

A failure loses nothing, because the log still has the commands. So it only gives a warning. `replay_warnings` is the
next start's side.

If the hashes differ, the shutdown first waits for the peers to stop a diverged minority. A last check finds any command
after the empty entry, because a restarted peer forgets that its log was closed. If the shutdown is killed, the logs
reopen after 60 s. The log is not deleted, in case `snapshot` is faulty, but a starting peer keeps in memory, and so
sends, only the entries after its newest snapshot.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.cluster.caller.flushing import CLOSED_S, FLUSH_TIMEOUT_S
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.members.placement import members_named
from raft_actors.core.configuration import majority
from raft_actors.core.types import MemberId
from raft_actors.network.actors import answers_of, begin
from raft_actors.peer.replays import ClosedLog, OpenedLog
from raft_actors.peer.snapshots import NotSaved, Saved
from raft_actors.protocol.application_messages import SNAPSHOT_RAISED
from raft_actors.server.actor import ServerRow

LOG: Final = logging.getLogger("raft_actors.cluster")

POLL_S: Final = 0.05
ASK_TIMEOUT_S: Final = 2.0
STALL_S: Final = 15.0
"""Seconds without progress after which a step fails. Enough for an election, and for a diverged member to stop."""
SNAPSHOT_STALL_S: Final = 600.0
"""Replaces `STALL_S` while a member works on a snapshot: the class's `snapshot` and `restore` show no progress."""


class _StepFailed(Exception):
    """The message says why."""


class FinalSnapshot:
    """One shutdown's final snapshot. It uses only the given handles, so it never touches a later group of this name."""

    def __init__(
        self,
        group: str,
        peers: Mapping[MemberId, Any],
        servers: Mapping[MemberId, Any],
        on_poll: Callable[[Deadline], object],
    ) -> None:
        """`on_poll` is called many times a second, and notes the members' progress in the current step's deadline."""
        self._group, self._peers, self._servers, self._on_poll = group, peers, servers, on_poll
        self._index: int | None = None
        """The index at which the state hashes were equal."""
        self._expected: set[MemberId] = set()
        """The members that have a peer, and belong to the group. A peer that has yet to be added has no log."""
        self._stopped: set[MemberId] = set()
        """The members whose peers said at the last poll that they have failed."""
        self._limit = Deadline(None)
        """The caller's `flush_timeout_s`, for all steps together. Each step also gives up when it stalls."""

    def take(self, timeout_s: float | UseDefault, *, uploads: bool) -> None:
        """Runs the steps, the last one only if `uploads` is set. `timeout_s` limits all steps together, in seconds."""
        self._limit = Deadline(timeout_s, math.inf)
        try:
            self._index, members = self._agree()
            if left_out := sorted(self._expected - set(members)):
                self._warn(f"{members_named(left_out)} did not apply the last entry")
            self._save(self._index, members)
            if uploads:
                self._upload(self._index, timeout_s)
        except _StepFailed as failure:
            self._warn(str(failure))
        except BaseException:  # such as Ctrl-C: the members live on
            _ask(self._peers, "close_log", 0.0)
            raise

    def warn_of_later_commands(self) -> None:
        """Call this when the servers are gone. A peer that Ray has restarted forgets that its log was closed."""
        if self._index is not None and any(_ask(self._peers, "has_commands_after", self._index).values()):
            self._warn("a member accepted commands after the snapshot")

    def _agree(self) -> tuple[int, list[MemberId]]:
        """Returns the index of the log's last entry, and the members that have the same state hash there."""
        deadline = Deadline(USE_DEFAULT, SNAPSHOT_STALL_S)
        first_index = 0
        while True:
            logs = self._poll(deadline)
            voters = frozenset().union(*(log.voters for log in logs.values())) or frozenset(self._peers)
            self._expected = self._peers.keys() & voters.union(*(log.others for log in logs.values()))
            needed = majority(len(voters))
            if len(voters & self._peers.keys() - self._stopped) < needed:
                raise _StepFailed("no majority of the members runs")
            index = max((log.final_index for log in logs.values()), default=0)
            first_index = first_index or index
            rows: dict[MemberId, ServerRow] = _ask({each: self._servers.get(each) for each in logs}, "status")
            hashes = {each: row["state_hash"] for each, row in rows.items() if 0 < index == row["applied_index"]}
            is_agreed = len(set(hashes.values())) == 1 and len(voters & hashes.keys()) >= needed
            if is_agreed and self._expected - self._stopped <= hashes.keys():  # also a member that is still starting
                return index, sorted(hashes)
            # Each election adds entries. Applying those is no progress, or endless elections would never end this loop.
            for each, row in rows.items():
                deadline.note(each, min(row["applied_index"], first_index))
            is_busy = any(log.snapshot_progress for log in logs.values())
            is_busy = is_busy or any(row["restoring"] for row in rows.values())
            if deadline.has_passed or self._limit.has_passed or (not is_busy and deadline.stalled_s > STALL_S):
                if is_agreed:
                    return index, sorted(hashes)
                states = {(row["applied_index"], row["state_hash"]) for row in rows.values() if row["applied_index"]}
                if len(states) > len(dict(states)):  # at any index, because a leader that knows it appends no entry
                    raise _StepFailed("the members' results differ, so the state machine is not deterministic")
                when = "within flush_timeout_s" if self._limit.has_passed else "in time"
                raise _StepFailed(f"no majority of the members committed and applied a last entry {when}")
            time.sleep(POLL_S)

    def _save(self, index: int, members: Collection[MemberId]) -> None:
        """Has each member write a snapshot that covers `index`, and warns of those that do not."""
        waiting = set(members)
        deadline = Deadline(USE_DEFAULT, SNAPSHOT_STALL_S)
        answered_s = dict.fromkeys(waiting, time.monotonic())
        while waiting:
            answers = _ask({each: self._peers[each] for each in waiting}, "save_final_snapshot", index)
            logs = self._poll(deadline)
            answered_s |= dict.fromkeys(logs, time.monotonic())
            for member_id in sorted(waiting):
                match answers.get(member_id):
                    case Saved():
                        pass
                    case NotSaved(why=why):
                        self._warn(f"member {member_id} took no snapshot: {why}")
                    case _ if time.monotonic() - answered_s[member_id] > STALL_S:
                        self._warn(f"member {member_id} stopped answering")
                    case _ if deadline.has_passed:
                        self._warn(f"the snapshot of member {member_id} made no progress for {SNAPSHOT_STALL_S:.0f} s")
                    case _ if self._limit.has_passed:
                        self._warn(f"the snapshot of member {member_id} did not end within flush_timeout_s")
                    case _:
                        continue
                waiting.remove(member_id)
            time.sleep(POLL_S)

    def _upload(self, index: int, timeout_s: float | UseDefault) -> None:
        """Waits until a restore from the archive would begin with a snapshot that covers `index`."""
        deadline = Deadline(timeout_s, FLUSH_TIMEOUT_S)
        led_s = time.monotonic()
        archived_index = 0
        while True:
            logs = self._poll(deadline, archive_index=index).values()
            newest_index = max((log.archived_snapshot_index for log in logs), default=0)
            if newest_index >= index:
                return
            if newest_index > archived_index and deadline.is_default:
                # An older snapshot has arrived, so the count of uploaded bytes begins at 0 again.
                deadline = Deadline(timeout_s, FLUSH_TIMEOUT_S)
                archived_index = newest_index
            now_s = time.monotonic()
            error = next(filter(None, (log.archive_error for log in logs)), None)
            if error is None and any(log.final_index for log in logs):
                led_s = now_s
            if deadline.has_passed or self._limit.has_passed or now_s - led_s > SNAPSHOT_STALL_S:
                cause = error or f"the upload did not end {deadline.describe()} (see flush_timeout_s)"
                raise _StepFailed(f"the archive did not get the snapshot: {cause}")
            time.sleep(POLL_S)

    def _poll(self, deadline: Deadline, archive_index: int = 0) -> dict[MemberId, ClosedLog]:
        """Keeps the logs closed, and returns the answers of the running peers."""
        self._on_poll(deadline)
        answers = _ask(self._peers, "close_log", CLOSED_S, archive_index)
        self._stopped = {each for each, answer in answers.items() if answer is False}
        return {each: answer for each, answer in answers.items() if isinstance(answer, ClosedLog)}

    def _warn(self, why: str) -> None:
        cure = "before you change the class, start and shut down the store with the class that accepted the commands"
        hung_call = next(iter(_ask(self._peers, "hung_call").values()), "")
        if hung_call:  # the method may only be slow, so the usual cure stays
            why += f"; {hung_call}"
            cure += "; if the method never returns, first correct only that, and keep `version` as it is"
        elif SNAPSHOT_RAISED in why:
            cure = "fix `snapshot`, keep `apply` and `version` as they are, and start the store again"
        LOG.warning(
            "store=%s shuts down without a complete final snapshot (%s), so the next start may apply commands again: "
            "%s",
            self._group,
            why,
            cure,
        )


def replay_warnings(
    peers: Mapping[MemberId, Any], servers: Mapping[MemberId, Any], version: int, *, was_running: bool
) -> Iterator[str]:
    """Yields the warnings of a start whose class has this `version`."""
    # Ask the servers, because each has loaded the class by itself, and may be older than the keeper.
    if others := {row["machine_version"] for row in _ask(servers, "status").values()} - {version, None}:
        yield (
            f"runs version {' and '.join(map(str, sorted(others)))} of its state machine, so version {version} has no "
            "effect: shut the store down, check that every node has the new class, and repeat this start"
        )
    if was_running:
        return
    if replaying := _replaying(_ask(peers, "opened_log")):
        yield (
            f"replays commands on {members_named(replaying)}, because no snapshot covers them, as after a crash: if "
            "apply has changed since those commands, check the state, because their results may have changed too"
        )


def _replaying(opened: Mapping[MemberId, OpenedLog]) -> list[MemberId]:
    """Returns the members that may apply old commands. The disks alone decide, because the leader may change.

    `opened` lacks the members that have not answered. If the leader is among them, the result may miss a follower.
    """
    # A snapshot covers only committed entries, so a member whose log ends before one cannot be elected (§5.4.1).
    committed_index = max((log.snapshot_index for log in opened.values()), default=0)
    # A member whose log ends before the leader's snapshot fetches that snapshot, and applies none of its own entries.
    base = min((log.snapshot_index for log in opened.values() if log.last_index >= committed_index), default=0)
    return sorted(each for each, log in opened.items() if log.has_commands and log.last_index >= base)


def _ask(actors: Mapping[MemberId, Any], method: str, *arguments: object) -> dict[MemberId, Any]:
    """Calls all actors, and returns the answers that arrive in time, except None."""
    answers = answers_of({each: begin(actor, method, *arguments) for each, actor in actors.items()}, ASK_TIMEOUT_S)
    return {each: answer for each, answer in answers.items() if answer is not None}
