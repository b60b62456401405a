"""Plots a *sweep*: a run that repeats an experiment for several values of one parameter, such as several drop rates.

Steps that differ in more than that parameter, as in the slowed member, belong to different *series*.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, islice, pairwise
from textwrap import fill, shorten
from typing import Any, Final, NamedTuple

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.patheffects import withStroke

from raft_actors.analysis.arguments import frame_of
from raft_actors.analysis.frames import attach_note, key_columns, note_of, tags_of
from raft_actors.analysis.plots.figures import BAND, FAILURES, MARKERS, SERIES, axes_for, latency_axis
from raft_actors.analysis.plots.text import literal
from raft_actors.analysis.run import Run, cached
from raft_actors.analysis.stats.disturbances import BEHIND, DISTURBED
from raft_actors.analysis.stats.faults import (
    AMOUNT,
    NO_FAULT,
    STEP_PREFIX,
    FaultDescription,
    FaultSets,
    attached_sets,
    fault_sets,
)
from raft_actors.analysis.stats.seeds import SEED
from raft_actors.analysis.stats.summary import TAG_PREFIX, grouped_ops, summary
from raft_actors.analysis.wording import bound_columns, counted, kinds_of, number, percent, with_infinite_failures
from raft_actors.common.checks import checked
from raft_actors.errors import ConfigError

DRAWN: Final = ("p50_ms", "p90_ms", "p99_ms")
DASHES: Final[tuple[Any, ...]] = ("-", "--", ":")
"""The line of each quantile, where the colours tell the series apart."""
ARROW: Final = r"$\uparrow$"
UNBOUNDED: Final = "no confidence\ninterval"
FAINT: Final = 0.3
"""The opacity of the line to a point without a confidence interval."""
LEGEND_CHARACTERS: Final = 26
TITLE_CHARACTERS: Final = 110
POOLED: Final = ("op", "status", "t_invoke", "t_return", "latency_ms", "server", "term", "error", "marked")
"""The columns of `ops` that the title and the pooled steps need."""
HALO: Final = withStroke(linewidth=2.5, foreground="white")
"""Keeps a number legible where a line crosses it."""
LABEL_PLACES: Final = (((0, -13), "center"), ((-2, 6), "right"), ((2, 9), "left"))
LINEAR_RANGE_MAX: Final = 50
"""Steps that span a larger factor get a logarithmic axis."""
DROPPED: Final = {"drop_request": "requests", "drop_reply": "replies"}
MEMBER_WITH_ROLE: Final = re.compile(r"member \d+ \((leader|follower)\)")
LABELLED_STEPS_MAX: Final = 8
"""With more steps than this, their numbers would cover each other."""
SHADES: Final = {DISTURBED: "#E4E4E4", BEHIND: "#FBF3C4"}
WARNING_CHARACTERS: Final = 130
"""Characters in a line of evidence."""
INCHES: Final = 4.8
FAILURES_HEIGHT: Final = 0.2
"""The height of the panel of failures, as a fraction of the height of the panel of latencies."""


@checked()
def plot_sweep(run: Run | pd.DataFrame, parameter: str | None = None, *, ax: Axes | None = None) -> Axes:
    """Plots p50, p90 and p99 of the latency, and the share of failures, against a parameter of the faults or steps.

    The numbers are those of `summary(run, by="fault")`. So a failure ranks as slower than every answer, and a quantile
    among the failures has an arrow at the top instead of a point. A band is the 95 % confidence interval. Where the
    data give none, the band has a gap, the point is hollow, and the line to it is faint. The time without the fault is
    drawn at 0. If a whole run is passed, a step with a `warning` is shaded, and its evidence is written below.

    Steps are comparable only with the same target and under the same other faults. Each series of comparable steps gets
    its own colour. The title counts the operations that are in no series.

    In a frame from `concat`, the runs that differ only in the key "seed" form one series, which pools their
    operations. Any other key separates series, unless it is the `parameter`.
    If each run has one strength of a fault, as in a grid with the keys "drop" and "seed", the runs form one curve.

    Example:
        analysis.plot_sweep(analysis.concat({0: one, 1: other, 2: third}, names=["seed"]))

    Args:
        run: A run, from `load_run`; or its `ops`, or those of several runs from `concat`.
        parameter: A numeric parameter in `summary(run, by="fault")`, such as "drop_request", "delay_ms_max" or
            "step_rate"; or a numeric key of `concat`, or a numeric tag of the spans. By default the one that has the
            most different values within a series, or else the first key with several values, or else the only one.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes of the latencies. The panel of the failures is attached below them.

    Raises:
        ConfigError: `run` is neither a run nor a frame. Or no operation met a fault with such a parameter. Or the run
            has several parameters and varies none, and no `parameter` is given.
    """
    runs = list(_summarised_runs(run))
    parameter, is_tag = _chosen_parameter(run, runs, parameter)
    if is_tag:
        runs, parameter = list(_summarised_runs(_with_tag_as_step(run, parameter))), STEP_PREFIX + parameter
    runs = _keyed_by(runs, parameter)
    swept = _swept_across(runs, parameter)
    by_label: defaultdict[str, list[pd.DataFrame]] = defaultdict(list)
    for each in runs:
        for label, steps in _series_of(each, parameter, swept):
            by_label[label].append(steps)
    rows = {
        label: pd.concat(steps, ignore_index=True).sort_values(parameter, kind="stable")
        for label, steps in islice(by_label.items(), len(SERIES))
    }
    seeds = {each.keys[SEED] for each in runs if SEED in each.keys}
    series = {label: _pooled(runs, steps, parameter) if seeds else steps for label, steps in rows.items()}
    drawn = pd.concat(rows.values()).drop_duplicates(["run", "fault"])

    axes = axes_for(ax, run, height=INCHES) if isinstance(run, Run) else axes_for(ax, ops=run, height=INCHES)
    positive = drawn.loc[drawn[parameter] > 0, parameter]
    if positive.max() > LINEAR_RANGE_MAX * positive.min():
        axes.set_xscale("symlog", linthresh=positive.min())
    _draw_latencies(axes, series, parameter)
    failures = axes.inset_axes((0, -FAILURES_HEIGHT - 0.06, 1, FAILURES_HEIGHT), sharex=axes)
    _draw_failures(failures, series, parameter)
    _draw_warnings(axes, failures, drawn.dropna(subset="warning"), parameter, is_alone=len(series) == 1)
    kinds = kinds_of(_ops_of(runs, drawn, parameter))
    title = f"Latency and failures of {drawn['count'].sum():,} {kinds}"
    if len(series) == 1 and (common := next(iter(series))):
        title += f", all with {_short(common)}"
    if seeds:
        title += f", from {counted(len(seeds), 'seed')}"
    if left_out := sum(each.table["count"].sum() for each in runs) - drawn["count"].sum():
        title += f" ({counted(int(left_out), 'other is', 'others are')} left out)"
    axes.set_title(literal(fill(title, TITLE_CHARACTERS)), loc="left", fontsize=10)
    return axes


@cached
def swept_parameter(run: Run) -> str | None:
    """Returns the strength of a fault, or the parameter of a step, that has the most values within one series; None if
    none has two. The time without the fault is no value: every run has such a time, if only while it is set up."""
    return _most_varied(fault_sets(run))


class _SummarisedRun(NamedTuple):
    keys: dict[str, Any]
    """What tells the run from the others in a frame from `concat`."""
    sets: FaultSets
    table: pd.DataFrame
    """Its `summary` by fault, with its position in the column `run`."""
    ops: pd.DataFrame


def _summarised_runs(source: Run | pd.DataFrame) -> Iterator[_SummarisedRun]:
    if isinstance(source, Run):
        run = replace(source, ops=source.ops.drop(columns="fault", errors="ignore"))  # a user may have renamed faults
        table = summary(run, "fault").assign(run=0)
        yield _SummarisedRun({}, fault_sets(run), table, run.ops.filter(POOLED))
        return
    ops = frame_of(source, "ops", "fault")
    for position, (label, rows) in enumerate(ops.groupby("run") if "run" in ops else [(None, ops)]):
        keys = {name: rows[name].iloc[0] for name in key_columns(ops)}
        table = summary(rows, "fault").assign(run=position, warning=None, evidence=None)
        yield _SummarisedRun(keys, attached_sets(rows, label), table, rows.filter(POOLED))


def _with_tag_as_step(source: Run | pd.DataFrame, tag: str) -> pd.DataFrame:
    """Returns the rows as if each value of the tag had been marked as a step."""
    ops, _ = grouped_ops(source, ["fault", TAG_PREFIX + tag])
    note, values = note_of(ops), ops[TAG_PREFIX + tag]
    steps = {f"step {tag}={value}": {STEP_PREFIX + tag: value} for value in values.dropna().unique().tolist()}
    for sets in (note.setdefault("faults", {NO_FAULT: []}), *note.get("faults_by_run", {}).values()):
        sets |= {f"{name} + {step}": [*sets[name], (step, steps[step])] for name in sets for step in steps}
    ops = ops.assign(fault=ops["fault"].astype("string") + (f" + step {tag}=" + values.astype("string")).fillna(""))
    attach_note(ops, note)
    return ops


def _chosen_parameter(
    source: Run | pd.DataFrame, runs: Sequence[_SummarisedRun], given: str | None
) -> tuple[str, bool]:
    """Returns the parameter, and whether it is a tag."""
    keys = pd.DataFrame([each.keys for each in runs]).drop(columns=[SEED, "run"], errors="ignore")
    keys = keys.select_dtypes("number")
    of_faults = dict.fromkeys(name for each in runs for name in each.sets.parameters().select_dtypes("number"))
    choices, tags = [*of_faults, *keys], list[str]()
    if not choices or given not in (None, *choices):
        tags = list(tags_of(source).select_dtypes("number").columns)
    if not (choices := choices + tags):
        raise ConfigError(
            "pass a run whose operations met a fault with a numeric parameter, such as `drop` or `delay`, or a step "
            "that `mark_step` has given one, or a span with a numeric tag. Join runs with `analysis.concat`, because "
            "`pandas.concat` may lose the parameters"
        )
    varied = chain((_most_varied(each.sets) for each in runs), (name for name in keys if keys[name].nunique() > 1))
    only_choice = choices[0] if len(choices) == 1 else None
    if (parameter := given or next(filter(None, varied), only_choice)) is None:
        raise ConfigError(
            f"this run is no sweep, because no fault or step has two values of a parameter: pass one of {choices} as "
            "`parameter`, or compare the faults with `plot_tail(run, by='fault')`"
        )
    if parameter not in choices:
        raise ConfigError(f"pass one of this run's parameters as `parameter`: {choices}")
    return str(parameter), parameter in tags


def _keyed_by(runs: list[_SummarisedRun], parameter: str) -> list[_SummarisedRun]:
    """If a fault's parameter varies only between the runs, makes it their key, in place of the keys that repeat it."""
    found = [
        {fault.parameters[parameter] for fault in chain(*run.sets.by_name.values()) if parameter in fault.parameters}
        for run in runs
    ]
    if not all(len(each) == 1 or (not each and AMOUNT.fullmatch(parameter)) for each in found):
        return runs
    values = [min(each, default=0) for each in found]
    if (count := len({*values})) == 1:
        return runs
    keys = pd.DataFrame([run.keys for run in runs])
    repeats = [name for name in keys if keys[name].nunique() == len({*zip(keys[name], values, strict=True)}) == count]
    return [
        run._replace(keys={name: key for name, key in run.keys.items() if name not in repeats} | {parameter: value})
        for run, value in zip(runs, values, strict=True)
    ]


