"""Tests the behaviour of `@kv.durable` that needs real Ray: actor names, retried calls, restarts and handles.

The tests without Ray are in tests/unit/addons/durable_actors.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import ActorDiedError

from raft_actors import UnknownStore, kv
from raft_actors.addons.durable_actors.cli.findings import start_findings, stored_findings
from raft_actors.addons.durable_actors.commit.live import live_object_of
from raft_actors.addons.durable_actors.process import ray_process
from raft_actors.archive.folder import TEMPORARY
from raft_actors.cluster import start_reports
from raft_actors.kv.cli import doctor
from tests.support.addons import durable_errors
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = pytest.mark.cluster

STORE = "durable"
CONFIG = kv.Config(raft=FAST)
RESTARTING: dict[str, Any] = {"num_cpus": 0}


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with shutting_down(STORE):
        yield kv.start(STORE, members=1, data_dir=module_data_dir, config=CONFIG)


@pytest.fixture(autouse=True)
def empty_store(store: kv.Client) -> None:
    """Tests list the states and read the queue, so none may see what an earlier test has left."""
    for state in kv.list_durable(store):
        kv.delete_durable(store, state.key)
    store.queue("counts").clear()


def get(reference: Any) -> Any:
    return ray.get(reference, timeout=PATIENCE_S)


def counter_class(store_name: str = STORE, **settings: Any) -> Any:
    """Returns a local class, which is pickled by value like a class of a user's script."""

    @kv.durable(store_name, **settings)
    class Counter:
        def __init__(self) -> None:
            self.count = 0
            self.things = kv.Table[str, Any]()

        def __repr__(self) -> str:
            return f"Counter({self.count})"

        def __len__(self) -> int:
            return len(self.things)

        def add(self, die_unless: str = "") -> int:
            self.count += 1
            kv.enqueue(self, "counts", self.count)
            if die_unless and not Path(die_unless).exists():
                Path(die_unless).touch()
                owner = live_object_of(self).current  # type: ignore[union-attr]
                write = owner.write
                owner.write = lambda *args, **more: (write(*args, **more), os._exit(1))  # type: ignore[method-assign]
            return self.count

        @kv.once(by="name")
        def keep(self, name: str, thing: Any) -> None:
            self.things[name] = thing

        @ray.method(num_returns=2)
        def both(self) -> Any:
            return self.count, self.things

        @kv.stale
        def pid(self) -> int:
            return os.getpid()

    return Counter


@pytest.mark.quick
def test_a_call_that_is_retried_after_a_crash_takes_effect_once(store: kv.Client, tmp_path: Path) -> None:
    counter = ray.remote(**RESTARTING)(counter_class()).options(name="counter", namespace="app").remote()
    pid = get(counter.pid.remote())
    calls = [counter.add.remote(), counter.add.remote(str(tmp_path / "died")), counter.add.remote()]
    assert get(calls) == [1, 2, 3] == store.queue("counts").get_nowait_batch(3)
    assert get(counter.pid.remote()) != pid
    assert get(counter.__ray_call__.remote(lambda self: (self.add(), self.add()))) == (4, 5)
    get([counter.keep.remote("a", 1), counter.keep.remote("a", 1)])
    with pytest.raises(kv.InvalidArgument, match="other arguments"):
        get(counter.keep.remote("a", 2))
    assert get(list(counter.both.remote())) == [5, {"a": 1}]
    assert kv.list_durable(store, "app/") == [kv.types.DurableState("app/counter", "Counter", 1, ("count", "things"))]
    assert kv.read_durable(store, "app/counter") == {"count": 5, "things": {"a": 1}}

    successor = ray.remote(**RESTARTING)(counter_class(key="app/counter")).remote()
    get(successor.__ray_call__.remote(lambda self: self.things.clear()))
    assert kv.read_durable(store, "app/counter")["things"] == {}
    assert get(successor.add.remote()) == 6
    history = get(successor.__ray_call__.remote(lambda _, given: (type(given), kv.List(given)), kv.List([1])))
    assert (history, type(history[1])) == ((list, [1]), list)
    get(counter.__ray_call__.remote(lambda _: setattr(ray_process, "END_AFTER_S", 10 * PATIENCE_S)))
    with pytest.raises(kv.errors.ActorReplaced):
        get(counter.add.remote())

    def let_the_time_pass(_: object) -> None:
        [timer] = [thread for thread in threading.enumerate() if getattr(thread, "function", None) is ray.kill]
        timer.function(*timer.args, **timer.kwargs)

    counter.__ray_call__.remote(let_the_time_pass)

    def has_ended() -> bool:
        with pytest.raises(ActorDiedError):
            get(counter.pid.remote())
        return True

    eventually(has_ended)
    assert kv.delete_durable(store, "app/counter")
    assert get(successor.add.remote()) == 1


