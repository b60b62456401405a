"""Runs the user's scenario for `assert_survives_crashes`, once per *run*, each time on a new actor and an empty store.

`ScenarioRunner.run` empties the test's store, tells the monitor actor (monitor.py) where to crash, and starts a driver
process (driver.py) as a new Ray job with its own namespace. It waits for the driver, cleans up after the job, and
returns how the scenario ended.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raft_actors.addons.durable_actors.store import Client, Config, unreserved
from raft_actors.addons.durable_actors.survival.driver import RunOrder, ScenarioEnding
from raft_actors.addons.durable_actors.survival.leftovers import CLEAN_UP_S, clear_job, remove_abandoned_stores
from raft_actors.addons.durable_actors.survival.monitor import CrashMonitor, CrashPoint, RunNotes
from raft_actors.addons.durable_actors.survival.verdict import ScenarioRun
from raft_actors.backends import CRASH_TEST_PREFIX, MONITOR_TIMEOUT_S, monitor_name
from raft_actors.kv.testing.limits import adopted_config
from raft_actors.kv.testing.on_ray import connected_ray, ray_store
from raft_actors.network import ray_internals
from raft_actors.network.actors import (
    head_timeout,
    inherited_environment,
    require_ray,
    result_of,
    runtime_context,
    this_node_id,
)
from raft_actors.network.head import ask_head
from raft_actors.network.names import NAMESPACE
from raft_actors.network.priority import with_priority

POLL_S: Final = 0.2
EXIT_S: Final = 10.0
"""Seconds for a driver to say where its scenario hangs."""
PROGRAM: Final = f"import sys; sys.path[:] = sys.argv[2:]; import {RunOrder.__module__} as d; d.main(sys.argv[1])"


@contextlib.contextmanager
def scenario_runner(config: Config | None) -> Iterator[ScenarioRunner]:
    """Starts a store, a monitor, and Ray if necessary. Removes them after the block."""
    name = CRASH_TEST_PREFIX + os.urandom(6).hex()
    with connected_ray():
        require_ray()
        remove_abandoned_stores()
        here = NodeAffinitySchedulingStrategy(this_node_id(), soft=False)  # other nodes may lack this package
        factory: Any = ray.remote(CrashMonitor)
        options = {"name": monitor_name(name), "namespace": NAMESPACE, "num_cpus": 0, "scheduling_strategy": here}
        options = with_priority(options)
        with head_timeout():
            monitor = ask_head(lambda: factory.options(**options).remote(), once=True)
        try:
            with contextlib.ExitStack() as store_stack:
                yield ScenarioRunner(name, config, store_stack, monitor)
        finally:
            ray.kill(monitor)


class ScenarioRunner:
    """Makes one run at a time."""

    def __init__(self, name: str, config: Config | None, store_stack: contextlib.ExitStack, monitor: Any) -> None:
        self._name, self._config, self._store_stack, self._monitor = name, config or Config(), store_stack, monitor
        self._numbers = itertools.count(1)
        self._start_store()

    def run(
        self, case: bytes, timeout_s: float, start_timeout_s: float, *, is_plain: bool, crash_at: CrashPoint | None
    ) -> ScenarioRun:
        """`case`: the pickled `CrashTestCase`.

        If the run passes new limits to `kv.start`, it is repeated on a store with those. That ends, because a limit
        leaves its default only once. Raises `ConfigError` if the test has set different limits.
        """
        self._empty_store()
        order = RunOrder(
            address=runtime_context().gcs_address,
            namespace=f"{self._name}:{next(self._numbers)}",
            runtime_env=dict(inherited_environment()),
            case=case,
            is_plain=is_plain,
        )
        result_of(self._monitor.begin_run.remote(order.namespace, crash_at), MONITOR_TIMEOUT_S)
        with tempfile.TemporaryDirectory(prefix="raft-actors-") as folder:
            Path(folder, "order").write_bytes(pickle.dumps(order))
            with self._job(folder) as driver:
                has_ended = self._wait(driver, timeout_s, start_timeout_s, is_plain=is_plain)
                notes = self._notes(with_points=True)
            if (config := functools.reduce(adopted_config, notes.configs, self._config)) != self._config:
                self._config = config
                self._start_store()
                return self.run(case, timeout_s, start_timeout_s, is_plain=is_plain, crash_at=crash_at)
            if (file := Path(folder, "ending")).exists():
                return ScenarioRun(pickle.loads(file.read_bytes()), notes)
        trace = f"the scenario's process has exited with code {driver.returncode}"
        return ScenarioRun(ScenarioEnding("raised", trace=trace) if has_ended else ScenarioEnding("hung"), notes)

    def _notes(self, *, with_points: bool = False) -> RunNotes:
        notes: RunNotes = result_of(self._monitor.notes.remote(with_points=with_points), MONITOR_TIMEOUT_S)
        return notes

    # -- the job ------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _job(self, folder: str) -> Iterator[subprocess.Popen[bytes]]:
        driver = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, folder, *sys.path],
            stdin=subprocess.PIPE,
            env=ray_internals.without_runtime_env(os.environ),
            start_new_session=True,
        )
        try:
            yield driver
        finally:
            with contextlib.suppress(subprocess.TimeoutExpired):
                driver.communicate(timeout=EXIT_S)  # closes stdin
            with contextlib.suppress(ProcessLookupError):
                os.killpg(driver.pid, signal.SIGKILL)  # also the scenario's own subprocesses
            driver.wait()
            if (job_id := self._notes().job_id) is not None:
                clear_job(job_id)

    def _wait(
        self, driver: subprocess.Popen[bytes], timeout_s: float, start_timeout_s: float, *, is_plain: bool
    ) -> bool:
        """Returns whether the driver has exited in time.

        The two timeouts are budgets. Time counts against `start_timeout_s` while the actor starts or restarts, and
        after the scenario has ended. All other time counts against `timeout_s`."""
        while timeout_s > 0 and start_timeout_s > 0:
            began_s = time.monotonic()
            with contextlib.suppress(subprocess.TimeoutExpired):
                driver.wait(POLL_S)
                return True
            notes = self._notes()
            # `kv.atomic` or `kv.enqueue` has raised. If that has ended a thread, the scenario may wait for ever.
            if is_plain and notes.needs_decorator:
                break
            if notes.is_starting or notes.has_ended:
                start_timeout_s -= time.monotonic() - began_s
            else:
                timeout_s -= time.monotonic() - began_s
        return False

    # -- the store ----------------------------------------------------------------------------------------------------

    def _start_store(self) -> None:
        self._store_stack.close()
        self._store_stack.enter_context(ray_store(self._name, config=self._config, members=1))
        client = Client(self._name, timeout_s=CLEAN_UP_S, allow_pickle=False)
        self._store = self._store_stack.enter_context(unreserved(client))
        self._when_empty = self._store.quota()

    def _empty_store(self) -> None:
        """Deletes all keys and queues, which is quick. If the last run has left anything else, such as a held lock,
        starts a new store."""
        for initial in {key[0] for key, _ in self._store.scan_iter("")}:  # `delete_prefix` rejects an empty prefix
            self._store.delete_prefix(initial)
        for named in self._store.names():
            if named.kind == "queue":
                self._store.queue(named.name).delete()
        if self._store.names() or self._store.quota() != self._when_empty:
            self._start_store()