def _swept_across(runs: Sequence[_SummarisedRun], key: str) -> set[str]:
    """Returns the names of the faults and steps that a key of `concat` stands for: those whose strength occurs with
    only one of the key's values."""
    names, values = defaultdict(set), defaultdict(set)
    for run in (run for run in runs if key in run.keys):
        for fault in chain(*run.sets.by_name.values()):
            given = fault.parameters.items()
            if strength := tuple(each for each in given if type(each[1]) in (int, float) or each[0] == "network_name"):
                names[strength].add(fault.name)
                values[strength].add(run.keys[key])
    if len({run.keys.get(key) for run in runs}) == 1:
        return set()
    return {name for strength in names if len(values[strength]) == 1 for name in names[strength]}


def _steps_across(run: _SummarisedRun, swept: set[str]) -> dict[str, str]:
    """Returns the run's sets by their series, which is named after the faults that are not `swept`.

    The time before or after a swept fault is no step, or each run would have two points in the same series.
    """
    by_others: defaultdict[str, list[str]] = defaultdict(list)
    for name in run.table["fault"]:
        faults = {fault.name for fault in run.sets.by_name.get(name, ())}
        others = (" + ".join(sorted(faults - swept)) or NO_FAULT) if faults & swept else name
        by_others[others].append(name)
    steps: dict[str, str] = {}
    for others, names in by_others.items():
        with_swept = [name for name in names if name != others] or names
        steps |= {others: with_swept[0]} if len(with_swept) == 1 else {name: name for name in names}
    return steps


