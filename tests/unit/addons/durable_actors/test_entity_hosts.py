"""The inside of a host of entities, without Ray: late retries, rival hosts, group commits, threads and suspects."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import os
import re
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pandas as pd
import pytest
from ray.actor import exit_actor
from ray.util.metrics import Metric

from raft_actors import analysis, kv
from raft_actors.addons.durable_actors.calls import lifecycle
from raft_actors.addons.durable_actors.collection_keys import PLANS, STATUSES
from raft_actors.addons.durable_actors.commit import committer, staging
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance
from raft_actors.addons.durable_actors.entities import order
from raft_actors.addons.durable_actors.entities.caller.deployment import _new_plan
from raft_actors.addons.durable_actors.entities.deletion import delete_from_outside
from raft_actors.addons.durable_actors.entities.host import (
    expiring_calls,
    group_commit,
    group_read,
    host_actor,
    reporting,
    shared_services,
    suspects,
)
from raft_actors.addons.durable_actors.entities.host.activation import Deactivated
from raft_actors.addons.durable_actors.entities.host.activations import Activations
from raft_actors.addons.durable_actors.entities.host.context import Cause
from raft_actors.addons.durable_actors.entities.host.host import Host
from raft_actors.addons.durable_actors.entities.present_call import EntityCall
from raft_actors.addons.durable_actors.entities.task_ids import short_id
from raft_actors.addons.durable_actors.layout import MANIFESTS, MESSAGES
from raft_actors.addons.durable_actors.messages.schedule import DueMessage
from raft_actors.addons.durable_actors.messages.stored import timer_key
from raft_actors.addons.durable_actors.monitoring.metrics import COLLECTION_METRICS
from raft_actors.addons.durable_actors.process.interface import LocalProcess
from raft_actors.addons.durable_actors.scheduling import pool
from raft_actors.addons.durable_actors.start import holders, loading, starting
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    Fault,
    Gate,
    answer_lost,
    down,
    full,
    on_a_loop,
    passes,
    request_lost,
    settle,
)
from tests.support.kv.recorded import recording_into
from tests.support.kv.waiters import LONG_S, until

pytestmark = pytest.mark.usefixtures("rig")

GATE = threading.Event()
ANN = ".entities/c/ann"


@kv.durable(keep_calls=2)
class Tally:
    def __init__(self, _: str) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count

    def read(self) -> int:
        return self.count

    @kv.stale
    def read_stale(self) -> int:
        return self.count

    @kv.resumable
    def counts(self) -> Iterator[int]:
        yield self.count

    def add_unless(self, raises: bool) -> int:
        if raises:
            raise KeyError("no change")
        return self.add()

    def add_and_raise(self) -> None:
        raise KeyError(self.add())

    def add_after_gate(self) -> int:
        GATE.wait(LONG_S)
        return self.add()

    @kv.once(by="order")
    def add_once(self, order: str) -> int:
        return self.add()

    @kv.resumable
    def count_to(self, end: int) -> int:
        while self.count < end:
            with kv.atomic(self):
                self.add()
        return self.count

    def items(self) -> Iterator[int]:
        yield self.add()

    def tokens(self) -> Iterator[str]:
        yield from "abc"

    def grow(self, value: Any) -> int:
        self.value = value
        return self.add()


class AsyncTally(Tally):
    async def unused(self) -> None: ...


both_kinds = pytest.mark.parametrize("cls", [Tally, AsyncTally])


class World:
    """Makes hosts and calls, and moves the time of day together with the store's clock."""

    def __init__(self, rig: DurableRig) -> None:
        self._rig = rig
        self.passed_s = 0.0
        self.hosts: list[Activations] = []
        self._sent_s: dict[str, float] = {}

    def time(self) -> float:
        return time.time() + self.passed_s

    def monotonic(self) -> float:
        return time.monotonic() + self.passed_s

    def pass_time(self, seconds: float) -> None:
        self.passed_s += seconds
        self._rig.servers.group.stamp_ms += int(seconds * 1000)
        self._rig.servers.group.apply_due()

    def host(self, cls: type = Tally, *, idle_s: float = 300, live_max: int = 100) -> Activations:
        plan = _new_plan(cls, hosts=1, idle_s=idle_s, live_max=live_max)
        self.hosts.append(Activations(cls, "default", "c", plan, LocalProcess(None), time.monotonic))
        return self.hosts[-1]

    def host_with(self, loop: asyncio.AbstractEventLoop, **options: Any) -> Activations:
        """For a test that blocks, and so runs the loop only during its calls."""

        async def make() -> Activations:
            return self.host(**options)

        return loop.run_until_complete(make())

    def crash_of(self, host: Activations) -> Fault:
        """Returns a fault that ends the host in place of a request. Its open calls raise `Deactivated`."""

        async def close() -> None:
            host.close()

        def crash(_: object) -> None:
            asyncio.run_coroutine_threadsafe(close(), loop).result(LONG_S)
            raise kv.NoQuorum("the host is dead")

        loop = asyncio.get_running_loop()
        return crash

    def identity(self, call_id: str, method: str = "") -> EntityCall:
        """A repeat has the time of the first attempt."""
        return EntityCall(method, call_id, self._sent_s.setdefault(call_id, self.time()))

    async def call(self, host: Activations, call_id: str, method: str, *args: Any, entity_id: str = "ann") -> Any:
        return await host.call(entity_id, self.identity(call_id, method), (args, {}))


