"""The rows that the injector writes of its faults."""

from __future__ import annotations

import asyncio
from itertools import count, pairwise
from types import SimpleNamespace

import pytest

from raft_actors.faults import fault_rows
from raft_actors.faults.fault_log import Fault
from raft_actors.recording.schema import Row


def test_a_fault_ends_when_its_successor_begins_although_each_reads_the_clocks_anew(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rows: dict[str, Row] = {}
    recorder = SimpleNamespace(
        now_ns=count(10**6, -7).__next__, record=lambda _, row: rows.update({row["fault_id"]: row}), flush=lambda: None
    )
    monkeypatch.setattr(fault_rows, "find_recorder", lambda *_, **__: recorder)
    faults: list[Fault] = []
    writer = fault_rows.FaultRows("g", SimpleNamespace(faults=faults))  # type: ignore[arg-type]
    for at_ns in (100, 200, 300):
        for replaced in faults[-1:]:
            replaced.ended_ns = at_ns
        faults.append(Fault(fault_id=f"f{at_ns}", kind="drop", target="*->*", params={}, began_ns=at_ns))
        asyncio.run(writer.write())
    assert [one["t_end"] - other["t_start"] for one, other in pairwise(rows.values())] == [0, 0]
