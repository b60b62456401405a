"""A server counts the distinct clients that have called it lately."""

from __future__ import annotations

from raft_actors.protocol.client_messages import CALLER_REMEMBERED_MS
from raft_actors.server.callers import COUNT_MAX, RecentCallers


def test_a_client_counts_once_and_until_its_latest_call_is_old() -> None:
    callers = RecentCallers()
    for client_id, now_ms in ((b"a", 0), (b"b", 1), (b"a", 5)):
        callers.add(client_id, now_ms)
    assert len(callers) == 2
    callers.add(b"c", CALLER_REMEMBERED_MS + 2)
    assert len(callers) == 2


def test_the_count_is_bounded() -> None:
    callers = RecentCallers()
    for number in range(2 * COUNT_MAX):
        callers.add(b"%d" % number, 0)
    assert len(callers) == COUNT_MAX
