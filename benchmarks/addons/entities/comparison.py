"""Alternates the turns of entities and of what they are compared with, and makes the table of their targets."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import groupby
from statistics import median
from typing import Final, NamedTuple

from benchmarks.addons.entities.idle_host import IdleCpu, IdleMemory
from benchmarks.addons.entities.workloads import (
    ACTOR,
    EACH,
    EMPTY,
    ENTITY,
    FRAME,
    INACTIVE,
    LARGE,
    LIVE,
    OPEN_CALLS,
    PLAIN,
    SINGLE_CALLS,
    WAKING_LIVE_MAX,
    Activating,
    ActorCalls,
    Calls,
    CallsBesideAnEmptyActor,
    FirstCalls,
    Herd,
    Puts,
    Quotas,
    Reading,
    Rows,
    Sizes,
    Starts,
)
from benchmarks.against import reached, running_sides
from benchmarks.shapes.side import Turn
from benchmarks.shapes.table import NO_WORSE, gain
from benchmarks.shapes.turns import (
    Contender,
    Results,
    Run,
    SideProcess,
    Size,
    alternate,
    call_each,
    conditions,
    until_a_failure,
)
from tests.support.checkouts import BASE, HERE
from tests.support.measuring.figures import Figure, median_ratio, short

_ON_BOTH_SIDES: Final[dict[str, Callable[[str], object]]] = {
    "put": Puts,
    "actor": ActorCalls,
    "lone": partial(Calls, name="lone", count=1, open_max=1),
    "live": partial(Calls, name="live"),
    "map-wide": partial(Rows, name="map-wide", count=1000, rows_each=1),
    "map-deep": partial(Rows, name="map-deep", count=20, rows_each=25),
    "new-lone": partial(FirstCalls, name="new-lone", open_max=1),
    "new-64": partial(FirstCalls, name="new-64", open_max=OPEN_CALLS),
    "waking": partial(Calls, name="waking", live_max=WAKING_LIVE_MAX),
    "herd": Herd,
    "idle-cpu": IdleCpu,
    "idle-memory": IdleMemory,
    "calls-quota": Quotas,
    "results-quota": Quotas,
}
"""The parts that the base runs too, if there is a base."""
PARTS: Final = ("sizes", "activation", "frame", "starts", *_ON_BOTH_SIDES, "one-host")
_QUOTA_FUNCTIONS: Final = {"calls-quota": "calls_quota_bytes", "results-quota": "results_quota_bytes"}
LONG_TURN: Final = 2.0
"""A turn's first and last calls have few others in flight, so a turn of `Calls` lasts this many times as long."""
WARM_UP_S: Final = 0.5
STARTS_MAX: Final = 3
IDLE_TURNS_MAX: Final = 3


class _Ratio(NamedTuple):
    """A target: one measure of two contenders of a part, and the limit of their ratio."""

    title: str
    part: str
    measure: str
    contenders: tuple[str, str]
    at_most: float | None = None
    at_least: float | None = None


_RATIOS: Final = (
    _Ratio("memory", "sizes", "memory_bytes", (ACTOR, ENTITY), at_least=700),
    _Ratio("quota", "sizes", "quota_bytes", (ENTITY, ACTOR)),
    _Ratio("calls a second with one host", "one-host", "per_s", (HERE, PLAIN)),
    _Ratio("CPU time of a call", "activation", "cpu_ms", (INACTIVE, LIVE), at_most=4),
    _Ratio("wall time of a call", "activation", "wall_ms", (INACTIVE, LIVE), at_most=4),
    _Ratio("CPU time to read an entity", "frame", "cpu_ms", (EACH, FRAME), at_least=10),
    _Ratio("from a host's death to its first answer", "starts", "answer_s", (LARGE, EMPTY), at_most=3),
    _Ratio("from a host's death to its first timer", "starts", "timer_s", (LARGE, EMPTY)),
    _Ratio("slowest call before that timer", "starts", "slowest_s", (LARGE, EMPTY)),
)


class _Measure(NamedTuple):
    """One number from the turns of a part of `_ON_BOTH_SIDES`."""

    title: str
    part: str
    measure: str
    must: float = NO_WORSE
    """How many times better than the base the working tree has to be."""
    aim: float | None = None


_MEASURES: Final = (
    _Measure("rows a second, one for each of 1,000 entities", "map-wide", "per_s", must=2, aim=3),
    _Measure("rows a second, 25 for each of 20 entities", "map-deep", "per_s", must=20, aim=50),
    _Measure("first calls of new entities a second, one at a time", "new-lone", "per_s", must=1.6, aim=2.5),
    _Measure("first calls of new entities a second, 64 in flight", "new-64", "per_s", must=1.2, aim=2),
    _Measure("CPU time of an idle host with 1,900 entities, % of a core", "idle-cpu", "cpu_percent", must=1.5, aim=2.5),
    _Measure("resident memory of each of 2,000 entities created at once, kB", "idle-memory", "resident_kb"),
    _Measure("calls a second of live entities", "live", "per_s"),
    _Measure("CPU time of a live call, ms", "live", "cpu_ms"),
    _Measure("CPU time of a call that activates its entity, ms", "waking", "cpu_ms"),
    _Measure("quota used by 100 calls to one entity, bytes", "calls-quota", "quota_bytes"),
    _Measure("quota for ten minutes of results of 40 kB, bytes", "results-quota", "quota_bytes"),
    _Measure("longest call beside 600 overdue timers, s", "herd", "longest_s"),
    _Measure("time until those timers have all run, s", "herd", "timers_s"),
    _Measure("a lone caller of an entity, calls a second", "lone", "per_s"),
    _Measure("a lone caller of a durable actor, calls a second", "actor", "per_s"),
    _Measure("a lone caller of the store, puts a second", "put", "per_s"),
)