@pytest.fixture
def world(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    world = World(rig)
    for module in (committer, starting):
        monkeypatch.setattr(module, "time", world)
    monkeypatch.setattr(shared_services, "time_of_day_ms", lambda _: int(1000 * world.time()))
    for module in (committer, loading, starting):
        monkeypatch.setattr(module, "time_of_day_ms", lambda _: int(world.time() * 1000))
    GATE.clear()
    yield world
    GATE.set()
    for host in world.hosts:
        host.close()


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with asyncio.Runner() as runner:
        yield runner.get_loop()


# -- retries ----------------------------------------------------------------------------------------------------------


@on_a_loop
async def test_a_retry_gets_its_result_and_a_late_one_raises(world: World) -> None:
    first = world.host()
    assert [await world.call(first, "a", "add"), await world.call(first, "b", "add_once", "order")] == [1, 2]
    world.pass_time(590)
    assert await world.call(world.host(), "a", "add") == 1
    world.pass_time(20)
    host = world.host()
    with pytest.raises(kv.Interrupted, match="may have expired"):
        await world.call(host, "a", "add")
    with pytest.raises(kv.Interrupted, match="may have expired"):
        await anext(host.stream("ann", world.identity("a", "items"), ((), {})))
    assert await world.call(host, "b", "add_once", "order") == 2
    assert await world.call(host, "c", "add") == 3


@pytest.mark.parametrize("moves", [False, True])
@on_a_loop
async def test_calls_share_records_and_each_id_stays_for_ten_minutes(
    moves: bool, world: World, store: kv.Client
) -> None:
    await world.call(host := world.host(), "start", "read")
    key_count = await store.aio.count()
    for number in range(30):
        world.pass_time(55)
        host = world.host() if moves else host
        assert await world.call(host, str(number), "add") == number + 1
        assert await store.aio.count() <= key_count + 2
    for number in range(19, 30):  # each is 550 s old at its turn
        assert await world.call(world.host(), str(number), "add") == number + 1
        world.pass_time(55)
    assert await store.aio.count() == key_count


@on_a_loop
async def test_a_record_takes_no_once_call_and_never_returns_after_its_expiry(world: World, store: kv.Client) -> None:
    host = world.host()
    for call_id, *call in [("a", "add"), ("b", "add_once", "order"), ("c", "add")]:
        await world.call(host, call_id, *call)
    world.pass_time(601)
    await world.call(host, "d", "add")
    records = [value[2] for key, value in (await store.aio.scan()).items() if "/00000000000" in key]
    assert [list(each) for each in records] == [["add_once/order"], [short_id("d")]]


@on_a_loop
async def test_the_whole_task_ids_of_release_2_0_0_still_count(
    world: World, rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(expiring_calls, "_with_short_ids", dict)
        await world.call(host := world.host(), "a", "add")
        rig.writes.extend([passes, world.crash_of(host)])
        with pytest.raises(Deactivated):
            await world.call(host, "b", "count_to", 4)
    host = world.host()
    assert [await world.call(host, "a", "add"), await world.call(host, "b", "count_to", 4)] == [1, 4]
    for call_id in "cdefghijklmnopqrstuvwxyz":  # the final record of "b" leaves the memory
        world.pass_time(100)
        await world.call(host, call_id, "add")
    for each in (host, world.host()):
        with pytest.raises(kv.Interrupted, match="may have expired"):
            await world.call(each, "b", "count_to", 100)


@on_a_loop
async def test_a_repeat_of_a_call_that_has_raised_does_not_run(world: World) -> None:
    host = world.host()
    for _ in range(2):
        with pytest.raises(KeyError, match="1"):
            await world.call(host, "a", "add_and_raise")


@on_a_loop
async def test_an_old_call_runs_until_the_live_entity_drops_a_later_record(world: World) -> None:
    host = world.host()
    for call_id in ("queued", "queued longer"):
        world.identity(call_id)
    for number in range(30):  # far beyond `keep_calls`, but young
        await world.call(host, str(number), "add")
    world.pass_time(700)
    assert await world.call(host, "0", "add") == 1
    assert await world.call(host, "queued", "add") == 31
    for call_id in ("0", "queued longer"):
        with pytest.raises(kv.Interrupted, match="may have expired"):
            await world.call(host, call_id, "add")


@on_a_loop
async def test_a_resumable_call_resumes_after_hours_but_never_after_its_end(world: World, rig: DurableRig) -> None:
    await world.call(host := world.host(), "start", "read")
    rig.writes.extend([passes, world.crash_of(host)])
    with pytest.raises(Deactivated):
        await world.call(host, "a", "count_to", 3)
    world.pass_time(10_000)
    assert await world.call(world.host(), "a", "count_to", 3) == 3
    world.pass_time(10_000)
    with pytest.raises(kv.Interrupted, match="may have expired"):
        await world.call(world.host(), "a", "count_to", 4)


@pytest.mark.parametrize("writes_before_crash", range(5))
@on_a_loop
async def test_a_staged_change_and_its_record_take_effect_together(
    writes_before_crash: int, world: World, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.call(host := world.host(), "start", "read")
    monkeypatch.setattr(committer, "SMALL_KEYS_MAX", 0)
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 1)
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 1)

    def dies(send: Any) -> None:
        with contextlib.suppress(kv.NoQuorum):
            crash(send)
        raise Exited  # the later steps of a staged change would wait through an outage

    crash = world.crash_of(host)
    rig.writes.extend([*[passes] * writes_before_crash, dies])
    with pytest.raises(Deactivated):
        await world.call(host, "a", "grow", "large")
    host = world.host()
    assert [await world.call(host, "a", "grow", "large"), await world.call(host, "b", "read")] == [1, 1]


@on_a_loop
async def test_a_full_store_keeps_expiring_records_without_results(
    world: World, rig: DurableRig, store: kv.Client
) -> None:
    await world.call(host := world.host(), "start", "read")
    keys = list(await store.aio.scan())
    rig.writes.extend([full, full])  # the group commit, and then the entity's own
    assert await world.call(host, "a", "add") == 1
    with pytest.raises(kv.Interrupted, match="its result is not stored"):
        await world.call(world.host(), "a", "add")
    world.pass_time(601)
    assert list(await store.aio.scan()) == keys


@both_kinds
@on_a_loop
async def test_the_retry_of_a_stream_is_interrupted_before_and_after_its_record_expires(
    cls: type, world: World, store: kv.Client
) -> None:
    def stream(host: Activations, call_id: str) -> Any:
        return host.stream("ann", world.identity(call_id, "tokens"), ((), {}))

    await world.call(host := world.host(cls), "start", "read")
    keys = list(await store.aio.scan())
    assert [item async for item in stream(host, "ended")] == ["a", "b", "c"]
    async with contextlib.aclosing(stream(host, "open")) as items:
        await anext(items)
        for message in ("was interrupted", "may have expired"):
            for call_id in ("ended", "open"):
                with pytest.raises(kv.Interrupted, match=message):
                    await anext(stream(world.host(cls), call_id))
            world.pass_time(601)
    assert list(await store.aio.scan()) == keys


@both_kinds
@on_a_loop
async def test_an_activating_call_fails_in_an_outage_but_never_as_not_done(
    cls: type, world: World, rig: DurableRig
) -> None:
    assert await world.call(world.host(cls), "a", "add") == 1
    host = world.host(cls)
    rig.reads.append(down)
    with pytest.raises(kv.NoQuorum) as raised:
        await world.call(host, "a", "add")
    assert raised.value.outcome == "unknown"
    assert [len(host), await world.call(host, "a", "add"), await world.call(host, "b", "add")] == [0, 1, 2]


@on_a_loop
async def test_calls_that_wait_for_one_activation_share_its_timeout(world: World, rig: DurableRig) -> None:
    host = world.host(AsyncTally)
    rig.reads.append(gate := Gate(down))
    calls = asyncio.gather(*(world.call(host, call_id, "add") for call_id in "abc"), return_exceptions=True)
    await gate.reached()
    gate.open()
    assert [getattr(ending, "outcome", ending) for ending in await calls] == ["unknown"] * 3


@on_a_loop
async def test_a_resumable_call_wakes_its_entity_after_an_outage(
    world: World, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifecycle, "REBUILD_S", 0)
    rig.reads.append(down)
    assert await world.call(world.host(), "a", "count_to", 2) == 2


# -- rival hosts ------------------------------------------------------------------------------------------------------


@on_a_loop
async def test_a_displaced_call_is_answered_once_by_the_other_host(world: World) -> None:
    old, new = world.host(), world.host()
    assert [await world.call(old, "a", "add"), await world.call(new, "b", "add")] == [1, 2]
    with pytest.raises(Deactivated) as displaced:
        await world.call(old, "c", "add")
    assert displaced.value.cause is Cause.DISPLACED
    assert [await world.call(new, "c", "add"), await world.call(old, "c", "add")] == [3, 3]
    with pytest.raises(Deactivated):
        await anext(new.stream("ann", world.identity("d", "items"), ((), {})))


@pytest.mark.parametrize("is_read_first", [False, True])
@on_a_loop
async def test_a_start_never_puts_an_older_time_of_the_last_commit_back(
    is_read_first: bool, world: World, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.call(old := world.host(), "start", "add")
    world.pass_time(1000)
    gate, take = Gate(), CurrentInstance.take
    if is_read_first:
        rig.writes.append(gate)
    else:
        monkeypatch.setattr(loading.Loader, "load_at_once", lambda *_: None)
        monkeypatch.setattr(CurrentInstance, "take", lambda *args: gate(lambda: take(*args)))
    reading = asyncio.create_task(world.call(world.host(), "b", "read"))
    await gate.reached()
    assert await world.call(old, "a", "add") == 2
    gate.open()
    assert await reading == 2
    world.pass_time(1000)
    with pytest.raises(kv.Interrupted, match="may have expired"):
        await world.call(world.host(), "a", "add")


# -- threads and tasks ------------------------------------------------------------------------------------------------


@on_a_loop
async def test_a_cancelled_call_keeps_the_mutex_until_its_thread_has_ended(world: World) -> None:
    host = world.host()
    first, second = (asyncio.create_task(world.call(host, x, x)) for x in ("add_after_gate", "add"))
    for _ in range(2):
        await settle()
        first.cancel()
    await settle()
    assert not first.done()
    GATE.set()
    assert await second == 2
    assert first.cancelled()


@both_kinds
@pytest.mark.parametrize("step", ["reads", "writes"])
@on_a_loop
async def test_cancelling_the_activating_call_fails_no_other(
    cls: type, step: str, world: World, rig: DurableRig
) -> None:
    host = world.host(cls)
    getattr(rig, step).append(gate := Gate())
    first, second = (asyncio.create_task(world.call(host, x, x)) for x in ("read", "add"))
    await gate.reached()
    first.cancel()
    await settle()
    gate.open()
    assert await second == 1
    await asyncio.wait([first])


def test_a_call_does_without_a_fold_that_cannot_be_submitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(order, "SUBMIT_S", 0.001)
    calls, gate = order.OpenCalls(set), threading.Event()
    for reference in "abcd":
        calls.add("line", reference)
    assert calls.earlier("line", lambda _: gate.wait(LONG_S)) == order.EarlierCalls(None, tuple("abcd"))
    gate.set()
    calls.stop_lingering()


@on_a_loop
async def test_the_end_of_a_call_may_drop_every_entity(world: World) -> None:
    host = world.host(idle_s=0, live_max=1)
    assert [await world.call(host, "a", "add", entity_id=entity_id) for entity_id in "ab"] == [1, 1]
    assert len(host) == 0


@on_a_loop
async def test_a_shared_task_outlives_the_entity_that_has_started_it(world: World, rig: DurableRig) -> None:
    tasks: list[asyncio.Task[None]] = []

    class WithClient(Tally):
        def __init__(self, entity_id: str) -> None:
            super().__init__(entity_id)
            tasks.extend([] if tasks else [asyncio.create_task(asyncio.sleep(LONG_S))])

        async def unused(self) -> None: ...

    await world.call(host := world.host(WithClient), "start", "read")
    rig.writes.extend([full] * 3)
    with pytest.raises(kv.StoreFull):
        await world.call(host, "a", "add")
    await settle()
    assert not tasks[0].done()


@both_kinds
@on_a_loop
async def test_exit_actor_raises_in_a_host_even_if_it_was_imported_earlier(
    cls: Any, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exit_actor, "__code__", exit_actor.__code__)  # restores the function after the test
    host_actor.forbid_exit_actor()

    class Leaving(cls):  # type: ignore[misc]
        def leave(self) -> None:
            self.add()
            exit_actor()

    with pytest.raises(kv.errors.DurableActorError, match="return or raise"):
        await world.call(world.host(Leaving), "a", "leave")
    assert await world.call(world.host(Leaving), "b", "read") == 1


def test_a_pool_grows_for_jobs_that_wait_but_not_for_a_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "EAGER_THREADS", 2)
    monkeypatch.setattr(pool, "STALL_S", 0.002)
    barrier, waiting = threading.Barrier(6), pool.WorkerPool()
    assert {x.result(LONG_S) for x in [waiting.submit(lambda: barrier.wait(LONG_S)) for _ in range(6)]} == {*range(6)}
    monkeypatch.setattr(pool, "STALL_S", 0.5)
    GATE.clear()
    bursting = pool.WorkerPool()
    bursting.submit(int).result(LONG_S)
    jobs = [bursting.submit(lambda: GATE.wait(LONG_S) and threading.current_thread()) for _ in range(100)]
    GATE.set()
    assert len({job.result(LONG_S) for job in jobs}) < 10
    for each in (waiting, bursting):
        each.stop_lingering()


def test_a_burst_wakes_one_thread_and_jobs_that_wait_wake_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "IDLE_S", 10 * LONG_S)  # so that no timeout makes up for a lost wake-up
    barrier = threading.Barrier(6, timeout=LONG_S)
    threads = pool.WorkerPool()
    notify = Mock(wraps=threads._changed.notify)
    monkeypatch.setattr(threads._changed, "notify", notify)
    for _ in range(3):  # the first burst starts the threads
        notify.reset_mock()
        with threads._changed:  # no thread takes a job before the burst is complete
            jobs = [threads.submit(barrier.wait) for _ in range(6)]
            assert notify.call_count <= 1
        assert {job.result(LONG_S) for job in jobs} == set(range(6))
        until(lambda: threads._sleeping_count == 6)
    threads.stop_lingering()


