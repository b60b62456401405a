"""Checks whether a run is linearizable: could one store that does one thing at a time have given these answers?

A *run* is a recording of all clients' operations, and `check_run` is the entry point. The store numbers all writes with
one counter, and returns that *write number* as the key's version.

Two checkers complement each other. The search (search.py) uses only the calls, key by key, and may run out of
time. The write numbers (by_version.py) decide a whole run at once, across keys, except for keys whose writes have no
known number. A run is illegal if either checker says so, and a key is decided if either decides it. These two are the
*full checkers*. Before them, the fast checker (by_version_fast.py) tries to confirm the run, with an order that
verifier.py has verified. It never reports a violation.

A verdict needs a complete run. If rows are missing (a driver was killed, a recorder fell behind, a batch named no
keys), a read may have seen an unrecorded write, so the verdict is `UNKNOWN` whatever the checkers find. If clients on
several machines stamped the rows, a violation counts only if the error of their clocks cannot explain it.

Only reads and writes of keys are checked. The verdict counts the other operations, and is `UNKNOWN` if there is nothing
else. The docstring of `check_run` lists all that the check cannot see.

A killed durable actor loses rows too. But its keys are known, so the check leaves them out and decides the others.
One violation needs no complete run, and always counts: a durable actor that has lost a commit (read_back.py).
If the run's size limit has deleted the oldest rows, the check judges the remaining ones (trimmed.py).
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain
from operator import itemgetter
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import clock_bound, frame_of, require_run
from raft_actors.analysis.checker.by_version import OrderVerdict, judge_by_version
from raft_actors.analysis.checker.by_version_fast import confirm
from raft_actors.analysis.checker.call_table import APPEND, COLUMNS, DELETE, PUT, READ, call_table, rows_of
from raft_actors.analysis.checker.deadline import NO_DEADLINE, CheckDeadline, OutOfTime
from raft_actors.analysis.checker.history import (
    KEYED,
    Call,
    Found,
    Op,
    Outcome,
    Written,
    by_key,
    calls_of,
    iter_calls,
    unnamed_reads,
    unnamed_writes,
)
from raft_actors.analysis.checker.read_back import first_lost_commit
from raft_actors.analysis.checker.search import MEMORY_BUDGET_MB, STATE_BYTES, Judgement, Spent, Verdict, judge_key
from raft_actors.analysis.checker.trimmed import earlier_expiries, rows_after
from raft_actors.analysis.frames import detail, rows_with
from raft_actors.analysis.run import Run, clients_cut_off, gaps_of, processes_with_gaps, seed_of, trimmed_until_ns, void
from raft_actors.analysis.wording import CALLED, counted
from raft_actors.common.checks import TIME_LIMIT, checked
from raft_actors.recording.fingerprints import ValueHash
from raft_actors.recording.schema import INT64_MAX, NEW_BYTES, SKEW_CLOCK, UNKNOWN_WRITE

TIME_BUDGET_S: Final = 60.0
"""Seconds of the whole check."""

Progress = Callable[[int, int], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunVerdict:
    """The result of checking a run for linearizability. It is true only if the judgement is OK."""

    judgement: Judgement
    reasons: tuple[str, ...]
    """Why the judgement is not OK; empty if it is."""
    keys: tuple[Verdict, ...] = field(repr=False)
    """The verdict on each key; empty if the time ran out before the search began."""
    order: OrderVerdict = field(repr=False)
    """The result of checking the order of write numbers, across all keys."""
    judged_alone: tuple[str, ...] = field(repr=False)
    """Keys that were checked only one by one. Their order relative to other keys is not fully verified, and neither is
    the atomicity of operations on them."""
    begins_empty: bool
    """Whether the store was created with the run: the run's meta says so, or write number 1 was acknowledged."""
    actors_left_out: tuple[str, ...] = ()
    """The keys of durable actors whose state was checked only for lost commits, because a kill has lost their rows."""
    checked_from_ns: int | None = None
    """If the run's size limit has deleted operations: the time since the run's start from which the verdict holds."""
    appends_by_size: bool = False
    """Whether the run has appends that were checked only by sizes and versions, because it holds hashes of values. An
    append that stored wrong bytes of the right size is then not found. A run with `record_values` has no such limit."""
    unknown_appends_by_size: int = 0
    """How many appends and puts of unknown outcome a read of such a key may have seen. Each can make up the size of a
    lost append, and so hide it. With any, the judgement is not OK."""
    unchecked_sums: int = 0
    """How many operations have added to a counter. A run does not hold the amounts, so the sums are not checked."""
    unknown_commits: int = 0
    """How many commits have an unknown outcome. Each of their writes is checked by itself."""
    unchecked: Mapping[str, int] = field(default_factory=dict, hash=False)
    """How many operations of each kind the verdict does not cover, as in `{"enqueue": 40, "stale get": 2}`."""
    clock_bound_ns: int = 0
    """The most by which a client's corrected clock may differ from the recorder's; 0 if all ran on its machine."""

    def __bool__(self) -> bool:
        return bool(self.judgement)

    @property
    def call_count(self) -> int:
        """Number of calls checked. A multi-key operation counts once per key."""
        return sum(verdict.call_count for verdict in self.keys)

    @property
    def illegal(self) -> tuple[Verdict, ...]:
        """The keys whose calls are not linearizable, each with its smallest failing prefix."""
        return tuple(verdict for verdict in self.keys if verdict.judgement is Judgement.ILLEGAL)

    @property
    def limits(self) -> tuple[str, ...]:
        """A sentence for each part of this run that the verdict does not cover. Show them with the judgement."""
        return tuple(_limits(self))

    def failing_rows(self) -> pd.DataFrame:
        """Returns the calls that show a violation: each illegal key's failing prefix, and the calls whose write numbers
        contradict real time. The frame is empty if there is no violation."""
        rows = [row for verdict in self.illegal for row in verdict.rows()] + [call.row() for call in self.order.calls]
        found = pd.DataFrame({(row["op_id"], row["key"]): row for row in rows}.values())
        dtypes = {"value": "string", "if_version": "Int64", "t_return": "Int64"}
        return found.astype(dtypes) if rows else found

    def document(self) -> dict[str, Any]:
        return {
            "judgement": self.judgement.value,
            "reasons": list(self.reasons),
            "calls": self.call_count,
            "keys": len(self.keys),
            "begins_empty": self.begins_empty,
            "keys_judged_alone": len(self.judged_alone),
            "actors_left_out": list(self.actors_left_out),
            "checked_from_ns": self.checked_from_ns,
            "appends_by_size": self.appends_by_size,
            "unknown_appends_by_size": self.unknown_appends_by_size,
            "unchecked_sums": self.unchecked_sums,
            "unknown_commits": self.unknown_commits,
            "unchecked": dict(self.unchecked),
            "clock_bound_ns": self.clock_bound_ns,
            "illegal_keys": [verdict.key for verdict in self.illegal],
        }


