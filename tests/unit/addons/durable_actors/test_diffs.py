"""Large flat containers are saved as diffs: what that writes, and that every reader gets the container back."""

from __future__ import annotations

import enum
import heapq
import random
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, tzinfo
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit.staging import apply_changes
from raft_actors.addons.durable_actors.layout import CONTAINERS, Changes
from raft_actors.addons.durable_actors.state.changes import tracker
from raft_actors.addons.durable_actors.state.changes.chunks import sizes_by_path
from raft_actors.addons.durable_actors.state.changes.diffs import container, journal, tracking
from raft_actors.addons.durable_actors.state.changes.diffs.edits import apply_edits, are_identical, find_edits
from raft_actors.addons.durable_actors.state.changes.tracker import ChangeTracker
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.store import unreserved
from tests.support.addons import diffs
from tests.support.addons.durable import DurableRig

LARGE = tracking.ITEMS_MIN


class SavedAttributes:
    """Attributes, and a dict as their store."""

    def __init__(self, **attributes: Any) -> None:
        self.live, self.stored = SimpleNamespace(**attributes), dict[str, Any]()
        self.tracker = self._open()
        self.save()

    def _open(self) -> ChangeTracker:
        return ChangeTracker("It", StateCodec(None, allow_pickle=True, timeout_s=0), self.stored)

    def save(self) -> Changes:
        apply_changes(self.stored, changes := self.tracker.dirty_check(vars(self.live)))
        return changes

    def restart(self) -> Changes:
        self.live, self.tracker = SimpleNamespace(), self._open()
        self.tracker.load(vars(self.live))
        return self.save()

    def reloaded(self) -> Any:
        self.save()
        self.restart()
        return self.live

    @property
    def has_diffs(self) -> bool:
        return any(path.startswith(CONTAINERS) for path in self.stored)


def size_of(values: Changes) -> int:
    return sum(sizes_by_path(values).values())


