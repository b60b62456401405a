"""A repeated exception is reported, and fails a start if it blocks a majority. Runs without Ray.

The same on real actors is in tests/integration/cluster/test_failing_start.py.
"""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from raft_actors.cluster.caller import lifecycle
from raft_actors.cluster.caller.lifecycle import Blocked, each_reason_once
from raft_actors.cluster.caller.status import MemberStatus, blocked_by, low_priority
from raft_actors.cluster.members.actors import CRASHES_WITHIN_S, Crashes
from raft_actors.common.failures import FORGET_S, REPEATS_MIN, Failures
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, StartFailed
from raft_actors.server.server import RESTORING, Server
from tests.support.server.builders import Journal


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def fail(failures: Failures, times: int, activity: str = "it cannot read") -> None:
    for _ in range(times):
        with failures.attempt(activity):
            raise KeyError("x")


class TestFailures:
    def test_an_exception_is_reported_once_it_repeats_and_until_a_success(self) -> None:
        failures = Failures()
        fail(failures, REPEATS_MIN - 1)
        assert failures.repeated() is None
        fail(failures, 1)
        assert failures.repeated() == "it cannot read: KeyError: 'x'"
        with failures.attempt("it cannot write"):
            pass
        assert failures.repeated() is not None, "another activity's success mends nothing"
        assert (failures.repeated(only="it cannot write"), failures.count) == (None, REPEATS_MIN)
        with failures.attempt("it cannot read"):
            pass
        assert failures.repeated() is None

    def test_an_expected_exception_is_reported_after_its_grace_time(self) -> None:
        failures = Failures(clock_s=(clock := Clock()))
        for clock.now_s in (0.0, 1.0, 2.0, 4.9):
            failures.record("it cannot open", ConfigError("it is in use"), grace_s=5.0)
        assert failures.repeated() is None
        clock.now_s = 5.0
        failures.record("it cannot open", ConfigError("it is in use"), grace_s=5.0)
        assert failures.repeated() == "it cannot open: it is in use"

    def test_an_expected_one_is_logged_once_it_lasts(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level("INFO")
        failures = Failures(clock_s=(clock := Clock()))
        for clock.now_s, line_count in ((0.0, 0), (4.0, 0), (5.0, 1), (6.0, 1)):
            failures.record("it cannot connect", ConnectionRefusedError(), grace_s=5.0)
            assert len(caplog.records) == line_count

    def test_an_exception_that_has_stopped_is_forgotten(self) -> None:
        failures = Failures(clock_s=(clock := Clock()))
        fail(failures, REPEATS_MIN)
        clock.now_s = FORGET_S + 1
        assert failures.repeated() is None
        fail(failures, 1)
        assert failures.repeated() is None

    @pytest.mark.parametrize("restore_s", [1, 50, 600])
    def test_a_restore_keeps_failing_however_long_it_runs_before_it_raises(self, restore_s: float) -> None:
        failures = Failures(clock_s=(clock := Clock()))

        async def sleep(seconds: float) -> None:
            clock.now_s += seconds

        async def restore(*_: object) -> None:
            await sleep(restore_s)
            raise KeyError("x")

        ports = Mock(now_s=clock, sleep=sleep, restore=restore)
        server = Server("g", MemberId(0), Journal, None, ports, failures)
        for _ in range(REPEATS_MIN):
            asyncio.run(server._restore(Mock(), Mock()))
        clock.now_s += restore_s  # the next attempt is about to fail
        assert failures.repeated() == f"{RESTORING}: KeyError: 'x'"

    def test_the_log_has_it_once_with_its_traceback(self, caplog: pytest.LogCaptureFixture) -> None:
        fail(Failures("store=g"), 100)
        (record,) = caplog.records
        assert record.getMessage() == "store=g it cannot read: KeyError: 'x'"
        assert record.exc_info is not None


def test_an_actor_keeps_exiting_if_ray_restarts_it_often_within_a_short_time() -> None:
    crashes = Crashes()
    for restarts in range(10):
        crashes.count("a", restarts, restarts * CRASHES_WITHIN_S / 2)
    assert crashes.of("a") is None
    assert "keeps exiting" in str(crashes.of("a", since_creation=True))
    crashes.count("a", 9 + REPEATS_MIN, 5 * CRASHES_WITHIN_S)
    assert "keeps exiting" in str(crashes.of("a"))
    crashes.count("a", 9 + REPEATS_MIN, 7 * CRASHES_WITHIN_S)
    assert crashes.of("a") is None


class TestAStart:
    @staticmethod
    def rows(*failures: str | None, state: str = "running") -> list[MemberStatus]:
        return [MemberStatus(id=at, state=state, voters=[0, 1, 2], failure=why) for at, why in enumerate(failures)]

    def test_is_not_blocked_by_a_minority_or_by_a_member_without_a_vote(self) -> None:
        assert blocked_by("g", self.rows("broken", None, None, "broken")) is None

    def test_is_blocked_by_a_majority_and_says_what_to_do(self) -> None:
        error = blocked_by("g", self.rows("broken", None, "broken"))
        assert "(each of members 0 and 2: broken): fix the cause, then start it again" in str(error)
        assert "restart-member 0 2" in str(blocked_by("g", self.rows("broken", None, "broken", state="failed")))

    def test_ends_only_if_it_stays_blocked_by_a_failure_that_continues(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A disk that was repaired has its last exception on record until the next attempt."""
        monkeypatch.setattr(lifecycle, "BLOCKED_S", 0.0)
        blocked, error = Blocked(), StartFailed("broken")
        for blocks, count in ((error, 3), (None, 4), (error, 5), (error, 5), (error, 5)):
            blocked.raise_if_lasting(blocks, count)
        with pytest.raises(StartFailed):
            blocked.raise_if_lasting(error, 6)

    def test_gives_one_reason_once_though_each_member_names_its_own_directory(self) -> None:
        reasons = {0: "/d/g/0 is on tmpfs", 1: "/d/g/1 is on tmpfs", 2: "/d/g/2/LOCK is a link, see 2"}
        assert each_reason_once(reasons) == (
            "each of members 0 and 1: /d/g/<member> is on tmpfs; member 2: /d/g/2/LOCK is a link, see 2"
        )

    def test_names_the_cure_for_a_low_priority(self) -> None:
        assert low_priority([MemberStatus(id=0, niceness=0), MemberStatus(id=1)]) is None
        sentence = str(low_priority([MemberStatus(id=0, niceness=0), MemberStatus(id=1, niceness=15)]))
        assert "member 1 have niceness 15" in sentence
        assert "RAY_worker_niceness=0" in sentence