def test_an_async_actor_has_plain_methods_and_background_work(store: kv.Client) -> None:
    base = counter_class()

    class Waiting(base):  # type: ignore[misc, valid-type]
        def __init__(self) -> None:
            super().__init__()
            self.changed = asyncio.Event()
            asyncio.get_running_loop().create_task(self.in_a_task())
            threading.Thread(target=self.in_a_thread).start()

        async def in_a_task(self) -> None:
            self.add()

        def in_a_thread(self) -> None:
            with kv.atomic(self):
                base.add(self)

        @kv.exclusive
        async def add_slowly(self) -> int:
            before = self.count
            await asyncio.sleep(0.01)
            self.changed.set()
            assert self.add() == before + 1
            return int(self.count)

        async def wait_for_a_change(self, counts: bool = False) -> int:
            self.count += counts
            await self.changed.wait()
            return int(self.count)

    waiting: Any = ray.remote(**RESTARTING)(Waiting).options(name="waiting").remote()  # in an anonymous namespace
    get(waiting.pid.remote())
    eventually(lambda: kv.read_durable(store, "waiting")["count"] == 2)
    waiter, counted = waiting.wait_for_a_change.remote(), waiting.wait_for_a_change.remote(counts=True)
    eventually(lambda: get(waiting.both.options(num_returns=1).remote())[0] == 3)
    ray.kill(waiting, no_restart=False)
    with pytest.raises(kv.Interrupted):
        get(counted)
    eventually(lambda: kv.read_durable(store, "waiting")["count"] == 5)
    calls = [method.remote() for _ in range(5) for method in (waiting.add_slowly, waiting.add)]
    assert sorted(get(calls)) == list(range(6, 16))
    assert get(waiter) >= 6


@pytest.mark.long
def test_an_unnamed_actor_keeps_references_and_handles_and_its_state_ends_with_it(store: kv.Client) -> None:
    def unnamed_keys() -> set[str]:
        return {state.key for state in kv.list_durable(store, ".unnamed/")}

    actor_class = ray.remote(**RESTARTING)(counter_class())
    unnamed, named = actor_class.remote(), actor_class.options(name="named", namespace="app").remote()
    get([named.add.remote(), unnamed.keep.remote("a", [ray.put({"b": 1}), named])])
    ray.kill(unnamed, no_restart=False)
    reference, handle = get(unnamed.both.remote()[1])["a"]
    assert (get(reference), get(handle.add.remote())) == ({"b": 1}, 2)

    ray.kill(named)
    eventually(lambda: {"name": "named", "namespace": "app"} not in ray.util.list_named_actors(all_namespaces=True))
    ray.kill(unnamed, no_restart=False)
    assert get(unnamed.add.remote()) == 1

    [key] = keys = unnamed_keys()
    ray.kill(unnamed)
    eventually(lambda: ray_process._actor_row(key.removeprefix(".unnamed/")).state == "DEAD")
    cleaning = actor_class.remote()
    assert get(cleaning.add.remote()) == 1
    eventually(lambda: not keys & unnamed_keys())
    assert kv.read_durable(store, "app/named")["count"] == 2


