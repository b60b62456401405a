"""Alternates the turns of a durable actor and of what it is compared with, and makes tables of the results."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Final

from benchmarks.addons.durable.actors import DURABLE, EVERY_CALL, EVERY_SECOND
from benchmarks.addons.durable.lists import LIST_SHAPES, measure_list
from benchmarks.addons.durable.subjects import CHECKPOINT_EVERY_S
from benchmarks.addons.durable.table import DURABLE_SHAPES, NOT_SAVED, WRITE_BEHIND, DurableShape, Goal
from benchmarks.against import reached
from benchmarks.shapes.side import Turn
from benchmarks.shapes.table import NO_WORSE
from benchmarks.shapes.turns import Contender, Results, SideProcess, Size, alternate, call_each
from tests.support.checkouts import HERE
from tests.support.measuring.figures import short

GOALS: Final = {name: shape.goal for name, shape in (LIST_SHAPES | DURABLE_SHAPES).items()}
"""Every shape, in the order of a run, with its goal or None."""
CANDIDATES: Final = (DURABLE, NOT_SAVED, EVERY_CALL, EVERY_SECOND)
"""The contenders of the working tree. Any other is named by a goal, or is a base with its commit's name."""
SHORT_TURN: Final = 0.5
"""The share of a turn that gives a steady rate where no work is left for later."""
LONG_TURN: Final = 1.0
"""With write-behind, a turn has to span several commits."""
WARM_UP_S: Final = 0.2


def measure_durable(name: str, sides: Mapping[str, SideProcess], size: Size) -> dict[str, list[Turn]]:
    """Measures one workload, and returns each contender's samples. `sides` is the result of `running_sides`."""
    if name in LIST_SHAPES:
        return measure_list(LIST_SHAPES[name], size)
    shape, here = DURABLE_SHAPES[name], sides[HERE]
    call_each(sides.values(), "prepare_durable", shape)
    if shape.work == "bytes":
        return alternate({DURABLE: Contender(here, DURABLE)}, 1, size.seconds)
    share = LONG_TURN if shape.settings == WRITE_BEHIND else SHORT_TURN
    contenders = {DURABLE if side is here else side.name: Contender(side, DURABLE, share) for side in sides.values()}
    if shape.counts_calls:
        call_each(sides.values(), "turn", DURABLE, WARM_UP_S)  # which also starts and fills the actors
        for label, contender in _not_durable(shape, here, share, size).items():
            contender.turn(WARM_UP_S)
            contenders[label] = contender
    return alternate(contenders, size.turns, size.seconds)


def _not_durable(shape: DurableShape, here: SideProcess, share: float, size: Size) -> dict[str, Contender]:
    shares = {NOT_SAVED: share / 2}
    if shape.has_checkpoints:
        shares |= {EVERY_CALL: SHORT_TURN / 2, EVERY_SECOND: CHECKPOINT_EVERY_S / size.seconds}
    return {label: Contender(here, label, each) for label, each in shares.items()}


def call_rows(
    results: Results, shapes: Iterable[str] = DURABLE_SHAPES, candidates: Sequence[str] = CANDIDATES
) -> list[dict[str, str]]:
    """One row for each of these shapes that counts calls: the calls per second of each candidate."""
    return [
        {"state and call": DURABLE_SHAPES[name].title, "settings": DURABLE_SHAPES[name].settings}
        | {label: short(rate(results[name][label])) if label in results[name] else "-" for label in candidates}
        for name in shapes
        if name in results and DURABLE_SHAPES[name].counts_calls
    ]


def cost_rows(results: Results) -> list[dict[str, str]]:
    """The bytes that a call writes, and the seconds that an event takes."""
    turns = {shape: results[name][DURABLE] for name, shape in DURABLE_SHAPES.items() if name in results}
    costs = {shape: f"{short(turns[shape][0]['bytes'] / 1000)} kB written" for shape in turns if shape.work == "bytes"}
    events = [shape for shape in turns if not shape.counts_calls and shape not in costs]
    costs |= {shape: f"{1 / rate(turns[shape]):.1f} s" for shape in events}
    return [{"what": shape.title, "cost": cost} for shape, cost in costs.items()]


def goal_rows(results: Results) -> list[dict[str, str]]:
    """One row for each measured shape that has a goal."""
    return [_judged(name, results[name], goal) for name, goal in GOALS.items() if goal and name in results]


def base_rows(results: Results) -> list[dict[str, str]]:
    """One row for each shape that was also measured at a base."""
    return [
        _judged(name, turns, Goal(label, NO_WORSE))
        for name, turns in results.items()
        for label in turns
        if name in DURABLE_SHAPES and label not in CANDIDATES
    ]


def byte_rows(results: Results) -> list[dict[str, str]]:
    """One row for each limit on the bytes that a call writes."""
    rows = []
    for name in (name for name, shape in DURABLE_SHAPES.items() if name in results and shape.work == "bytes"):
        written, limit = results[name][DURABLE][0]["bytes"], DURABLE_SHAPES[name].bytes_max
        verdict = "must" if written <= limit else "MISSED"
        rows.append({"shape": name, "bytes a call": short(written), "must": short(limit), "reached": verdict})
    return rows


def _judged(name: str, turns: Mapping[str, Sequence[Turn]], goal: Goal) -> dict[str, str]:
    times = ratios(turns[DURABLE], turns[goal.against])
    return {
        "shape": name,
        "against": goal.against,
        "times as fast": f"{median(times):.2f}",
        "range": f"{min(times):.2f} to {max(times):.2f}",
        "must": f"{goal.must:g}",
        "aim": f"{goal.aim or '-'}",
        "reached": reached(median(times), goal.must, goal.aim),
    }


def ratios(turns: Sequence[Turn], others: Sequence[Turn]) -> list[float]:
    """How many times as fast each turn was as its neighbour: what slows both down cancels out."""
    return [turn["per_s"] / other["per_s"] for turn, other in zip(turns, others, strict=True)]


def rate(turns: Sequence[Turn]) -> float:
    """The median of the calls, or the events, per second."""
    return median(turn["per_s"] for turn in turns)
