"""Answers the two questions at the top of a run's report: was anything lost, and was anything slow?

Each answer is a headline and the facts behind it. A good headline about losses needs each key to have been read
after its last write (checker/read_back.py). Whatever the run cannot show is one of the facts.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple

import pandas as pd
from rich import filesize

from raft_actors.analysis.checker.raft import RaftVerdict
from raft_actors.analysis.checker.read_back import HEADS, accesses, loads, read_back
from raft_actors.analysis.checker.search import Judgement
from raft_actors.analysis.checker.verdict import RunVerdict
from raft_actors.analysis.frames import detail, events_of, is_of_actors, rows_with
from raft_actors.analysis.overloads import overload_warning
from raft_actors.analysis.run import Run, parsed, processes_of, processes_with_gaps, trimmed_until_ns
from raft_actors.analysis.stats.actors import actor_crashes, by_collection, call_times, host_deaths, unconfirmed_calls
from raft_actors.analysis.stats.disturbances import DISTURBED, warnings_of_gaps
from raft_actors.analysis.stats.failures import is_failure
from raft_actors.analysis.stats.faults import NO_FAULT, program_ops
from raft_actors.analysis.stats.gaps import Outage, gaps_of_run
from raft_actors.analysis.stats.outages import describe_outages, faults_with_gap, longest_gap
from raft_actors.analysis.stats.parts import MEANINGS, SLOW_MS, explain, has_parts, program_spans, slowest_spans
from raft_actors.analysis.stats.replication import snapshots
from raft_actors.analysis.stats.summary import summary
from raft_actors.analysis.wording import (
    CALLED,
    RAFT_SAFETY,
    actor_name,
    counted,
    duration,
    fault_name,
    main_phase,
    percent,
)
from raft_actors.recording.schema import (
    ACTIVATION,
    COMMAND,
    DURABLE_KEYS,
    HOST_START,
    LOAD_UNKNOWN,
    RUN_FORMAT,
    SETUP_CLIENT,
    SPANS_SINCE_FORMAT,
    STALL_MS_MIN,
    STALLS_SINCE_FORMAT,
)

HOSTS_NAMED_MAX: Final = 3
FAULTS_NAMED_MAX: Final = 3
AT_ONCE_S: Final = 0.1
"""A gap that begins less than this many seconds after a fault is reported at the fault's time."""
STEPS_OF_WAITS: Final = ("enter", "claim", "await_room", "take", "commit")
"""The operations of which a caller may need several: for a lock, a barrier, a queue, a limiter or a transaction.
A run of an earlier format has no spans for those."""
BEFORE_OVERLOADS: Final = re.compile(r"[1-3]\.|4\.0\.")
"""Matches the releases in which only `raft-kv bench` measured a machine's load."""
SEVERAL_OUTAGES: Final = " One fault can cause several, because a process notices a lost leader only when it calls."
HOW_TO_CONFIRM: Final = (
    "To confirm a key, such as {!r:.80}, read it with get or get_many after its last write or delete. Do so before it "
    "expires, or delete_prefix removes it. kv.list_durable reads the keys of durable actors."
)
OTHER_KIND: Final = {"Reads": "writes", "Writes": "reads"}
HISTORY: Final = {
    Judgement.OK: "The history is linearizable: one order of the operations explains all results.",
    Judgement.ILLEGAL: "The history is not linearizable: no order of the operations explains all results.",
    Judgement.UNKNOWN: "Whether the history is linearizable could not be decided.",
}


type Tone = Literal["good", "bad", "open", "plain"]


class Finding(NamedTuple):
    """A sentence, and its colour: "open" is a warning or a doubt, and "plain" a fact that is neither good nor bad."""

    tone: Tone
    text: str


def caller_name(run: Run) -> str:
    """Says who has made the run's operations. No program of the user's runs in `raft-kv bench` or `raft-kv demo`."""
    return "the experiment" if rows_with(run.ops, "client", SETUP_CLIENT).any() else "your program"


