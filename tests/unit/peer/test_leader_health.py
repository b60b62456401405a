"""A leader that still has a majority steps down if its disk is stuck or its application is absent."""

from __future__ import annotations

from raft_actors.core.types import LogIndex, WriteSeq
from raft_actors.peer.replication.leadership import DISK_SILENT_MS_MAX, IGNORED_ABSENCE_MS_MAX, LeaderHealth
from tests.support.core.builders import leader

ABSENT_MS_MAX = 2_000
LATE_MS = 100_000


class MonitoredLeader:
    """A leader whose disk progress the test sets, and whose health is checked every 20 ms."""

    def __init__(self) -> None:
        self.state = leader(log=()).state
        self.leader_health = LeaderHealth(ABSENT_MS_MAX, 0)
        self.now_ms = 0

    def disk(self, *, done: int, durable: int, committed: int) -> None:
        self.state.durable_seq = WriteSeq(done)
        self.state.durable_index, self.state.commit_index = LogIndex(durable), LogIndex(committed)

    def after(self, ms: int) -> str | None:
        """Advances time by up to `ms`, and returns the first reason to step down, if any."""
        for _ in range(0, ms, 20):
            self.now_ms += 20
            if (why_not := self.leader_health.why_not(self.state, 0, self.now_ms)) is not None:
                return why_not
        return None


def test_a_leader_steps_down_if_only_its_own_disk_is_stuck() -> None:
    monitored = MonitoredLeader()
    monitored.disk(done=1, durable=1, committed=2)
    assert monitored.after(DISK_SILENT_MS_MAX) is None
    assert monitored.after(100) == "its disk stands still"


def test_a_leader_with_a_slow_but_working_disk_stays() -> None:
    monitored = MonitoredLeader()
    for done in range(4):
        monitored.disk(done=done, durable=done, committed=1_000)
        assert monitored.after(DISK_SILENT_MS_MAX - 100) is None


def test_a_leader_stays_if_no_members_disk_makes_progress() -> None:
    """Then others would do no better, and leaders would follow each other."""
    monitored = MonitoredLeader()
    monitored.disk(done=1, durable=1, committed=1)
    assert monitored.after(3 * DISK_SILENT_MS_MAX) is None


def test_a_leader_steps_down_if_its_application_is_absent_too_long() -> None:
    monitored = MonitoredLeader()
    assert monitored.leader_health.why_not(monitored.state, ABSENT_MS_MAX, LATE_MS) is None
    assert monitored.leader_health.why_not(monitored.state, ABSENT_MS_MAX + 1, LATE_MS) == "its server is away"


def test_a_new_leader_without_an_application_gets_a_grace_period() -> None:
    """It may be the only member that can win an election, until it has replicated its log."""
    monitored = MonitoredLeader()
    assert monitored.state.leading is not None
    monitored.state.leading.since_ms = LATE_MS
    assert monitored.leader_health.why_not(monitored.state, LATE_MS, LATE_MS + ABSENT_MS_MAX) is None
    assert (
        monitored.leader_health.why_not(monitored.state, LATE_MS, LATE_MS + ABSENT_MS_MAX + 1) == "its server is away"
    )


def test_an_absence_during_a_snapshot_for_the_archive_is_ignored_for_a_limited_time() -> None:
    state, health = leader(log=()).state, LeaderHealth(ABSENT_MS_MAX, 0)
    for absent_ms in range(0, IGNORED_ABSENCE_MS_MAX + 10_000, 1_000):
        health.ignore_absence(absent_ms, LATE_MS + absent_ms)
        stays = health.why_not(state, absent_ms, LATE_MS + absent_ms) is None
        assert stays == (absent_ms <= IGNORED_ABSENCE_MS_MAX + ABSENT_MS_MAX)
