"""Tests on real Ray that a task's end raises the unread failures of its submitted writes, and ends its fences.

A write fails by appending a list to the int at "number".
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.kv.errors import TypeMismatch
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = [pytest.mark.cluster, pytest.mark.long]

SLOW = pytest.mark.slow
NOTE = "Also, a submitted write whose future nobody has read failed with TypeMismatch"


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[kv.Client]:
    path, config = tmp_path_factory.mktemp("archive"), kv.Config(raft=FAST)
    with shutting_down(f"g{secrets.token_hex(4)}") as name:
        kv.start(name, members=1, data_dir=module_data_dir, config=config, storage_path=path).close()
        with kv.connect(name, timeout_s=PATIENCE_S) as client:
            client.put("number", 1)
            yield client


@pytest.fixture
def connect(store: kv.Client) -> Callable[[], kv.Client]:
    name = store.group
    return lambda: kv.connect(name, timeout_s=PATIENCE_S)


def get(ref: Any) -> Any:
    return ray.get(ref, timeout=PATIENCE_S)


def test_a_flush_raises(store: kv.Client) -> None:
    store.submit_append("number", [1])
    with pytest.raises(TypeMismatch, match="nobody has read"):
        store.flush()
    store.flush()


def test_a_task_is_retried_for_its_failed_write(store: kv.Client, connect: Any) -> None:
    """With `max_calls=1`, each attempt is its worker's first task, which runs before the hook is installed."""

    @ray.remote(retry_exceptions=[TypeMismatch], max_retries=1, max_calls=1)
    def task() -> int:
        attempt = connect().counter("attempts").add(1)
        connect().submit_append("number" if attempt == 1 else "list", [attempt])
        return attempt

    assert (get(task.remote()), store.get("list")) == (2, [2])


def test_a_task_raises_or_adds_a_note(connect: Any) -> None:
    @ray.remote
    def task(error: Exception | None) -> str:
        future = connect().submit_append("number", [1])
        while not future.done():
            time.sleep(0.01)
        ray.remote(num_cpus=0)(lambda: None).remote()  # this is not the task's end, although Ray reads the same name
        connect().put(f"reached/{error}", True)
        if error is not None:
            raise error
        return "saved"

    with pytest.raises(TypeMismatch, match="nobody has read"):
        get(task.remote(None))
    with pytest.raises(LookupError, match=NOTE):
        get(task.remote(LookupError("own")))
    assert connect().count("reached/") == 2


def test_a_lost_acquire_fences_another_client_until_its_task_ends(store: kv.Client, connect: Any) -> None:
    """An attempt succeeds only in a worker where an earlier one has lost its lock."""

    @ray.remote(retry_exceptions=[kv.LeaseEnded], max_retries=10)
    def task() -> bool:
        client = vars(kv).setdefault(f"kept for {connect().group}", connect())
        if is_first := client.counter(f"attempts of {os.getpid()}").add(1) == 1:
            client.end_lease(client.lock("x").acquire().id)
        connect().put("another client", is_first)
        client.put("the same client", is_first)
        return is_first

    assert (get(task.remote()), store.get("another client"), store.get("the same client")) == (False, False, False)


@SLOW
def test_a_cancellation_ends_the_fences_of_a_task(store: kv.Client, connect: Any) -> None:
    """A worker's first task loses its lock, and waits to be cancelled. Its second task writes."""

    @ray.remote
    def task(number: int) -> None:
        client = vars(kv).setdefault(f"cancelled for {connect().group}", connect())
        if client.counter(f"cancelled in {os.getpid()}").add(1) > 1:
            client.put("after a cancellation", True)
            return
        client.end_lease(client.lock("y").acquire().id)
        client.put(f"waiting/{number}", True, fence=None)
        while True:
            time.sleep(0.01)

    def run_or_cancel(number: int) -> None:
        ref = task.remote(number)
        eventually(lambda: ray.wait([ref], timeout=0)[0] or store.get(f"waiting/{number}"))
        ray.cancel(ref)
        with contextlib.suppress(ray.exceptions.TaskCancelledError):
            get(ref)

    for number in range(10):
        run_or_cancel(number)
    assert (store.get("waiting/0"), store.get("after a cancellation")) == (True, True)


@SLOW
@pytest.mark.parametrize("concurrency", [1, 2])
def test_a_method_raises_only_for_the_clients_that_it_has_created(connect: Any, concurrency: int) -> None:
    @ray.remote(num_cpus=0, max_concurrency=concurrency)
    class Writer:
        def __init__(self) -> None:
            self.store = connect()
            self.store.submit_append("number", [1])

        def write(self, is_kept: bool) -> None:
            future = (self.store if is_kept else connect()).submit_append("number", [1])
            while is_kept and not future.done():
                time.sleep(0.01)

        def close(self) -> None:
            self.store.close()

    writer = Writer.remote()
    get(writer.write.remote(True))
    with pytest.raises(TypeMismatch):
        get(writer.write.remote(False))
    with pytest.raises(kv.OperationError, match="2 of the writes"):
        get(writer.close.remote())


@SLOW
def test_a_streaming_generator_raises_or_adds_a_note(connect: Any) -> None:
    @ray.remote
    def task(error: Exception | None) -> Iterator[int]:
        yield 1
        connect().submit_append("number", [1])
        if error is not None:
            raise error

    with pytest.raises(TypeMismatch):
        get(list(task.remote(None)))
    with pytest.raises(LookupError, match=NOTE):
        get(list(task.remote(LookupError())))


@SLOW
def test_a_generator_with_num_returns_logs(connect: Any, tmp_path: Path) -> None:
    @ray.remote(num_returns=2)
    def task() -> Iterator[int]:
        logging.getLogger("raft_actors").addHandler(logging.FileHandler(tmp_path / "log"))
        yield 1
        vars(kv).setdefault(f"failing for {connect().group}", connect()).submit_append("number", [1])
        yield 2

    assert get(task.remote()) == [1, 2]
    assert "TypeMismatch" in (tmp_path / "log").read_text()
