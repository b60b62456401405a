"""No Ray call of a simulation's threads starts a real Ray. tests/integration has the same beside a connected one."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import logging
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any

import pytest
import ray
import ray.cluster_utils
import ray.util.metrics
import ray.util.state
from ray import nodes as imported_nodes
from ray._common.filters import CoreContextFilter
from ray.util.client.api import _ClientAPI

from raft_actors import ConfigError, UnsupportedEnvironment, explore, kv, simulate
from raft_actors.simulation.ray_calls import gate, internals
from tests.support.repository.sources import ROOT
from tests.support.simulation.no_real_ray import allow_ray_init
from tests.support.simulation.planted_bugs import Sim

pytestmark = pytest.mark.long

ANSWERED = {
    *("init", "shutdown", "is_initialized", "get", "put", "wait", "kill", "cancel", "get_actor"),
    *("get_runtime_context", "get_node_ip_address"),
}


@pytest.fixture(autouse=True)
def _no_real_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    allow_ray_init(monkeypatch)


def in_a_task(function: Callable[[], Any]) -> Any:
    with simulate(members=1, time_limit_s=30) as sim:
        return sim.gather(sim.task(function))[0]


@kv.durable
class Entity:
    def __init__(self, name: str) -> None:
        self.name = name

    def read(self, attribute: str) -> Any:
        return getattr(self, attribute)


REAL_REF = ray.ObjectRef.from_random()


async def await_a_real_ref() -> None:
    await REAL_REF


def in_a_thread(call: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call).result()


def test_each_public_function_is_answered_or_rejected_by_its_name() -> None:
    public = {
        f"{module.__name__}.{name}": vars(module).get(name) for module in (ray, ray.util) for name in module.__all__
    }
    rejected = {
        name: each
        for name, each in public.items()
        if inspect.isfunction(each) and name.rpartition(".")[2] not in ANSWERED | gate.NEED_NO_CLUSTER
    }

    def call_each() -> None:
        for name, function in rejected.items():
            with pytest.raises(UnsupportedEnvironment, match=f"^{name} is not simulated"):
                function()

    assert len(rejected) > 15
    in_a_task(call_each)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (imported_nodes, "ray.nodes"),
        (lambda: ray.experimental.get_object_locations([]), "get_object_locations"),
        (ray.actor.exit_actor, "ray.actor.exit_actor"),
        (lambda: asyncio.run(await_a_real_ref()), "a ref of a real Ray, as in `await ref`"),
        (lambda: ray.get(REAL_REF), "a ref of a real Ray"),
        (lambda: ray.remote(lambda _: 1).remote([REAL_REF]), "a ref or an actor of a real Ray"),
        (lambda: _ClientAPI().call_remote(None), "an actor of a real Ray"),  # as its handles do under Ray Client
        (lambda: ray.init().dashboard_url, "ray.init().dashboard_url"),
        (lambda: ray.put(1).binary(), "ObjectRef.binary"),
        (lambda: ray.remote(type("A", (), {})).remote()._actor_id, "an actor's _actor_id"),
        (lambda: ray.remote(concurrency_groups={"io": 1})(type("A", (), {})).remote(), "option concurrency_groups"),
        (lambda: ray.cluster_utils.Cluster(initialize_head=True), "ray.cluster_utils.Cluster"),
        (ray.util.state.list_actors, "list_actors"),
        (lambda: ray.util.state.list_actors(address="http://127.0.0.1:1"), "list_actors"),
        (lambda: ray.util.metrics.Counter("calls").inc(), "ray.util.metrics.Counter.inc"),
        (lambda: ray.remote(Entity).remote("a"), "a durable actor"),
        (lambda: ray.remote(Entity).options(name="a", get_if_exists=True).remote("a"), "a durable actor"),
        (lambda: kv.entities(Entity, "all")["a"].read.remote("name"), "a durable actor or entity"),
        (lambda: in_a_thread(lambda: ray.put(1)), "ray.put is not simulated outside a task"),
        (lambda: in_a_thread(lambda: in_a_thread(ray.init)), "ray.init is not simulated outside a task"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_rejected_call_fails_the_search_even_if_it_is_swallowed(call: Callable[[], Any], named: str) -> None:
    def swallowing() -> None:
        kv.connect().put("a", 1)
        with contextlib.suppress(UnsupportedEnvironment):
            call()

    with pytest.raises(ConfigError, match=re.escape(named)):
        explore(lambda sim: sim.gather(sim.task(swallowing)), members=1, runs=1)


@pytest.mark.parametrize("call", [lambda: ray.init(num_cpus=1), lambda: ray.put(1), ray.remote(lambda: 1).remote])
def test_a_scenario_makes_no_ray_call_outside_its_tasks(call: Callable[[], Any]) -> None:
    def scenario(sim: Sim) -> None:
        sim.connect().put("a", 1)
        with contextlib.suppress(UnsupportedEnvironment):
            call()

    with pytest.raises(ConfigError, match="is not simulated outside a task"):
        explore(scenario, members=1, runs=1)


def test_a_thread_that_outlives_its_simulation_stays_behind_the_gate() -> None:
    has_ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        late = in_a_task(lambda: pool.submit(lambda: has_ended.wait() and ray.put(1)))
        has_ended.set()
        assert isinstance(late.exception(), UnsupportedEnvironment)


def test_a_ref_of_ray_client_cannot_be_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray Client needs gRPC, which the tests do not install. `await ref` begins with `ref.future()`."""
    common = ModuleType("ray.util.client.common")
    exec("class ClientObjectRef:\n def future(self): pass", vars(common))
    monkeypatch.setitem(sys.modules, common.__name__, common)
    with pytest.raises(UnsupportedEnvironment, match="a ref of a real Ray"):
        in_a_task(common.ClientObjectRef().future)


