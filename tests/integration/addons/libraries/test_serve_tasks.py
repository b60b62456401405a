"""Tests our adapter for Ray Serve's `@task_consumer` on real Serve. Edge cases are in tests/unit/addons/serve."""

from __future__ import annotations

import asyncio
import functools
import os
import random
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

pytest.importorskip("ray.serve")

from ray import serve
from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
from ray.serve.schema import TaskProcessorConfig, TaskResult
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

from raft_actors import UnknownStore, kv
from raft_actors.serve import Adapter, AlreadyExists, TaskUnprocessable
from tests.integration.libraries.guests import CONFIG, PROGRAM_S
from tests.support.addons import task_errors
from tests.support.cluster.programs import joining_environment
from tests.support.cluster.world import PATIENCE_S, eventually, kill_process, shutting_down
from tests.support.process_threads import end_loop
from tests.support.repository.blocks import INTEGRATIONS_PAGE, blocks

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.filterwarnings("ignore::DeprecationWarning:ray")]

STORE = "tasks"
TTL_S = 5
QUICK = {"health_check_period_s": 0.5, "graceful_shutdown_wait_loop_s": 0.1, "ray_actor_options": {"num_cpus": 0}}


@pytest.fixture(scope="module")
def store(whole_ray: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[kv.Client]:
    with shutting_down(STORE):
        kv.start(STORE, data_dir=str(tmp_path_factory.mktemp(STORE)), config=CONFIG).close()
        with kv.connect(STORE, timeout_s=PATIENCE_S) as client:
            serve.start(proxy_location="Disabled")
            yield client
            serve.shutdown()


@pytest.fixture
def name(store: kv.Client, request: pytest.FixtureRequest) -> Iterator[str]:
    """Names this test's queue and its application."""
    yield request.node.name
    for application in serve.status().applications:
        serve.delete(application)


def config_of(queue_name: str, store: str = STORE, **others: Any) -> TaskProcessorConfig:
    own = {"store": store, "ttl_s": TTL_S, "backoff_s": (0.01, 0.1), "timeout_s": 60}
    return TaskProcessorConfig(queue_name=queue_name, adapter="raft_actors.serve.Adapter", adapter_config=own, **others)


def deploy(consumer: type, config: TaskProcessorConfig, **options: Any) -> tuple[Adapter, Any]:
    deployment = serve.deployment(**QUICK | options)(task_consumer(task_processor_config=config)(consumer))
    handle = serve.run(deployment.bind(), name=config.queue_name, route_prefix=None)
    return instantiate_adapter_from_config(config), handle


def ended(tasks: Adapter, task: TaskResult) -> tuple[str, Any]:
    eventually(lambda: tasks.get_task_status_sync(task.id).status != "PENDING")
    task = tasks.get_task_status_sync(task.id)
    return task.status, task.result


def worker() -> type:
    """Returns a local consumer class, which is pickled by value."""

    class Worker:
        def __init__(self) -> None:
            self.store = kv.connect(STORE, timeout_s=60)
            self.loop = asyncio.get_running_loop()
            self.factor = None
            self.calls = Counter[str]()

        async def reconfigure(self, user_config: dict[str, int]) -> None:
            await asyncio.sleep(0.5)  # a model is loaded
            self.factor = user_config["factor"]

        def calls_of(self, name: str) -> int:
            return self.calls[name]

        def __del__(self) -> None:
            self.store.submit_put(f"destructed/{os.getpid()}", self.calls["ended"]).result()

        @task_handler
        def scale(self, number: int, offset: int = 0) -> int:
            return self.factor * number + offset

        @task_handler(name="on the loop")
        async def is_on_the_loop(self) -> bool:
            return asyncio.get_running_loop() is self.loop

        @task_handler
        def fail(self, reason: str) -> None:
            self.calls["fail"] += 1
            raise ValueError(reason)

        @task_handler
        def die(self) -> None:
            self.store.counter("deaths").add()
            os.kill(os.getpid(), signal.SIGKILL)

        @task_handler
        def wait(self, key: str) -> int:
            self.store.append(f"begun/{key}", [os.getpid()])
            self.store.wait_for(key)
            self.calls["ended"] += 1
            return os.getpid()

        @task_handler
        async def wait_async(self, key: str) -> int:
            await self.store.aio.append(f"begun/{key}", [os.getpid()])
            await self.store.aio.wait_for(key)
            self.calls["ended"] += 1
            return os.getpid()

        @task_handler
        async def square(self, number: int) -> int:
            await self.store.aio.put(f"pids/{os.getpid()}", os.getpid())
            await asyncio.sleep(0.2)
            return number * number

    return Worker


def test_tasks_run_after_reconfigure_and_the_async_ones_on_the_replicas_loop(name: str) -> None:
    config = config_of(name, max_retries=0)
    early = instantiate_adapter_from_config(config).enqueue_task_sync("scale", args=[2], kwargs={"offset": 1})
    assert (early.status, early.result) == ("PENDING", None)
    tasks, _ = deploy(worker(), config, user_config={"factor": 10}, max_ongoing_requests=3)
    assert ended(tasks, early) == ("SUCCESS", 21)

    in_a_task = ray.remote(lambda: instantiate_adapter_from_config(config).enqueue_task_sync("on the loop"))
    assert ended(tasks, ray.get(in_a_task.remote())) == ("SUCCESS", True)

    report = {"concurrency": 3, "running": 0, "SUCCESS": 2}
    eventually(lambda: list(tasks.get_metrics_sync()["consumers"].values()) == [report])
    [replica] = tasks.get_metrics_sync()["consumers"]
    assert tasks.health_check_sync() == [{replica: {"ok": "pong"}}]

    async def twins() -> None:
        task = await tasks.enqueue_task_async("scale", [1], countdown=60)
        assert await tasks.cancel_task_async(task.id)
        assert await tasks.get_task_status_async(task.id) == task.model_copy(update={"status": "REVOKED"})
        assert (await tasks.get_metrics_async())["delayed"] == 0
        assert await tasks.health_check_async() == tasks.health_check_sync()

    asyncio.run(twins())


def test_both_dead_letter_queues_have_consumers(name: str, store: kv.Client) -> None:
    class Letters:
        @task_handler
        def fail(self, task_id: str, message: str, args: str, kwargs: str, traceback: str) -> None:
            kv.connect(STORE).put(f"letters/{task_id}", [message, args, kwargs, traceback])

        @task_handler
        def die(self, *letter: str) -> None:
            self.fail(*letter)

        @task_handler
        def unknown(self, name: str, task_id: str, args: str, message: str, kwargs: str) -> None:
            kv.connect(STORE).put(f"letters/{task_id}", [name, args, kwargs])

    deploy(Letters, config_of("letters"))
    config = config_of(name, max_retries=1, failed_task_queue_name="letters", unprocessable_task_queue_name="letters")
    tasks, handle = deploy(worker(), config)

    status, failure = ended(tasks, task := tasks.enqueue_task_sync("fail", ["no luck"]))
    assert (status, repr(failure), handle.calls_of.remote("fail").result()) == ("FAILURE", "ValueError('no luck')", 2)
    *letter, traceback = store.wait_for(f"letters/{task.id}")
    assert letter == ["ValueError: no luck", "['no luck']", "{}"]
    assert "in fail" in traceback

    task = tasks.enqueue_task_sync("unknown", [1])
    assert type(ended(tasks, task)[1]) is TaskUnprocessable
    assert store.wait_for(f"letters/{task.id}") == ["unknown", "[1]", "{}"]

    task = tasks.enqueue_task_sync("die")
    assert task_errors.TASK_INTERRUPTED.matches(ended(tasks, task)[1])
    assert "TaskFailed: the task failed because its replica was lost" in store.wait_for(f"letters/{task.id}")[0]
    assert store.get("deaths") == 2


def test_a_waiting_and_a_running_task_are_cancelled(name: str, store: kv.Client) -> None:
    tasks, handle = deploy(worker(), config_of(name), max_ongoing_requests=1)
    running, waiting = tasks.enqueue_task_sync("wait_async", [name]), tasks.enqueue_task_sync("fail", ["begun"])
    store.wait_for(f"begun/{name}")
    assert tasks.cancel_task_sync(waiting.id)
    assert tasks.cancel_task_sync(running.id)
    assert ended(tasks, tasks.enqueue_task_sync("square", [3])) == ("SUCCESS", 9)
    assert ended(tasks, running) == ended(tasks, waiting) == ("REVOKED", None)
    assert handle.calls_of.remote("fail").result() == 0


def test_an_id_belongs_to_its_queue_and_a_cancelled_task_frees_its_arguments(name: str, store: kv.Client) -> None:
    tasks, _ = deploy(worker(), config_of(name))
    assert ended(tasks, tasks.enqueue_task_sync("square", [3], task_id="a")) == ("SUCCESS", 9)
    with pytest.raises(AlreadyExists, match="SUCCESS"):
        tasks.enqueue_task_sync("square", [4], task_id="a")
    other = instantiate_adapter_from_config(config_of("other"))
    assert other.enqueue_task_sync("square", [4], task_id="a").status == "PENDING"

    delayed = [tasks.enqueue_task_sync("square", [bytes(100_000)], countdown=3600) for _ in range(19)]
    before_bytes = store.quota().state_bytes
    assert all(tasks.cancel_task_sync(task.id) for task in delayed)
    assert before_bytes - store.quota().state_bytes > 1_900_000


def test_the_arguments_of_many_tasks_may_come_from_the_adapter_itself(name: str) -> None:
    tasks = instantiate_adapter_from_config(config_of(name))
    enqueued = tasks.enqueue_many("id", ([tasks.get_metrics_sync()["waiting"]] for _ in range(2)))
    assert [task.status for task in enqueued] == ["PENDING", "PENDING"]


def test_async_methods_work_behind_a_plain_decorator(name: str) -> None:
    def plain(method: Any) -> Any:
        @functools.wraps(method)
        def wrapper(self: object) -> Any:
            return method(self)

        return wrapper

    class Decorated:
        def __init__(self) -> None:
            self.loop, self.is_checked = asyncio.get_running_loop(), False

        @plain
        async def check_health(self) -> None:
            self.is_checked = True

        @task_handler
        @plain
        async def below(self) -> bool:
            return self.is_checked and asyncio.get_running_loop() is self.loop

        @plain
        @task_handler
        async def above(self) -> bool:
            return await self.below()

    tasks, _ = deploy(Decorated, config_of(name))
    assert [ended(tasks, tasks.enqueue_task_sync(each)) for each in ("below", "above")] == [("SUCCESS", True)] * 2


def test_a_time_limit_cancels_a_coroutine_and_replaces_the_replica_of_a_hung_thread(name: str) -> None:
    class Hanging:
        @task_handler
        def pid(self) -> int:
            return os.getpid()

        @task_handler
        def hang(self) -> None:
            threading.Event().wait()

        @task_handler
        async def hang_async(self) -> None:
            await asyncio.Event().wait()

    config = config_of(name, max_retries=0)
    config.adapter_config["time_limit"] = 0.5
    tasks, _ = deploy(Hanging, config, max_ongoing_requests=1, graceful_shutdown_timeout_s=3600)
    pids = []
    for handler in ("hang_async", "hang", None):
        pids.append(ended(tasks, tasks.enqueue_task_sync("pid", time_limit=60))[1])
        if handler:
            assert task_errors.TIME_LIMIT_EXCEEDED.matches(ended(tasks, tasks.enqueue_task_sync(handler))[1])
    assert pids[0] == pids[1] != pids[2]
    eventually(lambda: not psutil.pid_exists(pids[0]))


def test_a_stopped_replica_ends_its_tasks_and_leaves_the_others_to_the_next(name: str, store: kv.Client) -> None:
    config = config_of(name, max_retries=0)
    tasks, _ = deploy(worker(), config, max_ongoing_requests=2, graceful_shutdown_timeout_s=PATIENCE_S)
    enqueued = [tasks.enqueue_task_sync(handler, [name]) for handler in ("wait", "wait_async") * 2]
    first_pid, _ = store.wait_for(f"begun/{name}", lambda pids: len(pids or ()) == 2)
    serve.delete(name, _blocking=False)
    eventually(lambda: tasks.health_check_sync() == [])
    store.put(name, True)
    assert store.wait_for(f"destructed/{first_pid}") == 2
    eventually(lambda: name not in serve.status().applications)
    deploy(worker(), config)
    ends = [ended(tasks, task) for task in enqueued]
    assert [(status, pid == first_pid) for status, pid in ends] == [("SUCCESS", True)] * 2 + [("SUCCESS", False)] * 2


def test_a_replica_whose_consumer_has_died_is_replaced(name: str, store: kv.Client) -> None:
    class Breakable:
        def break_consumer(self) -> int:
            kv.types.AsyncQueue.claim_many = None
            return os.getpid()

        @task_handler
        def pid(self) -> int:
            return os.getpid()

    tasks, handle = deploy(Breakable, config_of(name), max_ongoing_requests=1)
    eventually(lambda: store.queue(f"serve/{name}").state().consumers == 1)
    broken_pid = handle.break_consumer.remote().result()
    assert ended(tasks, tasks.enqueue_task_sync("pid")) == ("SUCCESS", broken_pid)
    assert ended(tasks, tasks.enqueue_task_sync("pid"))[1] != broken_pid


def test_replicas_follow_the_queue_from_zero_and_back(name: str, store: kv.Client) -> None:
    def replicas() -> dict[str, int]:
        return serve.status().applications[name].deployments["Worker"].replica_states

    arguments = {"store": STORE, "queue_name": name, "poll_interval_s": 0.1}
    scaling = AutoscalingConfig(
        min_replicas=0,
        max_replicas=3,
        target_ongoing_requests=2,
        upscale_delay_s=0,
        downscale_delay_s=0.5,
        policy=AutoscalingPolicy(policy_function="raft_actors.serve.QueueLengthPolicy", policy_kwargs=arguments),
    )
    tasks, _ = deploy(worker(), config_of(name, max_retries=0), max_ongoing_requests=2, autoscaling_config=scaling)
    assert replicas() == {}
    enqueued = [tasks.enqueue_task_sync("wait_async", [name]) for _ in range(4)]
    assert len(set(store.wait_for(f"begun/{name}", lambda pids: len(pids or ()) == 4))) == 2
    eventually(lambda: replicas() == {"RUNNING": 2})
    store.put(name, True)
    assert [ended(tasks, task)[0] for task in enqueued] == ["SUCCESS"] * 4
    eventually(lambda: replicas() == {})


def test_no_task_is_lost_while_replicas_and_the_stores_leader_are_killed(name: str, store: kv.Client) -> None:
    def enqueue_until_both_replicas_work() -> list[int]:
        store.delete_prefix("pids/")
        while True:
            enqueued.extend(tasks.enqueue_task_sync("square", [len(enqueued)]) for _ in range(40))
            eventually(lambda: tasks.get_metrics_sync()["waiting"] < 100)
            if len(pids := set(store.scan("pids/").values()) - killed) == 2:
                return sorted(pids)

    tasks, _ = deploy(worker(), config_of(name, max_retries=10), num_replicas=2, max_ongoing_requests=8)
    enqueued: list[TaskResult] = []
    killed: set[int] = set()
    for turn in range(4):
        killed.add(pid := random.Random(turn).choice(enqueue_until_both_replicas_work()))
        kill_process(pid)
        if turn == 1:
            status = kv.status(STORE)
            kill_process(status.members[status.leader].pid)
    queue = store.queue(f"serve/{name}")
    queue.join(timeout_s=PATIENCE_S)
    results = [tasks.get_task_status_sync(task.id).result for task in enqueued]
    assert results == [number**2 for number in range(len(enqueued))]
    assert queue.state().dead == 0
    assert any(store.get(f"serve/records/{name}/{task.id}")["runs"] > 1 for task in enqueued), "no kill has hit a task"


def test_tasks_wait_for_a_store_that_starts_late_and_outlast_its_restart(name: str, tmp_path: Path) -> None:
    class Slow:
        @task_handler
        async def outlast(self, seconds: float) -> float:
            (tmp_path / "begun").touch()
            while not (tmp_path / "down").exists():
                await asyncio.sleep(0.05)
            await asyncio.sleep(seconds)
            (tmp_path / "ended").touch()
            return seconds

    def start() -> None:
        kv.start("late", members=1, data_dir=str(tmp_path / "late"), config=CONFIG).close()

    tasks, _ = deploy(Slow, config_of(name, store="late", max_retries=0))
    with pytest.raises(UnknownStore):
        tasks.enqueue_task_sync("outlast", [0])
    with shutting_down("late"):
        start()
        task = tasks.enqueue_task_sync("outlast", [TTL_S + 1])
        eventually((tmp_path / "begun").exists)
        kv.shutdown("late")
        (tmp_path / "down").touch()
        eventually((tmp_path / "ended").exists)
        start()
        assert ended(tasks, task) == ("SUCCESS", TTL_S + 1)
        assert ended(tasks, tasks.enqueue_task_sync("outlast", [0])) == ("SUCCESS", 0)


def test_serves_local_testing_mode_runs_tasks_on_a_store_in_memory(kv_store: kv.Client) -> None:
    @serve.deployment
    @task_consumer(task_processor_config=(config := config_of("local")))
    class Echo:
        @task_handler
        async def echo(self, value: int) -> int:
            return value

        def stop(self) -> None:
            self.__del__()

        async def loop(self) -> asyncio.AbstractEventLoop:
            return asyncio.get_running_loop()

    handle = serve.run(Echo.bind(), _local_testing_mode=True)
    tasks = instantiate_adapter_from_config(config)
    assert ended(tasks, tasks.enqueue_task_sync("echo", [1])) == ("SUCCESS", 1)
    handle.stop.remote().result()
    assert tasks.health_check_sync() == []
    end_loop(handle.loop.remote().result())  # Serve never ends a local replica's thread


def test_the_guides_page_prints_what_it_shows(whole_ray: None, tmp_path: Path) -> None:
    program = tmp_path / "page.py"
    program.write_text(f"import ray\nray.init(log_to_driver=False)\n{blocks(INTEGRATIONS_PAGE, 'py')}")
    with shutting_down("tutorial"):
        done = subprocess.run(
            [sys.executable, program],
            env=joining_environment(),
            capture_output=True,
            text=True,
            timeout=PROGRAM_S,
            check=False,
        )
    printed = [line for line in done.stdout.splitlines() if "(raylet)" not in line]
    assert printed == blocks(INTEGRATIONS_PAGE, "output").splitlines(), done.stderr
