"""Tests `write_behind_s` and `kv.committed` without Ray: what answers early, what waits, and how a loss is told.

The timer of most classes here never fires, so that the test decides when a commit is made. With the fixture
`leases`, the lease never ends, so no call runs a dirty check of its own. test_lease.py has the reads after its end.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import pickle
import random
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit import staging
from raft_actors.addons.durable_actors.process import probing
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Timers
from raft_actors.addons.durable_actors.survival.probe import _Probe
from raft_actors.addons.durable_actors.wrapping import ray_methods
from raft_actors.addons.durable_actors.wrapping.wrappers import instance_of
from raft_actors.addons.durable_actors.write_behind import answering_early, deferring
from raft_actors.kv.calls import run
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    Gate,
    begin,
    call,
    down,
    full,
    live,
    on_a_loop,
    passes,
    settle,
)
from tests.support.kv.waiters import until

NEVER_S = 3600


class Jobs:
    def __init__(self, *, has_resource: bool = False) -> None:
        self.jobs: list[Any] = []
        self.resource = threading.local() if has_resource else None

    def add(self, job: Any) -> int:
        self.jobs.append(job)
        return len(self.jobs)

    def pop(self) -> Any:
        return self.jobs.pop()

    def read(self, size_bytes: int = 0) -> tuple[list[Any], bytes]:
        return self.jobs, bytes(size_bytes)

    def spoil(self) -> None:
        self.jobs.append(job for job in ())

    def fail(self) -> None:
        raise KeyError(self.add("failed"))

    def leave(self, code: int) -> None:
        self.add("left")
        sys.exit(code)

    @kv.once(by="job")
    def add_once(self, job: str) -> int:
        return self.add(job)

    def add_nested(self, job: str) -> int:
        return self.add_once(job)

    def send(self, job: str) -> None:
        kv.enqueue(self, "out", self.add(job))

    def send_nested(self, job: str) -> None:
        self.send(job)

    def stream(self) -> Iterator[int]:
        yield len(self.jobs)
        yield self.add("streamed")

    def each(self) -> Iterator[Any]:
        yield from self.jobs


class AsyncJobs(Jobs):
    async def put(self, job: Any) -> int:
        return self.add(job)

    async def wait(self, event: asyncio.Event, before: str | None = None) -> int:
        if before:
            self.add_once(before)
            self.add("then")
        await event.wait()
        return self.add("woken")

    async def post(self) -> None:
        kv.enqueue(self, "out", self.add("posted"))


def durable(base: type = Jobs, write_behind_s: float = NEVER_S, **settings: Any) -> Any:
    return kv.durable(write_behind_s=write_behind_s, **settings)(type(base.__name__, (base,), {}))


def saved() -> list[Any]:
    with kv.connect() as store:
        return list(kv.read_durable(store, "it")["jobs"])


def restarted(rig: DurableRig, actor: Any) -> Any:
    rig.crash(actor)
    return type(actor)()


# -- answers and commits ----------------------------------------------------------------------------------------------


def test_calls_answer_without_the_store_and_share_one_commit_with_their_ids(rig: DurableRig) -> None:
    jobs = durable()()
    rig.sent.clear()
    with kv.committed(jobs):
        assert [call(job, jobs.add, job) for job in "abc"] == [1, 2, 3]
        assert not rig.sent
        assert live(jobs).unsaved_age_s > 0
    assert (len(rig.sent), live(jobs).unsaved_age_s) == (1, 0)
    call("lost", jobs.add, "lost")
    jobs = restarted(rig, jobs)
    assert call("b", jobs.add, "b") == 2
    assert jobs.jobs == ["a", "b", "c"]


@pytest.mark.usefixtures("leases")
@pytest.mark.parametrize(("dirty_check_s", "next_delay_s"), [(0.001, 0.05), (0.1, 0.3), (20, 1)])
def test_a_slow_dirty_check_delays_the_next_one_by_a_bounded_time(
    rig: DurableRig, monkeypatch: pytest.MonkeyPatch, dirty_check_s: float, next_delay_s: float
) -> None:
    timers: list[tuple[float, Any]] = []
    monkeypatch.setattr(Timers, "run_later", lambda _, loop, *timer: timers.append(timer))
    monkeypatch.setattr(deferring, "time", mock.Mock(monotonic=itertools.count(0, dirty_check_s).__next__))
    jobs = durable(write_behind_s=0.05)()
    jobs.add("a")
    run(timers[0][1](Blocking()))
    jobs.add("b")
    assert [delay_s for delay_s, _ in timers] == pytest.approx([0.05, next_delay_s])


def test_the_timer_lets_calls_run_after_the_slow_dirty_check_of_a_call(
    rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    timers: list[Any] = []
    monkeypatch.setattr(Timers, "run_later", lambda *timer: timers.append(timer[-1]))
    monkeypatch.setattr(deferring, "time", mock.Mock(monotonic=itertools.count(0, 0.1).__next__))
    (jobs := durable(write_behind_s=0.05)()).add("a")
    with mock.patch.object(Blocking, "wait", autospec=True) as wait:
        run(timers[0](Blocking()))
    assert 0 < wait.call_args_list[0].args[2] <= 0.3
    until(lambda: saved() == jobs.jobs)


@pytest.mark.long
def test_the_timer_commits_the_calls_of_many_threads_without_a_further_call(rig: DurableRig) -> None:
    jobs = durable(write_behind_s=0.001)()
    with ThreadPoolExecutor(4) as pool:
        counts = list(pool.map(lambda job: call(str(job), jobs.add, job), range(500)))
    until(lambda: len(saved()) == 500)
    jobs = restarted(rig, jobs)
    assert [call(str(job), jobs.add, job) for job in range(0, 500, 25)] == counts[::25]


def test_the_timer_of_an_async_object_moves_to_the_next_event_loop(rig: DurableRig) -> None:
    jobs = durable(AsyncJobs, 0.02)()

    async def put_and_wait() -> None:
        await jobs.put("b")
        await asyncio.to_thread(until, lambda: saved() == ["a", "b"])

    # Not `asyncio.run`, whose shutdown keeps the loop running: on a slow machine, the timer could fire there.
    with contextlib.closing(asyncio.new_event_loop()) as first_loop:
        first_loop.run_until_complete(jobs.put("a"))
    asyncio.run(put_and_wait())


def test_calls_that_cancel_each_other_are_remembered(rig: DurableRig) -> None:
    jobs = durable()()
    with kv.committed(jobs):
        call("add", jobs.add, "a")
        call("pop", jobs.pop)
    jobs = restarted(rig, jobs)
    assert (call("pop", jobs.pop), call("add", jobs.add, "a"), jobs.jobs) == ("a", 1, [])


def test_a_lone_read_and_reads_with_large_results_write_nothing(rig: DurableRig) -> None:
    jobs = durable()()
    rig.sent.clear()
    with kv.committed(jobs):
        for call_id in "abc":
            call(call_id, jobs.read, 100_000)
    assert rig.write_count == 0


def test_a_repeat_gets_the_first_result_and_commits_the_record_with_its_change(rig: DurableRig) -> None:
    jobs = durable()()
    assert [call("a", jobs.add, "a") for _ in range(2)] == [1, 1]
    jobs = restarted(rig, jobs)
    assert (call("a", jobs.add, "a"), jobs.jobs) == (1, ["a"])


def test_retry_exceptions_runs_the_method_again(rig: DurableRig) -> None:
    jobs = durable()()
    for count in "12":
        with pytest.raises(KeyError, match=count):
            call("same", jobs.fail)


@pytest.mark.usefixtures("leases")
def test_reads_push_out_no_once_id_and_other_ids_only_at_ten_times_keep_calls(rig: DurableRig) -> None:
    jobs = durable(keep_calls=2, keep_after_start_s=0)()
    jobs.add_once("a")
    call("b", jobs.add, "b")
    for number in range(15):
        with kv.committed(jobs):
            call(f"{number}x", jobs.read)
            call(f"{number}y", jobs.read)
        assert number > 8 or live(jobs).find("b")[1]
    assert not live(jobs).find("b")[1]
    assert restarted(rig, jobs).add_once("a") == 1


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_a_loaded_state_is_an_earlier_one_and_knows_exactly_its_calls(rig: DurableRig, seed: int) -> None:
    rng, jobs = random.Random(seed), durable()()
    for turn in range(5):
        sent = {f"{turn}-{n}": rng.choice(["add"] * 6 + ["add_once", "add_nested", "send"]) for n in range(8)}
        for job, method in sent.items():
            call(job, getattr(jobs, method), job)
            if rng.random() < 0.3:
                call(f"read {job}", jobs.read, rng.choice([0, 20_000]))
        before, jobs = jobs.jobs, restarted(rig, jobs)
        assert jobs.jobs == before[: len(jobs.jobs)]
        with kv.committed(jobs):
            for job, method in sent.items():
                call(job, getattr(jobs, method), job)
        assert saved() == before


@on_a_loop
async def test_a_call_that_only_waits_is_retried_and_one_with_a_saved_half_is_interrupted(rig: DurableRig) -> None:
    jobs, event = durable(AsyncJobs)(), asyncio.Event()
    async with kv.committed(jobs):
        await begin("a", jobs.put, "a")
        tasks = [begin("waits", jobs.wait, event), begin("half", jobs.wait, event, "once")]
        await settle()
    jobs = restarted(rig, jobs)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert jobs.jobs == ["a", "once", "then"]
    event.set()
    with pytest.raises(kv.Interrupted):
        await begin("half", jobs.wait, event, "once")
    rig.sent.clear()
    assert await begin("waits", jobs.wait, event) == 4
    assert not rig.sent


# -- what waits for its commit ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["add_once", "add_nested", "send"])
def test_once_and_enqueue_wait(rig: DurableRig, method: str) -> None:
    jobs = durable()()
    jobs.add("a")
    getattr(jobs, method)("b")
    assert saved() == ["a", "b"]


def test_the_items_of_a_stream_wait_once_it_has_changed_something(rig: DurableRig) -> None:
    jobs = durable()()
    jobs.add("a")
    assert [(item, saved()) for item in jobs.stream()] == [(1, []), (2, ["a", "streamed"])]


def test_only_the_first_item_of_a_reading_stream_waits_and_a_crash_interrupts_it(rig: DurableRig) -> None:
    jobs = durable()()
    jobs.add("a")
    jobs.add("b")
    rig.sent.clear()
    assert (call("stream", list, jobs.each()), len(rig.sent)) == (["a", "b"], 1)
    with pytest.raises(kv.Interrupted):
        call("stream", list, restarted(rig, jobs).each())


@pytest.mark.parametrize(("code", "expected"), [(0, ["a", "left"]), (1, [])])
def test_exit_actor_commits_and_a_sigterm_is_a_crash(rig: DurableRig, code: int, expected: list[str]) -> None:
    jobs = durable()()
    jobs.add("a")
    with pytest.raises(SystemExit):
        jobs.leave(code)
    ray_methods.before_exit(jobs)
    assert saved() == expected


def test_the_shutdown_hook_commits_and_later_calls_wait(rig: DurableRig) -> None:
    jobs = durable()()
    jobs.add("a")
    ray_methods.before_exit(jobs)
    assert saved() == ["a"]
    jobs.add("b")
    assert saved() == ["a", "b"]


@pytest.mark.usefixtures("as_on_ray")
def test_a_retried_call_is_noted_before_it_begins(rig: DurableRig) -> None:
    jobs = durable()()
    for _ in range(2):
        jobs = restarted(rig, jobs)
        with pytest.raises(SystemExit):
            call("poison", jobs.leave, 1)
    with pytest.raises(kv.errors.DurableActorError, match="died 3 times"):
        call("poison", restarted(rig, jobs).leave, 1)


def test_a_crash_test_turns_write_behind_off(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probing, "probe", mock.Mock(is_plain=False, allows_write_behind=_Probe.allows_write_behind))
    jobs = durable()()
    with kv.committed(jobs):
        jobs.add("a")
        assert saved() == ["a"]
        rig.crash(jobs)


@on_a_loop
async def test_in_an_outage_calls_wait_and_no_answer_is_lost(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs, event = durable(AsyncJobs)(), asyncio.Event()
    was_open = begin("open", jobs.wait, event)
    await begin("a", jobs.put, "a")
    rig.writes += [down, gate := Gate(down)]
    with pytest.raises(kv.Timeout, match="may not be committed yet"):
        async with kv.committed(jobs, timeout_s=0.01):
            pass
    await gate.reached()
    assert await jobs.put("b") == 2
    monkeypatch.setattr(live(jobs), "age_s_max", 0)
    event.set()
    late = begin("late", jobs.put, "late")
    await settle()
    assert (was_open.done(), late.done(), jobs.jobs) == (False, False, ["a", "b", "woken"])
    monkeypatch.setattr(instance_of(jobs), "_settings", mock.Mock(timeout_s=0.01))
    for call_id, outcome in (("new", "not_done"), ("a", "unknown")):
        with pytest.raises(kv.Timeout, match="keeps trying") as caught:
            await begin(call_id, jobs.put, call_id)
        assert caught.value.outcome == outcome
    gate.open()
    assert (await was_open, await late) == (3, 4)
    assert await asyncio.to_thread(saved) == ["a", "b", "woken"]


def test_a_staged_commit_continues_after_an_outage(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs, job = durable()(), random.Random(0).randbytes(300_000)
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 2)
    monkeypatch.setattr(staging, "BATCH_BYTES", 1000)
    rig.writes += [passes, down, passes, down]
    with kv.committed(jobs):
        jobs.add(job)
    assert not rig.writes
    assert restarted(rig, jobs).jobs == [job]


@on_a_loop
async def test_a_rejected_enqueue_undoes_no_answered_call_before_or_after_it(rig: DurableRig) -> None:
    jobs = durable(AsyncJobs)()
    await asyncio.to_thread(lambda: kv.connect().queue("out", maxsize=1).put(0))
    await jobs.put("before")
    rig.writes.append(gate := Gate())
    assert live(jobs).scheduler.mutex.try_acquire("a long body")
    posting, after = begin("post", jobs.post), begin("after", jobs.put, ["after"])
    await settle()
    live(jobs).scheduler.mutex.release()
    await settle()
    assert not after.done()
    gate.open()
    with pytest.raises(kv.Full):
        await posting
    assert await after == 2


def test_calls_wait_while_their_records_do_not_fit_into_the_store(rig: DurableRig) -> None:
    jobs = durable()()
    rig.writes.append(full)
    with kv.committed(jobs):
        call("a", jobs.add, "a")
    for job in "bc":
        call(job, jobs.add, job)
        assert saved() == ["a", "b"]


# -- losses -----------------------------------------------------------------------------------------------------------


def test_the_next_call_learns_of_a_rejected_commit_and_does_not_run(rig: DurableRig) -> None:
    jobs = durable(write_behind_s=0.001)()
    rig.writes.append(full)
    jobs.add("a")
    until(lambda: live(jobs).is_discarded)
    with pytest.raises(kv.ChangesLost, match="StoreFull") as caught:
        jobs.add("b")
    assert pickle.loads(pickle.dumps(caught.value)).outcome == "not_done"
    assert jobs.read()[0] == []
    with kv.committed(jobs):
        jobs.add("a")
    assert saved() == ["a"]


@pytest.mark.usefixtures("as_on_ray", "leases")
def test_the_next_process_tells_of_a_value_that_could_not_be_saved(rig: DurableRig) -> None:
    jobs = durable(write_behind_s=0.001)(has_resource=True)
    jobs.spoil()
    until(lambda: live(jobs).is_discarded)
    with pytest.raises(Exited):
        call("a", jobs.add, "a")
    jobs = type(jobs)()
    with pytest.raises(kv.ChangesLost, match=r"Jobs\.jobs"):
        call("a", jobs.add, "a")
    with pytest.raises(kv.errors.TypeMismatch):
        jobs.spoil()
    assert type(jobs)().add("a") == 1


def test_an_abandoned_body_is_reported_if_the_process_lives_on(rig: DurableRig) -> None:
    jobs = durable()()
    jobs.add("a")
    with pytest.raises(SystemExit):
        jobs.leave(1)
    with pytest.raises(kv.ChangesLost, match="abandoned"):
        jobs.read()


@pytest.mark.usefixtures("leases")
def test_a_hidden_enqueue_undoes_answered_calls_only_once(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answering_early, "CAUTION_S", 0)
    store.queue("out", maxsize=1).put(0)
    jobs = durable()()
    for job, error in (("a", kv.ChangesLost), ("b", kv.Full)):
        jobs.add(job)
        with pytest.raises(error):
            jobs.send_nested("sent")
    assert saved() == ["b"]


@pytest.mark.usefixtures("leases")
def test_a_block_raises_even_if_another_call_was_told_of_the_loss(rig: DurableRig) -> None:
    jobs = durable()()

    def lose() -> None:
        jobs.spoil()
        with pytest.raises(kv.ChangesLost, match="was not run"):
            jobs.add_once("a")

    with pytest.raises(kv.ChangesLost, match="some calls of this") as caught, kv.committed(jobs):
        lose()
    assert caught.value.outcome == "unknown"


def test_a_block_raises_if_the_state_is_deleted_after_its_commit(store: kv.Client) -> None:
    jobs = durable()()
    with pytest.raises(kv.ChangesLost, match="deleted"), kv.committed(jobs):
        _ = jobs.add_once("a"), kv.delete_durable(store, "it")


def test_a_replaced_actor_stops_even_if_it_only_reads(rig: DurableRig) -> None:
    old = durable(write_behind_s=0.001)()
    rig.actor += 1
    type(old)()
    with pytest.raises(kv.errors.ActorReplaced):
        old.read()


def test_a_block_passes_its_own_exception_on_without_waiting(rig: DurableRig) -> None:
    jobs = durable()()
    with pytest.raises(KeyError), kv.committed(jobs):
        jobs.fail()
    assert saved() == []


@on_a_loop
async def test_misuse_is_named(rig: DurableRig) -> None:
    for wrong in (0, -1, True, "1", float("nan"), float("inf")):
        with pytest.raises(kv.ConfigError, match="write_behind_s"):
            kv.durable(write_behind_s=wrong)  # type: ignore[arg-type]
    jobs = durable(AsyncJobs)()
    for actor in (Jobs(), live(jobs).actor):
        with pytest.raises(kv.InvalidArgument, match="in the caller"):
            kv.committed(actor)
    with pytest.raises(kv.errors.UseAio):
        kv.committed(jobs).__enter__()
