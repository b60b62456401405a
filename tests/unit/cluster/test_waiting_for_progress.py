"""A start, a shutdown, a backup and a new member wait while there is progress. The member and the clock are faked."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.cluster import deadline, nodes
from raft_actors.cluster.caller import backup, first_write, leader, member_work, membership, readiness, shutdown
from raft_actors.cluster.caller.member_work import BYTE_COUNTERS, MemberWork
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.phases import CHECKING_ARCHIVE, STARTING_MEMBERS, PhaseReporter
from raft_actors.config import MIB
from raft_actors.errors import BackupError, MembershipError, StartTimeout
from raft_actors.kv.admin import save_snapshot
from tests.support.cluster.options import options_of

WORK_S = 1_000
"""Longer than every default timeout."""
Timeout = float | UseDefault


class SlowMember:
    """A member that completes its work after `WORK_S`. Its methods `start` to `join` wait for that work."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
        self._monkeypatch = monkeypatch
        self._folder = folder
        self.now_s = 0
        self.down_at_s = math.inf
        self.status_at: Callable[[int], dict[str, int]] = lambda now_s: {"taking_bytes": now_s * MIB}
        self.lag_at: Callable[[int], int] = lambda _: 500
        self.server_at: Callable[[int], Any] = lambda _: {"attached": True, "applied_index": 9}
        self.lines: list[str] = []
        self.peer = Mock()
        for module in (deadline, member_work, first_write, backup):
            self.patch(module, time=SimpleNamespace(monotonic=lambda: self.now_s, sleep=self.sleep))
        self.patch(
            member_work,
            members_with_actors=lambda _: [0],
            begin_named=lambda *_: {"last_index": 5_000, "snapshot_index": 0, **self.status_at(self.now_s)},
            wait_for_all=lambda calls, _: calls,
            answer_of=lambda call, *_: call,
        )

    def patch(self, target: object, **attributes: object) -> None:
        for name, value in attributes.items():
            self._monkeypatch.setattr(target, name, value)

    def sleep(self, _: float) -> None:
        self.now_s += 2

    @property
    def is_done(self) -> bool:
        return self.now_s >= WORK_S

    def wait_for_all(self, calls: list[object], timeout_s: float) -> list[object]:
        self.sleep(timeout_s)
        return calls if self.is_done else []

    def start(self, timeout_s: Timeout) -> None:
        self.patch(
            first_write,
            ask=lambda _, method, **__: 0 if method == "overdue_key_count" else None,
            members_of=lambda _: [0],
            begin_named=lambda *_: None,
            group_status=lambda *_: (),
            _try_to_write=lambda *_: 9 if self.is_done else None,
        )
        first_write._committed_write("g", Deadline(timeout_s), PhaseReporter(self.lines.append))

    def shut_down(self, timeout_s: Timeout) -> None:
        self.patch(
            shutdown,
            _paths_of=lambda *_: None,
            peers_of=lambda _: {0: self.peer},
            _answering=list,
            wait_for_all=self.wait_for_all,
            _end_members=lambda *_, **__: [],
        )
        shutdown._stop_keeper_and_members(
            "g", None, self.lines.append, delete_data=False, flush=True, timeout_s=timeout_s
        )

    def back_up(self, timeout_s: Timeout) -> None:
        header = Mock()
        header.meta.last.index = 9
        self.patch(
            backup,
            require_ray=lambda: None,
            members_of=lambda _: [0],
            confirmed_membership=lambda *_: Mock(commit_index=9),
            _members_that_applied=lambda *_, **__: [Mock(member_id=0)],
            find_actor=lambda _: self.peer,
            wait_for_all=self.wait_for_all,
            get=Mock(),
            header_of=lambda _: header,
            _state_of=lambda *_: iter(()),
            BackupWriter=Mock(),
        )
        save_snapshot("g", str(self._folder / "backup"), timeout_s=timeout_s, on_progress=self.lines.append)

    def join(self, timeout_s: Timeout) -> None:
        def view(*_: object) -> SimpleNamespace:
            learner = SimpleNamespace(member_id=0, directory_id=b"d", voter=self.is_done, lag=self.lag_at(self.now_s))
            learner.is_down = self.now_s >= self.down_at_s
            return SimpleNamespace(members=[learner], moves=(), commit_index=9, member=lambda _: learner)

        self.patch(membership, require_ray=lambda: None)
        self.patch(readiness, ask=lambda *_, **__: (row := self.server_at(self.now_s)) and {"failure_count": 0, **row})
        self.patch(leader.GroupLeader, view=view)
        membership.Members("g").wait_for_all(timeout_s=timeout_s, on_progress=self.lines.append)


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> SlowMember:
    return SlowMember(monkeypatch, tmp_path)


