"""Tests on real Ray that a state machine that is not deterministic is found and named, and can be recovered."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest import mock

import pytest
import ray
from click.testing import CliRunner

import raft_actors
from raft_actors import kv
from raft_actors.common.retry import RetryTimer
from raft_actors.errors import OperationError, Overloaded
from raft_actors.kv.cli.doctor import examine
from raft_actors.kv.cli.main import cli
from tests.support.cluster.world import PATIENCE_S, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.usefixtures("ray_cluster")]


def orders(make_id: Callable[[bytes], bytes]) -> type[Any]:
    class Orders:
        ids = b""

        def apply(self, index: int, command: bytes) -> bytes:
            self.ids += make_id(command)
            return self.ids

        def query(self, request: bytes) -> bytes:
            return self.ids

        def snapshot(self) -> Iterator[bytes]:
            yield self.ids

        def restore(self, chunks: Iterator[memoryview]) -> None:
            self.ids = b"".join(chunks)

    return Orders


def test_random_results_are_found_in_an_idle_group_and_recovered_timing_sensitive(
    data_dir: str, group_name: str
) -> None:
    group = raft_actors.start(group_name, orders(lambda _: uuid.uuid4().bytes), members=3, data_dir=data_dir)
    group.submit(b"a")
    leader = eventually(lambda: next((row for row in group.status() if row.divergence), None), within_s=10.0)
    assert "not deterministic" in str(leader.error)
    # An attempt that is unanswered at the deadline rightly gives `Timeout`. So the first backoff outlasts the deadline.
    one_attempt = mock.patch.object(
        RetryTimer, "grow", lambda timer, now_ms, _: setattr(timer, "until_ms", now_ms + 2000)
    )
    for call in (partial(group.submit, b"b"), partial(group.query, b"")):
        with one_attempt, pytest.raises(Overloaded, match="not deterministic"):
            call(timeout_s=1.0)
    with pytest.raises(OperationError, match="not deterministic"):
        ray.get(group.peers[leader.id].start.remote(b"b"))
    assert any("not deterministic" in problem for problem in examine(group_name).problems)
    address = ray.get_runtime_context().gcs_address
    status = CliRunner().invoke(cli, ["--name", group_name, "--address", address, "status"])
    assert (status.exit_code, "not deterministic" in status.output) == (1, True)

    plan = kv.admin.plan_recovery(group_name, leader.id)
    fixed = kv.admin.recover(plan, state_machine=orders(lambda command: command), force_new_cluster=True)
    assert fixed.submit(b"c", timeout_s=PATIENCE_S) == b"ac"
    eventually(lambda: len({(row.state, row.state_hash, row.error) for row in fixed.status()}) == 1)
    fixed.shutdown(delete_data=True)
