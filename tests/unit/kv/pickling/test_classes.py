"""Which class an unpickled value gets, if that class was defined in a script or notebook and not imported.

For example, one job stores `State.DONE`, and the next job must read its own `State.DONE`, and not a member of a copy of
the class. The first tests run real scripts in turn; the others simulate jobs as temporary modules (`run`).
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import enum
import gc
import json
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import cloudpickle
import pandas as pd
import pytest

import raft_actors
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.pickling import classes, pickles
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.values import decode, encode

SCRIPT = """
import abc, collections, dataclasses, enum, json, pathlib, pickle, sys, typing
import cloudpickle
from raft_actors.kv.pickling import pickles

JOB = sys.argv[1]

class State(enum.Enum):
    RUNNING = 1
    DONE = 2

class Access(enum.Flag):
    READ = 1
    WRITE = 2
    BOTH = 3

@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    state: State = State.DONE
    job = JOB
    def made_in(self):
        return JOB

@dataclasses.dataclass(frozen=True, slots=True)
class Slim:
    x: int

class Slotted:
    __slots__ = ("x",)
    def __eq__(self, other):
        return type(other) is Slotted and self.x == other.x

class Row(typing.NamedTuple):
    x: int

class Pair(collections.namedtuple("Pair", "a b")):
    def total(self):
        return self.a + self.b

class Left:
    @dataclasses.dataclass
    class Config:
        x: int
    class Error(Exception):
        pass

class Right:
    @dataclasses.dataclass
    class Config:
        x: int
    class Error(Exception):
        pass

class Shape(abc.ABC, typing.Generic[typing.TypeVar("T")]):
    @abc.abstractmethod
    def area(self): ...
    def unit(self):
        return Square(1)

@dataclasses.dataclass
class Square(Shape[int]):
    side: int
    def area(self):
        return self.side ** 2

def local():
    @dataclasses.dataclass
    class Local:
        x: int
    class Colour(enum.Enum):
        RED = 1
        def lower(self):
            return "red"
    return Local(1), Colour.RED

def slotted():
    made = Slotted()
    made.x = 1
    return made

LOCAL, COLOUR = local()
VALUES = {
    "enum": State.DONE, "flags": Access.READ | Access.WRITE, "frozen": Point(1), "slim": Slim(1), "slots": slotted(),
    "typed tuple": Row(1), "tuple": Pair(1, 2), "left": Left.Config(1), "right": Right.Config(1), "abstract": Square(2),
    "left error": Left.Error("x"), "right error": Right.Error("x"), "local": LOCAL, "local enum": COLOUR,
}

def differences(stored, expected):
    def is_same(a, b):
        return type(a) is type(b) and (a.args == b.args if isinstance(a, Exception) else a == b)
    return [name for name, value in expected.items() if not is_same(pickles.loads(stored[name]), value)]

def read(name):
    return pickle.loads(pathlib.Path(name).read_bytes())

def write(name, value):
    pathlib.Path(name).write_bytes(cloudpickle.dumps(value))

def report(expected):
    found = {format: differences(read(format), expected) for format in ("now", "9ea29ded")}
    points = [pickles.loads(read(format)["frozen"]) for format in ("now", "9ea29ded")]
    found["jobs"] = [Point.job, Point(1).made_in(), *(point.made_in() for point in points)]
    found["set"] = len({Point(1), *points})
    found["function"] = type(pickles.loads(read("function"))()) is Point
    found["method"] = pickles.loads(read("method"))()
    return found

def task(expected):
    write("from the worker", {name: pickles.dumps(value) for name, value in expected.items()})
    return report(expected), Left, Right

if JOB == "first":
    write("now", {name: pickles.dumps(value) for name, value in VALUES.items()})
    write("9ea29ded", {name: cloudpickle.dumps(value) for name, value in VALUES.items()})
    write("function", pickles.dumps(lambda: Point(1)))
    write("method", pickles.dumps(Point(1).made_in))
elif JOB == "second":
    write("task", (task, VALUES))
    print(json.dumps(report(VALUES)))
else:
    print(json.dumps({name: differences(read(name), VALUES) for name in ("from the worker", "returned", "put again")}))
"""

WORKER = """
import gc, json, pathlib, pickle
gc.disable()
for _ in range(2):  # the second arrival leaves empty classes behind
    task, values = pickle.loads(pathlib.Path("task").read_bytes())
print(json.dumps(task(values)[0]))
"""

STRANGER = """
import copy, json, pathlib, pickle
import cloudpickle
from raft_actors.kv.pickling import pickles

def read(name):
    return {key: pickles.loads(data) for key, data in pickle.loads(pathlib.Path(name).read_bytes()).items()}