@on_a_loop
async def test_the_search_for_hanging_calls_visits_no_idle_entity(world: World) -> None:
    host = world.host()
    await world.call(host, "a", "add")
    with patch.object(host.find("ann"), "open_calls") as open_calls:
        assert host.hanging_calls() == []
    assert not open_calls.mock_calls


def test_a_cancelled_waiter_does_not_end_a_thread_of_the_pool() -> None:
    gate, threads = threading.Event(), pool.WorkerPool()
    threads.stop_lingering()
    job = threads.submit(lambda: gate.wait(LONG_S))
    job.cancel()  # as `asyncio.wrap_future` does when its task is cancelled
    gate.set()
    assert job.result(LONG_S)


# -- activations ------------------------------------------------------------------------------------------------------


@both_kinds
@pytest.mark.parametrize("method", ["add", "read", "read_stale"])
@on_a_loop
async def test_an_activating_call_takes_one_read_and_one_commit(
    cls: type, method: str, world: World, rig: DurableRig
) -> None:
    await world.call(world.host(cls), "a", "add")
    rig.sent.clear()
    await world.call(host := world.host(cls), "b", method)
    assert [request.op for request in rig.sent] == ["scan_many", "commit"]
    await world.call(host, "c", "read_stale")
    assert len(rig.sent) == 2


