"""A counterexample lists the user's calls to the store, and the faults between them."""

from __future__ import annotations

import asyncio
import contextlib
import linecache
import pickle
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import Counterexample, OperationError, explore, kv
from raft_actors.simulation.explore import schedule, shrinking, story
from raft_actors.simulation.explore.report import NO_STORY
from raft_actors.simulation.explore.trial import Trial
from tests.support.simulation.planted_bugs import CorrectBank, Sim

pytestmark = pytest.mark.long


def failure_of(scenario: Callable[[Sim], object]) -> Counterexample:
    def failing(sim: Sim) -> None:
        scenario(sim)
        raise AssertionError

    with pytest.raises(Counterexample) as caught:
        explore(failing, members=1)
    return caught.value


def reported_lines(scenario: Callable[[Sim], object], *faults: tuple[Any, ...], **options: Any) -> list[str]:
    """Returns the lines without their times and places. Also checks that noting them has not changed the run."""
    trial = Trial(scenario=scenario, seed=0, options={"members": 1, **options}, faults=faults)
    result, steps = story.run_and_log_calls(trial, None)
    if result.error is not None:
        raise result.error
    assert result.ended_s == trial.run().ended_s
    words = [line.split()[1:] for line in story.text_of(steps).splitlines()[1:]]
    return [" ".join(word for word in line if not word.startswith("test_story.py:")) for line in words]


def without_results(lines: list[str]) -> list[str]:
    return [line.partition(" -> ")[0].removeprefix("ann ") for line in lines]


def pay() -> None:
    store = kv.connect(timeout_s=None)
    store.counter("payments").add(1)
    time.sleep(1)
    store.get("paid")


def test_the_message_and_the_dataframe_have_each_call_and_the_line_of_a_kill(monkeypatch: pytest.MonkeyPatch) -> None:
    def scenario(sim: Sim) -> None:
        sim.gather(sim.task(pay, label="ann"))
        sim.faults.heal()
        assert sim.connect("bob").get("payments") == 1

    monkeypatch.setattr(schedule, "draw_list", lambda *_: [(0.5, 3, "kill", "ann")])
    monkeypatch.setattr(shrinking, "RUNS_MAX", 0)
    with pytest.raises(Counterexample) as caught:
        explore(scenario, members=1)
    frame = pickle.loads(pickle.dumps(caught.value)).story
    assert frame[["kind", "who", "what", "result"]].fillna("").to_numpy().tolist() == [
        ["call", "ann", "counter('payments').add(1)", "1"],
        ["fault", "ann", "is killed", ""],
        ["fault", "ann", "starts again", ""],
        ["call", "ann", "counter('payments').add(1)", "2"],
        ["call", "ann", "get('paid')", "None"],
        ["fault", "", "heal() ends the faults", ""],
        ["call", "bob", "get('payments')", "2"],
    ]
    assert frame.began_s.is_monotonic_increasing
    sources = [linecache.getline(frame.file[at], frame.line[at]).strip() for at in (0, 1)]
    assert sources == ['store.counter("payments").add(1)', "time.sleep(1)"]
    assert f"\n    0.500  ann  test_story.py:{frame.line[1]}  ** is killed\n" in str(caught.value)
    assert f"  ann  test_story.py:{frame.line[0]}  counter('payments').add(1) -> 2\n" in str(caught.value)