def outcome_of_chaos(run: Run, verdict: RunVerdict) -> list[Finding]:
    """Returns how many random faults the store has met, and whether it has stayed correct."""
    effective = int(detail(run.faults, "took_effect").eq(True).sum())
    text = (
        f"The experiment injected {counted(len(run.faults), 'random fault')}, while one client wrote and another read."
    )
    if not effective:
        text += " No fault took effect, so the run proves nothing."
    elif effective < len(run.faults):
        text += f" {effective:,} of the faults took effect."
    faults, history = Finding("plain" if effective else "open", text), HISTORY[verdict.judgement]
    if verdict.judgement is Judgement.ILLEGAL:
        return [faults, Finding("bad", history)]
    return [faults, Finding("good" if verdict.judgement is Judgement.OK and effective else "open", history)]


def was_raft_safe(verdict: RaftVerdict) -> list[Finding]:
    """Returns a sentence on the verdict of `check_raft`, and then its reasons and limits."""

    def sentence(text: str) -> str:
        return f"{text[:1].upper()}{text[1:]}."

    tones: dict[Judgement, Tone] = {Judgement.OK: "plain", Judgement.ILLEGAL: "bad", Judgement.UNKNOWN: "open"}
    tone = tones[verdict.judgement]
    reasons = [Finding(tone, sentence(text)) for text in (RAFT_SAFETY[verdict.judgement.value], *verdict.reasons)]
    return [*reasons, *(Finding("plain", limit) for limit in verdict.limits)]


def stopped_members(run: Run) -> list[Finding]:
    """Returns a sentence for each member that has stopped itself, as for a diverged state or a failed disk."""
    findings = []
    errors = [each for each in events_of(run, "error") if each.member is not None]
    for member, (at_ns, _, details) in sorted({each.member: each for each in errors}.items()):
        count = sum(each.member == member for each in errors)
        text = f"Member {member} stopped{f' {count:,} times, last' if count > 1 else ''} at {at_ns / 1e9:,.1f} s"
        starts = (at for at, who, of in events_of(run, "state") if who == member and of.get("state") == "running")
        if (again_ns := next((at for at in starts if at > at_ns), None)) is not None:
            text += f", and ran again at {again_ns / 1e9:,.1f} s"
        findings.append(Finding("bad", f"{text}: {str(details.get('why', 'no reason is recorded')).rstrip('.')}."))
    return findings


def overloaded_machines(run: Run) -> list[Finding]:
    """Returns a warning if other programs have taken the CPU, which puts all of the run's times in doubt."""
    warning = overload_warning(run.events)
    return [] if warning is None else [Finding("open", f"{warning[0].upper()}{warning[1:]}.")]


def was_anything_lost(run: Run, verdict: RunVerdict) -> list[Finding]:
    """Returns the headline, and then the facts."""
    seen = accesses(run, run.ops)
    writes, loaded = read_back(*seen), loads(run, seen)
    commits = writes[writes["key"].str.startswith(HEADS) & (writes["version"] > 0)]
    last_writes = writes[~writes["key"].str.startswith(DURABLE_KEYS)].drop_duplicates("key", keep="last")
    last_of_keys = pd.concat([last_writes, commits.drop_duplicates("key", keep="last")])
    unread = last_of_keys.loc[~last_of_keys["is_found"], "key"]
    if verdict.judgement is Judgement.ILLEGAL:
        headline = Finding("bad", "Yes. The store lost or mixed up acknowledged writes.")
    elif count := int(unconfirmed_calls(run).sum()):
        headline = Finding(
            "open", f"Possibly. No commit is recorded for {counted(count, 'answered write-behind call')}."
        )
    elif name := _interrupted_write_behind(run):
        headline = Finding("open", f"Possibly. {name} uses write-behind, and its last rows are missing.")
    elif not (commits["is_found"].any() or last_writes.query("version > 0")["is_found"].any()):
        # A store that has lost everything would confirm each deletion.
        headline = Finding("open", "The run cannot tell: nothing that was written was read again.")
    elif verdict.judgement is Judgement.UNKNOWN or not loaded["is_found"].all():
        headline = Finding("open", "The run cannot tell: the check is incomplete.")
    elif len(unread):
        keys = f"{len(unread):,} of {counted(len(last_of_keys), 'key')}"
        headline = Finding("open", f"No loss was found, but nothing confirms the last write of {keys}.")
    else:
        headline = Finding("good", "No loss was found: every key was read again after its last write.")
    reasons = [f"{each[:1].upper()}{each[1:]}." for each in dict.fromkeys([*verdict.reasons, *run.gaps])]
    facts = [headline, Finding("bad", reasons.pop(0))] if headline.tone == "bad" else [headline]
    for rows, what in (
        (loaded, "restarts and activations found the last recorded commit"),
        (commits, "recorded commits of durable actors were seen again"),
        (last_writes, f"keys of {caller_name(run)} were seen after their last write"),
    ):
        if len(rows):
            others = (
                "" if rows["is_found"].all() or headline.tone == "bad" else " The run says nothing about the others."
            )
            facts.append(Finding("plain", f"{rows['is_found'].sum():,} of {len(rows):,} {what}.{others}"))
    if len(unread) and headline.tone != "bad":
        facts.append(Finding("plain", HOW_TO_CONFIRM.format(unread.iloc[0])))
    facts += _failures(run)
    facts.append(Finding("bad" if verdict.judgement is Judgement.ILLEGAL else "plain", HISTORY[verdict.judgement]))
    facts += [Finding("open", sentence) for sentence in verdict.limits]
    return [*facts, *(Finding("open", reason) for reason in reasons)]


