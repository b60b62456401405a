"""`Entities.map`, with the hosts in memory."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import math
import pickle
import random
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from ray.exceptions import PendingCallsLimitExceeded

from raft_actors import kv
from raft_actors.addons.durable_actors.commit.committer import Committer
from raft_actors.addons.durable_actors.entities.caller import map_sender
from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope
from raft_actors.addons.durable_actors.entities.host import row_group
from raft_actors.addons.durable_actors.entities.host.host import Host
from raft_actors.addons.durable_actors.errors import MapFailed
from raft_actors.addons.durable_actors.scheduling.waiting import submit_once
from raft_actors.addons.durable_actors.store import EncodedCommit
from raft_actors.kv.testing import ManualClock
from tests.support.kv.waiters import LONG_S, until

QUOTA_BYTES = 2**20
EVENTS: dict[str, threading.Event] = {}
"""The line "wait" sets "reached", and waits for "gate"."""


@pytest.fixture(autouse=True)
def pieces(kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[dict[str, int]]]:
    """For each Ray call that a host has received: the number of rows of each entity."""
    received: list[dict[str, int]] = []
    serve = Host.map

    async def note_and_serve(host: Host, envelopes: list[CallEnvelope]) -> Any:
        received.append({each.entity_id: len(each.rows) for each in envelopes})
        return await serve(host, envelopes)

    monkeypatch.setattr(Host, "map", note_and_serve)
    monkeypatch.setattr(row_group, "RUN_S_MAX", math.inf)  # or a busy machine would decide which rows share a commit
    EVENTS.update(gate=threading.Event(), reached=threading.Event())
    yield received
    EVENTS["gate"].set()


class NeedsTwo(Exception):
    """Can be pickled, but not unpickled."""

    def __init__(self, first: int, second: int) -> None:
        super().__init__(first + second)


class NoSuchPage(Exception):
    """Python's unpickling would format the message a second time."""

    def __init__(self, page: int) -> None:
        super().__init__(f"no page {page}")
        self.page = page


def wait_at_gate() -> None:
    EVENTS["reached"].set()
    EVENTS["gate"].wait(LONG_S)


@kv.durable
class Diary:
    def __init__(self, name: str) -> None:
        if name == "broken":
            raise ValueError("no such user")
        self.name = name
        self.lines: list[Any] = []

    def write(self, line: str) -> Any:
        if line == "wait":
            wait_at_gate()
        return self._write(line)

    def _write(self, line: str) -> Any:
        if line == "not first" and not self.lines:
            raise LookupError("no change")
        self.lines.append(line)
        if line == "raise":
            raise KeyError(self.lines)
        if line == "raise not_done":
            raise kv.NoQuorum("of another store", outcome="not_done")
        if line == "odd error":
            raise NeedsTwo(1, 2)
        if line == "formatted error":
            raise NoSuchPage(7)
        if line == "cancel":
            raise asyncio.CancelledError
        if line == "unsaveable":
            self.lines.append(each for each in "ab")
            return None
        if line == "bad message":
            kv.send(self.write, "later", delay_s=math.nan)
        if line == "leave":
            kv.entities(type(self), "diaries").delete(self.name)
        return threading.Lock() if line == "odd result" else self.lines

    def read(self) -> list[Any]:
        return self.lines

    def echo(self, value: Any) -> Any:
        return value

    def write_and_echo(self, line: Any) -> Any:
        self.write(line)
        return line

    def pop_from(self, values: list[int]) -> int:
        return values.pop()

    def remind(self) -> None:
        kv.send(self.read, delay_s=1000)

    def each(self) -> Iterator[Any]:
        yield from self.lines

    def notify(self, names: list[str]) -> Any:
        return kv.entities(type(self), "diaries").map("write", names, [self.name] * len(names))

    @kv.once(by="number")
    def write_once(self, number: int, line: str) -> Any:
        return self._write(line)

    @kv.resumable
    def write_in_steps(self, line: str) -> None:
        with kv.atomic(self):
            if self.lines[-1:] != [line]:
                self.lines.append(line)
        if line == "wait":
            wait_at_gate()


class AsyncDiary(Diary):
    async def write(self, line: str) -> Any:
        if line == "wait":
            await asyncio.to_thread(wait_at_gate)
        await asyncio.sleep(0)
        return self._write(line)

    async def write_and_echo(self, line: Any) -> Any:
        await self.write(line)
        return line

    async def notify(self, names: list[str]) -> Any:
        return await kv.entities(type(self), "diaries").aio.map("write", names, [self.name] * len(names))

    @kv.once(by="number")
    async def write_once(self, number: int, line: str) -> Any:
        return await self.write(line)


