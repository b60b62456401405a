"""What was saved comes back: from an attribute, a table, a key and a queue, also under a new release of its class.

The tests run without Ray, and a second object of a class plays a restart. tests/integration/addons/pickles has the
tests with large libraries.
"""

from __future__ import annotations

import ctypes
import pickle
import subprocess
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PosixPath
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any, TypeAlias
from uuid import UUID

import numpy as np
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.scheduling.copies import pickled_copy
from raft_actors.kv.pickling import pickles, type_rules
from raft_actors.kv.protocol import values
from tests.support.addons.boxes import Sketch, box
from tests.support.addons.durable import DurableRig, passes

pytestmark = pytest.mark.usefixtures("rig", "own_type_rules")

Save: TypeAlias = Callable[[Any], Callable[[], Any]]
"""Saves a value, and returns the function that loads it."""
Release: TypeAlias = Callable[..., Any]


@pytest.fixture(params=["attribute", "entry", "key", "queue"])
def save(request: pytest.FixtureRequest, store: kv.Client) -> Save:
    def save(value: Any) -> Callable[[], Any]:
        if request.param == "key":
            store.put("key", value)
            return lambda: store.get("key")
        if request.param == "queue":
            store.queue("items").put(value)
            return store.queue("items").get
        box().keep(value, request.param)
        return lambda: box().kept(request.param)

    return save


@pytest.fixture
def release(monkeypatch: pytest.MonkeyPatch) -> Release:
    """Installs a version of the user's module. The module `__main__` stands for the user's script."""

    def release(source: str, name: str = "jobs") -> Any:
        monkeypatch.delitem(sys.modules, "jobs", raising=False)
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        imports = "import attrs, collections, uuid\nfrom dataclasses import *\nfrom enum import *\n"
        exec(compile(imports + source, name, "exec", dont_inherit=True), vars(module))
        return module

    return release


def reloaded(value: Any) -> Any:
    return kv.decode(values.encode(value, value_bytes_max=2**20))


# -- subclasses of standard types -------------------------------------------------------------------------------------


class Votes(Counter[str]):
    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name


def test_a_counter_keeps_its_name_and_its_counts(save: Save) -> None:
    votes = Votes("poll")
    votes.update("aab")
    loaded = save(votes)()
    assert (type(loaded), loaded.name, dict(loaded)) == (Votes, "poll", {"a": 2, "b": 1})


ARGUMENTS: dict[Any, tuple[Any, ...]] = {
    **dict.fromkeys([dict, Counter, OrderedDict], ({"b": 2, "a": 1},)),
    **dict.fromkeys([list, set, frozenset, tuple, bytes, bytearray], ([1, 2],)),
    **dict.fromkeys([int, float, complex, str, Decimal, Fraction, PosixPath], ("12",)),
    **dict.fromkeys([date, time, timedelta], (1, 2, 3)),
    datetime: (2020, 1, 2, 3, 4, 5, 6, UTC),
    defaultdict: (list, {"a": [1]}),
    deque: ([1, 2], 5),
    UUID: ("1" * 32,),
    Random: (7,),
    SimpleNamespace: (),
    np.ndarray: ((2,), "u1", bytearray(b"ab")),
}


@pytest.mark.parametrize("base", ARGUMENTS)
def test_a_subclass_keeps_its_contents_and_attributes_whatever_its_constructor_takes(base: Any) -> None:
    class Named(base):  # type: ignore[misc]
        def __new__(cls, *, name: str) -> Any:
            return base.__new__(cls, *(() if base is UUID else ARGUMENTS[base]))

        def __init__(self, *, name: str) -> None:
            if base.__init__ is not object.__init__:
                base.__init__(self, *ARGUMENTS[base])
            vars(self).update(label=name, itself=self)

    original = Named(name="x")
    loaded = reloaded(original)
    show = Random.getstate if base is Random else repr
    assert (type(loaded), loaded.label, show(loaded)) == (Named, "x", show(original))
    assert loaded.itself is loaded


@pytest.mark.parametrize("bases", [(dict,), (OrderedDict,), (defaultdict,), (Counter, OrderedDict)])
def test_a_load_does_not_convert_the_items_again(bases: Any) -> None:
    class Cents(*bases):  # type: ignore[misc]
        def __setitem__(self, key: str, value: int) -> None:
            super().__setitem__(key, 100 * value)

    cents = Cents()
    cents["b"], cents["a"] = 2, 1
    assert list(reloaded(cents).items()) == [("b", 200), ("a", 100)]