DEFAULTS_S = {"start": 60, "shut_down": 30, "back_up": 600, "join": 300}
LATE = (StartTimeout, BackupError, MembershipError)
each_call = pytest.mark.parametrize("call", DEFAULTS_S)


@each_call
def test_a_call_waits_while_there_is_progress_and_shows_it(member: SlowMember, call: str) -> None:
    getattr(member, call)(USE_DEFAULT)
    assert member.is_done
    assert any("member 0 has written 900 MiB of a snapshot" in line for line in member.lines)


@each_call
def test_progress_does_not_extend_a_timeout_that_the_caller_has_set(member: SlowMember, call: str) -> None:
    with suppress(*LATE):
        getattr(member, call)(100)
    assert member.now_s == pytest.approx(100, abs=5)


@each_call
def test_beginning_again_is_no_progress(member: SlowMember, call: str) -> None:
    member.status_at = lambda now_s: {"taking_bytes": now_s % 100 * MIB}
    with suppress(*LATE):
        getattr(member, call)(USE_DEFAULT)
    assert member.now_s == pytest.approx(100 + DEFAULTS_S[call], abs=5)


@pytest.mark.parametrize("counter", [*BYTE_COUNTERS, "applied_index", "archive_index"])
def test_each_step_of_a_member_is_progress(member: SlowMember, counter: str) -> None:
    member.status_at = lambda now_s: {counter: now_s}
    member.start(USE_DEFAULT)
    assert member.is_done


@pytest.mark.parametrize(("timeout_s", "ends_s"), [(USE_DEFAULT, 41 + 60), (60, 60)])
def test_a_new_phase_is_progress_and_a_repeated_one_is_not(member: SlowMember, timeout_s: Timeout, ends_s: int) -> None:
    def start_group(_options: object, _given: object, limit: Deadline, phases: PhaseReporter) -> None:
        while not limit.has_passed and not member.is_done:
            phases.report(STARTING_MEMBERS if member.now_s >= 41 and member.now_s % 2 else CHECKING_ARCHIVE)
            member.now_s += 1
        raise StartTimeout("the time is up")

    member.patch(first_write, start_group=start_group)
    with pytest.raises(StartTimeout):
        first_write.start_and_write(options_of(1), {}, timeout_s, member.lines.append)
    assert member.now_s == ends_s + 1


def test_the_entries_of_endless_elections_are_no_progress(member: SlowMember) -> None:
    member.status_at = lambda now_s: {"last_index": now_s, "applied_index": now_s}
    with pytest.raises(StartTimeout, match="within 60 s of its last progress"):
        member.start(USE_DEFAULT)


