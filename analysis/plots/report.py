"""Composes a run's report, and the comparison of two runs. `raft-analysis report` writes both.

A *run* is a store's recorded activity. The report goes from what the user asked to what runs beneath: the result of an
experiment, whether anything was lost or slow (answers.py) and why, the durable actors, the store, and the run's setup.
A part that the run has nothing for is left out. page.py has the HTML.
"""

from __future__ import annotations

import html
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Literal

import pandas as pd
from rich import filesize

from raft_actors.analysis.answers import (
    Finding,
    caller_name,
    outcome_of_chaos,
    overloaded_machines,
    stopped_members,
    was_anything_lost,
    was_anything_slow,
    was_raft_safe,
)
from raft_actors.analysis.arguments import require_run
from raft_actors.analysis.checker.by_version import OrderVerdict
from raft_actors.analysis.checker.raft import RaftVerdict, check_raft
from raft_actors.analysis.checker.search import Judgement, Verdict
from raft_actors.analysis.checker.verdict import RunVerdict
from raft_actors.analysis.frames import detail, is_of_actors
from raft_actors.analysis.overloads import overload_warning
from raft_actors.analysis.plots.actors import plot_actor_crashes, plot_attribute_writes, plot_call_times, plot_calls
from raft_actors.analysis.plots.breakdown import plot_breakdown
from raft_actors.analysis.plots.figures import (
    axes_for,
    conditions,
    has_one_member,
    overview,
    plot_lag,
    plot_percentiles,
    plot_tail,
    plot_tails,
    resources,
    without_pyplot,
)
from raft_actors.analysis.plots.messages import election_after_fault, plot_messages
from raft_actors.analysis.plots.page import answers, command, headline, link, picture, table, write_page
from raft_actors.analysis.plots.sweep import plot_sweep, swept_parameter
from raft_actors.analysis.plots.violation import timeline_of
from raft_actors.analysis.replay import REPLAY
from raft_actors.analysis.run import Run, origin_of, processes_of, with_cache
from raft_actors.analysis.stats.actors import actor_crashes, attribute_writes, call_times, host_deaths
from raft_actors.analysis.stats.comparison import ONLY_IN, compare
from raft_actors.analysis.stats.disturbances import WARNING, stalls
from raft_actors.analysis.stats.faults import NO_FAULT, fault_sets, program_ops
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.stats.member_changes import with_changes
from raft_actors.analysis.stats.outages import distributions, leader_gaps, unavailability
from raft_actors.analysis.stats.parts import (
    default_grouping,
    has_parts,
    meanings,
    program_spans,
    slowest_operations,
    slowest_spans,
)
from raft_actors.analysis.stats.replication import elections, rpc_latency, snapshots
from raft_actors.analysis.stats.series import window_for
from raft_actors.analysis.stats.summary import BOUNDS, QUANTILES, summary
from raft_actors.analysis.wording import (
    OTHER_PROGRAMS,
    RANKED_NOTE,
    THESE_RUNS_NOTE,
    actor_name,
    as_called,
    counted,
    fault_name,
    main_phase,
    number,
    percent,
)
from raft_actors.common.checks import checked
from raft_actors.errors import WrongArgumentType
from raft_actors.recording.schema import ACTIVATION, COMMAND, SETUP_CLIENT