def _interrupted_write_behind(run: Run) -> str | None:
    """Names a write-behind actor that may have answered calls of which the run has neither a row nor a commit."""
    answered_early = set(run.calls.loc[run.calls["write_behind"].fillna(False), "key"])
    processes = (each for of_actor in processes_with_gaps(run).values() for each in of_actor)
    return next((actor_name(each.key, each.class_name) for each in processes if each.key in answered_early), None)


def _failures(run: Run) -> Iterator[Finding]:
    """A caller that got an error has lost no acknowledged write, but its work may be undone."""
    if count := run.calls["outcome"].isin(["failed", "interrupted"]).sum():
        yield Finding("open", f"{counted(count, 'call')} of durable actors failed or got kv.Interrupted.")
    if count := (run.ops["status"][~is_of_actors(run)] == "unknown").sum():
        yield Finding("open", f"{counted(count, 'operation')} of {caller_name(run)} ended with an unknown outcome.")


def was_anything_slow(run: Run) -> list[Finding]:
    """Returns the longest wait as the headline, then the longest of each other kind, and what the run cannot show.

    A failure counts as the longest wait of all, because its caller never got an answer. An outage is slow even if it
    is shorter than `SLOW_MS`.
    """
    waits = [*_longest_crash(run), *_slowest_load(run), *_slowest_call(run), *_slowest_operation(run)]
    waits += [*_slowest_spans(run), *_dead_hosts(run)]
    doubts = [*_unmeasured(run)]
    if _lacks_operations(run):
        doubts.append(Finding("open", "The longest gap in the store's answers is not known: rows are missing."))
    else:
        waits += _longest_silence(run)
    facts = [Finding("open" if ms >= SLOW_MS else "plain", text) for ms, text in sorted(waits, reverse=True)]
    facts = sorted([*_unanswered(run), *facts, *_outages(run)], key=lambda fact: fact.tone != "open")
    if not facts:
        headline = Finding("open", "The run cannot tell: it has no answered call.")
    elif facts[0].tone == "open":
        headline = Finding("open", f"Yes. {facts.pop(0).text}")
    else:
        headline = Finding("open" if doubts else "good", "No recorded wait took as long as a second.")
    return [headline, *_disturbances(run), *facts, *_snapshots(run), *_busiest_method(run), *doubts]


def _outages(run: Run) -> Iterator[Finding]:
    """Yields a sentence for the outages of the whole store, one for those of reads, and one for those of writes."""
    if _lacks_operations(run):
        return
    gaps, by_subject = gaps_of_run(run), defaultdict[str, dict[Outage, float]](dict)
    for outage in sorted(gaps.outages, key=lambda outage: -outage.ms):
        subject, other_ms = _who_waited(gaps.longest(outage.begin + 1, outage.end))
        by_subject[subject][outage] = other_ms
    longest = longest_gap(run)
    for subject, others_ms in by_subject.items():
        if [each.begin for each in others_ms] == [longest["t_gap_start"]] and longest["gap_ms"] >= SLOW_MS:
            continue  # the sentence on the longest gap says the same, and is a warning too
        meanwhile = _meanwhile(subject, max(others_ms.values()), len(others_ms))
        why = SEVERAL_OUTAGES if len(others_ms) > len(run.faults) > 0 else ""
        yield Finding("open", f"{subject} had {describe_outages(list(others_ms), run)}.{meanwhile}{why}")


