"""A call raises if it changes a container of its class, or an object that entries of tables share."""

from __future__ import annotations

import asyncio
import copy
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from functools import cached_property
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from raft_actors import kv
from raft_actors.kv.errors import TypeMismatch
from tests.support.addons.durable import DurableRig, Exited, answer_lost, die, full, on_a_loop
from tests.support.kv.waiters import LONG_S


class Base:
    def __init__(self, _: str = "") -> None:
        self.count = 0
        self.users, self.others = kv.Table[str, Any](), kv.Table[str, Any]()

    def run(self, function: Callable[[Any], Any]) -> Any:
        return function(self)

    @kv.once(by="number")
    def run_once(self, number: int, function: Callable[[Any], Any]) -> Any:
        function(self)
        raise ValueError(number)


def durable(members: dict[str, Any] | None = None, **options: Any) -> Any:
    return kv.durable(**options)(type("Teams", (Base,), members or {}))


CONTAINERS = {
    "list": ([], lambda done: done.append(1)),
    "large list": (list(range(5000)), lambda done: done.pop()),
    "large dict": (dict.fromkeys(range(10_001)), lambda done: done.update({3: 1})),
    "many lists": ([[] for _ in range(1500)], lambda done: done[-1].append(1)),
    "histogram": ([0] * 100_001, lambda done: done.__setitem__(3, 1)),
    "set": ({1}, lambda done: done.add(2)),
    "counter": (Counter(a=1), lambda done: done.update("a")),
    "renamed key": ({"a": None}, lambda done: done.update(b=done.pop("a"))),
    "full deque": (deque([1], maxlen=1), lambda done: done.append(2)),
    "bytearray": (bytearray(), lambda done: done.append(2)),
    "nested": ({"a": [[]]}, lambda done: done["a"][0].append(1)),
}


@pytest.mark.usefixtures("rig")
class TestClassAttributes:
    @pytest.mark.parametrize("write_behind_s", [None, 60])
    @pytest.mark.parametrize(("before", "change"), CONTAINERS.values(), ids=CONTAINERS)
    def test_each_change_raises_and_is_undone(self, before: Any, change: Any, write_behind_s: float | None) -> None:
        teams = durable({"done": copy.deepcopy(before)}, write_behind_s=write_behind_s)()
        for _ in range(2):
            with pytest.raises(TypeMismatch, match=r"Teams\.done has changed.*transient="):
                teams.run(lambda self: (setattr(self, "count", 1), change(self.done)))
            if write_behind_s is None:
                assert teams.run(lambda self: (self.count, self.done)) == (0, before)
        assert type(teams).done == before

    def test_a_nested_once_method_that_raises_hides_no_change(self) -> None:
        teams = durable({"done": []})()
        with pytest.raises(TypeMismatch):
            teams.run(lambda self: self.run_once(1, lambda self: self.done.append(1)))

    def test_a_cache_a_start_and_other_code_may_change_it(self) -> None:
        def restart(self: Any, state: dict[str, Any]) -> None:
            vars(self).update(state)
            self.done.append("start")

        cls = durable({"cache": {}, "done": [], "__setstate__": restart}, transient=("cache",))
        for number in range(2):
            teams = cls()
            teams.run(lambda self: self.cache.update({len(self.cache): 1}))
            cls.done.append(number)
            assert teams.run(lambda self: (len(self.cache), self.done)) == (number + 1, cls.done)

    @pytest.mark.parametrize("words", [[0] * 40_000, dict.fromkeys(range(10_000))], ids=["list", "dict"])
    def test_a_large_container_is_named_at_the_start(self, words: Any, caplog: pytest.LogCaptureFixture) -> None:
        durable({"words": words, "codes": set(range(2000))}, transient=("words",))()
        assert "is large" not in caplog.text
        teams = durable({"words": words, "zones": [0]})()
        assert caplog.text.count("is large") == caplog.text.count("Teams.words is large") == 1
        with pytest.raises(TypeMismatch, match="zones"):
            teams.run(lambda self: self.zones.__setitem__(0, 1))

    @pytest.mark.parametrize("event", ["a deletion", "a deployment"])
    def test_a_change_is_undone_if_the_state_is_lost_in_mid_call(self, event: str, store: kv.Client) -> None:
        def interfere() -> None:
            kv.delete_durable(store, "it") if event == "a deletion" else durable(version=2)()

        def change(self: Any) -> None:
            self.done.append(1)
            thread = threading.Thread(target=interfere)
            thread.start()
            thread.join()

        teams = durable({"done": []})()
        with pytest.raises(TypeMismatch):
            teams.run(change)
        assert type(teams).done == []

    def test_an_equal_item_is_no_change(self) -> None:
        durable({"limits": {"a": 1000}})().run(lambda self: self.limits.update(a=int("1000")))

    @pytest.mark.parametrize("write_behind_s", [None, 60])
    def test_other_code_may_change_it_between_the_items_of_a_stream(self, write_behind_s: float | None) -> None:
        def sizes(self: Any) -> Iterator[int]:
            for _ in range(2):
                yield len(self.done)

        cls = durable({"done": [], "sizes": sizes}, write_behind_s=write_behind_s)
        stream = cls().sizes()
        cls.done.append(next(stream))
        assert list(stream) == [1]

    @on_a_loop
    async def test_other_code_may_change_it_while_a_call_is_suspended(self) -> None:
        async def wait(self: Any) -> list[int]:
            began.set()
            await may_end.wait()
            return list(self.done)

        began, may_end = asyncio.Event(), asyncio.Event()
        cls = durable({"done": [], "wait": wait})
        waiting = asyncio.create_task(cls().wait())
        await began.wait()
        cls.done.append(1)
        may_end.set()
        assert await waiting == [1]

    def test_other_code_may_change_it_while_the_object_has_a_thread(self) -> None:
        may_end = threading.Event()
        cls = durable({"done": [], "wait": lambda _: may_end.wait(LONG_S)})
        teams = cls()
        threads: list[threading.Thread] = []

        def start(self: Any) -> None:
            threads.append(threading.Thread(target=self.wait))
            threads[0].start()

        teams.run(start)
        cls.done.append(1)
        try:
            assert teams.run(lambda self: self.done) == [1]
        finally:
            may_end.set()
            threads[0].join()

    @on_a_loop
    async def test_a_method_in_a_thread_of_a_call_may_not(self) -> None:
        async def finish(self: Any) -> None:
            await asyncio.to_thread(self.run, lambda self: self.done.append(1))

        cls = durable({"done": [], "finish": finish})
        with pytest.raises(TypeMismatch):
            await cls().finish()
        assert cls.done == []

    def test_a_container_that_an_attribute_holds_is_saved(self, store: kv.Client) -> None:
        teams = durable({"done": []})()
        teams.run(lambda self: setattr(self, "own", self.done) or self.own.append(1))
        assert kv.read_durable(store, "it")["own"] == [1]

    @on_a_loop
    async def test_only_the_async_call_that_has_changed_it_raises(self) -> None:
        async def finish(self: Any, task: str) -> int:
            self.done.extend(task)
            await asyncio.sleep(0)
            return len(self.done)

        teams = durable({"done": [], "finish": finish})()
        results = await asyncio.gather(*map(teams.finish, ["", "a", ""]), return_exceptions=True)
        assert [each if type(each) is int else type(each) for each in results] == [0, TypeMismatch, 0]