def test_other_threads_and_signatures_stay_as_they_were() -> None:
    in_a_task(lambda: None)
    with pytest.raises(ray.exceptions.RaySystemError, match="has not been started"):
        in_a_thread(ray.nodes)
    assert "timeout" in inspect.signature(ray.get).parameters
    assert not inspect.signature(ray.actor.exit_actor).parameters


def test_rays_filter_of_log_records_is_no_ray_call() -> None:
    """`ray.LoggingConfig` puts it on the root logger's handler."""
    assert in_a_task(lambda: CoreContextFilter().filter(logging.makeLogRecord({})))


WITHOUT_EACH_NAME = """
import contextlib, json, os, sys
import ray, raft_actors.simulation.simulation
from ray import get, init, shutdown
from raft_actors import UnsupportedEnvironment, kv, simulate
from raft_actors.network import ray_internals

@kv.durable(key="tally", across_jobs=True)
class Tally:  # it asks whether there is a Ray, and works without one
    def add(self, count):
        return kv.connect().counter("calls").add(count)

def task():
    calls = init, shutdown, lambda: get([]), ray.remote(lambda: 1).remote, ray.remote(type("A", (), {})).remote
    for call in calls:
        try:
            call()
            os._exit(2)
        except UnsupportedEnvironment as error:
            assert "lacks the private name ray" in str(error)
    return Tally().add(len(calls))

look_up = ray_internals._look_up
ray._private.services.start_ray_process = lambda *_, **__: os.abort()
for name in json.loads(sys.argv[1]):
    if not os.fork():
        ray_internals._look_up = lambda each: ray_internals.MISSING if each.startswith(name) else look_up(each)
        with simulate(members=1, time_limit_s=30) as sim:
            print(*sim.gather(sim.task(task)), flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.mark.slow
def test_without_a_private_name_ray_calls_fail_and_plain_tasks_run() -> None:
    """The gate stays in its process, so each name gets a new one. In the last, every name is missing."""
    names = [*internals.SIMULATED_CALLS.names, "ray"]
    command = [sys.executable, "-c", WITHOUT_EACH_NAME, json.dumps(names)]
    done = subprocess.run(command, capture_output=True, text=True, check=True, cwd=ROOT, timeout=120)
    assert done.stdout.split() == ["5"] * len(names), done.stderr
