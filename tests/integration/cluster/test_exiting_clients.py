"""Tests on real Ray that an experiment keeps the rows and the message counts of clients that close or exit."""

from __future__ import annotations

import asyncio
import atexit
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from threading import Event, current_thread
from typing import Any

import psutil
import pytest
import ray

from raft_actors import analysis, faults, kv
from raft_actors.client import ray_servers, remote_recorder
from raft_actors.errors import ClientClosed, UnsupportedEnvironment
from raft_actors.faults.model import wire
from raft_actors.network import ray_internals
from raft_actors.network.actors import find_actor
from raft_actors.network.names import faults_name
from tests.support.cluster.world import FAST, PATIENCE_S, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.long]

PUTS = 10
EXIT_S = 60.0
"""Seconds that the exit handlers may take on a busy machine."""


def work(group: str, label: str, folder: Path) -> None:
    """Writes, and leaves an exit handler that writes too. The label says how the worker differs from the usual one."""
    atexit.register((folder / f"{label} has exited").touch)  # the oldest handler runs last
    remote_recorder.SEND_INTERVAL_S = 60.0
    is_far = "far" in label
    if is_far:  # as on a node without a member
        ray_servers._Server.listens_at = lambda *_: None  # type: ignore[method-assign]
    if "unhooked" in label:  # as with a release of Ray that lacks the private names
        ray_internals.before_worker_exit = lambda _: None  # type: ignore[assignment]
    store = kv.connect(group, timeout_s=PATIENCE_S, label=label)
    store.get("any")
    servers: Any = store._calls.shared.get().servers
    eventually(lambda: is_far or servers._servers[0].link)
    for number in range(PUTS - 1):
        store.put(f"{label}/{number}", number)
    store.submit_put(f"{label}/unawaited", 0)
    if "unhooked" in label:  # the recorder's first call must not meet the exit
        recorder: Any = remote_recorder.find_recorder(group, enrols=False)
        eventually(lambda: recorder._more_may_come and not recorder._sending.locked())

    @atexit.register
    def write_at_exit() -> None:
        with pytest.raises(UnsupportedEnvironment, match="the worker is exiting"):
            kv.status(group)
        with pytest.raises(ClientClosed, match=r"is exiting.*nothing happened") if is_far else nullcontext():
            store.put(f"{label}/exit", 0, timeout_s=None)
        (folder / f"{label} has written").touch()


@ray.remote(num_cpus=0)
class Actor:
    def run(self, call: Callable[[], None], *, exits: bool) -> None:
        call()
        if exits:
            ray.actor.exit_actor()


@ray.remote(num_cpus=0)
class AsyncActor:
    async def run(self, call: Callable[[], None]) -> None:
        await asyncio.to_thread(call)
        ray.actor.exit_actor()


@ray.remote(num_cpus=0)
class SharingActor:
    """Its attributes outlive it, like those of a durable actor."""

    def run(self, call: Callable[[], None]) -> None:
        atexit.register(len, vars(self))
        call()


def run_in_worker(ending: str, call: Callable[[], None]) -> Any:
    """Returns the reference of a call, after which Ray ends the worker."""
    if ending == "task":
        return ray.remote(num_cpus=0, max_calls=1)(lambda: call()).remote()  # noqa: PLW0108 - Ray takes no partial
    if ending == "async":
        return AsyncActor.remote().run.remote(call)  # type: ignore[attr-defined]
    if ending == "shared":
        return SharingActor.remote().run.remote(call)  # type: ignore[attr-defined]
    return Actor.remote().run.remote(call, exits=ending == "exit_actor")  # type: ignore[attr-defined]


def start(group: str, data_dir: str, runs: Path, *, has_faults: bool) -> kv.Client:
    options: dict[str, Any] = {"members": 1, "config": kv.Config(raft=FAST), "start_timeout_s": PATIENCE_S}
    return kv.start(group, data_dir=data_dir, record_dir=str(runs), faults=has_faults, **options)


def submits(injector: faults.Faults, label: str) -> int:
    """Returns how many answers to this client's writes the injector has counted."""
    return sum(row["offered"] for row in injector.counts() if (row["dst"], row["method"]) == (label, "submit"))