def _series_of(run: _SummarisedRun, parameter: str, swept: set[str]) -> Iterator[tuple[str, pd.DataFrame]]:
    """Yields the label and the steps of each series to which this run contributes."""
    if parameter in run.keys:
        series = {label: {name: run.keys[parameter]} for label, name in _steps_across(run, swept).items()}
    else:
        series = _series(run.sets, parameter)
    keys = [f"{name}={value}".removeprefix("run=") for name, value in run.keys.items() if name not in (SEED, parameter)]
    for label, values in series.items():
        # Each seed elects another leader, so a role makes steps comparable, and a member's number does not.
        conditions = MEMBER_WITH_ROLE.sub(r"\1", label) if SEED in run.keys else label
        parts = [part for part in (*keys, conditions) if part not in ("", NO_FAULT)]
        yield ", ".join(parts), _steps(run.table, parameter, values)


def _ops_of(runs: Sequence[_SummarisedRun], steps: pd.DataFrame, parameter: str) -> pd.DataFrame:
    """Returns the operations of these steps, with their run's position in `run`, and the parameter in `value`."""
    ops: pd.DataFrame = pd.concat(
        runs[position].ops[runs[position].sets.of_ops == fault].assign(run=position, value=value)
        for position, fault, value in steps[["run", "fault", parameter]].itertuples(index=False)
    )
    return ops


