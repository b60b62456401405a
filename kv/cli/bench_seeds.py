"""Repeats an experiment of `raft-kv bench` for each seed and each number of members.

On Ray, the stores run one after another, because they would disturb each other. Simulations run in this process, on
all cores, or as Ray tasks. Wherever a simulated seed runs, it records into a temporary directory, and returns the
files of its run. So the runs of Ray's tasks reach this machine, and an interrupted seed leaves nothing in
--record-dir.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing, contextmanager, redirect_stdout, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import click
import ray
from ray.exceptions import RayError, RayTaskError

from raft_actors.analysis.wording import counted
from raft_actors.cluster.nodes import supply_nodes
from raft_actors.cluster.recording.record_dir import make_run_directory, warn_of_foreign_owner
from raft_actors.cluster.shipping.packages import with_packages
from raft_actors.common.failures import last_line
from raft_actors.common.system import cpu_count, require_supported_system
from raft_actors.kv.cli.bench_faults import Experiment, Recorded, Setup
from raft_actors.kv.cli.bench_ray import ray_for, record_on_ray
from raft_actors.kv.cli.bench_results import SeedResults, analyse_seed, require_analysis, show_results, show_seeds, step
from raft_actors.kv.cli.bench_simulated import simulate_experiment
from raft_actors.kv.cli.demo_setup import fresh_name, ray_running
from raft_actors.kv.cli.options import Common, say
from raft_actors.kv.cli.progress import showing_progress
from raft_actors.network.actors import cancel_unfinished, head_timeout
from raft_actors.network.head import ask_head
from raft_actors.recording.files import replacing

SCRATCH_PREFIX: Final = "raft-kv-seeds-"
CANCEL_S: Final = 10.0
"""Seconds that cancelled tasks get to delete their files. The end of the job would kill them."""
YOUNG_OBJECTS_MAX: Final = 50_000
"""The garbage collector's first threshold. With Python's own, it often scans objects that are about to be freed."""


class _Seed(NamedTuple):
    """The work of one process or task."""

    number: int
    experiment: Experiment
    setup: Setup
    is_alone: bool
    """The run of a lone seed gets its whole report afterwards, and so needs no analysis here."""


class _FinishedSeed(NamedTuple):
    number: int
    """The index of its setup."""
    files: dict[str, bytes]
    """Those of its run, by name."""
    ineffective: str | None
    results: SeedResults | None


@contextmanager
def _collecting_rarely() -> Iterator[None]:
    before = gc.get_threshold()
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    try:
        yield
    finally:
        gc.set_threshold(*before)


def run_seeds(common: Common, setups: Sequence[Setup], experiment: Experiment, command: str, *, simulate: bool) -> int:
    """Runs the experiment with each setup, and ends as `show_results` does. `command` repeats all of that. Ctrl-C or a
    run's failure stops the other runs, and the results are then those of the runs that have ended."""
    require_analysis()
    folder, finished, count = _new_folder(setups[0].record_dir), list[_FinishedSeed](), len(setups)
    has_sizes = len({each.members for each in setups}) > 1

    def directory_of(setup: Setup) -> Path:
        return folder if count == 1 else folder / f"{f'members-{setup.members}-' if has_sizes else ''}seed-{setup.seed}"

    def simulate_all() -> None:
        seeds = [_Seed(number, experiment, each, count == 1) for number, each in enumerate(setups)]
        with _collecting_rarely(), showing_progress() as show, closing(_simulate_all(seeds, show)) as ending:
            for each in ending:
                _write_run(directory_of(setups[each.number]), each.files)
                finished.append(each._replace(files={}))
                show(f"simulating: {len(finished)} of {counted(count, 'run')} done")

    def run_all_on_ray() -> None:
        require_supported_system()
        with ray_for(setups[0], experiment) as data_dir:
            for number, setup in enumerate(setups):
                say(f"Run {number + 1} of {count}: {counted(setup.members, 'member')}, seed {setup.seed}.")
                recorded = record_on_ray(
                    replace(setup, record_dir=str(folder)), experiment, data_dir, directory_of(setup)
                )
                with step("analysing the recorded run"):
                    results = analyse_seed(experiment, recorded, setup)
                finished.append(_FinishedSeed(number, {}, recorded.ineffective, results))
                if not recorded.is_complete:
                    return

    def show_finished() -> int:
        if not finished:
            return 1
        if count == 1:
            return show_results(common, experiment, Recorded(folder, True, finished[0].ineffective))
        results = [each.results for each in finished if each.results is not None]
        return show_seeds(common, experiment, results, setups, command, folder, directory_of)

    try:
        with redirect_stdout(sys.stderr):
            (simulate_all if simulate else run_all_on_ray)()
    except KeyboardInterrupt:
        say(f"Interrupted after {len(finished)} of {counted(count, 'run')}.")
    except Exception:
        with suppress(click.ClickException):  # the run's failure is the one to report
            show_finished()
        raise
    finally:
        if not any(folder.iterdir()):
            folder.rmdir()
    with _collecting_rarely():
        return show_finished()


