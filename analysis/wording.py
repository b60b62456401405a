"""Formats numbers, tables and fault names, so that the terminal, the plots and the HTML report show the same text.

pandas is not imported at run time, because the command line must load without it.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from raft_actors.analysis.terminal import printable

if TYPE_CHECKING:
    import pandas as pd

TIMES: Final = (
    "t_invoke",
    "t_start",
    "t_end",
    "t_leader",
    "last_ok_before",
    "first_ok_after",
    "t_gap_start",
    "t_last_seen",
    "t_next_start",
)
"""Columns in ns since the run's start; a person reads them in seconds."""
PHASE_NAMES: Final = {"wait_ms": "waiting", "run_ms": "running", "pickle_ms": "pickling", "commit_ms": "committing"}
CALLED: Final = {
    "enter": "acquire/wait (request)",
    "standing": "acquire/wait (check)",
    "withdraw": "acquire/wait (give up)",
    "confirm": "barrier.wait (confirm)",
    "wait_queue": "lock/barrier (read state)",
    "grant_lease": "lease",
    "end_lease": "release/end",
    "enqueue": "queue.put",
    "await_room": "queue.put (wait)",
    "claimed": "queue.claim (read items)",
    "queue": "queue.state",
    "purge_queue": "queue.clear",
    "forget": "delete (lock, queue ...)",
}
"""For each `op` that is named like no public method: the call that it is part of."""
FAILED: Final = "failed"
"""Stands in a table for a latency that is among the failures. "-" stands for too little data."""
RANKED: Final = re.compile(r"(mean|max|p[\d.]+)_ms|(?P<side>one_|other_)ms")
"""The columns of `summary`, `percentiles` and `compare` in which a failure ranks as slower than every answer."""
RAFT_SAFETY: Final = {
    "ok": "the members' leaders and logs have Raft's safety properties",
    "illegal": "the members' leaders or logs violate Raft's safety properties",
    "unknown": "whether the members' leaders and logs have Raft's safety properties could not be decided",
}
"""What the verdict of `check_raft` says, by the value of its judgement."""
RANKED_NOTE: Final = (
    f'A failure ranks as slower than every answer. "{FAILED}": the percentile is among the failures. "-": it needs '
    "more data, such as 100 operations for p99."
)
NAME_CHARACTERS: Final = 30
SEEDS_NAMED_MAX: Final = 4
KINDS_NAMED_MAX: Final = 3
OTHER_PROGRAMS: Final = "other programs took over a third of the machine's CPU"
INTERVALS_NOTE: Final = "In brackets: the 95 % confidence interval, where the data can bound the percentile."
THESE_RUNS_NOTE: Final = (
    "The verdicts hold only for these two runs. Runs on Ray also differ by chance: to judge a change, join five runs "
    "of each side with `analysis.concat`, and pass them to `analysis.compare`."
)


def number(value: float) -> str:
    """Three significant digits, and all digits before the point: 0.0123, 38.4, 188, 1,005."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def percent(share: float) -> str:
    """0 %, 0.0123 %, 38.4 %."""
    return f"{number(100 * share)} %"


def measure(column: str, value: float) -> str:
    """A value in a table. Seconds keep their milliseconds, even late in a run."""
    if value == math.inf and RANKED.fullmatch(column):
        return FAILED
    if column.endswith("failed_share"):
        return percent(value)
    return f"{value:,.3f}" if column.endswith("_s") else number(value)


def with_infinite_failures(frame: pd.DataFrame) -> pd.DataFrame:
    """Returns a table of latencies with infinity in place of each NaN that is among the failures.

    In a row with a failure, that is every NaN: if there are too few operations for a quantile, its rank is the last.
    """
    latencies = {}
    for name in map(str, frame.columns):
        if (match := RANKED.fullmatch(name)) and (shares := f"{match['side'] or ''}failed_share") in frame:
            latencies[name] = frame[name].mask(frame[name].isna() & (frame[shares] > 0), math.inf)
    return frame.assign(**latencies)


def bound_columns(column: str) -> tuple[str, str]:
    """Returns the columns of a quantile's confidence interval: "p99_low_ms" and "p99_high_ms" for "p99_ms"."""
    quantile = column.removesuffix("_ms")
    return f"{quantile}_low_ms", f"{quantile}_high_ms"