@pytest.mark.parametrize(
    "labels",
    [
        pytest.param(["task-near", "task-far", "exit_actor-near"], id="common"),
        pytest.param(
            ["exit_actor-far", "async-near", "async-far", "dropped-near", "dropped-far", "shared-far"],
            id="rare",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_worker_that_ends_runs_its_exit_handlers_and_delivers_its_rows_and_counts(
    group_name: str, data_dir: str, tmp_path: Path, labels: list[str]
) -> None:
    with start(group_name, data_dir, tmp_path / "runs", has_faults=True) as store:
        injector = faults.connect(group_name, timeout_s=PATIENCE_S)
        calls = [run_in_worker(label.split("-")[0], partial(work, group_name, label, tmp_path)) for label in labels]
        ray.wait(calls, num_returns=len(calls), timeout=PATIENCE_S)
        eventually(lambda: len(list(tmp_path.glob("* has *"))) == 2 * len(labels), EXIT_S)
        assert [label for label in labels if submits(injector, label) < PUTS] == []
        keys = set(store.scan(""))
        store.get_many(sorted(keys))
    kv.shutdown(group_name)
    assert {key for key in keys if key.endswith("/exit")} == {f"{label}/exit" for label in labels if "near" in label}
    assert sum(not key.endswith("/exit") for key in keys) == PUTS * len(labels)
    run = analysis.load_run(*(tmp_path / "runs").iterdir())
    assert (keys - set(run.ops.query("op == 'put'")["key"]), run.gaps) == (set(), [])
    assert analysis.check_run(run)


def test_a_task_that_dies_right_after_a_write_is_a_gap_with_its_label(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    @ray.remote(num_cpus=0, max_retries=0)
    def crash() -> None:
        remote_recorder.RemoteRecorder.record = lambda *_: None  # type: ignore[method-assign,assignment]
        kv.connect(group_name, timeout_s=PATIENCE_S, label="crasher").put("key", 1)  # its row is surely lost
        os._exit(1)

    with start(group_name, data_dir, tmp_path / "runs", has_faults=False) as store:
        ray.wait([crash.remote()], timeout=PATIENCE_S)
        assert store.get("key") == 1
    kv.shutdown(group_name)
    run = analysis.load_run(*(tmp_path / "runs").iterdir())
    verdict = analysis.check_run(run)
    assert (verdict.judgement, list(verdict.failing_rows()["op"])) == (analysis.Judgement.UNKNOWN, ["get"])
    assert ["1 client process ('crasher')" in gap for gap in run.gaps] == [True]


@pytest.mark.slow
def test_a_worker_that_dies_after_a_write_in_an_exit_handler_is_a_gap(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    def crash_at_exit() -> None:
        store = kv.connect(group_name, timeout_s=PATIENCE_S)
        store.put("key", "first")
        servers: Any = store._calls.shared.get().servers
        eventually(lambda: servers._servers[0].link)

        @atexit.register
        def write_and_crash() -> None:
            remote_recorder.RemoteRecorder.record = lambda *_: None  # type: ignore[method-assign,assignment]
            remote_recorder.RemoteRecorder._record_open_work = lambda _: Event().wait()  # type: ignore[method-assign,assignment]
            store.put("key", "last")  # its row is surely lost
            os._exit(1)

    with start(group_name, data_dir, tmp_path / "runs", has_faults=False) as store:
        ray.get(run_in_worker("task", crash_at_exit))
        eventually(lambda: store.get("key") == "last", EXIT_S)
    kv.shutdown(group_name)
    run = analysis.load_run(*(tmp_path / "runs").iterdir())
    assert (analysis.check_run(run).judgement, len(run.gaps)) == (analysis.Judgement.UNKNOWN, 1)


@pytest.mark.slow
def test_idle_workers_and_a_driver_that_exits_are_no_gap(group_name: str, data_dir: str, tmp_path: Path) -> None:
    """There are more workers than CPUs, so Ray reaps some of them."""
    worker_count = int(ray.cluster_resources()["CPU"]) + 2

    @ray.remote(num_cpus=0)
    def write(number: int) -> int:
        with kv.connect(group_name, timeout_s=PATIENCE_S) as store:
            store.put(f"worker/{number}", number)
            eventually(lambda: store.count("worker/") == worker_count, EXIT_S)  # so that each task has its own worker
        return os.getpid()

    with start(group_name, data_dir, tmp_path / "runs", has_faults=False) as store:
        pids = ray.get([write.remote(number) for number in range(worker_count)])
        address = ray.get_runtime_context().gcs_address
        driver = (
            f"import ray; from raft_actors import kv; ray.init({address!r}); kv.connect({group_name!r}).put('d', 1)"
        )
        subprocess.run([sys.executable, "-c", driver], check=True, timeout=2 * EXIT_S)
        eventually(lambda: not all(map(psutil.pid_exists, pids)), EXIT_S)
        assert store.get("d") == 1
    kv.shutdown(group_name)
    for pid in pids:  # other tests need workers that have never connected
        with suppress(psutil.NoSuchProcess):
            psutil.Process(pid).kill()
    eventually(lambda: not any(map(psutil.pid_exists, pids)), EXIT_S)
    run = analysis.load_run(*(tmp_path / "runs").iterdir())
    assert (run.gaps, analysis.check_run(run).judgement) == ([], analysis.Judgement.OK)


@pytest.mark.slow
def test_a_client_that_closes_delivers_its_counts(group_name: str, data_dir: str, tmp_path: Path) -> None:
    with start(group_name, data_dir, tmp_path, has_faults=True):
        injector = faults.connect(group_name, timeout_s=PATIENCE_S)
        injector.drop(request=0.3, src="closing")
        for _ in range(20):
            with kv.connect(group_name, timeout_s=PATIENCE_S, label="closing") as client:
                client.put("closing", 0)
        assert submits(injector, "closing") >= 20


@pytest.mark.slow
def test_without_the_private_names_a_worker_delivers_its_rows_or_leaves_a_gap(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    labels = ["unhooked-near", "unhooked-far"]
    with start(group_name, data_dir, tmp_path / "runs", has_faults=False):
        ray.get([run_in_worker("task", partial(work, group_name, label, tmp_path)) for label in labels])
        eventually(lambda: len(list(tmp_path.glob("* has *"))) == 2 * len(labels), EXIT_S)
    kv.shutdown(group_name)
    run = analysis.load_run(*(tmp_path / "runs").iterdir())
    assert len(run.ops.query("op == 'put' and client == 'unhooked-near'")) == PUTS + 1
    assert (run.meta["clients_cut_off"], run.meta["labels_cut_off"]) == (1, ["unhooked-far"])


@pytest.mark.slow
@pytest.mark.parametrize("exits", [False, True], ids=["dropped", "exit_actor"])
def test_an_actors_del_methods_reach_the_store_and_a_cycle_delays_no_clean_up(
    group_name: str, data_dir: str, tmp_path: Path, exits: bool
) -> None:
    class Writer:
        def __init__(self, store: kv.Client, key: str) -> None:
            self._key = key
            store.submit_put(f"{key}/begun", 0)

        def __del__(self) -> None:
            if "_key" in vars(self):  # Ray's actor class in the driver is an instance too
                with kv.connect(group_name, timeout_s=PATIENCE_S) as store:  # a new client needs Ray
                    store.put(self._key, sorted(vars(self)))

    class Owner:
        def __init__(self, store: kv.Client, key: str) -> None:
            self._writer = Writer(store, key)

        def end(self) -> None:
            if exits:
                ray.actor.exit_actor()

    class AsyncOwner(Owner):
        async def end(self) -> None:  # type: ignore[override]
            super().end()

    class DirectWriter(Writer):
        end = Owner.end

    class Cyclic(DirectWriter):
        def __init__(self, store: kv.Client, key: str) -> None:
            super().__init__(store, key)
            self._itself = self
            store.put("cycle", 0)
            atexit.register((tmp_path / "has exited").touch)

    with start(group_name, data_dir, tmp_path / "runs", has_faults=False) as store:
        for kind in (DirectWriter, Owner, AsyncOwner, Cyclic):
            actor: Any = ray.remote(num_cpus=0)(kind).remote(store, kind.__name__)
            ray.wait([actor.end.remote()], timeout=PATIENCE_S)
        del actor
        eventually(lambda: all(store.get(key) for key in ("DirectWriter", "Owner", "AsyncOwner")), EXIT_S)
        assert "raft-actors" not in store.get("DirectWriter")
        eventually((tmp_path / "has exited").exists, EXIT_S)


@pytest.mark.slow
def test_an_exit_handlers_write_fails_at_once_beside_a_follower(group_name: str, data_dir: str, tmp_path: Path) -> None:
    def work_beside_followers() -> None:
        store = kv.connect(group_name, timeout_s=PATIENCE_S)
        store.put("before", 0)
        client: Any = store._calls.shared.get()
        eventually(lambda: sum(server.link is not None for server in client.servers._servers.values()) == 3)

        @atexit.register
        def write_at_exit() -> None:
            store.put("before", 1)
            client.servers._servers[client._batcher._route.leader].link = None  # as if the leader were on another node
            with pytest.raises(ClientClosed, match=r"is exiting.*nothing happened"):
                store.put("exit", 0, timeout_s=None)
            (tmp_path / f"has read {store.get('exit', consistency='stale')}").touch()

    with kv.start(group_name, members=3, data_dir=data_dir, start_timeout_s=PATIENCE_S):
        ray.get(run_in_worker("task", work_beside_followers))
        eventually((tmp_path / "has read None").exists, EXIT_S)


@pytest.mark.slow
def test_a_labelled_client_connects_and_closes_while_the_injector_is_frozen(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    with start(group_name, data_dir, tmp_path, has_faults=True):
        faults.connect(group_name, timeout_s=PATIENCE_S)
        injector = psutil.Process(
            ray.get(find_actor(faults_name(group_name)).__ray_call__.remote(lambda _: os.getpid()))
        )
        injector.suspend()
        try:
            began_s = time.monotonic()
            kv.connect(group_name, label="ann").close()
            assert time.monotonic() - began_s < wire.ANSWER_S
        finally:
            injector.resume()


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["open", "closes", "durable"])
def test_the_last_rows_of_exiting_actors_are_sent_with_different_task_ids(
    group_name: str, data_dir: str, tmp_path: Path, ending: str
) -> None:
    """Ray would abort the recorder if it ran two calls with one id at the same time. Before each batch, a probe notes
    the id that the sending thread gets."""
    ids = tmp_path / "ids"
    ids.touch()

    @ray.remote(num_cpus=0)
    class Probe:
        def note(self):
            with ids.open("a") as file:
                print(ray.get_runtime_context().get_task_id(), file=file)

    class Writer:
        def write(self, probe):
            def note_and_take(recorder):
                if recorder._thread is not current_thread():
                    ray.get(probe.note.remote(), timeout=PATIENCE_S)
                return take(recorder)

            take = remote_recorder.RemoteRecorder._take_batch
            remote_recorder.RemoteRecorder._take_batch = note_and_take
            self.store = kv.connect(group_name, timeout_s=PATIENCE_S)
            self.store.put("a", 1)

        def __ray_shutdown__(self):
            if ending == "closes":
                self.store.put("b", 1)
                self.store.close()

    if ending == "durable":
        Writer = kv.durable(group_name, transient=["store"])(Writer)
    with start(group_name, data_dir, tmp_path / "runs", has_faults=False):
        probe = Probe.remote()
        for _ in range(2):
            before = ids.read_text()
            writer = ray.remote(num_cpus=0)(Writer).remote()
            pid = ray.get(writer.__ray_call__.remote(lambda _: os.getpid()), timeout=PATIENCE_S)
            writer.write.remote(probe)
            writer.__ray_terminate__.remote()
            eventually(lambda pid=pid: not psutil.pid_exists(pid), EXIT_S)
            assert ids.read_text() != before, "the actor has taken no batch at its exit"
    noted = ids.read_text().split()
    assert len(set(noted)) == len(noted)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["connect", "status"])
def test_after_a_public_call_exiting_actors_call_others_with_different_task_ids(
    group_name: str, data_dir: str, tmp_path: Path, call: str
) -> None:
    """The probe stands for the keeper, the injector or a durable actor: every call to an actor begins in one place."""
    ids = tmp_path / "ids"

    @ray.remote(num_cpus=0)
    class Probe:
        def note(self):
            with ids.open("a") as file:
                print(ray.get_runtime_context().get_task_id(), file=file)

    @ray.remote(num_cpus=0)
    class Leaver:
        def pid(self, probe):
            self.probe = probe
            return os.getpid()

        def __ray_shutdown__(self):
            getattr(kv, call)(group_name)
            ray.get(self.probe.note.remote(), timeout=PATIENCE_S)

    with start(group_name, data_dir, tmp_path / "runs", has_faults=False):
        probe = Probe.remote()
        for _ in range(2):
            leaver = Leaver.remote()
            pid = ray.get(leaver.pid.remote(probe), timeout=PATIENCE_S)
            leaver.__ray_terminate__.remote()
            eventually(lambda pid=pid: not psutil.pid_exists(pid), EXIT_S)
    assert len(set(ids.read_text().split())) == 2
