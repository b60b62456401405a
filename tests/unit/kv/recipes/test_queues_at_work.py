"""Queues for real workloads: timeouts, order of waiters, settings, backoff, dead letters and batches.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). Tests with the `queues` fixture run twice:
with the blocking queue, and with the `aio` queue. While `servers.holding` is set, requests wait unanswered until the
test releases them.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import io
import json
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray.util.queue
from click.testing import CliRunner

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.admin.backup import SavedStore
from raft_actors.kv.cli.dump_format import dump_lines
from raft_actors.kv.cli.input_files import FileLayout, InputFile
from raft_actors.kv.cli.load import put_all
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.config import encode_settings
from raft_actors.kv.errors import STORE_FULL
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.server.machine import _COMMANDS, KVMachine
from raft_actors.protocol.codec import pack_fields
from raft_actors.storage.backups import BackupReader
from tests.support.kv.backups import HOST_PART, LIMITS, saved, settings_of
from tests.support.kv.clocks import Clocks
from tests.support.kv.waiters import LONG_S, contender_count, until
from tests.support.kv.watched import WatchedServers

Queues = Callable[..., Any]


class OnLoop:
    """Stands for a queue or a claim of `aio`. Each call runs on an event loop in another thread, and is waited for."""

    def __init__(self, real: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.real, self._loop = real, loop

    def run(self, awaitable: Any) -> Any:
        result = asyncio.run_coroutine_threadsafe(awaitable, self._loop).result(LONG_S)
        return (
            OnLoop(result, self._loop) if isinstance(result, kv.types.AsyncClaim | kv.types.AsyncBatchClaim) else result
        )

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.real, name)
        if inspect.iscoroutinefunction(found) or name in ("claim", "claim_many"):
            return lambda *arguments, **options: self.run(found(*arguments, **options))
        return self.run(found) if inspect.iscoroutine(found) else found


def work(job: Any, failure: BaseException | None = None) -> None:
    """Runs the claim's block, whose body raises `failure`."""

    def body() -> None:
        if failure is not None:
            raise failure

    async def block() -> None:
        async with job.real:
            body()

    if isinstance(job, OnLoop):
        job.run(block())
    else:
        with job:
            body()


def fail(job: Any, failure: Exception | None = None) -> None:
    failure = failure or ValueError("the service is down")
    with pytest.raises(type(failure)):
        work(job, failure)


