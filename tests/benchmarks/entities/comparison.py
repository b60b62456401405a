"""Alternates the turns of entities and of what they are compared with, and makes the table of their targets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Final, NamedTuple

from tests.benchmarks.against import checkout
from tests.benchmarks.durable.actors import DURABLE
from tests.benchmarks.durable.table import DURABLE_SHAPES
from tests.benchmarks.entities.workloads import (
    ACTOR,
    EMPTY,
    ENTITY,
    INACTIVE,
    LARGE,
    LIVE,
    Activating,
    Calls,
    Sizes,
    Starts,
)
from tests.benchmarks.figures import Figure, median_ratio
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
PARTS: Final = ("sizes", "calls", "activation", "starts")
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
    _Ratio("CPU time of a call", "activation", "cpu_ms", (INACTIVE, LIVE), at_most=4),
    _Ratio("wall time of a call", "activation", "wall_ms", (INACTIVE, LIVE), at_most=4),
    _Ratio("from a host's death to its first answer", "starts", "answer_s", (LARGE, EMPTY), at_most=3),
    _Ratio("from a host's death to its first timer", "starts", "timer_s", (LARGE, EMPTY)),
    _Ratio("slowest call before that timer", "starts", "slowest_s", (LARGE, EMPTY)),
)


def run_entities(base: str, parts: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """`base`: a commit, or a folder with a checkout. The large collection has `size.keys` entities."""
    results, sentence = {}, f"{conditions(size)}; the base is {base}"
    with running_side("here", REPOSITORY, size.cpus) as here, ExitStack() as stack, until_a_failure(say):
        there = stack.enter_context(running_side("base", stack.enter_context(checkout(REPOSITORY, base)), size.cpus))
        for number, part in enumerate(parts, start=1):
            if part in ("activation", "starts"):
                stack.close()  # idle processes take CPU time too
            results[part] = _measure(part, here, there, size)
            say(f"{number} of {len(parts)}: {part}")
    return Run(results, f"{sentence}; the large collection has {size.keys:,} entities, and one host.")


def _measure(part: str, here: SideProcess, there: SideProcess, size: Size) -> dict[str, list[Turn]]:
    if part == "starts":
        here.call("prepare_workload", partial(Starts, count=size.keys))
        return alternate({name: Contender(here, name) for name in (EMPTY, LARGE)}, min(size.turns, STARTS_MAX), 0)
    if part == "sizes":
        for side in (here, there):
            side.call("prepare_workload", Sizes)
        contenders = {ENTITY: Contender(here, ENTITY), ACTOR: Contender(here, ACTOR), BASE: Contender(there, ACTOR)}
        return alternate(contenders, 1, 0)
    if part == "calls":
        here.call("prepare_workload", Calls)
        there.call("prepare_durable", DURABLE_SHAPES["count-16"])
        contenders = {ENTITY: Contender(here, ENTITY), BASE: Contender(there, DURABLE)}
    else:
        here.call("prepare_workload", Activating)
        contenders = {name: Contender(here, name) for name in (LIVE, INACTIVE)}
    for contender in contenders.values():
        contender.turn(WARM_UP_S)
    return alternate(contenders, size.turns, size.seconds)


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
