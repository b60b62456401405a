"""A durable actor's stored state under a new version of its class or of this package, and deleting that state.

The tests run without Ray, and a second object of a class plays a restart. `call(id, method)` and `begin(id, method)`
make a call under a Ray task id. A fault in `rig.writes` strikes the next commit (tests/support/addons/durable.py).
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from uuid import UUID

import pytest
from ray import ObjectRef

from raft_actors import IncompatibleVersion, kv
from raft_actors.addons.durable_actors.admin import removal
from raft_actors.addons.durable_actors.calls.methods import WRAPPED
from raft_actors.addons.durable_actors.commit import staging
from raft_actors.addons.durable_actors.errors import MigrationFailed
from raft_actors.addons.durable_actors.process import ray_objects, ray_process
from raft_actors.addons.durable_actors.store import unreserved
from tests.support import error_cases
from tests.support.addons import durable_errors
from tests.support.addons.durable import DurableRig, Exited, after, call, die, passes

pytestmark = pytest.mark.usefixtures("rig")


@kv.durable
class First:
    def __init__(self) -> None:
        self.names: list[Any] = []

    def add(self, *names: Any) -> int:
        self.names += names
        return len(self.names)


def to_a_dict(attributes: dict[str, Any], version: int) -> dict[str, Any]:
    return {"names": dict.fromkeys(attributes["names"], version)}


def second(migrate: Callable[..., Any] | None = to_a_dict, version: int = 2, init: Any = lambda: 7) -> Any:
    @kv.durable(version=version, migrate=migrate)
    class Second:
        def __init__(self) -> None:
            self.names = kv.Table[str, Any]()
            self.added = init()

        def add(self, name: str, value: Any = 0) -> int:
            self.names[name] = value
            return len(self.names)

    return Second()


@pytest.mark.long
def test_a_migration_keeps_the_records(store: kv.Client) -> None:
    call("a", First().add, "x", "y")
    migrated = second()
    assert (call("a", migrated.add, "z"), call("b", second().add, "z")) == (2, 3)
    assert kv.read_durable(store, "it") == {"names": {"x": 1, "y": 1, "z": 0}, "added": 7}
    assert kv.list_durable(store) == [kv.types.DurableState("it", "Second", 2, ("added", "names"))]


@pytest.mark.parametrize("writes", range(1, 8))
def test_a_migration_that_dies_at_any_write_happens_once(
    writes: int, rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 2)
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 5)
    First().add("x", "y", "z")
    rig.writes.extend([*[passes] * writes, die])
    with pytest.raises(Exited):
        second()
    assert kv.read_durable(store, "it")["names"] in (["x", "y", "z"], {"x": 1, "y": 1, "z": 1})
    second()
    assert kv.read_durable(store, "it") == {"names": {"x": 1, "y": 1, "z": 1}, "added": 7}
    assert store.count(".durable/data/") == 3 + 2 + 1  # entries, attributes and the index


class TestADictBecomesATable:
    @staticmethod
    def release(container: Any, **settings: Any) -> Any:
        @kv.durable(**settings)
        class Registry:
            def __init__(self) -> None:
                self.items, self.other, self.cache = container(), None, threading.local()

            def run(self, function: Callable[[Any], Any]) -> Any:
                return function(self)

        return Registry()

    @pytest.mark.parametrize(
        ("hold", "holder"),
        [
            (lambda self: setattr(self, "other", self.items), "other"),
            (lambda self: setattr(self, "other", [SimpleNamespace(items=self.items)]), "other"),
            (lambda self: setattr(self, "other", self.items.keys()), "other"),
            (lambda self: setattr(self, "other", kv.Table({1: self.items})), "other"),
            (lambda self: self.items.update(child={"parent": self.items}), "items"),
        ],
    )
    def test_not_while_something_else_refers_to_the_dict(self, hold: Any, holder: str, rig: DurableRig) -> None:
        (old := self.release(dict)).run(hold)
        rig.actor += 1
        with pytest.raises(MigrationFailed, match=rf"the dict items .* in {holder} refers .* migrate="):
            self.release(kv.Table).run(id)
        old.run(lambda self: self.items.update(a=1))

    def test_a_migration_gives_the_table_to_both(self) -> None:
        self.release(dict).run(lambda self: setattr(self, "other", self.items))
        table = kv.Table[str, int]
        self.release(table, version=2, migrate=lambda saved, _: dict.fromkeys(saved, table(saved["items"])))
        self.release(table, version=2).run(lambda self: self.other.update(a=1))
        assert self.release(table, version=2).run(lambda self: dict(self.items)) == {"a": 1}

    def test_the_values_may_be_shared_and_refer_to_the_actor(self) -> None:
        def fill(self: Any) -> None:
            self.other = self.items["current"] = [self]
            self.items.update(dict.fromkeys("ab", []))  # noqa: RUF024 - one list under two keys

        self.release(dict).run(fill)
        self.release(kv.Table)
        found = self.release(kv.Table).run(lambda x: (x.other is x.items["current"], x.items["a"] is x.items["b"]))
        assert found == (True, True)


def test_a_release_whose_constructor_fails_replaces_nothing(rig: DurableRig, store: kv.Client) -> None:
    old = First()
    rig.actor = 2
    for init, error in ((lambda: 1 / 0, ZeroDivisionError), (lambda: (x for x in ()), kv.errors.TypeMismatch)):
        rig.actor += 1
        with pytest.raises(error):
            second(init=init)
    assert (old.add("x"), kv.list_durable(store)[0].version) == (1, 1)


def test_a_release_that_keeps_a_replaced_object_replaces_nothing(rig: DurableRig, store: kv.Client) -> None:
    def init(self: Any) -> None:
        self.names = self.view = []

    old = First()
    rig.actor = 2
    with pytest.raises(kv.errors.DurableActorError, match="view would keep the old object"):
        kv.durable(version=2, transient=("view",))(type("First", (), {"__init__": init}))()
    assert (old.add("x"), kv.list_durable(store)[0].version) == (1, 1)


def test_a_release_whose_setstate_fails_says_so_and_can_be_rolled_back(rig: DurableRig, store: kv.Client) -> None:
    call("a", First().add, "x")
    rig.actor = 2
    broken = type("First", (First,), {"__setstate__": lambda *_: 1 / 0})
    with pytest.raises(ZeroDivisionError, match="create the actor again, from the earlier class"):
        kv.durable(version=2, migrate=to_a_dict)(broken)()
    rig.actor = 3
    back = First()
    assert (call("a", back.add, "x"), back.add("y"), kv.list_durable(store)[0].version) == (1, 2, 1)


def test_a_migration_accounts_for_every_attribute_that_may_still_be_used(store: kv.Client) -> None:
    second(version=1).add("x")
    with pytest.raises(MigrationFailed, match="left out added"):
        second(lambda old, _: {"names": old["names"]}).add("y")
    assert second(lambda old, _: old | {"added": kv.MISSING}, init=lambda: 8).add("y") == 2
    renamed = kv.durable(version=3, migrate=lambda old, _: {"names": list(old["names"])})(type("Third", (First,), {}))
    assert kv.read_durable(store, "it")["added"] == 8
    assert (renamed().add("z"), kv.read_durable(store, "it")) == (3, {"names": ["x", "y", "z"]})


def test_another_class_cannot_use_the_state_without_a_migration(rig: DurableRig) -> None:
    old = First()
    rig.actor = 2
    with pytest.raises(kv.errors.DurableActorError, match="belongs to the class First, not to Other"):
        type("Other", (First,), {})().add("x")
    assert old.add("y") == 1


class Doomed:
    pass


def test_plain_attributes_stay_readable_when_a_class_is_gone(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = First()
    vars(old).update(large=[Doomed() for _ in range(2000)], share=Fraction(1, 2))
    old.add({1: {"x"}})
    monkeypatch.delitem(globals(), "Doomed")
    for reader, share in ((store, Fraction), (kv.connect(allow_pickle=False), kv.types.Encoded)):
        read = kv.read_durable(reader, "it")
        assert (read["names"], type(read["large"]), type(read["share"])) == ([{1: {"x"}}], kv.types.Encoded, share)
    rig.actor = 2
    with pytest.raises(MigrationFailed, match=r"cannot be loaded into First .*Doomed"):
        First().add("y")
    rig.actor = 3
    with pytest.raises(MigrationFailed, match="the classes of large are gone"):
        second(lambda old, _: old | {"names": {}}).add("y")
    rig.actor = 4
    assert second(lambda old, _: old | {"names": {}, "large": kv.MISSING}).share == Fraction(1, 2)


def put_the_state_of_release_1_0_0(store: kv.Client) -> None:
    """Python 3.11 wrote the file, whose pickles use every name of raft_actors/_renamed.py. Never write it again."""
    stored = json.loads(Path(__file__).with_name("state_of_1.0.0.json").read_text())
    unreserved(store).put_many({key: kv.types.Encoded(bytes.fromhex(value)) for key, value in stored.items()})


def test_a_state_of_release_1_0_0_loads_with_its_once_calls(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    @kv.durable(across_jobs=True)
    class Released:
        def __init__(self) -> None:
            self.durable_class = None

        @kv.once(by="order")
        def fill(self, order: str, details: Any) -> str:
            raise AssertionError("release 1.0.0 has already run this call")

        def describe(self: Any) -> tuple[Any, ...]:
            class_name = self.durable_class and self.durable_class.__name__
            return self.table["a"] == [self], self.event.is_set(), self.reference, self.handle, class_name

    put_the_state_of_release_1_0_0(store)
    monkeypatch.setattr(ray_objects, "reference_to", lambda outcome: f"reference to {outcome[1]}")
    monkeypatch.setattr(ray_process, "find_actor", lambda name, _: f"handle of {name}")
    assert type(kv.read_durable(kv.connect(allow_pickle=False), "it")["table"]) is dict
    assert Released().describe() == (True, True, "reference to 5", "handle of other", "Helper")
    details = [UUID(int=1), date(2026, 1, 1), Decimal(1), {"a": {1.5, b"b"}}, list(range(1001)), len, ObjectRef.nil()]
    assert Released().fill("first", details) == "filled"
    with pytest.raises(kv.InvalidArgument, match="other arguments"):
        Released().fill("first", details[1:])


def test_a_durable_class_that_release_1_0_0_stored_loads_with_todays_fields(store: kv.Client) -> None:
    put_the_state_of_release_1_0_0(store)
    helper = kv.decode(kv.read_durable(store, "it")["durable_class"])
    assert helper.__name__ == "Helper"
    methods = [method for each in vars(helper).values() if (method := getattr(each, WRAPPED, None))]
    assert {(each.once_by, each.is_resumable, each.is_generator) for each in methods} == {(None, False, False)}


def put_a_state_of_format_1(store: kv.Client) -> None:
    unreserved(store).put(
        ".durable/actors/it", {"format": 1, "class": "First", "version": 1, "fields": {"names": "value"}}
    )


def test_a_state_from_before_the_first_release_is_rejected_until_it_is_deleted(store: kv.Client) -> None:
    put_a_state_of_format_1(store)
    actor = First()
    for use in (lambda: actor.add("x"), lambda: kv.read_durable(store, "it")):
        with pytest.raises(kv.errors.IncompatibleVersion, match=r"from before raft-actors 1\.0\.0"):
            use()
    kv.delete_durable(store, "it")
    assert actor.add("x") == 1


def test_a_migration_opens_pickles() -> None:
    First().add(Fraction(1, 2))
    assert second(lambda fields, _: {"names": {str(fields["names"][0] * 2): 0}}).add("1") == 1


def test_a_migration_may_be_larger_than_a_commit(store: kv.Client) -> None:
    First()
    assert second(lambda *_: {"names": dict.fromkeys("abcdefghij", bytes(2**20))}).add("k") == 11


def test_an_older_class_fails_in_its_constructor_and_leaves_the_newer_instance_alone(rig: DurableRig) -> None:
    newer = second()
    rig.actor = 2
    with pytest.raises(kv.errors.DurableActorError, match="version 2, and First has 1"):
        First()
    assert newer.add("y") == 1
    rig.actor = 3
    assert second().add("z") == 2


def test_an_older_class_that_meets_the_state_only_at_a_call_ends_permanently(rig: DurableRig, store: kv.Client) -> None:
    second()
    rig.actor = 2
    rig.reads.append(mock.Mock(side_effect=kv.errors.UnknownStore("no store yet")))
    older = First()
    for _ in range(2):
        with durable_errors.CLASS_OUTDATED.raises():
            older.add("x")
        assert rig.processes[-1].has_ended
        kv.delete_durable(store, "it")


def test_a_failing_setstate_advises_a_migration_which_cures_it() -> None:
    class Renamed(First):
        def __setstate__(self, state: dict[str, Any]) -> None:
            self.names = state["words"]

    Renamed.__name__ = "First"
    First().add("x")
    with pytest.raises(KeyError, match=r"raise version= .* migrate="):
        Renamed()
    cured = kv.durable(version=2, migrate=lambda old, _: old | {"words": old["names"]})(Renamed)
    assert cured().add("y") == 2


def test_an_older_class_that_was_about_to_start_is_rejected_too(rig: DurableRig) -> None:
    First()
    started = list[Any]()
    rig.writes.append(after(lambda: started.append(second())))
    with durable_errors.CLASS_OUTDATED.raises():
        First().add("x")
    assert started[0].add("y") == 1


@pytest.mark.parametrize(
    ("migrate", "version"),
    [
        (None, 2),
        (to_a_dict, 1),
        (lambda *_: 1 / 0, 2),
        (lambda *_: None, 2),
        (lambda *_: {"other": 1}, 2),
        (lambda *_: {"names": (x for x in ())}, 2),
    ],
)
def test_a_state_that_does_not_fit_stays_with_its_actor(migrate: Any, version: int, rig: DurableRig) -> None:
    old = First()
    old.add("x")
    rig.actor = 2
    unfit = second(migrate, version)
    for count in (2, 3):
        with pytest.raises(MigrationFailed):
            unfit.add("y")
        assert old.add("z") == count
    rig.actor = 3
    repaired = second()
    with pytest.raises(kv.errors.ActorReplaced):
        unfit.add("y")
    assert repaired.add("y") == 3


def test_a_migration_that_failed_is_tried_again_and_takes_the_latest_state(rig: DurableRig) -> None:
    old, failures = First(), [OSError()]

    def migrate(fields: dict[str, Any], version: int) -> dict[str, Any]:
        if failures:
            raise failures.pop()
        return to_a_dict(fields, version)

    new = second(migrate)
    rig.writes.append(after(lambda: old.add("x")))
    assert (new.add("y"), rig.writes) == (2, type(rig.writes)())


def test_the_trial_of_a_migration_gets_no_state_that_is_being_removed(rig: DurableRig, store: kv.Client) -> None:
    def migrate(fields: dict[str, Any], version: int) -> dict[str, Any]:
        given.append(fields)
        return to_a_dict(fields, version)

    given = list[Any]()
    First().add("x")
    rig.reads.extend([passes, lambda send: (send(), kv.delete_durable(store, "it"))[0]])  # the manifest's read
    assert (second(migrate).add("y"), given) == (1, [])


def test_a_newer_format_is_rejected_and_unknown_fields_are_ignored(store: kv.Client) -> None:
    First().add("x")
    manifest = store.get(".durable/actors/it")
    unreserved(store).put(".durable/actors/it", manifest | {"later": 1})
    assert First().add("y") == 2
    for value, error in (({"format": 9}, IncompatibleVersion), (manifest | {"initial": 1}, kv.errors.ValueUnreadable)):
        unreserved(store).put(".durable/actors/it", value)
        for use in (First().add, lambda: kv.read_durable(store, "it"), lambda: kv.list_durable(store)):
            with pytest.raises(error):
                use()
    assert kv.delete_durable(store, "it")


def test_a_deletion_removes_all_keys_of_this_actor_and_a_living_one_begins_again(
    store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    neighbour = kv.durable(key="it/s")(type("Neighbour", (First,), {}))()
    neighbour.add("n")
    keys, living = list(store.scan()), First()
    call("a", living.add, "x", "y")
    assert (kv.delete_durable(store, "it"), kv.delete_durable(store, "it"), list(store.scan())) == (True, False, keys)
    with error_cases.UNKNOWN_ACTOR.raises():
        kv.read_durable(store, "it")
    assert (call("b", living.add, "z"), neighbour.add("m")) == (1, 2)
    assert "'it' was restored or deleted, or replaced by a copy, under the running First" in caplog.text


def test_a_deletion_spares_the_state_of_an_instance_that_starts_meanwhile(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removal, "KEYS_AT_ONCE", 1)
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 1)
    call("a", First().add, "x", "y")
    rig.reads += [*[passes] * 3, after(lambda: call("a", First().add, "z"))]  # after the deletion's first commit
    kv.delete_durable(store, "it")
    assert (kv.read_durable(store, "it"), store.count(".durable/data/")) == ({"names": ["z"]}, 3)


@pytest.mark.parametrize("reads", range(3))
def test_a_class_whose_trial_has_failed_does_not_supersede_one_that_starts_beside_its_next_try(
    reads: int, rig: DurableRig
) -> None:
    def start_the_repaired_one() -> None:
        rig.actor = 3
        repaired.append(second())

    First().add("x")
    rig.actor, repaired = 2, list[Any]()
    unfit = second(lambda *_: 1 / 0)
    rig.reads.extend([*[passes] * reads, after(start_the_repaired_one)])
    with pytest.raises(kv.errors.ActorReplaced):
        unfit.add("y")
    assert repaired[0].add("z") == 2
