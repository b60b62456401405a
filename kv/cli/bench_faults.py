"""The fault experiments of `raft-kv bench`: a sweep of lost calls, delays or rates, killed leaders, and random faults.

Each experiment has a store of its own, which records a run. A `Backend` provides that store, on Ray (bench_ray.py) or
in a simulation (bench_simulated.py). The experiment only makes the load and the faults. All numbers then come from
`raft_actors.analysis`, so a user who loads the run gets the same ones.

A second client writes all keys before the experiment, so that each get finds a value. It reads them back at the end, so
that a lost write would show. Its operations are recorded and checked, but are in no step. The same goes for the
operations that warm a step's client up.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import product, starmap, takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors import analysis, faults, kv
from raft_actors.analysis import wording
from raft_actors.common.clock import TimeLimit
from raft_actors.config import RaftConfig
from raft_actors.faults.model.rules import LOST_CALL_TIMEOUT_MS
from raft_actors.faults.random_lists import Entry, draw_series
from raft_actors.kv.cli.bench_load import (
    WORKLOADS,
    PlannedCall,
    found_keys,
    keys_for,
    length_s,
    load,
    repeated,
    send_all,
    send_when_due,
)
from raft_actors.kv.cli.demo_steps import STALL_S, NotInTime
from raft_actors.recording.schema import SETUP_CLIENT

LOST_CALLS_S: Final = LOST_CALL_TIMEOUT_MS[1] / 1000 + 0.5
"""Seconds after which every lost call has failed, and its caller has recovered."""
POLL_S: Final = 0.5
CALM_S: Final = (0.5, 1.0)
"""The range of seconds for which a whole store works before a kill. A fixed time could keep step with heartbeats."""
KILLS_SNAPSHOT_LOG_BYTES: Final = 128 * 1024
"""The `snapshot_log_bytes` of a store whose leaders are killed. With the default, no snapshot would be taken, so each
restart would replay a longer log than the one before."""
WRITER: Final = "writer"
READER: Final = "reader"
CHAOS_KEYS: Final = 20
"""A stale read shows only if its key was written a moment ago, so random faults need a load with few keys."""
WARM_UP_ROUNDS: Final = 20
"""A step's client first makes this many puts and gets, to find the leader and to learn the usual response times."""
PROGRESS_S: Final = 15.0
NOT_INJECTED: Final[Sequence[Any]] = (None,)
NOTES: Final = {
    "rate": "rate: all operations that were due each second. per_s: those of the row that were answered each second.",
    "delay_ms": "Each request and each reply was delayed, so a round trip took twice delay_ms.",
    "drop": "Whole calls were dropped, not packets.",
}
"""What a reader must know about each field of `Step`."""
PARAMETERS: Final = {"rate": "step_rate", "delay_ms": "delay_ms_max", "drop": "drop_request"}
"""The analysis's name for each field of `Step`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The store and the load of an experiment. The fields are options of `raft-kv bench`."""

    address: str | None
    members: int
    data_dir: str | None
    record_dir: str
    workload: str
    value_bytes: int
    raft: RaftConfig
    timeout_s: float
    seed: int
    """Chooses the load's keys and the times of kills, and in a simulation everything else too."""
    command: str
    """The command line that repeats the experiment, for its report."""
    replayed: Sequence[PlannedCall] = ()
    """The calls of `--replay`, which take the place of the workload."""

    @property
    def keys(self) -> list[str]:
        """The keys of the workload. A replay needs only one, to warm its clients up."""
        return keys_for("", self.value_bytes)[: 1 if self.replayed else None]

    def calls(self, rate: float) -> Iterator[PlannedCall]:
        if self.replayed:
            return repeated(self.replayed, length_s(self.replayed))
        return load(WORKLOADS[self.workload], self.keys, self.value_bytes, rate, self.seed)

    def on_replayed_keys(self, operation: str) -> list[PlannedCall]:
        return [PlannedCall(operation, key) for key in dict.fromkeys(call.key for call in self.replayed)]


