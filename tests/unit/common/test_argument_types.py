"""An argument of the wrong type gets our own error, with its name."""

from __future__ import annotations

import asyncio
import inspect
import pickle
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import numpy as np
import pytest

import raft_actors
from raft_actors import analysis, faults, kv
from raft_actors.common.checks import checked, typed
from raft_actors.errors import RaftActorsError, WrongArgumentType
from raft_actors.kv.testing import memory_store, ray_store
from tests.support.public_calls import public_calls
from tests.support.simulation.planted_bugs import Sim


@pytest.fixture(scope="module")
def sim() -> Iterator[Sim]:
    with raft_actors.simulate() as running:
        running.connect().put("a", 1)
        yield running


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("by", lambda sim: analysis.summary(sim.run, by=5)),
        ("by", lambda sim: analysis.ecdf(sim.run, by=5)),
        ("one", lambda sim: analysis.compare(5, sim.run)),
        ("path", lambda _: analysis.load_run(5)),
        ("nodes", lambda sim: sim.faults.kill([0])),
        ("only", lambda sim: sim.faults.kill(0, only=5)),
        ("sides", lambda sim: sim.faults.partition(0, 1)),
        ("src", lambda sim: sim.faults.drop(request=0.1, src=[0])),
        ("method", lambda sim: sim.faults.cut(0, 1, method=5)),
        ("ms", lambda sim: sim.faults.delay(5)),
        ("rules", lambda _: faults.Plan().set_rules(5)),
        ("group", lambda _: raft_actors.Members(5)),
        ("config", lambda _: kv.start(config=5)),
        ("data_dir", lambda _: kv.start(data_dir=5)),
        ("sessions", lambda _: kv.Config(sessions=5)),
        ("config", lambda _: memory_store(config=5)),
        ("config", lambda _: ray_store(config=5)),
        ("store", lambda _: kv.list_durable("jobs")),
        ("storage_path", lambda _: kv.admin.inspect_archive("jobs", 5)),
        ("record_dir", lambda _: raft_actors.simulate(record_dir=5)),
    ],
)
def test_the_error_is_ours_and_names_it(sim: Sim, name: str, call: Callable[[Sim], object]) -> None:
    with pytest.raises(RaftActorsError, match=rf"\b{name}(=\S+)? must be"):
        call(sim)
    assert sim.faults.faults() == []


def test_no_fault_takes_one(sim: Sim) -> None:
    count = 0
    for name, method in inspect.getmembers(sim.faults, inspect.ismethod):
        parameters = inspect.signature(method).parameters.values()
        required = [each for each in parameters if each.default is each.empty and each.kind is not each.VAR_KEYWORD]
        if required and not name.startswith("_") and "float" not in required[0].annotation:
            with pytest.raises(RaftActorsError, match=required[0].name):
                method(*(object() for _ in required))
            count += 1
    assert count > 20


@pytest.mark.parametrize("make", [lambda: kv.List([1]), lambda: kv.Table({"a": 1}), faults.Plan])
def test_every_method_of_a_list_a_table_and_a_plan_names_it(make: Callable[[], Any]) -> None:
    thing, count = make(), 0
    message = faults.Message(0, 1, "vote", faults.Part.REQUEST)
    valid: dict[str, Any] = {"message": message, "rng": Random(0), "ms": (1, 2), "word": "cut", "index": 0}
    for call in (each for each in public_calls() if each.owner is type(thing)):
        parameters = list(inspect.signature(call.function).parameters.values())[1:]
        parameters = [each for each in parameters if each.kind not in (each.KEYWORD_ONLY, each.VAR_KEYWORD)]
        usual = [valid.get(each.name, 1) if each.default is each.empty else each.default for each in parameters]
        for at, parameter in enumerate(parameters):
            if parameter.annotation not in ("T", "Any") and not parameter.name.startswith("_"):
                with pytest.raises(RaftActorsError, match=rf"\b{parameter.name}\b"):
                    call.function(make(), *usual[:at], object(), *usual[at + 1 :])
                count += 1
    assert count


@pytest.mark.parametrize("index", [None, "0", 0.0])
def test_a_list_keeps_its_items_after_a_wrong_index(index: Any) -> None:
    items = kv.List([1, 2])
    uses: list[Any] = [items.__getitem__, items.__delitem__, items.pop]
    for use in (*uses, lambda at: items.insert(at, 3), lambda at: items.__setitem__(at, 3)):
        with pytest.raises(WrongArgumentType, match=r"index=\S+ must be an int"):
            use(index)
    assert items == [1, 2]


def test_what_stands_for_the_right_type_passes() -> None:
    plan = faults.Plan()
    assert plan.partition(np.array([0]), range(1, 3))
    assert plan.cut(np.int64(0), None, part="reply")  # type: ignore[arg-type]
    assert pickle.loads(pickle.dumps(kv.Config())) == kv.Config()


@checked()
def divide(by: int, key: str = "") -> float:
    return {"": 1}[key] / by


@checked()
async def divide_later(by: int) -> float:
    return 1 / by


def test_only_the_error_of_a_call_with_a_wrong_type_is_replaced() -> None:
    loose: Any = divide
    with pytest.raises(WrongArgumentType, match="by=<str> must be of the type int") as raised:
        loose("a secret")
    assert type(raised.value.__cause__) is TypeError
    with pytest.raises(WrongArgumentType, match="by=None"):
        asyncio.run(divide_later(None))  # type: ignore[arg-type]
    with pytest.raises(KeyError):
        divide(1, "absent")
    for function in (loose, typed(loose)):
        with pytest.raises(TypeError, match="missing 1 required"):
            function()
    assert loose(0.5) == 2