@both_kinds
@on_a_loop
async def test_a_new_entitys_first_call_takes_one_read_and_three_commits(
    cls: type, world: World, rig: DurableRig
) -> None:
    assert await world.call(world.host(cls), "a", "add") == 1
    assert [request.op for request in rig.sent] == ["scan_many", "commit", "commit", "commit"]


@both_kinds
@pytest.mark.parametrize("passed_count", [0, 1])
@on_a_loop
async def test_a_dead_hosts_delayed_creation_does_not_revive_a_deleted_entity(
    cls: type, passed_count: int, world: World, rig: DurableRig, store: kv.Client
) -> None:
    has_arrived = threading.Event()

    def arrive(send: Any) -> None:
        send()
        has_arrived.set()
        raise Exited

    rig.writes.extend([*[passes] * passed_count, gate := Gate(arrive)])
    lost = asyncio.create_task(world.call(dead := world.host(cls), "a", "read"))
    await gate.reached()
    dead.close()
    assert await world.call(world.host(cls), "a", "read") == 0
    await asyncio.to_thread(delete_from_outside, store, ANN, unchanged_s=None)
    assert not await store.aio.scan(".durable/")
    gate.open()
    await asyncio.to_thread(until, has_arrived.is_set)
    await asyncio.gather(lost, return_exceptions=True)
    assert not await store.aio.scan(MANIFESTS)
    assert await world.call(world.host(cls), "b", "add") == 1