def _who_waited(gap: Mapping[str, Any]) -> tuple[str, float]:
    """Returns "Reads" or "Writes" with the other kind's gap in ms, if that was under half as long; else "The store".

    The result never blames a single client, because a gap in one client's reads may be caused by an election.
    """
    for subject, other_ms in (("Reads", gap["write_gap_ms"]), ("Writes", gap["read_gap_ms"])):
        if other_ms < gap["gap_ms"] / 2:
            return subject, other_ms
    return "The store", gap["gap_ms"]


def _meanwhile(subject: str, other_ms: float, outage_count: int = 1) -> str:
    if subject not in OTHER_KIND:
        return ""
    when = "Meanwhile" if outage_count == 1 else "During those outages"
    return f" {when}, the longest gap for {OTHER_KIND[subject]} was {duration(other_ms)}."


def _disturbances(run: Run) -> Iterator[Finding]:
    """Yields what has slowed the operations down besides the store and the injected faults."""
    for row in summary(run, "fault").dropna(subset="warning").to_dict("records"):
        which = "without a fault" if row["fault"] == NO_FAULT else f"under “{row['fault']}”"
        what = "were disturbed" if row["warning"] == DISTURBED else "were sent too slowly"
        yield Finding("open", f"The operations {which} {what}: {row['evidence']}.")
    if run.meta.get("format", RUN_FORMAT) < STALLS_SINCE_FORMAT:
        longest_ms = run.samples["longest_stall_ms"].max()
        if longest_ms >= STALL_MS_MIN:
            yield Finding("open", f"A member stalled for {duration(longest_ms)}. This older run does not date stalls.")
    unknown = {each.details.get("node"): each.details.get("why") for each in events_of(run, LOAD_UNKNOWN)}
    for node, why in unknown.items():
        which = "the recorder's machine" if node is None else f"node {node}"
        yield Finding("open", f"Whether {which} was overloaded is not known for the whole run: {why}.")
    is_older = BEFORE_OVERLOADS.match(run.meta.get("versions", {}).get("raft_actors", ""))
    if is_older and not (run.meta.get("simulated") or events_of(run, COMMAND)):
        yield Finding("plain", "This older run does not record whether other programs overloaded its machine.")


def _unanswered(run: Run) -> Iterator[Finding]:
    of_actors, of_setup, has_failed = is_of_actors(run), run.ops["client"] == SETUP_CLIENT, is_failure(run.ops)
    for is_own, whose in (
        (~of_actors & ~of_setup, f"of {caller_name(run)}"),
        (of_actors, "of durable actors"),
        (of_setup, "that prepare the experiment or read the keys back"),
    ):
        if len(failed := run.ops[is_own & has_failed]):
            text = f"{len(failed):,} of {counted(is_own.sum(), 'operation')} {whose} failed"
            text += f" ({percent(len(failed) / is_own.sum())})"
            errors = failed["error"].astype("string").fillna(failed["status"].astype("string")).value_counts()
            yield Finding("open", f"{text}: {', '.join(f'{count:,} {name}' for name, count in errors.items())}.")


def _longest_crash(run: Run) -> Iterator[tuple[float, str]]:
    if len(crashes := actor_crashes(run)):
        row = crashes.iloc[crashes["gap_ms"].argmax()]
        text = f"{actor_name(row['key'], row['class_name'])} was down for up to {duration(row['gap_ms'])}"
        among = f"the longest of {len(crashes):,} crashes" if len(crashes) > 1 else "a crash"
        yield row["gap_ms"], f"{text} after {among}, at {row['t_last_seen'] / 1e9:,.1f} s."


