"""Runs an experiment of `raft-kv bench` in a simulation, with one seed."""

from __future__ import annotations

import asyncio
import os
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

import raft_actors
from raft_actors import kv
from raft_actors.client.operation_rows import Records
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.errors import RaftActorsError
from raft_actors.kv.cli.bench_faults import Backend, Experiment, Recorded, Setup, conduct
from raft_actors.network.names import SIMULATED
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.status import PeerState, status_of_engine
from raft_actors.recording.schema import COMMAND


class SimulatedBackend(Backend):
    """A simulated store, and its virtual clock."""

    def __init__(self, simulation: raft_actors.Simulation[kv.Client], show: Callable[[str], object]) -> None:
        self.inject = simulation.faults
        self._simulation, self._show = simulation, show

    def connect(self, label: str | None, timeout_s: float) -> kv.Client:
        return self._simulation.connect(label, timeout_s=timeout_s)

    def status(self) -> kv.types.Status:
        members = self._simulation._world.members.values()
        return kv.types.Status(name=SIMULATED, members=tuple(_status_of(each.number, each.engine) for each in members))

    def now_s(self) -> float:
        return self._simulation.now_s

    def sleep(self, seconds: float) -> None:
        self._simulation.sleep(seconds)

    @contextmanager
    def in_background(self, waits: Iterator[float]) -> Iterator[Callable[[], None]]:
        async def run() -> None:
            for wait_s in waits:
                await asyncio.sleep(wait_s)

        task = self._simulation.spawn(run())
        yield lambda: None  # `sleep` raises the exception of a task
        self._simulation.gather(task)

    @contextmanager
    def step(self, doing: str, *, shows_progress: bool = False) -> Iterator[None]:
        try:
            yield
        except RaftActorsError as failure:
            raise RaftActorsError(f"while {doing}, {failure}") from failure

    def say(self, sentence: str) -> None:
        self._show(sentence)


def _status_of(member_id: int, engine: PeerEngine | None) -> MemberStatus:
    """Returns the fields that an experiment reads. Every simulated server runs in this process."""
    if engine is None:
        return MemberStatus(id=member_id)
    row = status_of_engine(engine)
    return MemberStatus(
        id=member_id,
        state=PeerState.RUNNING.value,
        role=row["role"],
        term=row["term"],
        leader=row["leader"],
        commit_index=row["commit_index"],
        last_applied=row["last_applied"],
        server_pid=os.getpid() if row["application"] else None,
    )


def simulate_experiment(experiment: Experiment, setup: Setup, show: Callable[[str], object]) -> Recorded:
    """Returns when the run is complete. `show` gets the progress. Raises a `ClickException` that names the seed."""
    try:
        # Each wait of an experiment has a limit of its own.
        with raft_actors.simulate(
            setup.members, seed=setup.seed, config=setup.raft, record_dir=setup.record_dir, time_limit_s=None
        ) as simulation:
            recorder = simulation._recorder
            assert recorder.directory is not None, "the simulation has a record_dir"
            Records(recorder, None).record_event(COMMAND, line=setup.command)
            return conduct(experiment, setup, SimulatedBackend(simulation, show), recorder.directory)
    except Exception as failure:
        if not isinstance(failure, RaftActorsError):
            traceback.print_exception(failure)  # probably a bug, whose message alone says little
        cause = str(failure).rstrip(".") or type(failure).__name__
        raise click.ClickException(
            f"Seed {setup.seed} failed: {cause}.\nTo repeat it, run: {setup.command}"
        ) from failure