@both_kinds
@pytest.mark.parametrize("rival", ["commits the call", "commits the call and is deleted", "leaves a timer"])
@on_a_loop
async def test_a_creation_notices_keys_that_were_written_after_its_read(
    cls: type, rival: str, world: World, rig: DurableRig, store: kv.Client
) -> None:
    rig.writes.append(gate := Gate())
    creating = asyncio.create_task(world.call(world.host(cls), "a", "add"))
    await gate.reached()
    if rival == "leaves a timer":
        await asyncio.to_thread(unreserved(store).put, timer_key(ANN, "old"), "leftover")
    else:
        assert await world.call(world.host(cls), "a", "add") == 1
    if "deleted" in rival:
        await asyncio.to_thread(delete_from_outside, store, ANN, unchanged_s=None)
    gate.open()
    if "deleted" in rival:
        with pytest.raises(kv.Interrupted):
            await creating
        assert not await store.aio.scan(MANIFESTS)
    else:
        assert await creating == await world.call(world.host(cls), "b", "read") == 1
        assert not await store.aio.scan(MESSAGES)


@both_kinds
@pytest.mark.parametrize("passed_count", [0, 1])
@pytest.mark.parametrize("fault", [down, full, request_lost, answer_lost])
@on_a_loop
async def test_the_retry_of_a_failed_creation_applies_once(
    cls: type, passed_count: int, fault: Fault, world: World, rig: DurableRig
) -> None:
    host = world.host(cls)
    rig.writes.extend([*[passes] * passed_count, fault])
    with contextlib.suppress(kv.OperationError):
        await world.call(host, "a", "add")
    assert [await world.call(host, "a", "add"), await world.call(world.host(cls), "b", "add")] == [1, 2]


@both_kinds
@pytest.mark.parametrize("first_answer", ["a retry that raises", "a stale read", "a replay", "an item"])
@on_a_loop
async def test_a_dead_hosts_delayed_commit_does_not_apply_after_an_answer(
    cls: type, first_answer: str, world: World, rig: DurableRig
) -> None:
    await world.call(dead := world.host(cls), "earlier", "add")
    rig.writes.append(gate := Gate())
    lost = asyncio.create_task(world.call(dead, "a", "add_unless", False))
    await gate.reached()
    dead.close()
    host = world.host(cls)
    if first_answer == "a retry that raises":
        with pytest.raises(KeyError):
            await world.call(host, "a", "add_unless", True)
    elif first_answer == "an item":
        async with contextlib.aclosing(host.stream("ann", world.identity("b", "counts"), ((), {}))) as items:
            assert await anext(items) == 1
    else:
        assert await world.call(host, *(("earlier", "add") if first_answer == "a replay" else ("b", "read_stale"))) == 1
    gate.open()
    await asyncio.gather(lost, return_exceptions=True)
    await asyncio.to_thread(until, lambda: not dead.shared.connection().group._is_sending)  # type: ignore[union-attr]
    assert await world.call(world.host(cls), "c", "read") == 1


