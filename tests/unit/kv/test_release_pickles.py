"""Each release's pickles of our classes still load, and this release's pickles name no module that may move."""

from __future__ import annotations

import base64
import dataclasses
import inspect
import json
import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from packaging.version import Version

from raft_actors import _exports, faults, kv, stored
from raft_actors.addons.durable_actors.state.objects.finders import find_only_tables
from raft_actors.errors import RaftActorsError
from raft_actors.kv.pickling import older_pythons
from raft_actors.kv.pickling import pickles as store_pickles
from raft_actors.kv.protocol.encoded import Encoded
from tests.support.releases import RELEASES, pickles, with_code

WITH_PICKLES = [release for release in RELEASES if release != "1.0.0"]
RENAMED = {"UnknownGroup": "UnknownStore"}


def file_of(release: str) -> dict[str, dict[str, str]]:
    return dict(json.loads((pickles.FOLDER / f"{release}{pickles.SUFFIX}").read_text()))


def load(text: str) -> Any:
    return kv.decode(Encoded(base64.b64decode(text)))


def load_with_pickle(text: str) -> Any:
    return pickle.loads(base64.b64decode(text)[1:])  # the first byte is the value's kind


def contents(value: Any) -> Any:
    """Takes an object apart as a pickler does, because handles and errors have no `==`."""
    if type(value) is int and value > 10**15:
        return "a version"  # a store's first version is its time of creation, so ids of leases and items differ
    if type(value) in (type(None), bool, int, float, str, bytes) or inspect.isclass(value) or inspect.isroutine(value):
        return value
    if type(value) is dict:
        return {key: contents(each) for key, each in value.items()}
    if type(value) in (list, tuple) or isinstance(value, Iterator):
        return [contents(each) for each in value]
    return contents(value.__reduce_ex__(5))


@pytest.mark.parametrize("release", WITH_PICKLES)
def test_a_stored_class_loads_as_the_class_of_that_name(release: str) -> None:
    current, classes = pickles.public_classes(), file_of(release)["classes"]
    assert len(classes) > 150
    assert {name: load(text) for name, text in classes.items()} == {
        name: current[RENAMED.get(name, name)] for name in classes
    }


@pytest.mark.parametrize("release", WITH_PICKLES)
def test_a_stored_instance_loads_like_one_that_this_release_stored(release: str) -> None:
    instances = file_of(release)["instances"]
    with pickles.instances() as current:
        assert current.keys() == pickles.public_classes(pickles.WITH_INSTANCES).keys() - pickles.WITHOUT_INSTANCES
        assert len(instances) > 100
        for name, text in instances.items():
            assert contents(load(text)) == contents(load(pickles.stored(current[RENAMED.get(name, name)]))), name


@pytest.mark.parametrize("release", [each for each in WITH_PICKLES if Version(each) >= Version("2.3")])
def test_a_users_own_pickle_load_finds_each_class(release: str) -> None:
    released = file_of(release)
    del released["instances"]["Encoded"]  # which is stored as the value that it encodes
    assert all(load_with_pickle(text) is load(text) for text in released["classes"].values())
    for name, text in released["instances"].items():
        found, expected = load_with_pickle(text), load(text)
        assert type(found) is type(expected), name
        # Only the store gives a dataclass the defaults of its new fields.
        assert dataclasses.is_dataclass(found) or contents(found) == contents(expected), name


def test_each_private_name_that_a_release_has_listed_still_loads() -> None:
    current = pickles.private_names()
    for release in WITH_PICKLES:
        for name, text in file_of(release).get("private", {}).items():
            assert load_with_pickle(text) is current[name]
    assert file_of(RELEASES[-1])["private"].keys() == current.keys(), "run `make release-data`"


@pytest.mark.long
def test_a_program_that_imports_only_pickle_loads_a_table_of_3_2() -> None:
    data = base64.b64decode(file_of("3.2.0")["instances"]["Table"])[1:]
    assert b"raft_actors.kv.durable_actors.table" in data
    program = f"import pickle; t = pickle.loads({data!r}); "
    program += "from raft_actors import kv; print(type(t) is kv.Table, dict(t))"
    done = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "True {'a': 1, (2, 'b'): [3]}\n"


@pytest.mark.parametrize("module", ["kv.durable_actors.nothing", "application.nothing", "serve.nothing", "nothing"])
def test_a_module_that_never_existed_is_not_forwarded(module: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=f"'raft_actors.{module}'"):
        import_module(f"raft_actors.{module}")


# -- what this release stores ------------------------------------------------------------------------------------------


