"""Alternates the turns of entities and of what they are compared with, and makes the table of their targets."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from statistics import median
from typing import Any, Final, NamedTuple

from tests.benchmarks.against import checkout
from tests.benchmarks.durable.actors import DURABLE
from tests.benchmarks.durable.table import DURABLE_SHAPES
from tests.benchmarks.entities.capacity import LARGE_GIB, MESSAGE_BYTES, MESSAGE_COUNT, Capacity
from tests.benchmarks.entities.workloads import (
    ACTOR,
    EACH,
    EMPTY,
    ENTITY,
    FRAME,
    INACTIVE,
    LARGE,
    LIVE,
    PLAIN,
    WAKING_LIVE_MAX,
    Activating,
    Calls,
    CallsBesideAnEmptyActor,
    Herd,
    Quotas,
    Reading,
    Sizes,
    Starts,
)
from tests.benchmarks.figures import Figure, median_ratio, short
from tests.benchmarks.shapes.side import Turn
from tests.benchmarks.shapes.turns import (
    REPOSITORY,
    Contender,
    Results,
    Run,
    SideProcess,
    Size,
    alternate,
    conditions,
    running_side,
    until_a_failure,
)

BASE: Final = "durable actor of the base"
HERE: Final = "here"
OTHER: Final = "other"
"""In a part of `_FACTORS`, the contender that the present files are compared with."""
_ON_BOTH_SIDES: Final[dict[str, Callable[[str], object]]] = {
    "lone": partial(Calls, name="lone", count=1, open_max=1),
    "live": partial(Calls, name="live"),
    "waking": partial(Calls, name="waking", live_max=WAKING_LIVE_MAX),
    "herd": Herd,
    "calls-quota": Quotas,
    "results-quota": Quotas,
}
"""The parts in which the present files and an earlier commit run the same workload."""
PARTS: Final = ("sizes", "calls", "activation", "frame", "starts", *_ON_BOTH_SIDES, "restate", "chats", "capacity")
_QUOTA_FUNCTIONS: Final = {"calls-quota": "calls_quota_bytes", "results-quota": "results_quota_bytes"}
RESTATE_SIDE: Final = ("unshare", "--map-root-user", "--net", sys.executable, "-m", f"{__package__}.restate_side")
LONG_TURN: Final = 2.0
"""A turn's first and last calls have few others in flight, so a factor's turn lasts this many times as long."""
WARM_UP_S: Final = 0.5
STARTS_MAX: Final = 3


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
    _Ratio("quota", "sizes", "quota_bytes", (ENTITY, BASE), at_most=0.2),
    _Ratio("calls a second", "calls", "per_s", (ENTITY, BASE), at_least=2),
    _Ratio("calls a second with one host", "restate", "per_s", (HERE, PLAIN)),
    _Ratio("calls a second beside Restate", "restate", "per_s", (PLAIN, OTHER)),
    _Ratio("CPU time of a call", "activation", "cpu_ms", (INACTIVE, LIVE), at_most=4),
    _Ratio("wall time of a call", "activation", "wall_ms", (INACTIVE, LIVE), at_most=4),
    _Ratio("CPU time to read an entity", "frame", "cpu_ms", (EACH, FRAME), at_least=10),
    _Ratio("from a host's death to its first answer", "starts", "answer_s", (LARGE, EMPTY), at_most=3),
    _Ratio("from a host's death to its first timer", "starts", "timer_s", (LARGE, EMPTY)),
    _Ratio("slowest call before that timer", "starts", "slowest_s", (LARGE, EMPTY)),
)


class _Factor(NamedTuple):
    """A target: how many times as good as `OTHER` the present files must be in one measure, and should be."""

    title: str
    part: str
    measure: str
    must: float
    aim: float | None


_FACTORS: Final = (
    _Factor("CPU time of a live call, ms", "live", "cpu_ms", 1.3, 1.6),
    _Factor("CPU time of a call that activates its entity, ms", "waking", "cpu_ms", 1.6, 2.2),
    _Factor("calls a second with one host, against Restate", "restate", "per_s", 1.1, 2),
    _Factor("quota used by 100 calls to one entity, bytes", "calls-quota", "quota_bytes", 3, 6),
    _Factor("quota for ten minutes of results of 40 kB, bytes", "results-quota", "quota_bytes", 8, 10),
    _Factor("longest call beside 600 overdue timers, s", "herd", "longest_s", 4, 15),
    _Factor("time until those timers have all run, s", "herd", "timers_s", 0.8, 1.5),
    _Factor("a lone caller of an entity, calls a second", "lone", "per_s", 0.9, None),
)


def bases_of_parts(durable: str, speed: str, lone: str) -> dict[str, str]:
    """Returns the commit, or the folder with a checkout, for each part that needs one."""
    return {"sizes": durable, "calls": durable} | dict.fromkeys(_ON_BOTH_SIDES, speed) | {"lone": lone}


def run_entities(bases: Mapping[str, str], parts: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """`bases`: from `bases_of_parts`. The large collection has `size.keys` entities."""
    results, facts = {}, [conditions(size)]
    with until_a_failure(say):
        # Each base gets a new side `here` too, so that both stores have the same history.
        for base, group in groupby(parts, bases.get):
            with ExitStack() as stack:
                sides = [stack.enter_context(running_side("here", REPOSITORY, size.cpus))]
                if base is not None:
                    tree = stack.enter_context(checkout(REPOSITORY, base))
                    sides.append(stack.enter_context(running_side("base", tree, size.cpus)))
                for part in (measured := list(group)):
                    if part == "restate":
                        sides.append(stack.enter_context(running_side("Restate", REPOSITORY, size.cpus, RESTATE_SIDE)))
                        facts.append(sides[-1].call("versions"))
                    results[part] = _measure(part, sides, size)
                    say(f"{len(results)} of {len(parts)}: {part}")
                if base is not None:
                    facts.append(f"the base of {', '.join(measured)} is {base}")
    if "starts" in results:
        facts.append(f"the large collection has {size.keys:,} entities, and one host")
    return Run(results, "; ".join(facts) + ".")


def _measure(part: str, sides: Sequence[SideProcess], size: Size) -> dict[str, list[Turn]]:
    """`sides`: that of the present files, and then that of the part's base or of Restate, if any."""
    here, there = sides[0], sides[-1]
    if part == "starts":
        here.call("prepare_workload", partial(Starts, count=size.keys))
        return alternate({name: Contender(here, name) for name in (EMPTY, LARGE)}, min(size.turns, STARTS_MAX), 0)
    if part in ("chats", "capacity"):
        here.call("prepare_workload", Capacity)
        return alternate({HERE: Contender(here, part)}, 1, 0)
    if part == "sizes":
        for side in (here, there):
            side.call("prepare_workload", Sizes)
        contenders = {ENTITY: Contender(here, ENTITY), ACTOR: Contender(here, ACTOR), BASE: Contender(there, ACTOR)}
        return alternate(contenders, 1, 0)
    contenders = {HERE: Contender(here, ENTITY, LONG_TURN), OTHER: Contender(there, ENTITY, LONG_TURN)}
    if part in _ON_BOTH_SIDES:
        _call_both(sides, "prepare_workload", _ON_BOTH_SIDES[part])
        if part in _QUOTA_FUNCTIONS:  # bytes do not depend on the machine's load
            ours, theirs = _call_both(sides, "turn", _QUOTA_FUNCTIONS[part], 0)
            return {HERE: [ours], OTHER: [theirs]}
        if part == "herd":  # each turn starts new hosts, so nothing could be warmed up
            return alternate(contenders, size.turns, 0)
    elif part == "restate":
        here.call("prepare_workload", CallsBesideAnEmptyActor)
        contenders[PLAIN] = Contender(here, PLAIN, LONG_TURN)
    elif part == "calls":
        here.call("prepare_workload", partial(Calls, name="calls"))
        there.call("prepare_durable", DURABLE_SHAPES["count-16"])
        contenders = {ENTITY: Contender(here, ENTITY), BASE: Contender(there, DURABLE)}
    elif part == "frame":
        here.call("prepare_workload", Reading)
        contenders = {name: Contender(here, name) for name in (EACH, FRAME)}
    else:
        here.call("prepare_workload", Activating)
        contenders = {name: Contender(here, name) for name in (LIVE, INACTIVE)}
    for contender in contenders.values():
        contender.turn(WARM_UP_S)
    return alternate(contenders, size.turns, size.seconds)


