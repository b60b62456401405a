"""Entities on real Ray: what depends on Ray's references, cancellations, retries and restarts."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch

import pandas as pd
import psutil
import pytest
import ray
from ray.exceptions import PendingCallsLimitExceeded, RayTaskError, TaskCancelledError

from raft_actors import analysis, kv
from raft_actors.addons.durable_actors.collection_keys import PLANS, HostId, HostStatus, status_prefix
from raft_actors.addons.durable_actors.entities.caller.handles import route_to
from raft_actors.addons.durable_actors.entities.caller.ray_route import NAMESPACE, host_name
from raft_actors.addons.durable_actors.layout import MESSAGES
from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.addons.durable_actors.scheduling.pool import EAGER_THREADS
from raft_actors.analysis.frames import is_of_actors
from raft_actors.analysis.stats.actors import SILENT_NS, host_deaths
from raft_actors.network import ray_internals
from tests.support.cluster.programs import joining_environment
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import FAST, PATIENCE_S, Load, eventually, has_ended, shutting_down
from tests.support.repository.blocks import ENTITIES_PAGE, each_block

pytestmark = pytest.mark.cluster

STORE = "entities"


def journal_class(*, is_async: bool = False, version: int = 1, store: str = STORE, **settings: Any) -> type:
    """Returns a local class, which is pickled by value like the class of a user's script."""

    @kv.durable(store=store, version=version, **settings)
    class Journal:
        def __init__(self, name: str) -> None:
            self.lines: list[Any] = []

        def add(self, line: Any, gate: Path | None = None) -> int:
            while gate is not None and not gate.exists():
                time.sleep(0.01)
            self.lines.append(line)
            return len(self.lines)

        def add_each(self, lines: Any, gate: Path | None = None) -> Iterator[int]:
            for index, line in enumerate(lines):
                yield self.add(line, gate if index == 3 else None)

        def answer(self, gate: Path) -> Iterator[int]:
            """Like a chat: each run yields other tokens, and saves them only at its end."""
            for _ in range(3):
                yield os.getpid()
            self.add("answered", gate)
            yield os.getpid()

        def read(self) -> list[Any]:
            return self.lines

        def pid(self) -> int:
            return os.getpid()

        def variable(self, name: str) -> str:
            return os.environ[name]

        def version(self) -> int:
            return version

        def pass_on(self, method: Any, line: Any) -> None:
            kv.send(method, line)

        def call_and_wait(self, method: Any, line: Any) -> Any:
            return ray.get(method.remote(line))

        def set_timer(self, line: Any, gate: Path) -> None:
            kv.send(self.add_if_open, line, gate, delay_s=0.1, timer="timer")

        def add_if_open(self, line: Any, gate: Path) -> None:
            """As a message, this method runs again until the gate exists."""
            gate.stat()
            self.add(line)

        def open_in_thread(self, name: str) -> None:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(kv.entities, type(self), name).result()

        def die(self) -> None:
            os._exit(1)

        def die_soon(self) -> None:
            kv.send(self.die, delay_s=1)

        def leave(self) -> None:
            self.add("left")
            ray.actor.exit_actor()

    class AsyncJournal(Journal):
        async def ask(self, method: Any) -> Any:
            await asyncio.sleep(0)
            return await method.remote()

    return AsyncJournal if is_async else Journal


@pytest.fixture(scope="module", autouse=True)
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with shutting_down(STORE):
        yield kv.start(STORE, members=1, data_dir=module_data_dir, config=kv.Config(raft=FAST))


@pytest.fixture(scope="module")
def journals(store: kv.Client) -> Iterator[kv.types.Entities]:
    yield (collection := kv.entities(journal_class(), "journals", hosts=1))
    collection.stop()


@pytest.fixture
def name(request: pytest.FixtureRequest) -> Iterator[str]:
    """The name of a collection that ends with the test."""
    yield request.node.name
    kv.types.Entities(STORE, request.node.name).stop()


def get(reference: Any) -> Any:
    return ray.get(reference, timeout=PATIENCE_S)


def cancel_and_wait(call: Any) -> None:
    """An async actor of Ray 2.61 can miss the cancellation of a call that is about to begin."""

    def is_cancelled() -> bool:
        ray.cancel(call)
        ready, _ = ray.wait([call], timeout=1)
        return bool(ready)

    eventually(is_cancelled)


def host_of(collection: kv.types.Entities) -> Any:
    """Returns the handle of the collection's first host."""
    plan = route_to(collection.store, collection.name).plan()
    return ray.get_actor(host_name(collection.store, collection.name, HostId(plan.generation, 0)), NAMESPACE)


