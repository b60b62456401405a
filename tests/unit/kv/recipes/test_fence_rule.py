"""A lock fences every change that its holder makes, and no other: a matrix of ways to hold, to run and to write."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import inspect
import itertools
import math
import subprocess
import sys
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from types import FrameType
from typing import Any

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.kv import scopes
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.requests import UNFENCED
from raft_actors.kv.server import machine
from raft_actors.kv.testing import crash, memory_store
from tests.support.kv.waiters import LONG_S

type Steps = tuple[Callable[[], Any], Callable[[], Any], Callable[[], Any]]
"""Take the lock "x" and return its permit; write; give the lock up."""


@pytest.fixture
def store() -> Iterator[kv.Client]:
    with memory_store() as given:
        yield given
    assert not scopes._IN_GENERATORS, "a generator's frame is kept after its lock has ended"


@pytest.fixture
def sim() -> Iterator[Any]:
    with raft_actors.simulate(seed=1, members=1, time_limit_s=100) as given:
        yield given


def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(contextvars.Context().run, function, *arguments).result(LONG_S)


def revoke(store: kv.Client, permit: Any) -> None:
    """Ends the permit in the store, unknown to its holder."""
    assert store._calls.submit(store._requests.end_lease(permit.id)).result(LONG_S)


@contextlib.contextmanager
def wrapper(lock: Any) -> Iterator[Any]:
    with lock as held:
        yield held


@contextlib.asynccontextmanager
async def async_wrapper(lock: Any) -> AsyncIterator[Any]:
    async with lock as held:
        yield held


@contextlib.contextmanager
def acquired(lock: Any) -> Iterator[Any]:
    held = lock.acquire()
    try:
        yield held
    finally:
        lock.release()


def steps_of(hold: str, store: kv.Client, write: Callable[[], Any]) -> Steps:
    lock, stack = store.lock("x"), ExitStack()

    def stream(block: Any) -> Iterator[Any]:
        with block as held:
            yield held
            yield write()

    streamed = {"generator": lock, "wrapper in generator": wrapper(lock), "acquire in generator": acquired(lock)}
    if hold in streamed:
        step = partial(next, stream(streamed[hold]), None)
        return step, step, step
    if hold == "acquire":
        return lock.acquire, write, lock.release
    return partial(stack.enter_context, lock if hold == "exit stack" else wrapper(lock)), write, stack.close


def async_steps_of(hold: str, store: kv.AsyncClient, write: Callable[[], Any]) -> Steps:
    lock, stack = store.lock("x"), AsyncExitStack()

    async def stream(block: Any) -> AsyncIterator[Any]:
        async with block as held:
            yield held
            yield await write()

    if "generator" in hold:
        step = partial(anext, stream(lock if hold == "generator" else async_wrapper(store.election("x").lead())), None)
        return step, step, step
    if hold == "acquire":
        return lock.acquire, write, lock.release
    return partial(stack.enter_async_context, lock), write, stack.aclose


def put_in_transaction(store: kv.Client) -> None:
    with store.transaction() as t:
        t.put("k", 1)


def put_under_another_lock(store: kv.Client) -> None:
    with store.lock("another"):
        store.put("k", 1)


async def as_task(step: Callable[[], Any]) -> Any:
    return await asyncio.ensure_future(step())


RUNS: dict[str, Callable[[Callable[[], Any]], Any]] = {
    "in place": lambda step: step(),
    "in copied contexts": lambda step: contextvars.copy_context().run(step),
    "in new threads": in_thread,
}
WRITES: dict[str, Callable[[kv.Client], Any]] = {
    "put": lambda store: store.put("k", 1),
    "transaction": put_in_transaction,
    "child task": lambda store: asyncio.run(store.aio.put("k", 1)),
    "under another lock": put_under_another_lock,
}
ASYNC_RUNS: dict[str, Callable[[Callable[[], Any]], Any]] = {"in place": lambda step: step(), "in tasks": as_task}
ASYNC_WRITES: dict[str, Callable[[kv.Client], Any]] = {
    "put": lambda store: store.aio.put("k", 1),
    "submit": lambda store: asyncio.wrap_future(store.submit_put("k", 1)),
    "child task": lambda store: asyncio.create_task(store.aio.put("k", 1)),
    "to_thread": lambda store: asyncio.to_thread(store.put, "k", 1),
}


def expected(hold: str, run: str, write: str) -> str:
    """The table of the guide on locks: what becomes of a write after its lock was lost."""
    if run == "in place":
        return "rejected"
    if "generator" in hold:
        return "stored" if run == "in tasks" and write in ("child task", "to_thread") else "rejected"
    return "stored" if hold == "acquire" else "stored, with a warning"


def outcome(store: kv.Client, errors: list[BaseException], caplog: pytest.LogCaptureFixture) -> str:
    assert store.contains("k") != bool(errors), "a write is either stored, or raises"
    assert not store.lock("x").locked()
    return "rejected" if errors else "stored, with a warning" if "as fence=" in caplog.text else "stored"


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize(
    "hold", ["generator", "wrapper in generator", "acquire in generator", "acquire", "exit stack", "wrapper"]
)
def test_a_threads_write(store: kv.Client, hold: str, run: str, write: str, caplog: pytest.LogCaptureFixture) -> None:
    errors: list[BaseException] = []

    def attempt() -> None:
        try:
            WRITES[write](store)
        except kv.LeaseEnded as error:
            errors.append(error)

    for step in steps_of(hold, store, attempt):
        RUNS[run](step)
    assert (store.delete("k"), errors) == (True, []), "it works while the lock is held"

    take, work, end = (partial(RUNS[run], step) for step in steps_of(hold, store, attempt))
    revoke(store, take())
    work()
    in_thread(store.put, "bystander", 1)
    with suppress(kv.LeaseEnded):
        end()
    RUNS[run](partial(store.put, "after the release", 1))
    assert outcome(store, errors, caplog) == expected(hold, run, write)


@pytest.mark.parametrize("write", ASYNC_WRITES)
@pytest.mark.parametrize("run", ASYNC_RUNS)
@pytest.mark.parametrize("hold", ["generator", "election in generator", "acquire", "exit stack"])
def test_a_tasks_write(store: kv.Client, hold: str, run: str, write: str, caplog: pytest.LogCaptureFixture) -> None:
    errors: list[BaseException] = []

    async def attempt() -> None:
        try:
            await ASYNC_WRITES[write](store)
        except (kv.LeaseEnded, asyncio.CancelledError) as error:  # a loss also cancels the task that is in the block
            errors.append(error)

    async def main() -> None:
        for step in async_steps_of(hold, store.aio, attempt):
            await ASYNC_RUNS[run](step)
        assert (await store.aio.delete("k"), errors) == (True, []), "it works while the lock is held"

        before = contextvars.copy_context()
        take, work, end = (partial(ASYNC_RUNS[run], step) for step in async_steps_of(hold, store.aio, attempt))
        revoke(store, await take())
        await asyncio.create_task(store.aio.put("bystander", 1), context=before)
        await work()
        with suppress(kv.LeaseEnded):
            await end()
        await ASYNC_RUNS[run](partial(store.aio.put, "after the release", 1))

    asyncio.run(main())
    assert outcome(store, errors, caplog) == expected(hold, run, write)


# -- commands ---------------------------------------------------------------------------------------------------------

CHANGES: dict[str, Callable[[Any], Callable[..., Any]]] = {
    "put": lambda s: partial(s.put, "k", 1),
    "put with a TTL": lambda s: partial(s.put, "k", 1, ttl_s=60),
    "append": lambda s: partial(s.append, "k", "a"),
    "delete": lambda s: partial(s.delete, "old"),
    "delete_prefix": lambda s: partial(s.delete_prefix, "o"),
    "put_many": lambda s: partial(s.put_many, {"k": 1}),
    "commit": lambda s: partial(s.commit, then={"k": 1}),
    "transact": lambda s: partial(s.transact, lambda t: t.add(s.counter("n"))),
    "add": lambda s: s.counter("n").add,
    "set_quota": lambda s: partial(s.set_quota, 2**24),
    "queue put": lambda s: partial(s.queue("q").put, 4),
    "get": lambda s: s.queue("q").get,
    "get_async": lambda s: lambda **fence: asyncio.run(s.queue("q").get_async(**fence)),
    "get_nowait": lambda s: s.queue("q").get_nowait,
    "get_nowait_batch": lambda s: partial(s.queue("q").get_nowait_batch, 2),
    "claim": lambda s: s.queue("q").claim,
    "claim_many": lambda s: partial(s.queue("q").claim_many, 2),
    "clear": lambda s: s.queue("q").clear,
    "drop_dead": lambda s: s.queue("q").drop_dead,
    "retry_dead": lambda s: s.queue("q").retry_dead,
    "queue configure": lambda s: partial(s.queue("q").configure, maxsize=99),
    "queue delete": lambda s: s.queue("q").delete,
    "semaphore configure": lambda s: partial(s.semaphore("s").configure, permits=3),
    "semaphore delete": lambda s: s.semaphore("s").delete,
    "barrier configure": lambda s: partial(s.barrier("b").configure, parties=3),
    "barrier delete": lambda s: s.barrier("b").delete,
    "limiter configure": lambda s: partial(s.rate_limiter("r").configure, per_s=3),
    "limiter delete": lambda s: s.rate_limiter("r").delete,
}


@pytest.mark.parametrize("hold", [wrapper, acquired])
@pytest.mark.parametrize("name", CHANGES)
def test_every_change_is_fenced_unless_it_opts_out(store: kv.Client, name: str, hold: Any) -> None:
    def state() -> object:
        return store.scan(), store.queue("q").peek(), store.names(), store.quota().state_bytes_max

    store.put("old", 1)
    store.queue("q").put_nowait_batch([1, 2, 3])
    change, before = CHANGES[name](store), state()
    lost = store.lock("y").acquire()
    lost.release()
    with pytest.raises(kv.NotHeld):
        change(fence=kv.types.LeaseToken(store.group, lost.id))
    with suppress(kv.LeaseEnded), hold(store.lock("x")) as held:
        revoke(store, held)
        for _ in ("by the store", "by the client"):
            with pytest.raises(kv.LeaseEnded, match="pass fence=None") as raised:
                change()
            assert raised.value.outcome == "not_done"
        assert state() == before
        change(fence=None)
        before = None
    assert before is None, "fence=None has raised"


def test_every_command_is_either_tried_above_or_exempt(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    fenced, within_fence = set[int](), machine.KVMachine._within_fence

    def note(self: machine.KVMachine, command: bytes) -> bytes:
        fenced.add((inner := within_fence(self, command))[0])
        return inner

    monkeypatch.setattr(machine.KVMachine, "_within_fence", note)
    with store.lock("x"):
        for change in CHANGES.values():
            store.delete("k", fence=None)
            store.queue("q").put_nowait_batch([1, 2], fence=None)
            change(store)()
    commands = {opcode for opcode, (command, _) in machine._DISPATCH.items() if command is not machine._reject}
    only_in_old_logs = {opcode for opcode in commands if f"{opcode.name}_V2" in Opcode.__members__}
    of_no_call = {Opcode.SKIP, Opcode.CLOCK, Opcode.OVERDRAW, Opcode.FENCED, Opcode.FENCED_MANY}
    assert commands - only_in_old_logs - of_no_call - fenced == UNFENCED


def test_what_is_exempt_passes_a_lost_lock(store: kv.Client) -> None:
    store.queue("q").put_nowait_batch([1, 2])
    done, given_back = store.queue("q").claim(), store.queue("q").claim()
    revoke(store, store.lock("x").acquire())
    done.ack()
    given_back.release()
    store.lease().end()
    store.lock("y").acquire().release()
    store.barrier("b", parties=1).wait()
    store.rate_limiter("r", per_s=5).take()
    assert store.queue("new", maxsize=3).qsize() == 0, "a read that first compares its settings"
    assert (store.queue("q").qsize(), store.contains("k")) == (1, False)


def test_a_consumer_that_loses_its_lock_while_it_waits_leaves_the_job(sim: Any) -> None:
    store, other = sim.connect().aio, sim.connect().aio

    async def consume() -> None:
        await store.lock("x").acquire()
        with pytest.raises(kv.LeaseEnded):
            await store.queue("q").get()

    async def take_over() -> Any:
        await asyncio.sleep(1)
        await other.end_lease((await other.contenders("x"))[0].lease_id)
        await other.queue("q").put("job")
        return await other.queue("q").get(timeout=0.5)

    assert sim.gather(consume(), take_over()) == [None, "job"]


def test_a_rejected_claim_keeps_the_claim_that_it_would_acknowledge(store: kv.Client) -> None:
    store.queue("q").put_nowait_batch([1, 2])
    lost, job = store.queue("q").claim(), store.queue("q").claim()
    crash(lost)
    with pytest.raises(kv.ClaimLost):
        store.queue("q").claim(ack=job, fence=lost)
    revoke(store, store.lock("x").acquire())
    with pytest.raises(kv.LeaseEnded):
        store.queue("q").claim(ack=job)
    job.ack()


# -- acquire, and its bystanders --------------------------------------------------------------------------------------


class TestALostAcquire:
    def test_fences_all_clients_but_spares_writes_with_their_own_fence(self, store: kv.Client) -> None:
        lost, other = store.lock("x").acquire(), store.lock("y").acquire()
        revoke(store, lost)
        store.put("own fence", 1, fence=other)
        for client in (store, kv.connect()):
            with pytest.raises(kv.LeaseEnded, match=r"lock 'x' .* call release\(\) and acquire the lock again"):
                client.put("k", 1)
        assert "k" not in store
        lost.release()
        kv.connect().put("k", 1)

    def test_spares_other_stores_and_the_next_tests_store(self) -> None:
        with memory_store("jobs") as first, memory_store("other") as other:
            revoke(first, held := kv.connect("jobs").lock("x").acquire())
            held._held.mark_ended()  # as a renewal would
            held._held.mark_settled()
            other.put("k", 1)
        with memory_store("jobs") as second:
            second.put("k", 1)
        held.release()

    def test_outlives_its_dropped_client(self, store: kv.Client) -> None:
        def stall() -> None:
            revoke(store, held := kv.connect().lock("x").acquire())
            held._held.mark_ended()  # as a renewal would
            del held
            gc.collect()
            store.put("k", 1)

        with pytest.raises(kv.LeaseEnded):
            contextvars.copy_context().run(stall)

    @pytest.mark.parametrize("is_closed_by_holder", [True, False])
    def test_ends_with_its_client_unless_the_holder_works_on(self, store: kv.Client, is_closed_by_holder: bool) -> None:
        held = (client := kv.connect()).lock("x").acquire()
        client.close() if is_closed_by_holder else in_thread(client.close)
        with contextlib.nullcontext() if is_closed_by_holder else pytest.raises(kv.LeaseEnded):
            store.put("k", 1)
        held.release()
        store.put("k", 1)

    @pytest.mark.parametrize("end", [lambda held: in_thread(held.release), crash], ids=["another thread", "crash"])
    def test_ends_wherever_it_is_given_up(self, store: kv.Client, end: Any) -> None:
        revoke(store, held := store.lock("x").acquire())
        end(held)
        store.put("k", 1)
        assert not scopes.any_exist()

    @pytest.mark.parametrize("hold", [wrapper, acquired])
    def test_yields_to_the_same_lock_only_in_the_code_that_took_it_again(self, store: kv.Client, hold: Any) -> None:
        revoke(store, store.lock("x").acquire())
        stale = contextvars.copy_context()
        with hold(store.lock("x")):
            store.put("k", "successor")
            with pytest.raises(kv.LeaseEnded):
                stale.run(store.put, "k", "stale")

    def test_keeps_rejecting_although_its_permit_was_dropped(self, store: kv.Client) -> None:
        with kv.connect() as client:
            revoke(store, held := client.lock("x").acquire())
            held._held.mark_ended()  # as a renewal would
            del held
            gc.collect()
            with pytest.raises(kv.LeaseEnded):
                client.put("k", 1)

    def test_in_a_generator_ends_with_its_client(self, store: kv.Client) -> None:
        with kv.connect() as client:
            assert list(client.lock(name).acquire() for name in "x")  # noqa: C400 - the generator is the point
            assert scopes._IN_GENERATORS
        assert not scopes._IN_GENERATORS


def test_a_call_under_too_many_locks_says_what_to_do(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.kv.protocol.requests.CALL_KEYS_MAX", 2)
    permits = [store.lock(name).acquire() for name in "xyz"]
    with pytest.raises(kv.InvalidArgument, match=r"holds 3 locks.*as fence="):
        store.put("k", 1)
    store.put("k", 1, fence=permits[0])


def test_an_add_ons_view_is_unfenced_and_closes_with_its_client(store: kv.Client) -> None:
    with kv.connect() as client:
        view = client._for_add_on()
        revoke(store, client.lock("x").acquire())
        for change in CHANGES.values():
            view.delete("k")
            view.queue("q").put_nowait_batch([1, 2])
            change(view)()
        with pytest.raises(kv.LeaseEnded):
            client.put("k", 1)
    assert view._calls.is_closed


def test_overlapping_permits_keep_no_released_one_in_memory(store: kv.Client) -> None:
    held = store.lock("0").acquire()
    first = weakref.ref(held._held)
    for number in range(1, 10):
        held, earlier = store.lock(str(number)).acquire(), held
        earlier.release()
    gc.collect()
    assert first() is None


def test_a_dropped_generator_releases_its_lock_although_its_context_refers_to_it(store: kv.Client) -> None:
    variable = contextvars.ContextVar[Any]("request")

    def stream(request: list[Any]) -> Iterator[None]:
        variable.set(request)
        with store.lock("x"):
            yield

    request: list[Any] = []
    request.append(stream(request))
    contextvars.copy_context().run(next, request[0])
    del request
    gc.collect()
    with store.lock("x", timeout_s=5):
        pass


def test_a_generator_that_is_closed_in_an_event_loop_releases_its_lock(store: kv.Client) -> None:
    def stream() -> Any:
        with store.lock("x"):
            yield

    async def close() -> None:
        running.close()

    in_thread(next, running := stream())
    asyncio.run(close())
    with store.lock("x", timeout_s=5):
        pass


def test_a_generator_that_runs_an_event_loop_is_not_fenced_by_its_tasks(store: kv.Client) -> None:
    async def lose() -> Any:
        revoke(store, held := await store.aio.lock("x").acquire())
        return held

    def stream() -> Iterator[int]:
        asyncio.run(lose())
        yield store.put("k", 1)

    assert next(stream())


def test_no_thread_of_the_client_inherits_a_lock() -> None:
    program = """