def test_a_key_for_the_test_alone_changes_no_actors_key(store: kv.Client) -> None:
    @kv.durable(STORE, across_jobs=True, transient=("token",))
    class Chat:
        def __init__(self, token: str) -> None:
            self.token, self.count = token, 0

        def add(self) -> int:
            self.count += 1
            return self.count

    with pytest.raises(kv.errors.ConfigError, match=r"class ChatInTest\(Chat\)"):
        Chat("ann")
    before = ray.remote(**RESTARTING)(Chat)

    @kv.durable(STORE, key="Chat", across_jobs=True, transient=("token",))
    class ChatInTest(Chat):
        pass

    assert [ChatInTest(token).add() for token in ("old", "new")] == [1, 2]
    after = ray.remote(**RESTARTING)(Chat)
    chats = [cls.options(name=user, namespace="app").remote(user) for cls, user in ((before, "ann"), (after, "bob"))]
    assert [get(each.add.remote()) for each in chats] == [1, 1]
    assert {each.key for each in kv.list_durable(store)} == {"Chat", "app/ann", "app/bob"}


@pytest.mark.long
def test_tenants_with_uuids_as_namespaces_do_not_share_a_state(store: kv.Client) -> None:
    actor_class = ray.remote(**RESTARTING)(counter_class())
    carts = [actor_class.options(name="cart", namespace=str(uuid.uuid4())).remote() for _ in range(2)]
    assert [get(cart.add.remote()) for cart in carts * 2] == [1, 1, 2, 2]

    def check(_: object, other_id: str) -> Any:
        host = ray_process.RayProcess()
        return (
            host.default_key(),
            host.is_other_tenant(other_id),
            host.is_other_tenant(host.actor_id),
            host.will_restart(),
        )

    own = actor_class.options(name="cart", max_restarts=0).remote()
    assert get(own.__ray_call__.remote(check, carts[0]._actor_id.hex())) == ("cart", True, False, False)


OTHER_JOB = """
import sys, ray
from raft_actors import kv

ray.init(sys.argv[1], log_to_driver=False)

@kv.durable("durable")
class Counter:
    def __init__(self):
        self.count = 10

Counter()
for key, options in (("progress", {}), ("app/service", {"namespace": "app", "lifetime": "detached"})):
    actor = ray.remote(num_cpus=0)(Counter).options(name=key.removeprefix("app/"), **options).remote()
    ray.get(actor.__ray_ready__.remote())
    ray.kill(actor)
"""
STILL_RUNNING = """
running = ray.remote(num_cpus=0)(Counter).options(name="running", lifetime="detached").remote()
print(ray.get_runtime_context().namespace, ray.get(running.__ray_ready__.remote()))
"""


@pytest.mark.slow
def test_an_actor_asks_before_it_continues_from_the_state_of_another_job(store: kv.Client) -> None:
    def create(name: str, settings: dict[str, Any], **options: Any) -> Any:
        return ray.remote(**RESTARTING)(counter_class(**settings)).options(name=name, **options).remote()

    address = ray.get_runtime_context().gcs_address
    command = [sys.executable, "-c", OTHER_JOB + STILL_RUNNING, address]
    namespace = subprocess.check_output(command, text=True, timeout=4 * PATIENCE_S).split()[-2]
    with durable_errors.STATE_OF_OTHER_JOB.raises():
        counter_class()()

    with pytest.raises(ActorDiedError, match=r"a running actor of another job .*across_jobs=False") as raised:
        get(create("running", {}).add.remote())
    assert not re.search("delete_durable|across_jobs=True", str(raised.value))
    assert get(create("running", {"across_jobs": False}).add.remote()) == 1
    assert kv.read_durable(store, "running") == {"count": 10}
    ray.kill(ray.get_actor("running", namespace))
    kv.delete_durable(store, "running")

    asked = create("progress", {})
    ended = "'progress' .* is dead: another job"  # without any call
    eventually(lambda: any(re.search(ended, risk) for risk in start_findings(STORE, PATIENCE_S)[1]))
    with pytest.raises(ActorDiedError, match=durable_errors.STATE_OF_OTHER_JOB.pattern):
        get(asked.add.remote())
    continued = create("progress", {"across_jobs": True})
    assert get(continued.add.remote()) == 11
    assert not any("delete_durable" in risk for risk in start_findings(STORE, PATIENCE_S)[1])

    service = create("service", {}, namespace="app", lifetime="detached")
    assert get(service.add.remote()) == 11
    ray.kill(service)
    ray.kill(continued)
    same_job = create("progress", {}, lifetime="detached")  # but in an anonymous namespace
    assert get(same_job.add.remote()) == 12

    def announced() -> list[str]:
        return [each for each in stored_findings(STORE, PATIENCE_S)[1] if "in a later job it will not start" in each]

    eventually(announced)
    assert announced()[0].startswith("durable actor 'progress' logged")
    ray.kill(same_job)