@both_kinds
@pytest.mark.parametrize("fault", ["outage", "outage of a read", "lost request of a read", "full store", "unsaveable"])
@on_a_loop
async def test_an_error_before_the_head_key_is_taken_has_an_unknown_outcome(
    cls: type, fault: str, world: World, rig: DurableRig
) -> None:
    async def outcome() -> str:
        rig.writes.extend(faults.get(fault, [down]))
        method = ["grow", (each for each in "ab")] if fault == "unsaveable" else ["read" if "read" in fault else "add"]
        with pytest.raises(kv.OperationError) as raised:
            await world.call(host, "b", *method)  # type: ignore[arg-type]
        return raised.value.outcome

    faults: Any = {"full store": [full] * 3, "unsaveable": [], "lost request of a read": [request_lost]}
    await world.call(world.host(cls), "a", "add")
    host = world.host(cls)
    assert await outcome() == "unknown"
    assert await world.call(host, "c", "read") == 1
    if "read" not in fault:
        assert await outcome() == "not_done"


@on_a_loop
async def test_a_delivery_that_finds_no_message_takes_nothing(world: World, rig: DurableRig) -> None:
    await world.call(world.host(), "a", "add")
    rig.sent.clear()
    gone = DueMessage(timer_key(".entities/c/ann", "gone"), 1, "add")
    assert await world.host().deliver("ann", gone, bool) == "handled"
    assert rig.write_count == 0


@both_kinds
@on_a_loop
async def test_simultaneous_activations_share_a_read_and_a_large_state_is_read_apart(
    cls: type, world: World, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_read, "WAIT_S_MAX", LONG_S)
    for entity_id in "abcd":
        await world.call(
            world.host(cls), "a", "grow", os.urandom(2**21 if entity_id == "c" else 1), entity_id=entity_id
        )
    rig.sent.clear()
    rig.reads.append(gate := Gate())
    host = world.host(cls)
    reader = host.shared.connection()._reader
    calls = [asyncio.create_task(world.call(host, "b", "add", entity_id="a"))]
    await gate.reached()
    calls += [asyncio.create_task(world.call(host, "b", "add", entity_id=entity_id)) for entity_id in "bcd"]
    await asyncio.to_thread(until, lambda: reader._next is not None and len(reader._next.states) == 3)
    gate.open()
    assert await asyncio.gather(*calls) == [2] * 4
    assert [request.op for request in rig.sent if request.op.startswith("scan")] == ["scan_many"] * 2 + ["scan"]


DEFAULTS = {"limit": 1}
TEMPLATE = pd.DataFrame({"a": [1]})
CALLBACKS: list[Any] = []


class WithDefaults(Tally):
    def __init__(self, entity_id: str) -> None:
        super().__init__(entity_id)
        self.limits = DEFAULTS if entity_id == "sharing" else copy.deepcopy(DEFAULTS)
        self.value = TEMPLATE.copy(deep=False) if entity_id == "with a frame" else None
        if entity_id == "subscriber":
            CALLBACKS.append(self.limits.update)


@on_a_loop
async def test_a_harmless_global_of_one_entity_hides_no_callback_of_another(world: World) -> None:
    await world.call(host := world.host(WithDefaults), "a", "add", entity_id="sharing")
    with pytest.raises(kv.errors.DurableActorError, match="a callback share a dict"):
        await world.call(host, "a", "add", entity_id="subscriber")