SWEEP_INCHES: Final = 3.5
"""The height of a sweep's figure, which leaves space for the breakdown on the first screen."""
TIMELINES_MAX: Final = 3
"""Maximum number of timelines of illegal keys."""
OPERATIONS_NOTE: Final = (
    "An operation is one request, so a wait for a lock has several; “Spans” has its whole time. "
    "failed_share: operations without an answer. rate: ok operations per second of active_s, the time in which such "
    f"operations ran. {RANKED_NOTE}"
)
SPANS_NOTE: Final = (
    "A span is a call that waits or needs several operations, or a block of store.span. failed_share: spans that "
    f"raised an error or never ended. {RANKED_NOTE}"
)
BY_FAULT_NOTE: Final = (
    f"An operation counts where it was due or invoked, or with a fault that began in its first half. {RANKED_NOTE}"
)
RPCS_NOTE: Final = "The latencies are of the answered calls. A lost call is repeated, and counts in its operation."
SNAPSHOTS_NOTE: Final = "taken: from the member's own state. installed: transferred from another member."
COLLECTIONS_NOTE: Final = (
    "The last counts of the run. live: entities in memory. sleeping: entities only in the store. overdue: messages "
    "that have been due for over a minute. failing: messages whose last delivery has failed."
)
PHASES_NOTE: Final = "during: in flight during a fault. after: invoked within 10 s of a fault's end. steady: the rest."
FAULTS_NOTE: Final = (
    "gap: the longest time in which writes or reads waited and none was answered, while the fault was in force and "
    "until the store had recovered. A waiter for a lock or an item sends no request, and may wait longer: see “Spans”. "
    "Faults that overlap show the same gap and election. "
    "detect, elect, first_commit: from the fault until a member "
    "campaigned, until one led, and until it had answered a write. longest: the slowest operation meanwhile."
)
STALLS_NOTE: Final = (
    "Times in which a process had work due, and did not do it, or in which a disk took that long for one sync. A stall "
    "without an explanation is a disturbance, most often by other programs on the machine. "
    f"machine: {OTHER_PROGRAMS}."
)
CHANGES_NOTE: Final = (
    "reason: what the former and the new leader have recorded. gap: as for faults, between the answers at "
    "last_ok_before and first_ok_after."
)
ELECTIONS_NOTE: Final = (
    "campaign: from the winner's pre-vote until it led. pre_candidates: members that asked whether they could win this "
    "term. failed_pre_votes: such questions during this term that began no election."
)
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
TONES: Final[dict[str, Literal["good", "bad", "open"]]] = {
    "more failures": "bad",
    "slower": "bad",
    "cannot tell": "open",
    "too short": "open",
    "outage": "open",
    "fewer failures": "good",
    "faster": "good",
}
"""The tone of each verdict of `compare`, except "no change" and those of `ONLY_IN`."""


@checked()
@without_pyplot()
def write_report(run: Run, verdict: RunVerdict, path: str | Path) -> None:
    """Writes a run's report as one HTML page, with the result of `check_raft` too.

    A report in the run's directory links the `replay.html` that is there.

    Args:
        run: A run, from `load_run`.
        verdict: The result of `check_run(run)`.
        path: The HTML file to write, with mode 0600. A file or a link of this name is replaced.

    Raises:
        ConfigError: The arguments are not a run and a verdict.
        OSError: The file cannot be written.
    """
    run = with_cache(require_run(run))
    if not isinstance(verdict, RunVerdict):
        raise WrongArgumentType("pass the run's verdict, as `analysis.check_run(run)` returns it")
    lost, experiment = was_anything_lost(run, verdict), list(_experiment(run))
    of_raft = check_raft(run)
    safety = was_raft_safe(of_raft)
    lost += [finding for finding in safety if finding not in lost]  # both checks may name the same gap
    timeline = picture("", overview(run), alt="What happened")
    # A program of durable actors has not made the store's operations itself, so its calls come first.
    breakdown, slowest = _causes(run)
    causes = [slowest] if experiment else [breakdown, slowest]
    actors = [*_durable_actors(run), *_collections(run)]
    parts = [
        *map(command, _commands(run)),
        *map(headline, safety[:1] if of_raft.violations else []),
        _link_to_replay(run, Path(path)),
        *map(headline, stopped_members(run)),
        *map(headline, overloaded_machines(run)),
        *([*map(headline, outcome_of_chaos(run, verdict)), timeline] if _is_chaos(run) else []),
        *([headline(lost[0]), experiment[0], breakdown, *experiment[1:]] if experiment else []),
        answers({"Was anything lost?": lost, "Was anything slow?": was_anything_slow(run)}),
        *_raft_violations(of_raft),
        *_violations(verdict),
        *([*actors, *causes] if is_of_actors(run).all() else [*causes, *actors]),
        *_store(run, "" if _is_chaos(run) else timeline),
        "<h2>Conditions</h2>",
        table("", pd.DataFrame(sorted(_flattened(_readable(run.meta))), columns=["what", "value"])),
    ]
    write_page(path, str(run.meta.get("name", run.path.name)), _contents(run), parts)