@pytest.mark.slow
def test_what_a_detached_actor_creates_counts_as_the_job_that_started_it(store: kv.Client) -> None:
    script = """
parent = ray.remote(num_cpus=0)(type("Parent", (), {})).options(name="parent", namespace="app", lifetime="detached")
ray.get(parent.remote().__ray_ready__.remote())
"""
    address = ray.get_runtime_context().gcs_address
    subprocess.run([sys.executable, "-c", OTHER_JOB + script, address], check=True, timeout=4 * PATIENCE_S)

    def add_in_a_child(_: object, cls: Any) -> Any:
        child = ray.remote(num_cpus=0)(cls).options(name="progress").remote()
        return ray.get(child.add.remote())

    parent = ray.get_actor("parent", "app")
    assert get(parent.__ray_call__.remote(add_in_a_child, counter_class())) == 11
    ray.kill(parent)


@pytest.mark.slow
@pytest.mark.parametrize("lifetime", [None, "detached"])
def test_an_older_class_frees_its_name_and_the_doctor_names_it(store: kv.Client, lifetime: str | None) -> None:
    def create(version: int) -> Any:
        factory = ray.remote(**RESTARTING)(counter_class(version=version))
        return factory.options(name="aging", namespace="app", lifetime=lifetime, get_if_exists=True).remote()

    assert counter_class(key="app/aging", version=2)().add() == 1
    older = create(1)
    with pytest.raises(ActorDiedError, match=durable_errors.CLASS_OUTDATED.pattern):
        get(older.add.remote())
    newer = create(2)
    assert (get(newer.add.remote()), get(create(1).add.remote())) == (2, 3)  # a living actor keeps its name
    assert any("'app/aging'" in risk for risk in start_findings(STORE, PATIENCE_S)[1])
    ray.kill(newer)

    broken = type("Counter", (counter_class(key="app/aging", version=2),), {"__setstate__": lambda _, x: x["gone"]})
    with pytest.raises(ActorDiedError, match="raise version="):
        get(ray.remote(**RESTARTING)(broken).remote().add.remote())
    eventually(lambda: any(risk.endswith("is dead: KeyError") for risk in start_findings(STORE, PATIENCE_S)[1]))


@pytest.mark.slow
def test_names_and_keys_are_required_where_nothing_else_finds_the_state(store: kv.Client) -> None:
    with pytest.raises(ActorDiedError, match=r"across_jobs=True, but no name"):
        get(ray.remote(**RESTARTING)(counter_class(across_jobs=True)).remote().add.remote())
    trial = ray.remote(num_cpus=0)(lambda cls: cls().add())
    with pytest.raises(kv.errors.ConfigError, match="inside a Ray task or actor needs a key"):
        get(trial.remote(counter_class()))
    assert [get(trial.remote(counter_class(key=key))) for key in "ab"] == [1, 1]


