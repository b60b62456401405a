"""`RowBuffer` holds recorded rows until they are written.

When it is full it drops and counts rows, and never blocks.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from raft_actors.recording.columns import lines_of
from raft_actors.recording.recorder import RowBuffer
from raft_actors.recording.schema import Row


def event(time: int) -> Row:
    return {"time": time, "kind": "term"}


def taken(buffer: RowBuffer) -> list[tuple[str, Any]]:
    return [(frame, json.loads(lines.data)) for frame, lines in buffer.take()]


def test_rows_come_out_in_the_order_they_went_in_by_frame() -> None:
    buffer = RowBuffer(10)
    sample = {"time": 5, "member": 0}
    for frame, row in (("events", event(1)), ("samples", sample), ("events", event(2))):
        buffer.offer(frame, row)
    assert taken(buffer) == [
        ("events", {"time": [1, 2], "kind": ["term"] * 2}),
        ("samples", {"time": [5], "member": [0]}),
    ]
    assert taken(buffer) == []


def test_a_full_buffer_drops_and_counts_and_has_room_again_once_taken() -> None:
    buffer = RowBuffer(3)
    for number in range(10):
        buffer.offer("events", event(number))
    ((_, columns),) = taken(buffer)
    assert columns["time"] == [0, 1, 2]
    assert buffer.dropped() == {"events": 7}
    buffer.offer("events", event(10))
    assert len(taken(buffer)) == 1
    assert buffer.dropped() == {"events": 7}


def test_already_encoded_rows_count_towards_the_limit() -> None:
    buffer, lines = RowBuffer(3), lines_of("events", [event(1), event(2)])
    buffer.offer_lines("events", lines)
    buffer.offer_lines("events", lines)
    assert buffer.take() == [("events", lines)]
    assert buffer.dropped() == {"events": 2}


def test_rows_dropped_by_a_sender_are_added_to_the_count() -> None:
    buffer = RowBuffer(10)
    buffer.count_dropped("ops", 3)
    buffer.count_dropped("events", 0)
    assert buffer.dropped() == {"ops": 3}


def test_each_key_in_a_row_counts_towards_the_limit() -> None:
    buffer = RowBuffer(4)
    buffer.offer("ops", {"parts": {key: [1, None] for key in "abcd"}})
    assert buffer.dropped() == {"ops": 1}


def test_a_shut_buffer_keeps_its_rows_and_drops_new_ones() -> None:
    buffer = RowBuffer(10)
    buffer.offer("events", event(1))
    buffer.shut()
    buffer.offer("events", event(2))
    ((_, columns),) = taken(buffer)
    assert columns["time"] == [1]
    assert buffer.dropped() == {"events": 1}


def test_a_capacity_of_zero_fails_an_assertion() -> None:
    with pytest.raises(AssertionError, match="holds nothing"):
        RowBuffer(0)
