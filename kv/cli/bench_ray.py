"""Runs an experiment of `raft-kv bench` on Ray: starts a store for it, and removes that store afterwards."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path

from raft_actors import kv
from raft_actors.client.operation_rows import Records
from raft_actors.client.remote_recorder import find_recorder
from raft_actors.cluster.phases import RUN_RECORDED
from raft_actors.common.system import require_supported_system
from raft_actors.kv.cli.bench_faults import POLL_S, Backend, Chaos, Experiment, Recorded, Setup, Sweep, conduct
from raft_actors.kv.cli.bench_results import require_analysis, show_results, step
from raft_actors.kv.cli.demo_kills import DEATH_REPORT
from raft_actors.kv.cli.demo_setup import (
    connect_injector,
    ended_afterwards,
    fresh_directory,
    fresh_name,
    ray_running,
    start_store,
)
from raft_actors.kv.cli.demo_steps import STALL_S, results_of
from raft_actors.kv.cli.options import Common, say
from raft_actors.kv.cli.progress import unlogged
from raft_actors.network.actors import find_actor
from raft_actors.network.local_ray_internals import reports_hidden
from raft_actors.network.names import recorder_name
from raft_actors.recording.schema import COMMAND


class RayBackend(Backend):
    """A store on Ray, and the machine's clock."""

    now_s = staticmethod(time.monotonic)
    step = staticmethod(step)
    say = staticmethod(say)

    def __init__(self, name: str, timeout_s: float) -> None:
        self.inject = connect_injector(name)
        self._name, self._timeout_s = name, timeout_s

    def connect(self, label: str | None, timeout_s: float) -> kv.Client:
        return kv.connect(self._name, label=label, timeout_s=timeout_s, connect_timeout_s=STALL_S)

    def status(self) -> kv.types.Status:
        return kv.status(self._name)

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    @contextmanager
    def in_background(self, waits: Iterator[float]) -> Iterator[Callable[[], None]]:
        def run() -> None:
            for wait_s in waits:
                time.sleep(wait_s)

        with ThreadPoolExecutor(1, thread_name_prefix="bench-load") as thread:
            running = thread.submit(run)
            yield lambda: running.result() if running.done() else None
        running.result()

    def completes(self, experiment: Callable[[], None]) -> bool:
        try:
            experiment()
        except KeyboardInterrupt:
            say("Interrupted. The results so far follow when the open operations have ended. Ctrl-C again skips them.")
            time.sleep(self._timeout_s + POLL_S)  # closing the client would turn its open operations into failures
            return False
        return True


def run_on_ray(common: Common, setup: Setup, experiment: Experiment) -> int:
    """Runs the experiment, and ends as `show_results` does. Raises a `ClickException` that names a failed step."""
    require_supported_system()
    require_analysis()
    with redirect_stdout(sys.stderr), ray_for(setup, experiment) as data_dir:  # Ray prints its warnings to stdout
        recorded = record_on_ray(setup, experiment, data_dir)
    return show_results(common, experiment, recorded)


@contextmanager
def ray_for(setup: Setup, experiment: Experiment) -> Iterator[str]:
    """Provides Ray for one store or several. Yields the directory for their data."""
    with unlogged(RUN_RECORDED), ExitStack() as stack:
        with step("starting Ray" if setup.address is None else "connecting to Ray"):
            data_dir = setup.data_dir or str(fresh_directory("bench"))
            if setup.data_dir is None:
                stack.callback(shutil.rmtree, data_dir, ignore_errors=True)
            if not isinstance(experiment, Sweep):  # Ray would explain each killed process in a long paragraph
                stack.enter_context(reports_hidden(lambda report: DEATH_REPORT.search(report) is not None))
            stack.enter_context(ray_running(setup.address))
        yield data_dir
        with step("cleaning up"):
            stack.close()


def record_on_ray(setup: Setup, experiment: Experiment, data_dir: str, destination: Path | None = None) -> Recorded:
    """Runs the experiment on a new store, and removes that store. Then moves the run to `destination`, if given."""
    name = fresh_name("bench")
    with ended_afterwards(name):
        with step("starting the store", shows_progress=True):
            path = _start_store(name, setup, data_dir)
            load = "a writer and a reader" if isinstance(experiment, Chaos) else setup.workload
            say(f"The load is {'a replay' if setup.replayed else load}. The run is recorded in {destination or path}")
        with step("starting the fault injector"):
            backend = RayBackend(name, setup.timeout_s)
        recorded = conduct(experiment, setup, backend, path)
        with step("cleaning up"):
            backend.inject.close()
            kv.shutdown(name, delete_data=True)
            return recorded._replace(path=path.rename(destination)) if destination else recorded


def _start_store(name: str, setup: Setup, data_dir: str) -> Path:
    """Returns the directory of the store's run."""
    start_store(
        name,
        members=setup.members,
        data_dir=data_dir,
        config=kv.Config(raft=setup.raft),
        record_dir=str(Path(setup.record_dir).expanduser().absolute()),
        record_values=True,
        faults=True,
    )
    (path,) = results_of([find_actor(recorder_name(name)).directory.remote()])
    Records(find_recorder(name, enrols=False), None).record_event(COMMAND, line=setup.command)
    return Path(path)