def run_entities(base: str | None, parts: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """`base` is a commit, or a folder with a checkout. The large collection has `size.keys` entities."""
    results, facts = {}, [conditions(size)]
    with until_a_failure(say):
        # The compared parts get a new side `HERE` too, so that both stores have the same history.
        for is_compared, group in groupby(parts, lambda part: part in _ON_BOTH_SIDES):
            with running_sides(base if is_compared else None, size.cpus) as sides:
                if BASE in sides:
                    facts.append(f"the base is {sides[BASE].name}")
                for part in group:
                    results[part] = _measure(part, sides, size)
                    say(f"{len(results)} of {len(parts)}: {part}")
    return Run(results, "; ".join(facts) + ".")


def _measure(part: str, sides: Mapping[str, SideProcess], size: Size) -> dict[str, list[Turn]]:
    """`sides` has `HERE`, and also `BASE` if the part is compared with that side."""
    here = sides[HERE]
    if part == "starts":
        here.call("prepare_workload", partial(Starts, count=size.keys))
        return alternate({name: Contender(here, name) for name in (EMPTY, LARGE)}, min(size.turns, STARTS_MAX), 0)
    if part == "sizes":
        here.call("prepare_workload", Sizes)
        return alternate({name: Contender(here, name) for name in (ENTITY, ACTOR)}, 1, 0)
    contenders = {label: Contender(side, ENTITY, LONG_TURN) for label, side in sides.items()}
    if part in _ON_BOTH_SIDES:
        call_each(sides.values(), "prepare_workload", _ON_BOTH_SIDES[part])
        if part in _QUOTA_FUNCTIONS:  # bytes do not depend on the machine's load
            turns = call_each(sides.values(), "turn", _QUOTA_FUNCTIONS[part], 0)
            return {label: [turn] for label, turn in zip(sides, turns, strict=True)}
        if part.startswith("map-") and BASE in sides:
            contenders[BASE] = Contender(sides[BASE], SINGLE_CALLS, LONG_TURN)
        if part.startswith("idle-"):  # a turn takes many seconds, and needs no warm-up
            return alternate(contenders, min(size.turns, IDLE_TURNS_MAX), 0)
        if part == "herd":  # each turn starts new hosts, so nothing could be warmed up
            return alternate(contenders, size.turns, 0)
    elif part == "one-host":
        here.call("prepare_workload", CallsBesideAnEmptyActor)
        contenders[PLAIN] = Contender(here, PLAIN, LONG_TURN)
    elif part == "frame":
        here.call("prepare_workload", Reading)
        contenders = {name: Contender(here, name) for name in (EACH, FRAME)}
    else:
        here.call("prepare_workload", Activating)
        contenders = {name: Contender(here, name) for name in (LIVE, INACTIVE)}
    for contender in contenders.values():
        contender.turn(WARM_UP_S)
    return alternate(contenders, size.turns, size.seconds)


def result_rows(results: Results) -> list[dict[str, str]]:
    """Returns table rows: each metric's median in the working tree."""
    return [
        {"measure": each.title, "result": short(median(turn[each.measure] for turn in results[each.part][HERE]))}
        for each in _MEASURES
        if each.part in results
    ]


def factor_rows(results: Results) -> list[dict[str, str]]:
    """For each measure that has a base: the medians of both sides, and the median of the gains within each turn."""
    rows = []
    for title, part, measure, must, aim in (each for each in _MEASURES if BASE in results.get(each.part, {})):
        here, base = ([turn[measure] for turn in results[part][name]] for name in (HERE, BASE))
        times = median(gain(measure, ours, theirs) for ours, theirs in zip(here, base, strict=True))
        rows.append(
            {
                "measure": title,
                BASE: short(median(base)),
                HERE: short(median(here)),
                "times better": short(times),
                "must": f"{must:g}",
                "reached": reached(times, must, aim),
            }
        )
    return rows


def entity_figures(results: Results, timer_count: int) -> list[Figure]:
    """For each target the medians of both contenders, and the median of the ratios within each turn."""
    figures = []
    for title, part, measure, contenders, at_most, at_least in (each for each in _RATIOS if each.part in results):
        unit = "" if measure == "per_s" else measure.rpartition("_")[2]
        values = {name: [turn[measure] for turn in results[part][name]] for name in contenders}
        figures += [Figure(name=f"{title}: {name}", value=median(each), unit=unit) for name, each in values.items()]
        ratio = median_ratio(*values.values())
        figures.append(Figure(name=f"  {' / '.join(contenders)}", value=ratio, at_most=at_most, at_least=at_least))
    if "starts" in results:
        empty, large = (median(turn["memory_bytes"] for turn in results["starts"][name]) for name in (EMPTY, LARGE))
        each_bytes = (large - empty) / timer_count
        name = f"a host's memory for each of the large collection's {timer_count:,} timers"
        figures.append(Figure(name=name, value=each_bytes, unit="bytes", at_most=1000))
    return figures
