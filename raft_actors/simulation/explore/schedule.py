"""Decides the faults of each run. Beside one run for each crash point (outline.py), three kinds take turns:

*Random runs* have a seed of their own, and a list from `draw_list`.

*Aimed runs* repeat the first run, with one fault at one of its writes. A run is the same as the first until its fault
begins, so a plain time hits a window of microseconds, which chance would miss. Some are replaced by a run with long
faults at any time, which also finds the bugs that need several of them, or another order of events.

*Runs with stalls* also repeat the first run, and pause a few tasks briefly (stalls.py).

With a user's rules, Raft is under test and not the scenario, so `member_trials` replaces all of these.

A request takes 10 µs to leave, so a kill can land just before it. Writes that leave together get their crash points
from a second fault-free run, in which each write ends before its task continues. Cutting a batch short would miss a
later change outside the store. Kills are enumerated to cover every crash point, and alternate with other runs, so other
findings take at most twice as many runs.

Each line of the user's code gets one kill before any gets another. No kill hits a task that has sent its result. Runs
with stalls pause up to three tasks, and are skipped unless the scenario has a task and another task or client.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from random import Random
from typing import Any, Final

from raft_actors.config import RaftConfig
from raft_actors.faults.random_lists import RESTART_S, draw_aimed, draw_list, draw_long_list, draw_succession
from raft_actors.kv.config import Config
from raft_actors.simulation.explore.outline import Outline
from raft_actors.simulation.explore.stalls import draw_stalls
from raft_actors.simulation.explore.trial import Trial
from raft_actors.simulation.tasks.job import JOB_RUNS_MAX

RUNS_MAX: Final = 99_999
"""The runs of the seed s are simulated with the seeds from `s * (RUNS_MAX + 1)` on, so two values share no run."""
SNAPSHOT_LOG_BYTES: Final = (256, 256, 256, 2048, None)
"""What a run draws. None keeps the default, with which a test never takes a snapshot."""
LONG_EVERY: Final = 4
"""One in this many aimed runs is replaced."""
RANDOM_EVERY: Final = 4
"""With a user's rules, one in this many runs has a random list."""


def crash_trials(*calm_runs: tuple[Trial, Outline]) -> list[Trial]:
    """Returns a run with one kill for each crash point. Every line has its turn before any has another."""
    hits, turns = Counter[object](), list[tuple[int, Trial]]()
    for number, (calm, outline) in enumerate(calm_runs):
        for (at_us, task), line in outline.crash_points.items():
            turns.append((hits[number, line], replace(calm, faults=[(at_us / 1e6, RESTART_S, "kill", task)])))
            hits[number, line] += 1
    return [trial for _, trial in sorted(turns, key=lambda turn: turn[0])]


def trials(calm: Trial, outline: Outline) -> Iterator[Trial]:
    """Yields runs without end. Of each 400, 200 are random, 100 are aimed, and 100 have stalls.

    The first turns have two runs with stalls, which soon cover a small scenario. More would slow the search for other
    bugs. The last runs are all random, since a scenario has few calls to aim at.
    """
    random, aimed = random_trials(calm, outline), _aimed_trials(calm, outline)
    has_races = outline.stall_points and len({*outline.clients, *outline.tasks}) > 1
    stalled = [_stalled_trials(calm, outline)] if has_races else []
    stalled_counts = [2] * 10 + [1] * 80 + [0] * 10
    turns = [kind for count in stalled_counts for kind in (random, aimed, *stalled * count)]
    return map(next, itertools.cycle(turns + [random] * 100))


def random_trials(calm: Trial, outline: Outline) -> Iterator[Trial]:
    for seed in itertools.count(calm.seed + 1):
        rng = Random(f"{seed}/faults")
        faults = draw_list(rng, outline.clients, outline.members, outline.length_s)
        yield replace(calm, seed=seed, faults=faults, options=_draw_snapshots(rng, calm.options))


def member_trials(calm: Trial, outline: Outline) -> Iterator[Trial]:
    """Yields runs without end, whose faults hit only the members. Each has its own seed, and so its own elections."""
    for number in itertools.count(1):
        rng = Random(f"{(seed := calm.seed + number)}/faults")
        if number % RANDOM_EVERY and outline.members > 1:
            faults = draw_succession(rng, outline.writes, outline.members, outline.length_s)
        else:
            faults = draw_list(rng, [], outline.members, outline.length_s)
        yield replace(calm, seed=seed, faults=faults, options=_draw_snapshots(rng, calm.options))


def _aimed_trials(calm: Trial, outline: Outline) -> Iterator[Trial]:
    partitioned = outline.members if outline.has_stale_reads else 0
    aims = draw_aimed(Random(f"{calm.seed}/aims"), outline.writes, outline.tasks, partitioned)
    for number in itertools.count(1):
        if number % LONG_EVERY and (fault := next(aims, None)) is not None:
            yield replace(calm, faults=[fault])
        else:
            rng = Random(f"{(seed := calm.seed + RUNS_MAX + 1 - number)}/faults")
            faults = draw_long_list(rng, outline.clients, outline.tasks, outline.length_s, _kill_rule(outline))
            yield replace(calm, seed=seed, faults=faults, options=_draw_snapshots(rng, calm.options))


def _kill_rule(outline: Outline) -> Callable[[str], bool]:
    """Returns whether one list may kill a task. Enough kills of Ray's tasks and actors would end any job."""
    kills = itertools.count(1)
    return lambda task: task not in outline.ray_tasks or next(kills) < JOB_RUNS_MAX


def _stalled_trials(calm: Trial, outline: Outline) -> Iterator[Trial]:
    for faults in draw_stalls(Random(f"{calm.seed}/stalls"), outline.stall_points, outline.length_s):
        yield replace(calm, faults=faults)


def _draw_snapshots(rng: Random, options: Mapping[str, Any]) -> Mapping[str, Any]:
    log_bytes = rng.choice(SNAPSHOT_LOG_BYTES)
    config = options.get("config") or RaftConfig()
    raft = config.raft if isinstance(config, Config) else config
    if log_bytes is None or raft.snapshot_log_bytes != RaftConfig().snapshot_log_bytes:
        return options
    raft = replace(raft, snapshot_log_bytes=log_bytes)
    return {**options, "config": replace(config, raft=raft) if isinstance(config, Config) else raft}
