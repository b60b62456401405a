"""The rows that the injector writes of its faults."""

from __future__ import annotations

import asyncio
from itertools import count
from types import SimpleNamespace

import pytest

from raft_actors.faults import fault_rows
from raft_actors.faults.fault_log import Fault
from raft_actors.recording.schema import Row


@pytest.mark.parametrize("replacing", [(1, 2), (2,)], ids=["one after another", "two at once"])
def test_a_fault_ends_when_its_successor_begins_although_each_reads_the_clocks_anew(
    replacing: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    rows: dict[str, Row] = {}
    recorder = SimpleNamespace(
        now_ns=count(10**6, -7).__next__, record=lambda _, row: rows.update({row["fault_id"]: row}), flush=lambda: None
    )
    monkeypatch.setattr(fault_rows, "find_recorder", lambda *_, **__: recorder)
    faults: list[Fault] = []
    writer = fault_rows.FaultRows("g", SimpleNamespace(faults=faults))  # type: ignore[arg-type]
    for number in range(3):
        at_ns = (number + 1) * 10**10
        for replaced in faults if number in replacing else ():
            replaced.ended_ns = replaced.ended_ns or at_ns
        faults.append(Fault(fault_id=f"f{at_ns}", kind="drop", target="*->*", params={}, began_ns=at_ns))
        asyncio.run(writer.write())
    assert [rows[each.fault_id]["t_end"] for each in faults[:2]] == [
        rows[f"f{each.ended_ns}"]["t_start"] for each in faults[:2]
    ]