def test_calls_keep_their_order_past_a_cancel_a_failed_argument_and_a_stream(journals: Any, tmp_path: Path) -> None:
    journal, gate = journals["order"], tmp_path / "gate"
    journal.add.remote(0, gate)
    cancelled = journal.add.remote("cancelled")
    failed = journal.add.remote(journal.add.remote("no such argument", 1, 2))
    journal.add.remote(ray.put(1))
    stream = journal.add_each.remote([2, 3])
    for number in range(4, 100):
        journal.add.remote(number)
    lines = journal.read.remote()
    cancel_and_wait(cancelled)
    with pytest.raises(TaskCancelledError):
        get(cancelled)
    gate.touch()
    assert get(lines) == list(range(100))
    assert get(list(stream)) == [3, 4]
    with pytest.raises(TypeError):
        get(failed)


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
def test_a_recursive_cancel_fails_no_other_request(is_async: bool, journals: Any, tmp_path: Path) -> None:
    """As when a client of Ray Serve hangs up. The fifth request is the one that starts a fold."""
    journal, gate = journals[f"hung-up-{is_async}"], tmp_path / "gate"

    class Replica:
        def request(self, number: int) -> Any:
            call = journal.add.remote(number, gate)
            (tmp_path / str(number)).touch()
            return ray.get(call)

    class AsyncReplica:
        async def request(self, number: int) -> Any:
            call = journal.add.remote(number, gate)
            (tmp_path / str(number)).touch()
            return await call

    factory: Any = ray.remote(num_cpus=0, max_concurrency=10)(AsyncReplica if is_async else Replica)
    replica, requests = factory.remote(), []
    for number in range(10):
        requests.append(replica.request.remote(number))
        eventually((tmp_path / str(number)).exists)
    ray.cancel(cancelled := requests.pop(4), recursive=True)
    with pytest.raises(TaskCancelledError):
        get(cancelled)
    gate.touch()
    assert get(requests) == sorted(get(requests))
    assert [line for line in get(journal.read.remote()) if line != 4] == [0, 1, 2, 3, 5, 6, 7, 8, 9]


@pytest.mark.long
def test_a_cancelled_fold_lets_no_call_overtake(journals: Any, tmp_path: Path) -> None:
    journal, gate = journals["fold"], tmp_path / "gate"
    *_, behind_the_fold = [journal.add.remote(number, gate) for number in range(5)]
    route: Any = route_to(STORE, journals.name)
    # Ray can lose a cancellation permanently if the call is just beginning. So first let the host answer a later call.
    get(journals["beside the fold"].pid.remote())
    cancel_and_wait(route._open_calls._lines[None, "fold"].fold)
    with pytest.raises(kv.errors.DurableActorError, match="could have overtaken"):
        get(behind_the_fold)
    lines = journal.read.remote()
    gate.touch()
    assert get(lines) == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_max_pending_calls_counts_exactly_the_unfinished_calls(is_async: bool, name: str, tmp_path: Path) -> None:
    class Waiting(journal_class(is_async=True)):  # type: ignore[misc]
        async def add(self, line: Any, gate: Path | None = None) -> int:
            while gate is not None and not gate.exists():
                await asyncio.sleep(0.01)
            self.lines.append(line)
            return len(self.lines)

        def add_each(self, lines: Any) -> Iterator[Any]:
            yield from lines

    journals = kv.entities(Waiting if is_async else journal_class(), name, hosts=1, max_pending_calls=6)
    journal, gate = journals["ann"], tmp_path / "gate"

    def accepted_calls() -> list[Any]:
        calls: list[Any] = []
        with pytest.raises(PendingCallsLimitExceeded):
            calls.extend(journal.add.remote(0, gate) for _ in range(20))
        return calls

    get(list(journal.add_each.remote([1, 2])))
    with pytest.raises(TypeError):
        get(list(journal.add_each.remote(7)))
    with pytest.raises(TypeError):
        get(journal.add.remote())
    journal.add.remote(0, gate)  # its reference is dropped
    calls = accepted_calls()
    assert len(calls) == 5
    cancel_and_wait(cancelled := calls.pop(1))
    with pytest.raises(TaskCancelledError):
        get(cancelled)
    calls += accepted_calls()
    assert len(calls) == 5
    ray.kill(host_of(journals), no_restart=False)
    assert not accepted_calls()
    other_caller = ray.remote(num_cpus=0)(lambda: [journal.add.remote(0, gate.with_name("shut")) for _ in range(7)])
    gate.touch()
    get(calls)
    eventually(lambda: len(get(journal.read.remote())) == 6 + 2 * (not is_async))
    with pytest.raises(PendingCallsLimitExceeded, match="max_pending_calls=6"):
        get(other_caller.remote())
    gate.with_name("shut").touch()


def test_no_thread_of_a_host_starts_hosts(journals: Any, store: kv.Client) -> None:
    get(journals["threads"].open_in_thread.remote("another"))
    assert PLANS + "another" not in store