def _dead_hosts(run: Run) -> Iterator[tuple[float, str]]:
    """Names the hosts of entities that were down for longest, and counts the others."""
    deaths = host_deaths(run).sort_values("down_ms", ascending=False)
    hosts = [rows for _, rows in deaths.groupby(["key", "host"], sort=False)]
    for rows in hosts[:HOSTS_NAMED_MAX]:
        row = rows.iloc[0]
        text = f"Host {row['host']} of {actor_name(row['key'], row['class_name'])} died"
        text += f" {len(rows):,} times, once" if len(rows) > 1 else ""
        text += f" at {row['t_last_seen'] / 1e9:,.1f} s, and was then down for up to {duration(row['down_ms'])}"
        yield row["down_ms"], f"{text}, until the run ended." if rows["t_next_start"].isna().iloc[0] else f"{text}."
    if others := hosts[HOSTS_NAMED_MAX:]:
        yield 0, f"{counted(len(others), 'more host')} of entities died."


def _slowest_load(run: Run) -> Iterator[tuple[float, str]]:
    if processes := [each for each in processes_of(run) if each.load_ms]:
        slowest = max(processes, key=lambda each: each.load_ms or 0)
        name, load_ms = actor_name(slowest.key, slowest.class_name), slowest.load_ms or 0
        yield load_ms, f"The slowest start took {duration(load_ms)}: {name}, at {slowest.t_start / 1e9:,.1f} s."


def _slowest_call(run: Run) -> Iterator[tuple[float, str]]:
    if len(calls := run.calls.dropna(subset="total_ms")):
        row = by_collection(calls.nlargest(1, "total_ms")).iloc[0]
        name, phase = actor_name(row["key"], row["class_name"], row["method"]), main_phase(row.to_dict())
        text = f"The slowest call took {duration(row['total_ms'])}, {phase}: {name}, at {row['t_start'] / 1e9:,.1f} s."
        yield row["total_ms"], text


def _slowest_operation(run: Run) -> Iterator[tuple[float, str]]:
    ops = program_ops(run)
    if ops["latency_ms"].count():
        row = ops.iloc[ops["latency_ms"].argmax()]
        text = f"The slowest operation of {caller_name(run)} took {duration(row['latency_ms'])}"
        text += f": {CALLED.get(row['op'], row['op'])}, at {row['t_invoke'] / 1e9:,.1f} s."
        if has_parts(run):
            text += f" The cause: {MEANINGS[explain(run)['cause'][ops.index[int(ops['latency_ms'].argmax())]]]}."
        yield row["latency_ms"], text


def _slowest_spans(run: Run) -> Iterator[tuple[float, str]]:
    """Describes the slowest span, and the slowest of each other cause that has made a span slow.

    So a consumer that idles for a minute does not hide a wait of seconds for a lock.
    """
    for number, row in enumerate(slowest_spans(run).drop_duplicates("cause").to_dict("records")):
        if number == 0 or row["latency_ms"] >= SLOW_MS:
            text = f"A span of {caller_name(run)} took {duration(row['latency_ms'])}: {_span_name(row)}"
            yield row["latency_ms"], f"{text}, at {row['t_invoke'] / 1e9:,.1f} s. The cause: {row['why']}."


def _span_name(row: Mapping[Any, Any]) -> str:
    """Returns a text such as "acquire of “gpu”", or "job (id=17)"."""
    tags = ", ".join(f"{name}={value}" for name, value in parsed([row["tags"]])[0].items())
    key = "" if pd.isna(row["key"]) or not row["key"] else f" of “{row['key']}”"
    return f"{row['op']}{key}" + (f" ({tags:.200})" if tags else "")