def _link_to_replay(run: Run, report: Path) -> str:
    is_beside_it = (run.path / REPLAY).is_file() and report.parent.resolve() == run.path.resolve()
    return link(REPLAY, "Watch the replay: the members' roles, messages and logs in motion") if is_beside_it else ""


def _commands(run: Run) -> list[str]:
    return list(detail(run.events[run.events["kind"] == COMMAND], "line").dropna().astype(str))


def _is_chaos(run: Run) -> bool:
    """Whether the faults were random. Their strengths then differ by chance, so they are no sweep."""
    return any("--chaos" in line.split() for line in _commands(run))


def _contents(run: Run) -> str:
    """Says what the program did, as in "35.3 s: 197 calls of 1 durable actor, on a store of 3 members"."""
    is_activation = run.calls["method"] == ACTIVATION
    actors = len({each.key for each in processes_of(run)})
    entities, own_count = run.calls.loc[is_activation, "key"].nunique(), len(program_ops(run))
    callees = [counted(actors, "durable actor")] if actors else []
    callees += [counted(entities, "entity", "entities")] if entities else []
    done = [f"{counted((~is_activation).sum(), 'call')} of {' and '.join(callees)}"] if callees else []
    done += [f"{counted(own_count, 'operation')} of {caller_name(run)}"] if own_count or not done else []
    if setup_count := (run.ops["client"] == SETUP_CLIENT).sum():
        done.append(f"{setup_count:,} that prepare the experiment or read the keys back")
    members = f", on a store of {counted(size, 'member')}" if (size := run.meta.get("cluster_size")) else ""
    origin = f", {origin_of(run)}" if origin_of(run) else ""
    return f"{end_ns(run) / 1e9:,.1f} s{origin}: {', and '.join(done)}{members}"


def _experiment(run: Run) -> Iterator[str]:
    """Renders the result of a sweep, or of one kind of fault that was repeated; nothing for any other run."""
    if _is_chaos(run):
        return
    if swept_parameter(run):
        yield picture("", plot_sweep(run, ax=axes_for(None, run, height=SWEEP_INCHES)).figure, alt="The sweep")
        yield _by_fault(run, "")
    elif with_changes(run).faults["kind"].nunique() == 1 and (costs := unavailability(run))["elect_ms"].count() > 1:
        yield table("What the repeated fault cost", distributions(costs))


def _causes(run: Run) -> tuple[str, str]:
    """Renders the breakdown of the latency, and the slowest operations and spans; nothing for too old a run."""
    if not has_parts(run):
        return "", ""
    breakdown = picture("", plot_breakdown(run, default_grouping(run)).figure, alt="What the latency is made of")
    slowest = slowest_operations(run).drop(columns="why")
    parts = [table("The slowest operations", slowest, " ".join(meanings(slowest["cause"])))]
    if len(spans := slowest_spans(run).drop(columns="why")):
        parts += [
            table(
                "Spans",
                _by_op(run, program_spans(run))[["op", "count", "failed_share", *QUANTILES, *BOUNDS]],
                SPANS_NOTE,
            ),
            picture("", plot_breakdown(run, frame="spans").figure, alt="What the spans are made of"),
            table("The slowest spans", spans, " ".join(meanings(spans["cause"]))),
        ]
    return breakdown, "\n".join(parts)


def _by_op(run: Run, rows: pd.DataFrame) -> pd.DataFrame:
    # As a frame, a damaged file's duplicate rows would be rejected.
    return summary(replace(run, ops=as_called(rows)))


def _by_fault(run: Run, title: str) -> str:
    by_fault = summary(run, "fault")
    columns = ["fault", "count", "failed_share", "rate", *QUANTILES, *BOUNDS, *WARNING]
    return table(title, by_fault[columns], BY_FAULT_NOTE)


def _raft_violations(verdict: RaftVerdict) -> Iterator[str]:
    if verdict.violations:
        yield "<h2>Violations of Raft's safety properties</h2>"
        yield table("", pd.DataFrame({"violation": map(str, verdict.violations)}))