def finish(self: Any, *tasks: str) -> tuple[int, list[str]]:
    self.count += 1
    self.done.extend(tasks)
    return self.count, list(self.done)


def entities(**members: Any) -> tuple[Any, Any]:
    cls = durable({"done": [], "finish": finish} | members, transient=("cache",))
    return cls, kv.entities(cls, "teams", hosts=1)


@pytest.mark.usefixtures("kv_store")
class TestTheClassOfEntities:
    def test_each_change_raises_once_and_is_undone(self) -> None:
        _, teams = entities()
        for name in "aab":
            with pytest.raises(TypeMismatch, match=r"Teams\.done has changed.*another one"):
                teams[name].finish.remote("x").result(LONG_S)
        assert [teams[name].finish.remote().result(LONG_S) for name in "abc"] == [(1, [])] * 3

    @pytest.mark.parametrize("take", [dict, copy.deepcopy])
    def test_an_attribute_needs_its_own_copy(self, take: Any) -> None:
        def init(self: Any, _: str) -> None:
            self.count, self.done = 0, take(self.DEFAULTS)["done"]

        _, teams = entities(__init__=init, DEFAULTS={"done": []})
        if take is dict:
            with pytest.raises(TypeMismatch, match=r"Teams\.DEFAULTS has changed.*copy\.deepcopy"):
                teams["ann"].finish.remote("x").result(LONG_S)
        else:
            assert teams["ann"].finish.remote("x").result(LONG_S) == (1, ["x"])
        assert teams["bob"].finish.remote().result(LONG_S) == (1, [])

    def test_both_cures_work(self, caplog: pytest.LogCaptureFixture) -> None:
        def init(self: Any, _: str) -> None:
            self.count, self.done = 0, []

        own = kv.entities(durable({"done": [], "finish": finish, "__init__": init}), "own", hosts=1)
        cache = kv.entities(durable({"done": [], "finish": finish}, transient=("done",)), "cache", hosts=1)
        assert [own[name].finish.remote(name).result(LONG_S)[1] for name in "ab"] == [["a"], ["b"]]
        assert [cache[name].finish.remote(name).result(LONG_S)[1] for name in "ab"] == [["a"], ["a", "b"]]
        assert caplog.messages == []

    def test_a_start_and_other_code_may_change_it(self, kv_clock: Any, caplog: pytest.LogCaptureFixture) -> None:
        def init(self: Any, name: str) -> None:
            Base.__init__(self)
            self.done.append(name)

        def restart(self: Any, state: dict[str, Any]) -> None:
            vars(self).update(state)
            self.done.append("-")

        cls, teams = entities(__init__=init, __setstate__=restart)
        for name in "ab":
            teams[name].finish.remote().result(LONG_S)
        kv_clock.advance(3600)  # deactivates both
        assert teams["a"].finish.remote().result(LONG_S) == (2, list("a-b-a-"))
        assert caplog.messages == []
        cls.done.clear()
        assert teams["a"].finish.remote().result(LONG_S) == (3, [])
        assert caplog.text.count("Teams.done has changed") == 1

    def test_a_start_in_another_thread_fails_no_call(self) -> None:
        def init(self: Any, name: str) -> None:
            Base.__init__(self)
            if name == "late":
                self.done.append(name)
                has_changed.set()
                may_end.wait(LONG_S)

        def wait(_: Any) -> bool:
            has_begun.set()
            return has_changed.wait(LONG_S)

        has_begun, has_changed, may_end = (threading.Event() for _ in range(3))
        _, teams = entities(__init__=init, wait=wait)
        waiting = teams["early"].wait.remote()
        assert has_begun.wait(LONG_S)
        starting = teams["late"].finish.remote()
        assert waiting.result(LONG_S)
        may_end.set()
        assert starting.result(LONG_S) == (1, ["late"])

    def test_a_call_that_overlaps_the_change_raises_in_its_place(self) -> None:
        def change(self: Any) -> None:
            self.done.append("x")
            has_changed.set()
            may_end.wait(LONG_S)

        has_changed, may_end = threading.Event(), threading.Event()
        _, teams = entities(change=change)
        changing = teams["a"].change.remote()
        assert has_changed.wait(LONG_S)
        with pytest.raises(TypeMismatch, match=r"Teams\.done has changed"):
            teams["b"].finish.remote().result(LONG_S)
        may_end.set()
        changing.result(LONG_S)
        assert teams["b"].finish.remote().result(LONG_S) == (1, [])

    def test_an_async_call_raises_for_a_change_before_its_await(self) -> None:
        async def change(self: Any) -> None:
            self.done.append("x")
            await asyncio.sleep(0)

        cls, teams = entities(change=change)
        with pytest.raises(TypeMismatch, match=r"Teams\.done has changed"):
            teams["a"].change.remote().result(LONG_S)
        assert cls.done == []

    def test_a_large_container_is_named_and_not_watched(self, caplog: pytest.LogCaptureFixture) -> None:
        _, teams = entities(done=[0] * 40_000)
        assert teams["a"].finish.remote("x").result(LONG_S)[0] == 1
        assert "Entities do not notice a change" in caplog.text


