"""When a leader leaves it to others, though a majority hears it."""

from __future__ import annotations

from raft_actors.core.types import LogIndex, WriteSeq
from raft_actors.peer.leadership import DISK_SILENT_MS_MAX, LeaderHealth
from tests.support.core.builders import leader

ABSENT_MS_MAX = 2_000
LATE_MS = 100_000


class Watched:
    """A leader's state, its disk set by hand, asked every 20 ms."""

    def __init__(self) -> None:
        self.state = leader(log=()).state
        self.leader_health = LeaderHealth(ABSENT_MS_MAX, 0)
        self.now_ms = 0

    def disk(self, *, done: int, durable: int, committed: int) -> None:
        self.state.durable_seq = WriteSeq(done)
        self.state.durable_index, self.state.commit_index = LogIndex(durable), LogIndex(committed)

    def after(self, ms: int) -> str | None:
        """What is said then, or at the first time before."""
        for _ in range(0, ms, 20):
            self.now_ms += 20
            if (why_not := self.leader_health.why_not(self.state, 0, self.now_ms)) is not None:
                return why_not
        return None


def test_a_disk_that_writes_nothing_while_others_do() -> None:
    leads = Watched()
    leads.disk(done=1, durable=1, committed=2)
    assert leads.after(DISK_SILENT_MS_MAX) is None
    assert leads.after(100) == "its disk stands still"


def test_not_where_it_writes_however_far_behind() -> None:
    leads = Watched()
    for done in range(4):
        leads.disk(done=done, durable=done, committed=1_000)
        assert leads.after(DISK_SILENT_MS_MAX - 100) is None


def test_not_where_nobody_writes() -> None:
    """Then others would do no better, and leaders would follow each other."""
    leads = Watched()
    leads.disk(done=1, durable=1, committed=1)
    assert leads.after(3 * DISK_SILENT_MS_MAX) is None


def test_an_application_that_is_away() -> None:
    leads = Watched()
    assert leads.leader_health.why_not(leads.state, ABSENT_MS_MAX, LATE_MS) is None
    assert leads.leader_health.why_not(leads.state, ABSENT_MS_MAX + 1, LATE_MS) == "its application is away"


def test_who_may_be_the_only_one_that_can_win_leads_long_enough_to_help_others() -> None:
    """Nobody has its log, and nobody gets it in the moment between two looks."""
    leads = Watched()
    assert leads.state.leading is not None
    leads.state.leading.since_ms = LATE_MS
    assert leads.leader_health.why_not(leads.state, LATE_MS, LATE_MS + ABSENT_MS_MAX) is None
    assert leads.leader_health.why_not(leads.state, LATE_MS, LATE_MS + ABSENT_MS_MAX + 1) == "its application is away"