values, again, old = read("now"), read("now"), read("9ea29ded")
for file, dumps in (("returned", cloudpickle.dumps), ("put again", pickles.dumps)):
    pathlib.Path(file).write_bytes(pickle.dumps({name: dumps(value) for name, value in values.items()}))
others = again, old, copy.deepcopy(values), {name: copy.copy(value) for name, value in values.items()}
print(json.dumps({
    "used": [values["enum"].name, values["frozen"].made_in(), values["tuple"].total(), values["abstract"].area()],
    "names": [type(values[name]).__qualname__ for name in ("left", "right", "left error", "right error")],
    "other classes": [[name for name in values if type(each[name]) is not type(values[name])] for each in others],
}))
"""

ITS_OWN = {"now": [], "9ea29ded": [], "jobs": ["second"] * 4, "set": 1, "function": True, "method": "second"}
NAMELESS_IN_OLD_PICKLES = ["left error", "right error"]
"""cloudpickle stores no qualified name for a class without methods. Of two classes `Error`, the reader takes none."""


@pytest.fixture(scope="module")
def outputs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """What each process prints, in this order. They share nothing but files."""
    folder = tmp_path_factory.mktemp("jobs")
    environment = os.environ | {"PYTHONPATH": str(Path(raft_actors.__file__).parents[1])}
    programs = {"first": SCRIPT, "second": SCRIPT, "worker": WORKER, "stranger": STRANGER, "third": SCRIPT}
    answers = {}
    for name, program in programs.items():
        command = [sys.executable, "-c", program, name]
        ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        assert ended.returncode == 0, f"{name}: {ended.stderr}"
        answers[name] = json.loads(ended.stdout or "null")
    return answers


class TestTheNextJob:
    @pytest.mark.long
    @pytest.mark.parametrize("reader", ["second", "worker"])
    def test_the_next_job_gets_its_own_classes_unmodified(self, outputs: dict[str, Any], reader: str) -> None:
        assert outputs[reader] == ITS_OWN | {"9ea29ded": NAMELESS_IN_OLD_PICKLES}

    @pytest.mark.long
    def test_values_from_a_worker_or_a_reader_without_the_classes_are_readable(self, outputs: dict[str, Any]) -> None:
        assert outputs["third"] == {"from the worker": [], "returned": [], "put again": []}

    def test_a_reader_without_the_classes_builds_each_once(self, outputs: dict[str, Any]) -> None:
        assert outputs["stranger"] == {
            "used": ["DONE", "first", 3, 4],
            "names": ["Left.Config", "Right.Config", "Left.Error", "Right.Error"],
            "other classes": [[], [], [], []],
        }


def put(value: Any) -> Encoded:
    return encode(value, value_bytes_max=2**20)


def put_by_9ea29ded(value: Any) -> Encoded:
    return Encoded(b"\x04" + cloudpickle.dumps(value))


both_formats = pytest.mark.parametrize("write", [put, put_by_9ea29ded])


@pytest.fixture
def run() -> Callable[[str], dict[str, Any]]:
    """Runs source as a new module, whose name is this test's own and cannot be imported."""
    name = f"job_{uuid.uuid4().hex}"

    def run(source: str) -> dict[str, Any]:
        module = {"__name__": name}
        exec(compile("import collections, enum\n" + source, name, "exec", dont_inherit=True), module)
        return module

    return run


def end_job(module: dict[str, Any]) -> None:
    module.clear()
    gc.collect()


