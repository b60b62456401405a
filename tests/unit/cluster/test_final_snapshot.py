"""`FinalSnapshot` with three fake members and a manual clock: when a shutdown waits, and when it warns and goes on."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any
from unittest.mock import Mock

import pytest

from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.cluster import deadline
from raft_actors.cluster.caller import disaster_recovery, final_snapshot, lost_files, shutdown
from raft_actors.cluster.caller.final_snapshot import STALL_S, FinalSnapshot, replay_warnings
from raft_actors.core.types import LogIndex, MemberId
from raft_actors.errors import PeerFailed, StorageError
from raft_actors.peer.replays import ClosedLog, OpenedLog
from raft_actors.peer.snapshots import NotSaved, Saved

MEMBERS = dict.fromkeys(map(MemberId, range(3)))


class Members:
    """By default every step succeeds at once. The final entry has the index 9."""

    def __init__(self) -> None:
        self.now_s = self.snapshot_s = self.starting_s = self.closed_s = 0.0
        self.hashes, self.applied, self.fails_at_s = "aaa", [9, 9, 9], [math.inf] * 3
        self.outcome: Saved | NotSaved = Saved(index=LogIndex(9))
        self.archive_error: str | None = None
        self.has_later_commands = False
        self.hung = ""
        self.saving: set[int] = set()

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += 0.5

    def ask(self, actors: Mapping[MemberId, Any], method: str, *arguments: object) -> dict[MemberId, Any]:
        return {each: getattr(self, method)(each, *arguments) for each in actors}

    def close_log(self, member: int, closed_s: float, archive_index: int = 0) -> object:
        self.closed_s = closed_s
        if member == 2 and self.now_s < self.starting_s:
            return None
        return self.now_s < self.fails_at_s[member] and ClosedLog(
            voters=frozenset(MEMBERS),
            others=frozenset(MEMBERS.keys() - {member}),
            final_index=9 if member == 0 else 0,
            snapshot_progress="taking one" if member in self.saving else None,
            archived_snapshot_index=0 if self.archive_error else archive_index,
            archive_error=self.archive_error,
        )

    def status(self, member: int) -> object:
        return {"applied_index": self.applied[member], "state_hash": self.hashes[member], "restoring": False}

    def save_final_snapshot(self, member: int, index: int) -> object:
        self.saving.add(member)
        return self.outcome if self.now_s >= self.snapshot_s else None

    def hung_call(self, member: int) -> str:
        return self.hung

    def has_commands_after(self, member: int, index: int) -> bool:
        return self.has_later_commands


@pytest.fixture
def members(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Members:
    fake = Members()
    monkeypatch.setattr(final_snapshot, "time", fake)
    monkeypatch.setattr(deadline, "time", fake)
    monkeypatch.setattr(final_snapshot, "_ask", fake.ask)
    monkeypatch.setattr(final_snapshot.LOG, "handlers", [caplog.handler])
    return fake


@pytest.mark.parametrize(
    ("case", "saving", "took_s", "warning"),
    [
        ({}, {0, 1, 2}, 0, None),
        ({"starting_s": 5}, {0, 1, 2}, 5, None),
        ({"snapshot_s": 500}, {0, 1, 2}, 500, None),
        ({"snapshot_s": math.inf}, {0, 1, 2}, 600, "no progress for 600 s"),
        ({"snapshot_s": 40, "fails_at_s": [99, 99, 1]}, {0, 1, 2}, 40, "member 2 stopped answering"),
        ({"outcome": NotSaved(why="disk full")}, {0, 1, 2}, 0, "took no snapshot: disk full"),
        ({"outcome": NotSaved(why="the class's `snapshot` failed")}, {0, 1, 2}, 0, "fix `snapshot`, keep"),
        ({"hashes": "abc"}, set(), STALL_S, "not deterministic"),
        ({"hashes": "abc", "applied": [8, 8, 8]}, set(), STALL_S, "not deterministic"),
        ({"hashes": "aab", "fails_at_s": [99, 99, 5]}, {0, 1}, 5, "member 2 did not apply"),
        ({"applied": [9, 9, 3]}, {0, 1}, STALL_S, "member 2 did not apply"),
        ({"applied": [9, 3, 3]}, set(), STALL_S, "no majority"),
        ({"fails_at_s": [99, 0, 0]}, set(), 0, "no majority"),
        ({"archive_error": "403"}, {0, 1, 2}, 30, "did not get the snapshot: 403"),
        ({"has_later_commands": True}, {0, 1, 2}, 0, "commands after the snapshot"),
    ],
)
def test_only_members_that_agree_take_the_snapshot_and_each_failure_is_a_warning(
    members: Members,
    caplog: pytest.LogCaptureFixture,
    case: dict[str, object],
    saving: set[int],
    took_s: float,
    warning: str | None,
) -> None:
    vars(members).update(case)
    final = FinalSnapshot("bank", MEMBERS, MEMBERS, on_poll=lambda _: None)
    final.take(USE_DEFAULT, uploads=True)
    final.warn_of_later_commands()
    assert members.saving == saving
    assert took_s <= members.now_s <= took_s + 2
    assert warning in caplog.text if warning else not caplog.text


@pytest.mark.parametrize(
    ("case", "timeout_s", "took_s"),
    [
        ({"snapshot_s": math.inf}, 20, 20),
        ({"snapshot_s": math.inf}, math.inf, 600),
        ({"applied": [3, 3, 3], "saving": {0, 1, 2}}, 20, 20),  # an earlier snapshot hangs
        ({"snapshot_s": 15, "archive_error": "403"}, 20, 20),
    ],
)
def test_an_explicit_timeout_limits_all_steps_together(
    members: Members, caplog: pytest.LogCaptureFixture, case: dict[str, object], timeout_s: float, took_s: float
) -> None:
    vars(members).update(case)
    FinalSnapshot("bank", MEMBERS, MEMBERS, on_poll=lambda _: None).take(timeout_s, uploads=True)
    assert took_s <= members.now_s <= took_s + 2
    assert "may apply commands again" in caplog.text
    assert ("flush_timeout_s" in caplog.text) == (timeout_s == took_s and not members.archive_error)


def test_a_slow_snapshot_that_is_cut_short_still_warns_against_changing_the_class(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    members.snapshot_s, members.hung = 30, "it is in `snapshot`"
    FinalSnapshot("bank", MEMBERS, MEMBERS, on_poll=lambda _: None).take(20, uploads=False)
    assert members.hung in caplog.text
    assert "before you change the class, start and shut down the store" in caplog.text


def test_the_upload_of_the_final_snapshot_may_follow_that_of_an_older_one(
    members: Members, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def close_log(member: int, closed_s: float, _: int = 0) -> object:
        uploaded_index = [1, 5, 9][int(members.now_s // 100)]  # each upload takes 100 s
        return Members.close_log(members, member, closed_s, uploaded_index)

    monkeypatch.setattr(members, "close_log", close_log)
    final = FinalSnapshot("bank", MEMBERS, MEMBERS, on_poll=lambda limit: limit.note("bytes", members.now_s % 100))
    final.take(USE_DEFAULT, uploads=True)
    assert (members.now_s, caplog.text) == (200, "")


def test_an_interrupted_shutdown_opens_the_logs_again(members: Members) -> None:
    def interrupt(_: object) -> None:
        if members.closed_s:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        FinalSnapshot("bank", MEMBERS, MEMBERS, on_poll=interrupt).take(USE_DEFAULT, uploads=False)
    assert members.closed_s == 0


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replaces the steps of a shutdown that use Ray, for a group of a user's class."""
    fake = Mock()
    fake._paths_of.return_value, fake.find_actor.return_value = {"has_user_class": True}, None
    fake._end_members.return_value, fake._stop_injector_and_recorder.return_value = [], []
    fake.renew_lost_files.return_value = {}
    lookups = "require_ray", "find_actor", "members_with_actors", "peers_of", "servers_of", "_paths_of"
    for name in (
        *lookups,
        "note_change",
        "end_clients",
        "_stop_injector_and_recorder",
        "_end_members",
        "_shorten_replay",
        "FinalSnapshot",
        "renew_lost_files",
    ):
        monkeypatch.setattr(shutdown, name, getattr(fake, name))
    return fake


