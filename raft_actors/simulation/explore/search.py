"""`explore`: runs a scenario without faults, then under random faults until it fails, and reports that failure."""

from __future__ import annotations

import inspect
import logging
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final

from raft_actors.cluster.caller.arguments import record_root
from raft_actors.cluster.caller.progress import QUIET_S, ProgressLog, refreshing
from raft_actors.common.checks import checked, plain
from raft_actors.errors import ConfigError, Counterexample, WrongArgumentType
from raft_actors.kv.testing.determinism import reject_in_other_process
from raft_actors.recording.schema import SKEW_CLOCK
from raft_actors.simulation.explore.machine_check import AppliedCommands
from raft_actors.simulation.explore.outline import Outline, first_run
from raft_actors.simulation.explore.report import NO_STORY, code_of, code_of_search, format_report, message_of_flaw
from raft_actors.simulation.explore.schedule import RUNS_MAX, crash_trials, member_trials, trials
from raft_actors.simulation.explore.shrinking import shorten, shrink
from raft_actors.simulation.explore.story import frame_of, run_and_log_calls, text_of
from raft_actors.simulation.explore.trial import Trial, TrialResult
from raft_actors.simulation.simulation import Simulation

KEEPS_STATE: Final = (
    "{} differs from the first run before any fault, so kills would miss their crash points: keep no state between "
    "runs, as in a global or a file, and create or reset it in the scenario instead. Draw values with the module "
    "random, and not with uuid4"
)


@checked()
def explore(
    scenario: Callable[[Simulation[Any]], object],
    *,
    runs: int = 400,
    seed: int = 0,
    check_determinism: bool = True,
    **options: Any,
) -> dict[str, Any]:
    """Runs a scenario in many simulations under random faults, and shrinks the first failure to the fewest faults.

    A first run has no faults, and shows the scenario's *crash points*: the moments before and after each write, remote
    call and reply of a driver, task or actor, and after each change of a file or an object of `sim.outside`. If writes
    leave in batches or files change, a run with `batch_writes=False` adds the points in between. Every other run tries
    a kill at the next point. The remaining runs cut clients off; kill and pause the tasks; kill, pause and separate
    members; slow down disks; lose, repeat and reorder messages; and stall tasks briefly, to reorder their calls. Each
    fault ends by itself. Most runs with several random faults take frequent snapshots, unless `config` sets
    `snapshot_log_bytes`.

    With `rules`, Raft itself is under test. The faults then hit only the members, and no crash point is tried. Most
    runs separate the members at a write, and stop the leader a little later. Each run ends with the checks that
    `simulate` applies to `rules`, after five more seconds for an election. So the scenario needs no assertion, only
    several writes.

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
            It must do the same in the same simulation, so it keeps no state between runs. The module `random` is
            seeded for each run, and restored afterwards.
        runs: How many runs with faults to try, 1 to 99,999.
        seed: A whole number that decides all runs. Two different seeds share no run.
        check_determinism: Whether the first run's commands to a `state_machine` also go through the checks of
            `kv.testing.assert_deterministic`, without queries. They run in other processes, so pass False if the class
            needs a test's patch. A class that those processes cannot load is skipped, with a `RuntimeWarning`.
        **options: Arguments of `simulate`, such as `members` and `state_machine`. `time_limit_s` defaults to 300 s
            for the first run. For a later run, it defaults to the first run's length, once more for each kill of a
            task, plus the lengths of the faults, plus 120 s. `record_dir` gets only the run of a failure.

    Returns:
        What was tried without finding a failure, which is no proof that there is none: the number of "runs", of
        "crash_points" and of "crash_points_tried", and in "faults" how many of each kind took effect. If all crash
        points were tried, no single crash at a call breaks the first run's order of events. That excludes a crash
        within one call of a C library, and such a library's files outside the run's new folders. With `rules`,
        "elections" counts the leaders that took office after the first of their run.

    Raises:
        Counterexample: A run has failed. The message has the remaining faults, the calls to the store around them, and
            code that repeats the failure.
        ConfigError: An argument is invalid. Or the scenario injects faults, or keeps state. Or a pass would have tested
            nothing: before `heal` no simulated client makes a call or none of the tasks begins, tasks write but none
            calls the store before `heal`, the scenario returns a coroutine or a generator, a thread calls the simulated
            store, a real store's client is used, or `connect`, `start` or `shutdown` is called outside a task. Or
            a Ray call is outside a task, or is not simulated. Or Ray's tasks and actors neither call the store nor end
            a call before `heal`. Or a task changes its argument, its closure or a variable of your module that
            `sim.outside` has not wrapped, or changes the outside world twice without waiting. Or an outside object
            hides its changes, as an open file does. Or the scenario fails with `batch_writes=False`. Or, with
            `rules`, it writes nothing before `heal`.
        SafetyViolation: The `rules` have failed before the scenario began, in a run's first election.
        StartTimeout: The members of a run have not committed their first write.
    """
    __tracebackhide__ = True  # pytest then shows the user's line
    runs, seed = plain(runs), plain(seed)
    reject_in_other_process("explore")
    _check_arguments(scenario, runs, seed)
    record_dir = options.pop("record_dir", None)
    record_dir = None if record_dir is None else record_root(record_dir)
    calm = Trial(scenario=scenario, seed=seed * (RUNS_MAX + 1), options={k: plain(v) for k, v in options.items()})
    with refreshing(_progress_printer()) as show:
        return _search(calm, runs, check_determinism, record_dir, show)


