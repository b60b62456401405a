"""Writes a run's report as one self-contained HTML page, which needs no network.

A *run* is a store's recorded activity. `write_report` shows the result of the linearizability check, then plots,
sortable tables and the run's setup. `write_comparison` compares the speed of two runs. `raft-analysis report` calls
both.
"""

from __future__ import annotations

import base64
import html
from collections.abc import Iterable, Iterator, Mapping
from io import BytesIO
from pathlib import Path
from string import Template
from typing import Any, Final

import pandas as pd
from matplotlib.figure import Figure
from pandas.api.types import is_bool_dtype, is_integer, is_numeric_dtype

from raft_actors.analysis.arguments import require_run
from raft_actors.analysis.checker.by_version import OrderVerdict
from raft_actors.analysis.checker.history import KEYED
from raft_actors.analysis.checker.search import Judgement, Verdict
from raft_actors.analysis.checker.verdict import RunVerdict
from raft_actors.analysis.plots.actors import plot_actor_crashes, plot_attribute_writes, plot_call_times
from raft_actors.analysis.plots.figures import (
    conditions,
    overview,
    plot_lag,
    plot_percentiles,
    plot_tail,
    plot_tails,
    resources,
)
from raft_actors.analysis.plots.violation import timeline_of
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.actors import actor_crashes, attribute_writes, call_times
from raft_actors.analysis.stats.comparison import compare
from raft_actors.analysis.stats.outages import leader_gaps, longest_gap, unavailability
from raft_actors.analysis.stats.replication import elections, rpc_latency
from raft_actors.analysis.stats.summary import summary
from raft_actors.analysis.wording import (
    actor_name,
    byte_size,
    counted,
    fault_name,
    in_seconds,
    left_out,
    main_phase,
    measure,
    number,
)
from raft_actors.errors import WrongArgumentType
from raft_actors.recording.schema import WRITE_OPS

DPI: Final = 112
"""A picture of ten inches then has the 1,120 pixels of the page, and is shown as it was drawn."""
TIMELINES_MAX: Final = 3
"""Maximum number of timelines of illegal keys."""
ROWS_MAX: Final = 500
"""Maximum rows of a table."""
HEAD_CHARACTERS: Final = 8
"""A longer name of a column may break."""
WORD_CHARACTERS: Final = 18
"""A longer text in a table may break anywhere."""
AT_ONCE_S: Final = 0.1
"""A gap that begins less than this many seconds after a fault is reported at the fault's time."""
OPERATIONS_NOTE: Final = (
    "rate: acknowledged operations per second of active_s, the time in which such operations ran. Latencies are of "
    "acknowledged operations. A quantile with too few samples is left out: a p99 needs a hundred."
)
PHASES_NOTE: Final = "during: in flight during a fault. after: invoked within 10 s of a fault's end. steady: the rest."
FAULTS_NOTE: Final = (
    "gap: the longest time in which writes or reads waited and none was answered, until the fault was over and a new "
    "leader had answered, or else until the next fault; it follows the answer at last_ok_before. "
    "detect, elect, first_commit: from the fault until a member "
    "campaigned, until one led, and until it had answered a write. longest: the slowest operation meanwhile."
)
CHANGES_NOTE: Final = "gap: as for faults. It is the time between the answers at last_ok_before and first_ok_after."
ELECTIONS_NOTE: Final = "campaign: from the start of the winner's campaign until it led."
CALLS_NOTE: Final = (
    "wait, run, pickle, commit: the parts of the mean call. The time in Ray's queue, before the actor takes a call, is "
    "not included. errors: calls that ended with an exception."
)
WRITES_NOTE: Final = "Starts and background work are included. (results): the results that are stored for retries."
CRASHES_NOTE: Final = (
    "down: from the last message of a process, which an idle actor sends every second, to the next start. gap: until "
    "the state was loaded. replayed: later calls that were answered from a stored record. unconfirmed: recorded "
    "write-behind calls after the last recorded commit. unfinished: the methods of calls without a recorded answer."
)
INTERNAL: Final = ("boot_id", "format", "monotonic_start_ns", "t_end", "utc_start_ns")
"""Fields of meta.json that the page shows in another form, or that mean nothing to a reader."""
TONES: Final = {"faster": "good", "slower": "bad"}
"""The tone of each verdict of `compare`. A *tone* is a finding's CSS class: "good", "bad", or "open" for undecided."""
SENTENCES: Final = {
    Judgement.OK: ("good", "The history is linearizable: one order of the operations explains all results."),
    Judgement.ILLEGAL: ("bad", "The history is not linearizable: the store lost or mixed something up."),
    Judgement.UNKNOWN: ("open", "Whether the history is linearizable could not be decided."),
}