@pytest.mark.slow
def test_a_copy_rolls_back_a_running_actor_and_a_migration(store: kv.Client) -> None:
    old = ray.remote(**RESTARTING)(counter_class(key="rolled")).remote()
    assert get(old.add.remote()) == 1
    kv.admin.copy_durable(store, "rolled", "saved")
    assert get(old.add.remote()) == 2
    kv.admin.copy_durable(store, "saved", "rolled")
    assert get(old.add.remote()) == 2

    migrating = counter_class(key="rolled", version=2, migrate=lambda attributes, _: attributes | {"count": 100})
    new = ray.remote(**RESTARTING)(migrating).remote()
    assert get(new.add.remote()) == 101
    with pytest.raises(kv.errors.DurableActorError, match=r"ray\.kill that actor"):
        kv.admin.copy_durable(store, "saved", "rolled")
    ray.kill(new)
    kv.admin.copy_durable(store, "saved", "rolled")
    assert counter_class(key="rolled")().add() == 2


@pytest.mark.slow
def test_a_large_state_is_copied_between_busy_actors_and_from_an_archive(group_name: str, tmp_path: Path) -> None:
    options: dict[str, Any] = {"members": 1, "config": CONFIG, "data_dir": str(tmp_path / "data")}
    store = kv.start(group_name, storage_path=str(tmp_path / "archive"), **options)
    source, target = (ray.remote(**RESTARTING)(counter_class(group_name, key=key)).remote() for key in "ab")
    get([source.keep.remote("large", blob := os.urandom(12 * 2**20)), target.add.remote()])
    stop = threading.Event()

    def write(actor: Any) -> None:
        while not stop.is_set():
            get(actor.add.remote())

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, actor) for actor in (source, target)]
        try:
            kv.admin.copy_durable(store, "a", "b")
        finally:
            stop.set()
    assert [writer.result() for writer in writers] == [None, None]
    count, things = get(list(target.both.remote()))
    assert things == {"large": blob}

    store.flush(timeout_s=PATIENCE_S)
    with shutting_down("before"):
        before = kv.start("before", restore=kv.RestoreConfig(source=str(tmp_path / "archive" / group_name)), **options)
        assert get(target.add.remote()) == count + 1
        kv.admin.copy_durable(store, "b", "b", from_store=before)
    assert get(target.add.remote()) == count + 1


def test_the_host_knows_whether_calls_can_overlap(store: kv.Client) -> None:
    actor_class = ray.remote(**RESTARTING)(counter_class())
    actors = actor_class.remote(), actor_class.options(max_concurrency=2).remote()
    asked = [each.__ray_call__.remote(lambda _: ray_process.RayProcess().takes_one_call_at_a_time()) for each in actors]
    assert get(asked) == [True, False]