@pytest.fixture(params=["blocking", "aio"])
def queues(request: pytest.FixtureRequest, store: kv.Client) -> Iterator[Queues]:
    """Makes handles on the queue "jobs"."""
    if request.param == "blocking":
        yield lambda *arguments, **options: store.queue("jobs", *arguments, **options)
        return
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield lambda *arguments, **options: OnLoop(store.aio.queue("jobs", *arguments, **options), loop)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def commands(servers: WatchedServers, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """What the first member has applied, renewals aside."""
    applied = list[bytes]()

    def record(handler: Callable[[KVMachine, bytes], bytes], machine: KVMachine, command: bytes) -> bytes:
        if machine is servers.group.machines[0] and command[0] != Opcode.RENEW:
            applied.append(command)
        return handler(machine, command)

    for opcode, handler in _COMMANDS.items():
        monkeypatch.setitem(_COMMANDS, opcode, partial(record, handler))
    return applied


def pass_time(store: kv.Client, clocks: Clocks, seconds: float) -> None:
    clocks.pass_time(seconds)
    store.put("any entry", 1)


class TestTimeouts:
    def test_a_short_timeout_still_waits_for_the_stores_first_answer(
        self, queues: Queues, servers: WatchedServers
    ) -> None:
        """The store answers only after the call's deadline."""
        jobs = queues()
        jobs.put_nowait_batch(range(2))
        calls = [lambda: jobs.get(timeout=0.005), lambda: jobs.claim(timeout_s=0.005).value]
        for expected, call in enumerate([*calls, lambda: 1 + jobs.put("x", timeout=0.005)]):
            servers.holding = True
            with ThreadPoolExecutor(1) as threads:
                asking = threads.submit(call)
                until(lambda: not servers._held.empty())
                time.sleep(0.02)
                servers.holding = False
                servers.release()
                assert asking.result(LONG_S) == expected

    @pytest.mark.parametrize("timeout", [None, 60])
    def test_a_put_waits_through_an_outage_with_one_command(
        self, store: kv.Client, queues: Queues, servers: WatchedServers, commands: list[bytes], timeout: float | None
    ) -> None:
        jobs = queues()
        jobs.put("first")
        servers.holding, store._calls.timeout_s = True, 0.01
        with ThreadPoolExecutor(1) as threads:
            putting = threads.submit(jobs.put, "a", timeout=timeout)
            until(lambda: not servers._held.empty())
            time.sleep(0.1)
            servers.holding, store._calls.timeout_s = False, LONG_S
            servers.release()
            assert putting.result(LONG_S)
        assert (jobs.qsize(), [command[0] for command in commands].count(Opcode.ENQUEUE)) == (2, 2)

    @pytest.mark.long
    def test_a_reservation_that_came_before_the_deadline_counts_without_its_notification(
        self, store: kv.Client, queues: Queues, servers: WatchedServers
    ) -> None:
        jobs = queues(1)
        servers.silence(0, 1, 2)
        with ThreadPoolExecutor(1) as threads:
            getting = threads.submit(jobs.get, timeout=0.5)
            until(lambda: getting.done() or jobs.state().consumers == 1)
            jobs.put("a")
            assert getting.result(LONG_S) == "a"
            jobs.put("b")
            putting = threads.submit(jobs.put, "c", timeout=0.5)
            until(lambda: putting.done() or jobs.state().producers == 1)
            assert jobs.get() == "b"
            assert putting.result(LONG_S)
        assert (jobs.get(), contender_count(store)) == ("c", 0)

    def test_a_call_that_gives_up_leaves_nothing(self, store: kv.Client, queues: Queues) -> None:
        jobs = queues(1)
        with pytest.raises(ray.util.queue.Empty) as empty:
            jobs.get(timeout=0.02)
        jobs.put("a")
        with pytest.raises(ray.util.queue.Full) as full:
            jobs.put("b", timeout=0.02)
        assert (contender_count(store), jobs.qsize(), jobs.maxsize) == (0, 1, 1)
        for raised, ours in ((empty.value, kv.Empty), (full.value, kv.Full)):
            copy = pickle.loads(pickle.dumps(raised))
            assert (type(copy), copy.outcome, isinstance(copy, ours)) == (type(raised), "not_done", True)


class TestWaiters:
    def test_consumers_are_served_in_order_and_an_item_wakes_one(self, queues: Queues, commands: list[bytes]) -> None:
        jobs, getting = queues(), []
        with ThreadPoolExecutor(8) as threads:
            for _ in range(8):
                getting.append(threads.submit(jobs.get, timeout=LONG_S))
                until(lambda: jobs.state().consumers == len(getting))
            for number, each in enumerate(getting):
                commands.clear()
                jobs.put(number)
                assert each.result(LONG_S) == number
                assert [command[0] for command in commands] == [Opcode.ENQUEUE, Opcode.CLAIM, Opcode.ACKNOWLEDGE]

    @pytest.mark.long
    def test_producers_are_served_in_order_and_send_their_item_twice(
        self, queues: Queues, commands: list[bytes]
    ) -> None:
        jobs, putting = queues(1), []
        jobs.put("first")
        with ThreadPoolExecutor(8) as threads:
            for number in range(8):
                putting.append(threads.submit(jobs.put, f"item {number}", timeout=LONG_S))
                until(lambda: jobs.state().producers == len(putting))
            assert [jobs.get(timeout=LONG_S) for _ in range(9)] == ["first", *(f"item {n}" for n in range(8))]
        assert sum(b"item 7" in command for command in commands) == 2

    @pytest.mark.long
    def test_a_waiter_whose_lease_is_ended_queues_again(self, store: kv.Client, queues: Queues, clocks: Clocks) -> None:
        jobs = queues()
        with ThreadPoolExecutor(1) as threads:
            getting = threads.submit(jobs.get, timeout=LONG_S)
            until(lambda: jobs.state().consumers == 1)
            store.end_lease(store.contenders()[0].lease_id)
            jobs.put("a")
            until(lambda: clocks.pass_time(0.5) or getting.done())
            assert getting.result() == "a"

    def test_cancelled_waiters_leave_the_wait_queue(self, store: kv.Client) -> None:
        async def main() -> None:
            empty, full = store.aio.queue("empty"), store.aio.queue("full", 1)
            await full.put("a")
            for steps in range(10):
                waiting = [asyncio.create_task(empty.get()), asyncio.create_task(full.put("b"))]
                await asyncio.sleep(0.0005 * steps**2)
                for each in waiting:
                    each.cancel()
                await asyncio.gather(*waiting, return_exceptions=True)

        asyncio.run(main())
        until(lambda: contender_count(store) == 0)
        assert store.queue("full").get_nowait_batch(1) == ["a"]

    def test_join_returns_when_nothing_is_unfinished(self, store: kv.Client, queues: Queues, clocks: Clocks) -> None:
        jobs = queues(tries=2)
        jobs.join(timeout_s=0)
        jobs.put("a")
        with ThreadPoolExecutor(1) as threads:
            joining = threads.submit(jobs.join)
            for _ in range(2):
                job = jobs.claim()
                with pytest.raises(kv.Timeout, match="1 items") as late:
                    jobs.join(timeout_s=0.01)
                assert (late.value.outcome, joining.done()) == ("not_done", False)
                fail(job)
                if jobs.state().delayed:
                    with pytest.raises(kv.Timeout):
                        jobs.join(timeout_s=0)
                pass_time(store, clocks, 1)
            joining.result(LONG_S)
        assert jobs.state().dead == 1


class TestSettings:
    def test_a_consumer_uses_the_producers_settings(self, queues: Queues) -> None:
        queues(2, tries=1).put("a")
        consumer = queues()
        fail(consumer.claim())
        assert (consumer.state().dead, consumer.maxsize, consumer.settings()) == (1, 2, {"maxsize": 2, "tries": 1})

    @pytest.mark.parametrize("call", ["put", "claim", "get", "qsize", "full", "join", "dead_letters"])
    def test_differing_settings_are_rejected(self, queues: Queues, call: str) -> None:
        queues(tries=1).put("a")
        with pytest.raises(kv.InvalidArgument, match="tries=1"):
            getattr(queues(5, tries=2), call)(*(["b"] if call == "put" else []))
        assert (queues().settings(), queues().qsize()) == ({"tries": 1}, 1)

    def test_a_change_holds_at_once_for_handles_in_use(self, queues: Queues) -> None:
        jobs = queues(1)
        jobs.put("a")
        with ThreadPoolExecutor(1) as threads:
            putting = threads.submit(jobs.put, "b", timeout=LONG_S)
            until(lambda: jobs.state().producers == 1)
            queues().configure(maxsize=2)
            assert putting.result(LONG_S)
        assert (jobs.maxsize, jobs.full()) == (2, True)

    def test_a_queue_is_listed_until_it_is_deleted(self, store: kv.Client, queues: Queues) -> None:
        jobs = queues()
        assert (jobs.claim(timeout_s=0), store.names()) == (None, [])
        jobs.put("a")
        jobs.get()
        assert [(named.kind, named.name) for named in store.names()] == [("queue", "jobs")]
        jobs.put("claimed", key="k")
        jobs.put("delayed", delay_s=60)
        job = jobs.claim()
        assert (jobs.delete(), jobs.delete(), store.names(), store.quota().state_bytes) == (True, False, [], 0)
        with pytest.raises(kv.ClaimLost):
            job.ack()


class TestBackoffAndDelays:
    @pytest.mark.long
    def test_a_handler_that_fails_for_two_seconds_loses_no_item(
        self, store: kv.Client, queues: Queues, clocks: Clocks
    ) -> None:
        jobs, done = queues(), []
        jobs.put_nowait_batch(range(20))
        for second in range(4):
            while (job := jobs.claim(timeout_s=0)) is not None:
                if second < 2:
                    fail(job)
                else:
                    work(job)
                    done.append((job.value, job.tries))
            pass_time(store, clocks, 1)
        assert (done, jobs.state().dead) == ([(number, 3) for number in range(20)], 0)

    def test_put_and_release_accept_a_delay(self, store: kv.Client, queues: Queues, clocks: Clocks) -> None:
        jobs = queues()
        jobs.put("a", delay_s=3)
        for delay_s in (3, 10):
            assert [(item.state, item.delay_s) for item in jobs.state().items] == [("delayed", delay_s)]
            pass_time(store, clocks, delay_s - 0.5)
            assert jobs.claim(timeout_s=0) is None
            pass_time(store, clocks, 0.5)
            jobs.claim(timeout_s=0).release(delay_s=10)

    def test_a_handler_that_hangs_loses_its_item_after_max_s(
        self, store: kv.Client, queues: Queues, clocks: Clocks
    ) -> None:
        clocks.store, jobs = store, queues(tries=1)
        jobs.put("a")
        job = jobs.claim(ttl_s=5, max_s=12)
        pass_time(store, clocks, 11.5)
        assert jobs.state().claimed == 1
        clocks.pass_time(0.5)
        until(lambda: jobs.state().dead == 1)
        assert (job.alive, jobs.dead_letters()[0].error) == (False, "the work took longer than max_s=12")
        with pytest.raises(kv.ClaimLost, match="max_s=12"):
            job.ack()

    def test_the_block_of_a_coroutine_is_cancelled_after_max_s(self, store: kv.Client, clocks: Clocks) -> None:
        async def hang() -> None:
            job = await store.aio.queue("jobs").claim(max_s=1)
            assert job is not None
            async with job:
                clocks.pass_time(1)
                await asyncio.Event().wait()

        store.queue("jobs").put("a")
        with pytest.raises(kv.ClaimLost, match="max_s=1"):
            asyncio.run(hang())
        until(lambda: store.queue("jobs").state().delayed == 1)

    @pytest.mark.parametrize(("is_begun", "dead"), [(False, 0), (True, 1)])
    def test_closing_a_client_uses_a_try_only_if_the_item_was_read(
        self, store: kv.Client, servers: WatchedServers, is_begun: bool, dead: int
    ) -> None:
        """A script that reads its item and raises must not get it forever."""
        store.queue("jobs", tries=1).put("a")
        with kv.Client("test", make_client=lambda: GroupClient("test", servers)) as worker:
            job = worker.queue("jobs").claim()
            assert job is not None
            assert not is_begun or job.value == "a"
        until(lambda: store.queue("jobs").state()[:3] == (1 - dead, 0, dead))

    @pytest.mark.parametrize(
        "full", [STORE_FULL.of(state_bytes=1, growth_bytes=1, state_bytes_max=1), kv.errors.LogFull("no room")]
    )
    def test_a_full_store_costs_the_pause_and_no_try(self, queues: Queues, full: Exception) -> None:
        jobs = queues(tries=1)
        jobs.put("a")
        fail(jobs.claim(), full)
        assert [(item.state, item.tries, item.delay_s) for item in jobs.state().items] == [("delayed", 0, 1)]


class TestDeadLetters:
    def test_dead_letters_keep_value_and_error_and_are_handled_singly(self, queues: Queues) -> None:
        jobs, values = queues(3, tries=1), ["x" * 100_000, "b", "c"]
        jobs.put_nowait_batch(values)
        fail(jobs.claim())
        jobs.claim().release(error="é" * 600 + "\udc80")
        jobs.claim().release(count_try=True)
        assert (jobs.empty(), jobs.full()) == (True, False)
        first, second, third = letters = jobs.dead_letters()
        assert [letter.value for letter in letters] == values
        assert (first.error, second.error) == ("ValueError: the service is down", "é" * 512)
        assert [letter.number for letter in jobs.dead_letters(start_after=first.number, limit=1)] == [second.number]
        assert (jobs.drop_dead(third.number), jobs.retry_dead(second.number), jobs.drop_dead(second.number)) == (
            1,
            1,
            0,
        )
        job = jobs.claim()
        assert (job.value, job.tries, job.number, jobs.state().dead) == ("b", 1, second.number, 1)

    def test_the_command_line_shows_and_handles_dead_letters(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def run(*words: str) -> str:
            return CliRunner().invoke(cli, ["queue", "jobs", *words], catch_exceptions=False).output

        monkeypatch.setattr(Common, "store", lambda _: contextlib.nullcontext(store))
        jobs = store.queue("jobs", tries=1)
        jobs.put_nowait_batch(["x" * 5000, "b"])
        fail(jobs.claim_many(2))
        first, second = (str(letter.number) for letter in jobs.dead_letters())
        assert run().count("ValueError: the service is down") == 2
        assert json.loads(run("--item", first))["value"] == "x" * 5000
        assert "Items: 1 waiting, 0 claimed, 0 delayed, 1 dead" in run("--retry-dead", "--item", second)
        assert "no dead letter" in run("--item", second)
        assert "only one of" in run("--retry-dead", "--drop-dead")
        assert ("Deleted queue" in run("--delete"), store.names()) == (True, [])

    def test_the_command_line_reports_a_missing_queue(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        def run(*words: str) -> tuple[int, str]:
            result = CliRunner().invoke(cli, ["queue", *words], catch_exceptions=False)
            return result.exit_code, result.output

        monkeypatch.setattr(Common, "store", lambda _: contextlib.nullcontext(store))
        jobs = store.queue("jobs", tries=1)
        jobs.put("dead", key="/home")
        fail(jobs.claim())
        jobs.put("waiting", key="/home")
        (letter,) = jobs.dead_letters()
        for option in ("--retry-dead", "--drop-dead"):
            code, output = run("jobs", option, "--item", "77")
            assert (code, "no dead letter 77" in output) == (1, True)
        code, output = run("jobs", "--retry-dead", "--item", str(letter.number))
        assert (code, "has the same key" in output) == (1, True)
        assert run("jobs")[1].count("/home") == 2
        assert "There is no queue 'job'" in run("job")[1]
        jobs.drop_dead(), jobs.clear()
        assert "There is no queue" not in run("jobs")[1]

    def test_dead_letters_survive_dump_and_load(
        self, store: kv.Client, servers: WatchedServers, tmp_path: Path
    ) -> None:
        jobs = store.queue("jobs", tries=1, backoff_s=(2, 3))
        jobs.put("dead", key="k")
        fail(jobs.claim())
        jobs.put("waiting", key="k")
        jobs.put("delayed", delay_s=60)
        jobs.configure(maxsize=1)
        store.rate_limiter("llm").configure(per_s=2.5)
        store.queue("empty").put_nowait_batch([])

        def content() -> tuple[object, ...]:
            return store.names(), [item[1:] for item in jobs.state().items], jobs.dead_letters()[0].error

        before, machine = content(), servers.group.machines[0]
        state = b"".join([*pack_fields(HOST_PART), *machine.snapshot()])
        saved_store = SavedStore(BackupReader(saved(tmp_path, settings_of(encode_settings(LIMITS)), state)))
        dump = "".join(dump_lines(saved_store)).encode()
        assert all(each.delete() for each in (jobs, store.queue("empty"), store.rate_limiter("llm")))
        lines = InputFile(io.BytesIO(dump), FileLayout(input_format=None), "in")
        put_all(store, lines, timeout_s=LONG_S, written=lambda _: None)
        assert content() == before


class TestBatches:
    @pytest.mark.long
    def test_a_thousand_items_take_two_commands(self, queues: Queues, commands: list[bytes]) -> None:
        jobs = queues()
        jobs.put_nowait_batch(range(1000))
        commands.clear()
        assert (jobs.get_nowait_batch(1000), len(commands)) == (list(range(1000)), 2)

    def test_one_of_two_competing_batch_gets_takes_all_items(self, queues: Queues) -> None:
        jobs = queues()
        jobs.put_nowait_batch(range(10))
        with ThreadPoolExecutor(2) as threads:
            taking = [threads.submit(jobs.get_nowait_batch, 10) for _ in range(2)]
        assert [each.result() for each in taking if not isinstance(each.exception(), kv.Empty)] == [list(range(10))]

    @pytest.mark.long
    def test_claim_many_takes_what_is_there_under_one_lease(
        self, store: kv.Client, queues: Queues, commands: list[bytes]
    ) -> None:
        jobs, values = queues(backoff_s=(0, 0)), [bytes([number]) * 1_000_000 for number in range(11)]
        for value in values:
            jobs.put(value)
        fail(jobs.claim_many(2))
        batch = jobs.claim_many(100)
        assert (batch.values, batch.tries[:3], contender_count(store)) == (values, [2, 2, 1], 1)
        commands.clear()
        work(batch)
        assert (len(commands), jobs.state().unfinished, jobs.claim_many(5, timeout_s=0)) == (1, 0, None)


def test_a_key_adds_nothing_while_its_item_is_unfinished(queues: Queues) -> None:
    jobs = queues(1)
    assert (jobs.put("a", key="doc-17"), jobs.put("b", block=False, key="doc-17")) == (True, False)
    job = jobs.claim()
    assert (job.key, jobs.put("c", block=False, key="doc-17")) == ("doc-17", False)
    job.ack()
    assert (jobs.put("d", key="doc-17"), jobs.get()) == (True, "d")


@pytest.mark.parametrize(("limit", "listed"), [(0, 0), (2, 2), (5_000, 1_000)])
def test_the_state_counts_all_items_and_lists_as_many_as_asked(queues: Queues, limit: int, listed: int) -> None:
    queues().put_nowait_batch(range(1_001))
    state = queues().state(limit=limit)
    assert (state.waiting, len(state.items), state.has_more) == (1_001, listed, True)


def test_bad_input_is_rejected_by_name_and_changes_nothing(queues: Queues, commands: list[bytes]) -> None:
    jobs = queues()
    jobs.put("a")
    job = jobs.claim()
    commands.clear()
    bad: list[tuple[str, Callable[[], object]]] = [
        ("delay_s", lambda: jobs.put("b", delay_s=-1)),
        ("delay_s", lambda: job.release(delay_s=float("nan"))),
        ("error", lambda: job.release(error=ValueError())),
        ("key", lambda: jobs.put("b", key="")),
        ("max_s", lambda: jobs.claim(max_s=0, ack=getattr(job, "real", job))),
        ("count", lambda: jobs.claim_many(0)),
        ("at most 10,000", lambda: jobs.claim_many(10_001)),
        ("backoff_s", lambda: queues(backoff_s=(2, 1))),
        ("number", lambda: jobs.drop_dead(0)),
        ("limit", lambda: jobs.dead_letters(limit=0)),
        ("limit", lambda: jobs.state(limit=-1)),
    ]
    for named, call in bad:
        with pytest.raises(kv.InvalidArgument, match=named):
            call()
    assert (commands, job.alive) == ([], True)
