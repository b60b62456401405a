"""`explore`: runs a scenario without faults, then under random faults until it fails, and reports that failure."""

from __future__ import annotations

import inspect
import logging
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from random import Random
from typing import Any, Final, NamedTuple

from raft_actors.checks import checked, plain
from raft_actors.cluster.caller.arguments import record_root
from raft_actors.cluster.caller.progress import QUIET_S, ProgressLog, refreshing
from raft_actors.config import RaftConfig
from raft_actors.errors import ConfigError, Counterexample, WrongArgumentType
from raft_actors.faults.random_lists import draw_list
from raft_actors.kv.config import Config
from raft_actors.simulation.explore.report import code_of, message_of
from raft_actors.simulation.explore.shrinking import shrink
from raft_actors.simulation.explore.trial import Trial, TrialResult
from raft_actors.simulation.simulation import Simulation

RUNS_MAX: Final = 99_999
"""Run n of the seed s is simulated with the seed `s * (RUNS_MAX + 1) + n`, so two values of `seed` share no run."""
SNAPSHOT_LOG_BYTES: Final = (256, 256, 256, 2048, None)
"""What a run draws. None keeps the default, with which a test never takes a snapshot."""


@checked()
def explore(
    scenario: Callable[[Simulation[Any]], object], *, runs: int = 200, seed: int = 0, **options: Any
) -> dict[str, Any]:
    """Runs a scenario in many simulations under random faults, and shrinks the first failure to the fewest faults.

    A first run has no faults, and shows how long the scenario takes and which clients it has. The later runs cut those
    clients off; kill, pause and separate members; slow down disks; and lose, repeat and reorder messages. Each fault
    ends by itself. Most runs take frequent snapshots, unless `config` sets `snapshot_log_bytes`.

    Any error that leaves the scenario is a failure, and so is a member that was stopped for its state or for its
    class's error. After three seconds, the progress is printed to stderr.

    Example:
        def scenario(sim):  # random faults are already under way
            sim.gather(pay(sim.connect("ann").aio), pay(sim.connect("bob").aio))
            sim.faults.heal()  # ends them
            assert sim.connect().query(b"") == b"40"

        raft_actors.explore(scenario, state_machine=Bank)

    Args:
        scenario: A plain function that takes a `Simulation`. It injects no faults, but may call `sim.faults.heal()`.
            It must do the same in the same simulation, so it keeps no state between runs.
        runs: How many runs with faults to try, 1 to 99,999.
        seed: A whole number that decides all runs. Two different seeds share no run.
        **options: Arguments of `simulate`, such as `members` and `state_machine`. `time_limit_s` defaults to the first
            run's length, plus the lengths of the faults, plus 120 s. `record_dir` gets only the run of a failure.

    Returns:
        What was tried without finding a failure, which is no proof that there is none: the number of "runs", and in
        "faults" how many of each kind took effect. For example, `{"runs": 200, "faults": {"kill": 143, ...}}`.

    Raises:
        Counterexample: A run has failed. The message has the remaining faults, and code that repeats the failure.
        ConfigError: An argument is invalid. Or the scenario injects faults itself, or leaves no time for any.
    """
    __tracebackhide__ = True  # pytest then shows the user's line
    runs, seed = plain(runs), plain(seed)
    _check_arguments(scenario, runs, seed)
    record_dir = options.pop("record_dir", None)
    record_dir = None if record_dir is None else record_root(record_dir)
    calm = Trial(scenario=scenario, seed=seed * (RUNS_MAX + 1), options={k: plain(v) for k, v in options.items()})
    with refreshing(_progress_printer()) as show:
        return _search(calm, runs, record_dir, show)


def _search(calm: Trial, runs: int, record_dir: str | None, show: Callable[[str], None]) -> dict[str, Any]:
    __tracebackhide__ = True
    show("searching: the first run, without faults")
    first, outline = _first_run(calm)
    if first.error is not None:
        raise _counterexample(first, 0, first, outline.length_s, record_dir, show)
    if outline.length_s == 0:
        raise ConfigError(
            "no virtual time passes before the scenario ends or calls heal(), so no fault could hit it: call the store "
            "or sim.gather first, and sim.faults.heal() only before the final checks"
        )
    calm = replace(calm, calm_s=first.sim.now_s)
    effective = Counter[str]()
    for number in range(1, runs + 1):
        show(f"searching: run {number} of {runs}")
        result = _random_trial(calm, number, outline).run()
        if result.error is not None:
            raise _counterexample(result, number, first, outline.length_s, record_dir, show)
        effective.update(row["kind"] for row in result.sim.faults.faults() if row["params"]["took_effect"])
    return {"runs": runs, "faults": dict(effective.most_common())}


