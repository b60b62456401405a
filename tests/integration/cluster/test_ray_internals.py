"""If Ray lacks one of its private names, the store works or says what is missing, and the doctor names the loss.

A release of Ray that renames something still works by itself. So these tests hide a name only from ray_internals.py,
which looks up all such names (tests/repository/test_private_ray_names.py).
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import CodeType
from typing import Any
from unittest import mock

import pytest
import ray
from ray._private import services
from ray._raylet import DASHBOARD_AGENT_LISTEN_PORT_NAME, wait_for_persisted_port

from raft_actors import kv, simulate
from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.cluster import nodes
from raft_actors.cluster.members import memory
from raft_actors.cluster.shipping import packages
from raft_actors.core.types import MemberId
from raft_actors.errors import StartFailed, UnsupportedEnvironment
from raft_actors.kv.cli import demo_kills, doctor, ray_connection
from raft_actors.kv.pickling import classes
from raft_actors.network import cli_internals, local_ray_internals, serve_internals
from raft_actors.network import ray_internals as internals
from raft_actors.network.actors import connection, find_actor, result_of
from raft_actors.network.names import keeper_name, peer_name
from raft_actors.simulation.ray_calls import internals as simulation_internals
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import PATIENCE_S, all_running, eventually, shutting_down

pytestmark = pytest.mark.cluster

STORE = "private-names"
OPTIONAL = [api for api in internals.PRIVATE_APIS if not api.is_essential]


class Without:
    """A view of `target` that lacks the attribute at a dotted path."""

    def __init__(self, target: object, path: str) -> None:
        self._target, self._path = target, path

    def __getattr__(self, name: str) -> Any:
        if name == self._path:
            raise AttributeError(name)
        first, _, rest = self._path.partition(".")
        value = getattr(self._target, name)
        return Without(value, rest) if name == first else value


@contextmanager
def removed(*names: str) -> Iterator[None]:
    """Within the block, Ray seems to lack these names."""
    load = internals.load_place

    def load_without_names(place: str) -> Any:
        found = load(place)
        for name in names:
            if name.startswith(f"{place}:"):
                found = Without(found, name.partition(":")[2])
        return found

    forget_lookups()
    try:
        with mock.patch.object(internals, "load_place", load_without_names):
            yield
    finally:
        forget_lookups()


def forget_lookups() -> None:
    internals._look_up.cache_clear()
    internals._find.cache_clear()
    internals._passes.cache_clear()


def enter(block: AbstractContextManager[None]) -> None:
    with block:
        pass


def define_durable_actor() -> None:
    ray.remote(kv.durable(store=STORE)(type("Empty", (), {})))


def connect_command_line(address: str) -> None:
    with mock.patch.object(ray, "init") as init:  # this process is connected already
        ray_connection.connect_to_ray(address, PATIENCE_S)
    init.assert_called_once()


def call_ray_in_a_task() -> None:
    with simulate(members=1) as sim:
        sim.gather(sim.task(ray.put, 1))


USES: dict[internals.PrivateAPI, Callable[[], object]] = {
    internals.DRAINS: nodes.live_nodes,
    internals.CLASS_IDS: lambda: classes.is_importable(Path),
    internals.LOG_FILES: internals.stderr_path,
    internals.HEAD_NODE: nodes.live_nodes,
    internals.IMPLICIT_RESOURCES: lambda: nodes.group_resource(STORE),
    internals.UPLOADS: lambda: packages._upload(packages.packages_of(for_buckets=False)),
    internals.JOB_VARIABLES: lambda: internals.without_runtime_env({}),
    local_ray_internals.AGENT_PORTS: lambda: enter(local_ray_internals.preassigned_agent_ports()),
    internals.HEAD_STORAGE: lambda: kv.start(STORE),
    internals.HEAD_DELETION: lambda: internals.delete_from_head("no such key"),
    internals.ACTOR_TABLE: lambda: nodes.state_of(find_actor(keeper_name(STORE))),
    internals.EARLIER_PROCESSES: lambda: memory.memory_kill(keeper_name(STORE)),
    actor_internals.PLACEMENT_GROUPS: lambda: enter(actor_internals.watching_placement_groups(print)),
    actor_internals.HANDLES: lambda: actor_internals.handle_from_bytes(b""),
    actor_internals.STAND_INS: lambda: (
        actor_internals.HandleStandIn(None, lambda: find_actor(keeper_name(STORE)))._ray_actor_id
    ),
    internals.WORKER_TABLE: lambda: internals.out_of_memory_kill(ray.WorkerID.from_random().binary()),
    internals.PROCESS_MODE: connection,
    internals.DISCONNECT: lambda: internals.wrap_disconnect(lambda each: each),
    internals.WORKER_EXIT: lambda: internals.before_worker_exit(lambda: None),
    internals.ACTOR_CALLS: lambda: internals.around_actor_calls(lambda call: call()),
    internals.TASK_END: lambda: internals.after_each_task(lambda *_: None),
    internals.RAY_CLIENT: connection,
    internals.RAY_CLIENT_DISCONNECT: internals.ray_client_connection,
    internals.ZERO_COUNTS: lambda: internals.export_zero(None, {}),
    internals.QUIET_GET: lambda: result_of(ray.put(1), PATIENCE_S),
    internals.METHOD_OPTIONS: lambda: kv.start(STORE),
    actor_internals.ACTOR_CLASSES: define_durable_actor,
    actor_internals.FUNCTION_CALLS: define_durable_actor,
    actor_internals.ACTOR_CREATION: define_durable_actor,
    actor_internals.CALL_OPTIONS: define_durable_actor,
    actor_internals.CLASS_EXPORT: lambda: actor_internals.export_class(None, id),
    actor_internals.OBJECT_SIZES: lambda: actor_internals.measure(1),
    actor_internals.ATTEMPTS: actor_internals.attempt_number,
    actor_internals.OWN_ACTOR: lambda: actor_internals.is_own_actor(object()),
    actor_internals.DEPLOYMENT_ACTORS: lambda: actor_internals.is_deployment_actor("an actor"),
    serve_internals.TASK_CONSUMERS: lambda: serve_internals.is_task_consumer(object()),
    actor_internals.CRASH_TESTS: lambda: actor_internals.job_with_import_path([]),
    cli_internals.LOCAL_ADDRESS: lambda: connect_command_line("auto"),
    cli_internals.HEAD_PROBE: lambda: connect_command_line(ray.get_runtime_context().gcs_address),
    cli_internals.TOKEN_SETUP: ray_connection.create_token_quietly,
    local_ray_internals.REPORT_FILTER: lambda: enter(demo_kills.own_kills_unreported()),
    simulation_internals.SIMULATED_CALLS: call_ray_in_a_task,
}
"""For each private API, a call that needs it."""
RAISING = (
    internals.CLASS_IDS,
    simulation_internals.SIMULATED_CALLS,
    actor_internals.CRASH_TESTS,
    internals.UPLOADS,
    actor_internals.HANDLES,
    internals.HEAD_STORAGE,
    internals.METHOD_OPTIONS,
    actor_internals.ACTOR_CLASSES,
)
"""The private APIs without which that call must fail."""


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    """A store that was started without any of the optional private APIs."""
    with shutting_down(STORE):
        with removed(*(api.names[0] for api in OPTIONAL)):
            client = kv.start(STORE, members=1, data_dir=module_data_dir)
        with client:
            yield client


def test_the_installed_ray_has_every_name() -> None:
    assert [problem for api in internals.PRIVATE_APIS if (problem := api.problem())] == []


@pytest.mark.parametrize(
    ("api", "function", "variable"),
    [
        (actor_internals.CALL_OPTIONS, ray.actor.ActorMethod._remote, "max_task_retries"),
        (actor_internals.CALL_OPTIONS, ray.actor.ActorMethod._remote, "retry_exceptions"),
        (actor_internals.PLACEMENT_GROUPS, ray.util.placement_group, "detached"),
    ],
)
def test_a_hook_that_stops_working_is_reported_although_ray_has_every_name(
    api: internals.PrivateAPI, function: Any, variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def renamed(code: CodeType) -> CodeType:
        fields = ("co_varnames", "co_cellvars", "co_freevars")
        names: Any = {x: tuple("other" if name == variable else name for name in getattr(code, x)) for x in fields}
        return code.replace(co_consts=tuple(renamed(x) if type(x) is CodeType else x for x in code.co_consts), **names)

    assert api.problem() is None
    function = inspect.unwrap(function)
    monkeypatch.setattr(function, "__code__", renamed(function.__code__))
    with removed():
        assert f"works differently inside, so {api.loss}" in str(api.problem())


def test_a_local_rays_node_knows_all_ports_of_its_agents_before_they_start(tmp_path: Path) -> None:
    def start_raylet(node_id: str, session_dir: str, **ports: int) -> list[int]:
        return [*ports.values(), wait_for_persisted_port(session_dir, node_id, DASHBOARD_AGENT_LISTEN_PORT_NAME, 1000)]

    with (
        mock.patch.object(services, "start_raylet", start_raylet),
        removed(),
        local_ray_internals.preassigned_agent_ports(),
    ):
        ports = services.start_raylet(ray.NodeID.from_random().hex(), str(tmp_path), metrics_agent_port=0)
    assert len(ports) == 4
    assert 0 not in ports


def test_the_whole_table_of_actors_agrees_with_single_rows(ray_cluster: None) -> None:
    waiting: Any = ray.remote(resources={"missing": 1})(type("Waiting", (), {}))
    handles = [waiting.remote() for _ in range(3)]
    ids = [*map(internals.actor_id_of, handles[:2]), "f" * 32]
    ray.kill(handles[0])

    def states() -> list[str | None]:
        return [row and row.state for row in map(actor_internals.actor_rows(ids).get, ids)]

    eventually(lambda: states() == ["DEAD", "PENDING_CREATION", None])
    single = actor_internals.actor_rows(ids)
    with (
        mock.patch.object(actor_internals, "ACTORS_ASKED_SINGLY_MAX", 2),
        mock.patch.object(internals, "actor_row", None),
    ):
        assert actor_internals.actor_rows(ids) == single


@pytest.mark.parametrize("place", ["ray._private.no_such_module", "ray/no_such_file.py"])
def test_a_name_in_a_removed_module_is_missing(place: str) -> None:
    assert internals._look_up(f"{place}:name") is internals.MISSING


def test_a_value_that_needs_a_removed_name_of_cloudpickle_names_it() -> None:
    class Job:
        pass

    stored = kv.Client(STORE).encode(Job())
    for call in (lambda: kv.Client(STORE).encode(Job()), lambda: kv.decode(stored)):
        with removed(internals.CLASS_IDS.names[0]), pytest.raises(kv.RaftActorsError, match="lacks the private name"):
            call()


def test_the_slow_test_below_has_a_use_of_every_api() -> None:
    assert [api.loss for api in internals.PRIVATE_APIS if api not in USES] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("api", "name"), [pytest.param(each, name, id=name) for each in internals.PRIVATE_APIS for name in each.names]
)
def test_a_removed_name_is_reported_and_the_store_still_serves(
    store: kv.Client, api: internals.PrivateAPI, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    sentence = f"lacks the private name {name}, so {api.loss}"
    with removed(name):
        if api in RAISING:
            with pytest.raises((UnsupportedEnvironment, StartFailed)) as raised:
                USES[api]()
            assert sentence in str(raised.value)
        else:
            USES[api]()
            assert sentence in caplog.text
            caplog.clear()
            USES[api]()
            assert sentence not in caplog.text, "the warning is repeated"

        store.put("removed", name)
        assert store.get("removed") == name

        findings = doctor.Findings(group=STORE)
        doctor._examine_ray(findings)
        assert sentence in " ".join(findings.problems if api.is_essential else findings.risks)


def test_the_doctor_runs_without_any_name_and_lists_every_loss(store: kv.Client) -> None:
    with removed(*(api.names[0] for api in internals.PRIVATE_APIS)):
        result = Shell(STORE).run("doctor", "--timeout", str(PATIENCE_S))
    findings = " ".join(line for line in result.stderr.splitlines() if line.startswith(("PROBLEM", "RISK")))
    assert result.exit_code == 1
    assert [api.loss for api in internals.PRIVATE_APIS if api.loss not in findings] == []


def test_a_keeper_without_the_optional_names_recreates_a_killed_member(store: kv.Client) -> None:
    def remove_names(keeper: Any) -> None:
        keeper.removal = removed(*names)
        keeper.removal.__enter__()

    names = [api.names[0] for api in OPTIONAL]
    ray.get(find_actor(keeper_name(STORE)).__ray_call__.remote(remove_names), timeout=PATIENCE_S)
    store.put("kept", 1)
    (before,) = eventually(lambda: all_running(STORE))
    ray.kill(find_actor(peer_name(STORE, MemberId(0))), no_restart=True)
    eventually(lambda: any(member.pid != before.pid for member in all_running(STORE)))
    assert store.get("kept") == 1
