"""A durable class gives the results of the plain class, whenever it crashes.

The rules are in tests/support/addons/differential/oracle.py. `make campaign NAME=durable-differential` runs many more
scripts, and other ones each time.
"""

from __future__ import annotations

import gc
import os
from collections import Counter, deque
from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from raft_actors.addons.durable_actors.commit import staging
from raft_actors.addons.durable_actors.state.changes import entries, outside_holders
from tests.support.addons import diffs
from tests.support.addons.differential.driver import FAULTS, WAYS, Crash, Fault, Send, Step, history_of, scripts
from tests.support.addons.differential.fingerprint import fingerprint
from tests.support.addons.differential.oracle import INTERRUPTED, NOT_DONE, Call, Epoch, Idle, Tick, check, returned
from tests.support.addons.differential.subjects import SUBJECTS, Subject
from tests.support.addons.differential.values import VALUE_CLASSES

LONG_RUN = int(os.environ.get("DIFFERENTIAL_SCRIPTS", "0"))
"""Scripts for each sync class; 0: the short run."""


@pytest.fixture(autouse=True)
def small_heap_for_each_test() -> None:
    """A start may search all objects that are not frozen, so a long run would slow down from test to test."""
    if LONG_RUN:
        gc.collect()
        gc.collect()  # what the first collection's finalizers have released
        gc.freeze()


