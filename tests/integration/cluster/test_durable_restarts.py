"""Tests that a durable actor survives SIGKILL without any option of Ray, and what it does if crashes repeat (ADR 57).

The classes are local, so that Ray pickles them by value, like those of a user's script.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import RayActorError

from raft_actors import kv
from raft_actors.kv.durable_actors.hosts import kept_arguments
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = pytest.mark.cluster

STORE = "restarts"
QUOTA_BYTES = 2**21


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with shutting_down(STORE):
        yield kv.start(STORE, members=1, data_dir=module_data_dir, config=kv.Config(raft=FAST))


def get(reference: Any) -> Any:
    return ray.get(reference, timeout=PATIENCE_S)


def pid_of(actor: Any) -> int:
    return int(get(actor.__ray_call__.remote(lambda _: os.getpid())))


def kill(actor: Any) -> None:
    os.kill(pid_of(actor), signal.SIGKILL)


def counter_class() -> Any:
    @kv.durable(STORE, transient=("size",))
    class Counter:
        def __init__(self, *blobs: bytes, nested: Any = (), path: Path | None = None) -> None:
            self.count = 0
            self.size = sum(map(len, [*blobs, *ray.get(list(nested)), path.read_bytes() if path else b""]))

        def add(self, amount: int = 1) -> int:
            self.count += amount
            return self.count

        def get_size(self) -> int:
            return self.size

        def fail(self) -> None:
            raise KeyError(self.add())

        @ray.method(retry_exceptions=True)
        def fail_until(self, count: int) -> int:
            if self.add() < count:
                raise KeyError(self.count)
            return self.count

        def die(self, runs: Path) -> int:
            """Kills the process, unless the folder of `runs` has a file "fixed"."""
            self.count += 100
            if not runs.with_name("fixed").exists():
                with runs.open("a") as file:
                    file.write("x")
                os.kill(os.getpid(), signal.SIGKILL)
            return self.count

    return ray.remote(Counter)


def test_an_actor_without_options_survives_with_large_arguments(store: kv.Client) -> None:
    created = counter_class().remote(bytes(200_000), ray.put(bytes(20)), nested=[ray.put(bytes(3))])
    [counter] = get(ray.put([created]))
    del created
    assert get(counter.add.remote()) == 1
    kill(counter)
    assert get([counter.add.remote(), counter.get_size.remote()]) == [2, 200_023]

    def count_runs(counter: Any) -> list[int]:
        counts = [ray.get(counter.add.remote(0))]
        for call in (
            lambda: counter.fail_until.remote(100),
            counter.fail.options(retry_exceptions=[KeyError]).remote,
            counter.fail.options(retry_exceptions=True, max_task_retries=1).remote,
        ):
            ray.wait([call()])
            counts.append(ray.get(counter.add.remote(0)) - sum(counts))
        return counts[1:]

    assert get(ray.remote(count_runs).remote(counter)) == [1, 1, 2], "retry_exceptions turns off the default retries"
    ray.kill(counter)
    eventually(lambda: counter._actor_id.hex() not in kept_arguments._KEPT)


def test_the_users_own_options_win(store: kv.Client) -> None:
    counter = counter_class().options(max_restarts=0, max_task_retries=-1).remote()
    assert get(counter.fail_until.remote(2)) == 2
    kill(counter)
    with pytest.raises(RayActorError):
        get(counter.add.remote())


def test_a_detached_actor_with_a_large_argument_warns(store: kv.Client, caplog: pytest.LogCaptureFixture) -> None:
    unplaced = counter_class().options(lifetime="detached", name="large", get_if_exists=True, resources={"none": 1})
    ray.kill(unplaced.remote(bytes(200_000)))
    assert caplog.text.count("pass a path or a key instead") == 1


@pytest.mark.slow_cluster
def test_a_detached_actor_that_loads_from_a_path_restarts_without_its_creator(store: kv.Client, tmp_path: Path) -> None:
    (path := tmp_path / "data").write_bytes(bytes(200_000))
    actor_class, creator = counter_class(), ray.remote(type("Creator", (), {})).remote()
    counter = get(creator.__ray_call__.remote(lambda _: actor_class.options(lifetime="detached").remote(path=path)))
    assert get(counter.add.remote()) == 1
    kill(creator)
    kill(counter)
    assert get([counter.add.remote(), counter.get_size.remote()]) == [2, 200_000]
    ray.kill(counter)