def test_a_pause_or_a_kill_in_the_middle_of_a_call_and_faults_that_were_skipped() -> None:
    def scenario(sim: Sim) -> None:
        sim.gather(sim.task(lambda: kv.connect().get("a"), label="ann"))
        sim.sleep(1)
        sim.faults.heal()
        sim.sleep(1)

    healed = "** heal() ends the faults"
    skipped = [(0.1, 3, "kill", "nobody"), (0.5, 3, "kill", "ann"), (1.5, 1, "pause", "leader")]
    assert reported_lines(scenario, (1e-4, 0.02, "pause", "ann"), *skipped) == [
        *("ann get('a') begins", "ann ** is paused for 0.02 s", "ann ** continues", "ann get('a') -> None", healed)
    ]
    assert reported_lines(scenario, (1e-4, 3, "kill", "ann")) == [
        *("ann get('a') begins, and never returns", "ann ** is killed", "ann ** starts again"),
        *("ann get('a') -> None", healed),
    ]


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("put", lambda sim, store: store.put("a", 1, timeout_s=1)),
        ("put", lambda sim, store: sim.gather(store.aio.put("a", 1, timeout_s=1))),
        ("submit_put", lambda sim, store: store.submit_put("a", 1, timeout_s=1).result()),
    ],
)
def test_a_call_that_fails_has_its_error_and_its_line(name: str, call: Any) -> None:
    def scenario(sim: Sim) -> None:
        store = sim.connect("ann")
        sim.sleep(0.1)
        with contextlib.suppress(OperationError):
            call(sim, store)

    cut = (0, 2, "drop", {"reply": 1, "dst": "ann"})
    fault, begins, ends = reported_lines(scenario, cut)
    assert (fault, begins) == ("** the replies to client 'ann' are lost", f"ann {name}('a', 1, timeout_s=1) begins")
    assert ends.startswith(f"ann {name}('a', 1, timeout_s=1) raises ")
    steps = story.run_and_log_calls(Trial(scenario=scenario, seed=0, options={"members": 1}, faults=[cut]), None)[1]
    assert story.frame_of(steps).line[1] == call.__code__.co_firstlineno


def blocking_calls(store: Any) -> None:
    store.queue("todo").put("job")
    with store.queue("todo").claim(ttl_s=5) as job, store.lock("gpu"), store.transaction() as t:
        t.put("a", t.get("a", 0) + 1)
        t.ack(job)
    with store.watch("a") as changes:
        next(changes)
    (lock := store.lock("cpu")).acquire()
    lock.release()
    list(store.scan_iter("a"))
    store.lease(ttl_s=9).end()


async def async_calls(store: Any) -> None:
    await store.queue("todo").put("job")
    async with await store.queue("todo").claim(ttl_s=5) as job, store.lock("gpu"), store.transaction() as t:
        t.put("a", await t.get("a", 0) + 1)
        t.ack(job)
    async with store.watch("a") as changes:
        await anext(changes)
    await (lock := store.lock("cpu")).acquire()
    await lock.release()
    [each async for each in store.scan_iter("a")]
    await (await store.lease(ttl_s=9)).end()


@pytest.mark.parametrize(
    "scenario",
    [
        lambda sim: blocking_calls(sim.connect("ann")),
        lambda sim: sim.gather(async_calls(sim.connect("ann").aio)),
        lambda sim: sim.gather(sim.task(blocking_calls, sim.connect(), label="ann")),
        lambda sim: sim.gather(sim.task(async_calls, sim.connect().aio, label="ann")),
    ],
    ids=["blocking", "coroutine", "blocking task", "async task"],
)
def test_handles_are_named_by_the_calls_that_made_them_and_inner_calls_are_left_out(scenario: Any) -> None:
    whole = reported_lines(scenario)
    assert "coroutine" not in str(whole)
    *lines, end = without_results(whole)
    assert [line.removeprefix("enter ") for line in lines] == [
        *("queue('todo').put('job')", "queue('todo').claim(ttl_s=5)", "lock('gpu')"),
        *("transaction().get('a', 0)", "transaction().put('a', 1)", "transaction().ack(<Claim of 'job'>)"),
        *("exit transaction()", "exit lock('gpu')", "exit <Claim of 'job'>"),
        *("watch('a')", "next(watch('a'))", "exit watch('a')"),
        *("lock('cpu').acquire()", "lock('cpu').release()"),
        *("next(scan_iter('a'))", lines[-2], "lease(ttl_s=9)"),
    ]
    assert lines[-2].startswith("next(scan_iter('a')) raises Stop")
    assert end.startswith("<Lease ")