def _limits(verdict: RunVerdict) -> Iterator[str]:
    if verdict.unchecked:
        kinds = ", ".join(f"{count:,} {CALLED.get(kind, kind)}" for kind, count in verdict.unchecked.items())
        yield f"The check did not cover {counted(sum(verdict.unchecked.values()), 'operation')}: {kinds}."
    if actors := verdict.actors_left_out:
        others = f" and of {counted(len(actors) - 1, 'other')}" if len(actors) > 1 else ""
        yield f"The check leaves out the state of the durable actor {actors[0]!r}{others}, whose rows are incomplete."
    if verdict.checked_from_ns is not None:
        yield f"The check begins at {verdict.checked_from_ns / 1e9:,.1f} s: the older rows were deleted."
    if count := len(verdict.judged_alone):
        yield f"The order relative to other keys was not fully checked for {counted(count, 'key')}."
    if verdict.appends_by_size:
        yield (
            "Appends were checked only by sizes and versions, because the run holds hashes of the values. To check "
            "their bytes too, record test data with record_values=True (--record-values), which reveals values."
        )
    if count := verdict.unchecked_sums:
        yield f"The sums of counters were not checked, only the order of {counted(count, 'add')}."
    if count := verdict.unknown_commits:
        yield f"The atomicity and the branch of {counted(count, 'commit')} of unknown outcome were not checked."
    if bound_ms := verdict.clock_bound_ns / 1e6:
        yield (
            f"The clients' clocks agree with the recorder's to {bound_ms:.2f} ms, so a violation that is shorter than "
            f"{2 * bound_ms:.2f} ms can pass."
        )