def _search(
    calm: Trial, runs: int, check_determinism: bool, record_dir: str | None, show: Callable[[str], None]
) -> dict[str, Any]:
    __tracebackhide__ = True
    show("searching: the first run, without faults")
    applied = AppliedCommands()
    first, outline = first_run(calm, applied)
    if first.error is not None:
        raise _counterexample(first, 0, first, outline.length_s, record_dir, show)
    if check_determinism and (state_machine := calm.options.get("state_machine")) is not None:
        show("checking: the commands of the first run, in other processes")
        if (flaw := applied.find_flaw(state_machine)) is not None:
            code = code_of_search(calm, calm.seed // (RUNS_MAX + 1))
            message = message_of_flaw(flaw, code)
            recorded, steps = run_and_log_calls(calm, record_dir)
            run, story = _run_of(recorded), frame_of(steps)
            raise Counterexample(message, code=code, faults=[], runs=0, run=run, story=story) from flaw
    calm_runs = [(replace(calm, calm_s=first.ended_s), outline)]
    if not calm.has_rules and outline.unwaiting_tasks and calm.options.get("batch_writes", True):
        second, unbatched = _unbatched_run(first, outline)
        if unbatched.crash_points.keys() != outline.crash_points.keys():
            calm_runs.append((replace(second.trial, calm_s=second.ended_s), unbatched))
    crashes, others = crash_trials(*calm_runs), (member_trials if calm.has_rules else trials)(*calm_runs[0])
    effective, tried_count = Counter[str](), 0 if calm.has_rules else min(len(crashes), runs // 2)
    election_count = 0
    for number in range(1, runs + 1):
        is_crash = number % 2 == 1 and number // 2 < tried_count
        show(f"searching: run {number} of {runs}")
        result = (crashes[number // 2] if is_crash else next(others)).run()
        if result.error is not None:
            raise _counterexample(result, number, first, outline.length_s, record_dir, show)
        rows = [row for row in result.sim.faults.faults() if row["params"]["took_effect"] and row["kind"] != SKEW_CLOCK]
        effective.update(row["kind"] for row in rows)
        if calm.has_rules:
            election_count += int((result.sim.run.events["kind"] == "leader").sum()) - 1
        if is_crash and not rows:
            raise ConfigError(KEEPS_STATE.format(f"run {number}"))
    # Kills are planned by time, so one may have hit a task that leftover state had sent down another path.
    if tried_count and first_run(calm, AppliedCommands())[1].crash_points.keys() != outline.crash_points.keys():
        raise ConfigError(KEEPS_STATE.format("a last run without faults"))
    faults = dict(effective.most_common())
    tried = {"runs": runs, "crash_points": len(crashes), "crash_points_tried": tried_count, "faults": faults}
    return {**tried, "elections": election_count} if calm.has_rules else tried


def _unbatched_run(first: TrialResult, outline: Outline) -> tuple[TrialResult, Outline]:
    """On Ray a write may leave while its task computes, but here computing takes no time, so it needs this run."""
    calm = first.trial
    try:
        second, unbatched = first_run(replace(calm, options={**calm.options, "batch_writes": False}), AppliedCommands())
        if second.error is not None:
            raise ConfigError(  # no counterexample, because this run is slower than a real client
                f"the scenario fails with simulate(batch_writes=False), which explore needs for the crash points "
                f"between writes ({type(second.error).__name__}: {second.error}). There each write ends before the "
                "next begins: lengthen your timeouts, or make fewer writes"
            ) from second.error
    except ConfigError:
        if _is_same(first, calm.run()):
            raise
    else:  # a task that finds its files from the first run may skip the changes that this run was to separate
        if outline.missed_crash_points.keys() <= unbatched.unwaiting_tasks:
            return second, unbatched
    raise ConfigError(KEEPS_STATE.format("the second run"))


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


def _counterexample(
    found: TrialResult,
    number: int,
    first: TrialResult,
    length_s: float,
    record_dir: str | None,
    show: Callable[[str], None],
) -> Counterexample:
    """Repeats and shrinks the failure of the run with this number. `first` is the run without faults."""
    best, calm, story, frame = found, first.trial, "", None
    show(f"repeating: run {number} has failed")
    try:
        with _logs_silenced():
            # State that an earlier run has left behind would repeat the failure, but also change the first run.
            # If the first run itself has failed, the recorded run below is the only check that it needs.
            repeats = found is first or (_is_same(found, found.trial.run()) and _is_same(first, calm.run()))
            if repeats:
                for simpler in shrink(found, length_s, lambda left: show(f"shrinking: {left} of the faults left")):
                    best = simpler
                if best.trial.options != calm.options:  # the message shows frequent snapshots only if they matter
                    plainer = replace(best.trial, options=calm.options).run()
                    best = plainer if plainer.symptom == found.symptom else best
                show("shrinking: the lengths of the faults")
                for shorter in shorten(best):
                    best = shorter
                recorded, steps = run_and_log_calls(best.trial, record_dir)
                if _is_same(best, recorded):  # the earlier error's traceback has none of the story's wrappers
                    best, story, frame = recorded._replace(error=best.error), text_of(steps), frame_of(steps)
                elif repeats := _is_same(best, recorded := best.trial.run(record_dir)):
                    best, story = recorded, NO_STORY
                else:
                    best = found
    except KeyboardInterrupt as interruption:
        interruption.add_note(f"Run {number} had failed. To repeat it:\n{code_of(best)}")
        raise
    message = format_report(best, number, len(found.trial.faults), story, repeats=repeats)
    faults = list(best.trial.faults)
    error = Counterexample(message, code=code_of(best), faults=faults, runs=number, run=_run_of(best), story=frame)
    error.__cause__ = best.error
    return error


def _run_of(result: TrialResult) -> Any:
    """Returns the recorded run, or None if the analysis lacks its packages."""
    with suppress(ImportError):
        return result.sim.run
    return None


def _is_same(one: TrialResult, other: TrialResult) -> bool:
    return (one.symptom, one.ended_s) == (other.symptom, other.ended_s)


@contextmanager
def _logs_silenced() -> Iterator[None]:
    """Shrinking would repeat a failure's logs a hundred times, such as a member's traceback or a long wait."""
    logger = logging.getLogger("raft_actors")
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