def test_exit_actor_fails_only_its_own_call(journals: Any) -> None:
    pid = get(journals["staying"].pid.remote())
    with pytest.raises(kv.errors.DurableActorError, match="return or raise"):
        get(journals["leaving"].leave.remote())
    assert get([journals["leaving"].read.remote(), journals["staying"].pid.remote()]) == [["left"], pid]


@pytest.mark.long
def test_a_pickled_handle_sends_a_message_and_the_host_reports(journals: Any, store: kv.Client) -> None:
    call = ray.remote(num_cpus=0)(lambda sender, method: ray.get(sender.pass_on.remote(method, "hello")))
    get(call.remote(journals["sender"], journals["receiver"].add))
    eventually(lambda: get(journals["receiver"].read.remote()) == ["hello"])
    eventually(lambda: (status := HostStatus.decode(store.get(status_prefix("journals") + "0", None))) and status.live)


@pytest.mark.long
def test_a_kill_applies_each_call_once_and_interrupts_a_stream(journals: Any, tmp_path: Path) -> None:
    gate, pid = tmp_path / "gate", get(journals["killed"].pid.remote())
    stream = journals["streaming"].add_each.remote(range(20), gate)
    assert [get(next(stream)) for _ in range(3)] == [1, 2, 3]
    answer = journals["answering"].answer.remote(gate)
    assert [get(next(answer)) for _ in range(3)] == [pid] * 3
    calls = [journals["killed"].add.remote(number, gate if number == 40 else None) for number in range(50)]
    get(calls[10])
    os.kill(pid, signal.SIGKILL)
    gate.touch()
    assert get(calls) == list(range(1, 51))
    assert get(journals["killed"].read.remote()) == list(range(50))
    for each in stream, answer:
        with pytest.raises(kv.Interrupted):
            get(next(each))
    assert get(journals["answering"].read.remote()) == []


@pytest.mark.slow
def test_a_stream_is_interrupted_if_its_host_is_retired_and_killed(name: str, tmp_path: Path) -> None:
    journals = kv.entities(journal_class(), name, hosts=1)
    answer = journals["ann"].answer.remote(gate := tmp_path / "gate")
    [pid] = {get(next(answer)) for _ in range(3)}
    kv.entities(journal_class(), name, hosts=1, replace=True)
    os.kill(pid, signal.SIGKILL)  # the restarted host forwards the retry, and Ray drops its first three results
    eventually(lambda: has_ended(pid))
    gate.touch()
    with pytest.raises(kv.Interrupted):
        get(next(answer))
    assert get(journals["ann"].read.remote()) == []


@pytest.mark.slow
def test_more_entities_than_eager_threads_wait_for_their_neighbours(journals: Any) -> None:
    count, neighbour = 2 * EAGER_THREADS, journals["called"].add
    calls = [journals[f"caller-{number}"].call_and_wait.remote(neighbour, number) for number in range(count)]
    assert sorted(get(calls)) == list(range(1, count + 1))


@pytest.mark.slow
def test_the_calls_of_a_dead_caller_do_not_overtake(journals: Any, tmp_path: Path) -> None:
    journal, gate = journals["orphans"], tmp_path / "gate"

    def call_and_die() -> None:
        calls = [journal.add.remote(number, gate if number == 0 else None) for number in range(20)]
        ray.get(journals["neighbour"].pid.remote())
        del calls
        os._exit(1)

    with pytest.raises(ray.exceptions.WorkerCrashedError):
        get(ray.remote(num_cpus=0, max_retries=0)(call_and_die).remote())
    gate.touch()
    eventually(lambda: get(journal.read.remote()))
    assert get(journal.read.remote()) == [0]


@pytest.mark.slow
def test_a_poison_entity_is_barred_and_its_neighbours_answer(name: str) -> None:
    journals = kv.entities(journal_class(), name, hosts=1)
    poison, calls = journals["poison"].die.remote(), [journals[str(number)].add.remote(0) for number in range(10)]
    with pytest.raises(kv.errors.DurableActorError, match="3 deaths of its host"):
        ray.get(poison, timeout=4 * PATIENCE_S)
    assert get(calls) == [1] * 10