@pytest.mark.slow(except_cases=14)
@pytest.mark.long
@pytest.mark.usefixtures("leases")
@pytest.mark.parametrize("subject", SUBJECTS.values(), ids=repr)
def test_the_plain_class_explains_every_history(subject: Subject) -> None:
    count = (3 * LONG_RUN or 6) if subject.is_async else (LONG_RUN or 3)
    seen: Counter[str] = Counter()

    @settings(
        max_examples=max(2, count // 25) if subject.is_large else count,
        derandomize=not LONG_RUN,
        database=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    @given(scripts(subject, 6 if subject.is_large else 20), st.sampled_from(("linearizable", "lease")))
    def explained(script: list[Step], consistency: str) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(entries, "BULK_ENTRIES_MIN", 1 + len(script) % 2)  # so that small tables have pages too
            check(subject, history_of(subject, script, seen, subject.durable(consistency=consistency)))

    explained()
    print(subject, dict(+seen))


@pytest.mark.slow
@settings(
    max_examples=10 * LONG_RUN or 10,
    derandomize=not LONG_RUN,
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
@given(VALUE_CLASSES, scripts(SUBJECTS["Board"], 20))
def test_values_of_any_class_are_saved_through_any_alias(cls: type, script: list[Step]) -> None:
    subject = replace(SUBJECTS["Board"], arguments=(cls,))
    check(subject, history_of(subject, script, Counter()))


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(x for x in SUBJECTS if not SUBJECTS[x].is_large) if LONG_RUN else ["Window"])
def test_containers_that_are_saved_as_diffs_give_the_plain_results(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    subject, saved = SUBJECTS[name], diffs.lower_limits(monkeypatch, items_min=20 if name == "Window" else 2)

    @settings(
        max_examples=LONG_RUN or 8,
        derandomize=not LONG_RUN,
        database=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    @given(scripts(subject, 30 if name == "Window" else 20))
    def explained(script: list[Step]) -> None:
        check(subject, history_of(subject, script, Counter()))

    explained()
    assert name != "Window" or (saved["diff"] and saved["compaction"])


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS if LONG_RUN else ["crash after"])
def test_a_fault_at_each_write_of_a_staged_compaction(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    subject, saved = SUBJECTS["Window"], diffs.lower_limits(monkeypatch, items_min=20)
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 2)
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 2)
    before, compacting = [Send("push", (n,)) for n in range(diffs.SHIFTS_MAX // 2)], Send("push", ("last",))
    for script, compactions in ((before, 0), ([*before, compacting], 1)):
        history_of(subject, script, Counter())
        assert saved["compaction"] == compactions
    for skip in range(2 if fault == "rejected" else 5):  # two writes up to the marker, two moves, and the clean-up
        seen: Counter[str] = Counter()
        check(subject, history_of(subject, [*before, Fault(fault, skip), compacting], seen))
        assert seen[f"{fault}, at a write"] == 1


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", ["Operators", "AsyncOperators"])
def test_each_way_of_calling_gives_the_plain_results(name: str, way: str) -> None:
    methods = {"take": (), "__iadd__": (1,), "__enter__": (), "add": (2,), "__len__": (), "__ray_shutdown__": ()}
    script: list[Step] = [step for each in methods.items() for step in (Send(*each, way), Crash())]
    seen: Counter[str] = Counter()
    check(SUBJECTS[name], history_of(SUBJECTS[name], script, seen))
    assert seen[f"calls as a {way}"] >= len(methods)


@pytest.mark.parametrize("method", [Send("finish"), Send("promote", ("a",)), Send("submit", ("a", 1))], ids=repr)
def test_a_job_in_a_table_and_in_lists_gives_the_plain_results(method: Send) -> None:
    calls = [Send("note"), Send("queue_again", ("a",)), method, Send("report"), Send("finish"), Send("report")]
    script: list[Step] = [step for each in calls for step in (each, Crash())]
    check(SUBJECTS["Backlog"], history_of(SUBJECTS["Backlog"], script, Counter()))


# -- the test can fail ------------------------------------------------------------------------------------------------

ADD, FETCH, GET = Call(0, "add", (1,)), Call(0, "fetch", ("a", 1)), Call(0, "get", (None,))
COUNT, STATUS, PUT = Call(1, "get", ()), Call(1, "status", ()), Call(1, "put_nowait", (5,))
TRANSFER, TOTAL = Call(0, "transfer", (1, 1)), Call(1, "total", ())


def epoch(*events: Any, **answers: Any) -> Epoch:
    """`_0=8` is the result of call 0. Unless a call's answer is given, it gets none."""
    known = (INTERRUPTED, NOT_DONE)
    return Epoch(
        list(events), {int(name[1:]): each if each in known else returned(each) for name, each in answers.items()}
    )


HISTORIES = {
    "a lost write": ("Tally", lambda n: [epoch(ADD, _0=8), epoch(COUNT, _1=n)], 8, 7),
    "a call runs twice": ("Tally", lambda n: [epoch(ADD, _0=8), epoch(ADD, _0=n)], 8, 9),
    "twice, with the first answer": ("Tally", lambda n: [epoch(ADD), epoch(ADD, COUNT, _0=8, _1=n)], 8, 9),
    "another type": ("Tally", lambda n: [epoch(ADD, _0=n)], 8, 8.0),
    "a sync call is interrupted": ("Tally", lambda n: [epoch(ADD), epoch(ADD, _0=n)], 8, INTERRUPTED),
    "a failed call takes effect": ("Tally", lambda n: [epoch(ADD, _0=NOT_DONE), epoch(COUNT, _1=n)], 7, 8),
    "a waiter is interrupted": ("RayQueue", lambda n: [epoch(GET), epoch(GET, PUT, _0=n, _1=None)], 5, INTERRUPTED),
    "a waiter hangs": ("RayQueue", lambda n: [epoch(GET, PUT, Idle(frozenset(n)), _1=None)], {0, 1}, {1}),
    "half a call runs again": (
        "Fetcher",
        lambda n: [epoch(FETCH, STATUS, _1=(1, 1, {})), epoch(FETCH, Tick(), _0=n)],
        INTERRUPTED,
        {"a": 2},
    ),
    "half an exclusive call": ("Bank", lambda n: [epoch(TRANSFER), epoch(TOTAL, _1=n)], (10, 0, 0), (9, 0, 0)),
}


@pytest.mark.parametrize(("name", "history", "right", "wrong"), HISTORIES.values(), ids=HISTORIES)
def test_the_oracle_rejects(name: str, history: Callable[[Any], list[Epoch]], right: Any, wrong: Any) -> None:
    check(SUBJECTS[name], history(right))
    with pytest.raises(AssertionError, match="differs from the plain class"):
        check(SUBJECTS[name], history(wrong))


def test_a_fingerprint_shows_what_equality_hides() -> None:
    shared: list[int] = []
    for one, other in [
        ([shared, shared], [[], []]),
        ({1: 1, 2: 2}, {2: 2, 1: 1}),
        (deque([1], maxlen=2), deque([1])),
        ([0.0], [-0.0]),
        ({1}, frozenset({1})),
    ]:
        assert one == other
        assert fingerprint(one) != fingerprint(other)


@pytest.mark.parametrize("name", ["Aliases", "Fetcher"])
def test_the_scripts_expose_a_class_that_saves_nothing(name: str) -> None:
    subject = SUBJECTS[name]

    @settings(max_examples=10, database=None, phases=[Phase.generate], report_multiple_bugs=False)
    @given(scripts(subject, 20))
    def explained(script: list[Step]) -> None:
        check(subject, history_of(subject, script, Counter(), subject.plain))

    with pytest.raises(AssertionError, match="differs from the plain class"):
        explained()


def test_the_driver_notices_a_change_that_a_dirty_check_has_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside_holders, "is_constant", lambda value: isinstance(value, Hashable))
    with pytest.raises(AssertionError, match="the store differs from the object"):
        history_of(SUBJECTS["Board"], [Send("step_cached")] * 2, Counter())