def _violations(verdict: RunVerdict) -> Iterator[str]:
    """Renders the calls of each linearizability violation, even if a gap may explain it."""
    if not (verdict.order.calls or verdict.illegal):
        return
    shown: list[Verdict | OrderVerdict] = [verdict.order] if verdict.order.calls else []
    yield "<h2>The calls that have no order</h2>"
    if verdict.judgement is not Judgement.ILLEGAL:
        yield "<p>These calls prove no violation, for the reasons that the verdict gives.</p>"
    for each in [*shown, *verdict.illegal[:TIMELINES_MAX]]:
        yield picture("", timeline_of(each), "as-drawn", alt="A timeline of the calls")
    yield table("The same as rows", verdict.failing_rows())


def _durable_actors(run: Run) -> Iterator[str]:
    """Renders the calls over time, and then three questions, each with its answer, a figure and a folded table."""
    times, writes, crashes = call_times(run), attribute_writes(run), actor_crashes(run)
    if times.empty and writes.empty and crashes.empty:
        return
    yield '<h2 id="durable-actors">Durable actors</h2>'
    yield picture("", plot_calls(run).figure, alt="The time of each call") if len(times) else ""
    for question, answer, plot, rows, note in (
        ("Where does a call's time go?", _slowest_method, plot_call_times, times, CALLS_NOTE),
        ("Which actor and attribute writes the most?", _largest_writer, plot_attribute_writes, writes, WRITES_NOTE),
        ("What did each crash cost?", _most_restarts, plot_actor_crashes, crashes, CRASHES_NOTE),
    ):
        if len(rows):
            yield f"<h3>{html.escape(question)}</h3>\n<p>{html.escape(answer(rows))}</p>"
            yield picture("", plot(run).figure, alt=question)
            yield f"<details><summary>The numbers</summary>{table('', rows, note)}</details>"


def _store(run: Run, timeline: str) -> Iterator[str]:
    """Renders the operations and the members. The only member of a store has no elections worth showing, and no lag."""
    of_actors, faults = is_of_actors(run), _with_fault_names(run, unavailability(run))
    is_sweep = not _is_chaos(run) and swept_parameter(run) is not None
    yield "<h2>The store</h2>"
    if of_actors.any():
        yield "<p>The figures include the operations with which durable actors load and save their state.</p>"
    yield timeline
    if not is_sweep and fault_sets(run).by_name.keys() - {NO_FAULT}:
        yield _by_fault(run, "Operations by the faults in force")
    yield table("Faults, and what each cost", faults, FAULTS_NOTE)
    yield table("Stalls", stalls(run), STALLS_NOTE)
    yield table("Snapshots", snapshots(run), SNAPSHOTS_NOTE)
    yield table(f"Operations of {caller_name(run)}", _by_op(run, program_ops(run)), OPERATIONS_NOTE)
    setup_ops = run.ops[run.ops["client"] == SETUP_CLIENT]
    yield table("Operations that prepare the experiment or read the keys back", _by_op(run, setup_ops))
    due_ops = _from_invocation(run.ops[run.ops["t_intended"].notna()])
    yield table("Operations with a due time, timed from their invocation instead", _by_op(run, due_ops))
    yield table("Operations that load and save durable actors", _by_op(run, run.ops[of_actors]), OPERATIONS_NOTE)
    yield table("Operations by phase", summary(run, "phase"), PHASES_NOTE) if len(faults) else ""
    if len(run.ops):
        yield picture("Latency by quantile", plot_percentiles(run, window_for(run)).figure)
        yield picture("How rare the slow operations were", plot_tail(run, "fault" if is_sweep else "op").figure)
    if not has_one_member(run):
        gaps = leader_gaps(run)
        yield table("Changes of leader", gaps[gaps["leader_before"].notna() & (gaps["t_leader"] >= 0)], CHANGES_NOTE)
        yield table("Elections", elections(run), ELECTIONS_NOTE)
        if election_after_fault(run):
            yield picture("The first recorded election after a fault", plot_messages(run).figure)
        yield picture("How far members were behind", plot_lag(run).figure) if len(run.samples) else ""
    yield picture("What members used", resources(run)) if len(run.samples) else ""
    yield table("Calls between processes", rpc_latency(run.rpcs), RPCS_NOTE)


