"""Generator methods of a durable actor: when an item may leave, and what a repeat gets.

The tests run without Ray, as those of test_concurrency.py do. Most run for a sync and for an async generator.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from typing import Any, TypeAlias
from unittest import mock

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import streams
from raft_actors.addons.durable_actors.process.ray_process import RayProcess, StreamFailed
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    Gate,
    PlayedProcess,
    answer_lost,
    begin,
    call,
    die,
    down,
    full,
    live,
    on_a_loop,
    settle,
)
from tests.support.kv.waiters import until

pytestmark = pytest.mark.usefixtures("rig")

Body: TypeAlias = Callable[[Any], Generator[Any, Any, Any]]
Opener: TypeAlias = Callable[["Feed", Body], Generator[Any, Any, Any]]


@kv.durable(keep_calls=2)
class Feed:
    def __init__(self) -> None:
        self.log: list[Any] = []
        self.slots = asyncio.Semaphore(1)

    def items(self, body: Body) -> Generator[Any, Any, Any]:
        return (yield from body(self))

    async def async_items(self, body: Body) -> AsyncGenerator[Any, Any]:
        async with self.slots:
            with contextlib.closing(self.items(body)) as items:
                for item in items:
                    await asyncio.sleep(0)
                    yield item

    def run(self, body: Callable[[Any], Any]) -> Any:
        return body(self)

    async def add(self) -> None:
        self.log.append("added")


class Inheriting(Feed):
    async def async_items(self, body: Body) -> AsyncGenerator[Any, Any]:
        async with contextlib.aclosing(super().async_items(body)) as items:
            async for item in items:
                yield item


def marked(mark: Any) -> type[Feed]:
    class Marked(Feed):
        @mark
        def items(self, body: Body) -> Generator[Any, Any, Any]:
            return (yield from body(self))

        @mark
        async def async_items(self, body: Body) -> AsyncGenerator[Any, Any]:
            with contextlib.closing(body(self)) as items:
                for item in items:
                    await asyncio.sleep(0)
                    yield item

    return Marked


def changing(self: Any) -> Generator[Any, Any]:
    try:
        for number in range(5):
            self.log.append(number)
            yield self.log
    finally:
        self.log.append("closed")


def reading(self: Any) -> Generator[int, Any]:
    for _ in range(100):
        yield len(self.log)


def saved() -> Any:
    return kv.read_durable(kv.connect(), "it")["log"]


@pytest.fixture(autouse=True)
def _one_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "OWNER_CHECK_EVERY_S", math.inf)


@pytest.fixture(params=["sync", "async"])
def stream(request: pytest.FixtureRequest, rig: DurableRig) -> Iterator[Opener]:
    """Opens a stream, always under the same task id."""

    def sync_items(feed: Feed, body: Body) -> Generator[Any, Any]:
        with contextlib.closing(feed.items(body)) as items:
            yield from iter(lambda: call("stream", next, items), None)

    def async_items(feed: Feed, body: Body) -> Generator[Any, Any]:
        items = feed.async_items(body)
        try:
            yield from iter(lambda: call("stream", loop.run_until_complete, anext(items, None)), None)
        finally:
            loop.run_until_complete(items.aclose())

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        yield sync_items if request.param == "sync" else async_items


def assert_retry_is_interrupted(retry: Iterator[Any]) -> None:
    """The error must fail Ray's whole task, because Ray drops the first results of a retry."""
    with (
        mock.patch.object(PlayedProcess, "failed_stream", RayProcess.failed_stream),
        pytest.raises(StreamFailed) as failed,
    ):
        next(retry)
    assert isinstance(failed.value.args[0], kv.Interrupted)


def crash(rig: DurableRig, feed: Feed, items: Generator[Any, Any, Any]) -> None:
    rig.crash(feed)
    with contextlib.suppress(Exited):
        items.close()


@pytest.mark.parametrize("cls", [Feed, Inheriting])
def test_an_item_is_a_copy_of_committed_state(
    stream: Opener, cls: type[Feed], caplog: pytest.LogCaptureFixture
) -> None:
    pairs = [(item, saved()) for item in stream(cls(), changing)]
    assert pairs == [(list(range(n)),) * 2 for n in range(1, 6)]
    assert_retry_is_interrupted(stream(cls(), changing))
    assert saved() == [0, 1, 2, 3, 4, "closed"]
    assert not caplog.text