def found(part: Any = None, *, table: str = "users") -> Any:
    def share(self: Any) -> None:
        tags = [] if part is None else copy.deepcopy(part)
        self.users["ann"] = {"own": [], "tags": tags}
        getattr(self, table)["bob"] = SimpleNamespace(tags=tags, own=[])

    teams = durable()()
    teams.run(share)
    return teams


def tag(self: Any) -> None:
    self.users["ann"]["tags"].append("red")


PARTS = {
    "list": ([], lambda tags: tags.append(1)),
    "nested": ({"a": [set()]}, lambda tags: tags["a"][0].add(1)),
    "object": (SimpleNamespace(), lambda tags: setattr(tags, "a", 1)),
    "array": (np.zeros(3), lambda tags: tags.fill(1)),
}


@pytest.fixture(params=[False, True], ids=["at once", "after a restart"])
def later(request: pytest.FixtureRequest, rig: DurableRig) -> Callable[[Any], Any]:
    return lambda teams: durable()() if request.param else teams


class Options:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    @cached_property
    def defaults(self) -> Options:
        return Options(names=[])


class TestSharedParts:
    @pytest.mark.parametrize("part", [Options(), Options(inner=[Options(size=1)])], ids=["empty", "nested"])
    def test_filling_a_cached_property_is_no_change(self, part: Options, later: Any) -> None:
        def read(self: Any) -> None:
            for options in (tags := self.users["ann"]["tags"]), *getattr(tags, "inner", ()):
                assert options.defaults.defaults.names == []

        teams = found(part)
        for step in read, read, lambda self: self.users["bob"].tags.defaults and None:
            (teams := later(teams)).run(step)
        with pytest.raises(TypeMismatch, match="shares with another entry"):
            later(teams).run(lambda self: setattr(self.users["ann"]["tags"], "size", 2))

    @pytest.mark.parametrize("migrate", [None, lambda old, _: old], ids=["without a migration", "with one"])
    @pytest.mark.usefixtures("rig")
    def test_a_deployment_keeps_the_marks(self, migrate: Any) -> None:
        found()
        for _ in range(2):
            with pytest.raises(TypeMismatch, match="shares with another entry"):
                durable(version=2, migrate=migrate)().run(tag)

    def test_a_deletion_takes_the_marks_with_it(self, store: kv.Client) -> None:
        found()
        kv.delete_durable(store, "it")
        durable()().run(lambda self: self.users.update(ann={"own": [], "tags": []}))
        durable()().run(tag)

    @pytest.mark.parametrize("table", ["users", "others"])
    @pytest.mark.parametrize(("part", "change"), PARTS.values(), ids=PARTS)
    def test_each_change_raises_and_is_undone(self, part: Any, change: Any, table: str, later: Any) -> None:
        teams = later(found(part, table=table))
        for take in lambda self: self.users["ann"]["tags"], lambda self: getattr(self, table)["bob"].tags:
            with pytest.raises(TypeMismatch, match=r"shares with another entry.*copy\.deepcopy"):
                teams.run(lambda self, take=take: change(take(self)))
            assert repr(teams.run(take)) == repr(part)

    def test_other_parts_may_change_and_a_read_writes_nothing(self, later: Any, rig: DurableRig) -> None:
        teams = later(found())
        teams.run(lambda self: self.users["ann"]["own"].append([]) or self.users["bob"].own.append(1))
        teams = later(teams)
        write_count = rig.write_count
        assert teams.run(lambda self: (self.users["ann"]["own"], self.users["bob"].own)) == ([[]], [1])
        assert rig.write_count == write_count
        with pytest.raises(TypeMismatch):
            teams.run(tag)

    @pytest.mark.parametrize(
        "separate",
        [
            lambda self: self.users["ann"].update(tags=copy.deepcopy(self.users["ann"]["tags"])),
            lambda self: setattr(self.users["bob"], "tags", []),
            lambda self: self.users.__delitem__("bob"),
        ],
        ids=["copied", "the other is copied", "the other is deleted"],
    )
    def test_a_part_that_is_no_longer_shared_may_change(self, separate: Any, later: Any) -> None:
        teams = later(found())
        teams.run(separate)
        for _ in range(2):
            (teams := later(teams)).run(tag)
        assert later(teams).run(lambda self: self.users["ann"]["tags"]) == ["red", "red"]

    def test_a_change_through_a_removed_entry_or_a_third_one_raises(self, later: Any) -> None:
        teams = later(found())
        with pytest.raises(TypeMismatch, match="the entry 'bob'"):
            teams.run(lambda self: self.users.pop("ann")["tags"].append(1))
        teams.run(lambda self: self.users.update(eve=[self.users.pop("bob").tags]))
        with pytest.raises(TypeMismatch):
            later(teams).run(lambda self: self.users["eve"][0].append(1))

    def test_entries_that_attributes_hold_may_change_what_they_share(self, later: Any) -> None:
        def share(self: Any) -> None:
            tags: list[str] = []
            self.both = [{"tags": tags}, {"tags": tags}]
            self.users.update(zip(["ann", "bob"], self.both, strict=True))

        (teams := durable()()).run(share)
        (teams := later(teams)).run(tag)
        teams = later(teams)
        assert teams.run(lambda self: self.users["bob"]["tags"]) == ["red"]
        teams.run(lambda self: self.both.pop() and None)
        with pytest.raises(TypeMismatch):
            later(teams).run(tag)

    @pytest.mark.usefixtures("rig")
    def test_a_restart_never_raises(self) -> None:
        found()
        teams = durable({"__setstate__": lambda self, state: vars(self).update(state) or tag(self)})()
        assert teams.run(lambda self: self.users["ann"]["tags"]) == ["red"]

    @pytest.mark.parametrize("fault", [answer_lost, die, full])
    def test_the_marks_are_committed_with_the_entries(self, fault: Any, rig: DurableRig) -> None:
        teams = found()
        rig.writes.extend([fault] * (1 + (fault is full)))
        try:
            teams.run(lambda self: self.users["ann"].update(tags=[]))
        except Exited, kv.StoreFull:
            with pytest.raises(TypeMismatch):
                durable()().run(tag)
        else:
            durable()().run(tag)
