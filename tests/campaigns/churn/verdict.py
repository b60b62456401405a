"""The churn campaign's record of client operations, and its checks. Times are nanoseconds of one monotonic clock."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from raft_actors import kv
from raft_actors.analysis import Call, Judgement, Outcome
from raft_actors.analysis.checker.by_version import judge_by_version
from raft_actors.analysis.checker.search import judge
from raft_actors.cluster.caller.membership import MemberRow
from tests.support.campaigns.outcome import Finding

MEMBERS: Final = 3
SEARCH_S: Final = 60.0
"""The search time for each key that the write numbers leave undecided."""
EXAMPLES: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """A time during which a contender had every reason to believe that it held the lock."""

    fence: int
    began: int
    ended: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivery:
    """One claim of a queue item."""

    item: int
    acknowledged: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class FinalState:
    """What was read after the load had stopped."""

    values: dict[str, object]
    """The keys that are written only once."""
    count: int
    """The durable actor's count."""


@dataclass(slots=True, kw_only=True)
class Record:
    """What the clients have done and seen."""

    calls: list[Call] = field(default_factory=list)
    """The puts and gets of the keys that several clients share."""
    writes: list[Call] = field(default_factory=list)
    """The puts of one client that writes each key only once, in order."""
    holds: list[Hold] = field(default_factory=list)
    enqueued: list[int] = field(default_factory=list)
    """The items whose `put` was acknowledged."""
    deliveries: list[Delivery] = field(default_factory=list)
    """In order: there is one consumer."""
    counts: list[int] = field(default_factory=list)
    """The durable actor's answers, in order. Each call adds 1."""
    errors: list[str] = field(default_factory=list)
    """The classes of the errors that a store may raise while it has no leader."""
    failures: list[str] = field(default_factory=list)
    """All other exceptions, and calls that never returned."""
    final: FinalState | None = None
    """None if the final reads failed, which is one of the `failures`."""

    def acknowledged_writes(self) -> list[Call]:
        return [call for call in self.writes if call.outcome is Outcome.OK]

    def undelivered(self) -> list[int]:
        return sorted(set(self.enqueued) - {delivery.item for delivery in self.deliveries})

    def amounts(self) -> dict[str, int]:
        """Returns how much each part of the load has done."""
        return {
            "acknowledged writes": len(self.acknowledged_writes()),
            "calls on shared keys": sum(call.outcome is Outcome.OK for call in self.calls),
            "lock holds": len(self.holds),
            "queue items": len(self.enqueued),
            "durable actor calls": len(self.counts),
        }


def findings(record: Record) -> list[Finding]:
    """Returns one finding for each rule that the record violates."""
    checks = {
        "a client failed": iter(record.failures),
        "a part of the load did nothing": (name for name, amount in record.amounts().items() if not amount),
        "an acknowledged write is lost": _lost_writes(record),
        "the history is not linearizable": _linearizability_violations([*record.calls, *record.writes]),
        "the lock was held twice": _overlapping_holds(record.holds),
        "a fence did not increase": _fences_out_of_order(record.holds),
        "a queue item is lost": _lost_items(record),
        "an acknowledged queue item came back": _repeated_items(record.deliveries),
        "the durable actor miscounted": _wrong_counts(record),
    }
    return [Finding(rule=rule, text=text) for rule, violations in checks.items() if (text := _summary(violations))]


def longest_pause_s(record: Record, began: int, ended: int) -> float:
    """Returns the longest time between two acknowledged writes that overlaps the interval, with its full length.

    If no write was acknowledged after the interval, the last pause lasts until `ended`.
    """
    times = [call.returned for call in record.acknowledged_writes() if call.returned is not None]
    times = [min([began, *times]), *times, max([ended, *times])]
    pauses = (later - earlier for earlier, later in pairwise(times) if later > began and earlier < ended)
    return max(pauses, default=0) / 1e9


def why_not_whole(
    status: kv.types.Status, slots: Sequence[MemberRow], machines: int, lost: Collection[str]
) -> str | None:
    """Returns None if the only slots are three running voters, on `machines` machines that are not `lost`."""
    for member in status.members:
        if member.state != "running" or not member.voter:
            state = "a learner" if member.state == "running" else member.state
            return f"member {member.id} on {member.node} is {state}" + (f" ({member.error})" if member.error else "")
        if member.node in lost:
            return f"member {member.id} is still on {member.node}"
    if not status.has_quorum:
        return "no leader has a quorum"
    if [slot.is_ for slot in slots] != ["voter"] * MEMBERS or len(status.members) != MEMBERS:
        listed = ", ".join(f"{slot.id} ({slot.is_})" for slot in slots)
        return f"{len(status.members)} members run, and the slots are {listed}"
    if len(nodes := {str(member.node) for member in status.members}) < machines:
        return f"the members are only on {sorted(nodes)}, and were on {machines} machines at first"
    return None


def _summary(violations: Iterator[str]) -> str:
    lines = list(violations)
    return "\n".join([*lines[:EXAMPLES], *([f"and {len(lines) - EXAMPLES} more"] if len(lines) > EXAMPLES else [])])


def _lost_writes(record: Record) -> Iterator[str]:
    if record.final is not None:
        for call in record.acknowledged_writes():
            if (found := record.final.values.get(call.key)) != call.value:
                yield f"{call.key} was set to {call.value!r}, and is now {found!r}"


def _linearizability_violations(calls: Sequence[Call]) -> Iterator[str]:
    """An undecided history is a violation too, because it proves nothing."""
    order = judge_by_version(calls)
    if order.judgement is Judgement.ILLEGAL:
        yield str(order)
        return
    undecided = (call for call in calls if call.key in order.undecided_keys)
    yield from (str(each) for each in judge(undecided, time_budget_s=SEARCH_S) if each.judgement is not Judgement.OK)


def _in_order(holds: Sequence[Hold]) -> Iterator[tuple[Hold, Hold]]:
    return pairwise(sorted(holds, key=lambda hold: hold.began))


def _overlapping_holds(holds: Sequence[Hold]) -> Iterator[str]:
    return (f"{first} overlaps {second}" for first, second in _in_order(holds) if second.began < first.ended)


def _fences_out_of_order(holds: Sequence[Hold]) -> Iterator[str]:
    return (f"{second} follows {first}" for first, second in _in_order(holds) if second.fence <= first.fence)


def _lost_items(record: Record) -> Iterator[str]:
    if record.final is not None:  # otherwise the items may still be in a store that does not answer
        yield from (f"item {item} was never delivered" for item in record.undelivered())


def _repeated_items(deliveries: Sequence[Delivery]) -> Iterator[str]:
    acknowledged: set[int] = set()
    for delivery in deliveries:
        if delivery.item in acknowledged:
            yield f"item {delivery.item} was delivered again"
        if delivery.acknowledged:
            acknowledged.add(delivery.item)


def _wrong_counts(record: Record) -> Iterator[str]:
    for before, after in pairwise([0, *record.counts]):
        if after != before + 1:
            yield f"a call changed the count from {before} to {after}"
    if record.final is not None and record.final.count != len(record.counts):
        yield f"the count is {record.final.count} after {len(record.counts)} calls"
