"""A user's state machine whose code fails or changes: what its author is told, and what becomes of the state."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors.core.types import MemberId
from raft_actors.errors import NoQuorum, Timeout
from raft_actors.storage.directory import write_stopped
from raft_actors.storage.inspection import member_path
from tests.support.cluster.world import eventually, kill_process, row_of

pytestmark = pytest.mark.cluster


def bank(fee: int, *, validates: bool = False, **attributes: object) -> Any:
    """Returns a class that takes `fee` from each deposit."""

    class Bank:
        balance = 0

        def apply(self, index: int, command: bytes) -> bytes:
            if command.isdigit() or not validates:
                self.balance += int(command) - fee
            return b"%d" % self.balance

        def query(self, request: bytes) -> bytes:
            return b"%d" % self.balance

        def snapshot(self) -> Iterator[bytes]:
            yield b"%d" % self.balance

        def restore(self, chunks: Iterator[memoryview]) -> None:
            self.balance = int(b"".join(chunks))

    for name, value in attributes.items():
        setattr(Bank, name, value)
    return Bank


@pytest.mark.slow_cluster
def test_every_entrance_takes_only_what_is_bytes_like(group_name: str, data_dir: str) -> None:
    with raft_actors.start(group_name, bank(0), members=1, data_dir=data_dir) as group:
        entrances: list[Any] = [
            lambda value: ray.get(group.peers[0].start.remote(value)),
            group.submit,
            group.query,
            lambda value: asyncio.run(group.aio.submit(value)),
            lambda value: asyncio.run(group.aio.query(value)),
        ]
        for entrance in entrances:
            for wrong in (5, "5", [53], None):
                with pytest.raises(TypeError, match=f"must be bytes-like, not {type(wrong).__name__}"):
                    entrance(wrong)
            entrance(bytearray(b"1"))
        assert entrances[1](memoryview(b"1")) == b"4"


@pytest.mark.slow_cluster
def test_a_class_defined_in_a_function_gets_no_false_warning(
    group_name: str, data_dir: str, caplog: pytest.LogCaptureFixture
) -> None:
    raft_actors.start(group_name, bank(0), members=1, data_dir=data_dir).close()
    assert "has no effect" not in caplog.text


@pytest.mark.slow_cluster
def test_callers_learn_where_apply_raised_and_a_start_retries_all_but_diverged_members(
    group_name: str, data_dir: str
) -> None:
    where = r"ValueError in apply \(.*test_new_code.py:\d+\)"
    group = raft_actors.start(group_name, bank(1), data_dir=data_dir)
    group.submit(b"100")
    with pytest.raises(Timeout, match=where) as first:
        group.submit(b"secret")
    with pytest.raises(NoQuorum, match=where) as second:
        group.submit(b"100", timeout_s=2)
    assert (first.value.outcome, second.value.outcome) == ("unknown", "not_done")
    assert "secret" not in f"{first.value} {second.value} {group.status()}"

    failed = next(row for row in group.status() if row.state == "failed")
    kill_process(failed.pid)  # a restart by Ray brings no new code, and so no retry
    eventually(lambda: "stopped before" in str(row_of(group_name, failed.id).error))

    group.shutdown(flush=False)
    diverged = "this member's state differs from the majority's at index 1"
    write_stopped(member_path(data_dir, group_name, MemberId(2)), diverged)
    with raft_actors.start(group_name, bank(1, validates=True), data_dir=data_dir) as group:
        assert group.submit(b"100") == b"198"
        eventually(lambda: diverged in str(row_of(group_name, 2).error))