@pytest.mark.slow
@pytest.mark.timeout(4 * PATIENCE_S)
def test_a_poison_timer_spares_a_long_call_and_a_deployment_lifts_the_bar(name: str, tmp_path: Path) -> None:
    journals, gate = kv.entities(journal_class(), name, hosts=1), tmp_path / "gate"
    call = journals["ann"].add.remote(0, gate)
    get(journals["eve"].die_soon.remote())

    def is_barred() -> bool:
        history = ray_internals.read_from_head(f"durable-crashes-{ray_internals.actor_id_of(host_of(journals))[:5]}")
        return history is not None and "eve" in json.loads(history.partition(b" ")[2])[1]

    eventually(is_barred, 3 * PATIENCE_S)  # a call of Eve would change the order of the suspects
    gate.touch()
    assert get(call) == 1
    with pytest.raises(kv.errors.DurableActorError, match="replace=True"):
        get(journals["eve"].read.remote())

    class Journal(journal_class()):  # type: ignore[misc]
        def die(self) -> None:
            self.add("fixed")

    kv.entities(Journal, name, hosts=1, replace=True)
    eventually(lambda: get(journals["eve"].read.remote()) == ["fixed"])


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_a_deployment_under_load_applies_each_call_once(is_async: bool, name: str, tmp_path: Path) -> None:
    journals, ids = kv.entities(journal_class(is_async=is_async), name, hosts=1), "abcdef"
    old_plan = route_to(STORE, name).plan()

    def deploy() -> None:
        kv.entities(journal_class(is_async=is_async, version=2), name, hosts=2, replace=True)

    deployed, count = ray.remote(num_cpus=0)(deploy).remote(), 0
    while get(journals["a"].version.remote()) == 1:
        assert get([journals[each].add.remote(count) for each in ids]) == [count + 1] * len(ids)
        count += 1
    get(deployed)
    # Through the old host, as from a handle that has not read the new plan yet.
    forward = route_to(STORE, name).submit
    assert get([forward(old_plan, each, "add", ((count,), {})) for each in ids]) == [count + 1] * len(ids)
    assert get(list(forward(old_plan, "stream", "add_each", (("xy",), {})))) == [1, 2]
    with pytest.raises(RayTaskError, match="not iterable"):
        get(list(forward(old_plan, "stream", "add_each", ((7,), {}))))
    assert get([journals[each].read.remote() for each in ids]) == [list(range(count + 1))] * len(ids)
    if is_async:
        assert get(journals["a"].ask.remote(journals["b"].version)) == 2
        return
    cancelled = forward(old_plan, "cancelled", "add", ((0, gate := tmp_path / "gate"), {}))
    eventually(lambda: "cancelled" in journals.ids())  # the new host is running the call
    ray.cancel(cancelled)
    later = journals["cancelled"].add.remote(1)
    gate.touch()
    assert get(later) == 2


def host_count(name: str) -> int:
    """Counts the hosts that run, or wait for a node."""
    return sum(f"/{name}/" in row["name"] for row in ray.util.list_named_actors(all_namespaces=True))


@pytest.mark.long
def test_hosts_get_their_options_and_a_deployment_without_room_gives_advice_that_works(
    name: str, store: kv.Client
) -> None:
    def deploy(secret: str, start_timeout_s: float, **options: Any) -> Any:
        options["runtime_env"] = {"env_vars": {"TOKEN": secret}}
        settings: dict[str, Any] = {"hosts": 1, "replace": True, "start_timeout_s": start_timeout_s}
        return kv.entities(journal_class(), name, ray_actor_options=options, **settings)["ann"]

    ann = deploy("first secret", PATIENCE_S, num_cpus=2)
    eventually(lambda: "CPU" not in ray.available_resources())
    assert "secret" not in repr(store.get(PLANS + name))
    for options, message in (
        ({"num_gpus": 1}, r"needs a node with 1 GPU, and 0 GPU was free\. Add such nodes, [^.]*$"),
        ({"label_selector": {"rack": "b"}}, r"needs a node with the label rack=b\. Add such nodes, [^.]*$"),
        ({"num_cpus": 1}, rf"0 CPU was free.*old and the new hosts at once.*Entities\('{STORE}', '{name}'\)\.stop"),
    ):
        with pytest.raises(kv.errors.DurableActorError, match=message):
            deploy("second secret", 0.2, **options)
    eventually(lambda: host_count(name) == 1)
    assert get(ann.variable.remote("TOKEN")) == "first secret"
    kv.types.Entities(STORE, name).stop()
    assert get(deploy("second secret", PATIENCE_S, num_cpus=1).variable.remote("TOKEN")) == "second secret"


def test_a_start_that_waits_for_a_node_ends_when_another_start_succeeds(name: str) -> None:
    options: dict[str, Any] = {"ray_actor_options": {"num_gpus": 1}, "start_timeout_s": 2 * PATIENCE_S}
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(kv.entities, journal_class(), name, **options)
        eventually(lambda: host_count(name) == 2)
        kv.entities(journal_class(), name, hosts=1)
        assert get(waiting.result(PATIENCE_S)["ann"].add.remote("line")) == 1
    eventually(lambda: host_count(name) == 1)


KILLED_DEPLOYMENT = """
import ray
from raft_actors import kv
ray.init(log_to_driver=False)
@kv.durable(store={store!r})
class Idle:
    def __init__(self, user): ...
kv.entities(Idle, {name!r}, ray_actor_options={{"num_cpus": {cpus}}}, start_timeout_s=None)
"""