class TestAClassThatIsDefinedTwice:
    @both_formats
    def test_in_a_notebook_the_name_means_the_new_one(
        self, write: Callable[[Any], Encoded], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        notebook = type(sys)("__main__")
        monkeypatch.setitem(sys.modules, "__main__", notebook)
        exec("class Cell:\n    limit = 1", vars(notebook))
        old = notebook.Cell()
        before = write(old)
        exec("class Cell:\n    limit = 2", vars(notebook))
        assert type(decode(before)) is type(decode(write(old))) is notebook.Cell
        assert (old.limit, notebook.Cell.limit) == (1, 2)

    @both_formats
    def test_in_a_function_the_newest_is_taken(self, write: Callable[[Any], Encoded]) -> None:
        def define() -> Any:
            class Twice(enum.Enum):
                DONE = 1

            return Twice

        old = define()
        stored = write(old.DONE)
        new = define()
        cloudpickle.loads(cloudpickle.dumps(new))  # leaves an empty twin behind, as a task's result does
        assert decode(stored) is new.DONE

    def test_a_writer_that_uses_both_gets_both_back(self) -> None:
        def scaled(factor: int) -> Any:
            class Scaled:
                def of(self, number: int) -> int:
                    return factor * number

            return Scaled()

        stored = put([scaled(2), scaled(3)])
        assert [each.of(1) for each in decode(stored)] == [2, 3]
        gc.collect()  # and so does a reader that has neither
        assert [each.of(1) for each in decode(stored)] == [2, 3]

    def test_names_of_their_own_keep_the_classes_of_one_function_apart(self) -> None:
        def define(name: str) -> type:
            class Made:
                def method(self) -> None: ...

            Made.__name__ = Made.__qualname__ = name
            return Made

        stored = put(define("First")())
        gc.collect()
        first, _ = define("First"), define("Second")
        assert type(decode(stored)) is first

    def test_the_running_code_keeps_its_own_when_a_newer_one_arrives(self, run: Any) -> None:
        """A detached actor is called by a later job."""
        source = "class State(enum.Enum):\n    DONE = 1\ndef is_done(read):\n    return read() is State.DONE"
        actor, later = run(source), run(source)
        stored = put(later["State"].DONE)
        assert actor["is_done"](lambda: decode(stored))

    def test_generated_classes_are_distinguished_by_their_fields(self) -> None:
        first = put(next(pd.DataFrame({"a": [1]}).itertuples())), put(dataclasses.make_dataclass("Made", ["a"])(1))
        alive = next(pd.DataFrame({"b": [2]}).itertuples()), dataclasses.make_dataclass("Made", ["b"])(2)
        assert [repr(decode(each)) for each in first] == ["Pandas(Index=0, a=1)", "Made(a=1)"]
        assert [decode(put(each)) for each in alive] == list(alive)


class TestAClassThatHasChanged:
    @pytest.mark.long
    @both_formats
    def test_a_member_of_an_enum_never_becomes_another(self, write: Callable[[Any], Encoded], run: Any) -> None:
        job = run("State = enum.Enum('State', 'NEW DONE')")
        stored = write(job["State"].DONE)
        end_job(job)
        later = run("class State(enum.Enum):\n    NEW, RUNNING, DONE = 1, 2, 3")
        assert (decode(stored).name, decode(stored)) == ("DONE", decode(stored))
        assert write is not put or decode(stored) is later["State"].DONE

    def test_a_combination_of_flags_keeps_its_meaning(self, run: Any) -> None:
        old = run("class Access(enum.Flag):\n    READ, WRITE = 1, 2")["Access"]
        stored = put(old.READ | old.WRITE)
        new = run("class Access(enum.Flag):\n    ADMIN, READ, WRITE = 1, 2, 4")["Access"]
        assert decode(stored) is new.READ | new.WRITE

    @pytest.mark.long
    @both_formats
    def test_a_field_of_a_named_tuple_never_becomes_another(self, write: Callable[[Any], Encoded], run: Any) -> None:
        job = run("Size = collections.namedtuple('Size', 'width height')")
        stored = write(job["Size"](1, 2))
        end_job(job)
        turned = run("Size = collections.namedtuple('Size', 'height width')")
        assert (decode(stored).width, turned["Size"]._fields) == (1, ("height", "width"))
        longer = run("Size = collections.namedtuple('Size', 'width height depth', defaults=[0])")
        assert type(decode(stored)) is longer["Size"]

    def test_a_field_of_a_dataclass_with_slots_never_becomes_another(self) -> None:
        def define(*fields: str) -> Any:
            namespace = {"__module__": "__main__"}
            made = dataclasses.make_dataclass("Box", fields, namespace=namespace, frozen=True, slots=True)
            made.__module__ = "__main__"
            return made

        stored, turned = put(define("width", "height")(1, 2)), define("height", "width")
        assert decode(stored).width == 1
        assert type(decode(put(turned(1, 2)))) is turned

    def test_a_new_field_has_its_default_and_a_removed_member_is_an_error(self, run: Any) -> None:
        source = "import dataclasses\n@dataclasses.dataclass\nclass Job:\n    {}\nclass State(enum.Enum):\n    {} = 1"
        old = run(source.format("pass", "DONE"))
        job, state = put(old["Job"]()), put(old["State"].DONE)
        new = run(source.format("tries: int = 3", "FAILED"))
        assert decode(job) == new["Job"](3)
        with pytest.raises(ValueUnreadable, match="KeyError"):
            decode(state)

    @pytest.mark.long
    def test_a_class_may_change_its_bases(self, run: Any) -> None:
        job = run("class Oops(KeyError):\n    def code(self): return 1")
        stored = put(job["Oops"]())
        end_job(job)
        later = run("class Oops(OSError):\n    def code(self): return 2")
        assert type(decode(stored)) is later["Oops"]

    def test_imports_of_the_old_class_need_not_be_installed(self, run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "old_library", type(sys)("old_library"))
            stored = put(run("import old_library\nclass Job:\n    def run(self): old_library.run()")["Job"]())
        later = run("class Job:\n    def run(self): pass")
        assert type(decode(stored)) is later["Job"]


class TestAReaderWithoutTheClass:
    @pytest.mark.long
    def test_the_reader_can_read_two_versions_of_a_class(self, run: Any) -> None:
        stored = []
        for members in ("NEW", "NEW DONE"):
            job = run(f"State = enum.Enum('State', {members!r})")
            stored.append(put(list(job["State"])[-1]))
            end_job(job)
        assert [decode(each).name for each in stored] == ["NEW", "DONE"]

    @pytest.mark.long
    @both_formats
    def test_the_readers_own_base_class_is_used_and_not_modified(
        self, write: Callable[[Any], Encoded], run: Any
    ) -> None:
        job = run("class Base:\n    limit = 1\n    def f(self): pass\nclass Derived(Base):\n    def g(self): pass")
        stored = write(job["Derived"]())
        end_job(job)
        base = run("class Base:\n    limit = 2\n    def f(self): pass")["Base"]
        assert isinstance(decode(stored), base)
        assert base.limit == 2

    @pytest.mark.long
    def test_a_class_that_ray_sends_later_is_the_same_class(self, run: Any) -> None:
        job = run("class State(enum.Enum):\n    DONE = 1")
        stored, argument = put(job["State"].DONE), classes.library().dumps(job["State"].DONE)
        end_job(job)
        assert decode(stored) is cloudpickle.loads(argument)

    @pytest.mark.long
    def test_concurrent_threads_get_one_class(self, run: Any) -> None:
        """Both threads are held inside the definition, until both have made a class."""
        job = run("class Slow:\n    def f(self): pass")
        job["Slow"].gate = Gate()
        stored = Encoded(b"\x04" + pickles.dumps(job["Slow"]()))  # the trial of `put` would wait at the gate
        end_job(job)
        with ThreadPoolExecutor(2) as threads:
            first, second = threads.map(decode, [stored, stored])
        assert type(first) is type(second)

    @pytest.mark.long
    def test_the_number_of_stand_in_classes_is_bounded(self, run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(pickles, "FORWARDED_MAX", 1)
        monkeypatch.setattr(pickles, "_FORWARDED", collections.deque())
        job = run("class A:\n    x = 1\nclass B:\n    x = 2")
        stored = put([job["A"](), job["B"]()])
        end_job(job)
        values = decode(stored)
        assert list(pickles._FORWARDED) == [type(values[1])]
        assert [copy.copy(each).x for each in values] == [1, 2]


class TestStoredPickles:
    """Written by hand, in pickle's text protocol: the functions that stored values call keep names and arguments."""

    def test_a_class_by_its_name(self, run: Any) -> None:
        job = run("class State(enum.Enum):\n    DONE = 1")
        name = f"V{job['__name__']}\nVState\nI00\n(VDONE\ntVenum:Enum\nVan id\nI00\nVa field of a later release\n"
        cls = f"c{PICKLES}\n_load_class\n(Vno definition\n{name}tR"
        assert pickles.loads(f"c{PICKLES}\n_call\n({cls}I1\ntR.".encode()) is job["State"].DONE

    def test_an_exception(self) -> None:
        new = f"c{PICKLES}\n_new_exception\n(cbuiltins\nKeyError\ntRp0\n"
        stored = f"{new}c{PICKLES}\n_set_attributes\n(g0\n(Vargs\n(Vk\ntdtR0."
        assert repr(pickles.loads(stored.encode())) == "KeyError('k')"


PICKLES = "raft_actors.kv.pickling.pickles"
BOTH_THREADS = threading.Barrier(2, timeout=30)


def wait_for_the_other_thread() -> None:
    BOTH_THREADS.wait()


class Gate:
    def __reduce__(self) -> tuple[Any, ...]:
        return wait_for_the_other_thread, ()


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("Train = enum.Enum('Label', {'cat': 0, 'dog': 1}); value = Train.cat", "Test = enum.Enum('Label', 'dog cat')"),
        ("Old = enum.Enum('Kind', 'a b'); value = Old.a", "New = enum.Enum('Kind', 'c d')"),
        ("A = type('Model', (), {'scale': 1}); value = A()", "B = type('Model', (), {'scale': 2})"),
        ("class Model: pass\nvalue = type('Model', (Model,), {'is_mixed': True})()", ""),
    ],
    ids=["renumbered", "other members", "other attributes", "subclass"],
)
def test_a_script_that_uses_two_classes_of_one_name_gets_each_back(
    before: str, after: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = type(sys)("__main__")
    monkeypatch.setitem(sys.modules, "__main__", script)
    exec(f"import enum\n{before}", vars(script))
    early = put(script.value)
    exec(after, vars(script))
    assert type(decode(early)) is type(decode(put(script.value))) is type(script.value)