def _collections(run: Run) -> Iterator[str]:
    """Renders one line for each collection of entities, and for each death of a host."""
    if len(events := run.events[run.events["kind"] == "collection"]):
        columns = ("key", "class_name", "live", "sleeping", "overdue", "failing")
        counts = pd.DataFrame({name: detail(events, name) for name in columns})
        yield table("Collections of entities", counts.drop_duplicates("key", keep="last"), COLLECTIONS_NOTE)
    yield table("Deaths of hosts", host_deaths(run))


def _slowest_method(times: pd.DataFrame) -> str:
    row = times.iloc[0].to_dict()
    name = actor_name(row["key"], row["class_name"], row["method"])
    text = f"The slowest method is {name}: {number(row['mean_ms'])} ms a call, {main_phase(row)}."
    # A busy store can hide the method whose own code is slow. Name that method too, unless it is row 0, named above.
    if longest_run_row := times["run_ms"].argmax():
        row = times.iloc[longest_run_row].to_dict()
        name = actor_name(row["key"], row["class_name"], row["method"])
        text += f" The longest in its own code is {name}: {number(row['run_ms'])} ms."
    return text


def _largest_writer(writes: pd.DataFrame) -> str:
    row = writes.iloc[0]
    name = actor_name(row["key"], row["class_name"], row["attribute"])
    size = filesize.decimal(int(row["bytes"]))
    return f"{name} wrote {size}, which is {100 * row['share']:.0f} % of what the actors wrote."


def _most_restarts(restarts: pd.DataFrame) -> str:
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
    faults = with_changes(run).faults
    names = dict(
        zip(
            faults["fault_id"],
            map(fault_name, faults["kind"], faults["target"], faults["params"], strict=True),
            strict=True,
        )
    )
    ends = dict(zip(faults["fault_id"], faults["t_end"], strict=True))
    shown = costs.assign(
        fault=[
            names[fault_id] + (", still in force" if is_in_force else "")
            for fault_id, is_in_force in zip(costs["fault_id"], costs["in_force"], strict=True)
        ],
        t_end=pd.array([ends[fault_id] for fault_id in costs["fault_id"]], dtype="Int64"),
        overlaps=costs["overlaps"].map(
            lambda ids: "; ".join(names[each] for each in ids.split(", ")), na_action="ignore"
        ),
    )
    measures = [name for name in costs.columns if name.endswith("_ms") or name.startswith("n_")]
    return shown[["fault", "t_start", "t_end", "t_gap_start", *measures, "overlaps", *WARNING]]


def _from_invocation(ops: pd.DataFrame) -> pd.DataFrame:
    """Recomputes latency from the invocation: the store's part. Users waited longer if a client fell behind."""
    return ops.assign(latency_ms=ops["latency_ms"] - (ops["t_invoke"] - ops["t_intended"]).astype("float64") / 1e6)


@checked()
@without_pyplot()
def write_comparison(one: Run, other: Run, path: str | Path) -> None:
    """Writes an HTML page that shows both runs, and says whether `other` was faster than `one`.

    Args:
        one: The baseline run.
        other: The run that is compared with it.
        path: The HTML file to write, with mode 0600. A file or a link of this name is replaced.

    Raises:
        ConfigError: `one` or `other` is not a run.
        OSError: The file cannot be written.
    """
    one, other = with_cache(require_run(one)), with_cache(require_run(other))
    runs = {"one": one, "other": other}
    differences = as_called(compare(one, other))
    named, is_compared = _with_steps(differences), ~differences["verdict"].isin(ONLY_IN.values())
    findings = [*_differences(named[is_compared]), *_not_compared(named)]
    if not is_compared.any():
        findings.append(Finding("open", "The runs have no kind of operation in common."))
    if not findings:
        findings = [Finding("good", "No difference: the runs agree in latency and in the share of failures.")]
    facts = [conditions(run, named=False).split(", ") for run in runs.values()]
    if facts[0] != facts[1]:
        # For each run, the facts that the other run does not have.
        differing = [", ".join(fact for fact in each if fact not in facts[1 - at]) for at, each in enumerate(facts)]
        both = " against ".join(each or "-" for each in differing)
        findings.append(Finding("open", f"The runs had different conditions: {both}."))
    findings += [Finding("open", f"Run {name}: {sentence}.") for name, run in runs.items() for sentence in run.gaps]
    findings += [
        Finding("open", f"Run {name}: {text}.") for name, run in runs.items() if (text := overload_warning(run.events))
    ]
    note = f"low, high: the ratio's 95 % confidence interval. {RANKED_NOTE}"
    note += "" if all(map(origin_of, runs.values())) else f" {THESE_RUNS_NOTE}"
    parts = [
        *map(headline, findings),
        table("Latency and failures", differences.drop(columns=["outage", "runs"]), note),
        picture("The slowest operations", plot_tails(runs).figure),
        *(picture(f"What happened: {name}", overview(run)) for name, run in runs.items()),
    ]
    names = [str(run.meta.get("name", run.path.name)) for run in runs.values()]
    write_page(path, " against ".join(names), "; ".join(map(conditions, runs.values())), parts)


