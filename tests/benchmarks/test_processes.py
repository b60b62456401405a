"""Each process's share of a put: whose it is, and that the shares add up."""

from __future__ import annotations

import os

import pytest

from raft_actors import kv
from raft_actors.cluster.group import MemberStatus
from tests.benchmarks.processes import DRIVER, RAY, TOTAL, kinds_of, shares_us


def test_shares_go_to_their_kind_of_process_and_add_up() -> None:
    members = tuple(
        MemberStatus(id=number, state="running", role=role, term=1, leader=1, pid=10 + number, server_pid=20 + number)
        for number, role in ((0, "follower"), (1, "leader"), (2, "follower"))
    )
    kinds = kinds_of(kv.Status(name="s", members=members))
    assert kinds[os.getpid()] == DRIVER
    before_s = {10: 1.0, 11: 1.0, 12: 1.0, 99: 0.0}
    after_s = {10: 1.1, 11: 1.3, 12: 1.2, 99: 0.5, 100: 0.5}
    assert shares_us(kinds, before_s, after_s, puts=1000) == pytest.approx(
        {"the followers' peers": 300.0, "the leader's peer": 300.0, RAY: 1000.0, TOTAL: 1600.0}
    )