both_kinds = pytest.mark.parametrize("cls", [Diary, AsyncDiary])


def start(cls: type = Diary, hosts: int = 1, **settings: Any) -> kv.types.Entities:
    return kv.entities(cls, "diaries", hosts=hosts, **settings)


def lines_of(diaries: kv.types.Entities, name: str = "ann") -> Any:
    return diaries[name].read.remote().result(LONG_S)


def failure_of(diaries: kv.types.Entities, ids: list[str], lines: list[Any]) -> MapFailed:
    with pytest.raises(MapFailed) as raised:
        diaries.map("write", ids, lines, timeout_s=LONG_S)
    return raised.value


def map_until_gate(diaries: kv.types.Entities, ids: list[str], lines: list[Any], method: str = "write") -> Future[Any]:
    mapping = submit_once(lambda: diaries.map(method, ids, lines, return_exceptions=True, timeout_s=LONG_S))
    assert EVENTS["reached"].wait(LONG_S)
    return mapping


def the_host(diaries: Any) -> Any:
    [actor] = diaries._route.actors.values()
    return actor


# -- rows and results -------------------------------------------------------------------------------------------------


@both_kinds
def test_each_result_is_captured_before_the_next_row_and_returned_in_order(cls: type) -> None:
    diaries = start(cls, hosts=2)
    assert diaries.map("write", ["ann", "bob", "ann"], ["a", "b", "c"]) == [["a"], ["b"], ["a", "c"]]
    assert asyncio.run(diaries.aio.map("read", ("bob", "ann"))) == [["b"], ["a", "c"]]
    assert diaries.map("write", [], []) == []
    assert diaries.map("pop_from", ["ann"] * 2, [[1, 2]] * 2) == [2, 2]
    assert diaries.map("notify", ["ann"], [["bob", "cy"]]) == [[["b", "ann"], ["ann"]]]


@pytest.mark.parametrize(
    ("column", "values"),
    [
        (range(2), [0, 1]),
        (np.array([1, 2], dtype="int8"), [1, 2]),
        (pd.Series([1.5, 2.5], index=[1, 0]), [1.5, 2.5]),
        (pd.Series([1, None], dtype="Int64"), [1, pd.NA]),
        (pd.Series([1, 0], dtype="Sparse[int8]"), [1, 0]),
        (pd.Series(["a", "b"], dtype="category"), ["a", "b"]),
        (pd.to_datetime(["2020", "2021"]), [pd.Timestamp("2020"), pd.Timestamp("2021")]),
        (np.array([1, 2], dtype="datetime64[ns]"), [np.datetime64(1, "ns"), np.datetime64(2, "ns")]),
        (np.eye(2), [np.array([1.0, 0.0]), np.array([0.0, 1.0])]),
    ],
)
def test_a_column_gives_its_values_by_position(column: Any, values: list[Any]) -> None:
    assert repr(start().map("echo", np.array(["ann", "bob"]), column)) == repr(values)


def test_a_bad_call_raises_before_anything_is_sent(pieces: list[Any]) -> None:
    diaries = start()
    cases: list[tuple[Any, ...]] = [
        ("one value for each id", "write", ["ann", "bob"], ["a"]),
        ("row 5000 of this map is a number", "read", ["ann"] * 5000 + [7]),
        ("row 1 of this map is missing", "read", pd.Series(["ann", None])),
        ("row 1 of this map is missing", "read", pd.Series([7, None], dtype="Int64")),
        ("row 1 of this map is missing", "read", pa.chunked_array([[7, None]])),
        ("row 1 of this map is missing", "read", ["ann", ""]),
        ("row 1 of this map is an invalid str", "read", ["ann", "a" * 201]),
        ("row 0 of this map is an invalid bytes", "read", [b"ann"]),
        ("missing a required argument: 'line'", "write", ["ann"]),
        ("missing a required argument: 'line'", "write_once", ["ann"], [1]),
        ("too many positional arguments", "write", ["ann"], ["a"], ["b"]),
        ("has no method", "missing", []),
        ("is a generator", "each", ["ann"]),
        ("public method", "_write", ["ann"], ["a"]),
        ("public method", Diary.read, ["ann"]),
        ("is no column", "read", "ann"),
        ("is no column", "read", {"ann"}),
        ("is no column", "write", ["ann"], np.int64(5)),
        ("is no column", "read", pd.DataFrame({"user": ["ann"]})),
        ("ObjectRef", "write", ["ann"], [diaries["bob"].read.remote()]),
    ]
    for message, *arguments in cases:
        with pytest.raises(kv.errors.InvalidArgument, match=message):
            diaries.map(*arguments)
        with pytest.raises(kv.errors.InvalidArgument, match=message):
            asyncio.run(diaries.aio.map(*arguments))
    assert not pieces