def _call_both(sides: Sequence[SideProcess], method: str, *arguments: object) -> list[Any]:
    """Calls the method in both sides at the same time."""
    for side in sides:
        side.send(method, *arguments)
    return [side.receive() for side in sides]


def factor_rows(results: Results) -> list[dict[str, str]]:
    """For each factor the medians of both contenders, and the median of the factors within each turn."""
    rows = []
    for title, part, measure, must, aim in (each for each in _FACTORS if each.part in results):
        here, other = ([turn[measure] for turn in results[part][name]] for name in (HERE, OTHER))
        factor = median_ratio(here, other) if measure == "per_s" else median_ratio(other, here)
        rows.append(
            {
                "measure": title,
                HERE: short(median(here)),
                OTHER: short(median(other)),
                "factor": short(factor),
                "must": f"{must:g}",
                "aim": "" if aim is None else f"{aim:g}",
                "reached": "MISSED" if factor < must else "must" if aim is None or factor < aim else "aim",
            }
        )
    return rows


def capacity_rows(results: Results) -> list[dict[str, str]]:
    rows = {}
    if "restate" in results:
        rows["throughput of one entity host, calls per second"] = short(
            median(each["per_s"] for each in results["restate"][HERE])
        )
    for turn in results.get("chats", {}).get(HERE, ()):
        chats = f"chats of {MESSAGE_COUNT} messages of {MESSAGE_BYTES} bytes"
        rows[f"{chats} in the default quota"] = f"{round(turn['count'], -3):,.0f}"
    for turn in results.get("capacity", {}).get(HERE, ()):
        full = f"a member with {LARGE_GIB} GiB of chats"
        rows |= {
            f"{full}: its memory, GiB": short(turn["memory_bytes"] / 2**30),
            f"{full}: longest call while it fills, s": short(turn["longest_s"]),
            f"{full}: its restart, s": short(turn["restart_s"]),
        }
    return [{"measure": measure, "result": result} for measure, result in rows.items()]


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
        figures.append(Figure(name="a host's memory for each timer", value=each_bytes, unit="bytes", at_most=1000))
    return figures
