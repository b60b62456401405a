"""A process that begins more operations than the store can answer in time sheds some, and the others succeed.

Batches and answers are a hundredth of their real size here, so that a value of 5 kB stands for one of 500 kB.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from random import Random
from typing import Any, NamedTuple

import pytest

import raft_actors
from raft_actors import Durations, analysis, kv
from raft_actors.client import sender, shedding
from raft_actors.client.limits import ClientLimits
from raft_actors.server import applier

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]

LARGE = bytes(5_000)
SLOW_MS = (250, 350)
STEADY_MS = (280, 290)
"""For backlogs that only just fit their timeouts. With `SLOW_MS`, the seed would decide whether they fit."""
Call = Callable[[Any, int], Awaitable[object]]
"""Gets `store.aio`, and the number of the call."""


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "ClientLimits", partial(ClientLimits, batch_bytes_max=10_500))
    monkeypatch.setattr(applier, "ANSWER_BYTES_MAX", 20_000)


class Ending(NamedTuple):
    number: int
    began_s: float
    ended_s: float
    error: kv.OperationError | None

    @property
    def was_shed(self) -> bool:
        return "in favour of younger ones" in str(self.error)


class Load:
    """The calls of one process, and how each has ended."""

    def __init__(self, sim: raft_actors.Simulation[kv.Client]) -> None:
        self.sim, self.store = sim, sim.connect()
        self.store.put("large", LARGE, timeout_s=30)
        self.endings: list[Ending] = []
        self._numbers = count()

    async def one(self, call: Call) -> None:
        number, began_s, error = next(self._numbers), self.sim.now_s, None
        try:
            await call(self.store.aio, number)
        except kv.OperationError as failure:
            error = failure
        self.endings.append(Ending(number, began_s, self.sim.now_s, error))

    async def steady(self, call: Call, rate: float, seconds: float) -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(round(rate * seconds)):
                tasks.create_task(self.one(call))
                await asyncio.sleep(1 / rate)

    async def one_by_one(self, call: Call, delay_s: float, seconds: float) -> None:
        until_s = self.sim.now_s + seconds
        await asyncio.sleep(delay_s)
        while self.sim.now_s < until_s:
            await self.one(call)

    def answer_count(self, from_s: float, until_s: float) -> int:
        return sum(each.error is None and from_s <= each.ended_s < until_s for each in self.endings)

    @property
    def failures(self) -> list[Ending]:
        return [each for each in self.endings if each.error is not None]


@contextmanager
def loaded(seed: int = 0, disk_ms: tuple[int, int] = SLOW_MS) -> Iterator[Load]:
    with raft_actors.simulate(seed=seed, durations=Durations(disk_ms=disk_ms)) as sim:
        yield Load(sim)


def put(store: Any, number: int, **options: float) -> Any:
    return store.put(str(number), LARGE, **options)


CALLS: dict[str, tuple[Call, float]] = {
    "puts": (put, 8),
    "puts of one key": (lambda store, _: store.put("busy", LARGE), 6.5),
    "scans": (lambda store, _: store.scan("none/", limit=5_000), 6.5),
    "large gets": (lambda store, _: store.get("large"), 13),
}
"""With each kind of call, how many the store can answer in a second."""
SHAPES = ("many callers", "a fixed rate", "after an outage")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "shape"),
    [*product(["puts", "large gets"], SHAPES), ("puts of one key", "many callers"), ("scans", "a fixed rate")],
)
def test_an_overloaded_store_answers_nearly_as_many_calls_as_it_can(kind: str, shape: str) -> None:
    call, capacity = CALLS[kind]
    with loaded() as load:
        sim, callers = load.sim, round(10 * capacity)
        if shape == "many callers":
            tasks = [sim.spawn(load.one_by_one(call, 5 * each / callers, 22)) for each in range(callers)]
        else:
            tasks = [sim.spawn(load.steady(call, 3 * capacity, 22))]
        began_s = sim.now_s
        if shape == "after an outage":
            sim.faults.partition([0], [1], [2])
            sim.sleep(6)
            sim.faults.heal()
        if "puts" not in kind:
            sim.faults.delay(SLOW_MS, method="query")
        sim.gather(*tasks)
    assert load.answer_count(began_s + 14, began_s + 22) >= 0.7 * 8 * capacity


def test_the_error_gives_the_true_wait_and_its_advice_helps() -> None:
    with loaded() as load:
        load.sim.gather(load.steady(put, 20, 12))
        shed = [each for each in load.endings if each.was_shed]
        load.endings.clear()
        load.sim.gather(load.steady(put, 5, 5), load.steady(lambda store, _: store.put("small", 0), 20, 5))
    assert not load.failures
    assert shed
    for each in shed:
        assert isinstance(each.error, kv.errors.Overloaded)
        assert each.error.outcome == "not_done"
        [waited_s] = map(float, re.findall(r"waited for (\S+) s of its 5 s", str(each.error)))
        assert 2.5 <= waited_s == pytest.approx(each.ended_s - each.began_s, abs=0.002)


def test_a_backlog_that_fits_its_timeouts_loses_nothing_after_an_overload() -> None:
    """The overload ends by timeouts, not by a last batch. The backlog's last puts wait for most of their time."""
    with loaded(disk_ms=STEADY_MS) as load:
        for member in range(3):
            load.sim.faults.slow_disk(member, 850)  # at 1 s, the leader may be deposed
        load.sim.gather(*(load.one(put) for _ in range(60)))
        assert load.failures
        load.sim.faults.heal()
        load.sim.sleep(4)
        load.endings.clear()
        load.sim.gather(*(load.one(put) for _ in range(34)), load.steady(partial(put, timeout_s=30), 4, 5))
    assert not load.failures
    assert max(each.ended_s - each.began_s for each in load.endings if each.number < 94) > 4