def split_intervals(frame: pd.DataFrame) -> tuple[pd.DataFrame, dict[str, list[str]]]:
    """Returns the frame without the bounds of its quantiles, and for each quantile a text for each row, such as
    " [4.9, 6]". The text is empty without an interval, and has "failed" for a bound among the failures."""
    texts = {}
    for name in frame.columns:
        if {*(bounds := bound_columns(str(name)))} <= {*frame}:
            pairs = frame[list(bounds)].astype("float64").to_numpy().tolist()
            texts[name] = [
                "" if math.isnan(low) else f" [{number(low)}, {FAILED if math.isnan(high) else number(high)}]"
                for low, high in pairs
            ]
    return frame.drop(columns=[bound for name in texts for bound in bound_columns(name)]), texts


def in_seconds(frame: pd.DataFrame) -> pd.DataFrame:
    """Returns the frame with its `TIMES` in seconds, and `_s` added to their names."""
    seconds = {name: frame[name].astype("Float64") / 1e9 for name in TIMES if name in frame}
    return frame.assign(**seconds).rename(columns={name: f"{name}_s" for name in seconds})


def table(frame: pd.DataFrame) -> str:
    """Returns the frame as text for a terminal, with "-" for what is missing. The evidence of warnings follows."""
    shown = in_seconds(without_unused_warnings(frame)).drop(columns="evidence", errors="ignore")
    shown, intervals = split_intervals(with_infinite_failures(shown))
    floats = [name for name in shown.columns if shown[name].dtype.kind == "f"]
    texts = {name: [measure(name, value) for value in shown[name].fillna(0)] for name in floats}
    texts |= {name: list(map(str.__add__, texts[name], intervals[name], strict=True)) for name in intervals}
    text = printable_table(shown.assign(**texts).astype(object).where(shown.notna(), "-"))
    return "\n".join([text, *map(printable, warning_lines(frame))])


def printable_table(frame: pd.DataFrame) -> str:
    """Returns the frame as pandas prints it, but with control characters escaped, in the cells and in the headings."""
    formatters = [str if kind.kind != "O" else lambda value: printable(str(value)) for kind in frame.dtypes]
    return frame.rename(columns=printable).to_string(index=False, formatters=formatters)


def other_programs(node: str | None) -> str:
    """Says what overloaded the machine with this address. None stands for the recorder's machine."""
    return OTHER_PROGRAMS + ("" if node is None else f" on node {node:.80}")


def without_unused_warnings(frame: pd.DataFrame) -> pd.DataFrame:
    """Leaves out the columns about warnings if no row has a warning."""
    columns = frame.filter(["warning", "evidence", "disturbed"])
    is_used = any(value != 0 for name in columns for value in columns[name].dropna())
    return frame if is_used else frame.drop(columns=columns.columns)


def warning_lines(frame: pd.DataFrame) -> list[str]:
    """Returns a sentence with the evidence of each row that has a warning."""
    if "warning" not in frame:
        return []
    # A step of a sweep is named by its parameters, which precede `count`. Any other row is named by its first column.
    columns = list(frame.columns)
    naming = columns[: columns.index("count")] if "count" in columns and "fault" not in columns else columns[:1]
    lines = []
    for row in frame.dropna(subset="warning").to_dict("records"):
        names = (f"{name} {row[name]:g}" if isinstance(row[name], float) else f"{name} {row[name]}" for name in naming)
        lines.append(f"Warning, {', '.join(names)} ({row['warning']}): {row['evidence']}.")
    return lines


