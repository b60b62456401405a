"""Durable actors with children, threads, metrics, `ObjectRef`s and handles, on real Ray and across a SIGKILL.

The cases that need no Ray are in tests/unit/addons/durable_actors/test_process_objects.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import queue
import signal
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import ActorDiedError, RayActorError
from ray.runtime_context import RuntimeContext
from ray.util import ActorPool, metrics, placement_group, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from raft_actors import kv
from raft_actors.addons.durable_actors.process import actor_internals, advice, ray_objects
from raft_actors.addons.durable_actors.state.objects import ray_handles
from raft_actors.addons.durable_actors.stored_names import load_handle
from raft_actors.network import ray_internals
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = pytest.mark.cluster

STORE = "objects"
restarting: Any = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with shutting_down(STORE):
        yield kv.start(STORE, members=1, data_dir=module_data_dir, config=kv.Config(raft=FAST))


def get(reference: Any) -> Any:
    return ray.get(reference, timeout=PATIENCE_S)


def do(actor: Any, body: Any) -> Any:
    return get(actor.do.remote(body))


def crash(actor: Any) -> None:
    os.kill(pid := do(actor, lambda _: os.getpid()), signal.SIGKILL)
    assert do(actor, lambda _: os.getpid()) != pid


def warnings_of(actor: Any) -> str:
    return str(do(actor, lambda _: [message % arguments for (message, _), arguments in advice.WARNED.items()]))


def local_classes() -> Any:
    """Local classes are pickled by value, so no worker has to import this file."""

    class Doing:
        def do(self, body: Any) -> Any:
            return body(self)

    class Tally:
        def __init__(self, number: int = 0) -> None:
            self.count = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    class Gates:
        def __init__(self) -> None:
            self.opened = {"soon": asyncio.Event(), "never": asyncio.Event()}

        async def open(self, gate: str) -> None:
            self.opened[gate].set()

        async def after(self, gate: str, body: Any) -> Any:
            await self.opened[gate].wait()
            return body()

    return Doing, Tally, ray.remote(num_cpus=0)(Gates)


Doing, Tally, Gates = local_classes()


@pytest.mark.parametrize("has_hook", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_the_objects_of_init_work_before_and_after_a_crash(store: kv.Client, has_hook: bool, tmp_path: Path) -> None:
    plain_child = ray.remote(num_cpus=0)(Tally)
    durable_child = restarting(kv.durable(STORE, key=lambda n: f"child/{has_hook}/{n}")(type("Child", (Tally,), {})))
    global_metric = metrics.Counter("global_calls")

    class Helper:
        def count(self) -> None:
            global_metric.inc()

    @restarting
    @kv.durable(STORE)
    class Parent(Doing):
        def __init__(self) -> None:
            self.named = plain_child.options(name=f"named-{has_hook}").remote()
            self.children = [durable_child.remote(0)]  # as the warning advises
            self.chosen = 0  # an index, as the error advises
            self.calls = metrics.Counter("calls", tag_keys=("tag",)).set_default_tags({"tag": "a"})
            self.folder = tempfile.TemporaryDirectory(dir=tmp_path)
            self.pool, self.helper = ThreadPoolExecutor(1), Helper()
            self.jobs, self.go, self.done = queue.Queue[str](), threading.Event(), list[str]()
            self.thread = threading.Thread(target=self._work, args=(self.go, self.jobs), daemon=True)
            self.thread.start()

        if has_hook:

            def __setstate__(self, state: dict[str, Any]) -> None:
                self.__dict__ = state

        def _work(self, go: Any, jobs: Any) -> None:
            while go.wait():
                job = jobs.get()
                with kv.atomic(self):
                    self.done.append(job)

        def use(self, job: str) -> Any:
            gc.collect()
            self.calls.inc()
            self.jobs.put(job)
            counts = ray.get([self.named.add.remote(), self.children[self.chosen].add.remote()])
            return *counts, self.pool.submit(Path(self.folder.name).exists).result()

    parent = Parent.remote()
    assert get(parent.use.remote("a")) == (1, 1, True)
    assert warnings_of(parent).count("Parent.children holds child actors") == 1
    crash(parent)
    assert get(parent.use.remote("b")) == (1, 2, True)
    do(parent, lambda self: self.go.set())
    eventually(lambda: do(parent, lambda self: self.done) == ["a", "b"])
    assert "share a" not in warnings_of(parent)
    with pytest.raises(kv.errors.TypeMismatch, match=r"Parent\.chosen .*child actor.*index"):
        do(parent, lambda self: setattr(self, "chosen", self.children[0]))
    ray.kill(parent)


@pytest.mark.slow
def test_the_error_is_short_and_complete_and_its_advice_works(store: kv.Client) -> None:
    child = ray.remote(num_cpus=0)(Tally)

    class Server(Doing):
        def __init__(self) -> None:
            self.listener = socket.create_server(("127.0.0.1", 0))
            self.port = self.listener.getsockname()[1]
            self.pool = ActorPool([child.remote()])
            self.idle = [child.remote(), child.remote()]
            self.served = 0

        def serve(self) -> int:
            socket.create_connection(("127.0.0.1", self.port)).close()
            self.served += len(list(self.pool.map(lambda actor, _: actor.add.remote(), "a")))
            return self.served

    def create(*transient: str) -> Any:
        return restarting(kv.durable(STORE, transient=transient)(type("Server", (Server,), {}))).remote()

    with pytest.raises(ActorDiedError, match=r"Server\.listener .*socket.*Server\.pool .*ActorPool.*port") as raised:
        get(create().serve.remote())
    assert len(str(raised.value).splitlines()) <= 20, raised.value
    server = create("listener", "port", "pool")
    assert get(server.serve.remote()) == 1
    assert "Server.pool" not in warnings_of(server)
    borrowed = do(server, lambda self: (self.idle.pop(), self.idle.clear())[0])  # the restart fills the empty pool
    crash(server)
    assert get(server.serve.remote()) == 2
    assert do(server, lambda self: self.idle.append(borrowed) or len(self.idle)) == 3


def outcome(reference: Any) -> Any:
    try:
        return get(reference)
    except KeyError:
        return "failed"
    except kv.errors.DurableActorError as failure:
        return str(failure).partition("because ")[2][:9]


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True, False])
def test_no_call_waits_for_a_reference_and_an_idle_actor_saves_its_outcome(store: kv.Client, is_async: bool) -> None:
    key = f"references-{is_async}"

    @restarting
    @kv.durable(STORE, key=key)
    class Submitting(Doing):
        def submit(self, gates: Any) -> None:
            def references() -> list[Any]:
                bodies = (lambda: 1), (lambda: dict[str, int]()["a"]), (lambda: metrics.Counter("unsaveable"))
                soon = [gates.after.remote("soon", body) for body in bodies]
                return [ray.put(0), *soon, gates.after.remote("never", int)]

            self.gates, self.open, self.table = gates, references(), kv.Table(enumerate(references()))
            self.twin = self.table[1]

        if is_async:

            async def wait(self) -> Any:
                while not hasattr(self, "is_done"):
                    await asyncio.sleep(0.05)
                return await self.open[1]

    def saved() -> list[Any]:
        state = kv.read_durable(store, key)
        return [outcome(each) for each in (*state["open"], *state["table"].values())]

    actor, gates = Submitting.remote(), Gates.remote()
    get(actor.submit.remote(gates))
    waiting = actor.wait.remote() if is_async else ray.put(1)
    assert saved() == [0, *["its task "] * 4] * 2
    get(gates.open.remote("soon"))
    expected = [0, 1, "failed", "its value", "its task "] * 2
    eventually(lambda: saved() == expected)
    assert "whose value cannot be saved" in warnings_of(actor)

    crash(actor)
    assert list(map(outcome, do(actor, lambda self: [*self.open, *self.table.values()]))) == expected == saved()
    assert do(actor, lambda self: (self.twin == self.table[1], len(ray.wait(self.open, num_returns=5)[0]))) == (True, 5)
    assert "has lost an ObjectRef" in warnings_of(actor)
    assert do(actor, lambda self: ray.get(self.gates.after.remote("soon", lambda: "again"))) == "again"
    do(actor, lambda self: setattr(self, "is_done", True))
    assert get(waiting) == 1  # and not `Interrupted`: the results were not this call's changes


@pytest.fixture
def local(store: kv.Client, request: pytest.FixtureRequest) -> Any:
    """A durable class whose objects live in the test's process."""
    return kv.durable(STORE, key=request.node.name)(type("Local", (Doing,), {}))