class Backend(ABC):
    """A running store with its faults and its clock."""

    inject: faults.Faults

    @abstractmethod
    def connect(self, label: str | None, timeout_s: float) -> kv.Client:
        """Returns a new client."""

    @abstractmethod
    def status(self) -> kv.types.Status:
        """Returns what the members report now."""

    @abstractmethod
    def now_s(self) -> float:
        """Returns the time on the clients' clock."""

    @abstractmethod
    def sleep(self, seconds: float) -> None:
        """Waits by that clock."""

    @abstractmethod
    def in_background(self, waits: Iterator[float]) -> AbstractContextManager[Callable[[], None]]:
        """Runs the generator during the block, waiting as long as it says each time, and afterwards awaits its end.

        The block gets a function that raises the generator's exception, if it has failed.
        """

    @abstractmethod
    def step(self, doing: str, *, shows_progress: bool = False) -> AbstractContextManager[None]:
        """Names what the block does, for the message about its failure."""

    @abstractmethod
    def say(self, sentence: str) -> None:
        """Shows the experiment's progress."""

    def completes(self, experiment: Callable[[], None]) -> bool:
        """Runs the experiment. Returns False if it was interrupted, and the store can still be read."""
        experiment()
        return True


Connect: TypeAlias = Callable[[str | None], "kv.Client"]
"""Returns a new client with this label, which stays open until the experiment has ended, even after Ctrl-C."""


class Recorded(NamedTuple):
    """An experiment that has ended."""

    path: Path
    """The directory of the run."""
    is_complete: bool
    """Whether the experiment ran to its end."""
    ineffective: str | None
    """What `Faults.check` has raised."""


class Results(NamedTuple):
    """What the analysis has found in an experiment's run."""

    table: Any
    """A dataframe."""
    warnings: list[str]
    """Those that the table does not hold."""


class Step(NamedTuple):
    """One step of a sweep. None: the sweep does not inject that fault."""

    rate: float
    delay_ms: int | None
    drop: float | None

    def __str__(self) -> str:
        parts = [f"{self.rate:g} operations a second"]
        if self.delay_ms is not None:
            parts.append(f"delaying each request and each reply by {self.delay_ms} ms")
        if self.drop is not None:
            parts.append(f"dropping {wording.percent(self.drop)} of the requests and of the replies")
        return ", ".join(parts)


@dataclass(frozen=True, slots=True)
class Sweep:
    """Runs the load for `seconds` under each combination of a rate, a delay and a share of lost calls.

    Each step has a new client, because a client adapts its timeouts and repeats to the answers that it has seen.
    """

    rates: Sequence[float]
    delays_ms: Sequence[int]
    shares: Sequence[float]
    seconds: float

    def run(self, setup: Setup, backend: Backend, connect: Connect) -> None:
        steps = list(starmap(Step, product(self.rates, self.delays_ms or NOT_INJECTED, self.shares or NOT_INJECTED)))
        for number, each in enumerate(steps, start=1):
            with backend.step(f"waiting for a whole store, before step {number}"):
                wait_until_whole(backend, setup.members)
            if number > 1 and setup.replayed:  # each step finds the same keys; the gets would show a lost write
                with backend.step("resetting the keys"), backend.connect(SETUP_CLIENT, STALL_S) as store:
                    for calls in (*map(setup.on_replayed_keys, ("get", "delete")), found_keys(setup.replayed)):
                        send_all(store, calls)
            with backend.step(f"warming up the client of step {number}"):
                store = connect(f"step-{number}")
                _warm_up(store, setup)
            with backend.step(f"sending {each}", shows_progress=True):
                backend.say(f"Step {number} of {len(steps)}: {each}, for {self.seconds:g} s.")
                self._run_step(each, setup, backend, store)
                store.close()

    def _run_step(self, each: Step, setup: Setup, backend: Backend, store: kv.Client) -> None:
        # A fault of 0 is injected too, so that the run tells that step from the time between two steps.
        if each.delay_ms is not None:
            backend.inject.delay((each.delay_ms, each.delay_ms))
        if each.drop is not None:
            backend.inject.drop(request=each.drop, reply=each.drop)
        calls = takewhile(lambda call: (call.due_s or 0.0) < self.seconds, setup.calls(each.rate))
        with store.mark_step(rate=each.rate) if len(self.rates) > 1 else nullcontext():
            for wait_s in send_when_due(store, calls, backend.now_s):
                backend.sleep(wait_s)
        backend.inject.heal()
        if each.drop:
            backend.sleep(LOST_CALLS_S)

    @property
    def swept(self) -> list[str]:
        """The fields of `Step` that are columns of the table."""
        is_swept = (len(self.rates) > 1, self.delays_ms, self.shares)
        return [name for name, is_so in zip(Step._fields, is_swept, strict=True) if is_so]

    @property
    def note(self) -> str:
        """Explains the table."""
        notes = [NOTES[name] for name in self.swept]
        notes.append("Latency counts from the time at which an operation was due.")
        notes.append("In brackets: the 95 % confidence interval, where the data give one.")
        notes.append(wording.RANKED_NOTE)
        return "\n".join(notes)

    def results(self, run: analysis.Run) -> Results:
        return Results(self.table(run), [])

    def table(self, ops: Any, by: Sequence[str] = ()) -> Any:
        """Returns a row for each step and kind of operation. `ops` is a run, or several from `concat`."""
        table = analysis.summary(ops, [*by, "fault", "op"])
        table = table.rename(columns={"rate": "per_s"} | {column: name for name, column in PARAMETERS.items()})
        swept = [name for name in self.swept if name in table]  # Ctrl-C may have come before the first step
        answered = ["per_s"] if "rate" in swept else []
        percentiles = [f"{name}{end}_ms" for name in ("p50", "p90", "p99") for end in ("", "_low", "_high")]
        measures = ["count", *answered, "failed_share", *percentiles, "max_ms"]
        return table[[*by, *swept, "op", *measures, *table.filter(["warning", "evidence"])]]