def fault_name(kind: object, target: object, params: object = None) -> str:
    """Names a row of `run.faults`.

    Examples: "kill member 1", "kill peer 1" for one of its processes, "partition 0|1,2", "drop 5 %", "cut 0->*".
    If the fault's call named a role: "kill leader", "kill leader's peer", "cut leader->*".
    """
    given = json.loads(params) if isinstance(params, str) else {}
    if roles := roles_by_member(given):
        target = "".join(roles.get(part, part) for part in re.split(r"(,|\||->)", str(target)))
        if only := given.get("only"):
            return f"{kind} {target}'s {only}"
    if kind == "move_leader":
        return f"move leader to {target}"
    if member := re.fullmatch(r"(s?)(\d+)", str(target)):  # "1" is member 1, and "s1" is its server
        return f"{kind} {'server' if member[1] else given.get('only') or 'member'} {member[2]}"
    rules = [rule for rule in given.get("rules", ()) if rule["kind"] == kind]
    amounts = [percent(rule["probability"]) for rule in rules if "probability" in rule]
    amounts += ["{}..{} ms".format(*rule["ms"]) for rule in rules if isinstance(rule.get("ms"), list)]
    where = target if isinstance(target, str) and target != "*->*" else ""
    return " ".join(filter(None, [str(kind), " / ".join(dict.fromkeys(amounts)), where]))


def roles_by_member(params: Mapping[str, Any]) -> dict[str, str]:
    """Returns the roles that a fault's call has named, by the text of each member's number: `{"2": "leader"}`."""
    return {str(member): role for role, member in params.get("roles", {}).items()}


def counted(count: int, what: str, plural: str = "") -> str:
    return f"{count:,} {what if count == 1 else plural or f'{what}s'}"


def as_called(ops: pd.DataFrame) -> pd.DataFrame:
    """Returns operations, or a table about them, with the names of `CALLED` in `op`. Spans have such names already."""
    if "marked" in ops or "op" not in ops:
        return ops
    return ops.assign(op=ops["op"].map(lambda name: CALLED.get(name, name)))


def kinds_of(ops: pd.DataFrame) -> str:
    """Says which operations a figure shows: "put operations", or "get and put operations". Of many kinds, it names
    the most frequent: "get, put and other operations"."""
    kinds = [str(kind) for kind, count in as_called(ops)["op"].value_counts().items() if count] if "op" in ops else []
    kinds = sorted(kinds) if len(kinds) <= KINDS_NAMED_MAX else [*sorted(kinds[: KINDS_NAMED_MAX - 1]), "other"]
    what = "spans" if "marked" in ops else "operations"
    return f"{' and '.join(filter(None, [', '.join(kinds[:-1]), *kinds[-1:]]))} {what}".lstrip()


def simulated(seeds: Iterable[int | None]) -> str:
    """Says which of some runs were simulated, given each run's seed or None; "" if none was.

    Examples: "simulated with seed 7", "simulated with 8 seeds from 0 to 7", "partly simulated with seeds 1, 2".
    """
    given = set(seeds)
    known = sorted(seed for seed in given if seed is not None)
    if not known:
        return ""
    if len(known) > SEEDS_NAMED_MAX:
        which = f"{len(known):,} seeds from {known[0]} to {known[-1]}"
    else:
        which = f"{'seed' if len(known) == 1 else 'seeds'} {', '.join(map(str, known))}"
    return f"{'partly ' if None in given else ''}simulated with {which}"


def duration(ms: float) -> str:
    """38.4 ms, 2.01 s."""
    return f"{number(ms)} ms" if ms < 999.5 else f"{number(ms / 1000)} s"


def actor_name(key: str, class_name: str, part: str = "") -> str:
    """Names a durable actor, or one of its methods or attributes: "Cart (shop/7)", "Cart.add (shop/7)"."""
    key = re.sub(r"^\.unnamed/(.{6}).*", r"unnamed \1", key.removeprefix(".entities/"))
    name = f"{class_name}{' ' if part.startswith('(') else '.'}{part}" if part else class_name
    return _shortened(name) if key == class_name else f"{_shortened(name)} ({_shortened(key)})"


def _shortened(name: str) -> str:
    half = NAME_CHARACTERS // 2
    return name if len(name) <= NAME_CHARACTERS else f"{name[: half - 1]}…{name[-half:]}"


def main_phase(times: Mapping[Any, Any]) -> str:
    """Names the longest phase in a row of `calls` or of `call_times`: "93 % running"."""
    phase = max(PHASE_NAMES, key=times.__getitem__)
    return f"{100 * times[phase] / (sum(times[each] for each in PHASE_NAMES) or 1):.0f} % {PHASE_NAMES[phase]}"
