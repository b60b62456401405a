"""The warning about a pickle that loses something: what it finds, when it looks, and that looking changes nothing."""

from __future__ import annotations

import threading
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from raft_actors import kv
from raft_actors.kv.durable_actors.state.warnings import differences, losses
from tests.support.kv.boxes import Sketch, box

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
