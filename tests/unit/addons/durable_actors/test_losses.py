"""The warning about a pickle that loses something: what it finds, when it looks, and that looking changes nothing."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from enum import Enum
from functools import cached_property, wraps
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from raft_actors import Group, kv
from raft_actors.addons.durable_actors.state.objects.parts import saved_parts
from raft_actors.addons.durable_actors.state.warnings import differences, id_keys, losses, module_globals
from tests.support.addons.boxes import Sketch, box

pytestmark = pytest.mark.usefixtures("rig", "own_type_rules")


class Changing:
    """Comes back with the attributes in `loaded`."""

    def __init__(self, live: dict[str, Any], loaded: dict[str, Any]) -> None:
        vars(self).update(live, _loaded=loaded)

    def __getstate__(self) -> Any:
        return vars(self)["_loaded"]

    def __len__(self) -> int:
        return len(vars(self).get("_items", ()))

    @cached_property
    def cached(self) -> None:
        pytest.fail("the comparison has run a property")


def found(value: Any) -> list[str]:
    return [str(each) for each in losses.find_losses([("x", value)], None)]


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each for each in caplog.messages if "is incomplete" in each]


@pytest.mark.parametrize(
    ("live", "loaded", "expected"),
    [
        ({"a": 1}, {}, ["x.a does not come back"]),
        ({"a": [1]}, {"a": None}, ["x.a is of type list, and comes back as NoneType"]),
        ({"a": {"k": [0, 1]}}, {"a": {"k": [0, 2]}}, ["x.a['k'][1] comes back with another value"]),
        ({"a": [0] * 999 + [1]}, {"a": [0] * 1000}, ["x.a[999] comes back with another value"]),
        ({"a": {1}}, {"a": {2}}, ["x.a[...] does not come back"]),
        ({"a": np.ones(2)}, {"a": np.zeros(2)}, ["x.a comes back with other items"]),
        ({"a": {"k": 1}}, {"a": {"new": 0, "k": 1}}, []),
        ({"_items": [1]}, {}, ["x has length 1, and comes back with length 0"]),
        ({"_a": Sketch([1])}, {"_a": Sketch([1])}, ["x._a.counts has length 1, and comes back with length 0"]),
        ({"_cache": {1: 2}, "cached": 3, "lock": threading.Lock()}, {"_cache": {}}, []),
        ({"a": np.nan, "b": np.array([np.nan])}, {"a": np.nan, "b": np.array([np.nan])}, []),
    ],
)
def test_what_counts_as_a_difference(live: Any, loaded: Any, expected: list[str]) -> None:
    assert found(Changing(live, loaded)) == expected


@pytest.mark.parametrize(("place", "path"), [("attribute", "Box.attribute"), ("entry", "Box.table['entry']")])
def test_one_warning_names_the_path_even_if_the_lost_change_causes_no_commit(
    place: str, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    actor = box()
    actor.keep({"a": Sketch([])}, place)
    assert warnings(caplog) == []
    for _ in range(9):
        actor.run(lambda self: self.kept(place)["a"].counts.append(1))
    [warning] = warnings(caplog)
    assert f"{path}['a'].counts has length" in warning


@pytest.mark.parametrize(
    ("rule", "counts"),
    [(kv.TypeRule(Sketch, save=lambda x: x.counts, load=Sketch), [1]), (kv.TypeRule(Sketch, compare=False), [])],
)
def test_each_advice_ends_the_warning(rule: kv.TypeRule, counts: list[int], caplog: pytest.LogCaptureFixture) -> None:
    box(types=[rule]).keep(Sketch([1]))
    assert (box(types=[rule]).kept().counts, warnings(caplog)) == (counts, [])


def test_checks_become_rarer_and_a_new_class_causes_one() -> None:
    check = losses.LossCheck()
    due = [n for n in range(1, 111) if check.is_due(1 if n < 50 else 2, has_changed=n > 100)]
    assert due == [1, 2, 4, 8, 16, 32, 50, 64, 101, 102, 104, 108]


def test_a_check_is_bounded_in_bytes_and_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    wide, large = [Sketch([1]) for _ in range(30)], [Sketch([1]), bytes(2000)]
    assert (len(found(wide)), len(found(large))) == (30, 1)
    monkeypatch.setattr(losses, "BYTES_MAX", 2000)
    monkeypatch.setattr(differences, "OBJECTS_MAX", 41)
    assert (len(found(wide)), len(found(large))) == (10, 0)


class Listener:
    def __init__(self, owner: Any) -> None:
        self.owner = owner

    def __setstate__(self, state: dict[str, Any]) -> None:
        state["owner"].listeners.append(self)


def test_a_copy_reaches_neither_the_actor_nor_a_file(tmp_path: Path) -> None:
    actor, scratch = SimpleNamespace(listeners=[]), Scratch(tmp_path / "file")
    values = {"listener": Listener(actor), "both": [scratch, Sketch([1])]}
    assert [each.path for each in losses.find_losses(values.items(), actor)] == ["both[1].counts"]
    assert (actor.listeners, scratch.path.exists()) == ([], True)


class Scratch:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def __del__(self) -> None:
        self.path.unlink(missing_ok=True)


# -- copies of a module's global objects ------------------------------------------------------------------------------

REFUNDS: list[int] = []
UNSET = object()


class Marker(Enum):
    UNSET = 0


class Tool:
    def __init__(self, function: Any) -> None:
        self.function = function


@Tool
def refund() -> None:
    REFUNDS.append(1)


def logged(function: Any) -> Any:
    return wraps(function)(lambda: function())  # noqa: PLW0108 - stands for a wrapper


@logged
def wrapped() -> None:
    """The module has the wrapper under this name, so the wrapper is pickled by name."""


def local_class() -> type:
    class Local:
        def use(self) -> Any:
            return refund, UNSET

    return Local


@pytest.mark.parametrize(("place", "name"), [("attribute", "Box.attribute"), ("entry", "Box.table")])
@pytest.mark.parametrize(
    ("value", "expected"), [(refund, f"the function {__name__}.refund,"), (UNSET, f"the marker {__name__}.UNSET,")]
)
def test_the_call_that_saves_a_copy_of_a_global_warns_once(
    value: Any, expected: str, place: str, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    actor = box()
    for number in range(5):  # the next commit's number is no power of two
        actor.keep(number, place)
    for number in range(9):
        actor.keep({number: [value]}, place)
        [warning] = caplog.messages
        assert warning.startswith(f"{name} holds {expected}")


@pytest.mark.parametrize(
    "value",
    [defaultdict(lambda: 0), Tool(found), wrapped, logged(found), object(), Marker.UNSET, local_class()()],
    ids=["lambda", "function", "wrapper", "nested wrapper", "own marker", "enum", "definition"],
)
def test_other_functions_and_markers_cause_no_warning(value: Any, caplog: pytest.LogCaptureFixture) -> None:
    box().keep(value)
    assert caplog.messages == []


def test_the_globals_of_a_script_count_although_no_module_has_them(caplog: pytest.LogCaptureFixture) -> None:
    script: dict[str, Any] = {"__name__": "__main__", "Tool": Tool}
    exec("NONE = object()\n@Tool\ndef find(): ...\ndef init(self): self.a, self.b = NONE, find", script)
    kv.durable(type("Script", (), {"__init__": script["init"]}))()
    assert sorted(each.partition(",")[0] for each in caplog.messages) == [
        "Script.a holds the marker __main__.NONE",
        "Script.b holds the function __main__.find",
    ]


def test_only_an_import_causes_a_new_search_of_the_modules() -> None:
    found(UNSET)
    searches = module_globals._markers_of_modules.cache_info().misses
    assert (found([object(), object()]), module_globals._markers_of_modules.cache_info().misses) == ([], searches)


def test_a_transient_tool_and_an_enum_are_the_modules_own_after_a_restart(caplog: pytest.LogCaptureFixture) -> None:
    @kv.durable(transient=["tools"])
    class Agent:
        def __init__(self) -> None:
            self.tools, self.marker = [refund], Marker.UNSET

        def is_intact(self) -> bool:
            return self.tools[0] is refund and self.marker is Marker.UNSET

    assert ([Agent().is_intact() for _ in range(2)], caplog.messages) == ([True, True], [])


# -- keys that are the id() of an object ------------------------------------------------------------------------------


@pytest.mark.parametrize("container", [dict, set, Counter, kv.Table, lambda tries: Tool([tries])])
@pytest.mark.parametrize("place", ["attribute", "entry", "the actor"])
def test_the_id_of_a_saved_object_as_a_key_warns_once(
    container: Any, place: str, caplog: pytest.LogCaptureFixture
) -> None:
    def count_a_try(self: Any) -> None:
        self.keep(job := {"name": "build"}, place)
        self.tries = container({id(self if place == "the actor" else job): 1})

    actor = box()
    for _ in range(4):
        actor.run(count_a_try)
        [warning] = caplog.messages
        assert warning.startswith("Box.tries has the id() of a saved object as a key")


def test_the_slow_search_for_id_keys_ends_with_its_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    search = Mock(wraps=saved_parts)
    monkeypatch.setattr(id_keys, "saved_parts", search)
    actor = box()
    actor.run(lambda self: setattr(self, "tries", {id(self): []}))
    for _ in range(8):
        actor.run(lambda self: self.tries[id(self)].append("failed"))
    assert search.call_count == 1


def test_the_advised_keys_survive_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    def count_a_try(self: Any) -> None:
        self.job = Tool("build")
        self.tries = {self.job: 1, self.job.function: 1, 2**47: 1}
        self.cache = Changing({"_by_id": {id(self.job): 1}}, {"_loaded": {}})

    box().run(count_a_try)
    assert box().run(lambda self: (self.tries[self.job], self.tries["build"])) == (1, 1)
    assert caplog.messages == []


# -- a `__getstate__` that changes the live object --------------------------------------------------------------------


class Careless:
    def __init__(self, removed: str, **attributes: Any) -> None:
        vars(self).update(attributes, removed=removed)

    def __getstate__(self) -> Any:
        vars(self).pop(vars(self)["removed"], None)
        return vars(self)

    @cached_property
    def cached(self) -> int:
        return 1


REMOVED = f"{__name__}.Careless.__getstate__ has removed the attribute database from the live object"


@pytest.mark.parametrize("place", ["attribute", "entry"])
def test_the_call_whose_pickle_removes_an_attribute_warns(place: str, caplog: pytest.LogCaptureFixture) -> None:
    actor = box()
    for count in range(1, 6):  # the class is known, and no comparison is due at the next commit
        actor.keep([Careless("database") for _ in range(count)], place)
    assert caplog.messages == []
    actor.run(lambda self: setattr(self.kept(place)[-1], "database", 1))
    assert [each.partition(",")[0] for each in caplog.messages] == [REMOVED]


def test_a_removal_is_reported_also_if_the_call_fails(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(kv.errors.TypeMismatch):
        box().keep([Careless("database", database=1), (x for x in [1])])
    assert REMOVED in caplog.text


def test_the_removal_of_a_cache_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    box().keep([Careless("_cache", _cache=1), Careless("cached", cached=1)])
    assert caplog.messages == []


def test_a_type_rule_silences_the_warnings_about_its_class(caplog: pytest.LogCaptureFixture) -> None:
    rules = [kv.TypeRule(cls, compare=False) for cls in (Careless, Tool)]
    box(types=rules).keep([Careless("database", database=1), refund, Tool(UNSET)])
    assert caplog.messages == []


def test_our_handles_cause_no_warning_but_a_users_object_in_one_of_our_records_does(caplog) -> None:
    actor, store = box(), kv.connect()
    store.began = "created"  # as by `kv.start`
    actor.keep([store, store.aio, store.queue("work"), Group("tally")])
    assert warnings(caplog) == []
    actor.keep(kv.types.Versioned(Sketch([1]), 7))
    [warning] = warnings(caplog)
    assert "Sketch is incomplete" in warning
