"""A scheduled request is late once, and its lateness has the same cause whether it is an operation or a span."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import analysis, kv, simulate
from raft_actors.analysis.plots.figures import conditions

pytestmark = pytest.mark.cpu_only


def three_puts(store: kv.Client) -> None:
    with store.span("request"):
        for key in "abc":
            store.put(key, 1)


def scheduled(
    *requests: Callable[[kv.Client], object],
    per_s: float = 20,
    disturb: Callable[[Any], object] = lambda sim: None,
    between: Callable[[Any, kv.Client], object] = lambda sim, store: None,
) -> analysis.Run:
    """Returns the run of a blocking driver that makes 40 requests, in turn. `disturb` comes before the tenth."""
    with simulate(seed=1) as sim:
        store = sim.connect()
        store.put("k", 0)
        began_s = sim.now_s
        for number in range(40):
            if number == 10:
                disturb(sim)
            sim.sleep(max(0, began_s + number / per_s - sim.now_s))
            with sim.due_at(began_s + number / per_s):
                requests[number % len(requests)](store)
            between(sim, store)
    return sim.run


def causes_of_late(run: analysis.Run, frame: str) -> set[str]:
    late = analysis.explain(run, frame).query("sent_late_ms > 100")
    assert len(late) > 2
    return {*late["cause"]}


def kill_leader(sim: Any) -> None:
    sim.faults.kill("leader")


def slow_disks(sim: Any) -> None:
    for member in range(3):
        sim.faults.slow_disk(member, 40)


@pytest.mark.parametrize("call", [three_puts, lambda store: store.transact(lambda tx: tx.put("k", tx.get("k") + 1))])
def test_a_span_has_the_due_time_and_its_operations_count_from_their_own_start(call: Any) -> None:
    run = scheduled(call)
    assert (run.spans["t_intended"].count(), run.ops["t_intended"].count()) == (40, 0)
    assert "sent late" not in {*analysis.explain(run)["cause"]}
    assert "spans timed from due times" in conditions(run)


def test_a_due_time_that_is_given_inside_a_span_or_after_it_is_the_operations_own() -> None:
    with simulate() as sim:
        store = sim.connect()
        sim.sleep(1)
        with sim.due_at(due_s := sim.now_s - 0.3):
            with store.span("request"):
                store.put("inside", 1)
                with sim.due_at(due_s):
                    store.put("given again", 1)
            store.put("after", 1)
    assert list(sim.run.ops.dropna(subset="t_intended")["key"]) == ["given again", "after"]


@pytest.mark.parametrize(
    ("disturb", "cause"), [(kill_leader, "no leader"), (slow_disks, "disk"), (lambda sim: sim.sleep(1), "sent late")]
)
def test_a_late_span_has_the_cause_of_a_late_operation(disturb: Any, cause: str) -> None:
    run = scheduled(three_puts, lambda store: store.put("k", 1), disturb=disturb)
    assert causes_of_late(run, "spans") == causes_of_late(run, "ops") == {cause}


def test_a_call_without_a_due_time_does_not_show_that_the_driver_has_caught_up() -> None:
    run = scheduled(
        three_puts, lambda store: store.put("k", 1), disturb=kill_leader, between=lambda _, store: store.get("k")
    )
    assert causes_of_late(run, "spans") == causes_of_late(run, "ops") == {"no leader"}


def test_a_request_that_waits_for_a_lock_passes_that_cause_on() -> None:
    def request(store: kv.Client) -> None:
        with store.span("request"), store.lock("gpu"):
            pass

    async def hold(sim: Any) -> None:
        async with sim.connect(label="holder").aio.lock("gpu"):
            await asyncio.sleep(1)

    run = scheduled(request, disturb=lambda sim: sim.spawn(hold(sim)))
    assert causes_of_late(run, "spans") == {"lock wait"}


def test_a_span_behind_a_slow_batch_has_the_cause_of_its_operation() -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.faults.drop(request=1, method="submit")
        store.submit_put("k", 1)
        sim.sleep(0.001)
        sim.faults.heal()
        with store.span("request"):
            store.put("k", 2)
    put, span = analysis.explain(sim.run).iloc[-1], analysis.explain(sim.run, "spans").iloc[0]
    assert span["client_queue_ms"] > span["latency_ms"] / 2
    assert span["cause"] == put["cause"] == "lost calls"


def test_a_driver_of_spans_that_cannot_keep_its_rate_gets_the_warning() -> None:
    run = scheduled(three_puts, between=lambda sim, _: sim.sleep(0.1))
    assert list(analysis.summary(run, "fault")["warning"]) == ["driver behind"]


def test_a_task_may_be_late_for_most_of_a_young_simulation() -> None:
    """Its clock starts near 0, so an early outage makes a due time older than half of the clock's reading."""

    def driver() -> None:
        store, due_s = kv.connect(), time.monotonic()
        time.sleep(2)
        with kv.due_at(due_s):
            store.put("a", 1)

    with simulate(seed=1) as sim:
        sim.gather(sim.task(driver))
    assert analysis.explain(sim.run)["sent_late_ms"].max() == pytest.approx(2000)