def test_a_store_that_is_quick_again_sheds_nothing_although_its_queue_never_empties() -> None:
    """Each put waits for about 3 s of its 5 s, before the slow period and after it."""
    with loaded(disk_ms=STEADY_MS) as load:
        sim = load.sim
        callers = [sim.spawn(load.one_by_one(put, each / 8, 35)) for each in range(28)]
        sim.sleep(8)
        assert not load.failures
        sim.faults.delay((1_500, 1_500), method="submit")
        sim.sleep(10)
        sim.faults.heal()
        healed_s = sim.now_s
        sim.gather(*callers)
    assert any(each.was_shed for each in load.endings)
    assert [each.ended_s - healed_s for each in load.failures if each.began_s > healed_s + 3] == []


def test_late_answers_to_short_timeouts_do_not_cost_a_long_timeout_half_of_its_time() -> None:
    with loaded() as load:
        hasty = load.sim.spawn(load.steady(partial(put, timeout_s=1), 20, 20))
        load.sim.sleep(3)
        assert any(each.was_shed for each in load.endings)
        patient = [load.store.submit_put(f"patient/{each}", LARGE, timeout_s=16) for each in range(90)]
        load.sim.gather(hasty)
        assert not any(each.exception() for each in patient)


@pytest.mark.slow
@pytest.mark.parametrize("outage", ["partition", "lost writes"])
def test_a_quick_store_fails_no_more_calls_after_an_outage_than_without_shedding(
    outage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failed_count() -> int:
        with loaded(disk_ms=(10, 20)) as load:
            task = load.sim.spawn(load.steady(lambda store, number: store.put(str(number), 2 * LARGE), 20, 8))
            if outage == "partition":
                load.sim.faults.partition([0], [1], [2])
            else:
                load.sim.faults.drop(request=1, method="submit")
            load.sim.sleep(6)
            load.sim.faults.heal()
            load.sim.gather(task)
        return len(load.failures)

    with_shedding = failed_count()
    monkeypatch.setattr(shedding, "RESERVE_FACTOR", 0)
    assert 0 < with_shedding <= failed_count()


def test_renewals_releases_and_acks_are_not_shed() -> None:
    """An ack that was shed would be sent again as urgent, so only the recorded run would show it."""
    with loaded() as load:
        sim, jobs = load.sim, load.store.aio.queue("jobs")

        async def work(number: int) -> None:
            async with load.store.aio.lock(f"lock/{number}", ttl_s=5):
                job = await jobs.claim()
                await asyncio.sleep(12 + number / 7)
                with suppress(kv.errors.Timeout, kv.errors.Overloaded):  # the queue is about as long as the timeout
                    if number % 3 == 0:
                        await job.ack()
                    elif number % 3 == 1:
                        await jobs.claim(ack=job)
                    else:
                        async with load.store.aio.transaction(timeout_s=5) as transaction:
                            transaction.put(f"result/{number}", number)
                            transaction.ack(job)

        load.store.queue("jobs").put_nowait_batch(range(40))
        workers = [sim.spawn(work(number)) for number in range(24)]
        sim.sleep(3)
        sim.gather(load.steady(put, 30, 18), *workers)
        results = load.store.scan("result/")
    ops = sim.run.ops
    not_done = ops[ops.status == "not_done"]
    assert len(results) == 8 - (not_done.op == "commit").sum() >= 7
    assert set(not_done.query("latency_ms < 4_999").op) == {"put"}  # later ones have timed out, on a clock of whole ms
    assert set(ops.status) == {"ok", "unknown", "not_done"}
    assert set(ops[ops.status == "unknown"].op) <= {"put", "ack", "claim", "commit"}
    assert sum(each.was_shed for each in load.endings) > 100


@pytest.mark.parametrize("acknowledges", [False, True])
def test_a_late_claim_is_shed_unless_it_carries_an_ack(acknowledges: bool) -> None:
    """A claim's command has 10 s here, like the puts: the client's timeout plus `ttl_s`."""

    async def work(number: int) -> None:
        job = await jobs.claim(ttl_s=60)
        await asyncio.sleep(18 + number / 7)
        with suppress(kv.OperationError):
            await jobs.claim(ack=job if acknowledges else None, timeout_s=0, ttl_s=5)

    with loaded() as load:
        sim, jobs = load.sim, load.store.aio.queue("jobs")
        load.store.queue("jobs").put_nowait_batch(range(60))
        workers = [sim.spawn(work(number)) for number in range(24)]
        sim.sleep(3)
        sim.gather(load.steady(partial(put, timeout_s=10), 20, 28), *workers)
    was_shed = not sim.run.ops.query("op == 'claim' and status not in ('ok', 'unknown')").empty
    assert was_shed is not acknowledges


@pytest.mark.parametrize("seed", range(2))
def test_overload_loss_and_a_killed_leader_leave_every_outcome_true(seed: int) -> None:
    """Each append adds its number to one of a few keys, so the values show which took effect, and in what order."""
    rng = Random(seed)

    def call(store: Any, number: int) -> Any:
        key = f"log/{number % 5}"
        if rng.random() < 0.2:
            return store.get(key)
        written.add(number)
        return store.append(key, f"{number},".rjust(5_000), timeout_s=rng.choice((2, 5, 5)))

    written: set[int] = set()
    with loaded(seed) as load:
        sim = load.sim
        sim.faults.drop(request=0.05, reply=0.05)
        task = sim.spawn(load.steady(call, 25, 20))
        sim.sleep(rng.uniform(6, 14))
        sim.faults.kill("leader")
        sim.gather(task)
        sim.faults.heal()
        sim.sleep(5)
        logs = [[*map(int, load.store.get(f"log/{each}", "").split(",")[:-1])] for each in range(5)]
    times = Counter(number for log in logs for number in log)
    for number, _, _, error in (each for each in load.endings if each.number in written):
        assert times[number] in ({1} if error is None else {0, 1} if error.outcome == "unknown" else {0}), error
    succeeded = {each.number for each in load.endings if each.error is None}
    for log in logs:
        in_order = [number for number in log if number in succeeded]
        assert in_order == sorted(in_order)
    assert any(each.was_shed for each in load.endings)
    assert analysis.check_run(sim.run).judgement.value == "ok"


@pytest.mark.parametrize("seed", range(2))
def test_quick_repeats_leave_every_outcome_true_under_loss_overload_and_a_killed_leader(seed: int) -> None:
    """A few clients repeat their calls at short intervals, until the disks suddenly become slow."""
    rng = Random(seed)

    def append(key: str, store: Any, number: int) -> Any:
        return store.append(f"{key}/{number % 20}", f"{number},", timeout_s=rng.choice((0.05, 0.5, 5)))

    with loaded(seed, disk_ms=(0, 1)) as first:
        sim, share = first.sim, rng.choice((0.05, 0.1, 0.2))
        loads = {"0": first} | {str(each): Load(sim) for each in range(1, rng.choice((1, 2, 4)))}
        reader = Load(sim)
        sim.faults.drop(request=share, reply=share)
        tasks = [sim.spawn(load.steady(partial(append, key), 20, 6)) for key, load in loads.items()]
        tasks.append(sim.spawn(reader.steady(lambda store, number: store.get(f"0/{number % 20}"), 10, 6)))
        faults = [lambda: sim.faults.kill("leader"), lambda: [sim.faults.slow_disk(each, 300) for each in range(3)]]
        for fault in rng.sample(faults, 2):
            sim.sleep(rng.uniform(0.5, 2))
            fault()
        sim.gather(*tasks)
        sim.faults.heal()
        sim.sleep(5)
        for key, load in loads.items():
            logs = "".join(first.store.get(f"{key}/{each}", "") for each in range(20))
            times = Counter(map(int, logs.split(",")[:-1]))
            for number, _, _, error in load.endings:
                assert times[number] in ({1} if error is None else {0, 1} if error.outcome == "unknown" else {0}), error
    assert first.failures
    assert analysis.check_run(sim.run).judgement.value == "ok"