def _check_arguments(scenario: object, runs: object, seed: object) -> None:
    if any(is_kind(scenario) for is_kind in (inspect.iscoroutinefunction, inspect.isgeneratorfunction)):
        raise WrongArgumentType(
            "the scenario is an async function or a generator, so calling it would run nothing: write a plain "
            "function, which runs its coroutines with sim.gather"
        )
    if type(runs) is not int or not 1 <= runs <= RUNS_MAX:
        raise ConfigError(f"runs={runs!r:.80} must be a whole number from 1 to {RUNS_MAX:,}: for more, vary the seed")
    if type(seed) is not int:
        raise WrongArgumentType(f"seed={seed!r:.80} is not a whole number: pass an int, as in seed=7")


class _Outline(NamedTuple):
    """The part of a scenario that faults can hit: up to its first `heal`, or else its end."""

    length_s: float
    clients: list[str]
    members: int


def _first_run(calm: Trial) -> tuple[TrialResult, _Outline]:
    """Raises `ConfigError` if the scenario injects faults."""
    outlines: list[_Outline] = []

    def observed(sim: Simulation[Any]) -> None:
        began_s = sim.now_s

        def note_outline() -> None:
            outlines.append(_Outline(sim.now_s - began_s, list(sim._recorder.clients), len(sim._world.members)))

        sim._injector.on_heal = note_outline
        try:
            calm.scenario(sim)
        finally:
            note_outline()

    result = replace(calm, scenario=observed).run()
    if result.sim.faults.faults() or result.sim._injector.list_count:
        raise ConfigError(
            "the scenario injects faults itself, which explore could neither vary nor shrink: remove those calls, "
            "except sim.faults.heal(), or run the scenario with raft_actors.simulate"
        )
    return result._replace(trial=calm), outlines[0]


def _random_trial(calm: Trial, number: int, outline: _Outline) -> Trial:
    seed = calm.seed + number
    rng = Random(f"{seed}/faults")
    faults = draw_list(rng, outline.clients, outline.members, outline.length_s)
    return replace(
        calm, seed=seed, faults=faults, options=_with_snapshots(calm.options, rng.choice(SNAPSHOT_LOG_BYTES))
    )


def _with_snapshots(options: Mapping[str, Any], log_bytes: int | None) -> Mapping[str, Any]:
    config = options.get("config") or RaftConfig()
    raft = config.raft if isinstance(config, Config) else config
    if log_bytes is None or raft.snapshot_log_bytes != RaftConfig().snapshot_log_bytes:
        return options
    raft = replace(raft, snapshot_log_bytes=log_bytes)
    return {**options, "config": replace(config, raft=raft) if isinstance(config, Config) else raft}


def _counterexample(
    found: TrialResult,
    number: int,
    first: TrialResult,
    length_s: float,
    record_dir: str | None,
    show: Callable[[str], None],
) -> Counterexample:
    """Repeats and shrinks the failure of the run with this number. `first` is the run without faults."""
    best, calm = found, first.trial
    show(f"repeating: run {number} has failed")
    try:
        with _members_silenced():
            # State that an earlier run has left behind would repeat the failure, but also change the first run.
            repeats = _is_same(found, found.trial.run()) and _is_same(first, calm.run())
            if repeats:
                for simpler in shrink(found, length_s, lambda left: show(f"shrinking: down to {left} of the faults")):
                    best = simpler
                if best.trial.options != calm.options:  # the message shows frequent snapshots only if they matter
                    plainer = replace(best.trial, options=calm.options).run()
                    best = plainer if plainer.symptom == found.symptom else best
                repeats = _is_same(best, recorded := best.trial.run(record_dir))
                best = recorded if repeats else found
    except KeyboardInterrupt as interruption:
        interruption.add_note(f"Run {number} had failed. To repeat it:\n{code_of(best.trial)}")
        raise
    run = None
    with suppress(ImportError):
        run = best.sim.run
    message = message_of(best, number, len(found.trial.faults), repeats=repeats)
    error = Counterexample(message, code=code_of(best.trial), faults=list(best.trial.faults), runs=number, run=run)
    error.__cause__ = best.error
    return error


def _is_same(one: TrialResult, other: TrialResult) -> bool:
    return (one.symptom, one.sim.now_s) == (other.symptom, other.sim.now_s)


@contextmanager
def _members_silenced() -> Iterator[None]:
    """A member logs the error of its state machine. Shrinking would repeat that traceback a hundred times."""
    logger = logging.getLogger("raft_actors.application")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(level)


def _progress_printer() -> Callable[[str, float], None]:
    """Returns a function that takes reports of the form "PHASE: DETAIL" with their times, and prints some of them."""
    log = ProgressLog()

    def show(report: str, elapsed_s: float) -> None:
        if elapsed_s >= QUIET_S and log.accepts(report, elapsed_s):
            sys.stderr.write(f"explore after {elapsed_s:.0f} s: {report}\n")

    return show