def test_the_advice_for_the_ids_of_a_real_table_works() -> None:
    diaries = start()
    text = "user,line\n4711,a\n,b\n4712,c\n"

    def advice_for(ids: Any) -> str:
        with pytest.raises(kv.errors.InvalidArgument) as raised:
            diaries.map("read", ids)
        assert "4711" not in str(raised.value)
        return str(raised.value)

    frame = pd.read_csv(io.StringIO(text))
    assert "row 1 of this map is missing, so nothing was done: leave out the rows" in advice_for(frame.user)
    assert 'dtype={"user": str}' in advice_for(frame.dropna().user)
    frame = pd.read_csv(io.StringIO(text), dtype={"user": str}).dropna()
    assert diaries.map("write", frame.user, frame.line) == [["a"], ["c"]]
    for ids in (pa.chunked_array([[4711, 4712]]), np.array([4711, 4712]), pd.Series([4711, 4712])):
        assert "[str(each) for each in ids]" in advice_for(ids)
        assert diaries.map("read", [str(each) for each in ids]) == [["a"], ["c"]]


def test_columns_are_checked_against_the_deployed_method_as_it_is_called() -> None:
    def with_line(method: Any) -> Any:
        return functools.wraps(method)(lambda self: method(self, "supplied"))

    class Changed(Diary):
        @with_line
        def write(self, line: str) -> Any:
            return self._write(line)

        def echo(self, value: Any = "default", *more: Any) -> Any:
            return value

    diaries = start()
    assert diaries.map("echo", ["ann"], [1]) == [1]
    route: Any = diaries._route
    outdated = route.plan()
    start(kv.durable(Changed), replace=True)
    route._cache_plan(outdated)  # as in a process that has not made the deployment
    assert diaries.map("write", ["bob"]) == [["supplied"]]
    assert diaries.map("echo", ["bob"]) == ["default"]
    assert diaries.map("echo", ["bob"], [1], [2], [3]) == [1]


def test_columns_are_checked_against_an_inherited_method() -> None:
    class Plain:
        def write(self, line: str) -> None: ...

    @kv.durable
    class Derived(Plain):
        def __init__(self, _: str) -> None: ...

    diaries = start(Derived)
    with pytest.raises(kv.errors.InvalidArgument, match="missing a required argument: 'line'"):
        diaries.map("write", ["ann"])
    assert list(diaries) == []


def test_a_sync_entity_that_maps_over_itself_gets_an_error_instead_of_a_deadlock() -> None:
    diaries = start()
    with pytest.raises(kv.errors.InvalidArgument, match="leave its own id out"):
        diaries["ann"].notify.remote(["bob", "ann"]).result(LONG_S)
    assert diaries["ann"].notify.remote(["bob"]).result(LONG_S) == [["ann"]]
    namesake = kv.entities(Diary, "others", hosts=1)["ann"]
    assert namesake.notify.remote(["ann"]).result(LONG_S) == [["ann"]]


def test_an_async_entity_may_map_over_itself() -> None:
    assert start(AsyncDiary)["ann"].notify.remote(["ann"]).result(LONG_S) == [["ann"]]


def test_the_blocking_form_is_rejected_on_an_event_loop() -> None:
    diaries = start()

    async def call() -> None:
        with pytest.raises(kv.errors.UseAio, match=r"aio\.map"):
            diaries.map("write", ["ann"], ["a"])
        assert await diaries.aio.map("write", ["ann"], ["a"]) == [["a"]]

    asyncio.run(call())


@both_kinds
def test_a_once_id_applies_once_across_maps_and_calls(cls: type) -> None:
    diaries = start(cls)
    diaries["ann"].write_once.remote(1, "a").result(LONG_S)
    for _ in range(2):
        results = diaries.map("write_once", ["ann"] * 3, np.array([1, 2, 2]), np.array(["a", "b", "b"]))
        assert results == [["a"], ["a", "b"], ["a", "b"]]
    assert diaries["ann"].write_once.remote(2, "b").result(LONG_S) == lines_of(diaries) == ["a", "b"]