def test_saving_pins_nothing(local: Any) -> None:
    def is_pinned(ray_id: str) -> bool:
        return ray_id in repr(ray._private.worker.global_worker.core_worker.get_all_reference_counts())

    actor, gates = local(), Gates.remote()
    references = [ray.put(1), gates.after.remote("never", int)]
    ids = [each.hex() for each in references]
    actor.do(lambda self: vars(self).update(open=list(references), table=kv.Table(enumerate(references))))
    references.clear()
    assert all(map(is_pinned, ids))
    actor.do(lambda self: (self.open.clear(), self.table.clear()))
    assert not any(map(is_pinned, ids))


def test_a_value_that_is_slow_to_arrive_is_saved_later_and_outlives_its_owner(
    store: kv.Client, local: Any, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    actor, owner = local(), ray.remote(num_cpus=0)(Doing).remote()
    references = do(owner, lambda _: [ray.put("value")])
    with monkeypatch.context() as patch:
        patch.setattr(ray_objects, "outcome_of", lambda *_: None)
        actor.do(lambda self: setattr(self, "open", references))
    eventually(lambda: outcome(kv.read_durable(store, request.node.name)["open"][0]) == "value")
    ray.kill(owner)
    with pytest.raises(RayActorError):
        do(owner, lambda _: threading.Event().wait())
    actor.do(id)
    assert get(local().open) == ["value"]


def test_an_unnamed_handle_loads_when_its_actor_is_gone_and_raises_on_another_cluster(
    local: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = Gates.options(lifetime="detached").remote()  # and so no child of this process
    local().do(lambda self: vars(self).update(peers={peer: 1}))
    with monkeypatch.context() as patch:
        patch.setattr(ray_objects, "cluster_name", lambda: "another")
        with pytest.raises(RayActorError):
            get([each.open.remote("soon") for each in local().peers])
    assert local().peers == {peer: 1}
    ray.kill(peer)
    eventually(lambda: ray_internals.find_actor_row(peer).state == "DEAD")
    for _ in range(2):
        with pytest.raises(RayActorError):
            get([each.open.options(name="a").remote("soon") for each in local().peers])
        monkeypatch.setattr(ray_internals, "actor_row", lambda _: None)  # Ray forgets old dead actors


def test_a_name_is_saved_with_its_namespace_unless_that_is_the_jobs_anonymous_one(
    local: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = (Gates.options(name="database", namespace=each).remote() for each in (None, "app"))
    with monkeypatch.context() as patch:  # as in a job with ray.init(namespace="app")
        patch.setattr(RuntimeContext, "namespace", "app")
        local().do(lambda self: setattr(self, "explicit", there))
    assert local().explicit == there
    assert ray_objects.identify(here).name == ("database", None)


@pytest.mark.parametrize("saved_as", ["name", "name alone", "id", "forgotten id"])
def test_a_dead_actors_saved_handle_can_be_killed_and_equals_its_other_handles(
    local: Any, saved_as: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create(name: str) -> Any:
        return Gates.options(name=f"{name} by {saved_as}" if "name" in saved_as else None, lifetime="detached").remote()

    dead, other = create("dead"), create("other")
    with monkeypatch.context() as patch:
        if saved_as == "name alone":  # as by release 2.0.0
            patch.setattr(ray_handles, "reduce_handle", lambda x, **_: (load_handle, ray_objects.identify(x).name))
        local().do(lambda self: vars(self).update(workers=[other, dead], jobs={dead: 1}, table=kv.Table({"a": dead})))
    ray.kill(dead), ray.kill(other)
    eventually(lambda: {ray_internals.find_actor_row(each).state for each in (dead, other)} == {"DEAD"})
    if saved_as == "forgotten id":
        monkeypatch.setattr(ray_internals, "actor_row", lambda _: None)
    for _ in range(2):
        (actor := local()).do(lambda self: ray.kill(self.workers[1]))
        assert actor.workers.index(dead) == actor.workers.index(actor.table["a"]) == 1
        assert actor.jobs[actor.table["a"] if saved_as == "name alone" else dead] == 1
    actor.do(lambda self: self.workers.remove(dead))
    assert local().workers == [other]


def test_a_dead_actors_saved_handle_passes_through_ray(local: Any) -> None:
    dead = Gates.options(name="passed").remote()
    local().do(lambda self: setattr(self, "worker", dead))
    ray.kill(dead)
    eventually(lambda: "passed" not in ray.util.list_named_actors())
    passed = get(ray.put(local().worker))
    assert (passed, dead) == (dead, passed)
    _successor = Gates.options(name="passed").remote()
    get(passed.open.remote("soon"))


def test_a_dead_actors_saved_handle_calls_a_later_actor_of_its_name_but_never_kills_or_equals_that_actor(
    local: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create() -> Any:
        return Gates.options(name="reused", lifetime="detached").remote()

    dead = create()
    local().do(lambda self: setattr(self, "jobs", {dead: 1}))
    ray.kill(dead)
    eventually(lambda: "reused" not in ray.util.list_named_actors())
    (loaded_before,), successor = local().jobs, create()
    local().do(lambda self: self.jobs.update({successor: 2}))
    jobs = local().jobs
    assert jobs == {dead: 1, successor: 2}
    for saved in (loaded_before, next(iter(jobs)), get(ray.put(loaded_before))):
        get(saved.open.remote("soon"))
        ray.kill(saved)
        assert saved != successor
    get(successor.open.remote("soon"))
    monkeypatch.setattr(ray_objects, "cluster_name", lambda: "a later cluster")  # where the name is all that counts
    assert list(local().jobs) == [successor]
    ray.kill(successor)


def test_a_restart_gets_the_named_child_that_its_init_has_created_again(store: kv.Client) -> None:
    @restarting
    @kv.durable(store=STORE)
    class Parent(Doing):
        def __init__(self) -> None:
            while "own child" in ray.util.list_named_actors():  # Ray has not ended the previous process's child yet
                time.sleep(0.05)
            self.saved = {"child": Gates.options(name="own child").remote(), "calls": 0}

    crash(parent := Parent.remote())
    assert do(parent, lambda self: self.saved["child"] == ray.get_actor("own child"))
    ray.kill(parent)


@pytest.mark.slow
def test_a_dead_handle_raises_rays_error_and_only_a_new_actor_replaces_it(store: kv.Client) -> None:
    @restarting
    @kv.durable(STORE, key="proxy")
    class Proxy(Doing):
        def __init__(self, backend: Any) -> None:
            self.switch(backend)

        def switch(self, backend: Any) -> None:
            self.backend, self.pair, self.by_name, self.listed = backend, (1, backend), {"a": backend}, [backend]

        def health(self) -> list[bool]:
            def is_healthy(backend: Any) -> bool:
                try:
                    return bool(ray.get([backend.__ray_ready__.remote(), backend.open.remote("soon")])[0])
                except RayActorError:
                    return False

            return list(map(is_healthy, (self.backend, self.pair[1], self.by_name["a"], self.listed[0])))

    first, second = Gates.remote(), Gates.options(name="second-backend").remote()
    proxy = Proxy.remote(first)
    get(proxy.switch.remote(second))
    ray.kill(second)
    eventually(lambda: "second-backend" not in ray.util.list_named_actors())
    crash(proxy)
    assert get(proxy.health.remote()) == [False] * 4
    assert do(proxy, lambda self: (ray.kill(self.backend), self.listed)) == (None, [second])
    ray.kill(proxy)
    proxy = Proxy.remote(first)
    assert get(proxy.health.remote()) == [True] * 4
    crash(proxy)
    assert get(proxy.health.remote()) == [True] * 4  # the replacement was committed
    ray.kill(proxy)


@pytest.mark.slow
def test_a_restart_replaces_the_placement_groups_of_init_and_keeps_a_methods(store: kv.Client, tmp_path: Path) -> None:
    @restarting
    @kv.durable(STORE, key="groups")
    class Reserving(Doing):
        def __init__(self) -> None:
            self.group, unsaved, inner = (placement_group([{"memory": 1000 + n}]) for n in range(3))
            self.strategy = PlacementGroupSchedulingStrategy(inner)
            ray.get(unsaved.ready())
            with contextlib.suppress(ValueError):  # a group that is only looked up is not one of `__init__`
                self.found = ray.util.get_placement_group("later")
            with contextlib.suppress(ray.exceptions.RaySystemError):  # the name is taken
                placement_group([{"memory": 1004}], name="detached", lifetime="detached")
            if (tmp_path / "poison").exists():
                (tmp_path / "poison").unlink()
                os.kill(os.getpid(), signal.SIGKILL)

    def alive() -> dict[str, int]:
        rows = placement_group_table().items()
        return {key: int(x["bundles"][0].get("memory", 0)) - 1000 for key, x in rows if x["state"] != "REMOVED"}

    def held(actor: Any) -> list[int]:
        groups = do(actor, lambda self: [self.group, self.strategy.placement_group, self.later])
        return [alive()[each.id.hex()] for each in groups]

    earlier, detached = alive().keys(), set()
    (tmp_path / "poison").touch()
    actor = Reserving.remote()
    do(actor, lambda self: setattr(self, "later", placement_group([{"memory": 1003}], name="later")))
    for _ in range(2):
        crash(actor)
        assert held(actor) == [0, 2, 3]
        assert sorted(n for key, n in alive().items() if key not in earlier) == [0, 1, 2, 3, 4]
        detached.add(ray.util.get_placement_group("detached").id)
        (tmp_path / "poison").touch()
    (tmp_path / "poison").unlink()
    assert len(detached) == 1

    def remove_all() -> None:
        for key in alive().keys() - earlier:
            remove_placement_group(actor_internals.placement_group_with(key))

    do(actor, lambda self: setattr(self, "group", self.later))  # saved by its id, as release 1.1.0 saved every group
    ray.kill(actor)
    remove_all()  # as on a new cluster
    actor = Reserving.remote()
    groups = do(actor, lambda self: [self.group, self.strategy.placement_group])
    assert [alive()[each.id.hex()] for each in groups] == [0, 2]
    ray.kill(actor)
    remove_all()


@pytest.mark.slow
@pytest.mark.usefixtures("store")
def test_a_method_has_the_signature_attribute_of_the_plain_actors_method() -> None:
    """python-statemachine reads `__signature__`, and fails if only the function behind `__wrapped__` has one."""

    def signatures(decorate: Any) -> Any:
        class Base:
            def on_exit_state(self, source): ...

        class Order(Base):
            def on_enter_state(self, state): ...

            def show(self):
                return [str(getattr(x, "__signature__", None)) for x in (self.on_enter_state, self.on_exit_state)]

        cls = decorate(Order)
        assert not hasattr(cls.on_enter_state, "__signature__")
        actor = restarting(cls).remote()
        return get(actor.show.remote())

    assert signatures(kv.durable(store=STORE)) == signatures(lambda cls: cls)
