"""Tests that a durable actor survives SIGKILL without any option of Ray, and what it does if crashes repeat.

The classes are local, so that Ray pickles them by value, like those of a user's script.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray
from ray.exceptions import RayActorError

from raft_actors import UnknownStore, kv
from raft_actors.addons.durable_actors.process import kept_arguments
from raft_actors.addons.durable_actors.start import crashes
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = pytest.mark.cluster

STORE = "restarts"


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


def threaded_class(**settings: Any) -> Any:
    @kv.durable(STORE, **settings)
    class Threaded:
        def __init__(self) -> None:
            self.items: list[str] = []
            self.thread = threading.Thread(target=time.sleep, args=[3600], name="own", daemon=True)
            self.thread.start()

        def add(self, *items: str) -> tuple[list[str], int]:
            self.items += items
            return self.items, sum(thread.name == "own" for thread in threading.enumerate())

    return ray.remote(Threaded)


@contextlib.contextmanager
def full(store: kv.Client) -> Iterator[None]:
    store.set_quota(1)
    try:
        yield
    finally:
        store.set_quota(2**30)


@pytest.mark.slow
def test_an_actor_without_options_and_with_large_arguments_survives_a_poison_call(
    store: kv.Client, tmp_path: Path
) -> None:
    created = counter_class().remote(bytes(200_000), ray.put(bytes(20)), nested=[ray.put(bytes(3))])
    [counter] = get(ray.put([created]))
    del created
    assert get(counter.add.remote()) == 1
    time.sleep(kept_arguments.POLL_S)  # Ray frees an object only after a while, and no call shows when
    poison, behind = counter.die.remote(tmp_path / "runs"), [counter.add.remote() for _ in range(3)]
    with pytest.raises(kv.errors.DurableActorError, match=r"died 3 times.*remove the cause.*make a new call"):
        get(poison)
    assert (sorted(get(behind)), (tmp_path / "runs").read_text()) == ([2, 3, 4], "xxx")
    (tmp_path / "fixed").touch()
    assert get([counter.die.remote(tmp_path / "runs"), counter.get_size.remote()]) == [104, 200_023]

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


@pytest.mark.long
def test_the_users_own_options_win(store: kv.Client) -> None:
    counter = counter_class().options(max_restarts=0, max_task_retries=-1).remote()
    assert get(counter.fail_until.remote(2)) == 2
    kill(counter)
    with pytest.raises(RayActorError):
        get(counter.add.remote())


@pytest.mark.long
def test_a_detached_actor_with_a_large_argument_warns(store: kv.Client, caplog: pytest.LogCaptureFixture) -> None:
    unplaced = counter_class().options(lifetime="detached", name="large", get_if_exists=True, resources={"none": 1})
    ray.kill(unplaced.remote(bytes(200_000)))
    assert caplog.text.count("pass a path or a key instead") == 1


@pytest.mark.slow
def test_a_detached_actor_that_loads_from_a_path_restarts_without_its_creator(store: kv.Client, tmp_path: Path) -> None:
    (path := tmp_path / "data").write_bytes(bytes(200_000))
    actor_class, creator = counter_class(), ray.remote(type("Creator", (), {})).remote()
    counter = get(creator.__ray_call__.remote(lambda _: actor_class.options(lifetime="detached").remote(path=path)))
    assert get(counter.add.remote()) == 1
    kill(creator)
    kill(counter)
    assert get([counter.add.remote(), counter.get_size.remote()]) == [2, 200_000]
    ray.kill(counter)


@pytest.mark.long
def test_a_rejected_commit_restarts_an_actor_with_a_thread_after_the_error(store: kv.Client) -> None:
    actor = threaded_class().remote()
    assert get(actor.add.remote("a")) == (["a"], 1)
    pid = pid_of(actor)
    with full(store):
        rejected, behind = actor.add.remote("b"), actor.add.remote()
        with pytest.raises(kv.StoreFull):
            get(rejected)
        assert get(behind) == (["a"], 1)
    assert pid_of(actor) != pid


@pytest.mark.slow
def test_an_actor_that_has_used_up_its_restarts_says_why_it_has_ended(store: kv.Client) -> None:
    actor_class = threaded_class(key="ended")
    actor = actor_class.options(max_restarts=1).remote()
    kill(actor)
    get(actor.add.remote("a"))
    with full(store), pytest.raises(kv.StoreFull):
        get(actor.add.remote("b"))
    with pytest.raises(kv.errors.DurableActorError, match="create it again without max_restarts"):
        get(actor.add.remote("b"))
    ray.kill(actor)
    assert get(actor_class.remote().add.remote("b")) == (["a", "b"], 1)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["constructor", "call"])
def test_other_crash_loops_slow_down(store: kv.Client, tmp_path: Path, place: str) -> None:
    def die_five_times(here: str) -> None:
        if here == place and len(list(tmp_path.iterdir())) < 5:
            (tmp_path / str(os.getpid())).touch()
            os.kill(os.getpid(), signal.SIGKILL)

    @kv.durable(STORE)
    class Looping:
        def __init__(self) -> None:
            die_five_times("constructor")

        async def read_log(self) -> str:
            die_five_times("call")
            context = ray.get_runtime_context()
            logs = Path(context.get_temp_dir(), context.get_session_name(), "logs")
            return "".join(file.read_text() for file in logs.glob(f"worker-{context.get_worker_id()}*"))

    actor: Any = ray.remote(Looping).remote()
    assert "Looping is in a crash loop, so this restart waits 1 s" in get(actor.read_log.remote())


@pytest.mark.slow
@pytest.mark.parametrize(("way", "deaths"), [("static", 3), ("function", 3), ("async", 10)])
def test_every_poison_call_ends_with_an_error(store: kv.Client, tmp_path: Path, way: str, deaths: int) -> None:
    def die(_: object = None) -> None:
        (tmp_path / str(os.getpid())).touch()
        os.kill(os.getpid(), signal.SIGKILL)

    def key_without_pauses() -> str:
        setattr(crashes, "PAUSE_S_MAX", 0.01)  # noqa: B010
        return f"poison-{way}"

    @kv.durable(STORE, key=key_without_pauses)
    class Poison:
        static = staticmethod(die)

        if way == "async":

            async def run(self) -> None:
                die()

    actor: Any = ray.remote(Poison).remote()
    pid_of(actor)
    method = {"static": "static", "function": "__ray_call__", "async": "run"}[way]
    poison = getattr(actor, method).remote(*[die] * (way == "function"))
    with pytest.raises(kv.errors.DurableActorError, match=f"died {deaths} times"):
        ray.get(poison, timeout=deaths * PATIENCE_S)
    assert len(list(tmp_path.iterdir())) == deaths
    assert pid_of(actor)
    ray.kill(actor)


def test_ray_gets_unlimited_retries_as_minus_one(store: kv.Client) -> None:
    """Ray prints the number at each crash, and "infinite" for -1."""
    counter = counter_class().options(resources={"none": 1}).remote()
    methods = counter.add, counter.__ray_call__, counter.__kv_committed__, counter.add.options(max_task_retries=5)
    with mock.patch.object(type(counter), "_actor_method_call") as submit:
        for method in methods:
            method.remote(1)
    assert [each.kwargs["max_task_retries"] for each in submit.call_args_list] == [-1, -1, -1, 5]
    ray.kill(counter)


@pytest.mark.slow
def test_an_actor_that_restarts_without_the_store_comes_up_with_it(group_name: str, data_dir: str) -> None:
    @kv.durable(group_name, key="ticker")
    class Ticker:
        def __init__(self) -> None:
            self.pid = 0
            asyncio.get_running_loop().create_task(self.tick())

        async def tick(self) -> None:
            self.pid = os.getpid()

    ticker: Any = ray.remote(Ticker).remote()
    with pytest.raises(UnknownStore, match=re.escape(f"kv.start({group_name!r})")):
        get(ticker.tick.remote())
    options: dict[str, Any] = {"members": 1, "data_dir": data_dir, "config": kv.Config(raft=FAST)}
    kv.start(group_name, **options)
    get(ticker.tick.remote())
    first_pid = pid_of(ticker)
    kv.shutdown(group_name)
    os.kill(first_pid, signal.SIGKILL)
    pid = pid_of(ticker)
    assert pid != first_pid
    store = kv.start(group_name, **options)
    eventually(lambda: kv.read_durable(store, "ticker") == {"pid": pid})


def test_rays_subclass_is_an_ordinary_object_in_a_driver_and_in_another_actor(store: kv.Client) -> None:
    cls = counter_class().__ray_metadata__.modified_class

    def use(_: object) -> list[int]:
        first, second = cls(), cls()
        return [first.add(), second.add(), first.add()]

    other = ray.remote(type("Other", (), {})).remote()
    assert use(None) == get(other.__ray_call__.remote(use)) == [1, 1, 2]
    eventually(lambda: not kv.list_durable(store, ".unnamed/object-"))


# -- write-behind -----------------------------------------------------------------------------------------------------

SLOW = pytest.mark.slow


def write_behind_actor(kind: str, key: str, farewell: Path | None = None) -> Any:
    """The actor's timer never fires during a test."""

    @kv.durable(STORE, key=key, write_behind_s=3600)
    class Words:
        def __init__(self) -> None:
            self.words: list[str] = []

        def add(self, word: str) -> list[str]:
            self.words.append(word)
            return self.words

        def leave(self) -> None:
            ray.actor.exit_actor()

        def __ray_shutdown__(self) -> None:
            self.words.clear()
            if farewell is not None:
                farewell.touch()

    class AsyncWords(Words):
        async def idle(self) -> None:
            """Makes Ray use an event loop."""

    remote: Any = ray.remote(num_cpus=0, max_concurrency=1 if kind == "sync" else 4)
    return remote(AsyncWords if kind == "async" else Words).remote()