@pytest.mark.slow
def test_a_threaded_actor_outlives_a_missing_store_and_the_loss_of_its_disks(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    actor_class = ray.remote(**RESTARTING)(counter_class(group_name, key="k")).options(max_concurrency=4)
    counter = actor_class.remote()
    with pytest.raises(UnknownStore):
        get(counter.add.remote())
    options: dict[str, Any] = {"members": 1, "config": CONFIG, "storage_path": str(tmp_path / "copy")}
    store = kv.start(group_name, data_dir=data_dir, **options)
    assert sorted(get([counter.add.remote() for _ in range(8)])) == list(range(1, 9))
    pid = get(counter.pid.remote())
    store.flush(timeout_s=PATIENCE_S)
    being_written = shutil.ignore_patterns(f"{TEMPORARY}*")  # such as the keeper's next heartbeat
    shutil.copytree(tmp_path / "copy", tmp_path / "earlier", ignore=being_written)
    assert get(counter.add.remote()) == 9
    kv.shutdown(group_name)

    options["storage_path"] = str(tmp_path / "earlier")  # as if the last call had not been uploaded
    options["archive"] = kv.ArchiveConfig(take_over=True)
    assert kv.start(group_name, data_dir=f"{data_dir}-2", **options).began == "restored"
    assert (get(counter.add.remote()), get(counter.pid.remote())) == (9, pid)
    assert get(actor_class.remote().add.remote()) == 10


@pytest.mark.slow
def test_an_operator_sees_an_actor_that_is_busy_or_dead(
    store: kv.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @ray.remote(num_cpus=0)
    @kv.durable(STORE, key="watched")
    class Watched:
        def __init__(self) -> None:
            if not (tmp_path / "died").exists():
                (tmp_path / "died").touch()
                os._exit(1)

        def block(self) -> None:
            threading.Event().wait()

    def status() -> list[tuple[str, int | None]]:
        return [(each.status, each.restarts) for each in kv.list_durable(store, "watched")]

    def own(sentences: list[str]) -> str:
        return " ".join(each for each in sentences if "'watched'" in each)

    monkeypatch.setattr(start_reports, "LOOP_RESTARTS", 1)
    factory: Any = Watched
    actor = factory.options(max_restarts=1).remote()
    actor.block.remote()
    eventually(lambda: status() == [("running", 1)] and own(stored_findings(STORE, PATIENCE_S)[1]))
    found = doctor.examine(STORE, 4 * PATIENCE_S)
    assert "is in a crash loop" in own(found.problems)
    assert "remove max_restarts" in own(found.risks)

    ray.kill(actor)
    eventually(lambda: status() == [("dead", 1)])
    assert [
        bool(own(each)) for each in (*start_findings(STORE, PATIENCE_S), stored_findings(STORE, PATIENCE_S)[1])
    ] == [
        False,
        True,
        True,
    ]

    cured = factory.remote()
    get(cured.__ray_ready__.remote())
    assert (status(), own(stored_findings(STORE, PATIENCE_S)[1])) == ([("running", 0)], "")

    ray.kill(cured)
    unfit = ray.remote(**RESTARTING)(counter_class(key="watched", version=2, migrate=lambda *_: 1 / 0)).remote()
    eventually(lambda: "could not load its state" in own(start_findings(STORE, PATIENCE_S)[0]))
    kv.delete_durable(store, "watched")
    get(unfit.pid.remote())
    eventually(lambda: not own(start_findings(STORE, PATIENCE_S)[0]))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_timer_survives_a_kill_and_keeps_no_actor_alive(store: kv.Client, tmp_path: Path, is_async: bool) -> None:
    class Kettle:
        def __init__(self) -> None:
            self.threads: list[str] = []

        def start(self) -> str:
            kv.send(self.boil, delay_s=0.1)
            kv.send(self.boil, delay_s=3600, timer="never")
            return threading.current_thread().name

        def boil(self) -> None:
            self.threads.append(threading.current_thread().name)
            if not (tmp_path / "died").exists():
                (tmp_path / "died").touch()
                os._exit(1)

    class AsyncKettle(Kettle):
        async def wait(self) -> None:
            pass

    kettle = ray.remote(**RESTARTING)(kv.durable(STORE, key="kettle")(AsyncKettle if is_async else Kettle)).remote()
    thread = get(kettle.start.remote())
    eventually(lambda: kv.read_durable(store, "kettle")["threads"] == [thread])
    assert (tmp_path / "died").exists()
    del kettle
    eventually(lambda: kv.list_durable(store)[0].status == "dead")


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.slow
def test_a_failed_timer_is_named_and_repeated_and_can_end_its_actor(store: kv.Client, is_async: bool) -> None:
    class Worker:
        def __init__(self) -> None:
            self.runs = 0
            kv.send(self.retire)

        def retire(self) -> None:
            if not self.runs:
                self.runs += 1
                raise ValueError("not yet")
            ray.actor.exit_actor()

        def ping(self) -> None:
            pass

    class AsyncWorker(Worker):
        async def wait(self) -> None:
            pass

    worker = ray.remote(**RESTARTING)(kv.durable(STORE, key="worker")(AsyncWorker if is_async else Worker)).remote()
    eventually(lambda: any("'worker' has messages to retire" in each for each in stored_findings(STORE, PATIENCE_S)[1]))
    [failed] = kv.admin.list_messages(store, "worker")
    kv.admin.repeat_message(store, failed.target, failed.id)
    eventually(lambda: kv.list_durable(store)[0].status == "dead")
    with pytest.raises(ActorDiedError):
        get(worker.ping.remote())
    assert not kv.admin.list_messages(store), "the message would end the next actor too"
