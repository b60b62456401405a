"""Values whose loading runs the user's code: when they are loaded on trial, and what a load has changed in an entry.

Creating a second `Graph` plays a restart: the new object loads what the first one has committed.
"""

from __future__ import annotations

import enum
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock
from uuid import UUID, uuid4

import numpy as np
import pandas as pd
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.kv import cpython
from tests.support.addons import diffs
from tests.support.addons.durable import DurableRig, live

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


class Mailer:
    """Subscribes to its newsletter again when it is loaded."""

    def __init__(self, owner: Any) -> None:
        self.owner = owner
        self.sent = 0
        owner.subscribe("mailer")

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.owner.subscribe("mailer")


class RebuiltMailer(Mailer):
    def __reduce__(self) -> Any:
        return RebuiltMailer, (self.owner,)


class CallbackMailer:
    def __init__(self, owner: Any) -> None:
        self.__setstate__({"subscribe": owner.subscribe, "sent": 0})

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        state["subscribe"]("mailer")


class Newsletter:
    def __init__(self) -> None:
        self.listeners: list[str] = []
        self.places, self.table, self.log, self.mails = {}, kv.Table(), [], 0

    def subscribe(self, name: str) -> None:
        self.listeners.append(name)

    def do(self, function: Callable[[Any], Any]) -> None:
        function(self)

    def add(self, cls: type = Mailer, place: str = "places") -> None:
        getattr(self, place)["mailer"] = cls(self)

    def publish(self, place: str = "places") -> int:
        getattr(self, place)["mailer"].sent += 1
        self.mails += len(self.listeners)
        return self.mails


def newsletter(base: type = Newsletter, **settings: Any) -> Any:
    return kv.durable(transient=["listeners"], **settings)(type("Newsletter", (base,), {}))()


class Child:
    """Its hook runs the function `use` on its owner."""

    def __init__(self, owner: Any, use: Callable[[Any], object]) -> None:
        self.owner, self.use = owner, use

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.use(self.owner)


class HashedByOwner:
    def __init__(self, owner: Any) -> None:
        self.owner = owner

    def __hash__(self) -> int:
        return id(self.owner.listeners)


USES_OF_THE_OWNER: dict[str, Callable[[Any], object]] = {
    "an assignment": lambda owner: setattr(owner, "mails", 9),
    "a deletion": lambda owner: delattr(owner, "mails"),
    "vars": lambda owner: vars(owner).update(mails=9),
    "isinstance": lambda owner: 1 // isinstance(owner, Newsletter),
    "a lookup by the owner": lambda owner: 1 // dict[object, int]().get(owner, 0),
    "a comparison": lambda owner: 1 // (owner == "weekly"),
    "a message": lambda owner: kv.send(owner.subscribe, "late"),
    "a queue item": lambda owner: kv.enqueue(owner, "jobs", 1),
}


