"""A run that has lost its oldest rows to its size limit says so, and its verdict is neither a false alarm nor blind."""

from __future__ import annotations

import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raft_actors import analysis, kv
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.checker.search import Judgement
from raft_actors.recording.columns import lines_of
from raft_actors.recording.fingerprints import Fingerprint
from raft_actors.recording.schema import Row
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import leaders_commit

pytestmark = pytest.mark.long

A, B = (str(Fingerprint.of("str", body)) for body in (b"a", b"b"))
BYTES_MAX = 16_000
CUT = 1000


def op(op: str, at: int, **more: Any) -> Row:
    row = {"op_id": f"{op} at {at}", "client": "c", "op": op, "key": "k", "status": "ok", "t_invoke": at}
    return row | {"t_return": at + 5} | more


def recorded(path: Path, arrivals: Iterable[tuple[int, str, Row]]) -> analysis.Run:
    """`arrivals`: when each row reaches the recorder, and its frame."""
    with RunWriter(path, RunFacts(cluster_size=3, began="created"), bytes_max=BYTES_MAX) as writer:
        for at, frame, row in arrivals:
            writer._files.write([(frame, lines_of(frame, [row]))], at)
    return analysis.load_run(path)


def cut_between(
    path: Path,
    deleted: list[Row],
    kept: list[Row],
    context: Iterable[tuple[str, Row]] = (),
    later: Iterable[tuple[str, Row]] = (),
) -> analysis.Run:
    """The rows of `deleted` arrive at `CUT`, and are then pushed out by one large row. `later` arrives with `kept`."""
    filler = {"method": "m" * (BYTES_MAX * 7 // 8 - 100), "src": "c", "dst": "0", "t_sent": 0, "outcome": "ok"}
    early = [*context, *(("ops", row) for row in deleted), ("rpcs", filler)]
    late = [*(("ops", row) for row in kept), *later]
    return recorded(path, [*((CUT, *each) for each in early), *((9999, *each) for each in late)])


PUT = op("put", 0, version=1, value=A)
SEES_A, SEES_B = op("get", 2000, version=1, value=A, found=True), op("get", 2010, version=2, value=B, found=True)
SEES_NOTHING, PUTS_B = op("get", 2020, found=False), op("put", 1500, version=2, value=B)
UNKNOWN_PUT = op("put", 10, value=B, status="unknown")
CASES = {
    "a value from before": ([PUT], [SEES_A], Judgement.OK),
    "a write across the cut": ([PUT], [SEES_A, SEES_B, PUTS_B | {"t_invoke": 990, "t_return": 2015}], Judgement.OK),
    "a late row of an overwritten write": ([PUTS_B | {"t_invoke": 10, "t_return": 15}], [PUT, SEES_B], Judgement.OK),
    "a deleted write takes effect late": ([PUT, UNKNOWN_PUT], [SEES_A, SEES_B], Judgement.OK),
    "a deleted lease ends": ([PUT | {"leased": True}], [SEES_A, SEES_NOTHING], Judgement.OK),
    "a value from nowhere": ([PUT, UNKNOWN_PUT | {"value": A}], [SEES_A, SEES_B], Judgement.ILLEGAL),
    "a stale read of a deleted write": ([PUT, UNKNOWN_PUT], [PUTS_B, SEES_A], Judgement.ILLEGAL),
    "a key vanishes without a lease": ([PUT], [SEES_A, SEES_NOTHING], Judgement.ILLEGAL),
    "a lost write after a lease": ([PUT | {"expires": True}], [PUTS_B, SEES_NOTHING], Judgement.ILLEGAL),
    "deleted numbers": ([PUT | {"op_id": "c-1"}], [SEES_A | {"op_id": "c-2"}], Judgement.OK),
    "a lost row": ([PUT], [SEES_A | {"op_id": "c-2"}, SEES_B | {"op_id": "c-4"}], Judgement.UNKNOWN),
}


@pytest.mark.parametrize(("deleted", "kept", "judgement"), CASES.values(), ids=CASES)
def test_the_verdict(tmp_path: Path, deleted: list[Row], kept: list[Row], judgement: Judgement) -> None:
    verdict = analysis.check_run(run := cut_between(tmp_path, deleted, kept))
    assert len(run.ops) == len(kept)
    assert (verdict.judgement, verdict.checked_from_ns, verdict.begins_empty) == (judgement, CUT, False)


def test_a_violation_is_undecided_if_the_event_that_may_explain_it_was_deleted_too(tmp_path: Path) -> None:
    others = [UNKNOWN_PUT | {"key": "other", "op_id": f"other {number}"} for number in range(20)]
    verdict = analysis.check_run(cut_between(tmp_path, [PUT, UNKNOWN_PUT, *others], [SEES_A, SEES_B]))
    assert (verdict.judgement, verdict.reasons[0].startswith("events are missing")) == (Judgement.UNKNOWN, True)


def test_the_run_says_what_is_missing_also_as_parquet(tmp_path: Path) -> None:
    context = [
        *(("faults", {"fault_id": f"at {at}", "kind": "kill", "t_start": at}) for at in (5, 1999)),
        *(("events", {"time": at, "member": 0, "kind": "leader", "details": {"term": at}}) for at in (6, 1999)),
    ]
    cut_between(tmp_path, [PUT, UNKNOWN_PUT], [SEES_A, SEES_B], context, [("logs", leaders_commit())])
    assert analysis.close_run(tmp_path)
    assert not list(tmp_path.glob("*.jsonl"))
    run = analysis.load_run(tmp_path)
    assert run.gaps == [
        "the run has reached record_bytes_max, so its oldest rows were deleted: 2 of ops until 0.0 s, 1 of rpcs until "
        "0.0 s"
    ]
    assert (run.meta["complete"], "without its oldest rows" in repr(run)) == (False, True)
    assert [*analysis.unavailability(run)["t_start"], *analysis.leader_gaps(run)["t_leader"]] == [1999, 1999]
    result = CliRunner().invoke(main, ["check", str(tmp_path)])
    assert (result.exit_code, "The check begins at 0.0 s" in result.stdout) == (0, True)


def correct_history(chance: random.Random) -> list[Row]:
    """Returns overlapping operations on a correct store. Some time out and take effect much later, some keys expire."""
    rows, stored, number = [], dict[str, tuple[int, bytes, bool]](), 0
    for at in range(1000, 4000, 10):
        key, kind = chance.choice("abcdefgh"), chance.choice(["get", "get", "put", "append", "delete", "expire"])
        version, value, is_leased = stored.get(key, (0, b"", False))
        row = op(kind, at, key=key, t_invoke=at - chance.randrange(60), t_return=at + chance.randrange(60))
        if kind == "expire":
            if is_leased:
                del stored[key]
            continue
        if kind == "get":
            found = {"version": version, "value": str(Fingerprint.of("str", value))} if version else {}
            rows.append(row | {"found": bool(version)} | found)
            continue
        number += 1
        if kind == "delete":
            answer = {"found": True, "version": number} if stored.pop(key, None) else {"found": False}
        else:
            given, leased = b"%d," % number, (chance.random() < 0.3 and kind == "put") or None
            stored[key] = (number, given, bool(leased)) if kind == "put" else (number, value + given, is_leased)
            row |= {"value": str(Fingerprint.of("str", given)), "leased": leased}
            answer = {"version": number}
        began = chance.randrange(max(0, at - 1500), at - 5)
        rows.append(
            row
            | (answer if chance.random() > 0.03 else op(kind, began, key=key, status="unknown"))
            | {"op_id": str(at)}
        )
    return rows


@pytest.mark.parametrize("seed", range(3))
def test_a_correct_store_raises_no_alarm_and_a_stale_read_does(tmp_path: Path, seed: int) -> None:
    rows = correct_history(chance := random.Random(seed))
    last = [op("put", at, key="a", version=at, value=A) for at in (5000, 5010)]
    for version, judgement in ((5010, Judgement.OK), (5000, Judgement.ILLEGAL)):
        ending = [*last, op("get", 5020, key="a", version=version, value=A, found=True)]
        arrivals = [(row["t_return"] + chance.randrange(300), "ops", row) for row in [*rows, *ending]]
        verdict = analysis.check_run(recorded(tmp_path / str(version), sorted(arrivals, key=lambda each: each[0])))
        assert (verdict.judgement, 1500 < (verdict.checked_from_ns or 0) < 4000) == (judgement, True), verdict


@pytest.mark.parametrize("value", [2**20 - 1, 2e9, None])
def test_the_limit_is_a_whole_number_of_at_least_a_mebibyte(value: Any) -> None:
    with pytest.raises(kv.ConfigError, match="at least 1048576" if type(value) is int else "of the type int"):
        kv.Config(record_bytes_max=value)
    assert kv.Config(record_bytes_max=1048576)