def _warm_up(store: kv.Client, setup: Setup) -> None:
    key = setup.keys[0]
    with store._calls.records.as_setup():
        for _ in range(WARM_UP_ROUNDS):
            store.submit_put(key, "x" * setup.value_bytes, timeout_s=STALL_S).result()
            store.submit_get(key, timeout_s=STALL_S).result()


@dataclass(frozen=True, slots=True)
class LeaderKills:
    """Kills both processes of the leader `count` times under the load, each time in a whole store."""

    count: int
    rate: float

    def run(self, setup: Setup, backend: Backend, connect: Connect) -> None:
        with backend.step("connecting the client"):
            store = connect(None)
        is_over, rng = False, random.Random(f"{setup.seed}/kills")
        calls = takewhile(lambda _: not is_over, setup.calls(self.rate))
        with backend.in_background(send_when_due(store, calls, backend.now_s)) as check_load:
            try:
                for number in range(1, self.count + 1):
                    with backend.step(f"waiting for a whole store, to kill leader {number} of {self.count}"):
                        wait_until_whole(backend, setup.members)
                        backend.sleep(rng.uniform(*CALM_S))
                        check_load()
                        backend.inject.kill(backend.inject.pick("leader", timeout_s=STALL_S))
                    backend.say(f"Killed leader {number} of {self.count}, at {self.rate:g} operations a second.")
                with backend.step("waiting for a whole store, after the last kill"):
                    wait_until_whole(backend, setup.members)
            finally:
                is_over = True

    @property
    def note(self) -> str:
        """Explains the table."""
        return (
            "elect_ms: from the kill until a new leader was elected. gap_ms: how long the clients had no answer.\n"
            '"-": too few kills for this percentile.'
        )

    def results(self, run: analysis.Run) -> Results:
        # These modules need pandas, without which the command line must still load.
        from raft_actors.analysis.stats.disturbances import BEHIND
        from raft_actors.analysis.stats.outages import distributions

        costs, steps = analysis.unavailability(run), analysis.summary(run, "fault")
        warnings = wording.warning_lines(costs.assign(kill=range(1, len(costs) + 1))[["kill", "warning", "evidence"]])
        warnings += wording.warning_lines(steps[steps["warning"] == BEHIND])
        return Results(distributions(costs), warnings)