@pytest.mark.slow
@pytest.mark.parametrize("cpus", [2, 3], ids=["one host has started", "none can start"])
def test_the_hosts_of_a_killed_deployment_end(cpus: int, name: str) -> None:
    script = KILLED_DEPLOYMENT.format(store=STORE, name=name, cpus=cpus)
    with subprocess.Popen([sys.executable, "-c", script], env=joining_environment()) as driver:
        eventually(lambda: host_count(name) == 2)
        driver.kill()
    if cpus == 3:
        collection = kv.types.Entities(STORE, name)
        with patch.object(collection._route, "notify", wraps=collection._route.notify) as notify:
            collection.stop()
        notify.assert_called_once_with([], "close")  # a host without a node would hold the stop until its timeout
    eventually(lambda: host_count(name) == 0, 2 * PATIENCE_S)


@pytest.mark.slow
def test_a_deployment_gets_the_resources_that_a_relocation_holds(name: str) -> None:
    """The two old hosts have 1 of the 2 CPUs, and a third actor 0.5. So one host of the relocation can start."""

    def drain_own_node(host: Any) -> None:
        node_id = ray.get_runtime_context().get_node_id()
        sys.modules[type(host._relocator).__module__].draining_nodes = lambda: {node_id: 3600.0}  # type: ignore[attr-defined]

    options: dict[str, Any] = {"ray_actor_options": {"num_cpus": 0.5}, "start_timeout_s": PATIENCE_S}
    other = ray.remote(num_cpus=0.5)(type("Other", (), {})).remote()
    get(other.__ray_ready__.remote())
    journals = kv.entities(journal_class(), name, **options | {"start_timeout_s": None})
    get(actor_internals.call_function(host_of(journals), drain_own_node))
    eventually(lambda: host_count(name) == 4 and "CPU" not in ray.available_resources())
    kv.entities(journal_class(version=2), name, hosts=1, replace=True, **options)
    assert get(journals["ann"].version.remote()) == 2
    ray.kill(other)


SCRIPT_WITH_A_CLIENT = """
import ray
from raft_actors import kv, errors
ray.init(log_to_driver=False)
for source in {sources!r}:
    exec(source)
    @kv.durable(store={store!r})
    class Chat:
        def __init__(self, user): ...
        def client(self): return id(http())
    for is_actor in (False, True):
        try:
            chats = [ray.remote(Chat).remote(0)] * 2 if is_actor else kv.entities(Chat, {name!r}, hosts=1)
            print(len({{ray.get(chats[x].client.remote()) for x in ((0, 1) if is_actor else "ab")}}), "client")
        except errors.ConfigError as error:
            print(error)
"""


