"""What another version of Python has stored opens, and none of its bytecode runs.

The data is tests/support/releases/with_code.py's. Its writer had that file as its script, so all classes load as
stand-ins here.
"""

from __future__ import annotations

import copy
import dataclasses
import gc
import inspect
import itertools
import types
from decimal import Decimal
from importlib.util import MAGIC_NUMBER
from typing import Any

import cloudpickle
import pytest

from raft_actors import kv
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.pickling import bytecode, classes
from tests.support.releases import with_code

OLDER = ["3.2.0-python3.11", "3.2.0-python3.13"]
ALL = sorted(path.name.removesuffix(with_code.SUFFIX) for path in with_code.FOLDER.glob(f"*{with_code.SUFFIX}"))
CAUSE = "another version of Python has stored the function"


@pytest.fixture(autouse=True)
def _no_other_writers_stand_ins(monkeypatch: pytest.MonkeyPatch) -> None:
    """A load would otherwise take the class of that name which an earlier test has built from another file."""
    monkeypatch.setattr(classes, "_search", lambda _: None)


def read(writer: str, name: str) -> Any:
    return kv.decode(with_code.stored(writer)["values"][name])


def encode(value: Any) -> kv.types.Encoded:
    return kv.Client("jobs").encode(value)


def again(value: Any) -> Any:
    return kv.decode(encode(value))


@pytest.mark.parametrize("name", ["MISSING", "KW_ONLY"])
def test_a_marker_of_dataclasses_loads_without_the_class_that_python_3_15_has_dropped(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = encode(getattr(dataclasses, name))
    monkeypatch.delattr(dataclasses, f"_{name}_TYPE", raising=False)
    assert kv.decode(stored) is getattr(dataclasses, name)


@pytest.mark.parametrize("writer", ALL)
def test_a_dataclass_works_without_its_class(writer: str) -> None:
    job = read(writer, "dataclass")
    kind = type(job)
    assert kind is not with_code.Job
    assert (repr(job), job.tags) == ("Job(name='a', tries=2)", ["x"])
    assert job == kind("a", 5, tags=["x"]) == again(job) == copy.deepcopy(job)
    assert kind("a") < job < dataclasses.replace(job, name="b")
    assert dataclasses.asdict(kind("b")) == {"name": "b", "tries": 0, "tags": []}
    with pytest.raises(TypeError, match="positional"):
        kind("a", 1, [])
    with pytest.raises(TypeError, match="unhashable"):
        hash(job)


@pytest.mark.parametrize("writer", ALL)
def test_frozen_dataclasses_load_into_a_set_and_stay_frozen(writer: str) -> None:
    tags = read(writer, "set of frozen dataclasses")
    [kind] = set(map(type, tags))
    assert tags == {kind("a"), kind("b")} == again(tags)
    for name in ("text", "other"):
        with pytest.raises(dataclasses.FrozenInstanceError):
            setattr(type(read(writer, "own repr"))("a"), name, "b")


@pytest.mark.parametrize("writer", ALL)
def test_named_tuples_and_enums_work_without_their_classes(writer: str) -> None:
    point, pair = read(writer, "named tuple"), read(writer, "plain named tuple")
    assert (repr(point), repr(pair)) == ("Point(x=1, y=2)", "Pair(left=1, right=2)")
    assert (point._replace(x=5)._asdict(), type(point)(3), type(pair)._make("ab").right) == (
        {"x": 5, "y": 2},
        (3, 0),
        "b",
    )
    assert type(again(point)) is type(point)
    state = read(writer, "enum")
    assert (repr(state), again(state)) == ("<State.DONE: 1>", state)


@pytest.mark.parametrize("writer", ALL)
def test_copy_replace_works_without_the_class(writer: str) -> None:
    assert copy.replace(read(writer, "named tuple"), x=5) == (5, 2)
    assert copy.replace(read(writer, "plain named tuple"), left=5) == (5, 2)
    assert repr(copy.replace(read(writer, "dataclass"), name="b")) == "Job(name='b', tries=2)"


@pytest.mark.parametrize("writer", OLDER)
def test_foreign_code_raises_the_cause_and_the_cure(writer: str) -> None:
    counts = read(writer, "defaultdict")
    assert counts == {"a": 1}
    calls = {
        "<lambda>": lambda: counts["b"],
        "scaled.<locals>.<lambda>": lambda: read(writer, "closure")([1]),
        "generate": read(writer, "generator function"),
        "wait": read(writer, "coroutine function"),
        "Job.shout": read(writer, "dataclass").shout,
        "Secret.__repr__": read(writer, "own repr").__repr__,  # a generated one would show the secret
        "Restored.__setstate__": lambda: read(writer, "setstate"),
    }
    for name, call in calls.items():
        with pytest.raises(ValueUnreadable, match=f"^{CAUSE} \\S*{name}, .* write the value again") as raised:
            call()
        assert inspect.getinnerframes(raised.tb)[-2].frame.f_locals is not None  # as a debugger reads the frames
    counts.default_factory = int
    assert again(counts)["b"] == 0


@pytest.mark.parametrize("writer", OLDER)
def test_a_value_whose_load_needs_foreign_code_opens_after_the_advice(writer: str, monkeypatch) -> None:
    monkeypatch.setattr("raft_actors.kv.pickling.type_rules._MOVED", {})
    monkeypatch.setattr("raft_actors.kv.pickling.type_rules._USER_RULES", {})
    kv.register_types(kv.TypeRule(with_code.Restored, old_names=["__main__.Restored"]))
    assert read(writer, "setstate").number == 1


def test_code_that_release_3_2_has_stored_on_this_python_runs() -> None:
    writer = "3.2.0-python3.14"
    assert (read(writer, "defaultdict")["b"], read(writer, "closure")([1, 2])) == (0, [4, 7])
    assert (read(writer, "dataclass").shout(), read(writer, "setstate").number) == ("A", 1)
    assert list(read(writer, "generator function")()) == [1]


@pytest.mark.parametrize("writer", OLDER)
def test_saving_keeps_the_foreign_bytes(writer: str) -> None:
    stored = with_code.stored(writer)["values"]["closure"]
    _, (_magic, *parts) = bytecode.reduce_code(kv.decode(stored).__code__)
    [instructions, *_] = [part for part in parts if type(part) is bytes]
    assert instructions in stored.data
    assert instructions in encode(kv.decode(stored)).data


def test_code_is_stored_with_its_magic_number_and_survives_a_visit_to_another_python() -> None:
    function = eval("(lambda offset: lambda numbers: [*map(lambda n: FACTOR * n + offset, numbers)])(1)", {"FACTOR": 3})

    class Local:
        def double(self, number: int) -> int:
            return 2 * number

    ours = encode(function).data
    assert MAGIC_NUMBER in ours
    other = b"\xff\xff\r\n"
    visitor = kv.decode(kv.types.Encoded(ours.replace(MAGIC_NUMBER, other)))
    with pytest.raises(ValueUnreadable, match=CAUSE):
        visitor([1])
    sent = cloudpickle.loads(cloudpickle.dumps(visitor))  # as Ray sends it to a task
    assert kv.decode(kv.types.Encoded(encode(sent).data.replace(other, MAGIC_NUMBER)))([1, 2]) == [4, 7]

    stored = encode(Local())
    del Local
    gc.collect()
    with pytest.MonkeyPatch.context() as patch:  # a class's definition is compressed, so the reader changes instead
        patch.setattr(bytecode, "MAGIC_NUMBER", other)
        patch.setattr(bytecode, "_MAGIC_OF_3_14", other)
        patch.setattr(classes, "_with_tracker_id", lambda _: None)
        with pytest.raises(ValueUnreadable, match=CAUSE):
            kv.decode(stored).double(1)


def test_a_later_python_runs_no_code_that_release_3_2_has_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bytecode, "MAGIC_NUMBER", b"\xff\xff\r\n")
    with pytest.raises(ValueUnreadable, match=CAUSE):
        read("3.2.0-python3.14", "defaultdict")["b"]