def test_a_dict_whose_keys_are_its_attributes_stays_one() -> None:
    class Options(dict[str, int]):
        def __init__(self) -> None:
            self.__dict__ = self

    loaded = reloaded(Options())
    loaded.rate = 2
    assert loaded == {"rate": 2}


def test_a_subclass_keeps_its_own_pickle_methods() -> None:
    class Reduced(Counter[str]):
        def __reduce__(self) -> Any:
            return str, ("own",)

    class Stated(Counter[str]):
        def __getstate__(self) -> str:
            return "own"

        def __setstate__(self, state: str) -> None:
            self.state = state

    stated = reloaded(Stated("a"))
    assert (reloaded(Reduced()), stated.state, dict(stated)) == ("own", "own", {"a": 1})


# -- arrays in files --------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("place", ["attribute", "entry"])
def test_a_writable_memory_map_is_rejected_and_both_cures_work(place: str, tmp_path: Path, store: kv.Client) -> None:
    mapped = np.memmap(path := tmp_path / "data", "u1", "w+", shape=2)
    mapped[:] = 7
    for view in (mapped, mapped[1:], np.asarray(mapped), np.frombuffer(mapped.data, "u1")):
        with pytest.raises(kv.errors.TypeMismatch, match=r'mode="r", or keep numpy\.array'):
            box().keep(view, place)
    of_1_0_0 = pickle.loads(pickle.dumps(mapped))
    for allowed in (np.memmap(path, mode="r"), np.array(mapped), np.memmap(path, mode="c"), mapped.copy(), of_1_0_0):
        box().keep(allowed, place)
        assert box().kept(place).tolist() == [7, 7]
    store.put("key", mapped)
    assert store.get("key").tolist() == [7, 7]


# -- classes that are made at run time --------------------------------------------------------------------------------


def test_a_new_process_loads_a_ctypes_array() -> None:
    data = pickles.dumps((ctypes.c_int * 2 * 3)((1, 2), (3, 4)))
    program = "import pickle, sys; print(pickle.load(sys.stdin.buffer)[1][0])"
    assert subprocess.check_output([sys.executable, "-c", program], input=data) == b"3\n"


class Unloadable:
    def __reduce__(self) -> Any:
        return int, ("no number",)


class Plugin:
    def __init_subclass__(cls, *, name: str) -> None:
        pass


def test_a_class_that_no_new_process_could_build_is_rejected_at_the_write(save: Save) -> None:
    for cls in (type("Made", (), {"part": Unloadable()}), type("Named", (Plugin,), {}, name="x")):
        for _ in range(2):
            with pytest.raises(kv.errors.TypeMismatch, match="again"):
                save(cls())


def test_such_a_class_is_accepted_if_the_script_defines_it_at_its_start(release: Release) -> None:
    script = release("class Job: pass", "__main__")
    script.Job.part = Unloadable()
    assert type(reloaded(script.Job())) is script.Job


# -- a new release of the user's classes ------------------------------------------------------------------------------

ENUMS = "State = Enum('State', '{0}')\nLevel = IntEnum('Level', '{0}')\nMask = Flag('Mask', '{0}')"


def test_enum_members_keep_their_names(save: Save, release: Release) -> None:
    def members(jobs: Any) -> Any:
        return {jobs.State.DONE: [jobs.Level.DONE, jobs.Mask.NEW | jobs.Mask.DONE, jobs.Mask(0)]}

    load = save(members(release(ENUMS.format("NEW DONE"))))
    expected = members(release(ENUMS.format("NEW RUNNING DONE")))
    assert load() == expected


def test_a_renamed_member_needs_its_old_name_as_an_alias(store: kv.Client, release: Release) -> None:
    store.put("key", release("class State(Enum): DONE = 1").State.DONE)
    release("class State(Enum): FINISHED = 1")
    with pytest.raises(kv.errors.ValueUnreadable):
        store.get("key")
    assert release("class State(Enum): FINISHED = 1; DONE = FINISHED").State.FINISHED is store.get("key")


@pytest.mark.parametrize("place", ["attribute", "entry"])
def test_a_member_that_was_saved_by_value_loads_and_is_then_saved_by_name(place: str, release: Release) -> None:
    jobs = release(ENUMS.format("NEW DONE"))
    with pytest.MonkeyPatch.context() as as_in_1_0_0:
        as_in_1_0_0.setattr(pickles, "_reduce_member", lambda _: NotImplemented)
        box().keep(jobs.State.DONE, place)
    assert box().kept(place) is jobs.State.DONE
    assert release(ENUMS.format("NEW RUNNING DONE")).State.DONE is box().kept(place)


