"""The first step of a shutdown: make sure that the members have the files from which the next start resumes.

Suppose that a cleaning job has deleted or truncated a member's snapshots. The member still works, because its state is
in memory, but a shutdown would destroy that last copy. The member notices that within a second, and writes another
snapshot (storage/lost_files.py). The shutdown has it check at once, and waits for that snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import ray
from ray.exceptions import RayError, RayTaskError

from raft_actors.client.timeouts import UseDefault
from raft_actors.cluster.caller.member_work import MemberWork
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.members.actors import ask_membership
from raft_actors.core.configuration import majority
from raft_actors.core.types import MemberId
from raft_actors.errors import StorageError
from raft_actors.network.actors import ANSWERED_S, answers_of, begin, wait_for_all
from raft_actors.network.names import shell_command
from raft_actors.peer.disk_faults import DIRECTORY_EMPTY
from raft_actors.storage.lost_files import blocks_writes

ASK_TIMEOUT_S: Final = 5.0
POLL_S: Final = 0.5
STALL_S: Final = 30.0
"""Seconds without progress after which a new snapshot is no longer waited for."""
SNAPSHOT_S_MAX: Final = 86_400.0
"""Seconds for which a peer waits for a requested snapshot at most. Its caller gives up when the snapshot stalls."""


def renew_lost_files(
    group: str,
    peers: Mapping[MemberId, Any],
    timeout_s: float | UseDefault,
    report: Callable[[str], None],
    if_all_empty: Callable[[], None],
) -> dict[MemberId, str]:
    """Waits for the snapshot of each member that lacks a file. Returns a message for each that still lacks one.

    `if_all_empty` is called if no member has any data.
    """
    found = _check_files(peers)
    if {found.get(each) for each in peers} == {DIRECTORY_EMPTY}:
        if_all_empty()
    found = {each: why for each, why in found.items() if why != DIRECTORY_EMPTY}  # nothing is left to save
    if not found:
        return {}
    # A snapshot would not help such a member.
    blocked = {each: why for each, why in found.items() if blocks_writes(why)}
    lacking = {each: peers[each] for each in found.keys() - blocked}
    calls = {each: begin(peer, "save_snapshot", SNAPSHOT_S_MAX) for each, peer in lacking.items()}
    begun = [call for call in calls.values() if call is not None]
    deadline, work = Deadline(timeout_s, STALL_S), MemberWork(group)
    while len(wait_for_all(begun, POLL_S)) < len(begun) and not deadline.has_passed and deadline.stalled_s < STALL_S:
        report(f"shutting down: {work.poll(deadline) or 'replacing a lost snapshot'}")
    still_lacking = blocked | _check_files(lacking, silent="it lacked a file, and no longer answers")
    return {
        each: f"member {each} may be unable to start again, because {why}{_outcome(calls.get(each))}"
        for each, why in sorted(still_lacking.items())
    }


def require_majority(group: str, peers: Mapping[MemberId, Any], failures: Mapping[MemberId, str]) -> None:
    """Raises `StorageError` unless a majority of the voters runs, and is not among the `failures`."""
    view = ask_membership(peers)
    voters = [] if view is None else [each for each in view.members if each.voter]
    intact = [each for each in voters if each.member_id not in failures and not each.is_down]
    if not voters or len(intact) < majority(len(voters)):
        raise StorageError(
            f"store {group!r} was not shut down, because that could lose its state: {'; '.join(failures.values())}. "
            f"Fix the cause, and repeat the shutdown. Or save a backup with {shell_command(group, 'snapshot save')}, "
            "stop the store regardless with flush=False, and restore the backup into another data_dir"
        )


def _check_files(peers: Mapping[MemberId, Any], silent: str | None = None) -> dict[MemberId, str]:
    """Returns what each member lacks. `silent` stands for the answer of a member that gives none."""
    answers = answers_of({each: begin(peer, "check_files") for each, peer in peers.items()}, ASK_TIMEOUT_S, silent)
    return {each: why for each, why in answers.items() if why is not None}


def _outcome(saving: Any) -> str:
    """Returns a clause on a call of `save_snapshot` that has not succeeded; else ""."""
    try:
        if saving is not None:
            ray.get(saving, timeout=ANSWERED_S)
    except RayTaskError as failure:
        return f", and {failure.cause}"
    except RayError:
        return ", and it has not completed a new snapshot in time"
    return ""