@pytest.mark.slow
def test_a_scripts_client_is_rejected_and_works_in_a_module(name: str, tmp_path: Path) -> None:
    """For the hosts of entities, and for a durable actor. The module is the one that the guide shows."""
    [module] = [each for each in each_block(ENTITIES_PAGE, "python") if "functools.cache" in each]
    (tmp_path / "clients.py").write_text(module)
    sources = [module, "POOL = http(); http = lambda: POOL", "from clients import http"]
    (script := tmp_path / "script.py").write_text(SCRIPT_WITH_A_CLIENT.format(sources=sources, store=STORE, name=name))
    printed = subprocess.check_output(
        [sys.executable, script], env=joining_environment(), text=True, timeout=PATIENCE_S
    )
    expected = ["Chat uses the script's cached function 'http'", "Chat uses the global 'POOL'", "1 client"]
    assert [line.partition(",")[0] for line in printed.splitlines()] == [each for each in expected for _ in range(2)]


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_a_map_keeps_its_order_through_a_crash_and_a_deployment(is_async: bool, name: str, tmp_path: Path) -> None:
    journals = kv.entities(journal_class(is_async=is_async), name, hosts=1)
    pid = get(journals["a"].pid.remote())
    count = 30 if is_async else 1000
    gate = tmp_path / "gate"
    gates: list[Path | None] = [None] * (3 * count)
    gates[len(gates) // 2] = gate
    with ThreadPoolExecutor(1) as thread:
        mapping = thread.submit(journals.map, "add", list("abc") * count, range(3 * count), gates, timeout_s=PATIENCE_S)
        eventually(lambda: len(journals.to_frame("lines").lines["a"]) >= count // 4)
        os.kill(pid, signal.SIGKILL)
        kv.entities(journal_class(is_async=is_async), name, hosts=2, replace=True)
        gate.touch()
        assert mapping.result() == [1 + row // 3 for row in range(3 * count)]
    assert asyncio.run(journals.aio.map("read", list("abc"))) == [list(range(x, 3 * count, 3)) for x in range(3)]


def test_a_map_fails_only_the_row_that_cannot_be_saved(journals: Any) -> None:
    class Unsaveable:
        def __reduce__(self) -> Any:
            return threading.local, ()  # so it travels, and only its copy in the host cannot be pickled

    lines = [Unsaveable() if row == 100 else row for row in range(600)]
    results = journals.map("add", ["spoilt"] * 600, lines, return_exceptions=True, timeout_s=PATIENCE_S)
    assert isinstance(results.pop(100), kv.errors.OperationError)
    assert results == list(range(1, 600))


@pytest.mark.slow
def test_a_map_carries_local_classes_and_references_and_precedes_later_calls(journals: Any, tmp_path: Path) -> None:
    class Line:
        def __init__(self) -> None:
            self.reference = ray.put("text")

    ids = [f"mapped-{number}" for number in range(100)]
    gate = tmp_path / "gate"
    with pytest.raises(kv.Timeout) as raised:
        journals.map("add", ids, [Line()] * 100, [gate] * 100, timeout_s=3)
    assert raised.value.statuses == ["unknown"] * 100
    later = journals[ids[0]].add.remote("later")
    gate.touch()
    assert get(later) == 2
    [line] = journals.map("read", ids)[-1]
    assert isinstance(line, Line)
    assert get(line.reference) == "text"


@pytest.mark.slow
def test_a_class_that_cannot_be_loaded_replaces_nothing(journals: Any) -> None:
    class Unloadable:
        def __reduce__(self) -> Any:
            return __import__, ("no_such_module",)

    broken = type("Journal", (journal_class(),), {"helper": Unloadable()})
    with pytest.raises(kv.errors.DurableActorError, match=r"(?s)have not started.*no_such_module"):
        kv.entities(broken, "journals", hosts=1, replace=True)
    assert get(journals["untouched"].add.remote(0)) == 1


@pytest.mark.slow
@pytest.mark.timeout(4 * PATIENCE_S)
def test_the_hosts_of_two_deployments_end_while_calls_and_messages_continue(name: str, store: kv.Client) -> None:
    journals, ids, old_pids = kv.entities(journal_class(), name, hosts=2), "abcdefghij", set[int]()

    def pids() -> set[int]:
        return set(get([journals[each].pid.remote() for each in ids]))

    def deploy(hosts: int) -> None:
        kv.entities(journal_class(), name, hosts=hosts, replace=True)

    def add(label: str) -> None:
        get(journals[ids[int(label) % 10]].add.remote(label))

    def send(label: str) -> None:
        get(journals[ids[int(label) % 7]].pass_on.remote(journals[ids[int(label) % 10]].add, label))

    with Load(add, send) as load:
        for hosts in (3, 1):
            old_pids |= pids()
            get(ray.remote(num_cpus=0)(deploy).remote(hosts))  # so this process has to find the new plan by itself
            load.wait_for_more_of_each(10)
            assert len(pids() - old_pids) == hosts
        eventually(lambda: all(map(has_ended, old_pids)))
        load.wait_for_more_of_each(10)
    eventually(lambda: not store.count(MESSAGES))
    assert not load.unknown + load.not_done
    load.check(Counter(line for each in ids for line in get(journals[each].read.remote())))
    assert host_count(name) == 1, "a retired host must end permanently, and not restart"


@pytest.mark.slow
@pytest.mark.timeout(4 * PATIENCE_S)
@pytest.mark.parametrize("keep_running", [False, True])
def test_timers_fire_once_after_a_restore(keep_running: bool, group_name: str, data_dir: str, tmp_path: Path) -> None:
    """`keep_running`: whether the host and the actor outlive the store, or end with it as on a lost cluster."""
    options: dict[str, Any] = {"members": 1, "data_dir": data_dir, "storage_path": tmp_path / "archive"}
    store, gate = kv.start(group_name, **options, start_timeout_s=PATIENCE_S), tmp_path / "gate"
    actor_class: Any = ray.remote(num_cpus=0)(journal_class(store=group_name, key="actor", across_jobs=True))
    actor, journals = actor_class.remote(""), kv.entities(journal_class(store=group_name), "restored", hosts=1)
    get([each.set_timer.remote("tea", gate) for each in (actor, journals["ann"])])
    if not keep_running:
        ray.kill(actor)
        ray.kill(host_of(journals))
    kv.shutdown(group_name, delete_data=True)
    gate.touch()

    store = kv.start(group_name, **options, start_timeout_s=PATIENCE_S)
    assert store.began == "restored"
    if not keep_running:
        assert store.count(MESSAGES) == 2
        actor, journals = actor_class.remote(""), kv.entities(journal_class(store=group_name), "restored", hosts=1)
    eventually(lambda: not store.count(MESSAGES))  # without any call
    assert get([each.read.remote() for each in (actor, journals["ann"])]) == [["tea"], ["tea"]]
    ray.kill(actor)
    journals.stop()


@pytest.mark.slow
def test_the_commands_show_a_collection_and_their_advice_brings_a_lost_host_back(name: str, tmp_path: Path) -> None:
    shell, gate = Shell(STORE), tmp_path / "gate"
    journals = kv.entities(journal_class(), name, hosts=1, live_max=2)

    def row() -> list[Any]:
        (found,) = (each for each in shell.rows("actors") if name in each["key"])
        return [found[column] for column in ("status", "live", "sleeping", "failing")]

    def findings(kind: str) -> list[str]:
        found = json.loads(shell.run("doctor", "--timeout", str(PATIENCE_S), "--format", "json").stdout)
        return [each for each in found[kind] if f"collection {name!r}" in each]

    get([journals[each].add.remote(0) for each in "abcd"])
    get(journals["e"].set_timer.remote("tea", gate))
    eventually(lambda: row() == ["running", 2, 3, 1])
    assert "have raised and will run again, 1 in all" in eventually(lambda: findings("risks"))[0]
    assert not findings("problems")
    assert [each["status"] for each in shell.rows("actors", f".entities/{name}/")].count("active") == 2

    ray.kill(host_of(journals))
    eventually(lambda: row() == ["dead", 0, 5, 0])
    assert json.loads(shell.run("actor", name, "e", "--format", "json").stdout)["status"] == "sleeping"
    assert "has lost 1 of its 1 hosts (host 0): call kv.entities" in findings("problems")[0]
    gate.touch()
    kv.entities(journal_class(), name, hosts=1, live_max=2)
    eventually(lambda: row() == ["running", 1, 4, 0])
    assert get(journals["e"].read.remote()) == ["tea"]
    assert not findings("problems") + findings("risks")


@pytest.mark.slow
@pytest.mark.timeout(4 * PATIENCE_S)
def test_a_recorded_run_has_each_death_of_a_host(group_name: str, data_dir: str, tmp_path: Path) -> None:
    kv.start(group_name, members=1, data_dir=data_dir, record_dir=str(tmp_path), start_timeout_s=PATIENCE_S)
    journals = kv.entities(journal_class(store=group_name), "recorded", hosts=1)
    with pytest.raises(kv.errors.DurableActorError, match="3 deaths of its host"):
        ray.get(journals["poison"].die.remote(), timeout=3 * PATIENCE_S)
    kv.entities(journal_class(store=group_name), "recorded", hosts=1, replace=True)  # neither this nor `stop` is one
    journals.stop()
    kv.shutdown(group_name)
    run = analysis.load_run(next(tmp_path.rglob("meta.json")).parent)
    run.meta["t_end"] += 2 * SILENT_NS
    assert list(host_deaths(run)["t_next_start"].notna()) == [True] * 4
    assert is_of_actors(run.ops).all()


@pytest.mark.slow
def test_stopped_hosts_leave_no_gap_in_a_recorded_run(group_name: str, data_dir: str, tmp_path: Path) -> None:
    store = kv.start(group_name, members=1, data_dir=data_dir, record_dir=str(tmp_path), start_timeout_s=PATIENCE_S)

    @kv.durable(store=group_name)
    class Session:
        def __init__(self, user: str) -> None:
            self.user = user

        def open(self) -> None: ...

        def __ray_shutdown__(self) -> None:
            kv.connect(group_name).put(self.user, "closed")

    sessions = kv.entities(Session, "recorded", hosts=1)
    get(sessions["ann"].open.remote())
    sessions.stop()
    assert store.get("ann") == "closed"
    kv.shutdown(group_name)
    run = analysis.load_run(next(tmp_path.rglob("meta.json")).parent)
    assert run.gaps == []
    assert list(run.ops.loc[run.ops["key"] == "ann", "op"].sort_values()) == ["get", "put"]


@pytest.mark.long
def test_a_deactivation_a_deployment_and_a_stop_each_run_the_hook(name: str, tmp_path: Path) -> None:
    @kv.durable(store=STORE)
    class Session:
        def __init__(self, user: str) -> None:
            self.user = user

        def open(self) -> None:
            (tmp_path / self.user).touch(exist_ok=False)

        def __ray_shutdown__(self) -> None:
            time.sleep(0.2)
            (tmp_path / self.user).unlink()

    sessions = kv.entities(Session, name, hosts=1, live_max=1)
    for user in ("ann", "bob", "ann"):  # the second `open` of Ann fails unless her `__init__` has waited for the hook
        get(sessions[user].open.remote())
    kv.entities(Session, name, hosts=1, replace=True)
    eventually(lambda: not any(tmp_path.iterdir()))
    get([sessions[user].open.remote() for user in ("ann", "bob")])
    sessions.stop()
    assert not any(tmp_path.iterdir())


WALLET_MODULE = """
import os
from raft_actors import kv
@kv.durable(store={store!r}, version={version}, migrate=lambda old, _: old | dict(amount=1000))
class Wallet:
    def __init__(self, user): self.amount, self.jobs = 10, kv.connect({store!r}).queue("wallets")
    def read(self): return self.amount + self.jobs.qsize()
    def pid(self): return os.getpid()
"""
WALLET_SCRIPT = """
import sys, ray
from raft_actors import kv
from wallets import Wallet
ray.init(log_to_driver=False)
if "stale" in sys.argv:
    with open(sys.modules["wallets"].__file__, "a") as module:
        module.write("Wallet = kv.durable(version=7)(type('Wallet', (), dict()))")
kv.entities(Wallet, sys.argv[1], hosts=1, replace="replace" in sys.argv)
"""


@pytest.mark.slow
def test_an_edited_module_runs_only_once_it_is_deployed(name: str, tmp_path: Path) -> None:
    def run_script(*arguments: str) -> str:
        command = [sys.executable, str(script), name, *arguments]
        return subprocess.run(
            command, env=joining_environment(), text=True, capture_output=True, timeout=2 * PATIENCE_S, check=False
        ).stderr

    script = tmp_path / "script.py"
    script.write_text(WALLET_SCRIPT)
    module = tmp_path / "wallets.py"
    module.write_text(WALLET_MODULE.format(store=STORE, version=1))
    assert "replace=True" not in run_script()
    assert run_script().count("keep their code") == 1
    ann = kv.types.Entities(STORE, name)["ann"]
    pid = get(ann.pid.remote())

    module.write_text(WALLET_MODULE.format(store=STORE, version=20))
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(kv.errors.DurableActorError, match="version 20, but was deployed with version 1"):
        get(ann.read.remote())
    run_script("replace")
    assert get(ann.read.remote()) == 1000

    assert "earlier hosts are untouched: a new host loads no entity" in run_script("replace", "stale")
    assert get(ann.read.remote()) == 1000


@pytest.mark.slow
@pytest.mark.parametrize("shares_a_global", [False, True])
def test_entities_with_frames_that_load_at_once_are_not_rejected(shares_a_global: bool, name: str) -> None:
    """With a global, each load searches the host's memory for callbacks."""

    @kv.durable(store=STORE)
    class Report:
        DEFAULTS: ClassVar = {"limit": 1}

        def __init__(self, _: str) -> None:
            sys.setswitchinterval(0.001)  # so that the loads overlap on a fast machine too
            self.rows = pd.DataFrame()
            self.limits = self.DEFAULTS if shares_a_global else None

        def count(self) -> int:
            return len(self.rows)

    for _ in ("creates", "loads"):
        reports = kv.entities(Report, name, hosts=1)
        assert get([reports[str(number)].count.remote() for number in range(40)]) == [0] * 40
        reports.stop()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(psutil, "heap_trim"), reason="this allocator cannot return memory")
@pytest.mark.parametrize("is_in_a_cycle", [False, True])
def test_a_host_returns_the_memory_of_entities_that_sleep_after_a_map(is_in_a_cycle: bool, name: str) -> None:
    @kv.durable(store=STORE, transient=("cache",))
    class Cached:
        def __init__(self, _: str) -> None:
            self.cache: list[object] = [b"x" * size_bytes for size_bytes in [2000] * 200]
            if is_in_a_cycle:
                self.cache.append(self.cache)

        def pid(self) -> int:
            return os.getpid()

    entities = kv.entities(Cached, name, hosts=1, idle_s=5)
    process = psutil.Process(get(entities["first"].pid.remote()))
    empty_bytes = process.memory_info().rss
    entities.map("pid", [str(number) for number in range(200)])
    filled_bytes = process.memory_info().rss - empty_bytes
    assert filled_bytes > 40_000_000
    eventually(lambda: process.memory_info().rss - empty_bytes < filled_bytes / 3, 60)


@pytest.mark.slow
def test_a_permit_that_another_call_has_released_exists_once_after_a_stop(name: str) -> None:
    @kv.durable(store=STORE)
    class Slots:
        def __init__(self, _: str) -> None:
            self.slots, self.released_count = asyncio.Semaphore(2), 0

        async def hold(self) -> None:
            await self.slots.acquire()
            await asyncio.Event().wait()

        async def release(self) -> None:
            self.slots.release()
            self.released_count += 1

        async def free(self) -> int:
            return self.slots._value

    slots = kv.entities(Slots, name, hosts=1)
    slots["a"].hold.remote()
    eventually(lambda: get(slots["a"].free.remote()) == 1)
    get(slots["a"].release.remote())
    slots.stop()
    assert get(kv.entities(Slots, name, hosts=1)["a"].free.remote()) == 2