@pytest.mark.slow
def test_a_repeated_job_with_more_rows_than_keep_calls_takes_effect_once() -> None:
    @kv.durable(keep_calls=500)
    class Total:
        def __init__(self, name: str) -> None:
            self.total = 0

        @kv.once(by="number")
        def add(self, number: int) -> int:
            self.total += 1
            return self.total

    row_count = 1200
    totals = start(Total)
    totals.map("add", ["ann"] * row_count, range(row_count))
    again = totals.map("add", ["ann"] * row_count, range(row_count), return_exceptions=True)
    assert (type(again[0]), again[-500:]) == (kv.Interrupted, list(range(701, 1201)))
    assert totals.to_frame("total").total.sum() == row_count


# -- errors -----------------------------------------------------------------------------------------------------------


@both_kinds
@pytest.mark.parametrize("line", ["raise", "raise not_done", "odd error", "odd result"])
def test_a_row_that_raises_keeps_its_changes_and_later_rows_run(cls: type, line: str) -> None:
    diaries = start(cls)
    failure = failure_of(diaries, ["ann"] * 3, ["a", line, "c"])
    assert failure.__cause__ is failure.results[1]
    assert "at row 1 (" in str(failure)
    failure = pickle.loads(pickle.dumps(failure))
    assert failure.statuses == ["answered", "raised", "answered"]
    assert failure.results[2] == lines_of(diaries) == ["a", line, "c"]


class Unsendable:
    def __reduce__(self) -> str:
        raise TypeError("hunter2")


@both_kinds
def test_the_error_of_a_map_repeats_no_id_and_no_value(cls: type) -> None:
    diaries = start(cls)
    raised = failure_of(diaries, ["hunter2"] * 2, ["hunter2", "raise"])
    assert "at row 1 (KeyError)" in str(raised)
    assert "hunter2" in str(raised.__cause__), "the method's own exception is unchanged"
    unsent = failure_of(diaries, ["hunter2"], [Unsendable()])
    with pytest.raises(kv.InvalidArgument, match="row 0 of this map") as invalid:
        diaries.map("read", ["hunter2" * 30])
    with pytest.raises(MapFailed) as awaited:
        asyncio.run(diaries.aio.map("write", ["hunter2"], ["raise"]))
    for error in (raised, unsent, unsent.results[0], invalid.value, awaited.value):
        assert "hunter2" not in f"{error} {error!r}"


@both_kinds
def test_a_returned_exception_is_a_copy_with_its_traceback(cls: type) -> None:
    error, _ = start(cls).map("write", ["ann"] * 2, ["raise", "b"], return_exceptions=True)
    assert repr(error) == "KeyError(['raise'])"
    assert "raise KeyError(self.lines)" in error.__notes__[0]


@both_kinds
def test_an_exception_with_its_own_init_keeps_its_message(cls: type) -> None:
    formatted, odd = failure_of(start(cls), ["ann"] * 2, ["formatted error", "odd error"]).results
    assert repr(formatted) == "NoSuchPage('no page 7')"
    assert formatted.page == 7
    assert "NeedsTwo: 3" in str(odd)


@both_kinds
def test_a_row_that_cannot_be_sent_loaded_or_finished_spares_the_others(cls: type) -> None:
    failure = failure_of(start(cls), ["ann", "ann", "ann", "broken", "cy"], ["a", threading.Lock(), "c", "d", "cancel"])
    assert failure.statuses == ["answered", "not_applied", "answered", "unknown", "unknown"]
    assert "no such user" in str(failure.results[3])