@pytest.fixture
def saved(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    return diffs.lower_limits(monkeypatch, items_min=50, shifts_max=1000)


@dataclass(frozen=True)
class Reading:
    value: Any


@dataclass(frozen=True, slots=True)
class SlottedReading:
    value: Any


class NamedReading(NamedTuple):
    value: Any


@dataclass
class MutableZone(tzinfo):
    rules: Any = None


class Shade(enum.Enum):
    LIGHT = 1
    DARK = 2


# -- edits ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("distinct", [1, 2, 5, 1000])
def test_edits_turn_the_old_list_into_the_new_one(distinct: int) -> None:
    rng, pool = random.Random(distinct), [object() for _ in range(distinct)]
    for _ in range(500):
        new = (old := rng.choices(pool, k=rng.choice([0, 1, 20, 300]))).copy()
        for _ in range(rng.randrange(5)):
            at = rng.randint(0, len(new))
            new[at : at + rng.choice([0, 1, 2, 40])] = rng.choices(pool, k=rng.choice([0, 1, 2, 40]))
        edits, removed = find_edits(old, new, 10**6)
        assert Counter(old + [x for _, _, inserted in edits for x in inserted]) == Counter(new + removed)
        apply_edits(old, edits)
        assert are_identical(old, new)


# -- cost -------------------------------------------------------------------------------------------------------------

SHAPES: dict[str, tuple[Callable[[list[str]], Any], Callable[[Any, str], Any]]] = {
    "oldest out, one in": (lambda x: {k: k.upper() for k in x}, lambda x, k: (x.pop(next(iter(x))), x.update({k: k}))),
    "to the end": (dict.fromkeys, lambda x, _: x.update({(k := [*x][len(x) // 2]): x.pop(k)})),
    "pop(0)": (list, lambda x, _: x.pop(0)),
    "add": (set, set.add),
    "full deque": (lambda x: deque(x, len(x)), lambda x, k: x.extend([k, k + "a", k + "b"])),
    "heap": (lambda x: list(enumerate(x)), lambda x, k: heapq.heapreplace(x, (LARGE, k))),
    "records": (lambda x: list(map(Reading, x)), lambda x, k: x.append(Reading(k))),
}


@pytest.mark.long
@pytest.mark.parametrize(("make", "change"), SHAPES.values(), ids=SHAPES)
def test_a_small_change_of_a_nested_and_shared_container_writes_little(make: Any, change: Any) -> None:
    items = make([f"item {n}" for n in range(LARGE)])
    state = SavedAttributes(outer={"inner": SimpleNamespace(items=items)}, other=[items])
    for n in range(3):
        change(items, f"new {n}")
        assert 0 < size_of(changes := state.save()) <= 4096
        assert state.tracker.bytes_by_attribute(changes).keys() == {"other"}
    assert state.save() == {}
    assert not any(path.startswith(CONTAINERS) for path in state.restart())
    assert state.live.other[0] is state.live.outer["inner"].items
    assert state.live.other[0] == items if type(items) is set else repr(state.live.other[0]) == repr(items)


@pytest.mark.long
def test_compactions_bound_the_stored_size_and_the_mean_write(saved: Counter[str]) -> None:
    state = SavedAttributes(items={f"key {n:05}": n + 0.5 for n in range(1000)})
    first_bytes, written_bytes = size_of(state.stored), 0
    for n in range(300):
        del state.live.items[f"key {n:05}"]
        state.live.items[f"key {n + 1000:05}"] = 0.5
        written_bytes += size_of(state.save())
        assert size_of(state.stored) <= first_bytes + 2 * journal.spare_bytes(first_bytes)
        if n % 70 == 0:
            assert [*state.live.items.items()] == [*state.reloaded().items.items()]
    assert saved["compaction"] >= 3
    assert written_bytes / 300 < 4000


def test_a_container_that_has_grown_is_found_but_not_by_a_reading_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "ITEMS_MIN", 100)
    state = SavedAttributes(items=list(range(99)))
    for n in range(2 * tracking.SEARCH_PAUSE_MIN):
        state.live.items.append(n)
        assert state.save()
        assert not state.save()
    assert state.has_diffs
    state.live.items.clear()
    state.save()
    assert state.stored.keys() == {"index", "a/items"}


def test_what_gains_nothing_from_diffs_is_pickled_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "ITEMS_MIN", 200)
    numbers = range(200)
    state = SavedAttributes(rebuilt=[*numbers], refilled=[*numbers], copied=Counter(numbers), mixed=[*numbers, []])
    for n in range(100):
        state.live.rebuilt = [*state.live.rebuilt, n]
        state.live.refilled[:] = [each + 0.5 for each in state.live.refilled]
        state.save()
        assert n < 2 or not state.has_diffs


@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize("is_kept_outside", [False, True])
def test_a_container_that_has_left_the_state_leaves_the_store(is_kept_outside: bool) -> None:
    state = SavedAttributes(nested=[list(range(100))], data=b"" if is_kept_outside else b"j\0\1\0\0")
    _outside = state.live.nested.copy() if is_kept_outside else None
    assert state.has_diffs
    state.live.nested.clear()
    state.save()
    assert not state.has_diffs


def test_common_constants_are_flat(saved: Counter[str]) -> None:
    state = SavedAttributes(items=list(range(100)))
    state.live.items += (added := [NamedReading(1), SlottedReading(b""), datetime.now(UTC), frozenset({Shade.DARK})])
    assert (state.reloaded().items[100:], saved["diff"], saved["compaction"]) == (added, 1, 0)


@pytest.mark.usefixtures("saved")
def test_assigning_a_copy_purges_removed_items() -> None:
    state = SavedAttributes(items=[*range(100), "secret"])
    state.live.items.pop()
    state.save()
    state.live.items = state.live.items.copy()
    state.save()
    assert b"secret" not in b"".join(state.stored.values())


# -- nothing is lost --------------------------------------------------------------------------------------------------


def test_an_equal_item_is_a_change_only_if_it_differs(saved: Counter[str]) -> None:
    state = SavedAttributes(items=[1] * 100)
    for value in (True, 1.0, 0.0, -0.0):
        state.live.items[50] = value
        assert repr(state.reloaded().items[50]) == repr(value)
    state.live.items[50] = float("-0")
    assert (state.save(), saved["diff"]) == ({}, 4)


@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize("value", [True, 1.0, Reading(1)])
def test_a_change_of_numbers_after_many_reads_is_saved(value: Any) -> None:
    state = SavedAttributes(items=dict.fromkeys(range(100), 1))
    assert not any(state.save() for _ in range(container.QUIET_DIRTY_CHECKS + 1))
    for each in (value, 1):
        state.live.items[50] = each
        assert state.save()
        assert not state.save()


@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize(
    "wrap",
    [
        lambda x: datetime.max.replace(tzinfo=MutableZone(x)),
        lambda x: x,
        lambda x: (1, (x,)),
        Reading,
        SlottedReading,
        lambda x: x.append,
    ],
)
def test_an_item_with_a_mutable_part_ends_the_diffs(wrap: Any) -> None:
    state = SavedAttributes(items=list(range(100)))
    state.live.items.append(wrap(part := [1]))
    state.save()
    part.append(2)
    assert state.save().keys() == {"a/items"}


@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize("change", [lambda x: x["a"].append(1), lambda x: x.update(a=[1]), lambda x: x.pop("a")])
def test_an_entry_is_saved_while_data_looks_like_a_reference_to_its_container(change: Any) -> None:
    state = SavedAttributes(data=b"j\x00\x01\x00\x00", batch=list(range(100)), done=kv.Table())
    state.live.done["a"], state.live.batch = state.live.batch, None
    state.save()
    assert state.has_diffs
    change(state.live.done)
    expected = repr(dict(state.live.done))
    assert repr(dict(state.reloaded().done)) == expected


@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize("cls", [Reading, SlottedReading])
def test_a_forced_change_of_a_frozen_dataclass_is_saved(cls: type) -> None:
    state = SavedAttributes(items=list(map(cls, range(100))))
    state.live.items.append(cls(0))
    assert state.save()
    for at in (-1, 5):
        object.__setattr__(state.live.items[at], "value", "forced")
        assert state.reloaded().items[at].value == "forced"


@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize("holder", ["items", "others", "small", "table"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_shared_record_stays_one_object(holder: str, restarts: bool) -> None:
    state = SavedAttributes(items=list(map(Reading, range(100))), others=[0] * 100, small=[0], table=kv.Table())
    live = state.reloaded() if restarts else state.live
    getattr(live, holder)[0] = live.items[70]
    assert getattr(state.reloaded(), holder)[0] is state.live.items[70]


def test_a_dirty_check_that_fails_leaves_no_trace(saved: Counter[str]) -> None:
    state = SavedAttributes(items=list(range(100)), table=kv.Table())
    state.live.items.append("new")
    state.live.table["bad"] = (n for n in ())
    with pytest.raises(kv.errors.TypeMismatch):
        state.save()
    del state.live.table["bad"]
    assert (state.reloaded().items, saved["diff"]) == ([*range(100), "new"], 1)


@dataclass(frozen=True)
class UnloadableReading:
    def __reduce__(self) -> Any:
        return int, ("no number",)


@pytest.mark.usefixtures("saved")
def test_a_new_item_is_loaded_on_trial() -> None:
    state = SavedAttributes(items=list(range(100)))
    state.live.items.append(UnloadableReading())
    with pytest.raises(kv.errors.TypeMismatch, match=r"It\.items.*cannot be loaded again"):
        state.save()


@dataclass(frozen=True)
class ForgetfulReading:
    value: int

    def __reduce__(self) -> Any:
        return ForgetfulReading, (0,)


@pytest.mark.usefixtures("saved")
def test_a_new_item_is_checked_for_losses(caplog: pytest.LogCaptureFixture) -> None:
    state = SavedAttributes(items=list(range(100)))
    state.live.items.insert(0, ForgetfulReading(1))
    state.save()
    assert "ForgetfulReading is incomplete" in caplog.text


class FlushedOnSave:
    def __init__(self) -> None:
        self.items, self.pending = list(range(100)), []

    def __getstate__(self) -> Any:
        while self.pending:
            self.items.append(self.pending.pop())
        return self.items

    def __setstate__(self, items: list[Any]) -> None:
        self.items, self.pending = items, []
        items.pop(0)


def test_pickle_methods_may_change_the_container(saved: Counter[str]) -> None:
    state = SavedAttributes(log=FlushedOnSave())
    for restarts in (1, 2):
        state.live.log.pending.append(99 + restarts)
        assert state.reloaded().log.items == list(range(restarts, 100 + restarts))
    assert saved["diff"] == 4


# -- a later release of the user's classes ----------------------------------------------------------------------------


@pytest.mark.usefixtures("saved")
def test_a_load_needs_no_name_that_only_removed_or_renamed_items_had(monkeypatch: pytest.MonkeyPatch) -> None:
    state = SavedAttributes(items=[Shade.LIGHT] * 100 + [Shade.DARK])
    state.live.items.pop()
    state.save()
    for members in ({"PALE": 1, "LIGHT": 1}, {"PALE": 1}):
        monkeypatch.setitem(globals(), "Shade", enum.Enum("Shade", members, module=__name__))
        state.restart()
        assert (state.live.items, state.has_diffs) == ([Shade.PALE] * 100, True)


@pytest.mark.usefixtures("saved", "own_type_rules")
def test_a_renamed_class_with_a_new_field_is_written_again(monkeypatch: pytest.MonkeyPatch) -> None:
    state = SavedAttributes(items=list(range(100)))
    state.live.items.append(Reading(1))
    state.save()
    cls = make_dataclass("Salted", ["value", ("salt", float, field(default_factory=random.random))], frozen=True)
    cls.__module__ = __name__
    monkeypatch.setitem(globals(), "Salted", cls)
    monkeypatch.delitem(globals(), "Reading")
    kv.register_types(kv.TypeRule(cls, old_names=[f"{__name__}.Reading"]))
    state.restart()
    assert state.tracker.has_new_fields
    assert b"Reading" not in b"".join(state.stored.values())
    assert cls(1, state.live.items[-1].salt) == state.reloaded().items[-1]


@pytest.mark.usefixtures("saved")
def test_what_a_new_setstate_converts_is_stored() -> None:
    state = SavedAttributes(items=[Reading(str(n)) for n in range(100)])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reading, "__setstate__", lambda x, old: vars(x).update(value=int(old["value"])), raising=False)
        state.restart()
    state.restart()
    assert state.live.items[5] == Reading(5)


# -- through an actor -------------------------------------------------------------------------------------------------


def actor_with(make: Callable[[], Any], **settings: Any) -> Any:
    @kv.durable(**settings)
    class Holding:
        def __init__(self) -> None:
            self.items = make()

        def do(self, action: Callable[[Any], Any]) -> Any:
            return action(self)

    return Holding()


@pytest.mark.long
def test_a_full_store_rejects_growth_and_lets_the_container_drain(store: kv.Client, saved: Counter[str]) -> None:
    actor = actor_with(lambda: [f"job {n}" for n in range(150)])
    store.set_quota(1)
    with pytest.raises(kv.StoreFull):
        actor.do(lambda self: self.items.append("more"))
    assert [actor.do(lambda self: self.items.pop(0)) for _ in range(150)] == [f"job {n}" for n in range(150)]
    assert saved["compaction"]


def test_a_journal_that_ends_in_zeros_as_in_release_1_1_takes_further_diffs(saved: Counter[str]) -> None:
    state = SavedAttributes(items=[f"{number:100}" for number in range(100)])
    state.stored |= {f"{CONTAINERS}0/{page}": bytes(1024) for page in range(3)}
    for number in range(100, 103):
        state.restart()
        state.live.items.append(f"{number:400}")
        state.save()
    assert (list(map(int, state.reloaded().items)), saved["diff"]) == (list(range(103)), 3)


def test_built_in_data_needs_no_pickle_permission(rig: DurableRig, saved: Counter[str]) -> None:
    for n in (100, 101):
        actor = actor_with(lambda: list(range(100)), allow_pickle=False)
        actor.do(lambda self, n=n: self.items.append(n))
    with pytest.raises(kv.errors.TypeMismatch, match=r"Holding\.items.*allow_pickle=False"):
        actor.do(lambda self: self.items.append(Reading(1)))
    assert (kv.read_durable(kv.connect(allow_pickle=False), "it"), saved["diff"]) == ({"items": list(range(102))}, 2)


@pytest.mark.usefixtures("saved")
def test_a_missing_class_hides_only_its_attribute(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    actor = actor_with(lambda: list(range(100)))
    actor.do(lambda self: setattr(self, "gone", dict.fromkeys(map(Reading, range(100)))))
    actor.do(lambda self: (self.gone.pop(Reading(50)), self.items.pop()))
    assert any(key.endswith("/d/1") for key in store.scan())
    monkeypatch.delitem(globals(), "Reading")
    found = kv.read_durable(store, "it")
    assert (found["items"], type(found["gone"])) == (list(range(99)), kv.types.Encoded)
    with pytest.raises(kv.errors.DurableActorError, match="cannot be loaded"):
        actor_with(list).do(id)

    def migrate(old: dict[str, Any], _: int) -> dict[str, Any]:
        old["items"].pop(0)
        return old | {"gone": kv.MISSING}

    for _ in range(2):
        assert actor_with(list, version=2, migrate=migrate).do(lambda self: self.items) == list(range(1, 99))


@pytest.mark.usefixtures("saved")
def test_the_advice_to_use_a_table_names_the_container_and_works(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(tracker, "SLOW_S", -1)
    actor = actor_with(lambda: dict.fromkeys(range(100)))
    actor.do(lambda self: setattr(self, "note", "x" * 100))
    for _ in range(10):
        actor.do(lambda self: self.items.popitem())
    assert "of which items is the largest" in caplog.text
    assert actor_with(kv.Table).do(lambda self: (type(self.items), [*self.items])) == (kv.Table, [*range(90)])
    assert not [key for key in store.scan() if f"/{CONTAINERS}" in key]


@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize(
    ("path", "value"), [("d/0", kv.MISSING), ("d/0", b"N."), ("d/0/0", b"\xff" * 8), ("d/0/0", kv.MISSING)]
)
def test_damage_is_reported(store: kv.Client, path: str, value: Any) -> None:
    actor_with(lambda: list(range(100)))
    unreserved(store).commit(then={key: value for key in store.scan() if key.endswith(f"/{path}")})
    with pytest.raises(kv.errors.ValueUnreadable):
        kv.read_durable(store, "it")
