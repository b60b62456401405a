"""A watch whose own keys are quiet misses nothing, although other keys overflow the history and its member fails."""

from __future__ import annotations

import pytest

from raft_actors import kv, simulate
from raft_actors.kv.server import change_log


@pytest.fixture(autouse=True)
def _short_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_log, "BYTES_MAX", 16_000)


def last_seen(member: int, before: list[str], after: list[str], *, resumes: bool = True) -> object:
    """Puts these keys before and after the member hangs, then "config/last". Returns how the watch has ended up."""
    with simulate(seed=1) as sim:
        store, seen = sim.connect(timeout_s=30), list[object]()
        version = store.put("config/first", 1)

        async def watcher() -> None:
            try:
                async for change in sim.connect().aio.watch("config/", since=version if resumes else None):
                    seen.append((change.key, change.after_gap))
            except kv.HistoryGone:
                seen.append("gone")

        sim.spawn(watcher())
        sim.sleep(1)
        for key in before:
            store.put(key, bytes(1_000))
            sim.sleep(0.01)
        sim.faults.pause(member, for_s=60)
        for key in (*after, "config/last"):
            store.put(key, bytes(1_000))
        sim.sleep(6)
        return seen[-1]


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(("before", "after"), [([*"abcdefghijklmnopqrstuvwxyz"], []), ([], ["a", "b"] * 13)])
def test_a_quiet_watch_survives_a_flood_and_a_failover(before: list[str], after: list[str], resumes: bool) -> None:
    assert {last_seen(member, before, after, resumes=resumes) for member in range(3)} == {("config/last", False)}


@pytest.mark.slow
@pytest.mark.parametrize("missed", [["config/missed", *"a" * 26], ["config/missed", *"abcdefghijklmnopqrstuvwxyz"]])
def test_a_change_that_no_member_has_any_more_is_a_gap(missed: list[str]) -> None:
    assert "gone" in {last_seen(member, [], missed) for member in range(3)}


def test_a_kept_notification_with_the_number_of_a_dropped_change_is_not_skipped() -> None:
    changes = change_log.ChangeLog(0)
    changes.add(1, b"large", 0, 0, None, 15_500)
    changes.add(1, b"notified", 0, 0, None, 0)
    assert [changes.advanced(0, key.__eq__) for key in (b"large", b"notified", b"other")] == [0, 0, 1]
