"""The parts of `assert_survives_crashes` that need no Ray: its comparison, its crash points and its verdicts."""

from __future__ import annotations

import math
import pickle
import random
import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import ray

from raft_actors import kv
from raft_actors.addons.durable_actors.survival.driver import ScenarioEnding
from raft_actors.addons.durable_actors.survival.monitor import CONSTRUCTOR, CrashMonitor, CrashPoint, RunNotes
from raft_actors.addons.durable_actors.survival.values import (
    OUTLINE_PATHS_MAX,
    changed_attributes,
    first_difference,
    outline,
)
from raft_actors.addons.durable_actors.survival.verdict import CrashTest, ScenarioRun, sample_points
from tests.support.addons.crash_subjects import Tracker, five_calls

pytestmark = pytest.mark.quick

POINT = CrashPoint("after commit", 2, "step()")


class Box:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes, itself=self)


@dataclass
class Weights:
    values: Any


# -- values -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "sentence"),
    [
        (lambda n: {"a": [math.nan, n]}, "result['a'][1] is 2, and should be 1"),
        (lambda n: [1, True][n - 1], "result is True, and should be 1"),
        (lambda n: Box(_hidden=n), "result._hidden is 2"),
        (lambda n: Weights(np.array([math.nan] * 5000 + [n])), "result.values[5000] is 2.0"),
        (lambda n: np.zeros(2, f"i{n}"), "result.dtype is 'int16'"),
        (lambda n: pd.DataFrame({"a": [math.nan, n]}), "result is"),
        (lambda n: {*range(10, 99), n}, "missing: [1]; extra: [2]"),
        (lambda n: {Box(n=n), Box(n=5), Box(n=6)}, "result"),
        (lambda n: {Box(n=5): n, Box(n=6): 0}, "] is 2, and should be 1"),
        (lambda n: OrderedDict.fromkeys([n, 3 - n]), "result is OrderedDict"),
        (lambda n: [0] * (50 + n), "its length is 52 instead of 51"),
        (lambda n: "x" * 500 + str(n) + "x" * 500, "x2x"),
        (KeyError, "is 2, and should be 1"),
        (random.Random, "result.__reduce__()"),
    ],
)
def test_a_copy_is_the_same_and_a_difference_has_a_path(make: Callable[[int], Any], sentence: str) -> None:
    assert first_difference(make(1), pickle.loads(pickle.dumps(make(1)))) is None
    assert sentence in str(first_difference(make(1), make(2)))


def test_the_order_of_a_dict_does_not_count() -> None:
    assert first_difference(Box(x={"a": 1, "b": 2}), Box(x={"b": 2, "a": 1})) is None


def test_an_attribute_that_differs_in_every_run_is_not_blamed() -> None:
    one, two, crashed = (outline(Box(port=port, pool=Box(free=[free]))) for port, free in ((1, 1), (2, 1), (3, 0)))
    assert changed_attributes([one, two], crashed) == ["self.pool.free[0] is 0, and should be 1"]


def test_an_outline_is_bounded() -> None:
    assert len(outline(Box(rows=[[0] * 300 for _ in range(300)]))) == OUTLINE_PATHS_MAX


# -- crash points -----------------------------------------------------------------------------------------------------


def test_a_run_crashes_once_and_only_at_its_point() -> None:
    commit = [("before_commit",), ("after_commit",)]
    events: list[Any] = [("call", 0, CONSTRUCTOR), *commit, ("answer", 0, False), ("call", 1, "read()")]
    events += [("answer", 1, False), ("call", 2, "step()"), *commit, ("answer", 2, False)]
    monitor = CrashMonitor()
    monitor.begin_run("first", None)
    assert not any(monitor.hear("first", *event) for event in [*events, ("scenario_end",), *commit])
    points = monitor.notes().points
    assert [*map(str, points[2:])] == [
        "at the end of read-only call 1, in read()",
        "before commit 2, in step()",
        str(POINT),
    ]
    for point, position in zip(points, (1, 2, 5, 7, 8), strict=True):
        monitor.begin_run("next", point)
        assert not any(monitor.hear("first", *event) for event in events)
        assert [at for at, event in enumerate(events * 2) if monitor.hear("next", *event)] == [position]