def _pooled(runs: Sequence[_SummarisedRun], steps: pd.DataFrame, parameter: str) -> pd.DataFrame:
    """Returns a step for each value of the parameter, of the operations of all seeds."""
    table = summary(_ops_of(runs, steps, parameter), "value")
    shares = steps.filter(list(DROPPED)).groupby(steps[parameter].to_numpy()).first().reset_index(drop=True)
    return table.assign(**{**shares, parameter: table["value"]}, warning=None)


def _most_varied(sets: FaultSets) -> str | None:
    numbers = sets.parameters().select_dtypes("number")
    value_counts = {
        name: max(len({*values.values()}) for values in _comparable_steps(sets, name).values())
        for name in numbers.columns
        if AMOUNT.fullmatch(name) or name.startswith(STEP_PREFIX)
    }
    # Of equally varied parameters the first wins, but the upper end of a range says more than its lower end.
    value_counts = dict(sorted(value_counts.items(), key=lambda item: item[0].endswith("_min")))
    return max((name for name, count in value_counts.items() if count > 1), key=value_counts.__getitem__, default=None)


class _Conditions(NamedTuple):
    """What the steps of a series have in common."""

    other_faults: str
    """The name of their set without the swept fault."""
    arguments: str
    """The swept fault's target and other arguments."""
    is_grid: bool
    """Whether `arguments` has numbers, which the time without the fault would not share."""