def _longest_silence(run: Run) -> Iterator[tuple[float, str]]:
    """Describes the run's longest time without an acknowledgement, whether or not a fault caused it."""
    longest = longest_gap(run)
    if not (gap_ms := longest["gap_ms"]) > 0:
        return
    text = f"The store's longest gap in its answers was {duration(gap_ms)}"
    subject, other_ms = _who_waited(longest)
    if subject in OTHER_KIND:
        text = f"{subject} had the longest gap, of {duration(gap_ms)}"
    meanwhile = _meanwhile(subject, other_ms)
    began_s = longest["t_gap_start"] / 1e9
    faults = faults_with_gap(run, longest["t_gap_start"])
    if warnings_of_gaps(run, pd.DataFrame([longest]))["warning"].notna().any():
        text += " (disturbed by a stall)"
    if faults.empty:
        yield gap_ms, f"{text}, until {began_s + gap_ms / 1000:,.1f} s.{meanwhile}"
        return
    names = [f"“{name}”" for name in map(fault_name, faults["kind"], faults["target"], faults["params"], strict=True)]
    if len(names) > FAULTS_NAMED_MAX:
        names[FAULTS_NAMED_MAX:] = [counted(len(names) - FAULTS_NAMED_MAX, "more fault")]
    others = f" It also overlaps {' and '.join(names[1:])}." if names[1:] else ""
    fault_s = faults["t_start"].iloc[0] / 1e9
    if began_s - fault_s < AT_ONCE_S:
        yield gap_ms, f"{text}, after {names[0]} at {fault_s:,.1f} s.{others}{meanwhile}"
    else:
        yield gap_ms, f"{text}, at {began_s:,.1f} s: {began_s - fault_s:,.1f} s after {names[0]}.{others}{meanwhile}"


def _snapshots(run: Run) -> Iterator[Finding]:
    for how, rows in snapshots(run).groupby("how", sort=False):
        what = f"took {counted(len(rows), 'snapshot')}"
        if how == "installed":
            what = f"installed {counted(len(rows), 'snapshot')} from another member"
        size, longest = filesize.decimal(rows["bytes"].max()), duration(rows["duration_ms"].max())
        up_to = "up to " if len(rows) > 1 else ""
        yield Finding("plain", f"The members {what}, of {up_to}{size} and in {up_to}{longest}.")


def _busiest_method(run: Run) -> Iterator[Finding]:
    if len(times := call_times(run)):
        row = times.iloc[(times["count"] * times["mean_ms"]).argmax()].to_dict()
        calls = f"{counted(row['count'], 'call')} of {duration(row['mean_ms'])} on average, {main_phase(row)}"
        name = actor_name(row["key"], row["class_name"], row["method"])
        yield Finding("plain", f"Most time went into {name}: {calls}.")
        yield Finding("plain", "The time in Ray's queue, before an actor takes a call, is not recorded.")


def _unmeasured(run: Run) -> Iterator[Finding]:
    """Yields the waits that the run is known to lack."""
    if not run.meta["closed"]:
        text = "The run has no end. An operation that was still waiting has no row, so a last outage may not show."
        yield Finding("open", text)
    if len(unfinished := run.calls[run.calls["outcome"] == "unfinished"]):
        name = actor_name(*unfinished.iloc[0][["key", "class_name", "method"]])
        yield Finding("open", f"Calls without a recorded answer: {len(unfinished):,}. The first is of {name}.")
    lacks_hosts = (run.calls["method"] == ACTIVATION).any() and not (run.events["kind"] == HOST_START).any()
    if lacks_hosts and (count := run.meta.get("clients_cut_off")):  # as in a run of release 2.0.0
        text = f"Processes that were killed, or still at work at the end: {count:,}."
        yield Finding("open", f"{text} The time in which a host of entities was down is not recorded.")
    if len(unended := (spans := program_spans(run))[spans["t_return"].isna()]):
        first = unended.iloc[0].to_dict()
        text = f"Spans that never ended: {len(unended):,}. The first is {_span_name(first)}"
        yield Finding("open", f"{text}, since {first['t_invoke'] / 1e9:,.1f} s.")
    if run.meta.get("format", RUN_FORMAT) < SPANS_SINCE_FORMAT and program_ops(run)["op"].isin(STEPS_OF_WAITS).any():
        text = "The rows of locks, queues, limiters and transactions are single requests."
        yield Finding("open", f"{text} A caller may have waited longer, across several of them.")
    if any(trimmed_until_ns(run, frame) is not None for frame in ("ops", "spans", "calls")):
        yield Finding("open", "The waits at the run's beginning are not known, because their rows were deleted.")


def _lacks_operations(run: Run) -> bool:
    """Whether rows of `ops` are missing, which makes a gap look longer than it was."""
    meta = run.meta
    if meta["closed"] and not meta["complete"] and len(run.ops) != meta.get("rows", {}).get("ops", 0):
        return True
    return any(meta.get(name, {}).get("ops") for name in ("dropped", "malformed", "lines_unreadable"))