class TestATrialLeavesTheObjectAlone:
    @in_both_places
    @pytest.mark.parametrize("cls", [Mailer, RebuiltMailer, CallbackMailer])
    def test_a_hook_that_subscribes(self, place: str, cls: type) -> None:
        for each in (Newsletter(), newsletter()):
            each.add(cls, place)
            assert [each.publish(place) for _ in range(3)] == [1, 2, 3]
        assert newsletter().publish(place) == 4

    @pytest.mark.parametrize("use", USES_OF_THE_OWNER)
    def test_any_use_of_the_owner(self, use: str, rig: DurableRig, store: kv.Client) -> None:
        (actor := newsletter()).do(lambda self: self.log.append(Child(self, USES_OF_THE_OWNER[use])))
        rig.clock.advance(1)
        assert (actor.mails, actor.listeners, store.queue("jobs").qsize()) == (0, [], 0)

    @pytest.mark.parametrize("container", [set, frozenset, dict.fromkeys])
    def test_a_hash_that_needs_the_owner_is_accepted(self, container: Any) -> None:
        newsletter().do(lambda self: self.log.extend([container([HashedByOwner(self)]), "next"]))
        assert [len(each) for each in newsletter().log] == [1, 4]

    def test_the_owner_as_a_key_is_accepted_also_by_a_new_version(self) -> None:
        newsletter().do(lambda self: self.places.update({self: Child(self, id)}))
        assert len(newsletter(version=2).places) == 1

    def test_a_check_of_the_owners_type_is_told_to_use_isinstance(self) -> None:
        def add_child(is_right: Callable[[object], bool]) -> None:
            newsletter().do(lambda self: self.log.append(Child(self, lambda owner: 1 // is_right(owner))))

        with pytest.raises(kv.errors.TypeMismatch, match=r"placeholder.*isinstance"):
            add_child(lambda owner: issubclass(type(owner), Newsletter))
        add_child(lambda owner: isinstance(owner, Newsletter) and issubclass(type(owner), Newsletter))
        assert len(newsletter().log) == 1

    def test_a_hook_cancels_no_timer(self, rig: DurableRig) -> None:
        (actor := newsletter()).do(lambda self: kv.send(self.subscribe, "late", delay_s=1, timer="it"))
        actor.do(lambda self: self.log.append(Child("it", kv.cancel_timer)))
        rig.clock.advance(1)
        assert actor.listeners == ["late"]

    def test_a_hook_that_needs_an_untried_object_is_accepted(self) -> None:
        (actor := newsletter()).add(RebuiltMailer)
        actor.do(lambda self: self.log.append(Child(self.places["mailer"], lambda mailer: mailer.sent)))
        assert newsletter().publish() == 1

    @pytest.mark.parametrize("place", ["places", "other"])
    def test_the_other_objects_are_still_tried(self, place: str) -> None:
        def add_broken(self: Any) -> None:
            vars(self).setdefault(place, {})["broken"] = [self.places["mailer"], Child(self, lambda _: 1 // 0)]

        (actor := newsletter()).add()
        with pytest.raises(kv.errors.TypeMismatch, match=rf"Newsletter\.{place} cannot be saved.*ZeroDivisionError"):
            actor.do(add_broken)

    def test_a_mere_reference_to_the_object_needs_no_slow_load(self) -> None:
        with mock.patch.object(cpython, "SubstitutingUnpickler", None):
            newsletter().do(lambda self: self.log.extend([Child(self, id), partial(self.subscribe, "a")]))

    def test_the_question_whether_a_value_is_saved_by_name(self) -> None:
        (actor := newsletter()).add()
        assert not live(actor).codec.is_saved_by_name(actor.places["mailer"])
        assert actor.listeners == ["mailer"]

    @in_both_places
    @pytest.mark.parametrize("migration", ["none", "keeps the mailer", "reads the mailer"])
    def test_the_trial_of_a_new_version(self, place: str, migration: str) -> None:
        def migrate(state: dict[str, Any], _: int) -> dict[str, Any]:
            return state | {"mails": state[place]["mailer"].sent if migration == "reads the mailer" else 0}

        newsletter().add(Mailer, place)
        assert newsletter(version=2, migrate=None if migration == "none" else migrate).publish(place) == 1

    @pytest.mark.parametrize("mistake", ["migrate raises", "a saved method is gone", "a holder"])
    def test_a_wrong_new_version_still_fails_before_it_takes_the_state(self, mistake: str, rig: DurableRig) -> None:
        class Old(Newsletter):
            def retired(self) -> None:
                self.log.extend([self.retired, Node(self), deque([self]), np.array([self])])
                self.callback = self.retired
                self.me = self
                self.table["aliased"] = self.child = Child(self, id)

        class Holding(Old):
            def __init__(self) -> None:
                super().__init__()
                self.listeners.append(self.log)

        (old := newsletter(Old)).add()
        old.retired()
        base = {"migrate raises": Old, "a saved method is gone": Newsletter, "a holder": Holding}[mistake]
        migrate = {"migrate raises": lambda *_: 1 // 0, "a holder": lambda state, _: state}.get(mistake)
        rig.actor = 2
        with pytest.raises(kv.errors.DurableActorError):
            newsletter(base, version=2, migrate=migrate).publish()
        assert old.publish() == 1
