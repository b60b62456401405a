"""Alternates the turns of a durable actor and of what it is compared with, and makes tables of the results."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from statistics import median
from typing import Final

from tests.benchmarks.against import checkout, reached
from tests.benchmarks.durable.actors import DURABLE, EVERY_CALL, EVERY_SECOND, NOT_SAVED
from tests.benchmarks.durable.subjects import CHECKPOINT_EVERY_S
from tests.benchmarks.durable.table import DURABLE_SHAPES, WRITE_BEHIND, DurableShape
from tests.benchmarks.figures import median_ratio, short
from tests.benchmarks.shapes.side import Turn
from tests.benchmarks.shapes.table import Target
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

BASE: Final = "base"
SHORT_TURN: Final = 0.5
"""The share of a turn that gives a steady rate where no work is left for later."""
LONG_TURN: Final = 1.5
"""With write-behind, a turn has to span several commits."""
WARM_UP_S: Final = 0.2


def run_durable(base: str | None, shapes: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """`base`: a commit, or a folder with a checkout, whose durable actors are measured too."""
    results, sentence = {}, conditions(size)
    with ExitStack() as stack:
        sides = {DURABLE: stack.enter_context(running_side("here", REPOSITORY, size.cpus))}
        if base is not None:
            tree = stack.enter_context(checkout(REPOSITORY, base))
            sides[BASE] = stack.enter_context(running_side(BASE, tree, size.cpus))
        with until_a_failure(say):
            for number, name in enumerate(shapes, start=1):
                results[name] = _measure(DURABLE_SHAPES[name], sides, size)
                rates = ", ".join(f"{label} {short(_rate(turns))}" for label, turns in results[name].items())
                say(f"{number} of {len(shapes)}, {name}, per second: {rates}")
    return Run(results, f"{sentence}.")


def _measure(shape: DurableShape, sides: Mapping[str, SideProcess], size: Size) -> dict[str, list[Turn]]:
    here = sides[DURABLE]
    if shape.settings == WRITE_BEHIND:
        contenders = {DURABLE: Contender(here, DURABLE, LONG_TURN)}
    else:
        contenders = {label: Contender(side, DURABLE, SHORT_TURN) for label, side in sides.items()}
    if not shape.is_event:
        contenders[NOT_SAVED] = Contender(here, NOT_SAVED, contenders[DURABLE].share / 2)
    if shape.has_checkpoints:
        contenders[EVERY_CALL] = Contender(here, EVERY_CALL, SHORT_TURN / 2)
        contenders[EVERY_SECOND] = Contender(here, EVERY_SECOND, CHECKPOINT_EVERY_S / size.seconds)
    _on_each(sides.values(), "prepare_durable", shape)
    if not shape.is_event:
        for contender in contenders.values():
            contender.turn(WARM_UP_S)
    measured = alternate(contenders, size.turns, size.seconds)
    if shape.bytes_max is not None:
        for label, size_bytes in zip(sides, _on_each(sides.values(), "bytes_per_call", shape), strict=True):
            measured[label][0]["bytes"] = size_bytes
    return measured


def _on_each(sides: Collection[SideProcess], method: str, shape: DurableShape) -> list[float]:
    """Calls the method on all sides at the same time."""
    for side in sides:
        side.send(method, shape)
    return [side.receive() for side in sides]


def call_rows(results: Results, shapes: Iterable[str] = DURABLE_SHAPES) -> list[dict[str, str]]:
    """One row for each of these shapes that counts calls: the calls per second of each candidate."""
    return [
        {"state and call": DURABLE_SHAPES[name].title, "settings": DURABLE_SHAPES[name].settings}
        | {
            label: short(_rate(results[name][label])) if label in results[name] else "-"
            for label in (DURABLE, NOT_SAVED, EVERY_CALL, EVERY_SECOND)
        }
        for name in shapes
        if name in results and not DURABLE_SHAPES[name].is_event
    ]


def cost_rows(results: Results) -> list[dict[str, str]]:
    """The bytes that a call writes, and the seconds that an event takes."""
    turns = {DURABLE_SHAPES[name]: measured[DURABLE] for name, measured in results.items()}
    costs = {shape.title: f"{short(turns[shape][0]['bytes'] / 1000)} kB written" for shape in turns if shape.bytes_max}
    costs |= {shape.title: f"{1 / _rate(turns[shape]):.1f} s" for shape in turns if shape.is_event}
    return [{"what": title, "cost": cost} for title, cost in costs.items()]


def target_rows(results: Results) -> list[dict[str, str]]:
    """One row for each target that the run can judge. A speed is the median of the ratios within each turn."""
    rows = []
    for name, turns in results.items():
        shape = DURABLE_SHAPES[name]
        if (other := NOT_SAVED if shape.settings == WRITE_BEHIND else BASE) in turns:
            times = median_ratio(*([turn["per_s"] for turn in turns[label]] for label in (DURABLE, other)))
            verdict = reached(Target("per_s", shape.must, shape.aim), times)
            rows.append((name, f"speed / {other}", f"{times:.2f}", f"{shape.must:g}", f"{shape.aim or '-'}", verdict))
        if shape.bytes_max is not None:
            size_bytes = turns[DURABLE][0]["bytes"]
            measure = "bytes" + (f" (base: {short(turns[BASE][0]['bytes'])})" if BASE in turns else "")
            verdict = "must" if size_bytes <= shape.bytes_max else "MISSED"
            rows.append((name, measure, short(size_bytes), short(shape.bytes_max), "-", verdict))
    return [dict(zip(("shape", "measure", "value", "must", "aim", "reached"), row, strict=True)) for row in rows]


def _rate(turns: Sequence[Turn]) -> float:
    return median(turn["per_s"] for turn in turns)