def test_a_recovery_stops_the_group_without_any_snapshot(steps: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disaster_recovery, "confirmed_membership", lambda *_: None)
    disaster_recovery.stop_without_quorum("bank")
    assert steps._end_members.call_args.kwargs == {"final": None}
    assert not steps._shorten_replay.called


@pytest.mark.parametrize(
    ("others", "flush", "stops"),
    [("voter voter", True, True), ("voter learner", True, False), ("voter down", True, False), ("", False, True)],
)
def test_lost_files_are_reported_and_keep_the_store_running_unless_a_majority_is_intact(
    steps: Mock, monkeypatch: pytest.MonkeyPatch, others: str, flush: bool, stops: bool
) -> None:
    kinds = enumerate(["voter", *others.split()])
    members = [Mock(member_id=number, voter=kind != "learner", is_down=kind == "down") for number, kind in kinds]
    monkeypatch.setattr(lost_files, "ask_membership", lambda _: Mock(members=members))
    steps.renew_lost_files.return_value = {0: "its log file is gone"}
    with pytest.raises(PeerFailed if stops else StorageError, match="its log file is gone"):
        shutdown.stop_group("bank", delete_data=False, flush=flush)
    assert steps._end_members.called == steps.end_clients.called == stops


def test_a_diverged_member_is_to_be_replaced_after_the_next_start(steps: Mock) -> None:
    steps._end_members.return_value = ["this member's state differs from the majority's at index 3"]
    with pytest.raises(PeerFailed, match="start the store again first"):
        shutdown.stop_group("bank", delete_data=False)


@pytest.mark.parametrize(
    ("disks", "named"),
    [
        pytest.param([(9, 9, False), (9, 9, False), (0, 8, True)], None, id="a member missed the final snapshot"),
        pytest.param([(9, 9, False), (9, 9, False), (0, 9, True)], "member 2,", id="a member saved no snapshot"),
        pytest.param([(9, 9, False), (4, 9, False), (0, 4, True)], "member 2,", id="a leader may have older entries"),
        pytest.param([(0, 9, True), (0, 9, True), (0, 8, True)], "members 0, 1 and 2,", id="a crash"),
    ],
)
def test_a_start_warns_of_replays_by_the_disks_alone_even_while_nobody_leads(
    monkeypatch: pytest.MonkeyPatch, disks: list[tuple[int, int, bool]], named: str | None
) -> None:
    logs = [OpenedLog(snapshot_index=base, last_index=last, has_commands=has) for base, last, has in disks]
    answers = {"opened_log": dict(enumerate(logs))}
    monkeypatch.setattr(final_snapshot, "_ask", lambda _, method: answers.get(method, {}))
    warnings = list(replay_warnings(MEMBERS, MEMBERS, 1, was_running=False))
    assert [each.partition(" because")[0] for each in warnings] == ([f"replays commands on {named}"] if named else [])