@dataclass(frozen=True, slots=True)
class Chaos:
    """Plays random faults for `seconds`, while one client only writes and another only reads, at half the `rate` each.

    Suppose that a leader is cut off from its followers, and wrongly answers reads. That shows only if the reader stays
    with this leader, while the writer finds the new one. A client that does both would do one or the other.
    """

    seconds: float
    rate: float

    def faults(self, setup: Setup) -> list[Entry]:
        return draw_series(random.Random(f"{setup.seed}/chaos"), (WRITER, READER), setup.members, self.seconds)

    def run(self, setup: Setup, backend: Backend, connect: Connect) -> None:
        is_over, keys, listed = False, setup.keys[:CHAOS_KEYS], self.faults(setup)
        with ExitStack() as stack:
            with backend.step("connecting the clients"):
                clients = [connect(WRITER), connect(READER)]
                wait_until_whole(backend, setup.members)
            checks = []
            for read_share, client in zip((0, 1), clients, strict=True):
                calls = load(read_share, keys, setup.value_bytes, self.rate / 2, 2 * setup.seed + read_share)
                if setup.replayed:
                    own = [call for call in setup.replayed if (call.operation == "get") == read_share]
                    calls = repeated(own, length_s(setup.replayed))
                sending = send_when_due(client, takewhile(lambda _: not is_over, calls), backend.now_s)
                checks.append(stack.enter_context(backend.in_background(sending)))
            try:
                with backend.step("playing the faults", shows_progress=True):
                    self._play(listed, backend, checks)
            finally:
                is_over = True
        with backend.step("waiting for a whole store, after the last fault"):
            wait_until_whole(backend, setup.members)

    def _play(self, listed: Sequence[Entry], backend: Backend, checks: Sequence[Callable[[], None]]) -> None:
        backend.inject._play_random(listed)
        limit = TimeLimit(self.seconds, backend.now_s)
        try:
            while (left_s := round(limit.left_s, 3)) > 0:
                backend.say(f"Playing {wording.counted(len(listed), 'random fault')}: {left_s:.0f} s are left.")
                backend.sleep(min(PROGRESS_S, left_s))
                for check_load in checks:
                    check_load()
        finally:
            backend.inject.heal()

    @property
    def note(self) -> str:
        """Explains the table."""
        return (
            "count: the faults that began. took_effect: those that hit a message, a sync or a process.\n"
            "Operations may fail under these faults. None may return a wrong result."
        )

    def results(self, run: analysis.Run) -> Results:
        effects = run.faults.assign(took_effect=analysis.detail(run.faults, "took_effect").eq(True))
        table = effects.groupby("kind")["took_effect"].agg(count="size", took_effect="sum")
        return Results(table.reset_index(), [])


Experiment: TypeAlias = Sweep | LeaderKills | Chaos


def conduct(experiment: Experiment, setup: Setup, backend: Backend, path: Path) -> Recorded:
    """Loads the keys, runs the experiment, and reads the keys back. The backend's store records into `path`."""
    with ExitStack() as stack:

        def connect(label: str | None) -> kv.Client:
            return stack.enter_context(backend.connect(label, setup.timeout_s))

        with backend.step("loading the keys"):
            setup_client = stack.enter_context(backend.connect(SETUP_CLIENT, STALL_S))
            setup_client.put_many(dict.fromkeys(setup.keys, "x" * setup.value_bytes))
            send_all(setup_client, found_keys(setup.replayed))
        is_complete = backend.completes(partial(experiment.run, setup, backend, connect))
        with backend.step("reading the keys back"):
            backend.inject.heal()  # after Ctrl-C, a fault may be in force
            setup_client.get_many(setup.keys)
            send_all(setup_client, setup.on_replayed_keys("get"))
            stack.close()
            return Recorded(path, is_complete, _failure_of_check(experiment, backend.inject))


def _failure_of_check(experiment: Experiment, inject: faults.Faults) -> str | None:
    if isinstance(experiment, Chaos) and not any(row["params"]["took_effect"] for row in inject.faults()):
        return "no fault took effect, so the run proves nothing: give --chaos more seconds"
    try:
        inject.check()
    except faults.FaultFailed as failure:
        return str(failure)
    return None


def wait_until_whole(backend: Backend, members: int) -> None:
    """Waits until all members follow one leader, and have caught up. Raises `NotInTime` after `STALL_S`."""
    limit = TimeLimit(STALL_S, backend.now_s)
    status = backend.status()
    while not limit.has_passed:
        committed = max((member.commit_index or 0 for member in status.members), default=0)
        backend.sleep(POLL_S)
        status = backend.status()
        if is_whole(status, members, committed):
            return
    states = ", ".join(f"member {member.id} is {member.state}" for member in status.members)
    raise NotInTime(f"the store was not whole within {STALL_S:.0f} s ({states})")


def is_whole(status: kv.types.Status, members: int, committed: int) -> bool:
    """Whether all members run, follow one leader, have their server, and have applied up to the index `committed`.

    Not up to what is committed now: while a client writes, followers are always a message behind.
    """
    return len(status.members) == members and all(
        member.state == "running"
        and member.leader is not None
        and member.leader == status.leader
        and member.server_pid is not None
        and (member.last_applied or 0) >= committed
        for member in status.members
    )