def _steps(table: pd.DataFrame, parameter: str, values: Mapping[str, float]) -> pd.DataFrame:
    """Returns the rows of these sets, with their values. The table lacks a value that a newer fault hides."""
    steps = table[table["fault"].isin(list(values))]
    return steps.assign(**{parameter: [values[name] for name in steps["fault"]]}).sort_values(parameter)


def _series(sets: FaultSets, parameter: str) -> dict[str, dict[str, float]]:
    """Returns each series' values by set, under its label. A lone step is a series only if there is no longer one."""
    groups = _comparable_steps(sets, parameter)
    groups = {conditions: values for conditions, values in groups.items() if len(values) > 1} or groups
    series = {}
    for conditions, values in groups.items():
        # A step with the value 0 is a better baseline than a warm-up. And outside a marked step, its value is unknown.
        if all(values.values()) and not parameter.startswith(STEP_PREFIX) and not conditions.is_grid:
            values.setdefault(conditions.other_faults or NO_FAULT, 0)
        series[", ".join(filter(None, [conditions.arguments, conditions.other_faults]))] = values
    return series


def _comparable_steps(sets: FaultSets, parameter: str) -> dict[_Conditions, dict[str, float]]:
    """Groups the sets that have the parameter by their conditions. Returns the parameter's value in each set.

    Other numbers may vary along with the parameter, as the shares of requests and of replies do. But if two steps then
    have the same value, as in a grid, the other numbers are conditions too. If each marked step has faults of its own,
    such as another network, its parameter stands for those faults.
    """
    for is_grid in (False, True):
        groups: defaultdict[_Conditions, dict[str, float]] = defaultdict(dict)
        for name, faults in sets.by_name.items():
            for swept in [fault for fault in faults if parameter in fault.parameters][-1:]:
                groups[_conditions(faults, swept, parameter, is_grid)][name] = swept.parameters[parameter]
        if all(len({*values.values()}) == len(values) for values in groups.values()):
            break
    by_name = {name: value for values in groups.values() for name, value in values.items()}
    has_own_faults = len({each.other_faults for each in groups}) == len({*by_name.values()}) == len(by_name) > 1
    if parameter.startswith(STEP_PREFIX) and has_own_faults and len({each.arguments for each in groups}) == 1:
        return {next(iter(groups))._replace(other_faults=""): by_name}
    return groups


def _conditions(faults: list[FaultDescription], swept: FaultDescription, parameter: str, is_grid: bool) -> _Conditions:
    arguments = [
        f"{name}={value}"
        for name, value in swept.parameters.items()
        if name != parameter and not name.endswith("_node") and (is_grid or isinstance(value, str | bool))
    ]
    other_faults = " + ".join(sorted({fault.name for fault in faults} - {swept.name}))
    return _Conditions(other_faults, " ".join(filter(None, [swept.target, *arguments])), is_grid)


def _short(label: str) -> str:
    return shorten(label, 50, placeholder=" ...")


