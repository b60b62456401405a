"""Values whose loading runs the user's code: when they are loaded on trial, and what a load has changed in an entry.

Creating a second `Graph` plays a restart: the new object loads what the first one has committed.
"""

from __future__ import annotations

import enum
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock
from uuid import UUID, uuid4

import numpy as np
import pandas as pd
import pytest

from raft_actors import kv
from raft_actors.kv.durable_actors.state.objects.pickling import StateCodec
from tests.support.kv import diffs
from tests.support.kv.durable import DurableRig

pytestmark = pytest.mark.usefixtures("rig")


@kv.durable
class Graph:
    def __init__(self) -> None:
        self.places, self.table, self.log = {}, kv.Table(), []

    def run(self, function: Callable[[Any], Any], place: str = "places") -> Any:
        """`place`: "places" for an attribute, and "table" for an entry."""
        return function(getattr(self, place))


in_both_places = pytest.mark.parametrize("place", ["places", "table"])


@dataclass(frozen=True)
class Node:
    name: Any
    links: Any = field(default_factory=set, compare=False)


@dataclass(frozen=True, slots=True)
class Point:
    x: int = 0


class Checked:
    value = 1

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.value = 1 // state["value"]


class Rebuilt:
    def __init__(self, value: int = 1) -> None:
        self.value = 1 // value

    def __reduce__(self) -> Any:
        return Rebuilt, (self.value,)


class Index:
    def __init__(self, words: list[Any]) -> None:
        self.words = words

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.words = state["words"]
        assert all(self.words)


class Ruled:
    value = 1


class Slotted:
    __slots__ = ("inverse",)

    def __setattr__(self, name: str, value: int) -> None:
        object.__setattr__(self, "inverse", value if name == "value" else 1 // value)


class Colour(enum.Enum):
    RED = 1


class Pair(NamedTuple):
    first: int = 0


class TestATrialIsRepeated:
    @in_both_places
    @pytest.mark.parametrize(
        ("make", "link"),
        [(set, set.add), (dict, dict.setdefault), (set, lambda links, node: links.add((1, node)))],
    )
    def test_frozen_dataclasses_that_a_later_call_links(self, place: str, make: Any, link: Any) -> None:
        def linking(link: Any) -> Any:
            return lambda at: [link(one.links, other) for one, other in (at["k"], at["k"][::-1])] and None

        (graph := Graph()).run(lambda at: at.update(k=[Node(name, make()) for name in "ab"]), place)
        with pytest.raises(kv.errors.TypeMismatch, match=r"loaded again.*link such objects in lists, or by ids"):
            graph.run(linking(link), place)
        graph.run(linking(lambda links, node: link(links, node.name)), place)
        graph.run(lambda at: at.update(k=[Node(name, []) for name in "ab"]), place)
        graph.run(linking(list.append), place)
        assert Graph().run(lambda at: at["k"][0].links[0].links[0] is at["k"][0], place)

    @in_both_places
    @pytest.mark.parametrize("cls", [Checked, Rebuilt, Slotted, Ruled])
    @pytest.mark.usefixtures("own_type_rules")
    def test_a_hook_that_rejects_a_later_value(self, place: str, cls: type) -> None:
        rule = kv.TypeRule(Ruled, save=lambda ruled: ruled.value, load=load_ruled)
        with_rule = kv.durable(types=[rule])(type("Graph", (Graph,), {}))
        (graph := with_rule()).run(lambda at: at.update(k=cls()), place)
        with pytest.raises(kv.errors.TypeMismatch, match="loaded again, ZeroDivisionError"):
            graph.run(lambda at: setattr(at["k"], "value", 0), place)
        assert with_rule().run(lambda at: type(at["k"]), place) is cls

    def test_a_hook_that_reads_what_an_earlier_attribute_holds(self) -> None:
        (graph := Graph()).run(lambda places: places.update(words=["a"], other=0))
        graph.run(lambda log: log.append(Index(graph.places["words"])), "log")
        graph.run(lambda places: places["words"].append("b"))
        with mock.patch.object(StateCodec, "_try_load") as trial:
            graph.run(lambda places: places.update(other=2))
        assert not trial.called
        with pytest.raises(kv.errors.TypeMismatch, match=r"Graph\.log cannot be saved.*AssertionError"):
            graph.run(lambda places: places["words"].append(None))
        assert Graph().run(lambda log: log[0].words, "log") == ["a", "b"]

    @pytest.mark.parametrize("holder", ["log", "places"], ids=["alone", "shared with another attribute"])
    def test_a_hook_that_reads_a_container_with_diffs(self, holder: str, monkeypatch: pytest.MonkeyPatch) -> None:
        saved, graph = diffs.lower_limits(monkeypatch, items_min=20), Graph()

        def fill(log: list[Any]) -> None:
            log.append(Index(list(range(1, 500))))
            graph.places.update(other=list(range(500)), words=log[0].words if holder == "places" else None)

        graph.run(fill, "log")
        graph.run(lambda log: log[0].words.append(1), "log")
        graph.run(lambda places: places["other"].append(1))
        with mock.patch.object(StateCodec, "_try_load") as trial:
            graph.run(lambda places: places["other"].append(2))
        assert (saved["diff"], trial.called) == (3, False)
        with pytest.raises(kv.errors.TypeMismatch, match=r"Graph\.log cannot be saved.*AssertionError"):
            graph.run(lambda log: log[0].words.append(None), "log")
        assert Graph().run(lambda log: log[0].words[-2:], "log") == [499, 1]

    def test_not_for_an_unchanged_attribute_or_an_exempt_class(self) -> None:
        exempt = [{Colour.RED, Path("a"), UUID(int=1), Pair()}, Counter("a"), deque(), np.zeros(1), Point()]
        (graph := Graph()).run(lambda at: at.update(k=[Rebuilt(), {Node("a")}]))
        graph.run(lambda log: log.extend([*exempt, pd.DataFrame({"a": ["x"]}, dtype="category")]), "log")
        with mock.patch.object(StateCodec, "_try_load") as trial:
            graph.run(lambda log: log.append(1), "log")
        assert not trial.called


def load_ruled(value: int) -> Ruled:
    (ruled := Ruled()).value = 1 // value
    return ruled


class Order:
    def __init__(self) -> None:
        self.item = "tea"

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"id": uuid4()} | state)


class TestALoadedEntry:
    @pytest.mark.parametrize("wrap", [lambda order: order, Node])
    def test_what_setstate_has_changed_is_committed_once(self, wrap: Any, rig: DurableRig) -> None:
        def read_id(table: Any) -> UUID:
            return getattr(table["k"], "name", table["k"]).id

        Graph().run(lambda table: table.update(k=wrap(Order())), "table")
        assert Graph().run(read_id, "table") == Graph().run(read_id, "table")
        graph, writes_before = Graph(), rig.write_count
        graph.run(read_id, "table")
        assert rig.write_count == writes_before

    def test_a_set_in_another_order_is_no_change(self, rig: DurableRig) -> None:
        numbers = set(range(100))
        for number in set(range(100)) - {1, 8}:
            numbers.remove(number)
        assert list(numbers) != list(set(list(numbers)))  # noqa: C414 - as a load builds the set
        Graph().run(lambda table: table.update(k=Node("a", numbers)), "table")
        graph, writes_before = Graph(), rig.write_count
        assert (graph.run(lambda table: table["k"].links, "table"), rig.write_count) == ({1, 8}, writes_before)