OLD_JOB = "@dataclass({})\nclass Job:\n name: str\n"
NEW_JOB = OLD_JOB + " tags: list = field(default_factory=list)\n tries: int = 3"


@pytest.mark.parametrize("module", ["jobs", "__main__"])
@pytest.mark.parametrize("options", ["", "slots=True", "frozen=True, slots=True"])
def test_a_new_field_gets_its_default(save: Save, release: Release, options: str, module: str) -> None:
    load = save([*map(release(OLD_JOB.format(options), module).Job, "ab")])
    job = release(NEW_JOB.format(options), module).Job
    first, second = load()
    assert [first, second] == [job("a"), job("b")]
    assert first.tags is not second.tags


@pytest.mark.parametrize("write", [pickles.dumps, pickle.dumps])
@pytest.mark.parametrize("options", ["frozen=True", "frozen=True, slots=True"])
def test_a_new_field_is_there_before_the_load_hashes_the_object(release: Release, options: str, write: Any) -> None:
    data = write({release(OLD_JOB.format(options)).Job("a")})
    assert {release(NEW_JOB.format(options).replace("list", "tuple")).Job("a")} == pickles.loads(data)


@pytest.mark.parametrize("module", ["jobs", "__main__"])
@pytest.mark.parametrize(
    ("decorator", "default"),
    [("dataclass(frozen=True, slots=True)", "field(default_factory=list)"), ("attrs.define", "attrs.Factory(list)")],
)
def test_a_new_field_may_precede_the_old_ones(release: Release, module: str, decorator: str, default: str) -> None:
    data = pickles.dumps(release(f"@{decorator}\nclass Job:\n n: int = 0", module).Job(5))
    jobs = release(f"@{decorator}\nclass Job:\n tags: list = {default}\n n: int = 0", module)
    assert pickles.loads(data) == jobs.Job([], 5)


def test_a_default_does_not_hide_a_field_that_the_class_builds_on_demand(release: Release) -> None:
    jobs = release(
        "@dataclass\nclass Job:\n cache: list = field(default_factory=list)\n def __getstate__(self): return {}\n"
        " def __getattr__(self, name): return ['built'] if name == 'cache' else object.__getattribute__(self, name)"
    )
    assert pickles.loads(pickles.dumps(jobs.Job())).cache == ["built"]


RANDOM_JOB = OLD_JOB.format("") + " id: object = field(default_factory=uuid.uuid4)"


@pytest.mark.parametrize("place", ["attribute", "entry"])
def test_an_actor_draws_a_random_default_once(place: str, release: Release) -> None:
    box().keep(release(OLD_JOB.format("")).Job("a"), place)
    release(RANDOM_JOB)
    assert box().kept(place).id == box().kept(place).id


@pytest.mark.long
def test_no_answer_shows_a_default_that_a_full_store_has_rejected(rig: DurableRig, release: Release) -> None:
    def full(_: object) -> None:
        raise kv.StoreFull("the store is full")

    box().keep(release(OLD_JOB.format("")).Job("a"))
    release(RANDOM_JOB)
    rig.writes.extend([passes, full] * 2)  # each start first takes the head
    with pytest.raises(kv.StoreFull):
        box().kept()


MOVING = "class Job(collections.Counter):\n class State(Enum): DONE = 1"


@pytest.mark.parametrize("module", ["jobs", "__main__"])
def test_a_moved_class_is_found_by_its_old_name(save: Save, release: Release, module: str) -> None:
    old = release(MOVING, module).Job
    load = save(old([old.State.DONE]))
    new = release(MOVING.replace("Job", "Task"), "tasks").Task
    kv.register_types(kv.TypeRule(new, old_names=[f"{module}.Job"]))
    assert (type(loaded := load()), dict(loaded)) == (new, {new.State.DONE: 1})


@pytest.mark.parametrize("place", ["attribute", "entry"])
@pytest.mark.parametrize("migration", [{}, {"version": 2, "migrate": lambda attributes, _: attributes}])
def test_the_advice_for_a_moved_class_works_and_is_needed_once(place: str, migration: Any, release: Release) -> None:
    box().keep(release(MOVING).Job("a"), place)
    new = release(MOVING, "tasks").Job
    with pytest.raises(kv.RaftActorsError, match=r"types=\[kv.TypeRule\(cls, old_names="):
        box(**migration).kept(place)
    assert type(box(**migration, types=[kv.TypeRule(new, old_names=["jobs.Job"])]).kept(place)) is new
    type_rules._MOVED.clear()
    assert type(box(**migration).kept(place)) is new