def _draw_latencies(axes: Axes, series: Mapping[str, pd.DataFrame], parameter: str) -> None:
    """A lone series has a colour for each quantile, and its numbers. Else a colour tells the series apart."""
    is_alone, has_arrows, has_hollow_points, bands = len(series) == 1, False, False, []
    for steps, series_colour in zip(series.values(), SERIES, strict=False):
        values = steps[parameter]
        for position, column in enumerate(DRAWN):
            colour, dashes = (SERIES[position], "-") if is_alone else (series_colour, DASHES[position])
            has_hollow_points |= _draw_curve(axes, steps, parameter, column, colour, MARKERS[position], dashes)
            bands.append((steps, column, colour))
            if is_alone and len(steps) <= LABELLED_STEPS_MAX:
                _write_numbers(axes, steps[[parameter, column]].dropna(), colour, position)
            among_failures = values[with_infinite_failures(steps)[column] == math.inf]
            if len(among_failures):
                heights, at_the_top = [0.9 + 0.04 * position] * len(among_failures), axes.get_xaxis_transform()
                axes.scatter(among_failures, heights, marker=ARROW, s=70, color=colour, transform=at_the_top)
                has_arrows = True
    shown = [name for column in DRAWN for name in (column, *bound_columns(column))]
    known_ms = pd.concat(series.values()).filter(shown).melt()["value"].loc[lambda ms: ms > 0]
    low_ms, high_ms = (known_ms.min(), known_ms.max()) if len(known_ms) else (1, 1000)
    span = max(10, high_ms / low_ms)
    # Leave space for the numbers, the arrows, and the mark of a simulation.
    axes.set_ylim(low_ms / span**0.1, high_ms * span ** (0.27 if has_arrows else 0.18))
    for steps, column, colour in bands:
        _draw_band(axes, steps, parameter, column, colour)
    latency_axis(axes)
    warnings = pd.concat(series.values())["warning"].dropna().unique()
    shades = [Patch(color=SHADES[warning], label=warning) for warning in warnings]
    if any(steps[bound_columns(column)[0]].count() for steps, column, _ in bands):
        shades.insert(0, Patch(color="#666666", label="95 % confidence\ninterval", **BAND))
    entries = [*_legend_entries(list(series), has_arrows, has_hollow_points), *shades]
    axes.legend(handles=entries, loc="upper left", bbox_to_anchor=(1.01, 1), frameon=False, fontsize=9)
    axes.grid(color="#000000", alpha=0.08)
    axes.tick_params(labelbottom=False)


def _draw_curve(
    axes: Axes, steps: pd.DataFrame, parameter: str, column: str, colour: str, marker: str, dashes: Any
) -> bool:
    """Draws one quantile of a series. Returns whether a point has no interval, and so is hollow."""
    points, is_bounded = steps[[parameter, column]].to_numpy("float64"), steps[bound_columns(column)[0]].notna()
    axes.plot(*points.T, color=colour, linestyle=dashes, alpha=FAINT, zorder=3)
    firm = [points[at : at + 2] for at, ends in enumerate(pairwise(is_bounded)) if all(ends)]
    axes.add_collection(LineCollection(firm, color=colour, linestyle=dashes, zorder=3), autolim=False)
    faces = [colour if each else "white" for each in is_bounded]
    axes.scatter(*points.T, marker=marker, facecolor=faces, edgecolor=colour, zorder=4)
    return bool((steps[column].notna() & ~is_bounded).any())


def _draw_band(axes: Axes, steps: pd.DataFrame, parameter: str, column: str, colour: str) -> None:
    """Shades the confidence interval. The band reaches the top where its upper bound is among the failures."""
    low, high = (steps[name] for name in bound_columns(column))
    high = high.fillna(axes.get_ylim()[1]).where(low.notna())
    axes.fill_between(steps[parameter], low, high, color=colour, **BAND)
    axes.vlines(steps[parameter], low, high, color=colour, linewidth=0.7)  # a lone step has no area


def _write_numbers(axes: Axes, points: pd.DataFrame, colour: str, position: int) -> None:
    # Each quantile has its own side of the point, because two quantiles are often almost equal.
    offset_pt, alignment = LABEL_PLACES[position]
    style: dict[str, Any] = {"textcoords": "offset points", "ha": alignment, "fontsize": 8, "color": colour}
    for value, ms in points.to_numpy():
        axes.annotate(number(ms), (value, ms), offset_pt, path_effects=[HALO], zorder=5, **style)