def test_one_more_snapshot_after_a_complete_one_is_progress_and_no_further_one(member: SlowMember) -> None:
    member.status_at = lambda now_s: {"taking_bytes": now_s % 100, "snapshot_index": now_s // 100}
    member.shut_down(USE_DEFAULT)
    assert member.now_s == pytest.approx(230, abs=5)


def test_a_shutdown_without_a_limit_gives_up_a_snapshot_that_hangs(member: SlowMember) -> None:
    member.status_at = lambda _: {}
    member.shut_down(math.inf)
    assert member.now_s < 40


def test_a_slow_shutdown_first_begins_the_upload_and_keeps_the_keeper_stopped(member: SlowMember) -> None:
    begin = Mock()
    member.patch(shutdown, begin=begin)
    member.shut_down(USE_DEFAULT)
    methods = [call.args[1] for call in begin.call_args_list]
    assert methods[:2] == ["drain_archive", "shorten_replay"]
    assert methods.count("stop") > WORK_S / 10


def test_a_backup_asks_for_a_slow_snapshot_only_once(member: SlowMember) -> None:
    member.back_up(USE_DEFAULT)
    assert member.peer.save_snapshot.remote.call_count == 1


def test_a_new_member_that_catches_up_is_waited_for(member: SlowMember) -> None:
    member.status_at = lambda _: {}
    member.lag_at = lambda now_s: WORK_S - now_s
    member.join(USE_DEFAULT)
    assert member.is_done


@pytest.mark.parametrize(
    ("server", "why"),
    [
        (None, "does not answer"),
        ({"attached": False, "failure": None, "error": "it reads the peer's snapshot"}, "reads the peer's snapshot"),
        ({"attached": True, "applied_index": 0}, "applied 0 of 9"),  # it has yet to learn of the snapshot
    ],
)
def test_a_new_voter_is_waited_for_until_its_server_has_the_state(member: SlowMember, server: object, why: str) -> None:
    member.status_at, member.lag_at, ready = (lambda _: {}), (lambda now_s: WORK_S - now_s), member.server_at
    member.server_at = lambda now_s: server if now_s < WORK_S + 40 else ready(now_s)
    member.join(USE_DEFAULT)
    assert member.now_s == WORK_S + 40
    assert why in member.lines[-1]
    member.now_s = 0
    with pytest.raises(MembershipError, match=f"votes, but cannot serve clients yet.*{why}") as late:
        member.join(WORK_S + 20)
    assert (late.value.outcome, late.value.retryable) == ("unknown", False)  # another `replace` would wipe it again


def test_wait_for_all_waits_for_the_server_of_a_member_that_votes_already(member: SlowMember) -> None:
    member.now_s, ready = WORK_S, member.server_at
    member.server_at = lambda now_s: None if now_s < WORK_S + 20 else ready(now_s)
    member.join(USE_DEFAULT)
    assert member.now_s == WORK_S + 20
    assert member.lines[-1].startswith("waiting for member 0")


def test_wait_for_all_stops_waiting_for_a_voter_whose_peer_goes_down(member: SlowMember) -> None:
    member.now_s, member.down_at_s, member.server_at = WORK_S, WORK_S + 10, lambda _: None
    member.join(USE_DEFAULT)
    assert member.now_s == WORK_S + 10


def test_a_server_that_keeps_failing_is_not_waited_for(member: SlowMember) -> None:
    member.server_at = lambda now_s: {"attached": False, "failure": "KeyError in restore", "failure_count": now_s // 4}
    with pytest.raises(MembershipError, match="keeps failing: KeyError in restore"):
        member.join(math.inf)


def test_a_server_that_begins_to_fail_during_the_wait_is_reported_at_once(member: SlowMember) -> None:
    member.now_s, starting = WORK_S, {"attached": False, "failure": None, "error": None}
    failing = {"attached": False, "failure": "KeyError in restore", "failure_count": 3}
    member.server_at = lambda now_s: starting if now_s < WORK_S + 20 else failing
    with pytest.raises(MembershipError, match="keeps failing: KeyError in restore"):
        member.join(USE_DEFAULT)
    assert member.now_s == WORK_S + 20


def test_a_server_whose_error_was_fixed_before_the_call_is_waited_for(member: SlowMember) -> None:
    member.now_s, member.status_at, ready = WORK_S, (lambda _: {}), member.server_at
    restoring = {"attached": False, "failure": "KeyError in restore", "failure_count": 5}
    member.server_at = lambda now_s: restoring if now_s < WORK_S + 20 else ready(now_s)
    member.join(USE_DEFAULT)
    assert member.now_s == WORK_S + 20
    assert member.lines[-1].endswith("tries again after this error: KeyError in restore")


def test_a_new_member_that_falls_further_behind_makes_no_progress(member: SlowMember) -> None:
    member.status_at = lambda now_s: {"last_index": now_s}
    member.lag_at = lambda now_s: now_s
    with pytest.raises(MembershipError, match="not a voter yet"):
        member.join(USE_DEFAULT)


def test_the_keeper_and_the_start_wait_while_a_directory_is_being_read(member: SlowMember) -> None:
    head: dict[str, str] = {}
    start = Deadline(USE_DEFAULT)
    work = MemberWork("g")

    def read_more(calls: list[object], timeout_s: float) -> list[object]:
        head["reading:g:node"] = str(member.now_s * MIB)
        member.lines.append(work.poll(start))
        return member.wait_for_all(calls, timeout_s)

    keys = SimpleNamespace(read_from_head=head.get, write_to_head=head.__setitem__, delete_from_head=head.pop)
    member.patch(nodes, ray_internals=keys, wait_for_all=read_more)
    member.patch(member_work, members_with_actors=lambda _: [])
    nodes._wait_for_readers("g", {"node": "task"}, Deadline(USE_DEFAULT, 120))
    assert member.is_done
    assert not start.has_passed
    assert "the keeper has read 900 MiB of the members' files" in member.lines
    assert not head