@checked(time_budget_s=TIME_LIMIT)
def check_run(
    run: Run,
    *,
    time_budget_s: float = TIME_BUDGET_S,
    memory_budget_mb: int = MEMORY_BUDGET_MB,
    progress: Progress | None = None,
) -> RunVerdict:
    """Checks a run's reads and writes of keys for linearizability.

    The verdict's `unchecked` counts the other operations, such as those of locks, queues and your own state machine. A
    run with nothing else is UNKNOWN.

    A write that timed out may take effect at any later time, or never. A key without a lease that vanishes before 90 %
    of its `ttl_s`, less 10 ms, is a violation. The verdict is UNKNOWN if an injected fault had no effect, or if the
    error of the machines' clocks, or the expiry of a key from before the run, could explain a violation.

    The check cannot see:

    - The loss of a write that nothing reads again.
    - Anything but keys: locks, semaphores, barriers, queues, rate limiters, leases, fences, and your own state machine.
    - Reads with `consistency="stale"`, and the changes that a watch reports. A transaction's reads after its first are
      recorded as stale, so the check ignores their values. If the transaction commits a write, the check verifies their
      versions, as conditions of that commit.
    - The numbers that `count` and `delete_prefix` return.
    - Whether a rejection was right, unless it was for a version or for an append's type.
    - A counter's arithmetic. The check verifies the order of adds, but not their sums.
    - Conditions other than `version_of(key) == n`, such as `value_of`, or a transaction's condition that no key has
      entered a scanned range. A commit that requires the versions of over 1,000 keys has those unchecked too.
    - The atomicity of a commit or `delete_prefix` that timed out. For such a commit, the check also misses its
      conditions on keys that it does not write, and whether it was right to take `otherwise`, or took both branches.
    - The loss of a key that has a lease, and a key that outlives its lease or its time to live. After a timed-out write
      with a lease or `ttl_s`, one loss of any later value of that key passes as an expiry.
    - Some violations that involve both a key in `verdict.judged_alone` and another key. A key can be listed there if
      one of its writes has no known version, as after an expiry, `delete_prefix` or a timeout. The key's own history is
      still checked, so a read of an overwritten value is found. Its known versions must also still fit the order of the
      operations on all other keys. But operations on several keys are not fully checked for atomicity: two `get_many`
      calls that saw two such keys vanish in opposite orders can pass.
    - The loss of a key from before the run, unless the run has seen its version.
    - An append of wrong bytes of the right size, unless the run reveals its values.
    - A violation that is shorter than twice the clocks' error, such as a read that misses a write acknowledged just
      before on another machine.
    - Most of the state of a killed durable actor. For `verdict.actors_left_out`, the check only verifies that no read
      found a state from before an acknowledged commit.
    - The oldest operations, if the size limit has deleted them.
    - One `put_many`, `get_many`, commit or scan of over 1,000 keys, or 100,000 characters of keys. It is recorded
      without its keys, which makes the verdict UNKNOWN.
    - The write of a process that dies right after it, while `kv.shutdown` closes the run. That write may be missing
      without an entry in `run.gaps`, so another client's read of it can make the verdict ILLEGAL.

    Args:
        run: A run, from `load_run`.
        time_budget_s: Seconds that the whole check may take. It then finishes its current step, such as a sort, and
            the verdict is UNKNOWN unless it has found a violation.
        memory_budget_mb: Megabytes that the search may use per key.
        progress: Called with the number of keys done and the total.

    Returns:
        The verdict on the run, with the keys whose history is illegal.

    Raises:
        ConfigError: `run` is not a run. Or the run was loaded without the columns of its history.
    """
    frame_of(require_run(run), "ops", *COLUMNS)
    verdict = _check(run, _Options(CheckDeadline(time_budget_s), memory_budget_mb * 1_000_000 // STATE_BYTES, progress))
    ops = run.ops
    is_commit, lifetimes = rows_with(ops, "op", "commit"), ops["lifetimes_ms"].astype("string")
    has_counter = lifetimes.str.contains(r": ?null[,}]").to_numpy(dtype=bool, na_value=False)
    is_add = rows_with(ops, "op", "add") | (is_commit & has_counter)
    return replace(
        verdict,
        reasons=(*verdict.reasons, *(_skewed_clocks(run) if verdict.judgement is Judgement.ILLEGAL else ())),
        unchecked=_count_unchecked(ops),
        unchecked_sums=int((is_add & ~rows_with(ops, "status", "not_done")).sum()),
        unknown_commits=int((is_commit & rows_with(ops, "status", "unknown")).sum()),
        clock_bound_ns=clock_bound(run, "ops"),
    )


def _skewed_clocks(run: Run) -> Iterator[str]:
    """Yields a reason for each clock that a fault has skewed, with the skew that was furthest from the true rate."""
    skews = run.faults[rows_with(run.faults, "kind", SKEW_CLOCK)]
    for node, rows in skews.groupby(skews["target"].astype(str), sort=False):
        rates, jump_s = detail(rows, "rate").astype(float), detail(rows, "jump_s").astype(float).sum()
        rate = max(rates, key=lambda each: abs(np.log(each)))
        effects = [f"ran at {rate:g} times the true rate"] * (rate != 1) + [f"jumped by {jump_s:.9g} s"] * bool(jump_s)
        if effects:
            yield (
                f"the clock of {f'member {node}' if str(node).isdecimal() else f'client {node!r}'} "
                f"{' and '.join(effects)} (first skewed at {rows['t_start'].min() / 1e9:,.2f} s), which may be the "
                "cause: lease reads and TTLs rely on clocks"
            )


def _count_unchecked(ops: pd.DataFrame) -> dict[str, int]:
    """Counts the operations that the history does not hold, by kind. The most frequent kind comes first."""
    is_stale = rows_with(ops, "consistency", "stale")
    names_no_keys = ops["key"].array.isna() & ops["parts"].array.isna() & ~rows_with(ops, "op", "delete_prefix")
    is_empty = rows_with(ops, "conditions", "{}") & rows_with(ops, "parts", "{}")  # it only compared values, say
    lacks_conditions = rows_with(ops, "op", "commit", "compare") & ops["conditions"].array.isna()
    is_unrecorded = rows_with(ops, "status", "ok") & (names_no_keys | is_empty | lacks_conditions)
    counts = Counter(map(str, ops["op"].array[~is_stale & (is_unrecorded | ~rows_with(ops, "op", *KEYED))]))
    counts.update(f"stale {op}" for op in ops["op"].array[is_stale])
    return dict(counts.most_common())


def _count_without_version(ops: pd.DataFrame, deadline: CheckDeadline) -> int:
    """Counts the answers that have a value and lack its version, which the checkers would take for a missing key."""
    is_answered = rows_with(ops, "status", "ok") & ~rows_with(ops, "consistency", "stale")
    has_found = ops["found"].to_numpy(dtype=bool, na_value=False) | ~ops["value"].array.isna()
    has_value = rows_with(ops, "op", "put", "append", "add") | (rows_with(ops, "op", "get") & has_found)
    single = is_answered & has_value & ~ops["key"].array.isna() & ops["version"].array.isna()
    has_null = ops["parts"].astype("string").str.contains("[null", regex=False).to_numpy(dtype=bool, na_value=False)
    suspects = ops.loc[is_answered & has_null, ["op", "parts"]].itertuples(index=False)
    return int(single.sum()) + sum(
        # Only a commit's delete may lack its number. A read of a missing key has the version 0.
        any(version is None and (value is not None or op != "commit") for version, value in json.loads(parts).values())
        for op, parts in deadline.watch(suspects)
    )


class _Options(NamedTuple):
    """The options of `check_run`, as its steps use them."""

    deadline: CheckDeadline
    states_max: int
    progress: Progress | None


def _check(run: Run, options: _Options) -> RunVerdict:
    try:
        if count := _count_without_version(run.ops, options.deadline):
            lack = f"the column version, or a version in parts, is null in {counted(count, 'answer')}"
            return _unchecked(run, f"{lack}: the check needs the version of each value that was read or written")
        lost = first_lost_commit(run, options.deadline)  # first, because a search may use up the time
    except OutOfTime:
        return _unchecked(run, _OUT_OF_TIME)
    verdict = _check_history(run, options)
    if (seed := seed_of(run)) is not None:  # a timeline is drawn from one part of the verdict, without the run
        keys = tuple(replace(each, seed=seed) for each in verdict.keys)
        verdict = replace(verdict, keys=keys, order=replace(verdict.order, seed=seed))
    if verdict.judgement is Judgement.ILLEGAL or lost is None:
        return verdict
    head, rows = lost
    calls = tuple(call for call in calls_of(rows_of(run.ops.loc[rows])) if call.key == head and call.result is not None)
    fault = (
        f"at {calls[-1].invoked / 1e9:,.1f} s, the durable actor {_actor_of(head)!r:.80} had a state from before its "
        "last acknowledged commit"
    )
    order = replace(verdict.order, judgement=Judgement.ILLEGAL, fault=fault, calls=calls)
    return replace(verdict, judgement=Judgement.ILLEGAL, reasons=(fault, *verdict.reasons), order=order)


def _check_history(run: Run, options: _Options) -> RunVerdict:
    """A run is OK if it has an order as it was recorded. It is ILLEGAL only if it has none even with the benefit of
    each doubt: the clocks of other machines may be off, and keys from before the run may expire."""
    bound_ns = clock_bound(run, "ops")
    has_older_keys = run.meta.get("began", "") not in ("", "created")
    if not (bound_ns or has_older_keys):
        return _check_with_one_clock(run, options)
    first_deadline = CheckDeadline(0.75 * options.deadline.left_s)  # most runs need no second pass
    strict = _check_with_one_clock(run, options._replace(deadline=first_deadline))
    if strict.judgement is Judgement.OK:
        return strict
    lenient = _check_with_one_clock(_widened(run, bound_ns), options, has_older_keys=has_older_keys)
    if lenient.judgement is Judgement.ILLEGAL:
        return lenient
    if strict.judgement is Judgement.UNKNOWN:
        return strict
    doubts = [f"something looks wrong: {strict.reasons[0]}"]
    if lenient.judgement is Judgement.UNKNOWN:
        return replace(lenient, reasons=(*doubts, *lenient.reasons))
    if bound_ns:
        doubts.append(
            f"the clocks can explain it, since each may be off by {bound_ns / 1e6:.2f} ms: to rule that out, run all "
            "clients on the recorder's machine"
        )
    if has_older_keys:
        doubts.append("a key from before the run may have expired: to rule that out, record a new store")
    return replace(strict, judgement=Judgement.UNKNOWN, reasons=tuple(doubts))


def _widened(run: Run, by_ns: int) -> Run:
    """Returns the run with each call beginning `by_ns` earlier and ending `by_ns` later."""
    ops = run.ops
    return replace(run, ops=ops.assign(t_invoke=ops["t_invoke"] - by_ns, t_return=ops["t_return"] + by_ns))


class _Findings(NamedTuple):
    """What the fast checker or the full checkers have found."""

    order: OrderVerdict
    verdicts: list[Verdict]
    judged_alone: tuple[str, ...]
    begins_empty: bool
    appends_by_size: bool
    unknown_appends_by_size: int
    has_results: bool
    unnamed_write_count: int
    unnamed_read_count: int
    advice: Mapping[str, str]
    """By undecided key, the end of the sentence that reports it."""


def _check_with_one_clock(run: Run, options: _Options, *, has_older_keys: bool = False) -> RunVerdict:
    """Checks a run as if one clock had stamped all its calls.

    The verdict has three kinds of reasons. `gaps`, such as missing rows, make it UNKNOWN. Without gaps, `violations`
    make it ILLEGAL. Without either, `doubts` (what could not be decided) make it UNKNOWN.
    """
    gaps: list[str] = []
    try:
        gaps += _gaps(run, options.deadline)
        killed = processes_with_gaps(run)
        found = _check_fast(run, killed, options) or _check_fully(run, killed, options, has_older_keys)
    except OutOfTime:
        return _unchecked(run, *gaps, _OUT_OF_TIME)
    order, verdicts = found.order, found.verdicts
    if found.unnamed_write_count:
        gaps.append(f"{found.unnamed_write_count} batches of writes name no keys: what they wrote is not known")
    undecided = [
        verdict
        for verdict in verdicts
        if verdict.judgement is Judgement.UNKNOWN
        and (order.judgement is Judgement.ILLEGAL or verdict.key in order.undecided_keys)
    ]
    violations = [f"key {v.key!r:.80}: its calls have no order" for v in verdicts if v.judgement is Judgement.ILLEGAL]
    if order.judgement is Judgement.ILLEGAL:
        violations.append(order.fault)
    # The unrecorded last operations of a killed client matter only if they may explain a violation.
    if violations:
        gaps += clients_cut_off(run)
    if violations and {"events"} & {*run.meta.get("trimmed", ()), *run.meta.get("dropped", ())}:
        gaps.append(
            "events are missing, which may have shown a killed durable actor or an old write of unknown outcome"
        )
    if gaps and violations:
        violations = [f"that may be why {len(violations)} things look wrong, the first of them: {violations[0]}"]
    doubts = [f"key {v.key!r:.80}: no checker reached a verdict, {found.advice[v.key]}" for v in undecided]
    if count := found.unknown_appends_by_size:
        doubts.append(
            f"{counted(count, 'write')} of unknown outcome may make up for the size of a lost append, and the run "
            "holds only hashes and sizes of values: record test data with record_values=True (--record-values)"
        )
    if found.unnamed_read_count:
        doubts.append(f"{found.unnamed_read_count} reads name no keys: what they saw is not judged")
    if not found.has_results:
        doubts.append("all operations are those of killed durable actors" if killed else _NO_RESULTS)
    if gaps:
        judgement = Judgement.UNKNOWN
    elif violations:
        judgement = Judgement.ILLEGAL
    else:
        judgement = Judgement.UNKNOWN if doubts else Judgement.OK
    return RunVerdict(
        judgement=judgement,
        reasons=(*gaps, *violations, *doubts),
        keys=tuple(verdicts),
        order=order,
        judged_alone=found.judged_alone,
        begins_empty=found.begins_empty,
        actors_left_out=tuple(killed),
        appends_by_size=found.appends_by_size,
        unknown_appends_by_size=found.unknown_appends_by_size,
        checked_from_ns=trimmed_until_ns(run, "ops"),
    )


def _check_fast(run: Run, killed: Collection[str], options: _Options) -> _Findings | None:
    """Returns None unless the fast checker confirms the run."""
    deadline = options.deadline
    try:
        calls = call_table(run.ops, deadline, (lambda key: _actor_of(key) in killed) if killed else None)
    except UnicodeEncodeError:  # a row's JSON can hold a lone surrogate, and the table's Arrow strings cannot
        return None
    is_answered = rows_with(run.ops, "status", "ok") & ~rows_with(run.ops, "consistency", "stale")
    if (cut_ns := trimmed_until_ns(run, "ops")) is not None:  # only the full checkers leave out the rows before a cut
        has_later_answers = (is_answered & (run.ops["t_invoke"] > cut_ns)).any()
        if calls.unnamed_write_count or calls.unnamed_read_count or not has_later_answers:
            return None
    if not confirm(calls, deadline):
        return None
    counts = zip(calls.key_names.tolist(), np.bincount(calls.keys).tolist(), strict=False)
    verdicts = [
        Verdict(key=key, judgement=Judgement.OK, call_count=count, steps=0)
        for key, count in deadline.watch(sorted(counts))
        if count
    ]
    if options.progress is not None:
        options.progress(len(verdicts), len(verdicts))
    appends = np.flatnonzero((calls.effects == APPEND) & (calls.values >= 0))
    hashed = appends[calls.fingerprints[calls.values[appends]].str.contains("#", regex=False).to_numpy(dtype=bool)]
    is_of_hashed = np.isin(calls.keys, calls.keys[hashed])
    reads = is_of_hashed & ~calls.is_open & (calls.effects == READ) & (calls.required > 0) & (calls.values >= 0)
    writes = is_of_hashed & calls.is_open & np.isin(calls.effects, (PUT, APPEND))
    return _Findings(
        order=OrderVerdict(judgement=Judgement.OK, fault="", calls=(), call_count=len(calls.keys), undecided_keys=()),
        verdicts=verdicts,
        judged_alone=(),
        begins_empty=_was_created(run) or bool(((calls.numbers == 1) & (calls.effects != DELETE)).any()),
        appends_by_size=bool(len(hashed)),
        unknown_appends_by_size=_count_before_a_read(
            zip(calls.keys[writes].tolist(), calls.invoked[writes].tolist(), strict=True),
            zip(calls.keys[reads].tolist(), calls.returned[reads].tolist(), strict=True),
        ),
        has_results=not calls.is_open.all(),
        unnamed_write_count=calls.unnamed_write_count,
        unnamed_read_count=calls.unnamed_read_count,
        advice={},
    )


def _check_fully(run: Run, killed: Collection[str], options: _Options, has_older_keys: bool) -> _Findings:
    deadline = options.deadline
    rows, calls = _history(run, deadline, has_older_keys)
    unnamed_write_count, unnamed_read_count = unnamed_writes(rows), unnamed_reads(rows)
    del rows  # the rows take as much memory as the rest of the check
    if killed:
        calls = [call for call in deadline.watch(calls) if _actor_of(call.key) not in killed]
    first_write = Written(version=1)
    begins_empty = _was_created(run) or any(call.result == first_write for call in calls)
    appends = (call for call in calls if call.op is Op.APPEND and call.outcome is not Outcome.NOT_DONE)
    hashed_keys = {call.key for call in appends if isinstance(call.value, ValueHash)}
    hashed = [call for call in calls if call.key in hashed_keys]
    writes = (call for call in hashed if call.outcome is Outcome.UNKNOWN and call.op in (Op.PUT, Op.APPEND))
    reads = (call for call in hashed if isinstance(call.result, Found) and isinstance(call.result.value, ValueHash))
    order = judge_by_version(calls, begins_empty=begins_empty, deadline=deadline)
    judged_alone = order.undecided_keys if any(call.key != calls[0].key for call in calls) else ()
    # Search only the keys that the write numbers left undecided. After a violation, search all keys (None).
    only_keys = None if order.judgement is Judgement.ILLEGAL else frozenset(order.undecided_keys)
    verdicts = _search(calls, only_keys, begins_empty, options)
    undecided = {verdict.key: verdict for verdict in verdicts if verdict.judgement is Judgement.UNKNOWN}
    histories = by_key(call for call in calls if call.key in undecided)
    return _Findings(
        order=order,
        verdicts=verdicts,
        judged_alone=judged_alone,
        begins_empty=begins_empty,
        appends_by_size=bool(hashed),
        unknown_appends_by_size=_count_before_a_read(
            ((call.key, call.invoked) for call in writes), ((call.key, call.returned or 0) for call in reads)
        ),
        has_results=any(call.outcome is Outcome.OK for call in calls),
        unnamed_write_count=unnamed_write_count,
        unnamed_read_count=unnamed_read_count,
        advice={
            key: _advice(each, options.states_max) + _difficulty(histories[key]) for key, each in undecided.items()
        },
    )


def _count_before_a_read(writes: Iterable[tuple[Hashable, int]], reads: Iterable[tuple[Hashable, int]]) -> int:
    """Counts the (key, invocation) of `writes` that are not later than a (key, return) of `reads`."""
    last_returns = dict(sorted(reads, key=itemgetter(1)))
    return sum(key in last_returns and invoked <= last_returns[key] for key, invoked in writes)


def _unchecked(run: Run, *reasons: str) -> RunVerdict:
    return RunVerdict(
        judgement=Judgement.UNKNOWN,
        reasons=reasons,
        keys=(),
        order=OrderVerdict(judgement=Judgement.UNKNOWN, fault="", calls=(), call_count=0, undecided_keys=()),
        judged_alone=(),
        begins_empty=_was_created(run),
        checked_from_ns=trimmed_until_ns(run, "ops"),
    )


def _history(
    run: Run, deadline: CheckDeadline, has_older_keys: bool = False
) -> tuple[list[dict[str, Any]], list[Call]]:
    """Returns the rows that can be judged, and their calls. `has_older_keys`: keys from before the run may expire."""
    recorded = deadline.watch(_rows(run.ops))
    if (cut_ns := trimmed_until_ns(run, "ops")) is not None:
        kept = run.events.loc[run.events["kind"] == UNKNOWN_WRITE, "details"]
        # Such a write began before the cut, although another machine's clock may say otherwise.
        unknown = (dict.fromkeys(COLUMNS) | json.loads(details) | {"t_invoke": cut_ns} for details in kept)
        recorded = rows_after(chain(unknown, recorded), cut_ns)
    rows = list(recorded)
    calls = list(deadline.watch(iter_calls(rows, deadline=deadline)))
    may_expire = has_older_keys or (cut_ns is not None and run.meta.get("has_expiring_keys"))
    expiries = earlier_expiries(rows, calls, cut_ns or 0) if may_expire else ()
    return rows, [*calls, *deadline.watch(expiries)]


def _rows(ops: pd.DataFrame) -> Iterator[dict[str, Any]]:
    has_bytes = NEW_BYTES in ops and ops[NEW_BYTES].notna().any()
    return rows_of(ops, (*COLUMNS, NEW_BYTES) if has_bytes else COLUMNS)


def _was_created(run: Run) -> bool:
    """Whether the run's operations begin with the creation of the store."""
    return run.meta.get("began") == "created" and trimmed_until_ns(run, "ops") is None


def _actor_of(key: str) -> str | None:
    """Returns the durable actor that owns this key of the store (docs/internals/formats.md#durable-actors)."""
    match key.split("/", 2):
        case [".durable", "data", rest]:
            return unquote(rest.partition("/")[0])
        case [".durable", _, actor]:
            return actor
        case _:
            return None


_OUT_OF_TIME: Final = "the time ran out before a checker reached a verdict: give it more time"
_NO_RESULTS: Final = "no operation has a result that can be checked: the check covers only reads and writes of keys"


def run_calls(run: Run | pd.DataFrame) -> list[Call]:
    """Returns the calls of a run's history, for checkers and exports.

    Args:
        run: A run, or its `ops`.

    Raises:
        ConfigError: The data is neither a run nor a frame.
    """
    ops = frame_of(run, "ops", *COLUMNS)
    return _history(run, NO_DEADLINE)[1] if isinstance(run, Run) else calls_of(_rows(ops))


def _advice(undecided: Verdict, states_max: int) -> str:
    match undecided.spent:
        case Spent.STATES:
            return f"its search kept {states_max * STATE_BYTES / 1e6:,.0f} MB: permit more, if there is memory"
        case Spent.MEMORY:
            return "the memory ran out: give it more"
        case _:
            return "give it more time"


def _difficulty(history: list[Call]) -> str:
    """Says how many writes of a key have an unknown outcome, and how another run can avoid their cost."""
    unknown = [call for call in history if call.outcome is Outcome.UNKNOWN and call.op is not Op.GET]
    if not unknown:
        return ""
    has_bytes = any(isinstance(call.result, Found) and call.result.new_bytes for call in history)
    needs_bytes = not has_bytes and any(call.op is Op.APPEND for call in unknown)
    cure = "record_values=True" if needs_bytes else "longer timeouts, so that fewer outcomes are unknown"
    return (
        f". The key has {counted(len(unknown), 'write')} of unknown outcome, counting possible expiries. "
        f"If the key stays undecided, record the run again with {cure}"
    )


def _search(
    calls: list[Call], only_keys: frozenset[str] | None, begins_empty: bool, options: _Options
) -> list[Verdict]:
    """Searches for an order of each key in `only_keys` (None: all). Small histories go first, so that a large one
    cannot use up their time. Once the budget is spent, the remaining keys are undecided."""
    histories = sorted(by_key(calls).values(), key=lambda history: (len(history), history[0].key))
    acknowledged = {call.result.version for call in calls if isinstance(call.result, Written)}
    verdicts = []
    for done, history in enumerate(histories, start=1):
        key, left_s = history[0].key, options.deadline.left_s
        if only_keys is not None and key not in only_keys:
            verdict = Verdict(key=key, judgement=Judgement.OK, call_count=len(history), steps=0)
        elif left_s <= 0:
            spent = Spent.TIME
            verdict = Verdict(key=key, judgement=Judgement.UNKNOWN, call_count=len(history), steps=0, spent=spent)
        else:
            verdict = judge_key(
                history,
                begins_empty=begins_empty,
                time_budget_s=left_s,
                states_max=options.states_max,
                acknowledged=acknowledged,
            )
        verdicts.append(verdict)
        if options.progress is not None:
            options.progress(done, len(histories))
    return sorted(verdicts, key=lambda verdict: verdict.key)


def _gaps(run: Run, deadline: CheckDeadline) -> Iterator[str]:
    """Yields the reasons why this run's history is incomplete or proves nothing."""
    yield from gaps_of(run, ["ops"])
    if "ops" in run.meta.get("other_clocks", []):
        yield "ops were stamped by the clocks of other machines: run all clients on the one that starts the store"
    yield from void(run)
    if count := _skipped_count(run, deadline):
        yield f"{count} operations have no row, of clients that recorded later ones"


def _skipped_count(run: Run, deadline: CheckDeadline) -> int:
    """Counts the operations without a row. Each client numbers its operations from 1, so 1, 2 and 5 lack two.

    Rows that were lost after a client's highest number cannot be noticed. In a trimmed run, the count begins with the
    client's first operation that is surely later than all deleted ones.
    """
    deadline.check()
    clients, numbers = _numbered(run.ops["op_id"])
    deadline.check()
    firsts = np.ones(clients.max(initial=0) + 1, "int64")
    if (cut_ns := trimmed_until_ns(run, "ops")) is not None:
        is_later = (numbers > 0) & (run.ops["t_invoke"].to_numpy() > cut_ns + 2 * clock_bound(run, "ops"))
        later_clients, first_rows = np.unique(clients[is_later], return_index=True)
        firsts[:] = INT64_MAX
        firsts[later_clients] = numbers[is_later][first_rows]
    rows = np.flatnonzero(numbers >= firsts[clients])
    rows = rows[np.lexsort((numbers[rows], clients[rows]))]
    clients, numbers = clients[rows], numbers[rows]
    expected = np.where(np.diff(clients, prepend=-1) == 0, np.roll(numbers, 1) + 1, firsts[clients])
    return sum((numbers - expected)[numbers > expected].tolist())


def _numbered(op_ids: pd.Series[str]) -> tuple[Any, Any]:
    """Splits each id such as "a-7-12" into a code for its client and its number, which is 0 for any other id."""
    clients, prefixes = op_ids.str.rstrip("0123456789").factorize()
    sizes = [len(prefix) if re.fullmatch(".+-", prefix) else 0 for prefix in map(str, prefixes.tolist())]
    prefix_sizes = np.array(sizes, "int64")[clients]
    numbers = np.zeros(len(op_ids), dtype="int64")
    for size in filter(None, pd.unique(prefix_sizes)):
        rows = np.flatnonzero(prefix_sizes == size)
        digits = op_ids.iloc[rows].str.slice(size)
        is_number = (digits.str.len().between(1, _DIGITS_MAX) & ~digits.str.startswith("0")).to_numpy(dtype=bool)
        numbers[rows[is_number]] = digits[is_number].astype("Int64").to_numpy(dtype="int64")
    return clients, numbers


_DIGITS_MAX: Final = 18
"""An int64 holds every number of this many digits."""
