"""Tests on real Ray that an experiment keeps the rows and the message counts of clients that close or exit."""

from __future__ import annotations

import asyncio
import atexit
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import analysis, faults, kv
from raft_actors.client import ray_servers, remote_recorder
from raft_actors.errors import UnsupportedEnvironment
from raft_actors.network import ray_internals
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
    if "unhooked" in label:
        time.sleep(0.5)  # the recorder's first call must not meet the exit

    @atexit.register
    def write_at_exit() -> None:
        with pytest.raises(UnsupportedEnvironment, match="the worker is exiting"):
            kv.status(group)
        with suppress(kv.errors.NoQuorum, kv.errors.Timeout):
            store.put(f"{label}/exit", 0, timeout_s=0.2 if is_far else PATIENCE_S)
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


def run_in_worker(ending: str, call: Callable[[], None]) -> Any:
    """Returns the reference of a call, after which Ray ends the worker."""
    if ending == "task":
        return ray.remote(num_cpus=0, max_calls=1)(lambda: call()).remote()  # noqa: PLW0108 - Ray takes no partial
    if ending == "async":
        return AsyncActor.remote().run.remote(call)  # type: ignore[attr-defined]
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
            ["exit_actor-far", "async-near", "async-far", "dropped-near", "dropped-far"],
            id="rare",
            marks=pytest.mark.slow_cluster,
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


@pytest.mark.slow_cluster
def test_a_client_that_closes_delivers_its_counts(group_name: str, data_dir: str, tmp_path: Path) -> None:
    with start(group_name, data_dir, tmp_path, has_faults=True):
        injector = faults.connect(group_name, timeout_s=PATIENCE_S)
        injector.drop(request=0.3, src="closing")
        for _ in range(20):
            with kv.connect(group_name, timeout_s=PATIENCE_S, label="closing") as client:
                client.put("closing", 0)
        assert submits(injector, "closing") >= 20


@pytest.mark.slow_cluster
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
    assert run.meta["clients_cut_off"] == 1


@pytest.mark.slow_cluster
def test_an_actors_del_still_reaches_the_store(group_name: str, data_dir: str, tmp_path: Path) -> None:
    @ray.remote(num_cpus=0)
    class Writer:
        def __init__(self, store: kv.Client) -> None:
            self._store = store

        def __del__(self) -> None:
            if "_store" in vars(self):  # Ray's actor class in the driver is an instance too
                with kv.connect(group_name, timeout_s=PATIENCE_S) as store:  # a new client needs Ray
                    store.put("del", 1)

    with start(group_name, data_dir, tmp_path, has_faults=False) as store:
        ray.get(Writer.remote(store).__ray_ready__.remote())  # type: ignore[attr-defined]
        eventually(lambda: store.get("del"), EXIT_S)
