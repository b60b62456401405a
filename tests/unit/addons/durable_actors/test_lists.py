"""A `kv.List` gives the results of a list or deque, and a call pays only for the items that it uses.

Creating a second actor plays a restart: the new object loads what the first one has committed.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import operator
import pickle
import random
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.errors import MigrationFailed
from raft_actors.addons.durable_actors.state.changes import entries, items
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.table import UnreadEntry
from raft_actors.kv.pickling import classes
from tests.support.addons.durable import DurableRig, call, live, on_a_loop, settle

pytestmark = pytest.mark.usefixtures("rig")


def release(make: Callable[[], Any] = kv.List, **settings: Any) -> Any:
    @kv.durable(transient=("cache",), **settings)
    class Chat:
        def __init__(self) -> None:
            self.items, self.other, self.cache = make(), None, None

        def run(self, function: Callable[[Any], Any]) -> Any:
            return function(self)

    return Chat()


def messages(count: int = 20) -> list[dict[str, Any]]:
    return [{"number": number, "parts": []} for number in range(count)]


def filled() -> Any:
    """Returns a restarted actor with `messages()`."""
    release().run(lambda self: self.items.extend(messages()))
    return release()


def saved() -> Any:
    return kv.read_durable(kv.connect(), "it")["items"]


def watched_count(actor: object) -> int:
    """The number of items that the next call will compare, even if that call uses none."""
    return sum(len(list(each.compared_values())) for each in live(actor)._tracker.tables())


def unpickled_count(actor: Any) -> int:
    return sum(type(each) is not UnreadEntry for each in actor.items._table._entries.values())


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    texts = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    return [each for each in texts if "each save" not in each]


def outcome(function: Callable[[Any], Any], sequence: Any) -> Any:
    try:
        return function(sequence)
    except (IndexError, ValueError, TypeError) as failure:
        return TypeError if isinstance(failure, TypeError) else type(failure)  # ours is a subclass


def random_change(rng: random.Random, *, of_a_deque: bool) -> Callable[[Any], Any]:
    at, new, method = rng.randint(-7, 7), rng.random(), operator.methodcaller
    span = slice(*(rng.choice([None, rng.randint(-7, 7)]) for _ in "ab"), rng.choice([None, None, 2, -1, -2]))
    several = [rng.random() for _ in range(rng.randrange(4))]
    changes = [method("append", new), method("extend", several), method("insert", at, new), method("pop")]
    changes += [method("__getitem__", at), method("__setitem__", at, new), method("__delitem__", at), method("reverse")]
    changes += [lambda x: x.remove(x[at]), lambda x: x.index(x[at]), lambda x: [*reversed(x)], lambda x: new in x]
    if of_a_deque:
        return rng.choice([*changes, *[method("appendleft", new), method("popleft")] * 3])
    changes += [method("__getitem__", span), method("__setitem__", span, several), method("__delitem__", span)]
    changes += [method("sort"), method("sort", key=round, reverse=True), method("pop", at), method("insert", 0, new)]
    return rng.choice([*changes, lambda x: len(operator.imul(x, at % 3 if len(x) < 9 else 1)), method("pop", "a")])


def test_a_cleared_list_is_saved_empty() -> None:
    filled().run(lambda self: self.items.clear())
    assert saved() == []


@pytest.mark.parametrize(("plain", "maxlen"), [([], None), *((deque(maxlen=x), x) for x in (None, 0, 5))])
@pytest.mark.long
def test_random_changes_give_the_plain_results_across_restarts(plain: Any, maxlen: int | None) -> None:
    rng, plain, start = random.Random(1), plain.copy(), partial(release, partial(kv.List, maxlen=maxlen))
    actor = start()
    for _ in range(40):
        changes = [random_change(rng, of_a_deque=type(plain) is deque) for _ in range(rng.choice([1, 2, 12]))]
        results = actor.run(lambda self, changes=changes: [outcome(each, self.items) for each in changes])
        assert results == [outcome(each, plain) for each in changes]
        assert saved() == list(plain)
        actor = start() if rng.random() < 0.2 else actor


def test_a_number_that_the_stored_order_lists_is_not_used_again() -> None:
    for change in (
        lambda x: (x.extend("abcd"), x.reverse()),
        lambda x: (x.pop(), x.popleft()),
        lambda x: x.extend("zw"),
    ):
        release().run(lambda self, change=change: change(self.items))
    release().run(lambda self: self.items.appendleft("y"))
    assert saved() == list("ycbzw")


def test_operators_and_copies() -> None:
    ours = kv.List([[1], [2]], maxlen=3)
    results = [ours + [3], [0] + ours, ours + ours, ours * 2, 2 * ours, ours[:1], pickle.loads(pickle.dumps(ours))]  # noqa: RUF005
    assert results == [[[1], [2], 3], [0, [1], [2]], *[[[1], [2]] * 2] * 3, [[1]], [[1], [2]]]
    assert set(map(type, results)) == {list}
    assert (ours == [[1], [2]], operator.eq([[1], [2]], ours), ours == ([1], [2]), ours == [[1]]) == (1, 1, 0, 0)
    copies = [ours.copy(), copy.copy(ours), copy.deepcopy(ours)]
    assert [(x == ours, x.maxlen, x[0] is ours[0]) for x in copies] == [(1, 3, 1), (1, 3, 1), (1, 3, 0)]
    with pytest.raises(IndexError, match="maxlen of 3"):
        ours[:0] = "ab"
    ours.append(ours)
    assert repr(ours) == "[[1], [2], [...]]"
    with pytest.raises(kv.errors.InvalidArgument, match="maxlen"):
        kv.List(maxlen=-1)


def test_a_loop_sees_what_is_appended_meanwhile() -> None:
    pending = kv.List([3])
    assert [pending.append(x - 1) or x if x else x for x in pending] == [3, 2, 1, 0]


@pytest.mark.parametrize("iterate", [iter, reversed])
@pytest.mark.parametrize("steps", [0, 1])
@pytest.mark.parametrize("length", [0, 2, 3, 6])
def test_an_iterator_follows_a_change_of_length_as_a_lists_does(iterate: Any, steps: int, length: int) -> None:
    def seen(sequence: Any) -> list[Any]:
        iterator = iterate(sequence)
        first = [next(iterator) for _ in range(steps)]
        sequence[:] = range(length)
        rest = list(iterator)
        sequence.extend("later")  # an iterator that has ended does not continue
        return [first, rest, list(iterator)]

    assert seen(kv.List("abcd")) == seen(list("abcd"))


def test_a_generator_sees_what_it_has_added_and_its_failure_keeps_that() -> None:
    ours = kv.List([1])
    with pytest.raises(ValueError, match="invalid literal"):
        ours.extend(x for x in map(int, "1223?") if x not in ours)
    assert ours == [1, 2, 3]


def test_threads_lose_no_item() -> None:
    ours = kv.List[int]()
    threads = [threading.Thread(target=lambda add=x: [*map(add, range(3000))]) for x in (ours.append, ours.appendleft)]
    for method in ("start", "join"):
        for thread in threads:
            getattr(thread, method)()
    assert ours == [*reversed(range(3000)), *range(3000)]


@pytest.mark.parametrize("unused_places", [0, 2])
@pytest.mark.parametrize("stop", [0, 1, 3])
@pytest.mark.parametrize("new", ["", "x", "xy"])
def test_an_iterator_sees_no_half_made_change_of_another_thread(unused_places: int, stop: int, new: str) -> None:
    ours, seen, readers = kv.List("dcba" + "?" * unused_places), set(), []
    ours.reverse()  # an unused place may hold the number 0, which must not be that of the first item
    del ours[:unused_places]

    def read_at_each_line(*_: Any) -> Any:
        readers.append(threading.Thread(target=lambda: seen.add(next(iter(ours), None))))
        readers[-1].start()
        readers[-1].join(0.005)  # the reader may wait for the lock
        return read_at_each_line

    tracer = sys.gettrace()
    sys.settrace(read_at_each_line)
    try:
        ours[:stop] = new
    finally:
        sys.settrace(tracer)
    for reader in readers:
        reader.join()
    assert seen == {"a", ours[0]}


def test_two_iterating_threads_get_the_same_unpickled_item() -> None:
    ours, seen = kv.List[Any]([None]), []
    other = threading.Thread(target=lambda: seen.extend(ours))

    def read(_: int) -> list[int]:
        if other.ident is None:
            other.start()
            other.join(0.05)
        return []

    ours._table._entries[0] = UnreadEntry(read)
    [item] = ours
    other.join()
    assert seen[0] is item


@pytest.mark.parametrize("allow_pickle", [True, False])
def test_a_result_is_a_plain_list_also_for_a_repeated_call(allow_pickle: bool) -> None:
    for _ in range(2):
        result = call("a", release(allow_pickle=allow_pickle).run, lambda x: x.items.append(1) or {"all": x.items})
        assert (result, type(result["all"])) == ({"all": [1]}, list)
    assert kv.read_durable(kv.connect(allow_pickle=False), "it")["items"] == [1]


@pytest.mark.parametrize("allow_pickle", [True, False])
def test_the_argument_of_a_message_is_a_plain_list(allow_pickle: bool) -> None:
    codec = live(release(allow_pickle=allow_pickle)).codec
    [argument] = codec.decode(codec.encode([kv.List([1])], is_state=False))
    assert (type(argument), argument) == (list, [1])


def test_a_list_of_the_class_is_rejected() -> None:
    with pytest.raises(kv.errors.ConfigError, match="create it in __init__"):
        kv.durable(type("Chat", (), {"history": kv.List()}))


class TestCost:
    def test_changes_at_the_ends_write_and_unpickle_only_their_items(self, store: kv.Client) -> None:
        filled().run(lambda self: self.items.reverse())
        actor, before = release(), dict(store.scan_iter(".durable/data/"))
        actor.run(lambda x: (x.items.append({}), x.items.__delitem__(slice(2)), x.items.insert(0, {}), x.items.pop(1)))
        after = dict(store.scan_iter(".durable/data/"))
        assert sum(before.get(key) != after.get(key) for key in before | after if "/t/" in key) == 5
        assert unpickled_count(actor) == 3  # the new items, and the order

    @pytest.mark.parametrize("more", [None, np.zeros(1)])
    def test_reading_all_items_compares_only_the_changed_one_in_full(self, more: Any, monkeypatch: Any) -> None:
        actor, compared, encode = filled(), [], StateCodec.encode_pieces
        actor.run(lambda self: [*self.items][0].update(more=copy.copy(more)))  # noqa: RUF015 - all items are read
        monkeypatch.setattr(StateCodec, "encode_pieces", lambda *x, **y: compared.append(repr(x[1])) or encode(*x, **y))
        actor.run(lambda self: [each["parts"].append(1) for each in self.items if each["number"] == 7] and None)
        assert [each for each in compared if "parts" in each] == [repr(saved()[7])] == ["{'number': 7, 'parts': [1]}"]

    def test_reading_all_items_looks_up_their_class_once(self, monkeypatch: pytest.MonkeyPatch) -> None:
        class Message:  # like a script's class, it cannot be imported
            number = 0

        actor, found, look_up = release(lambda: kv.List(Message() for _ in range(20))), [], classes.is_ambiguous
        actor.run(lambda self: setattr(self.items[0], "number", 1))
        monkeypatch.setattr(classes, "is_ambiguous", lambda *x: found.append(x[0]) or look_up(*x))
        assert (actor.run(lambda self: sum(each.number for each in self.items)), found) == (1, [Message])
        actor.run(lambda self: setattr([*self.items][7], "number", 2))
        assert sum(each.number for each in saved()) == 3

    def test_the_quick_comparison_sees_every_change(self) -> None:
        actor = filled()
        for value in (1, 1, 1.0, True, 1, 0.0, 0.0, -0.0, [1], [1], (1,), "a", "a", b"a", bytearray(b"a")):
            actor.run(lambda self, value=value: [*self.items][3].update(number=copy.copy(value)))
            assert repr(saved()[3]["number"]) == repr(value)

    def test_a_sampled_buffer_whose_steps_share_arrays_is_not_watched(self, caplog: pytest.LogCaptureFixture) -> None:
        def add(self: Any) -> None:
            self.items.append((self.other, new := self.other + 1))
            self.other = new
            self.items[len(self.items) // 2]

        actor = release(partial(kv.List, maxlen=8))
        actor.run(lambda self: setattr(self, "other", np.zeros(2)))
        for _ in range(20):
            actor.run(add)
        assert watched_count(actor) == 2  # the alias, and the previous one
        assert ["separate copies" in each for each in warnings(caplog)] == [True]
        actor = release()
        assert unpickled_count(actor) == 1
        assert actor.run(lambda self: self.items[-1][1] is self.other)

    def test_common_options_get_a_warning_and_are_not_watched(self, caplog: pytest.LogCaptureFixture) -> None:
        actor, options = release(), {"tools": []}
        for _ in range(items.SHARERS_MAX + 1):
            actor.run(lambda self: self.items.append({"options": options}))
        assert watched_count(actor) == 0
        assert ["an item of the list in Chat.items" in each for each in warnings(caplog)] == [True]

    def test_many_held_items_get_a_warning(self, caplog: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(entries, "HELD_ENTRIES_WARNING", 20)
        (actor := filled()).run(lambda self: setattr(self, "cache", self.items[:]))
        actor.run(id)
        assert "many entries of the container in Chat.items (20)" in caplog.text
        actor.run(lambda self: setattr(self, "cache", copy.deepcopy(self.cache)))
        assert watched_count(actor) == 0


class Message:
    def __init__(self, parts: Any) -> None:
        self.parts = parts


class Copied(Message):
    def __reduce__(self) -> tuple[Any, ...]:
        return Copied, (list(self.parts),)


SHAPES: dict[str, tuple[Callable[[], Any], Callable[[Any], Any], Callable[[Any], Any]]] = {
    "the item": (list, lambda item: item, lambda held: held),
    "a part": (lambda: {"parts": []}, lambda item: item["parts"], lambda held: held),
    "a tuple in it": (lambda: {"pair": ([], 1)}, lambda item: item["pair"], lambda held: held[0]),
    "an object's part": (lambda: Message([]), lambda item: item.parts, lambda held: held),
    "its __dict__": (lambda: Message([]), vars, lambda held: held["parts"]),
    "a weak reference": (lambda: Message([]), weakref.ref, lambda held: held().parts),
    "a weak reference to a part": (lambda: [Message([])], lambda item: weakref.ref(item[0]), lambda held: held().parts),
    "a part that its pickle copies": (lambda: Copied([]), lambda item: item.parts, lambda held: held),
    "the object of its method": (lambda: [list[str]().append], lambda item: item[0].__self__, lambda held: held),
}
"""Makes an item; returns what a holder keeps of the item; returns the list in what is kept."""


def shared_part_is_rejected() -> Any:
    return pytest.raises(kv.errors.TypeMismatch, match=r"an item of the list in Chat\.items shares")


class TestLiveItems:
    @pytest.mark.parametrize("shape", SHAPES)
    def test_a_change_by_any_holder_is_saved(self, shape: str) -> None:
        make, keep, inner = SHAPES[shape]
        actor = release(lambda: kv.List(make() for _ in range(20)))
        held = []
        actor.run(lambda self: held.append([*map(keep, self.items)][3]))
        actor.run(lambda self: len([*self.items]))
        inner(held[0]).append("late")
        actor.run(id)
        items = saved()
        assert (inner(keep(items[3])), watched_count(actor)) == (["late"], 1)
        held.clear()
        actor.run(id)
        assert watched_count(actor) == 0

    @on_a_loop
    async def test_a_task_fills_in_a_message_after_its_call(self) -> None:
        go = asyncio.Event()

        async def fill(parts: list[str]) -> None:
            await go.wait()
            parts.append("late")

        @kv.durable(transient=("task",))
        class Chat:
            def __init__(self) -> None:
                self.items = kv.List(messages())

            async def ask(self) -> None:
                self.task = asyncio.create_task(fill(self.items[0]["parts"]))

            async def count(self) -> int:
                return len([*self.items])

        await (actor := Chat()).ask()
        await actor.count()
        go.set()
        await settle()
        await actor.count()
        assert (await asyncio.to_thread(saved))[0]["parts"] == ["late"]

    @pytest.mark.parametrize("shape", ["the item", "a part", "an object's part"])
    def test_an_attribute_shares_across_a_restart(self, shape: str, caplog: pytest.LogCaptureFixture) -> None:
        make, keep, _ = SHAPES[shape]
        start = partial(release, lambda: kv.List(make() for _ in range(20)))
        start().run(lambda self: setattr(self, "other", [*map(keep, self.items)][3]))
        actor = start()
        assert unpickled_count(actor) == 1
        actor.run(lambda self: self.other.append(1))
        actor.run(lambda self: setattr(self, "other", None))
        actor = start()
        assert unpickled_count(actor) == 0
        assert (actor.run(lambda self: keep(self.items[3])), warnings(caplog)) == ([1], [])

    def test_an_attribute_shares_memory_with_a_row(self) -> None:
        def fill(self: Any) -> None:
            self.items.extend({"row": row} for row in np.zeros((20, 2)))

        (actor := release()).run(fill)
        actor.run(lambda self: setattr(self, "other", [each["row"] for each in self.items][3][:1]))
        release().run(lambda self: self.other.fill(7))
        assert saved()[3]["row"].tolist() == [7, 0]

    @pytest.mark.parametrize("way", ["a holder", "one item", "a popped item", "after a restart"])
    def test_a_change_of_a_shared_part_raises(self, way: str) -> None:
        actor, held = release(), [list[int]()]
        actor.run(lambda self: self.items.extend({"parts": held[0]} for _ in range(3)))
        if way != "a holder":
            held.clear()
        (actor := release() if way == "after a restart" else actor).run(id)
        if way == "a popped item":
            actor.run(lambda self: held.append(self.items.pop()["parts"]))
        with shared_part_is_rejected():
            actor.run(lambda self: (held[0] if held else [*self.items][0]["parts"]).append(1))  # noqa: RUF015 - reads all
        assert saved()[:2] == [{"parts": []}] * 2

    def test_a_copy_of_a_shared_part_may_change(self) -> None:
        release().run(lambda self: self.items.extend({"parts": parts} for parts in [list[int]()] * 2))
        release().run(lambda self: self.items.__setitem__(0, copy.deepcopy(self.items[0])))
        release().run(lambda self: [each["parts"].append(number) for number, each in enumerate(self.items)])
        assert saved() == [{"parts": [0]}, {"parts": [1]}]

    def test_a_read_of_items_that_were_shared_takes_the_quick_check(self, monkeypatch: pytest.MonkeyPatch) -> None:
        release().run(lambda self: self.items.extend({"parts": parts} for parts in [list[int]()] * 20))
        actor = release()
        with monkeypatch.context() as patch:
            patch.delattr(items.ListItems, "count_references")  # which every other comparison of an item calls
            assert actor.run(lambda self: sum(len(each["parts"]) for each in self.items)) == 0
        actor.run(lambda self: [*self.items][3].update(parts=[]))  # the same bytes, but no longer a shared list
        release().run(lambda self: [*self.items][3]["parts"].append(1))
        with shared_part_is_rejected():
            release().run(lambda self: [*self.items][4]["parts"].append(1))

    def test_a_holder_of_what_is_inside_a_shared_part(self) -> None:
        actor, held = release(), [list[int]()]
        actor.run(lambda self: self.items.extend([options] for options in [{"parts": held[0]}] * 2))
        with shared_part_is_rejected():
            actor.run(lambda _: held.pop().append(1))

    def test_a_change_through_a_third_item_raises(self) -> None:
        (actor := release()).run(lambda self: self.items.extend([options] for options in [{"parts": list[int]()}] * 2))
        actor.run(lambda self: self.items.append(Message(self.items[0][0]["parts"])))
        with shared_part_is_rejected():
            actor.run(lambda self: self.items[2].parts.append(1))

    def test_a_part_is_followed_again_when_few_items_are_left(self) -> None:
        actor, held = release(), list[int]()
        actor.run(lambda self: self.items.extend([held] for _ in range(items.SHARERS_MAX + 1)))
        actor.run(lambda self: self.items.__delitem__(slice(2, None)))
        with shared_part_is_rejected():
            actor.run(lambda _: held.append(1))

    def test_an_item_that_is_replaced_by_its_copy_has_changed_a_shared_part(self) -> None:
        def replace(self: Any) -> None:
            self.items[0] = copy.deepcopy(old := self.items[0])
            old[0].append(1)

        (actor := release()).run(lambda self: self.items.extend([parts] for parts in [list[int]()] * 2))
        actor.run(replace)
        assert saved() == [[[]], [[1]]]

    def test_a_thread_that_disturbs_the_search_stays_a_holder(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def disturbed(*_: Any, **__: Any) -> None:
            raise RuntimeError("dictionary changed size during iteration")

        actor, held = release(), list[int]()
        with monkeypatch.context() as patch:
            patch.setattr(items, "saved_parts", disturbed)
            actor.run(lambda self: self.items.append([held]))
        actor.run(lambda _: held.append(1))
        assert saved() == [[[1]]]

    @pytest.mark.parametrize(
        "share",
        [
            lambda self: self.items.append({"parts": self.items[0]["parts"]}),
            lambda self: [*self.items][0].update(parts=self.items[1]["parts"]),  # noqa: RUF015 - all items are read
        ],
    )
    def test_items_that_share_a_part_get_one_warning(self, share: Any, caplog: pytest.LogCaptureFixture) -> None:
        actor = filled()
        for _ in range(2):
            actor.run(share)
        assert ["separate copies" in each for each in warnings(caplog)] == [True]
        assert unpickled_count(release()) == 0

    def test_the_error_for_an_item_names_its_attribute(self) -> None:
        with pytest.raises(kv.errors.TypeMismatch, match=r"an item of the list in Chat\.items"):
            filled().run(lambda self: self.items.appendleft(x for x in ()))


def board(waiting: Any = kv.List, jobs: Any = kv.Table, **settings: Any) -> Any:
    @kv.durable(**settings)
    class Board:
        """Has only tables and lists, so its dirty checks take the shortcut while nothing is shared."""

        def __init__(self) -> None:
            self.jobs, self.index, self.waiting, self.recent = jobs(), kv.Table(), waiting(), kv.List(maxlen=2)

        def run(self, function: Callable[[Any], Any]) -> Any:
            return function(self)

    return Board()


def submit(self: Any) -> None:
    job = self.jobs["a"] = {"status": "new"}
    self.waiting.append(job)


def finish(self: Any) -> None:
    self.waiting.pop(0)["status"] = "done"


def status(self: Any) -> Any:
    return self.jobs["a"]["status"]


PLACES: dict[str, tuple[Callable[[Any, Any], Any], Callable[[Any], Any], Callable[[Any], Any]]] = {
    "the item": (lambda x, job: x.waiting.append(job), lambda x: x.waiting[-1], lambda x: x.waiting.pop()),
    "an entry": (lambda x, job: x.jobs.update(a=job), lambda x: x.jobs["a"], lambda x: x.jobs.update(a=[])),
    "in an entry": (lambda x, job: x.jobs.update(a=[job]), lambda x: x.jobs["a"][0], lambda x: x.jobs.clear()),
    "another list": (lambda x, job: x.recent.append(job), lambda x: x.recent[0], lambda x: x.recent.extend("ab")),
    "in an item": (lambda x, job: x.recent.append([job]), lambda x: x.recent[0][0], lambda x: x.recent[0].clear()),
    "the same list": (lambda x, job: x.waiting.insert(0, job), lambda x: x.waiting[0], lambda x: x.waiting.pop(0)),
}
"""Puts a job into a place of a `Board`; returns the job that is there; makes the place let go of the job."""
PAIRS = [*(("the item", x) for x in PLACES if x != "the item"), ("an entry", "in an item")]


class TestAWholeItemIsShared:
    @pytest.mark.slow(except_cases=9)
    @pytest.mark.parametrize("when", ["the same call", "a later call", "after a restart"])
    @pytest.mark.parametrize(("first", "second"), [*PAIRS, *(x[::-1] for x in PAIRS)])
    def test_it_stays_one_object_until_one_place_lets_go(
        self, first: str, second: str, when: str, rig: DurableRig, caplog: pytest.LogCaptureFixture
    ) -> None:
        (put, get, drop), (put_too, get_too, _) = PLACES[first], PLACES[second]
        actor, share = board(), lambda self: put_too(self, get(self))
        actor.run(lambda self: (put(self, Message([])), when == "the same call" and share(self)))
        if when != "the same call":
            (board() if when == "after a restart" else actor).run(share)
        actor, writes_before = board(), rig.write_count
        assert (actor.run(lambda self: get(self) is get_too(self)), rig.write_count) == (True, writes_before)
        actor.run(lambda self: get(self).parts.append(1))
        board().run(lambda self: get_too(self).parts.append(2))
        board().run(lambda self: (get(self).parts.append(3), drop(self)))
        actor = board()
        assert watched_count(actor) == 0
        assert (actor.run(lambda self: get_too(self).parts), warnings(caplog)) == ([1, 2, 3], [])

    @pytest.mark.parametrize("allow_pickle", [True, False])
    def test_a_change_of_the_popped_item_reaches_the_table(self, allow_pickle: bool) -> None:
        for step in (submit, finish):
            board(allow_pickle=allow_pickle).run(step)
        assert board(allow_pickle=allow_pickle).run(status) == "done"

    def test_a_replaced_entry_leaves_the_item_alone(self) -> None:
        for step in (submit, lambda self: self.jobs.update(a=dict(self.jobs["a"])), finish):
            board().run(step)
        assert board().run(status) == "new"

    def test_a_row_stays_a_view_of_its_entry(self) -> None:
        board().run(lambda self: self.waiting.append(self.jobs.setdefault("a", np.zeros((2, 2)))[1]))
        board().run(lambda self: self.waiting.pop().fill(7))
        assert board().run(lambda self: self.jobs["a"].tolist()) == [[0, 0], [7, 7]]

    @pytest.mark.parametrize("is_later", [False, True])
    def test_two_entries_of_tables_still_may_not_be_one_item(self, is_later: bool) -> None:
        actor = board()
        if is_later:
            actor.run(submit)
        with pytest.raises(kv.errors.TypeMismatch, match="holds the same object"):
            actor.run(lambda self: (is_later or submit(self), self.index.update(a=self.waiting[0])))
        assert actor.run(lambda self: (len(self.index), len(self.waiting))) == (0, is_later)

    def test_an_attribute_still_may_not_hold_a_part_of_the_entry(self) -> None:
        (actor := board()).run(lambda self: self.waiting.append(self.jobs.setdefault("a", Message([]))))
        with pytest.raises(kv.errors.TypeMismatch, match="shares a list"):
            actor.run(lambda self: setattr(self, "parts", self.waiting[0].parts))

    @pytest.mark.parametrize(("waiting", "jobs"), [(list, kv.Table), (kv.List, dict), (list, dict)])
    def test_a_conversion_keeps_it(self, waiting: Any, jobs: Any) -> None:
        board(waiting, jobs).run(submit)
        assert board().run(lambda self: (type(self.waiting) is kv.List, type(self.jobs) is kv.Table)) == (True, True)
        board().run(finish)
        assert board().run(status) == "done"

    @pytest.mark.parametrize(
        "change",
        [
            lambda _: {},
            lambda saved: {"waiting": kv.List(saved["jobs"].values())},
            lambda saved: {"index": saved["jobs"].copy()},
        ],
    )
    def test_a_migration_keeps_it(self, change: Any) -> None:
        board().run(submit)
        for step in (id, id, finish):
            (actor := board(version=2, migrate=lambda saved, _: saved | change(saved))).run(step)
        assert actor.run(status) == "done"

    def test_a_copy_keeps_it_and_a_reader_sees_each_change_in_both_places(self, store: kv.Client) -> None:
        board().run(submit)
        kv.admin.copy_durable(store, "it", "copy")
        board(key="copy").run(lambda self: self.waiting[0].update(status="done"))
        for key, job in (("it", {"status": "new"}), ("copy", {"status": "done"})):
            assert kv.read_durable(store, key) == {"jobs": {"a": job}, "index": {}, "waiting": [job], "recent": []}

    @on_a_loop
    async def test_an_async_call_shares_it_after_an_await(self) -> None:
        @kv.durable
        class Board:
            def __init__(self) -> None:
                self.jobs, self.waiting = kv.Table[str, Any](), kv.List[Any]()

            async def submit(self, go: asyncio.Event) -> None:
                job = self.jobs["a"] = {"status": "new"}
                await go.wait()
                self.waiting.append(job)

            async def run(self, function: Callable[[Any], Any]) -> Any:
                return function(self)

        submitting = asyncio.create_task((actor := Board()).submit(go := asyncio.Event()))
        await settle()
        assert await actor.run(status) == "new"
        go.set()
        await submitting
        await Board().run(finish)
        assert await Board().run(status) == "done"

    @pytest.mark.parametrize("at_once", [False, True])
    def test_each_attribute_gets_its_own_warning_of_a_shared_part(self, at_once: bool, caplog: Any) -> None:
        def in_the_list(self: Any) -> None:
            self.waiting.extend([options] for options in [{}] * 2)

        def in_the_table(self: Any) -> None:
            self.jobs.update(a=[options := {}], b=[options])

        actor = board()
        for step in [lambda x: (in_the_list(x), in_the_table(x))] if at_once else [in_the_list, in_the_table] * 2:
            actor.run(step)
        assert ["separate copies" in each for each in warnings(caplog)] == [True, True]
        assert {each.split()[0] for each in warnings(caplog)} == {"Board.jobs", "Board.waiting"}


def test_a_result_that_holds_many_items_gets_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    actor = release(lambda: kv.List(messages(200)))
    assert [len(actor.run(lambda self: self.items[:])) for _ in range(3)] == [200] * 3
    assert warnings(caplog) == []


class TestConversion:
    @pytest.mark.parametrize("plain", [list, partial(deque, maxlen=30)])
    def test_a_saved_list_or_deque_keeps_its_items_and_aliases(self, plain: Any) -> None:
        release(plain).run(lambda x: (x.items.extend(messages()), setattr(x, "other", x.items[-1]["parts"])))
        release(partial(kv.List, maxlen=25))
        actor = release(partial(kv.List, maxlen=25))
        assert actor.run(lambda x: (x.items.maxlen, x.other is x.items[-1]["parts"], x.items)) == (25, True, messages())

    def test_a_smaller_maxlen_drops_nothing(self, caplog: pytest.LogCaptureFixture, rig: DurableRig) -> None:
        release(messages)
        actor = release(partial(kv.List, maxlen=5))
        assert (saved(), "maxlen of Chat.items is 20" in caplog.text) == (messages(), True)
        actor.run(lambda self: setattr(self, "items", kv.List(self.items, 5)))
        rig.actor += 1
        assert release(partial(kv.List, maxlen=2)).run(lambda self: self.items) == messages()[-5:]
        assert "ignores the new values that __init__ gave to items" in caplog.text

    def test_not_while_something_else_refers_to_the_list(self, rig: DurableRig) -> None:
        release(list).run(lambda self: setattr(self, "other", [self.items]))
        rig.actor += 1
        with pytest.raises(MigrationFailed, match=r"the list items cannot become a kv\.List .* in other refers"):
            release().run(id)


@pytest.mark.parametrize(("container", "plain"), [(kv.List, list), (kv.List, deque), (kv.Table, dict)])
class TestSlowDowns:
    def test_one_inside_an_entry(self, container: Any, plain: Any, caplog: pytest.LogCaptureFixture) -> None:
        (actor := release(kv.Table)).run(lambda self: setattr(self, "other", {"a": container()}))
        actor.run(lambda self: self.items.update(a=plain()))
        assert not warnings(caplog)
        actor.run(lambda self: self.items.update(a={"inner": container()}))
        assert ["Chat.items holds a further kv.Table or kv.List" in each for each in warnings(caplog)] == [True]
        assert release(kv.Table).run(lambda self: type(self.items["a"]["inner"])) is container

    def test_a_saved_plain_one_inside_an_object(self, container: Any, plain: Any, caplog: Any) -> None:
        def migrate(state: dict[str, Any], _: int) -> dict[str, Any]:
            state["items"].steps = container(state["items"].steps)
            return state

        release(lambda: SimpleNamespace(steps=plain()))
        release(lambda: SimpleNamespace(steps=container()))
        assert ["Chat.items.steps is a plain" in x and "migrate=" in x for x in warnings(caplog)] == [True]
        actor = release(lambda: SimpleNamespace(steps=container()), version=2, migrate=migrate)
        assert actor.run(lambda self: type(self.items.steps)) is container

    @pytest.mark.parametrize("is_nested", [False, True])
    def test_a_plain_one_assigned_over_it(self, container: Any, plain: Any, is_nested: bool, caplog: Any) -> None:
        start = partial(release, lambda: SimpleNamespace(items=container()) if is_nested else container())
        start().run(lambda self: setattr(self.items if is_nested else self, "items", container()))
        assert not warnings(caplog)
        start().run(lambda self: setattr(self.items if is_nested else self, "items", plain()))
        assert [
            f"items is a plain container in the place of a kv.{container.__name__}" in x for x in warnings(caplog)
        ] == [1]