def _new_folder(record_dir: str) -> Path:
    """Creates the folder before the first seed runs, so that a wrong --record-dir shows at once."""
    with _writing_in(record_dir):
        folder = make_run_directory(str(Path(record_dir).expanduser().absolute()), fresh_name("bench"))
    warn_of_foreign_owner(str(folder.parent))
    return folder


def _write_run(directory: Path, files: dict[str, bytes]) -> None:
    with _writing_in(directory):
        directory.mkdir(mode=0o700, exist_ok=True)
        for name, content in files.items():
            with replacing(directory / name) as file:
                file.write(content)


@contextmanager
def _writing_in(folder: str | Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise click.ClickException(f"Cannot write in {folder} ({error.strerror}). Give another --record-dir.") from None


def _simulate_all(seeds: Sequence[_Seed], show: Callable[[str], None]) -> Generator[_FinishedSeed]:
    """Yields the seeds as they end. Closing the iterator stops the others."""
    show(f"simulating: 0 of {counted(len(seeds), 'run')} done")
    processes = min(len(seeds), cpu_count())
    if (address := seeds[0].setup.address) is not None:
        yield from _as_ray_tasks(seeds, address)
    elif processes > 1:
        yield from _in_processes(seeds, processes)
    else:
        for each in seeds:
            yield _simulate_seed(each, None, show)


def _simulate_seed(seed: _Seed, scratch: str | None, show: Callable[[str], object] = str) -> _FinishedSeed:
    number, experiment, setup, is_alone = seed
    with _collecting_rarely(), tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=scratch) as directory:
        here = replace(setup, record_dir=directory)
        recorded = simulate_experiment(experiment, here, lambda text: show(f"simulating: seed {setup.seed}. {text}"))
        results = None if is_alone else analyse_seed(experiment, recorded, setup)
        files = {path.name: path.read_bytes() for path in recorded.path.iterdir()}
    return _FinishedSeed(number, files, recorded.ineffective, results)


def _simulate_into_file(seed: _Seed, scratch: str) -> Path:
    """Keeps a worker's answer short. The pool would wait forever for the rest of a long one, if the worker were killed
    while it sends."""
    path = Path(scratch, f"{seed.number}.pickle")
    path.write_bytes(pickle.dumps(_simulate_seed(seed, scratch)))
    return path


def _in_processes(seeds: Sequence[_Seed], processes: int) -> Iterator[_FinishedSeed]:
    others = set(multiprocessing.active_children())
    context = multiprocessing.get_context("spawn")  # a fork would copy the locks of this process's threads
    with (
        tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX) as scratch,
        ProcessPoolExecutor(processes, context, initializer=_exit_with_parent) as pool,
    ):
        try:
            with _ctrl_c_blocked():  # the workers inherit this, and so print no traceback for it
                futures = as_completed([pool.submit(_simulate_into_file, each, scratch) for each in seeds])
            for future in futures:
                path = future.result()
                yield pickle.loads(path.read_bytes())
                path.unlink()
        except BrokenProcessPool as failure:
            raise click.ClickException(
                "A process that simulated a seed has died, perhaps because the memory ran out. Shorten the experiment."
            ) from failure
        finally:
            for worker in set(multiprocessing.active_children()) - others:
                worker.kill()


@contextmanager
def _ctrl_c_blocked() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _exit_with_parent() -> None:
    """A pool's worker would wait for work forever after its parent was killed."""

    def wait() -> None:
        if (parent := multiprocessing.parent_process()) is not None:
            parent.join()
            os._exit(1)

    threading.Thread(target=wait, name="bench-parent", daemon=True).start()


def _as_ray_tasks(seeds: Sequence[_Seed], address: str) -> Iterator[_FinishedSeed]:
    with ray_running(address):
        with head_timeout():
            supply_nodes()
            task = ray.remote(_simulate_seed).options(**with_packages({"num_cpus": 1}))
            running = ask_head(lambda: [task.remote(each, None) for each in seeds], once=True)
        try:
            while running:
                (ended,), running = ray.wait(running)
                yield ray.get(ended)
        except RayError as failure:
            if isinstance(failure, RayTaskError) and isinstance(failure.cause, click.ClickException):
                raise failure.cause from None
            raise click.ClickException(
                f"A seed's Ray task has failed ({last_line(failure)}). Check that each node has the extra `analysis` "
                "of raft-actors, or leave out --address."
            ) from failure
        finally:
            cancel_unfinished(running)
            ray.wait(running, num_returns=len(running), timeout=CANCEL_S)