def test_a_sample_follows_its_seed_and_polling_does_not_crowd_out_a_commit() -> None:
    points = [*(CrashPoint("at the end of read-only call", n) for n in range(1000)), POINT]
    assert sample_points(points, 5, 0) == sample_points(points, 5, 0) != sample_points(points, 5, 1)
    assert sample_points(points, 5, 0)[4:] == [POINT]
    assert sample_points(points, None, 0) == points


# -- verdicts ---------------------------------------------------------------------------------------------------------


def run(kind: Any = "returned", result: int = 1, **notes: Any) -> ScenarioRun:
    return ScenarioRun(ScenarioEnding(kind, result), RunNotes(points=[POINT], is_starting=False, **notes))


@kv.durable(transient=("seen", "cache"))
class Judged:
    pass


def judge(*runs: ScenarioRun, cls: type = Judged, allow_interrupted: bool = False) -> list[str]:
    """`runs`: the plain run, the durable run, and so on. All further runs return 1."""
    remaining = iter(runs)
    test = CrashTest(cls, lambda **_: next(remaining, run()), print, allow_interrupted=allow_interrupted)
    test.run_plain()
    return test.run_crashes(test.run_durable())


@pytest.mark.parametrize(
    ("runs", "kind", "text"),
    [
        ([run("raised")], "error", "without kv.durable"),
        ([run(), run(result=2)], "difference", "even without a crash"),
        ([run(), run(), run(result=2, crash=POINT)], "difference", "must not depend on their order"),
        ([run(), run(), run(result=2, crash=POINT)], "difference", "get_task_id() and a number for each call"),
        ([run(), run(), run(result=2, crash=POINT)], "difference", "transient attributes (self.cache, self.seen)"),
        ([run(), run(), run(result=2, crash=POINT), run(), run(result=2)], "nondeterministic", "two plain runs"),
        ([run(), run(), run("raised", crash=POINT, warnings=["lossy"])], "error", "has warned: lossy"),
        ([run(), run(), run("hung", crash=POINT, open_calls=["a()", "b()"])], "hang", "Open calls: a(), b()."),
        ([run(), run(), run(crash=POINT, interrupted=["a()"])], "interrupted", "a() raised kv.Interrupted"),
        ([run(), run(), run()], "error", "was not tested"),
    ],
)
def test_each_failure_has_its_kind(runs: list[ScenarioRun], kind: str, text: str) -> None:
    with pytest.raises(AssertionError) as raised:
        judge(*runs)
    failure = pickle.loads(pickle.dumps(raised.value))
    assert failure.kind == kind
    assert text in str(failure)


def test_an_allowed_interruption_is_still_compared() -> None:
    assert judge(run(), run(), run(crash=POINT, interrupted=["a()"]), allow_interrupted=True)
    with pytest.raises(AssertionError, match="result is 2"):
        judge(run(), run(), run(result=2, crash=POINT, interrupted=["a()"]), allow_interrupted=True)
    with pytest.raises(AssertionError, match="was not tested"):
        judge(run(), run(), run("interrupted", crash=POINT), allow_interrupted=True)


def test_the_durable_run_is_the_reference_if_the_plain_class_cannot_work() -> None:
    durable = run(result=2), run(result=2, crash=POINT)
    assert judge(run(needs_decorator=True), *durable)
    assert judge(run("raised"), *durable, cls=type("Hooked", (), {"__setstate__": print}))


@pytest.mark.parametrize(
    ("cls", "options", "text"),
    [
        (Box, {}, "not a durable class"),
        (Tracker.options(name="a"), {}, "give Ray's options as in"),
        (Tracker, {"max_crashes": 0}, "above 0"),
        (Tracker, {"args": 5}, "as in args="),
        (Tracker, {"args": [threading.Lock()]}, "pass a function as args="),
        (Tracker, {"args": [ray.ObjectRef.nil()]}, "ObjectRef cannot enter"),
    ],
)
def test_a_wrong_argument_is_rejected_before_ray_starts(cls: Any, options: dict[str, Any], text: str) -> None:
    with pytest.raises(kv.ConfigError, match=text):
        kv.testing.assert_survives_crashes(cls, five_calls, **options)


def test_a_run_cannot_delete_a_real_archive(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("raft_actors.backends.crash_test_store", lambda: "kv-crash-test-1")
    with pytest.raises(kv.ConfigError, match="not possible inside assert_survives_crashes"):
        kv.admin.delete_archive("default", tmp_path)