@pytest.mark.parametrize(("entity_id", "attribute"), [("sharing", "limits"), ("with a frame", "value")])
@on_a_loop
async def test_a_slow_search_for_callbacks_warns_unless_its_advice_is_followed(
    entity_id: str, attribute: str, world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(holders, "SLOW_SEARCH_S", 0)
    for call_id in ("creates", "loads"):
        await world.call(world.host(WithDefaults), call_id, "grow", pd.DataFrame({"a": [1]}), entity_id="advised")
    assert "makes each load" not in caplog.text
    await world.call(world.host(WithDefaults), "a", "add", entity_id=entity_id)
    assert re.findall(r"WithDefaults\.(\w+) makes each load", caplog.text) == [attribute]


# -- group commits ----------------------------------------------------------------------------------------------------


async def in_one_group(world: World, rig: DurableRig, host: Activations, *faults: Fault) -> list[Any]:
    """Returns how `add` ends in three entities, whose commits wait behind one that is in flight."""
    rig.sent.clear()
    rig.writes.extend([gate := Gate(), *faults])
    first = asyncio.create_task(world.call(host, "x", "add", entity_id="first"))
    await gate.reached()
    calls = asyncio.gather(*(world.call(host, "x", "add", entity_id=each) for each in "abc"), return_exceptions=True)
    await asyncio.to_thread(until, lambda: len(host.shared.connection().group._waiting) == 3)  # type: ignore[union-attr]
    if not host._plan.is_async:
        pool = host.shared.method_pool
        await asyncio.to_thread(until, lambda: pool._idle_count == pool._thread_count)  # no waiting call has a thread
    gate.open()
    await first
    return await calls


async def host_of_four(world: World, cls: type = Tally) -> Activations:
    host = world.host(cls)
    for entity_id in ("first", *"abc"):
        await world.call(host, "start", "read", entity_id=entity_id)
    return host


@both_kinds
@pytest.mark.parametrize(("fault", "write_count"), [(passes, 2), (full, 5), (answer_lost, 5), (request_lost, 8)])
@on_a_loop
async def test_waiting_commits_share_one_commit_or_else_each_is_settled_alone(
    cls: type, fault: Fault, write_count: int, world: World, rig: DurableRig
) -> None:
    assert await in_one_group(world, rig, await host_of_four(world, cls), fault) == [1, 1, 1]
    assert rig.write_count == write_count
    assert [await world.call(world.host(cls), "y", "read", entity_id=entity_id) for entity_id in "abc"] == [1, 1, 1]


@on_a_loop
async def test_only_the_commit_at_fault_fails(world: World, rig: DurableRig) -> None:
    host = await host_of_four(world)
    await world.call(world.host(), "rival", "add", entity_id="b")
    first, displaced, last = await in_one_group(world, rig, host)
    assert (first, type(displaced), last) == (1, Deactivated, 1)


@on_a_loop
async def test_each_call_of_a_group_commit_gets_its_own_error_in_an_outage(world: World, rig: DurableRig) -> None:
    errors = await in_one_group(world, rig, await host_of_four(world), down)
    assert ([error.outcome for error in errors], len(set(map(id, errors)))) == (["not_done"] * 3, 3)
    assert rig.write_count == 2


@on_a_loop
async def test_the_commits_behind_an_outage_do_not_wait_for_each_other(
    world: World, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each group commit would take a whole timeout."""
    monkeypatch.setattr(group_commit, "GROUP_BYTES_MAX", 1)
    together = threading.Barrier(2, timeout=LONG_S)
    faults = [down, *[lambda send: (together.wait(), send())[1]] * 2]
    assert sorted(map(str, await in_one_group(world, rig, await host_of_four(world), *faults)))[:2] == ["1", "1"]


@on_a_loop
async def test_a_group_commit_takes_all_waiting_calls_but_waits_for_a_limited_number(
    world: World, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "GATHERED_MAX", 2)
    host = await host_of_four(world)
    await in_one_group(world, rig, host)
    group: Any = host.shared.connection().group
    assert (rig.write_count, group._gathering.expected_count) == (2, 2)


@on_a_loop
async def test_a_group_commit_waits_for_the_callers_of_the_last_one(
    world: World, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await host_of_four(world)
    await in_one_group(world, rig, host)
    group: Any = host.shared.connection().group
    await asyncio.to_thread(until, lambda: not group._is_sending)
    assert group._gathering.expected_count == 3
    group._gathering._gap_s = LONG_S
    rig.sent.clear()
    calls = [asyncio.create_task(world.call(host, "y", "add", entity_id="a"))]
    await asyncio.to_thread(until, lambda: group._calls)
    calls += [asyncio.create_task(world.call(host, "y", "add", entity_id=entity_id)) for entity_id in "bc"]
    assert (await asyncio.gather(*calls), rig.write_count) == ([2, 2, 2], 1)


@on_a_loop
async def test_a_large_commit_delays_no_small_one(world: World, rig: DurableRig) -> None:
    host = await host_of_four(world)
    rig.writes.append(gate := Gate())
    large = asyncio.create_task(world.call(host, "x", "grow", os.urandom(100_000), entity_id="a"))
    await gate.reached()
    assert await world.call(host, "x", "add", entity_id="b") == 1
    gate.open()
    assert await large == 1


# -- what an operator sees --------------------------------------------------------------------------------------------


@on_a_loop
async def test_a_recorded_run_has_activations_and_calls_but_no_restarts(world: World, tmp_path: Path) -> None:
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=1, began="created")) as writer, recording_into(writer):
        for call_id in "ab":
            await world.call(world.host(), call_id, "add")
    run = analysis.load_run(writer.directory)
    assert not run.meta["malformed"]
    assert sorted(run.calls["method"]) == ["(wake)", "(wake)", "add", "add"]
    assert set(run.calls["key"]) == {".entities/c/ann"}
    assert not run.events["kind"].str.startswith("actor").any()


def test_a_host_reports_its_status_and_metrics_while_the_plan_names_it(
    world: World, rig: DurableRig, store: kv.Client, loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    values: dict[str, float] = {}
    monkeypatch.setattr(Metric, "_record", lambda metric, value, tags: values.update({metric.info["name"]: value}))
    monkeypatch.setattr(reporting, "are_served", lambda: True)
    loop.run_until_complete(world.call(world.host_with(loop), "a", "add", entity_id="inactive"))
    host, dispatcher = world.host_with(loop), Mock(counts=lambda: (3, 4))
    (reporter := reporting.HostReporter(host, "c", host._plan, 0, Mock(actor_id="actor"))).close()
    loop.run_until_complete(world.call(host, "b", "add"))
    reporter.report(dispatcher)
    assert values["raft_durable_calls_total"] == 1
    assert not store.scan(STATUSES)
    unreserved(store).put(PLANS + "c", host._plan.encode())
    for _ in range(2):
        reporter.report(dispatcher)
    assert store.get(STATUSES + "c/0")[2:5] == [1, 3, 4]
    assert [values[name] for name, _ in COLLECTION_METRICS.values()] == [1, 1, 3, 4]
    rig.reads.append(down)
    with pytest.raises(kv.NoQuorum):
        reporter.report(Mock(counts=lambda: (5, 4)))
    assert values["raft_entities_overdue_messages"] == 5


@pytest.mark.slow
@pytest.mark.usefixtures("without_figures")
def test_the_report_has_one_line_with_the_last_counts_of_a_collection(
    world: World, store: kv.Client, tmp_path: Path, loop: asyncio.AbstractEventLoop
) -> None:
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=1, began="created")) as writer, recording_into(writer):
        process = LocalProcess(None)
        hosts = [world.host_with(loop, live_max=1) for _ in range(2)]
        reporters = [reporting.HostReporter(host, "c", hosts[0]._plan, x, process) for x, host in enumerate(hosts)]
        for reporter in reporters:
            reporter.close()
        unreserved(store).put(PLANS + "c", hosts[0]._plan.encode())
        for number in range(3):
            loop.run_until_complete(world.call(hosts[number % 2], "a", "add", entity_id=str(number)))
            for reporter in reporters[::-1] * 2:
                reporter.report(Mock(counts=lambda: (3, 4)))
    run = analysis.load_run(writer.directory)
    assert (list(run.events["kind"]), run.meta["malformed"]) == (["collection"] * 3, {})
    analysis.write_report(run, analysis.check_run(run), tmp_path / "report.html")
    table = (tmp_path / "report.html").read_text().partition("Collections of entities")[2].partition("</table>")[0]
    assert re.sub("<[^>]*>", " ", table.partition("<tbody>")[2]).split() == [".entities/c", "Tally", "2", "1", "6", "8"]


@on_a_loop
async def test_a_host_warns_of_a_blocked_event_loop(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft_actors.addons.durable_actors.entities.host.host.TICK_S", 0.001)
    host = Mock(_plans=Mock(own=Mock(is_async=True, class_name="Blocker")))
    watching = asyncio.create_task(Host._evict_and_watch_loop(host))
    until_s = time.monotonic() + LONG_S
    while "a host of Blocker was blocked" not in caplog.text:
        assert time.monotonic() < until_s, "the host has logged no warning"
        await asyncio.sleep(0)
        time.sleep(0.01)  # as a method that blocks
    watching.cancel()


# -- suspects ---------------------------------------------------------------------------------------------------------


def restarted(history: list[str]) -> suspects.EntitySuspects:
    """A new process of a host. `history`: what all its processes have written."""
    process = SimpleNamespace(is_restarted=lambda: True, read_history=lambda: history[-1], write_history=history.append)
    return suspects.EntitySuspects(process)  # type: ignore[arg-type]


async def die_while_running(history: list[str], *entity_ids: str, before: str = "") -> list[str]:
    """Returns the history that the next process finds. `before`: an entity whose call ends before the death."""
    process = restarted(history)
    async with process.watching(before):
        pass
    async with contextlib.AsyncExitStack() as calls:
        for entity_id in entity_ids:
            await calls.enter_async_context(process.watching(entity_id))
        return history.copy()


@pytest.mark.parametrize("harmless_call", ["ann", "eve"])
@on_a_loop
async def test_an_entity_is_barred_after_three_deaths_in_a_row(
    harmless_call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspects, "ALONE_S", 0.001)
    history = await die_while_running([""], "ann", "eve")
    for _ in range(2):
        assert restarted(history.copy()).objection("eve") is None
        history = await die_while_running(history, "eve", before=harmless_call)
    for _ in range(2):  # the bar outlasts a further restart
        process = restarted(history)
        assert process.objection("ann") is None
        assert "3 deaths" in str(process.objection("eve"))


@on_a_loop
async def test_suspects_run_one_at_a_time_but_may_wait_for_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    history = await die_while_running([""], "ann", "eve")
    monkeypatch.setattr(suspects, "ALONE_S", 0.05)
    process, began_s = restarted(history), time.monotonic()
    async with process.watching("ann"), process.watching("eve"):
        assert time.monotonic() - began_s > 0.04


@on_a_loop
async def test_suspects_that_always_run_together_are_barred_after_six_deaths(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suspects, "ALONE_S", 0.001)
    history = [""]
    for deaths in range(1, 7):
        began_s = time.monotonic()
        history = await die_while_running(history, "ann", "eve")
        assert [restarted(history.copy()).objection(x) is not None for x in ("ann", "eve")] == [deaths == 6] * 2
    assert time.monotonic() - began_s > 0.015, "the time alone has doubled four times"


@on_a_loop
async def test_the_last_suspect_to_begin_goes_first_so_a_long_call_is_spared(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray's retry of Ann's call reaches each process before Eve's timer, and never ends before the death."""
    monkeypatch.setattr(suspects, "ALONE_S", LONG_S)

    async def long_call(process: suspects.EntitySuspects) -> None:
        async with process.watching("ann"):
            await asyncio.Event().wait()

    history = [""]
    for _ in range(3):
        call = asyncio.create_task(long_call(process := restarted(history)))
        await settle()
        async with asyncio.timeout(LONG_S / 2), process.watching("eve"):
            history = history.copy()
        call.cancel()
        await asyncio.wait([call])
    assert [restarted(history.copy()).objection(x) is not None for x in ("ann", "eve")] == [False, True]


def test_the_new_host_of_a_deployment_bars_nobody() -> None:
    process: Any = SimpleNamespace(is_restarted=lambda: False, read_history=lambda: '[{"eve": 2}, {}]')
    assert "replace=True" in str(restarted([process.read_history()]).objection("eve"))
    assert suspects.EntitySuspects(process).objection("eve") is None