def test_a_crash_after_an_item_interrupts_a_stream_that_has_changed_nothing(rig: DurableRig, stream: Opener) -> None:
    items = stream(feed := Feed(), reading)
    next(items)
    crash(rig, feed, items)
    assert_retry_is_interrupted(stream(Feed(), reading))
    with pytest.raises(kv.Interrupted, match=r"mark it with @kv\.resumable"):
        next(stream(Feed(), reading))


@pytest.mark.parametrize("ending", ["exhausted", "left", "raised"])
def test_a_stream_that_changes_nothing_takes_two_commits_and_is_forgotten(
    rig: DurableRig, stream: Opener, ending: str
) -> None:
    def body(self: Any) -> Generator[int, Any]:
        yield from reading(self)
        if ending == "raised":
            raise KeyError

    items = stream(feed := Inheriting(), body)
    rig.sent.clear()
    assert (next(items), rig.write_count) == (0, 1)
    with pytest.raises(KeyError) if ending == "raised" else contextlib.nullcontext():
        items.close() if ending == "left" else list(items)
    assert (len(rig.sent), rig.write_count) == (2, 2)
    for number in range(4):
        call(str(number), feed.run, lambda self: self.log.append(0))
    assert "stream" not in live(feed).committer._remembered._endings


def test_streams_do_not_push_out_the_ids_of_a_once_method() -> None:
    class Shop(Feed):
        @kv.once(by="order")
        def pay(self, order: str) -> None:
            self.log.append(order)

    (shop := Shop()).pay("first")
    for number in range(5):
        call(str(number), list, shop.items(reading))
    shop.pay("first")
    Shop().pay("first")
    assert saved() == ["first"]


def test_a_stream_that_has_sent_no_item_runs_again(rig: DurableRig, stream: Opener) -> None:
    feed = Feed()
    rig.sent.clear()
    assert (list(stream(feed, lambda _: (x for x in ()))), rig.write_count) == ([], 0)

    def dying(self: Any) -> Generator[int, Any]:
        self.log.append("not committed")
        yield die(list)  # type: ignore[func-returns-value]

    with pytest.raises(Exited):
        next(stream(feed, dying))
    assert list(stream(Feed(), changing))[-1] == [0, 1, 2, 3, 4]