def test_handles_from_arguments_callbacks_elections_and_groups() -> None:
    def lead(_: object) -> None:
        kv.connect().transact(lambda t: t.delete("a"))

    def work(queue: Any, counter: Any, election: Any) -> None:
        queue.put(counter.add())
        assert len(queue) == 1
        assert "a" not in kv.connect()
        election.run(lead)

    def scenario(sim: Sim) -> None:
        store = sim.connect()
        sim.gather(sim.task(work, store.queue("q"), store.counter("n"), store.election("e"), label="ann"))

    assert without_results(reported_lines(scenario)) == [
        *("Counter('n').add()", "Queue('q').put(1)", "len(Queue('q'))", "contains('a')"),
        *("Transaction().delete('a')", "transact(<lambda>)", "Election().run(lead)"),
    ]
    assert reported_lines(lambda sim: sim.connect("ann").submit(b"x"), state_machine=CorrectBank) == [
        "ann submit(b'x') -> b'1'"
    ]


def test_noting_a_claim_neither_reads_it_nor_keeps_it_alive() -> None:
    def scenario(sim: Sim) -> None:
        queue = sim.connect("ann").queue("todo")
        queue.put("job")
        claim = queue.claim()
        claim.release()  # it uses up a try only if its value was read
        reference, claim = weakref.ref(claim), None
        seen.append((reference() is None, queue.claim().tries))

    seen: list[tuple[bool, int]] = []
    reported_lines(scenario)
    assert seen == [(True, 1)] * 2


def test_a_long_run_keeps_the_lines_around_the_fault_and_the_end_but_no_polls() -> None:
    def scenario(sim: Sim) -> None:
        store = sim.connect("ann")
        for number in range(100):
            store.get(f"key-{number}")
            sim.sleep(0.01)
        for _ in range(50):
            store.get("done")

    lines = reported_lines(scenario, (0.3, 0.001, "reorder", 0.3))
    assert story.LINES_MAX - 1 <= len(lines) <= story.LINES_MAX
    fault = next(at for at, line in enumerate(lines) if line.startswith("**"))
    assert all("key-" in line for line in lines[fault - 5 : fault] + lines[fault + 4 : fault + 9])
    assert lines[-4:] == ["ann get('key-99') -> None", "ann get('done') -> None", "48 more", "ann get('done') -> None"]


class Unprintable:
    def __repr__(self) -> str:
        raise ValueError


def test_the_message_cuts_what_the_dataframe_keeps() -> None:
    def scenario(sim: Sim) -> None:
        store = sim.connect()
        for number in range(50):
            store.get(f"key-{number}")
        store.get("a", "x" * 500)
        store.get("a", Unprintable())

    failure = failure_of(scenario)
    assert "What happened (error.story has all of it):" in str(failure)
    assert "x" * 70 not in str(failure)
    assert len(failure.story) == 52
    assert list(failure.story.result[-2:]) == [repr("x" * 500), "<Unprintable>"]


def test_a_run_that_noting_changes_is_reported_without_a_story() -> None:
    def scenario(sim: Sim) -> None:
        class Slow:
            def __repr__(self) -> str:
                sim.sleep(1)
                return ""

        sim.connect().get("a", Slow())

    failure = failure_of(scenario)
    assert NO_STORY in str(failure)
    assert "To repeat it" in str(failure)
    assert failure.story is None


def test_only_the_last_run_is_wrapped_and_a_debugger_keeps_its_trace_function() -> None:
    def trace(frame: Any, event: str, _: object) -> None:
        if frame.f_code is work.__code__:
            traced.append(kv.Client.put is put)

    async def work() -> None:
        await kv.connect().aio.get("a")
        await asyncio.sleep(0)

    put, traced, before = kv.Client.put, list[bool](), (sys.gettrace(), threading.gettrace())
    attributes = dict(vars(kv.types.Lock))
    sys.settrace(trace)
    threading.settrace(trace)
    try:
        failure = failure_of(lambda sim: sim.gather(sim.task(work)))
        assert sys.gettrace() is trace
    finally:
        sys.settrace(before[0])
        threading.settrace(before[1])  # type: ignore[arg-type]
    assert traced == [True] * 3 + [False] * 3
    assert list(failure.story.what) == ["get('a')"]
    assert (kv.Client.put, vars(kv.types.Lock)) == (put, attributes)