import contextlib, queue, threading
from raft_actors import kv
from raft_actors.common.process import in_thread
from raft_actors.kv.testing import memory_store

def in_callback(function):
    results, caller = queue.Queue(), threading.current_thread()
    future = store._calls.shared.get().new_future()
    future.add_done_callback(lambda _: results.put(threading.current_thread() is not caller and function()))
    future.deliver(b"")
    return results.get(timeout=10)

with memory_store() as store, contextlib.suppress(kv.LeaseEnded), store.lock("x") as held:
    store.end_lease(held.id)
    print(bool(in_callback(lambda: store.put("k", 1))), bool(in_thread("ours", lambda: store.put("k", 1)).result()))
"""
    command = [sys.executable, "-X", "thread_inherit_context=1", "-c", program]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "True True\n"


class TestTheWarning:
    def test_comes_once_for_each_lock(self, store: kv.Client, caplog: pytest.LogCaptureFixture) -> None:
        for name in "xxy":
            with ExitStack() as stack:
                in_thread(stack.enter_context, store.lock(name))
        assert [record.args for record in caplog.records] == [("x",), ("y",)]

    def test_ends_if_its_advice_is_followed(self, store: kv.Client, caplog: pytest.LogCaptureFixture) -> None:
        with ExitStack() as stack:
            store.put("k", 1, fence=in_thread(stack.enter_context, store.lock("x")))
        assert not caplog.records

    def test_spares_a_task_that_has_inherited_the_block(self, store: kv.Client, caplog: Any) -> None:
        (stack := ExitStack()).enter_context(store.lock("x"))
        contextvars.copy_context().run(stack.close)
        assert not caplog.records


# -- cost -------------------------------------------------------------------------------------------------------------


async def streams(store: kv.AsyncClient, count: int) -> None:
    async def stream(name: str) -> AsyncIterator[Any]:
        async with store.lock(name):
            yield
            yield await store.put(name, 1)

    running = [stream(str(number)) for number in range(count)]
    for _ in range(3):
        await asyncio.gather(*(anext(each, None) for each in running))


async def blocks_and_bystanders(store: kv.AsyncClient, count: int) -> None:
    async def work(number: int) -> None:
        async with async_wrapper(store.lock(str(number))) if number % 2 else contextlib.nullcontext():
            await everyone.wait()
            await store.put(str(number), 1)

    everyone = asyncio.Barrier(count)
    await asyncio.gather(*map(work, range(count)))


async def collected_permits(store: kv.AsyncClient, count: int) -> None:
    permits = [await store.lock(str(number)).acquire() for number in range(count)]
    for held in permits:
        await store.put("k", 1, fence=held)
        await held.release()


@pytest.mark.parametrize("program", [streams, blocks_and_bystanders, collected_permits])
def test_the_cost_of_fences_is_linear_in_the_number_of_locks(store: kv.Client, program: Any) -> None:
    def steps_for(count: int) -> int:
        lines = itertools.count()

        def trace(frame: FrameType, event: str, argument: object) -> Any:
            if frame.f_code.co_filename not in files:
                return None
            next(lines)
            return trace

        earlier = sys.gettrace()
        sys.settrace(trace)
        try:
            asyncio.run(program(store.aio, count))
        finally:
            sys.settrace(earlier)
        return next(lines)

    files = {scopes.__file__, inspect.getfile(scopes.ByGenerator)}
    assert 0 < steps_for(100) < 12 * steps_for(10)


# -- transactions -----------------------------------------------------------------------------------------------------

BUFFERED: dict[str, Callable[[Any, Any], Any]] = {
    "put": lambda store, t: t.put("k", 1),
    "delete": lambda store, t: t.delete("old"),
    "add": lambda store, t: t.add(store.counter("n")),
    "enqueue": lambda store, t: t.enqueue(store.queue("q"), 2),
    "dequeue": lambda store, t: t.dequeue(store.queue("q"), key="a"),
}


class TestALockInsideATransaction:
    @pytest.mark.parametrize("hold", [wrapper, acquired])
    @pytest.mark.parametrize("write", BUFFERED.values(), ids=BUFFERED)
    def test_rejects_a_commit_after_its_release(self, store: kv.Client, write: Any, hold: Any) -> None:
        def locked(t: Any) -> None:
            with hold(store.lock("x")):
                write(store, t)

        store.put("old", 1)
        store.queue("q").put(1, key="a")
        with pytest.raises(kv.InvalidArgument, match="take the lock outside"), store.transaction() as t:
            locked(t)
        with pytest.raises(kv.InvalidArgument, match="take the lock outside"):
            store.transact(locked)
        assert (store.scan(), store.queue("q").qsize()) == ({"old": 1}, 1)
        with hold(store.lock("x")), store.transaction() as t:
            write(store, t)
        assert (store.scan(), store.queue("q").qsize()) != ({"old": 1}, 1)

    def test_does_so_in_a_coroutine_too(self, store: kv.Client) -> None:
        async def main() -> None:
            async with store.aio.transaction() as t, store.aio.lock("x"):
                t.put("k", 1)

        with pytest.raises(kv.InvalidArgument, match="take the lock outside"):
            asyncio.run(main())
        assert store.scan() == {}

    def test_may_cover_reads_or_a_transaction_without_a_fence(self, store: kv.Client) -> None:
        with store.transaction() as t:
            with store.lock("x"):
                t.get("a")
            t.put("a", 1)
        with store.transaction(fence=None) as t, store.lock("x"):
            t.put("b", 1)
        assert store.count() == 2

    def test_is_not_one_that_was_taken_before_it(self, store: kv.Client) -> None:
        siblings_permit = store.lock("x").acquire()
        with store.transaction() as t:
            t.put("k", 1)
            siblings_permit.release()
        assert store.get("k") == 1

    def test_a_lost_one_rejects_the_commit_although_it_was_released(self, store: kv.Client) -> None:
        permit = store.lock("x").acquire()

        def stale(t: Any) -> None:
            t.put("k", "stale")
            revoke(store, permit)
            permit.release()

        with pytest.raises(kv.LeaseEnded, match="nothing was written"):
            store.transact(stale)
        assert "k" not in store


# -- nested blocks ----------------------------------------------------------------------------------------------------


def nest(outer: Any, inner: Any) -> Iterator[None]:
    with outer:
        yield
        with inner:
            pass


def enter_twice(store: kv.Client) -> None:
    with ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(store.lock("x"))


NESTED: dict[str, Callable[[kv.Client], Any]] = {
    "locks": lambda s: list(nest(s.lock("x"), s.lock("x"))),
    "wrappers": lambda s: list(nest(wrapper(s.lock("x")), wrapper(s.lock("x")))),
    "a timeout": lambda s: list(nest(s.lock("x"), s.lock("x", timeout_s=60))),
    "semaphores of one": lambda s: list(nest(s.semaphore("x", permits=1), s.semaphore("x"))),
    "moved steps": lambda s: [contextvars.Context().run(next, g, None) for g in [nest(s.lock("x"), s.lock("x"))] * 2],
    "one exit stack": enter_twice,
    "acquire in a block": lambda s: list(nest(s.lock("x"), acquired(s.lock("x")))),
    "a semaphore's acquire in a block": lambda s: list(nest(s.lock("x"), acquired(s.semaphore("x", permits=1)))),
    "elections": lambda s: s.election("x").run(lambda _: s.election("x").run(print)),
    "a permit's block": lambda s: list(nest(s.lock("x").acquire(), s.lock("x", timeout_s=60))),
    "a tried permit's block": lambda s: list(nest(s.lock("x").try_acquire(), s.lock("x", timeout_s=60))),
    "a wrapped permit's block": lambda s: list(nest(wrapper(s.lock("x").acquire()), s.lock("x", timeout_s=60))),
    "acquire in a permit's block": lambda s: list(nest(s.lock("x").acquire(), acquired(s.lock("x")))),
}


class TestABlockOfTheSameLock:
    @pytest.mark.parametrize("program", NESTED.values(), ids=NESTED)
    def test_raises_at_once_if_it_is_nested(self, sim: Any, program: Any) -> None:
        store = sim.connect()
        with pytest.raises(kv.InvalidArgument, match="not reentrant"):
            program(store)
        assert sim.now_s < 5
        assert store.contenders() == []

    @pytest.mark.parametrize("is_permit", [False, True])
    def test_raises_in_a_coroutine_too(self, sim: Any, is_permit: bool) -> None:
        async def main(store: kv.AsyncClient) -> None:
            outer = await store.lock("x").acquire() if is_permit else async_wrapper(store.lock("x"))
            async with outer, store.lock("x", timeout_s=60):
                pass

        with pytest.raises(kv.InvalidArgument, match="not reentrant"):
            sim.gather(main(sim.connect().aio))

    def test_so_does_an_acquire_that_would_never_return(self, sim: Any) -> None:
        async def main(lock: Any) -> None:
            async with lock:
                assert not await lock.acquire(blocking=False)
                assert not await lock.acquire(timeout=1)
                for endless in {}, {"timeout": -1}, {"timeout_s": None}, {"timeout_s": math.inf}:
                    with pytest.raises(kv.InvalidArgument, match="not reentrant"):
                        await lock.acquire(**endless)

        sim.gather(main(sim.connect().aio.lock("x")))

    def test_waits_for_an_acquire_because_other_code_may_release_it(self, sim: Any) -> None:
        lock = sim.connect().aio.lock("x")

        async def release_soon() -> None:
            await asyncio.sleep(1)
            await lock.release()

        async def main() -> None:
            async with asyncio.TaskGroup() as group:
                await lock.acquire()
                group.create_task(release_soon())
                await lock.acquire()
                group.create_task(release_soon())
                async with lock as held:
                    assert held.alive

        sim.gather(main())

    def test_waits_if_other_code_can_end_the_first(self, sim: Any) -> None:
        store = sim.connect().aio

        async def hold(block: Any) -> None:
            async with block:
                await asyncio.sleep(1)

        async def stream() -> Any:
            async with store.lock("x"):
                yield

        async def main() -> None:
            async with asyncio.TaskGroup() as group:
                async with store.lock("x"):
                    group.create_task(hold(store.lock("x")))  # a child waits for its parent
                    await asyncio.sleep(1)
                for _ in range(2):  # a dispatcher waits for its earlier handler
                    stack = AsyncExitStack()
                    await stack.enter_async_context(async_wrapper(store.lock("x")))
                    group.create_task(hold(stack))
                await anext(running := stream())
                group.create_task(running.aclose())  # as asyncio does after a `break`
                await hold(store.lock("x"))

        sim.gather(main())


# -- a loss inside a generator ----------------------------------------------------------------------------------------


class TestALossInsideAGenerator:
    @staticmethod
    async def jobs(store: kv.AsyncClient, kind: str) -> Any:
        await store.queue("x").put(1)
        async with store.lock("x") if kind == "lock" else await store.queue("x").claim() as held:
            await store.end_lease(held.id)
            yield

    @pytest.mark.parametrize("kind", ["lock", "claim"])
    def test_is_logged_once_if_it_only_cancels_the_consumer(self, sim: Any, kind: str, caplog: Any) -> None:
        async def consume() -> None:
            async for _ in self.jobs(sim.connect().aio, kind):
                await asyncio.sleep(60)

        async def main() -> bool:
            async with asyncio.TaskGroup() as group:
                consumer = group.create_task(consume())
            is_cancelled = consumer.cancelled()
            del consumer
            gc.collect()
            await asyncio.sleep(1)
            return is_cancelled

        assert sim.gather(main()) == [True]
        [error] = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
        assert "'x' was lost" in error
        assert "aclosing" in error

    @pytest.mark.parametrize("kind", ["lock", "claim"])
    def test_is_raised_if_the_consumer_follows_that_advice(self, sim: Any, kind: str, caplog: Any) -> None:
        async def consume() -> None:
            with pytest.raises(kv.LeaseEnded):  # noqa: PT012
                async with contextlib.aclosing(self.jobs(sim.connect().aio, kind)) as jobs:
                    async for _ in jobs:
                        await asyncio.sleep(60)
            await asyncio.sleep(1)  # the cancellation was taken back

        sim.gather(consume())
        assert "was lost" not in caplog.text

    def test_is_logged_if_a_blocking_generator_is_closed(self, store: kv.Client, caplog: Any) -> None:
        def stream() -> Any:
            with store.lock("x") as held:
                yield held

        revoke(store, next(running := stream()))
        running.close()
        assert "'x' was lost" in caplog.text