@pytest.mark.usefixtures("as_on_ray")
@pytest.mark.parametrize("event", ["deletion", "copy", "nothing"])
def test_a_retry_is_interrupted_if_a_deletion_or_a_copy_may_have_removed_its_record(
    rig: DurableRig, store: kv.Client, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    feed = Feed()
    kv.admin.copy_durable(store, "it", "backup")
    call("stream", next, items := feed.items(reading))
    if event == "deletion":
        kv.delete_durable(store, "it")
    elif event == "copy":
        kv.admin.copy_durable(store, "backup", "it")
    crash(rig, feed, items)
    feed = Feed()
    with pytest.raises(kv.Interrupted):
        call("stream", next, feed.items(reading))
    if event == "nothing":
        assert call("a retry that has sent nothing", list, feed.items(reading)) == [0] * 100
    monkeypatch.setattr(PlayedProcess, "is_retry", lambda _: False)
    assert call("new", list, feed.items(reading)) == [0] * 100


def test_the_error_of_a_first_run_is_raised_as_in_the_plain_class(
    stream: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PlayedProcess, "failed_stream", RayProcess.failed_stream)
    with pytest.raises(ZeroDivisionError):
        list(stream(Feed(), lambda _: (1 / x for x in (1, 0))))


@pytest.mark.parametrize("mark", [kv.resumable, kv.stale])
def test_a_marked_stream_takes_no_commit_and_runs_again_until_it_changes_something(
    rig: DurableRig, stream: Opener, mark: Any
) -> None:
    cls = marked(mark)
    for _ in range(2):
        feed = cls()
        rig.sent.clear()
        assert list(stream(feed, reading)) == [0] * 100
        assert (len(rig.sent), rig.write_count) == (mark is kv.resumable, 0)
    items = stream(feed, changing)
    next(items)
    crash(rig, feed, items)
    assert_retry_is_interrupted(stream(cls(), changing))
    assert saved() == [0]


def test_the_error_of_a_resumable_stream_fails_the_whole_task(stream: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PlayedProcess, "failed_stream", RayProcess.failed_stream)
    with pytest.raises(StreamFailed) as failed:
        list(stream(marked(kv.resumable)(), lambda _: (1 / x for x in (1, 0))))
    assert isinstance(failed.value.__cause__, ZeroDivisionError)


@pytest.mark.parametrize("fault", [full, answer_lost])
def test_a_full_store_or_a_lost_answer_lets_a_stream_begin_and_keeps_its_id(
    rig: DurableRig, stream: Opener, fault: Any
) -> None:
    items = stream(feed := Feed(), reading)
    rig.writes.append(fault)
    assert next(items) == 0
    crash(rig, feed, items)
    assert_retry_is_interrupted(stream(Feed(), reading))


def test_an_outage_fails_a_stream_before_its_first_item_or_at_its_end(rig: DurableRig, stream: Opener) -> None:
    feed = Feed()
    rig.writes.append(down)
    with pytest.raises(kv.NoQuorum) as raised:
        next(stream(feed, reading))
    assert raised.value.outcome == "not_done"
    items = stream(feed, reading)
    next(items)
    rig.writes.append(down)
    with pytest.raises(kv.Interrupted, match="the store is down"):
        list(items)


def test_an_open_stream_is_never_forgotten(rig: DurableRig, stream: Opener) -> None:
    items = stream(feed := Feed(), reading)
    next(items)
    for number in range(5):  # the stream's record expires, and is renewed
        call(str(number), feed.run, lambda self: self.log.append(0))
    rig.writes.append(full)
    call("in the fallback key", feed.run, lambda self: self.log.clear())
    crash(rig, feed, items)
    feed = Feed()
    assert "stream" in live(feed).committer._remembered._endings
    assert_retry_is_interrupted(stream(feed, reading))


@pytest.mark.parametrize("fault", [full, down])
def test_the_item_of_a_failed_commit_does_not_leave(rig: DurableRig, stream: Opener, fault: Any) -> None:
    items = stream(feed := Feed(), changing)
    assert next(items) == [0]
    rig.writes.append(fault)
    with pytest.raises(kv.Interrupted):
        next(items)
    assert feed.run(lambda self: self.log) == [0]


@kv.durable(write_behind_s=60)
class WritingBehind(Feed):
    pass


@pytest.mark.parametrize("cls", [Feed, WritingBehind, marked(kv.resumable)])
@pytest.mark.parametrize("last_items", [[], ["answer"]])
def test_a_rejected_stream_without_a_committed_change_raises_store_full(
    store: kv.Client, stream: Opener, cls: type[Feed], last_items: list[str]
) -> None:
    def answer(self: Any) -> Generator[str, Any]:
        yield "token"
        self.log.append("turn" * 100)
        yield from last_items

    items = stream(feed := cls(), answer)
    store.set_quota(1)
    assert next(items) == "token"
    with pytest.raises(kv.StoreFull, match="raise the quota") as raised:
        next(items)
    assert (raised.value.outcome, saved()) == ("not_done", [])

    store.set_quota(2**30)
    if cls in (Feed, WritingBehind):
        assert_retry_is_interrupted(stream(feed, answer))  # Ray would splice the items of two runs
    assert list(feed.items(answer)) == ["token", *last_items]
    assert saved() == ["turn" * 100]


@pytest.mark.parametrize("cls", [Feed, WritingBehind, marked(kv.resumable)])
@pytest.mark.parametrize("items_before", [0, 1])
@pytest.mark.parametrize("change", [lambda self: self.log.append(0), lambda self: kv.send(self.add, delay_s=60)])
def test_a_rejected_stream_with_a_committed_change_is_interrupted(
    store: kv.Client, stream: Opener, cls: type[Feed], items_before: int, change: Callable[[Any], None]
) -> None:
    def answer(self: Any) -> Generator[str, Any]:
        yield from ["token"] * items_before
        change(self)
        yield "changed"
        self.log.append("turn" * 100)

    items = stream(cls(), answer)
    assert "changed" in items
    store.set_quota(1)
    with pytest.raises(kv.Interrupted, match="raise the quota") as raised:
        next(items)
    assert "resumable" not in str(raised.value)


@pytest.mark.parametrize(("cls", "error"), [(Feed, kv.Interrupted), (marked(kv.resumable), kv.Conflict)])
def test_a_stream_does_not_start_over_in_the_same_process(stream: Opener, cls: type[Feed], error: Any) -> None:
    items = stream(feed := cls(), reading)
    next(items)
    with pytest.raises(kv.errors.TypeMismatch):
        feed.run(lambda self: self.log.append(x for x in ()))
    with pytest.raises(error):
        next(items)


def test_the_stream_of_a_replaced_actor_ends(rig: DurableRig, stream: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "OWNER_CHECK_EVERY_S", 0)
    items = stream(feed := Feed(), reading)
    next(items)
    rig.actor = 2
    Feed()
    with pytest.raises(kv.Interrupted):
        next(items)
    with pytest.raises(kv.errors.ActorReplaced):
        next(stream(feed, reading))


def test_a_consumer_that_leaves_ends_the_call(stream: Opener) -> None:
    items = stream(Inheriting(), changing)
    next(items)
    items.close()
    assert saved() == [0, "closed"]


def test_the_garbage_collector_may_close_a_stream_inside_another_call() -> None:
    feed = Feed()
    cycle: list[Any] = [feed.items(changing)]
    cycle.append(cycle)
    next(cycle[0])
    holder = [cycle]
    del cycle
    feed.run(lambda _: (holder.clear(), gc.collect()))  # type: ignore[func-returns-value]
    until(lambda: saved() == [0, "closed"])


def test_values_and_exceptions_reach_the_generator() -> None:
    def echo(self: Any) -> Generator[None, Any, str]:
        with contextlib.suppress(KeyError):
            while True:
                self.log.append((yield))
        return "ended"

    items = Feed().items(echo)
    next(items)
    items.send("sent")
    assert saved() == ["sent"]
    with pytest.raises(StopIteration, match="ended"):
        items.throw(KeyError())


def test_a_yield_must_follow_its_block(stream: Opener) -> None:
    def body(self: Any) -> Generator[str, Any]:
        with kv.atomic(self):
            self.log.append(1)
        yield "after"
        with kv.atomic(self):
            yield "inside"

    items = stream(Feed(), body)
    assert next(items) == "after"
    with pytest.raises(kv.errors.DurableActorError, match="move the `yield` after the block"):
        next(items)


def test_a_nested_generator_is_part_of_its_call_and_cannot_be_returned(rig: DurableRig) -> None:
    feed = Feed()
    rig.sent.clear()
    feed.run(lambda self: list(self.items(changing)))
    assert rig.write_count == 1
    with pytest.raises(kv.InvalidArgument, match="`yield` the items instead"):
        feed.run(changing)


@on_a_loop
async def test_an_item_waits_for_the_commit_of_another_call(rig: DurableRig) -> None:
    feed, gate = Feed(), Gate()
    async with contextlib.aclosing(feed.async_items(reading)) as items:
        assert await anext(items) == 0
        rig.writes.append(gate)
        adding = begin("a", feed.add)
        await gate.reached()
        item = asyncio.ensure_future(anext(items))
        await settle()
        assert not item.done()
        gate.open()
        assert (await item, await adding) == (1, None)


@on_a_loop
async def test_a_cancellation_during_a_commit_runs_the_finally_block(rig: DurableRig) -> None:
    items = Feed().async_items(changing)
    rig.writes.append(gate := Gate())
    item = asyncio.ensure_future(anext(items))
    await gate.reached()
    item.cancel()
    gate.open()
    with pytest.raises(asyncio.CancelledError):
        await item
    assert await asyncio.to_thread(saved) == [0, "closed"]


@on_a_loop
async def test_a_cancellation_before_the_first_item_closes_the_record(rig: DurableRig) -> None:
    items = (feed := Feed()).async_items(reading)
    rig.writes.append(gate := Gate())
    item = begin("stream", anext, items)
    await gate.reached()
    item.cancel()
    gate.open()
    with pytest.raises(asyncio.CancelledError):
        await item
    recorded, is_committed = live(feed).find("stream")
    assert (recorded and recorded.kind, is_committed) == ("raised", True)


def test_a_change_inside_an_entry_that_was_read_earlier_is_committed_before_the_next_item(stream: Opener) -> None:
    def answer(self: Any) -> Generator[int, Any]:
        tokens = self.log["turn"]["tokens"]
        for number in range(10):
            tokens.append(number)
            yield number

    (feed := Feed()).run(lambda self: setattr(self, "log", kv.Table({"turn": {"tokens": []}})))
    for number in stream(feed, answer):
        assert saved()["turn"]["tokens"][-1] == number
