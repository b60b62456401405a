"""The entry of a `kv.Table` is saved however a method reaches that entry, and an alias survives a restart.

Creating a second `Board` plays a restart: the new object loads what the first one has committed.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import operator
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import cached_property, partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np
import pandas as pd
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.scheduling.arguments import copy_arguments
from raft_actors.addons.durable_actors.state.changes import entries
from raft_actors.addons.durable_actors.state.objects.kinds import is_constant
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from tests.support.addons.durable import DurableRig, live, on_a_loop, settle

pytestmark = pytest.mark.usefixtures("rig")


class Job:
    """Hashable by its name, and still mutable. `unsaved` is left out of its pickle."""

    def __init__(self, name: str = "a", part: Any = None) -> None:
        self.name, self.steps, self.part = name, 0, part

    def __hash__(self) -> int:
        return hash(self.name)

    def __eq__(self, other: Any) -> bool:
        return self.name == other.name

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "unsaved"}

    def step(self) -> int:
        self.steps += 1
        return self.steps


@dataclass(frozen=True)
class Frozen:
    field: Any = 1


class FrozenSubclass(Frozen):
    """Not a dataclass itself, so it accepts new attributes."""


@dataclass(frozen=True)
class FrozenWithCache:
    @cached_property
    def log(self) -> list[str]:
        return []


class Pair(NamedTuple):
    first: Any
    second: Any = 2


@kv.durable(transient=("cache",))
class Board:
    def __init__(self) -> None:
        self.jobs, self.current, self.cache = kv.Table(), None, None

    def put(self, entry: Any, **attributes: Any) -> None:
        self.jobs["a"] = entry
        vars(self).update(attributes)

    def begin(self, make: Callable[[], Any] = Job) -> None:
        self.current = self.jobs["a"] = make()

    def run(self, function: Callable[[Any], Any]) -> Any:
        return function(self)


def saved_steps() -> int:
    return kv.read_durable(kv.connect(), "it")["jobs"]["a"].steps


def compared_count(board: Board) -> int:
    """The number of entries that the next call will compare, even if that call uses none."""
    return sum(len(list(each.compared_values())) for each in live(board)._tracker.tables())


CONSTANTS = [UUID(int=1), datetime(2026, 1, 1, tzinfo=UTC), Path("a"), Decimal(1), np.float32(1), np.dtype("f4"), len]
CONSTANTS += [Frozen(Frozen((UUID(int=1), "a"))), Pair(1), frozenset({(1,)}), pd.Timestamp(0), Job, saved_steps]
CONSTANTS += [np.longdouble(1), pd.offsets.MonthEnd()]
MUTABLES = [Job(), (Job(),), Frozen(Job()), Pair([]), frozenset({Job()}), FrozenSubclass(), FrozenWithCache()]
MUTABLES += [Job().step, [].append, type("Text", (str,), {})(), type("Id", (UUID,), {})(int=1), np.zeros(1, "i,i")[0]]


def test_only_known_types_are_constant() -> None:
    assert [value for value in CONSTANTS if not is_constant(value)] == []
    assert [value for value in MUTABLES if is_constant(value)] == []


def test_a_call_does_not_run_again_with_an_argument_that_its_first_run_may_have_changed() -> None:
    objects = np.array([Job()])
    objects.flags.writeable = False
    for argument in (Job(), {Job(): 1}, Frozen(Job()), objects):
        assert copy_arguments(((argument,), {})) is None
    assert copy_arguments(((*CONSTANTS, np.frombuffer(bytes(8))), {})) is not None


class TestAttributeHoldsAWholeEntry:
    def test_a_change_through_the_attribute_reaches_the_entry_before_and_after_a_restart(self) -> None:
        board = Board()
        board.begin()
        assert [board.run(lambda self: self.current.step()) for _ in range(3)] == [1, 2, 3]
        assert Board().run(lambda self: self.jobs["a"].steps) == saved_steps() == 3
        assert Board().run(lambda self: self.current.step()) == saved_steps() == 4

    @pytest.mark.parametrize("make", [list, set, Frozen, kv.Table, pd.DataFrame, lambda: ([],), lambda: np.zeros(2)])
    def test_the_two_are_one_object_after_a_restart(self, make: Callable[[], Any], rig: DurableRig) -> None:
        Board().begin(make)
        Board()
        board = Board()
        writes_before = rig.write_count
        assert board.run(lambda self: self.current is self.jobs["a"])
        assert rig.write_count == writes_before

    def test_a_saved_table_becomes_an_entry_while_no_attribute_changes(self) -> None:
        board = Board()
        board.put(1, current=kv.Table())
        board.run(lambda self: self.jobs.update(a=self.current))
        assert Board().run(lambda self: self.current is self.jobs["a"])

    def test_a_view_of_an_entry_stays_a_view(self) -> None:
        Board().put(array := np.zeros(3), current=array[1:])
        Board().run(lambda self: self.current.fill(1))
        assert Board().run(lambda self: self.jobs["a"].tolist()) == [0, 1, 1]
        for holder in ("current", "cache"):  # now of an array that a load has made
            Board().put(np.zeros(3))
            board = Board()
            board.run(lambda self, holder=holder: setattr(self, holder, self.jobs["a"][:1]))
            board.run(lambda self, holder=holder: getattr(self, holder).fill(2))
            assert Board().run(lambda self: self.jobs["a"].tolist()) == [2, 0, 0]

    def test_an_alias_of_built_in_data_needs_no_pickled_class(self) -> None:
        restricted = kv.durable(allow_pickle=False)(type("Restricted", (Board,), {}))
        restricted().begin(list)
        assert restricted().run(lambda self: self.current is self.jobs["a"])

    def test_a_migration_keeps_the_alias(self) -> None:
        Board().begin()
        newer = kv.durable(version=2, migrate=lambda saved, _: saved)(type("Newer", (Board,), {}))
        assert newer().run(lambda self: self.current.step()) == saved_steps() == 1

    def test_each_table_gets_its_own_warning_of_an_entry_taken_during_the_load(self, caplog: Any) -> None:
        class Cursor:
            def __init__(self, table: Any) -> None:
                self.table, self.job = table, table.setdefault("a", Job())

            def __setstate__(self, state: dict[str, Any]) -> None:
                vars(self).update(state)
                self.table.get("a")

        Board().run(lambda self: vars(self).update(current=Cursor(self.jobs), more=Cursor(kv.Table())))
        Board()
        assert caplog.text.count("has taken an entry") == 2

    def test_a_reader_without_the_class_still_gets_the_other_entries(self) -> None:
        Board().begin()
        Board().run(lambda self: self.jobs.update(b=1))
        jobs = kv.read_durable(kv.connect(allow_pickle=False), "it")["jobs"]
        assert (type(jobs["a"]), jobs["b"]) == (kv.types.Encoded, 1)


@kv.durable
class Bank:
    """Has only tables, so its dirty checks take the shortcut."""

    def __init__(self) -> None:
        self.accounts, self.index = kv.Table({"a": Job("a"), "b": Job("b")}), kv.Table()

    def run(self, function: Callable[[Any], Any]) -> Any:
        return function(self)


SHARINGS = [
    lambda self, value: setattr(self.accounts["b"], "part", {"deep": [value]}),
    lambda self, value: self.accounts.update(c=value),
    lambda self, value: self.index.update(a=value),
]


class TestEntriesShare:
    @pytest.mark.slow(except_cases=5)
    @pytest.mark.parametrize("share", SHARINGS)
    @pytest.mark.parametrize("make", [Job, dict, deque, pd.DataFrame, lambda: ([],), lambda: np.zeros(1)])
    def test_a_whole_entry_is_rejected_and_each_cure_works(self, share: Any, make: Any) -> None:
        (bank := Bank()).run(lambda self: self.accounts.update(a=make()))
        with pytest.raises(kv.errors.TypeMismatch, match=r"entry '.' of .* holds the same object as the entry '.' of"):
            bank.run(lambda self: share(self, self.accounts["a"]))
        assert bank.run(lambda self: (len(self.accounts), len(self.index), self.accounts["b"].part)) == (2, 0, None)
        bank.run(lambda self: share(self, "a"))
        bank.run(lambda self: share(self, copy.deepcopy(self.accounts["a"])))

    @pytest.mark.parametrize(
        "value",
        [
            *(partial(max, 1), slice(2), operator.itemgetter(0), pd.Index([1, 2]), MappingProxyType({"a": 1})),
            *((slice(1), Job), Frozen([]), np.random.default_rng(0)),
        ],
    )
    def test_what_may_be_immutable_stays_one_object(self, value: Any, rig: DurableRig) -> None:
        Bank().run(lambda self: self.index.update(a=value, b=value, c=[value, kv.Table({1: 2})]))
        Bank().run(lambda self: self.accounts.update(a=self.index["a"]))
        bank, writes_before = Bank(), rig.write_count
        assert bank.run(lambda self: self.accounts["a"] is self.index["a"] is self.index["b"] is self.index["c"][0])
        assert (bank.run(lambda self: self.index["c"][1][1]), rig.write_count) == (2, writes_before)
        bank.run(lambda self: self.index.clear())
        assert Bank().run(lambda self: type(self.accounts["a"])) is type(value)

    def test_such_entries_keep_what_their_memory_shares(self) -> None:
        def share(self: Any) -> None:
            self.frame, raw = pd.DataFrame({"price": [1.0, 2.0]}), bytearray(1)
            self.index["a"] = prices = pd.Index(self.frame["price"])
            self.index["b"] = [prices, raw, memoryview(raw)]

        def write(self: Any) -> None:
            self.frame.iloc[0, 0] = self.index["b"][1][0] = 9

        for call in (share, write):
            Bank().run(call)
        assert Bank().run(lambda self: (self.index["a"][0], self.index["b"][2][0])) == (1, 9)

    def test_the_two_may_be_touched_by_different_calls(self) -> None:
        bank, job = Bank(), Job()
        bank.run(lambda self: self.accounts.update(a=job))
        with pytest.raises(kv.errors.TypeMismatch, match="holds the same object"):
            bank.run(lambda self: self.index.update(a=job))

    def test_what_a_restart_keeps_is_neither_an_error_nor_a_warning(self, caplog: pytest.LogCaptureFixture) -> None:
        bank, local = Bank(), type("Local", (), {})
        for number, value in enumerate([*CONSTANTS, logging.getLogger("jobs"), np.frombuffer(bytes(8)), pd.NA]):
            bank.run(lambda self, n=number, x=value: self.index.update({(n, 0): x, (n, 1): x, (n, 2): [x, local()]}))
        bank.run(lambda self: self.index.update(dict.fromkeys("mn", self.run) | dict.fromkeys("op", (self, pd.NA))))
        frame = pd.DataFrame({"a": ["x"]})
        bank.run(lambda self: self.index.update(one=frame, other=frame.copy(), moved=self.accounts.pop("a")))
        bank.run(lambda self: setattr(self.accounts["b"], "unsaved", self.index["moved"]))
        assert "separate copies" not in caplog.text

    def test_an_attribute_keeps_them_one_object_until_it_lets_go(self) -> None:
        def share(self: Any) -> None:
            self.current = self.index["a"] = self.accounts["a"]

        Bank().run(share)
        assert Bank().run(lambda self: self.index["a"] is self.accounts["a"])
        with pytest.raises(kv.errors.TypeMismatch, match="holds the same object"):
            Bank().run(lambda self: delattr(self, "current"))

    def test_what_a_restart_shares_is_saved_instead_of_failing_every_start(self) -> None:
        Bank()
        migrate = lambda saved, _: saved | {"index": saved["accounts"].copy()}  # noqa: E731
        newer = kv.durable(version=2, migrate=migrate)(type("Newer", (Bank,), {}))
        for bank in (newer() for _ in range(2)):
            for _ in range(2):
                bank.run(lambda self: self.index["a"].step())
        assert newer().run(lambda self: self.accounts["a"].steps) == 4

    @pytest.mark.parametrize("give", [lambda options: options, copy.deepcopy, lambda _: "the key of the options"])
    def test_a_part_gets_one_warning_unless_its_advice_is_followed(
        self, give: Any, caplog: pytest.LogCaptureFixture
    ) -> None:
        bank, options = Bank(), {"tries": 3}
        for names in ("xyz", "uvw"):
            bank.run(lambda self, names=names: self.index.update({x: {"options": give(options)} for x in names}))
        assert caplog.text.count("separate copies of a dict") == (give(options) is options)
        assert Bank().run(lambda self: len(self.index)) == 6


class TestAttributeHoldsAPartOfAnEntry:
    @pytest.mark.parametrize(
        ("part", "hold"),
        [
            ([], lambda job: job.part),
            (Job("inner"), lambda job: {"deep": [Frozen(job.part)]}),
            ([], lambda job: (job, job.part)),
            ([], lambda job: job.part.append),
            ([], lambda job: (lambda part: lambda: part)(job.part)),  # noqa: PLC3002 - a closure over the part
            ({}, lambda job: job.part.keys()),
            (np.zeros(4), lambda job: job.part[:2]),
            (np.zeros(4)[:2], lambda job: job.part.base),
            (pd.Series([1]), lambda job: job.part),
            (threading.Lock(), lambda job: job.part),
            (kv.Table(), lambda job: job.part),
        ],
    )
    def test_the_call_fails_and_changes_nothing(self, part: Any, hold: Callable[[Job], Any]) -> None:
        board = Board()
        board.put(Job(part=part))
        with pytest.raises(
            kv.errors.TypeMismatch, match=r"Board\.current shares a \w+ with the entry 'a' of .* Board\.jobs"
        ):
            board.run(lambda self: setattr(self, "current", hold(self.jobs["a"])))
        assert board.run(lambda self: (self.current, list(self.jobs))) == (None, ["a"])

    def test_the_call_fails_if_the_attribute_had_the_part_first(self) -> None:
        board = Board()
        board.put(1, current=[])
        with pytest.raises(kv.errors.TypeMismatch, match="shares a list"):
            board.run(lambda self: self.jobs.update(a=Job(part=self.current)))

    @pytest.mark.parametrize("part", [[{}], np.zeros(2), pd.DataFrame({"a": ["x"]}), np.random.default_rng(1)])
    def test_each_cure_in_the_message_works(self, part: Any) -> None:
        job = Job(part=part)
        for current in (job, "a", copy.deepcopy(part)):
            Board().put(job, current=current)
        assert Board().run(lambda self: type(self.current) is type(self.jobs["a"].part))

    def test_the_call_fails_even_if_the_entry_pickles_a_copy_of_the_part(self) -> None:
        class CopyingJob(Job):
            def __getstate__(self) -> dict[str, Any]:
                return copy.deepcopy(vars(self))

        with pytest.raises(kv.errors.TypeMismatch, match="shares a list"):
            Board().put(job := CopyingJob(part=[]), current=job.part)

    def test_a_part_that_a_restart_shares_is_saved_instead_of_failing_every_start(self) -> None:
        class Indexed(Board):
            def __setstate__(self, state: dict[str, Any]) -> None:
                vars(self).update(state)
                self.current = self.current or [job.part for job in self.jobs.values()]

        Indexed().put(Job(part=[]))
        for board in (Indexed() for _ in range(2)):
            for number in range(2):
                board.run(lambda self, number=number: self.current[0].append(number))
        assert Indexed().run(lambda self: self.jobs["a"].part) == [0, 1, 0, 1]

    def test_constants_code_and_the_actor_may_be_shared(self) -> None:
        def share(self: Any) -> None:
            shared = [*CONSTANTS, self, self.put, logging.getLogger("jobs"), np.frombuffer(bytes(8)), pd.NA]
            self.jobs["a"], self.current = ([*shared, defaultdict(lambda: self)] for _ in range(2))

        Board().run(share)
        assert Board().run(lambda self: self.jobs["a"][0] == self.current[0])


class TestSomethingUnsavedHoldsAnEntry:
    @staticmethod
    def through_the_entry(job: Job) -> Callable[[], Job]:
        """Like a task that an entry has started and keeps: the entry leads to its own holder."""
        job.unsaved = lambda: job
        return job.unsaved

    @pytest.mark.parametrize("hold", [lambda job: lambda: job, weakref.ref, through_the_entry])
    @pytest.mark.parametrize("has_reference_counts", [True, False])
    def test_a_change_is_saved(self, hold: Any, has_reference_counts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
        if not has_reference_counts:
            monkeypatch.setattr(cpython, "_OWN_REFERENCES", None)
        board = Board()
        board.put(Job())
        board.run(lambda self: setattr(self, "cache", hold(self.jobs["a"])))
        for steps in (1, 2, 3):
            assert board.run(lambda self: self.cache().step()) == saved_steps() == steps

    @pytest.mark.parametrize(
        ("make", "hold", "change"),
        [
            (list, lambda part: part, lambda part: part.append(1)),
            (lambda: {"a": [set()]}, lambda part: [part["a"][0]], lambda held: held[0].add(len(held[0]))),
            (lambda: np.zeros(3), lambda part: part[1:], lambda view: view.__iadd__(1)),
            (list, lambda part: part.append, lambda append: append(1)),
        ],
    )
    def test_a_change_through_a_part_is_saved(self, make: Any, hold: Any, change: Any) -> None:
        held = hold(expected := make())
        Board().run(lambda self: self.jobs.update(a=Job(part=make())))
        (board := Board()).run(lambda self: setattr(self, "cache", hold(self.jobs["a"].part)))
        for _ in range(3):
            change(held)
            board.run(lambda self: (change(self.cache), None)[1])
            assert repr(kv.read_durable(kv.connect(), "it")["jobs"]["a"].part) == repr(expected)
        board.run(lambda self: setattr(self, "cache", None))
        assert compared_count(board) == 0

    def test_a_part_that_setstate_keeps_is_saved_and_no_saved_attribute_may_get_it(self) -> None:
        class Indexed(Board):
            def __setstate__(self, state: dict[str, Any]) -> None:
                vars(self).update(state)
                self.cache = [job.part for job in self.jobs.values()]

        Indexed().run(lambda self: self.jobs.update(a=Job(part=[])))
        for number in range(2):
            Indexed().run(lambda self, number=number: self.cache[0].append(number))
        with pytest.raises(kv.errors.TypeMismatch, match="shares a list"):
            Indexed().run(lambda self: setattr(self, "current", self.cache[0]))
        assert Indexed().run(lambda self: self.jobs["a"].part) == [0, 1]

    def test_a_change_during_a_dirty_check_is_saved_by_the_next(self, monkeypatch: pytest.MonkeyPatch) -> None:
        board, in_thread, encode = Board(), [Job()], StateCodec.encode_pieces
        board.put(in_thread[0])

        def encode_then_change(codec: StateCodec, *arguments: Any, **options: Any) -> list[bytes]:
            data = encode(codec, *arguments, **options)
            if in_thread:
                in_thread.pop().step()
            return data

        monkeypatch.setattr(StateCodec, "encode_pieces", encode_then_change)
        board.run(id)
        board.run(id)
        assert saved_steps() == 1

    @on_a_loop
    async def test_an_open_call_keeps_a_part_after_the_alias_is_gone(self) -> None:
        class AsyncBoard(Board):
            async def finish(self, resume: asyncio.Event) -> None:
                part, self.current = self.current.part, None
                await resume.wait()
                part.append("done")

            async def trigger_dirty_check(self) -> None:
                """Every call ends with a dirty check."""

        board, resume = AsyncBoard(), asyncio.Event()
        board.begin(lambda: Job(part=[]))
        finishing = asyncio.create_task(board.finish(resume))
        await settle()
        for _ in range(3):
            await board.trigger_dirty_check()
        resume.set()
        await finishing
        assert AsyncBoard().run(lambda self: self.jobs["a"].part) == ["done"]

    def test_a_table_that_another_durable_object_has_too_is_still_saved(self) -> None:
        board, other = Board(), kv.durable(key="other")(type("Other", (Board,), {}))()
        other.put(1, current=board.jobs)
        board.put(Job())
        assert saved_steps() == 0


class TestNoCallScansATable:
    @staticmethod
    def job_in_a_cycle() -> Job:
        job = Job()
        job.part = [Job("child", job), Frozen(job), job.step]
        return job

    @pytest.mark.parametrize("make", [Job, job_in_a_cycle, asyncio.Lock, pd.DataFrame, lambda: CONSTANTS[0]])
    def test_an_entry_without_another_holder_is_not_compared_again(self, make: Callable[[], Any]) -> None:
        board = Board()
        board.begin(make)
        board.run(lambda self: setattr(self, "current", None))
        board.run(id)
        assert compared_count(board) == 0

    @pytest.mark.parametrize(
        "make", [list, job_in_a_cycle, asyncio.Lock, pd.DataFrame, lambda: kv.connect().queue("a")]
    )
    def test_nor_is_one_whose_parts_have_no_other_holder(self, make: Callable[[], Any]) -> None:
        board = Board()
        board.run(lambda self: self.jobs.update(a=Job(part=make())))
        assert compared_count(board) == 0

    def test_one_record_under_many_keys_is_one_alias(self) -> None:
        board = Board()
        board.begin(Frozen)
        board.run(lambda self: self.jobs.update(dict.fromkeys(range(50), self.current)))
        assert compared_count(board) == 1

    @pytest.mark.parametrize("entry_of", [lambda held: held, lambda held: Job(part=held)], ids=["whole", "a part"])
    def test_many_held_entries_cause_one_warning(self, entry_of: Any, caplog: pytest.LogCaptureFixture) -> None:
        board, held = Board(), {key: [] for key in range(entries.HELD_ENTRIES_WARNING)}
        board.run(lambda self: self.jobs.update({key: entry_of(each) for key, each in held.items()}))
        board.run(id)
        assert caplog.text.count("entries of the container in Board.jobs") == 1
