"""Kills 15 actor classes of Ray's own libraries under `kv.durable`, and compares their results with the plain class's.

Either the decorator alone gives the same result, or an error or warning comes before the kill, and its advice does.
"""

from __future__ import annotations

import contextlib
import pkgutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
import ray

pytest.importorskip("ray.serve")

from raft_actors import kv
from tests.integration.addons.libraries.rays_actors import cures, scenarios
from tests.integration.addons.libraries.rays_actors.trial import Trial

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.cluster,
    pytest.mark.usefixtures("whole_ray"),
    pytest.mark.filterwarnings("ignore:::ray"),
    pytest.mark.timeout(300),
]


@dataclass(frozen=True)
class Case:
    path: str
    scenario: Callable[[Trial], Any]
    result: Any
    cure: type | None = None
    transient: tuple[str, ...] = ()
    error: str = ""
    warning: str = ""
    uncured_warnings: tuple[str, ...] = ()
    """True warnings whose cure would need an edit inside a method of Ray's."""

    def __str__(self) -> str:
        return self.path.partition(":")[2]

    def subclass(self, *mixins: Any) -> type:
        cls = pkgutil.resolve_name(self.path)
        undecorated = getattr(cls, "__ray_actor_class__", cls)
        return type(str(self), (*mixins, undecorated), {"__module__": "__main__"})


DATA: Final = "ray.data._internal"
TRAIN: Final = "ray.train.v2._internal"
OF_A_BUSY_MACHINE: Final = ("without a commit",)
"""Warnings that depend on how long a call takes."""
SCORES: Final = [(1, 0), (2, 1), (3, 4), (4, 9)]

UNCHANGED: Final = (
    Case(
        f"{DATA}.execution.autoscaling_requester:AutoscalingRequester",
        scenarios.requester,
        [{"memory": 1}, {"memory": 2}],
    ),
    Case(
        f"{DATA}.cluster_autoscaler.default_autoscaling_coordinator:_AutoscalingCoordinatorActor",
        scenarios.coordinator,
        [{"CPU": 1}],
    ),
    Case(f"{TRAIN}.state.state_actor:TrainStateActor", scenarios.runs, result=True),
    Case(f"{scenarios.__name__}:ClassTrial", scenarios.training, SCORES),
    Case("ray.util.queue:_QueueActor", scenarios.full_queue, ("a", None, ["b", "c"])),
)
ADVISED: Final = (
    Case(
        f"{DATA}.stats:_StatsActor",
        scenarios.stats,
        ("1", ["read"]),
        transient=("execution_metrics_tasks",),
        error="transient=..execution_metrics_tasks",
    ),
    Case(
        f"{DATA}.iterator.stream_split_iterator:SplitCoordinator",
        scenarios.split,
        [[0, 1], [2, 3], [4, 5]],
        cures.Split,
        ("_current_executor", "_output_iterator"),
        error="_current_executor.*_output_iterator.*let __setstate__ rebuild",
    ),
    Case(
        f"{TRAIN}.execution.checkpoint.sync_actor:SynchronizationActor",
        scenarios.barrier,
        (["weights"] * 2, 0),
        cures.Barrier,
        warning="half of a call",
    ),
    Case(
        f"{TRAIN}.execution.controller.placement_group_cleaner:PlacementGroupCleaner",
        scenarios.cleaner,
        result=True,
        cure=cures.Cleaner,
        uncured_warnings=("has changed a saved attribute outside any call",),  # the thread takes from a queue
        warning="local variables",
    ),
    Case(
        f"{TRAIN}.data_integration.dataset_manager:DatasetManager",
        scenarios.shards,
        [0, 1, 2, 3],
        cures.Shards,
        ("_dataset_iterators", "_coordinator_actors"),
        error="let __init__ create the children",
    ),
    Case(
        "ray.serve.experimental.capacity_queue:CapacityQueue",
        scenarios.capacity,
        ("replica", {"replica": (1, 1)}, 2),
        cures.Capacity,
        ("_waiters",),
        error="_waiters.*transient=",
    ),
    Case(
        "ray.serve._private.long_poll:LongPollHost",
        scenarios.long_poll,
        (1, "new", 1),
        cures.LongPoll,
        warning="half of a call",
    ),
    Case(f"{scenarios.__name__}:FunctionTrial", scenarios.training, SCORES, cures.Function, warning="local variables"),
    Case(
        "ray.tune.utils.file_transfer:_PackActor",
        scenarios.pack,
        (2, True),
        cures.Pack,
        ("iter",),
        error="generator.*position",
    ),
    Case(
        "ray.util.iter:ParallelIteratorWorker",
        scenarios.iterate,
        [10, 20, 30, 10],
        cures.Iterate,
        ("item_generator", "local_it"),
        error="generator.*position",
    ),
)


@pytest.fixture
def trial(tmp_path: Path) -> Iterator[Trial]:
    """Pickles the classes by value, as a script's are. A worker then imports only the library that it needs."""
    for module in cures, scenarios:
        ray.cloudpickle.register_pickle_by_value(module)
    yield (trial := Trial(None, tmp_path))
    if trial.actor is not None:
        ray.kill(trial.actor)


@pytest.mark.parametrize("case", UNCHANGED + ADVISED, ids=str)
def test_the_durable_class_gives_the_result_despite_a_kill(case: Case, trial: Trial) -> None:
    cls = case.subclass(case.cure) if case.cure else case.subclass()
    trial.cls = kv.durable(store="running", transient=case.transient)(cls)
    assert case.scenario(trial) == case.result
    assert trial.is_killed
    expected = (*OF_A_BUSY_MACHINE, *case.uncured_warnings)
    assert not [line for line in trial.warnings().splitlines() if not any(each in line for each in expected)]


@pytest.mark.parametrize("case", ADVISED, ids=str)
def test_the_advice_comes_before_any_crash(case: Case, trial: Trial) -> None:
    trial.cls, trial.kills = kv.durable(store="running")(case.subclass()), False
    trial.awaited_warning = case.warning
    with pytest.raises(ray.exceptions.RayError, match=case.error) if case.error else contextlib.nullcontext():
        assert case.scenario(trial) == case.result


@pytest.mark.parametrize("case", UNCHANGED + ADVISED, ids=str)
def test_the_plain_class_gives_the_result_without_a_kill(case: Case, trial: Trial) -> None:
    trial.cls, trial.kills = case.subclass(), False
    assert case.scenario(trial) == case.result


@pytest.mark.parametrize("case", UNCHANGED + ADVISED, ids=str)
def test_restarts_and_retries_alone_lose_the_result(case: Case, trial: Trial) -> None:
    trial.cls, trial.options = case.subclass(), {"max_restarts": -1, "max_task_retries": -1}
    with contextlib.suppress(ray.exceptions.RayError):
        assert case.scenario(trial) != case.result
    assert trial.is_killed