PAGE: Final = Template(r"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>$title</title>
<style>
:root { color-scheme: light dark; --ink: #1a1a1a; --paper: #ffffff; --soft: #6b6b6b; --line: #dddddd; --good: #00704f;
  --bad: #b3400a; --open: #8a5a00; }
@media (prefers-color-scheme: dark) { :root { --ink: #ececec; --paper: #161616; --soft: #a0a0a0; --line: #3a3a3a;
  --good: #4ecb9f; --bad: #ff9460; --open: #f0c060; } }
body { margin: 0 auto; max-width: 70rem; padding: 1rem; font: 16px/1.5 system-ui, sans-serif; color: var(--ink);
  background: var(--paper); }
h1 { font-size: 1.3rem; margin: 0; } h2 { font-size: 1.1rem; margin: 2.5rem 0 .5rem; }
h3 { font-size: 1rem; margin: 1.8rem 0 0; } h3 + p { margin: .2rem 0 .6rem; }
summary { cursor: pointer; color: var(--soft); font-size: .85rem; }
.soft { color: var(--soft); margin: 0 0 1.5rem; } .verdict { font-size: 1.25rem; margin: .3rem 0; }
.good { color: var(--good); } .bad { color: var(--bad); } .open { color: var(--open); }
img { width: 100%; min-width: 44rem; height: auto; background: #ffffff; border-radius: 4px; }
img.as-drawn { width: auto; min-width: 0; max-width: none; }
.note { color: var(--soft); margin: 0 0 .5rem; font-size: .85rem; } .wide { overflow-x: auto; }
table { border-collapse: collapse; font-size: .8rem; font-variant-numeric: tabular-nums; }
th, td { padding: .25rem .4rem; border-bottom: 1px solid var(--line); text-align: right; vertical-align: bottom; }
.text { text-align: left; } td { white-space: nowrap; }
td.long { white-space: normal; overflow-wrap: anywhere; min-width: 5rem; }
th button { all: unset; cursor: pointer; font-weight: 600; }
th button:focus-visible { outline: 2px solid; }
th button[data-up="1"]::after { content: " \2191"; } th button[data-up="0"]::after { content: " \2193"; }
</style>
</head>
<body>
<h1>$title</h1>
<p class="soft">$conditions</p>
$findings
$body
<script>
for (const table of document.querySelectorAll("table")) {
  const body = table.tBodies[0];
  table.querySelectorAll("th button").forEach((button, column) => button.addEventListener("click", () => {
    const up = button.dataset.up !== "1";
    table.querySelectorAll("th button").forEach(other => delete other.dataset.up);
    button.dataset.up = up ? "1" : "0";
    const value = row => row.cells[column].dataset.value ?? row.cells[column].textContent;
    const compare = (a, b) => isNaN(a) || isNaN(b) ? String(a).localeCompare(String(b)) : a - b;
    [...body.rows].sort((a, b) => (up ? 1 : -1) * compare(value(a), value(b))).forEach(row => body.append(row));
  }));
}
</script>
</body>
</html>
""")


def write_report(run: Run, verdict: RunVerdict, path: str | Path) -> None:
    """Writes a run's report as one HTML page.

    Args:
        run: A run, from `load_run`.
        verdict: The result of `check_run(run)`.
        path: The HTML file to write.

    Raises:
        ConfigError: The arguments are not a run and a verdict.
        OSError: The file cannot be written.
    """
    faults = _with_fault_names(require_run(run), unavailability(run))
    if not isinstance(verdict, RunVerdict):
        raise WrongArgumentType("pass the run's verdict, as `analysis.check_run(run)` returns it")
    gaps, elected = leader_gaps(run), elections(run)
    changes = gaps[gaps["leader_before"].notna() & (gaps["t_leader"] >= 0)]
    open_loop_ops = _from_invocation(run.ops[run.ops["t_intended"].notna()])
    parts = [
        *_violations(verdict),
        _picture("What happened", overview(run)),
        _table("Faults, and what each cost", faults, FAULTS_NOTE) if len(faults) else "",
        *_durable_actors(run),
        _table("Operations", summary(run.ops), OPERATIONS_NOTE) if len(run.ops) else "",
        _table("Open-loop operations, timed from when the client began them", summary(open_loop_ops))
        if len(open_loop_ops)
        else "",
        _table("Operations by phase", summary(run, "phase"), PHASES_NOTE) if len(run.ops) and len(faults) else "",
        _table("Changes of leader", changes, CHANGES_NOTE) if len(changes) else "",
        _table("Elections", elected, ELECTIONS_NOTE) if len(elected) else "",
        _picture("Latency by quantile", plot_percentiles(run).figure) if len(run.ops) else "",
        _picture("The slowest operations", plot_tail(run).figure) if len(run.ops) else "",
        _picture("How far members were behind", plot_lag(run).figure) if len(run.samples) else "",
        _picture("What members used", resources(run)) if len(run.samples) else "",
        _table("Calls between processes", rpc_latency(run.rpcs)) if len(run.rpcs) else "",
        _table("Conditions", pd.DataFrame(sorted(_flattened(_readable(run.meta))), columns=["what", "value"])),
    ]
    title = str(run.meta.get("name", run.path.name))
    _write_page(path, title, conditions(run, named=False), _findings(run, verdict, faults), parts)


def _durable_actors(run: Run) -> Iterator[str]:
    """Renders three questions, each with its answer, a figure and a folded table."""
    times, writes, crashes = call_times(run), attribute_writes(run), actor_crashes(run)
    if times.empty and writes.empty and crashes.empty:
        return
    yield '<h2 id="durable-actors">Durable actors</h2>'
    for question, answer, plot, table, note in (
        ("Where does a call's time go?", _slowest_method, plot_call_times, times, CALLS_NOTE),
        ("Which actor and attribute writes the most?", _largest_writer, plot_attribute_writes, writes, WRITES_NOTE),
        ("What did each crash cost?", _most_restarts, plot_actor_crashes, crashes, CRASHES_NOTE),
    ):
        yield f"<h3>{html.escape(question)}</h3>\n<p>{html.escape(answer(table))}</p>"
        yield _picture("", plot(run).figure, alt=question)
        if len(table):
            yield f"<details><summary>The numbers</summary>{_table('', table, note)}</details>"


def _slowest_method(times: pd.DataFrame) -> str:
    if times.empty:
        return "No call was answered."
    row = times.iloc[0].to_dict()
    name = actor_name(row["key"], row["class_name"], row["method"])
    text = f"The slowest method is {name}: {number(row['mean_ms'])} ms a call, {main_phase(row)}."
    # A busy store can hide the method whose own code is slow. Name that method too, unless it is row 0, named above.
    if longest_run_row := times["run_ms"].argmax():
        row = times.iloc[longest_run_row].to_dict()
        name = actor_name(row["key"], row["class_name"], row["method"])
        text += f" The longest in its own code is {name}: {number(row['run_ms'])} ms."
    return f"{text} The time in Ray's queue is not included."


def _largest_writer(writes: pd.DataFrame) -> str:
    if writes.empty:
        return "Nothing was written."
    row = writes.iloc[0]
    name = actor_name(row["key"], row["class_name"], row["attribute"])
    return f"{name} wrote {byte_size(row['bytes'])}, which is {100 * row['share']:.0f} % of what the actors wrote."


def _most_restarts(restarts: pd.DataFrame) -> str:
    if restarts.empty:
        return "No actor was restarted."
    worst = restarts[restarts["key"] == restarts["key"].value_counts().idxmax()]
    name, others = actor_name(*worst.iloc[-1][["key", "class_name"]]), len(restarts) - len(worst)
    cost = f"{name} had {counted(len(worst), 'restart')}, which cost {worst['gap_ms'].sum() / 1000:,.1f} s."
    # For each method, the number of crashes at which one of its calls was unfinished; the highest first.
    if len(suspects := worst["unfinished"].str.split(", ").explode().value_counts()):
        cost += f" At {suspects.iloc[0]} of them, a call of {suspects.index[0]} has no recorded answer."
        cost += " That call need not be the cause."
    return f"{cost} Other actors had {counted(others, 'restart')}." if others else cost


def _with_fault_names(run: Run, costs: pd.DataFrame) -> pd.DataFrame:
    """Returns the faults' costs with each fault's name, as the pictures have it, and its end."""
    faults = run.faults
    names = list(map(fault_name, faults["kind"], faults["target"], faults["params"]))
    shown = costs.drop(columns=["fault_id", "kind", "target", "t_start", "first_ok_after"])
    return faults.assign(fault=names)[["fault", "t_start", "t_end"]].join(shown)


def _from_invocation(ops: pd.DataFrame) -> pd.DataFrame:
    """Recomputes latency from the invocation: the store's part. Users waited longer if a client fell behind."""
    return ops.assign(latency_ms=(ops["t_return"] - ops["t_invoke"]).astype("float64") / 1e6)


def write_comparison(one: Run, other: Run, path: str | Path) -> None:
    """Writes an HTML page that shows both runs, and says whether `other` was faster than `one`.

    Args:
        one: The baseline run.
        other: The run that is compared with it.
        path: The HTML file to write.

    Raises:
        ConfigError: `one` or `other` is not a run.
        OSError: The file cannot be written.
    """
    runs = {"one": require_run(one), "other": require_run(other)}
    table = compare(one, other)
    findings = [
        (TONES[row["verdict"]], _difference(row))
        for row in table[table["verdict"].isin(list(TONES))].to_dict("records")
    ]
    if not findings:
        findings = [("good", "No difference in latency that chance would not explain.")]
    facts = [conditions(run, named=False).split(", ") for run in runs.values()]
    if facts[0] != facts[1]:
        # For each run, the facts that the other run does not have.
        differing = [", ".join(fact for fact in each if fact not in facts[1 - at]) for at, each in enumerate(facts)]
        findings.append(
            ("open", f"The runs had different conditions: {' against '.join(each or '-' for each in differing)}.")
        )
    findings += [("open", f"Run {name}: {sentence}.") for name, run in runs.items() for sentence in run.gaps]
    parts = [
        _table("Latency of acknowledged operations", table) if len(table) else "",
        _picture("The slowest operations", plot_tails(runs).figure),
        *(_picture(f"What happened: {name}", overview(run)) for name, run in runs.items()),
    ]
    names = [str(run.meta.get("name", run.path.name)) for run in runs.values()]
    _write_page(path, " against ".join(names), "; ".join(map(conditions, runs.values())), findings, parts)


def _difference(row: Mapping[Any, Any]) -> str:
    which = "The median" if row["quantile"] == 0.5 else f"The {100 * row['quantile']:g}th percentile"
    return f"{row['op']}: {row['verdict']}. {which} went from {number(row['one_ms'])} to {number(row['other_ms'])} ms."


def _write_page(
    path: str | Path, title: str, subtitle: str, findings: Iterable[tuple[str, str]], parts: Iterable[str]
) -> None:
    page = PAGE.substitute(
        title=html.escape(title),
        conditions=html.escape(subtitle),
        findings="\n".join(f'<p class="verdict {tone}">{html.escape(text)}</p>' for tone, text in findings),
        body="\n".join(filter(None, parts)),
    )
    Path(path).write_text(page, encoding="utf-8")


def _findings(run: Run, verdict: RunVerdict, faults: pd.DataFrame) -> Iterator[tuple[str, str]]:
    """Yields the headline findings, each as (tone, sentence)."""
    yield SENTENCES[verdict.judgement]
    if not (run.ops["op"].isin(KEYED - WRITE_OPS) & (run.ops["status"] == "ok")).any():
        yield "open", "No client read a key, so whether what was written is still there is not known."
    elif verdict.judgement is Judgement.OK:
        yield "good", "Nothing was lost of what clients read again."
    for reason in dict.fromkeys([*verdict.reasons, *run.gaps]):
        yield "open", f"{reason[:1].upper()}{reason[1:]}."
    if verdict.actors_left_out:
        yield "open", left_out(verdict.actors_left_out)
    yield _longest_silence(run, faults)


def _violations(verdict: RunVerdict) -> Iterator[str]:
    """Renders the calls of each linearizability violation."""
    if verdict.judgement is not Judgement.ILLEGAL:
        return
    shown: list[Verdict | OrderVerdict] = [verdict.order] if verdict.order.calls else []
    for count, each in enumerate([*shown, *verdict.illegal[:TIMELINES_MAX]]):
        yield _picture("" if count else "The calls that have no order", timeline_of(each), "as-drawn")
    yield _table("The same as rows", verdict.failing_rows())


def _longest_silence(run: Run, faults: pd.DataFrame) -> tuple[str, str]:
    """Describes the run's longest time without an acknowledgement, whether or not a fault caused it."""
    if _lacks_operations(run):
        return "open", "The longest gap in the answers to writes or reads is not available: rows are missing."
    longest = longest_gap(run)
    if not longest["gap_ms"] > 0:
        return "open", "The longest gap in the answers to writes or reads is not available: no client waited."
    tone = "good" if longest["gap_ms"] < 1000 else "open"
    text = f"The longest gap in the answers to writes or reads was {number(longest['gap_ms'])} ms"
    until = longest["first_ok_after"]
    earlier = faults if until is None else faults[faults["t_start"] < until]
    if earlier.empty:
        return tone, f"{text}, until {'the run ended' if until is None else f'{until / 1e9:.1f} s'}."
    # Name the first fault whose own gap this is, or else the last fault that began before the gap ended.
    with_this_gap = earlier[earlier["gap_ms"] == longest["gap_ms"]]
    fault = with_this_gap.iloc[0] if len(with_this_gap) else earlier.iloc[-1]
    began_s, fault_s = (longest["last_ok_before"] or 0) / 1e9, fault["t_start"] / 1e9
    if began_s - fault_s < AT_ONCE_S:
        return tone, f"{text}, after “{fault['fault']}” at {fault_s:.1f} s."
    return tone, f"{text}, at {began_s:.1f} s: {began_s - fault_s:.1f} s after “{fault['fault']}”."


def _lacks_operations(run: Run) -> bool:
    """Whether rows of `ops` are missing, which makes a gap look longer than it was."""
    meta = run.meta
    if meta["closed"] and not meta["complete"] and len(run.ops) != meta.get("rows", {}).get("ops", 0):
        return True
    return any(meta.get(name, {}).get("ops") for name in ("dropped", "malformed", "lines_unreadable"))


def _picture(title: str, figure: Any, kind: str = "", alt: str = "") -> str:
    assert isinstance(figure, Figure)
    with BytesIO() as file:
        figure.savefig(file, format="png", dpi=DPI)
        data = base64.b64encode(file.getvalue()).decode("ascii")
    head = f"<h2>{html.escape(title)}</h2>\n" if title else ""
    image = f'<img class="{kind}" alt="{html.escape(alt or title)}" src="data:image/png;base64,{data}">'
    return f'{head}<div class="wide">{image}</div>'


def _table(title: str, frame: pd.DataFrame, note: str = "") -> str:
    shown = in_seconds(frame).head(ROWS_MAX)
    are_numbers = [is_numeric_dtype(kind) and not is_bool_dtype(kind) for kind in shown.dtypes]
    heads = "".join(map(_head, shown.columns, are_numbers))
    rows = "".join(
        f"<tr>{''.join(map(_cell, shown.columns, row, are_numbers))}</tr>\n"
        for row in shown.itertuples(index=False, name=None)
    )
    cut = f"<p>The first {ROWS_MAX} of {len(frame):,} rows.</p>" if len(frame) > ROWS_MAX else ""
    body = f'<div class="wide"><table><thead><tr>{heads}</tr></thead><tbody>\n{rows}</tbody></table></div>{cut}'
    note_html = f'<p class="note">{html.escape(note)}</p>\n' if note else ""
    head = f"<h2>{html.escape(title)}</h2>\n" if title else ""
    return f"{head}{note_html}{body}"


def _head(name: str, is_number: bool) -> str:
    """Renders a column heading. A long one may wrap near its middle, to keep the table within the page."""
    # The break comes after the first underscore from about the middle on; 0 means no break.
    cut = name.find("_", len(name) // 2 - 2, -2) + 1 if len(name) > HEAD_CHARACTERS else 0
    text = "<wbr>".join(html.escape(part) for part in (name[:cut], name[cut:]) if part)
    kind = "" if is_number else ' class="text"'
    return f"<th{kind}><button>{text}</button></th>"


def _cell(column: str, value: Any, is_number: bool) -> str:
    if pd.isna(value):
        return '<td data-value="-1">-</td>' if is_number else '<td class="text" data-value="-1">-</td>'
    if not is_number:
        kind = "text long" if len(str(value)) > WORD_CHARACTERS else "text"
        return f'<td class="{kind}">{html.escape(str(value))}</td>'
    if is_integer(value):
        return f'<td data-value="{value}">{value:,}</td>'
    return f'<td data-value="{float(value)!r}">{measure(column, value)}</td>'


def _readable(meta: dict[str, Any]) -> dict[str, Any]:
    """Returns the run's metadata in the form that the page shows."""
    lasted = {} if meta.get("t_end") is None else {"lasted": f"{meta['t_end'] / 1e9:,.1f} s"}
    began = pd.Timestamp(meta["utc_start_ns"], unit="ns").strftime("%Y-%m-%d %H:%M:%S UTC")
    return {name: value for name, value in meta.items() if name not in INTERNAL} | {"recorded from": began} | lasted


def _flattened(meta: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yields (name, value) for each entry that is not empty. A nested entry gets a name such as "versions.ray"."""
    for name, value in meta.items():
        if isinstance(value, dict):
            yield from _flattened(value, f"{prefix}{name}.")
        elif value not in (None, "", [], ()):
            yield f"{prefix}{name}", str(value)