@pytest.mark.parametrize("kind", ["sync", pytest.param("threaded", marks=SLOW), "async"])
def test_a_block_raises_after_a_kill_and_a_dropped_handle_commits(store: kv.Client, kind: str, tmp_path: Path) -> None:
    actor = write_behind_actor(kind, kind, tmp_path / "farewell")

    async def add_safely(actor: Any) -> None:
        async with kv.committed(actor):
            await actor.add.remote("safe")

    def add_across_a_kill(actor: Any) -> None:
        get(actor.add.remote("lost"))
        os.kill(pid, signal.SIGKILL)
        assert get(actor.add.remote("retried")) == ["safe", "retried"]

    pid = pid_of(actor)
    asyncio.run(add_safely(actor))
    with pytest.raises(kv.ChangesLost, match="has restarted"), kv.committed(actor):
        add_across_a_kill(actor)
    assert kv.read_durable(store, kind) == {"words": ["safe"]}
    del actor
    gc.collect()  # the traceback refers to the handle
    eventually((tmp_path / "farewell").exists)
    assert kv.read_durable(store, kind) == {"words": ["safe", "retried"]}


@SLOW
@pytest.mark.parametrize("kind", ["sync", "threaded", "async"])
@pytest.mark.parametrize("method", ["leave", "__ray_terminate__"])
def test_exit_actor_commits_the_answered_calls(store: kv.Client, kind: str, method: str) -> None:
    actor = write_behind_actor(kind, kind + method)

    def add_and_exit() -> None:
        get(actor.add.remote("a"))
        with contextlib.suppress(RayActorError):
            get(getattr(actor, method).remote())

    with pytest.raises(kv.ChangesLost, match="has died"), kv.committed(actor):
        add_and_exit()
    eventually(lambda: kv.read_durable(store, kind + method) == {"words": ["a"]})


