"""Each check of the churn campaign passes on a correct record, and fails on a record with its violation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.analysis import Call, Op, Outcome
from raft_actors.analysis.checker.history import Found, Written
from raft_actors.cluster.caller.membership import MemberRow
from raft_actors.cluster.caller.status import MemberStatus
from tests.campaigns.churn.usage import GROWTH_MAX, SERIES, Sample, growth, trends
from tests.campaigns.churn.verdict import Delivery, FinalState, Hold, Record, findings, longest_pause_s, why_not_whole

SECOND = 10**9


def put(key: str, value: int, at: int, version: int | None) -> Call:
    """A put without a version has an unknown outcome."""
    outcome, result = (Outcome.UNKNOWN, None) if version is None else (Outcome.OK, Written(version=version))
    times = {"invoked": at - 1, "returned": at}
    return Call(op_id=f"p{at}", client="c", op=Op.PUT, key=key, value=value, outcome=outcome, result=result, **times)


def get(key: str, value: int, at: int, version: int) -> Call:
    found, times = Found(value=value, version=version), {"invoked": at - 1, "returned": at}
    return Call(op_id=f"g{at}", client="c", op=Op.GET, key=key, outcome=Outcome.OK, result=found, **times)


def correct_record() -> Record:
    """It includes what a lost node may cause: puts of unknown outcome, and a second delivery after a failed `ack`."""
    return Record(
        calls=[put("a", 1, 10, 1), put("a", 2, 20, 2), put("a", 3, 30, None), get("a", 3, 40, 3)],
        writes=[put("once/0", 4, 50, 4), put("once/1", 5, 60, None)],
        holds=[Hold(fence=9, began=20, ended=30), Hold(fence=7, began=0, ended=10)],
        enqueued=[1, 2],
        deliveries=[
            Delivery(item=1, acknowledged=False),
            Delivery(item=2, acknowledged=True),
            Delivery(item=1, acknowledged=True),
        ],
        counts=[1, 2, 3],
        errors=["Timeout"],
        final=FinalState(values={"once/0": 4}, count=3),
    )


def test_a_correct_record_has_no_finding() -> None:
    assert findings(correct_record()) == []


VIOLATIONS: list[tuple[str, Callable[[Any], object]]] = [
    ("a client failed", lambda record: record.failures.append("counter: ActorDiedError")),
    ("a part of the load did nothing", lambda record: record.holds.clear()),
    ("an acknowledged write is lost", lambda record: record.final.values.clear()),
    ("an acknowledged write is lost", lambda record: record.final.values.update({"once/0": 5})),
    ("the history is not linearizable", lambda record: record.calls.append(get("a", 1, 70, 1))),
    ("the history is not linearizable", lambda record: record.calls.append(get("a", 99, 70, 3))),
    ("the history is not linearizable", lambda record: record.calls.append(put("b", 6, 70, 4))),
    ("the lock was held twice", lambda record: record.holds.append(Hold(fence=10, began=29, ended=40))),
    ("a fence did not increase", lambda record: record.holds.append(Hold(fence=9, began=31, ended=40))),
    ("a queue item is lost", lambda record: record.enqueued.append(3)),
    ("an acknowledged queue item came back", lambda record: record.deliveries.append(record.deliveries[1])),
    ("the durable actor miscounted", lambda record: setattr(record, "counts", [1, 1, 2])),
    ("the durable actor miscounted", lambda record: setattr(record, "counts", [1, 3, 4])),
    ("the durable actor miscounted", lambda record: setattr(record, "final", replace(record.final, count=2))),
]


@pytest.mark.parametrize(("rule", "violate"), VIOLATIONS, ids=[rule for rule, _ in VIOLATIONS])
def test_a_violation_fails_its_own_check(rule: str, violate: Callable[[Record], object]) -> None:
    record = correct_record()
    violate(record)
    assert [finding.rule for finding in findings(record)] == [rule]


def test_a_store_that_does_not_answer_in_the_end_is_not_reported_to_have_lost_data() -> None:
    record = replace(correct_record(), final=None, enqueued=[1, 2, 3], failures=["the final reads: NoQuorum"])
    assert [finding.rule for finding in findings(record)] == ["a client failed"]


@pytest.mark.parametrize(
    ("began_s", "ended_s", "pause_s"),
    [(10, 11, 1), (11, 12, 7), (14, 15, 7), (18, 19, 1), (18, 40, 21), (1, 11, 9)],
)
def test_a_pause_that_overlaps_a_loss_is_reported_in_full(began_s: int, ended_s: int, pause_s: int) -> None:
    writes = [put("k", 0, at_s * SECOND, None if at_s == 14 else at_s) for at_s in (10, 11, 14, 18, 19)]
    assert longest_pause_s(Record(writes=writes), began_s * SECOND, ended_s * SECOND) == pause_s


def not_level(minutes: int = 90, leaks: str = "", restart_minute: int = 0) -> list[str]:
    """Judges processes that warm up for 30 minutes. The keeper leaks two units of `leaks` with each loss."""
    samples = []
    for minute in range(0, minutes + 1, 3):
        for actor, place in SERIES:
            amounts = dict.fromkeys(GROWTH_MAX, 50.0 + min(minute, 30))
            if actor == "Keeper" and leaks:
                amounts[leaks] += 2 * minute / 3
            samples.append(Sample(60 * minute, actor, place, actor == "Keeper" and minute < restart_minute, amounts))
    found = growth(trends(samples), is_required=True)
    return [line.partition(":")[0] for finding in found for line in finding.text.splitlines()]


def test_only_processes_that_run_for_an_hour_without_growing_are_level() -> None:
    assert not_level() == []
    for unit in GROWTH_MAX:
        assert not_level(leaks=unit) == [f"Keeper on the head, {unit}"]
    assert not_level(restart_minute=60) == ["Keeper on the head, restarts"]
    assert not_level(minutes=50) == ["the samples span less than an hour"]


def problem(*, slots: tuple[str, ...] = ("voter",) * 3, lost: str = "old", **first_member: Any) -> str | None:
    """Checks a whole store whose first member, the leader, has been changed."""
    members = [
        MemberStatus(id=number, node=f"n{number}", state="running", voter=True, voters=[0, 1, 2], role="follower")
        for number in range(3)
    ]
    members[0] = replace(members[0], **{"role": "leader", **first_member})
    rows = [
        MemberRow(id=number, is_=kind, directory_id=None, leads=False, lag=0, silent_ms=0)
        for number, kind in enumerate(slots)
    ]
    return why_not_whole(kv.types.Status(name="churn", members=tuple(members)), rows, 3, {lost})


def test_three_running_voters_on_three_machines_are_whole() -> None:
    assert problem() is None


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"state": "unreachable", "error": "its node is dead"}, "member 0 on n0 is unreachable (its node is dead)"),
        ({"voter": False}, "member 0 on n0 is a learner"),
        ({"lost": "n2"}, "member 2 is still on n2"),
        ({"role": "candidate"}, "no leader has a quorum"),
        ({"slots": ("voter", "voter", "voter", "empty")}, "3 (empty)"),
        ({"slots": ("voter", "voter", "learner")}, "2 (learner)"),
        ({"slots": ("voter", "voter")}, "the slots are 0 (voter), 1 (voter)"),
        ({"node": "n1"}, "only on ['n1', 'n2']"),
    ],
)
def test_why_not_whole_names_each_problem(change: dict[str, Any], text: str) -> None:
    assert text in (problem(**change) or "")