def test_missing_classes_hide_no_other_attribute(store: kv.Client, release: Release) -> None:
    jobs = release("\n".join([MOVING, ENUMS.format("NEW DONE")]))
    job = jobs.Job([jobs.Mask.NEW | jobs.Mask.DONE])
    job.state = jobs.State.DONE
    box().keep(job)
    box().keep(Votes("poll"), "other")
    release("")
    state: Any = kv.read_durable(store, "it")
    assert (type(state["attribute"]), state["other"].name) == (kv.types.Encoded, "poll")


# -- the user's rules -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cls", [Sketch, "tests.support.addons.boxes.Sketch"])
def test_a_rule_saves_what_the_own_pickle_loses(save: Save, cls: Any) -> None:
    assert reloaded(Sketch([1])).counts == []
    kv.register_types(kv.TypeRule(cls, save=lambda sketch: sketch.counts, load=Sketch))
    first, second = save([Sketch([1])] * 2)()
    assert (first.counts, second) == ([1], first)


def test_a_rule_saves_what_the_classs_own_pickle_forgets(store: kv.Client) -> None:
    class Sketch:
        def __init__(self, counts: Any = ()) -> None:
            self.counts = list(counts)

        def __reduce__(self) -> Any:
            return Sketch, ()

    kv.register_types(kv.TypeRule(Sketch, save=lambda sketch: sketch.counts, load=Sketch))
    store.put("sketch", Sketch([1, 2]))
    assert store.get("sketch").counts == [1, 2]


def test_a_rule_takes_precedence_over_the_rejection_of_a_resource(save: Save) -> None:
    kv.register_types(kv.TypeRule(ThreadPoolExecutor, save=lambda _: 2, load=ThreadPoolExecutor))
    with save(ThreadPoolExecutor(2))() as pool:
        assert pool.submit(abs, -1).result() == 1


def test_a_subclass_needs_a_rule_of_its_own() -> None:
    class Wide(Sketch):
        pass

    kv.register_types(kv.TypeRule(Sketch, save=lambda sketch: sketch.counts, load=Sketch))
    with pytest.raises(kv.errors.TypeMismatch, match=r"add a kv\.TypeRule for Wide"):
        reloaded(Wide([1]))
    kv.register_types(kv.TypeRule(Wide, save=lambda sketch: sketch.counts, load=Wide))
    assert (type(loaded := reloaded(Wide([1]))), loaded.counts) == (Wide, [1])


def test_a_rule_rejects_with_its_own_text(save: Save) -> None:
    kv.register_types(kv.TypeRule(Sketch, reject="keep its counts"))
    with pytest.raises(kv.errors.TypeMismatch, match=r"it holds a Sketch\): keep its counts"):
        save({"a": Sketch([1])})


def test_a_state_with_a_class_that_is_now_rejected_starts_once_the_attribute_is_transient() -> None:
    box().keep(Sketch([]))
    box().keep(5, "other")
    assert box(types=[kv.TypeRule(Sketch, reject="no")], transient=["attribute"]).kept("other") == 5


def test_a_result_that_a_rule_cannot_pickle_is_still_copied() -> None:
    counts: Any = Counter("a")
    counts.lock = threading.Lock()
    jobs = [1]
    copy = pickled_copy((jobs, counts))
    jobs.append(2)
    assert copy == ([1], counts)


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: kv.TypeRule("Sketch"),
        lambda: kv.TypeRule(dict, reject="no"),
        lambda: kv.TypeRule(Sketch, save=repr),
        lambda: kv.TypeRule(Sketch, save=repr, load=repr, reject="no"),
        lambda: kv.TypeRule(Sketch, old_names="jobs.Job"),
        lambda: kv.TypeRule("tasks.Job", old_names=["jobs.Job"]),
        lambda: box(types=[Sketch]),
    ],
)
def test_a_wrong_rule_is_an_error(wrong: Callable[[], object]) -> None:
    with pytest.raises(kv.ConfigError, match="TypeRule"):
        wrong()


def test_a_migration_can_drop_a_missing_enum_that_had_its_own_look_up(release: Release) -> None:
    source = "class Meta(EnumType):\n __getitem__ = None\nclass State(Enum, metaclass=Meta): DONE = 1"
    box().keep(release(source).State.DONE, "state")
    box().keep(Decimal(1))
    release("")
    assert box(version=2, migrate=lambda attributes, _: attributes | {"state": None}).kept() == Decimal(1)
