"""Makes the tables of the capacity benchmarks."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

from benchmarks.against import reached
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import Results
from tests.support.checkouts import BASE, HERE
from tests.support.measuring.figures import median_ratio, short

GIB: Final = 2**30
TOKEN_COUNT: Final = 100
HISTORY_TURNS: Final = 20
TIMER_COUNT: Final = 100_000
LIMITS_DIVISOR: Final = 32
"""The part "snapshots" divides the log's limits by this, so that a state of 256 MiB behaves like one of 8 GiB."""

PROGRAMS: Final = {
    "service": "the manual's service",
    "base-service": "the base's service, unchanged",
    "kv-list": "dicts in a `kv.List`",
    "list": "dicts in a list",
}
PARTS: Final = (*PROGRAMS, "answer", "snapshots", "timers")


class _Target(NamedTuple):
    """`must` and `aim` are lower limits for the measure "sessions", and else upper limits. They hold against 2.1.0."""

    title: str
    part: str
    measure: str
    must: float
    aim: float | None = None
    is_relative: bool = True
    """Whether the limits apply to the ratio of the working tree to the base, rather than to the working tree alone."""


_TARGETS: Final = (
    _Target(f"sessions in 1 GiB: {PROGRAMS['service']}", "service", "sessions", 9, 11),
    _Target(f"sessions in 1 GiB: {PROGRAMS['base-service']}", "base-service", "sessions", 6),
    _Target(f"sessions in 1 GiB: {PROGRAMS['kv-list']}", "kv-list", "sessions", 3.5),
    _Target(f"sessions in 1 GiB: {PROGRAMS['list']}", "list", "sessions", 2),
    *(_Target(f"a turn's CPU time, ms: {title}", part, "cpu_ms", 1.35, 1) for part, title in PROGRAMS.items()),
    _Target(
        f"CPU time of {TOKEN_COUNT} tokens after {HISTORY_TURNS} turns, relative to a new session",
        "answer",
        "slowdown",
        2.5,
        1.5,
        is_relative=False,
    ),
    _Target("bytes of snapshots for each byte filled", "snapshots", "snapshot_share", 3, 2, is_relative=False),
    _Target(f"CPU time in which one of two hosts reads {TIMER_COUNT:,} timers, s", "timers", "cpu_s", 0.5, 0.3),
)


def result_rows(results: Results) -> list[dict[str, str]]:
    """Returns the figures of the working tree."""
    return [
        {"measure": target.title, "result": _shown(target, results[target.part][HERE])}
        for target in _TARGETS
        if target.part in results and target.part != "base-service"
    ]


def target_rows(results: Results) -> list[dict[str, str]]:
    """Returns the figures of both sides, and whether each target is reached. The run must have a base."""
    rows = []
    for target in (each for each in _TARGETS if each.part in results):
        here = results[target.part][HERE]
        base = results[target.part][BASE]
        if target.is_relative:
            judged = median_ratio(_values(target, here), _values(target, base))
        else:
            judged = median(_values(target, here))
        rows.append(
            {
                "measure": target.title,
                BASE: _shown(target, base),
                HERE: _shown(target, here),
                "here / base": short(judged) if target.is_relative else "-",
                "must": f"{'at least' if target.measure == 'sessions' else 'at most'} {target.must:g}",
                "aim": "-" if target.aim is None else f"{target.aim:g}",
                "reached": _verdict(target, judged),
            }
        )
    return rows


def _values(target: _Target, turns: Sequence[Turn]) -> list[float]:
    if target.measure == "sessions":  # each turn has stored other sessions, so only their sum counts
        return [GIB * sum(turn["sessions"] for turn in turns) / sum(turn["quota_bytes"] for turn in turns)]
    return [turn[target.measure] for turn in turns]


def _shown(target: _Target, turns: Sequence[Turn]) -> str:
    value = median(_values(target, turns))
    return short(round(value, -2) if target.measure == "sessions" else value)


def _verdict(target: _Target, judged: float) -> str:
    if target.measure == "sessions":
        return reached(judged, target.must, target.aim)
    return reached(-judged, -target.must, None if target.aim is None else -target.aim)


def step_rows(steps: dict[str, list[Turn]]) -> list[dict[str, str]]:
    """Returns a row for each step of a large run. Memory and disk are the peaks of the largest member or host."""
    return [
        {
            "step": title,
            "time, s": short(step["took_s"]),
            "a member's memory, GiB": f"{step['member_bytes'] / GIB:.2f}",
            "a member's disk, GiB": f"{step['disk_bytes'] / GIB:.2f}",
            "a host's memory, GiB": f"{step['host_bytes'] / GIB:.2f}" if step["host_bytes"] else "-",
            "slowest `put`, s": short(step["slowest_s"]) if "slowest_s" in step else "-",
        }
        for title, (step,) in steps.items()
    ]