def _legend_entries(labels: list[str], has_arrows: bool, has_hollow_points: bool) -> list[Line2D]:
    entry, entries = partial(Line2D, [], []), []
    if len(labels) > 1:
        for label, colour in zip(labels, SERIES, strict=False):
            text = fill(_short(label) or "no other condition", LEGEND_CHARACTERS)
            entries.append(entry(color=colour, linewidth=4, label=literal(text)))
    for position, column in reversed(list(enumerate(DRAWN))):  # in the order of the lines
        colour, dashes = (SERIES[position], DASHES[0]) if len(labels) == 1 else ("#666666", DASHES[position])
        entries.append(
            entry(color=colour, marker=MARKERS[position], linestyle=dashes, label=column.removesuffix("_ms"))
        )
    if has_hollow_points:
        entries.append(entry(color="#666666", marker="o", markerfacecolor="white", linestyle="", label=UNBOUNDED))
    if has_arrows:
        entries.append(entry(color="#000000", marker=ARROW, linestyle="", label="among the\nfailures"))
    return entries


def _draw_failures(axes: Axes, series: Mapping[str, pd.DataFrame], parameter: str) -> None:
    colours = [FAILURES["unknown"]] if len(series) == 1 else SERIES
    for steps, colour in zip(series.values(), colours, strict=False):
        axes.plot(steps[parameter], steps["failed_share"], color=colour, marker="X", clip_on=False)
    steps = pd.concat(series.values())
    values, shares = steps[parameter], steps["failed_share"]
    top = max(0.01, shares.to_numpy().max(initial=0))
    axes.set_ylim(0, 1.4 * top)
    axes.set_yticks([0, top], [percent(0), percent(top)])
    if len(series) == 1 and len(steps) <= LABELLED_STEPS_MAX:
        style: dict[str, Any] = {"textcoords": "offset points", "ha": "center", "fontsize": 8, "color": colours[0]}
        for value, share in zip(values, shares, strict=True):
            axes.annotate(percent(share), (value, share), (0, 6), **style)
    label = parameter.removeprefix(STEP_PREFIX)
    if parameter in DROPPED:
        parts = [part for column, part in DROPPED.items() if column in steps and steps[column].equals(values)]
        label = f"share of {' and of '.join(parts)} dropped (whole calls are lost, not packets)"
        axes.xaxis.set_major_formatter(lambda share, _: percent(round(share, 10)))
    else:
        axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.10g}")
    axes.set_xlabel(literal(label), fontsize=9)
    axes.set_ylabel("failed", fontsize=9)
    axes.tick_params(labelsize=9)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="x", color="#000000", alpha=0.08)


def _draw_warnings(latencies: Axes, failures: Axes, steps: pd.DataFrame, parameter: str, *, is_alone: bool) -> None:
    """Shades these steps in both panels, and writes their evidence below."""
    lines = []
    for value, fault, warning, evidence in steps[[parameter, "fault", "warning", "evidence"]].itertuples(index=False):
        for axes in (latencies, failures):
            axes.vlines(value, 0, 1, transform=axes.get_xaxis_transform(), color=SHADES[warning], lw=30, zorder=0)
        name = percent(value) if parameter in DROPPED else f"{value:g}"
        where = f"At {name}" if is_alone else f"Under “{fault}”"
        lines.append(fill(f"{where}, {evidence}.", WARNING_CHARACTERS) + "\n")
    if lines:
        style: dict[str, Any] = {"textcoords": "offset points", "fontsize": 8, "va": "top"}
        text = literal("".join(lines[:LABELLED_STEPS_MAX]))
        failures.annotate(text, (0, 0), (0, -38), xycoords="axes fraction", **style)