def test_the_class_of_code_is_still_a_value() -> None:
    assert again(types.CodeType) is types.CodeType


def take(iterator: Any) -> list[Any]:
    return list(itertools.islice(iterator, 7))


@pytest.mark.parametrize("writer", OLDER)
def test_old_counts_and_cycles_go_on_where_they_were(writer: str) -> None:
    assert take(read(writer, "count")) == take(again(read(writer, "count"))) == take(itertools.count(16, 2))
    for steps, more in itertools.product(range(8), range(5)):
        cycle = with_code.advanced(read(writer, f"cycle after {steps}"), more)
        assert take(again(cycle)) == take(cycle) == take(with_code.advanced(itertools.cycle("abc"), steps + more))


@pytest.mark.parametrize(
    "make",
    [
        itertools.count,
        lambda: itertools.count(-5, 3),
        lambda: itertools.count(2**63 - 3),
        lambda: itertools.count(Decimal("0.5"), Decimal("0.1")),
        lambda: itertools.cycle([[1], None, "c"]),
        lambda: itertools.cycle(()),
        lambda: itertools.cycle(itertools.count()),
    ],
)
def test_a_count_or_cycle_is_saved_without_moving(make: Any) -> None:
    for steps in range(8):
        iterator = with_code.advanced(make(), steps)
        loaded = again(iterator)
        assert type(loaded) is type(iterator)
        assert take(loaded) == take(iterator) == take(with_code.advanced(make(), steps))


@pytest.mark.parametrize("writer", OLDER)
def test_another_iterator_gets_advice_that_is_true(writer: str) -> None:
    with pytest.raises(ValueUnreadable, match=r"iterator of itertools \(chain\), which Python 3.14 and later cannot"):
        read(writer, "chain")
    with pytest.raises(kv.errors.TypeMismatch, match=r"itertools.chain, which Python cannot pickle .* keep a list"):
        encode(itertools.chain("ab"))