@both_kinds
@pytest.mark.parametrize("line", ["unsaveable", "rejected", "bad message"])
def test_a_rejected_commit_fails_only_the_row_at_fault(cls: type, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    saved = ["a", "c", "d"]
    send = EncodedCommit.send

    def send_or_reject(commit: EncodedCommit, *args: Any, **kwargs: Any) -> Any:
        if b"rejected" in pickle.dumps(commit.changes):
            raise kv.errors.StoreFull("the store is full")
        return send(commit, *args, **kwargs)

    monkeypatch.setattr(EncodedCommit, "send", send_or_reject)
    monkeypatch.setattr(map_sender, "ENTITY_ROWS_MAX", 3)
    diaries = start(cls)
    lines = ["a", line, "c", "d"]
    failure = failure_of(diaries, [*["ann"] * 4, "bob"], [*lines, "e"])
    assert failure.statuses == [*("answered" if each in saved else "not_applied" for each in lines), "answered"]
    assert [isinstance(each, Exception) for each in failure.results[:4]] == [each not in saved for each in lines]
    assert lines_of(diaries) == saved


def deactivate_all(diaries: kv.types.Entities) -> kv.types.Entities:
    """An entity's next load takes the head key only with its first commit, so an error's outcome is unknown."""
    diaries.stop()
    return start(Ledger)


@kv.durable
class Ledger:
    """Each step has a number, and an action that may be a fault. No later step repairs a fault."""

    def __init__(self, name: str) -> None:
        self.numbers: list[int] = []
        self.faults: list[Any] = []
        self.received: list[int] = []

    def __getstate__(self) -> dict[str, Any]:
        if "getstate" in self.faults:
            raise ZeroDivisionError
        return vars(self)

    def step(self, number: int, action: str = "add") -> int:
        if action == "raise at once":
            raise LookupError(number)
        if action == "read":
            return len(self.numbers)
        if action == "wait if run again" and EVENTS.setdefault("ran", ran := threading.Event()) is not ran:
            wait_at_gate()
        self.numbers.append(number)
        if action == "raise":
            raise KeyError(number)
        if action == "unsaveable":
            self.faults.append(each for each in "ab")
        if action == "getstate":
            self.faults.append(action)
        if action == "too large":
            self.faults.append(random.Random(number).randbytes(QUOTA_BYTES))
        if action in ("message", "bad message"):
            kv.send(self.receive, number, delay_s=1000 if action == "message" else math.nan)
        return len(self.numbers)

    @kv.once(by="number")
    def step_once(self, number: int, action: str) -> int:
        return self.step(number, action)

    def receive(self, number: int) -> None:
        self.received.append(number)

    def read(self) -> tuple[list[int], list[int]]:
        return self.numbers, sorted(self.received)


def test_one_bad_row_of_600_fails_alone_and_can_be_mapped_again() -> None:
    ledgers = start(Ledger)
    actions = ["unsaveable" if number == 100 else "add" for number in range(600)]
    with pytest.raises(MapFailed, match="first error at row 100") as raised:
        ledgers.map("step", ["ann"] * 600, range(600), actions)
    assert raised.value.statuses == ["answered"] * 100 + ["not_applied"] + ["answered"] * 499
    assert ledgers.map("step", ["ann"], [100], ["add"]) == [600]
    assert lines_of(ledgers) == ([*range(100), *range(101, 600), 100], [])


@pytest.mark.slow(except_cases=2)
@pytest.mark.parametrize("kv_store_options", [{"config": kv.Config(limits=kv.Limits(state_bytes_max=QUOTA_BYTES))}])
@pytest.mark.parametrize("method", ["step", "step_once"])
@pytest.mark.parametrize("seed", range(4))
def test_a_map_ends_like_single_calls(method: str, seed: int, kv_clock: ManualClock) -> None:
    choose = random.Random(seed)
    faults = ["unsaveable", "getstate", "too large", "bad message"]
    rows = list(enumerate(["add", "add", "read", "raise", "raise at once", "message", *faults]))
    rows += choose.sample(rows, 3)  # `step_once` meets these ids again
    choose.shuffle(rows)
    rows.insert(0 if method == "step" else len(rows), (-3, faults[seed]))
    numbers, actions = zip(*rows, strict=True)
    ledgers = start(Ledger)
    if seed % 3:  # otherwise the entities are new
        ledgers.map("step", ["single", "mapped"], [-1, -1])
    if seed % 3 == 1:
        ledgers = deactivate_all(ledgers)

    def single(number: int, action: str) -> Any:
        try:
            return getattr(ledgers["single"], method).remote(number, action).result(LONG_S)
        except Exception as error:
            return type(error)

    expected = list(map(single, numbers, actions, strict=True))
    results = ledgers.map(method, ["mapped"] * len(rows), numbers, actions, return_exceptions=True)
    assert [type(each) if isinstance(each, Exception) else each for each in results] == expected
    kv_clock.advance(1001)
    assert lines_of(ledgers, "mapped") == lines_of(ledgers, "single")


@pytest.mark.parametrize("pattern", ["x" * 12, ".x" * 4, "..x.", "..x.x.", "." * 15 + "x"])
def test_in_a_full_store_a_map_takes_at_most_three_times_the_commits_of_single_calls(
    pattern: str, kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each "x" is a row that grows the state, and each "." a row that only reads."""
    ledgers = start(Ledger)
    ledgers.map("step", ["ann"], [-1])
    kv_store.set_quota(1)
    commits = []
    send = EncodedCommit.send

    def count_and_send(commit: EncodedCommit, *args: Any, **kwargs: Any) -> Any:
        commits.append(commit)
        return send(commit, *args, **kwargs)

    monkeypatch.setattr(EncodedCommit, "send", count_and_send)
    actions = ["add" if each == "x" else "read" for each in pattern]
    for action in actions:
        with contextlib.suppress(kv.StoreFull):
            ledgers["ann"].step.remote(10**9, action).result(LONG_S)
    single_count = len(commits)
    commits.clear()
    results = ledgers.map("step", ["ann"] * len(actions), [10**9] * len(actions), actions, return_exceptions=True)
    assert [isinstance(each, kv.StoreFull) for each in results] == [action == "add" for action in actions]
    assert 0 < len(commits) <= 3 * single_count


@pytest.mark.parametrize("event", ["crash", "deployment", "deletion"])
def test_rows_apply_once_if_a_smaller_group_meets(event: str) -> None:
    ledgers = start(Ledger)
    EVENTS.pop("ran", None)
    actions = ["wait if run again", "add", "add", "unsaveable", "add", "add"]
    mapping = submit_once(lambda: ledgers.map("step", ["ann"] * 6, range(6), actions, return_exceptions=True))
    assert EVENTS["reached"].wait(LONG_S)
    if event == "crash":
        the_host(ledgers).restart()
    elif event == "deployment":
        start(Ledger, hosts=2, replace=True)
    else:
        ledgers.delete("ann")
    EVENTS["gate"].set()
    results = mapping.result(LONG_S)
    if event == "deletion":
        assert all(isinstance(each, kv.Interrupted) for each in results)
        assert list(ledgers) == []
    else:
        assert isinstance(results.pop(3), Exception)
        assert results == [1, 2, 3, 4, 5]
        assert lines_of(ledgers) == ([0, 1, 2, 4, 5], [])


def test_a_smaller_group_finds_the_commit_of_an_earlier_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first commit applies, and its sender sees an error that is no outage."""
    ledgers = start(Ledger)
    ledgers.map("step", ["ann"], [0])
    finish = Committer.finish_small

    def fail_once(committer: Committer, small: Any, versions: Any) -> Any:
        monkeypatch.setattr(Committer, "finish_small", finish)
        return finish(committer, small, {})  # raises, because the head key's version is missing

    monkeypatch.setattr(Committer, "finish_small", fail_once)
    assert ledgers.map("step", ["ann"] * 4, [1, 2, 3, 4]) == [2, 3, 4, 5]
    assert lines_of(ledgers) == ([0, 1, 2, 3, 4], [])


@both_kinds
def test_an_outage_stops_the_map_so_that_its_other_rows_can_be_mapped_again(
    cls: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise kv.NoQuorum("the store is down", outcome="not_done")

    monkeypatch.setattr(map_sender, "ENTITY_ROWS_MAX", 1)
    diaries = start(cls)
    with monkeypatch.context() as outage:
        outage.setattr(EncodedCommit, "send", fail)
        with pytest.raises(MapFailed, match="the store is down") as raised:
            diaries.map("write", ["ann"] * 3, ["a", "b", "c"], return_exceptions=True)
    assert raised.value.statuses == ["unknown", "not_applied", "not_applied"]
    assert lines_of(diaries) == []
    assert diaries.map("write", ["ann"] * 3, ["a", "b", "c"])[-1] == ["a", "b", "c"]


# -- the life cycle ---------------------------------------------------------------------------------------------------


@both_kinds
def test_the_rows_after_a_self_deletion_create_the_entity_anew(cls: type) -> None:
    diaries = start(cls)
    assert diaries.map("write", ["ann"] * 3, ["a", "leave", "c"]) == [["a"], ["a", "leave"], ["c"]]
    assert lines_of(diaries) == ["c"]


@both_kinds
def test_a_deletion_interrupts_only_the_running_rows_of_its_entity(cls: type) -> None:
    diaries = start(cls)
    mapping = map_until_gate(diaries, ["ann", "bob"], ["wait", "b"])
    diaries.delete("ann")
    interrupted, answered = mapping.result(LONG_S)
    assert isinstance(interrupted, kv.Interrupted)
    assert answered == ["b"]


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("event", ["crash", "deployment", "forced move"])
@pytest.mark.parametrize("run_s", [0, math.inf])
def test_rows_apply_once_and_in_order_through(
    cls: type, event: str, run_s: float, monkeypatch: pytest.MonkeyPatch, kv_clock: ManualClock
) -> None:
    """Bob holds the piece open for over a minute, after which an answered result of Ann's size would be deleted. Cy's
    first row has no record, and would succeed if it ran again after her second."""
    monkeypatch.setattr(row_group, "RUN_S_MAX", run_s)
    diaries = start(cls)
    long = "a" * 1000
    ids = ["ann", "ann", "bob", "bob", "cy", "cy"]
    mapping = map_until_gate(diaries, ids, [long, "b", "wait", "c", "not first", "d"])
    until(lambda: list(the_host(diaries).host._open_counts) == ["bob"])
    kv_clock.advance(70)
    if event == "crash":
        the_host(diaries).restart()
    else:
        start(cls, hosts=3, replace=True)
    if event == "forced move":
        EVENTS["reached"].clear()
        kv_clock.advance(70)
        diaries["bob"].read.remote()
        assert EVENTS["reached"].wait(LONG_S)
    EVENTS["gate"].set()
    results = mapping.result(LONG_S)
    assert isinstance(results.pop(4), LookupError)
    assert results == [[long], [long, "b"], ["wait"], ["wait", "c"], ["d"]]
    assert diaries.map("read", ["ann", "bob", "cy"]) == [[long, "b"], ["wait", "c"], ["d"]]


@both_kinds
def test_a_retry_gets_the_scalar_result_of_a_single_row_from_its_record(cls: type) -> None:
    scalars = [None, False, 0, 2**70, 1.5, "", "é", b"bytes"]
    ids = [f"user-{number}" for number in range(len(scalars))]
    diaries = start(cls)
    mapping = map_until_gate(diaries, [*ids, "bob"], [*scalars, "wait"], "write_and_echo")
    until(lambda: list(the_host(diaries).host._open_counts) == ["bob"])
    the_host(diaries).restart()
    EVENTS["gate"].set()
    assert repr(mapping.result(LONG_S)) == repr([*scalars, "wait"])  # `==` would take 0 for False
    assert diaries.map("read", ids) == [[scalar] for scalar in scalars]


def test_a_resumable_row_resumes_without_the_rows_before_it() -> None:
    diaries = start()
    mapping = map_until_gate(diaries, ["ann"] * 3, ["a", "wait", "c"], "write_in_steps")
    EVENTS["reached"].clear()
    the_host(diaries).restart()
    assert EVENTS["reached"].wait(LONG_S)
    EVENTS["gate"].set()
    assert mapping.result(LONG_S) == [None] * 3
    assert lines_of(diaries) == ["a", "wait", "c"]


def test_the_end_of_the_hosts_stops_the_map_even_with_return_exceptions() -> None:
    diaries = start(AsyncDiary)
    mapping = map_until_gate(diaries, ["ann"] * 3, ["a", "wait", "c"])
    diaries.stop()
    with pytest.raises(MapFailed, match=r"kv\.entities") as raised:
        mapping.result(LONG_S)
    assert raised.value.statuses == ["answered", "unknown", "not_applied"]
    with pytest.raises(kv.errors.DurableActorError, match="no running host") as stopped:
        diaries.map("write", ["ann"], ["c"])
    assert pickle.loads(pickle.dumps(stopped.value)).statuses == ["not_applied"]
    assert start(AsyncDiary).map("write", ["ann"], ["c"]) == [["a", "c"]]


# -- timeouts and order -----------------------------------------------------------------------------------------------


def press_ctrl_c(diaries: kv.types.Entities, *arguments: Any) -> None:
    thread = threading.get_ident()
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores the signal
    submit_once(lambda: EVENTS["reached"].wait(LONG_S) and signal.pthread_kill(thread, signal.SIGINT))
    try:
        diaries.map(*arguments)
    finally:
        signal.signal(signal.SIGINT, previous)


def cancel(diaries: kv.types.Entities, *arguments: Any) -> None:
    async def call() -> None:
        mapping = asyncio.create_task(diaries.aio.map(*arguments))
        await asyncio.to_thread(EVENTS["reached"].wait, LONG_S)
        mapping.cancel()
        await mapping

    asyncio.run(call())


def time_out(diaries: kv.types.Entities, *arguments: Any) -> None:
    """The callback delays the timeout until the gate is reached, however slow the machine is."""

    def wait_until_reached(_: str) -> None:
        EVENTS["reached"].wait(LONG_S)

    diaries.map(*arguments, timeout_s=0.01, return_exceptions=True, on_progress=wait_until_reached)


@pytest.mark.parametrize(
    ("interrupt", "error"),
    [(press_ctrl_c, KeyboardInterrupt), (cancel, asyncio.CancelledError), (time_out, kv.Timeout)],
)
def test_an_interruption_stops_the_sending_and_marks_each_row(
    interrupt: Any, error: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(map_sender, "ENTITY_ROWS_MAX", 1)
    diaries = start()
    lines = ["a", "raise", "wait", "d"]
    with pytest.raises(error) as raised:
        interrupt(diaries, "write", ["ann"] * 4, lines)
    EVENTS["gate"].set()
    assert lines_of(diaries) == lines[:3]
    assert diaries.map("write", ["ann"], ["d"]) == [lines]
    assert raised.value.statuses == ["answered", "raised", "unknown", "not_applied"]
    assert raised.value.results[0] == ["a"]


def test_an_interrupted_map_keeps_its_place_among_its_callers_calls(pieces: list[Any]) -> None:
    diaries = start(max_pending_calls=3)
    diaries["ann"].write.remote(diaries["bob"].write.remote("wait"))
    with pytest.raises(kv.Timeout):
        diaries.map("write", ["ann"], ["b"], timeout_s=0.2, on_progress=lambda _: until(lambda: pieces))
    last = diaries["ann"].write.remote("c")
    rejected = failure_of(diaries, ["ann"], ["d"])
    assert isinstance(rejected.__cause__, PendingCallsLimitExceeded)
    assert (rejected.outcome, "ann" in str(rejected)) == ("not_done", False)
    EVENTS["gate"].set()
    assert last.result(LONG_S) == [["wait"], "b", "c"]


# -- bounds -----------------------------------------------------------------------------------------------------------


def test_many_rows_travel_in_bounded_pieces_with_progress(pieces: list[dict[str, int]]) -> None:
    reports: list[str] = []
    ids = [f"user-{number % 10}" for number in range(10_000)] + [str(number) for number in range(70)]
    assert start().map("echo", ids, range(len(ids)), on_progress=reports.append) == list(range(len(ids)))
    assert reports[-1] == "the map of echo over the entities 'diaries': 10,070 of 10,070 rows"
    assert max(sum(piece.values()) for piece in pieces) == map_sender.PIECE_ROWS_MAX
    assert max(map(len, pieces)) == map_sender.PIECE_ENTITIES_MAX
    assert len(pieces) < 15


def test_large_arguments_large_results_and_many_messages_end_a_call_early(pieces: list[dict[str, int]]) -> None:
    diaries = start()
    diaries.map("echo", ["ann"] * 3, [bytes(600_000)] * 3)
    diaries.map("remind", ["ann"] * 130)
    assert [piece["ann"] for piece in pieces] == [2, 2, 1, 130, 30]


def test_slow_rows_are_sent_few_at_a_time_so_that_few_become_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_group, "RUN_S_MAX", 0)
    diaries = start()
    lines = ["a", "wait", "c", "d", "e"]
    with pytest.raises(kv.Timeout, match="in their order") as raised:
        time_out(diaries, "write", ["ann"] * 5, lines)
    assert raised.value.statuses == ["answered", "unknown", "unknown", "not_applied", "not_applied"]
    EVENTS["gate"].set()
    assert lines_of(diaries) == ["a", "wait"]
    assert diaries.map("write", ["ann"] * 3, lines[2:])[-1] == lines


def test_another_caller_is_served_between_slow_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_group, "RUN_S_MAX", 0)
    diaries = start()
    mapping = map_until_gate(diaries, ["ann"] * 2, ["wait", "b"])
    diaries["ann"].write.remote("other")
    EVENTS["gate"].set()
    assert mapping.result(LONG_S)[1] == ["wait", "other", "b"]