DRIVER = """
import atexit, sys, threading, time
atexit.register(time.sleep, 0.2)  # older than Ray's handler, so the threads run on after the shutdown
import ray
from raft_actors import kv
from raft_actors.addons.durable_actors.process import kept_arguments
from raft_actors.network.actors import find_actor, head_timeout

kept_arguments.POLL_S = 0.001
ray.init(address=sys.argv[1], log_to_driver=False)
cls = ray.remote(resources={"none": 1})(kv.durable(type("Unplaced", (), {"__init__": lambda self, other: None})))
actor = cls.remote(cls.remote(None))
has_begun = threading.Event()

def slow_get_actor(*args, **kwargs):
    has_begun.set()
    time.sleep(1)
    print("connected:", ray.is_initialized(), flush=True)

class Reference:
    def __del__(self):
        print("connected:", ray.is_initialized(), flush=True)

if sys.argv[2] == "exit":
    kept_arguments._KEPT[actor._actor_id.hex()].references.append(Reference())
else:
    ray.get_actor = slow_get_actor
    threading.Thread(target=head_timeout(60)(find_actor), args=["any"], daemon=True).start()
    has_begun.wait()
    ray.shutdown()
"""


@pytest.mark.slow
@pytest.mark.usefixtures("ray_cluster")
@pytest.mark.parametrize("end", ["exit", "shutdown"])
def test_no_thread_uses_ray_during_a_drivers_shutdown(end: str) -> None:
    command = [sys.executable, "-c", DRIVER, ray.get_runtime_context().gcs_address, end]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=3 * PATIENCE_S, check=False)
    assert ended.returncode == 0, ended.stderr
    assert set(re.findall("connected: (.*)", ended.stdout)) == {"True"}