@pytest.fixture
def modules_named(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Collects those of our modules that the loaded pickles name."""
    named, find_class = set(), store_pickles._Load.find_class

    def note(self, module, name):
        named.update([module] if module.startswith("raft_actors") else [])
        return find_class(self, module, name)

    def note_module(module):  # which stored code uses as a global variable
        named.update([module] if module.startswith("raft_actors") else [])
        return module

    monkeypatch.setattr(store_pickles._Load, "find_class", note)
    monkeypatch.setattr(older_pythons, "current_module", note_module)
    return named


def subclasses(base: type) -> set[type]:
    return {base}.union(*map(subclasses, base.__subclasses__()))


def durable_classes() -> list[type]:
    """Returns classes with each kind of wrapper. A pickle holds their code, as it does for the classes of a script."""

    @kv.durable(write_behind_s=1)
    class Blocking:
        @kv.once(by="order")
        def pay(self, order):
            raise kv.Interrupted(kv.Client.put)

        @kv.stale
        def items(self):
            yield 1

    @kv.durable(types=[kv.TypeRule("app.State", reject="it holds a socket")])
    class Suspending:
        __slots__ = ("rows",)

        async def __init__(self):
            self.rows = kv.Table()

        @kv.resumable
        async def work(self): ...

        async def items(self):
            yield 1

    class Derived(Blocking):
        def __init__(self): ...

    return [Blocking, Suspending, Derived]


def test_a_stored_value_names_only_stable_modules(modules_named: set[str]) -> None:
    exported = [getattr(each, name) for each in (kv, kv.admin, kv.testing) for name in each.__all__]
    functions = [each for each in exported if inspect.isfunction(each)]
    classes = [*pickles.public_classes().values(), *pickles.private_names().values()]
    errors = [each for each in subclasses(RaftActorsError) if each.__module__.startswith("raft_actors.addons")]
    plan = faults.Plan()
    others = [[kv.MISSING], kv.Client("jobs").submit_put, *subclasses(faults.Rule), plan, plan.drop(request=0.5)]
    with pickles.instances() as instances:
        for value in (
            *others,
            *instances.values(),
            *classes,
            *functions,
            *errors,
            *with_code.values().values(),
            *durable_classes(),
        ):
            load(pickles.stored(value))
    assert modules_named == {"raft_actors.stored", "raft_actors.errors", "raft_actors.kv.errors", "raft_actors.kv"}


def test_a_durable_state_names_only_stable_modules(modules_named: set[str]) -> None:
    @kv.durable(key="all")
    class Holder:
        def __init__(self):
            self.held = {}

        def hold(self, **values):
            self.held |= values | {"self": self}

    with kv.testing.memory_store() as store:
        handles = {"store": store, "queue": store.queue("work"), "entities": kv.types.Entities(store.group, "chat")}
        Holder().hold(table=kv.Table({"a": 1}), items=kv.List([1]), lock=threading.Lock(), **handles)
        modules_named.clear()  # of the trial loads, whose pickles are not stored
        assert dict(kv.read_durable(store, "all")["held"]["table"]) == {"a": 1}
    assert modules_named == {"raft_actors.stored"}


def test_a_stored_class_loads_from_the_module_that_its_package_exports_it_from(monkeypatch) -> None:
    text = pickles.stored(kv.Table)
    monkeypatch.setitem(_exports.exports_of("raft_actors.kv"), "Table", __name__)
    monkeypatch.setitem(globals(), "Table", moved := type("Table", (), {}))
    assert load(text) is load_with_pickle(text) is moved


def test_a_name_of_a_later_release_is_reported_as_missing() -> None:
    data = base64.b64decode(pickles.stored(kv.Table)).replace(b"kv:Table", b"kv:Chair")
    with pytest.raises(kv.errors.ValueUnreadable, match="kv:Chair"):
        kv.decode(Encoded(data))
    with pytest.raises(AttributeError, match="kv:Chair"):
        pickle.loads(data[1:])


def test_stored_code_opens_after_a_private_module_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    gone = ModuleType("raft_actors.kv.gone")
    exec("def helper(): ...", vars(gone))
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, gone.__name__, gone)
        script = {"__name__": "__main__", "kv": kv, "helper": gone.helper}
        exec("missing = lambda item: item.gone or kv.MISSING\nhelped = lambda: helper()", script)
        texts = [pickles.stored(script[name]) for name in ("missing", "helped")]
    assert all(b"raft_actors.kv.gone" in base64.b64decode(text) for text in texts)
    missing, helped = map(load, texts)
    assert missing(SimpleNamespace(gone=False)) is kv.MISSING
    with pytest.raises(kv.errors.ValueUnreadable, match=r"raft_actors\.kv\.gone\.helper"):
        helped()


def test_a_users_module_that_cannot_be_imported_does_not_count_as_gone(tmp_path, monkeypatch) -> None:
    (tmp_path / "outdated_app.py").write_text("import raft_actors.kv.gone\ndef work(): ...")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(kv.errors.ValueUnreadable, match="ModuleNotFoundError"):
        kv.decode(Encoded(bytes([kv.types.ValueKind.OPAQUE]) + b"coutdated_app\nwork\n."))


@pytest.mark.parametrize("name", ["kv:shutdown", "_:load_actor", "os:system", "find", "_:load_table.__globals__"])
def test_a_state_without_allow_pickle_reaches_nothing_through_a_stored_name(name: str) -> None:
    class Named:
        def __reduce__(self):
            return stored.find, (name,)

    with pytest.raises(kv.errors.PickleForbidden):
        store_pickles.load_each(pickle.dumps(Named()), 1, [], find=find_only_tables)