def _with_steps(differences: pd.DataFrame) -> pd.DataFrame:
    """Adds a sweep's step to each operation's name: "put under “drop request=0.1”"."""
    steps = " under “" + differences["fault"].astype(str) + "”" if "fault" in differences else ""
    return differences.assign(op=differences["op"].astype(str) + steps)


def _not_compared(differences: pd.DataFrame) -> Iterator[Finding]:
    for name, verdict in ONLY_IN.items():
        for row in differences[differences["verdict"] == verdict].drop_duplicates("op").to_dict("records"):
            failed = percent(row[f"{name}_failed_share"])
            yield Finding("open", f"Not compared: only run {name} has {row['op']}, of which {failed} failed.")


def _differences(differences: pd.DataFrame) -> Iterator[Finding]:
    """Yields a sentence for each verdict other than "no change": first those on failures, then those on latency."""
    for row in differences.drop_duplicates("op").to_dict("records"):
        if (verdict := row["failure_verdict"]) != "no change":
            change = f"from {percent(row['one_failed_share'])} to {percent(row['other_failed_share'])}"
            yield Finding(TONES[verdict], f"{row['op']}: {verdict}. The share that failed went {change}.")
    for row in differences.to_dict("records"):
        if (verdict := row["verdict"]) not in ("no change", "more failures"):
            outage = "" if pd.isna(row["outage"]) else f" Note that {row['outage']}."
            yield Finding(TONES[verdict], f"{row['op']}: {verdict}. {_change_of_latency(row)}{outage}")


def _change_of_latency(row: Mapping[Any, Any]) -> str:
    which = "The median" if row["quantile"] == 0.5 else f"The {100 * row['quantile']:g}th percentile"
    if row["verdict"] == "too short":
        return f"{which} needs longer runs."
    if failing := [f"run {name}" for name in ("one", "other") if pd.isna(row[f"{name}_ms"])]:
        return f"{which} is among the failures in {' and in '.join(failing)}."
    text = f"{which} went from {number(row['one_ms'])} to {number(row['other_ms'])} ms"
    if row["verdict"] == "cannot tell" and pd.notna(row["low"]):
        return f"{text}, but the true ratio may be anything from {number(row['low'])} to {number(row['high'])}."
    return f"{text}."


def _readable(meta: dict[str, Any]) -> dict[str, Any]:
    """Returns the run's metadata in the form that the page shows."""
    lasted = {} if meta.get("t_end") is None else {"lasted": f"{meta['t_end'] / 1e9:,.1f} s"}
    began = pd.Timestamp(meta["utc_start_ns"], unit="ns").strftime("%Y-%m-%d %H:%M:%S UTC")
    dated = {} if meta.get("simulated") else {"recorded from": began}  # virtual time has no date
    return {name: value for name, value in meta.items() if name not in INTERNAL} | dated | lasted


def _flattened(meta: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yields (name, value) for each entry that is not empty. A nested entry gets a name such as "versions.ray"."""
    for name, value in meta.items():
        if isinstance(value, dict):
            yield from _flattened(value, f"{prefix}{name}.")
        elif value not in (None, "", [], ()):
            yield f"{prefix}{name}", str(value)
