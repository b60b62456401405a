"""The checks behind `raft-kv doctor`, called directly with sample rows: problems, the verdict, and security risks."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raft_actors.cluster.caller.status import MemberStatus, status_of
from raft_actors.cluster.nodes import RayNode
from raft_actors.cluster.settings.annotations import Annotations, DiskRepairs
from raft_actors.common.clock import TimeLimit
from raft_actors.core.types import MemberId
from raft_actors.kv.cli import doctor
from raft_actors.kv.cli.doctor import (
    FSYNC_COUNT,
    Findings,
    fsync_ms,
    inspect_node,
    member_problems,
    node_problems,
    security_risks,
    security_rows,
)
from raft_actors.network.names import peer_name
from tests.support.cluster.metrics import answers

HEALTHY: dict[str, Any] = {
    "member": 1,
    "state": "running",
    "error": None,
    "failure": None,
    "data": "/d/1",
    "peer_ms": 1.0,
    "server_ms": 1.0,
}
NODE = RayNode(node_id="n", address="10.0.0.1", labels={})


class TestProblems:
    def test_a_healthy_member_has_no_problem(self) -> None:
        assert member_problems("g", HEALTHY) == []

    def test_each_problem_of_a_member_is_one_sentence(self) -> None:
        assert member_problems("g", HEALTHY | {"state": "failed", "error": "damage"}) == [
            "member 1: its state is 'failed': damage"
        ]
        assert member_problems("g", HEALTHY | {"failure": "its server cannot attach"}) == [
            "member 1: its server cannot attach"
        ]
        assert "`raft-kv --name g member replace" in member_problems("g", HEALTHY | {"data": None})[0]
        assert "server actor does not respond" in member_problems("g", HEALTHY | {"server_ms": None})[0]
        silent = {"state": "unreachable", "error": "its node is gone", "peer_ms": None, "data": None}
        for node, where in ((None, ""), ("10.0.0.7", " on node 10.0.0.7")):
            (problem,) = member_problems("g", HEALTHY | silent | {"node": node})
            assert problem == f"member 1: its peer{where} is unreachable: its node is gone"

    def test_a_directory_is_not_called_deleted_if_its_node_could_not_be_searched(self) -> None:
        assert member_problems("g", HEALTHY | {"data": None}, searched=False) == []

    def test_a_nodes_version_is_ignored_because_members_bring_their_own_release(self) -> None:
        assert node_problems(NODE, {"raft_actors": "0.0.9"}, None) == []

    def test_an_unusable_data_directory_is_a_problem(self) -> None:
        assert node_problems(NODE, {}, None) == []
        assert node_problems(NODE, {"data_problem": "full"}, "it did not answer") == [
            "node 10.0.0.1: it did not answer",
            "node 10.0.0.1: full",
        ]


class TestBadDisks:
    @staticmethod
    def examined(monkeypatch: pytest.MonkeyPatch, **peer: Any) -> Findings:
        row = status_of(answers(1, "leader", **peer))
        monkeypatch.setattr(doctor, "group_status", lambda *_: (row,))
        doctor._examine_members(found := Findings(group="g"), [])
        doctor._add_member_problems(found, [])
        return found

    def test_a_stuck_disk_of_a_running_member_is_a_problem(self, monkeypatch: pytest.MonkeyPatch) -> None:
        found = self.examined(monkeypatch, disk_fault="stuck", error="its disk is stuck")
        assert "member 1: its disk is stuck" in found.problems

    def test_a_keeper_that_has_stopped_is_a_risk_before_the_next_fault(self, monkeypatch: pytest.MonkeyPatch) -> None:
        annotations = Annotations(disk_repairs=DiskRepairs(times_s=(1, 2, 3))).as_change().annotations
        (risk,) = self.examined(monkeypatch, annotations=annotations).risks
        assert "has stopped replacing members with bad disks" in risk


class TestDiagnoses:
    @staticmethod
    def examined(monkeypatch: pytest.MonkeyPatch, peers_ms: dict[int, list[int]]) -> Findings:
        """Member 0 leads. `peers_ms` has the times of the first probes of some peers. All other probes take 4 ms."""
        times = {peer_name("g", MemberId(member)): iter(each) for member, each in peers_ms.items()}
        probe = threading.local()
        roles = enumerate(("leader", "follower", "follower"))
        rows = [MemberStatus(id=member, state="running", role=role, pid=1, server_pid=2) for member, role in roles]
        monkeypatch.setattr(doctor, "group_status", lambda *_: rows)
        monkeypatch.setattr(doctor, "find_actor", lambda name: Mock(**{"get_state.remote.return_value": name}))
        monkeypatch.setattr(doctor, "get", lambda name, _: setattr(probe, "ms", next(times.get(name, iter(())), 4)))
        monkeypatch.setattr(doctor, "_ms", lambda call: call() or probe.ms)
        monkeypatch.setattr(doctor, "CALL_PAUSE_S", 0)
        doctor._examine_members(found := Findings(group="g"), [], 60)
        return found

    @pytest.mark.parametrize("member", [0, 1])
    def test_a_slow_member_is_a_risk(self, monkeypatch: pytest.MonkeyPatch, member: int) -> None:
        found = self.examined(monkeypatch, {member: [91] * 7})
        (risk,) = found.risks
        assert risk.startswith(f"member {member} is slow: it answers in 91 ms, and the fastest member in 4 ms")
        assert ("`raft-kv --name g move-leader`" in risk, found.problems) == (member == 0, [])

    @pytest.mark.parametrize("peers_ms", [{0: [900, 900]}, {0: [40] * 7}, {each: [91] * 7 for each in range(3)}])
    def test_a_short_stall_a_small_delay_or_a_distant_caller_is_none(
        self, monkeypatch: pytest.MonkeyPatch, peers_ms: dict[int, list[int]]
    ) -> None:
        assert self.examined(monkeypatch, peers_ms).risks == []

    def test_a_process_that_runs_for_20_ms_in_300_is_measured_as_slow(self, monkeypatch: pytest.MonkeyPatch) -> None:
        now_s = 0.0

        def sleep(seconds: float) -> None:
            nonlocal now_s
            now_s += seconds

        monkeypatch.setattr(doctor, "time", Mock(sleep=sleep, perf_counter=lambda: now_s))
        monkeypatch.setattr(doctor, "TimeLimit", lambda timeout_s: TimeLimit(timeout_s, lambda: now_s))
        monkeypatch.setattr(doctor, "get", lambda *_: sleep(0.002 if now_s % 0.3 < 0.02 else 0.302 - now_s % 0.3))
        assert (doctor._round_trip_ms(Mock(), "get_state", doctor.STEP_S) or 0) > doctor.SLOW_MS

    def test_a_leader_that_only_the_followers_reach_is_not_called_absent(self, monkeypatch: pytest.MonkeyPatch) -> None:
        followers = [MemberStatus(id=each, state="running", leader=0, voters=[0, 1, 2]) for each in (1, 2)]
        monkeypatch.setattr(doctor, "group_status", lambda *_: [MemberStatus(id=0), *followers])
        doctor._examine_members(found := Findings(group="g"), [])
        (problem,) = found.problems
        assert problem.startswith("leader not reached: member 0 leads")


class TestVerdict:
    def test_the_verdict_reflects_the_problems_and_risks(self) -> None:
        assert Findings(group="g", runs=True).verdict() == "No problems found."
        assert Findings(group="g", runs=True, problems=["t"], risks=["r"]).verdict().startswith("Problems found: 1.")
        assert Findings(group="g", runs=True, risks=["r"]).verdict() == "No problems found. Risks found: 1."
        assert "Store 'g' is not running; start it with `raft-kv --name g start`" in Findings(group="g").verdict()


class TestLookingAtANode:
    def test_fsync_is_measured_without_creating_the_data_root(self, tmp_path: Path) -> None:
        row = inspect_node(str(tmp_path / "not" / "yet"))
        assert row["data_root"] == str(tmp_path / "not" / "yet")
        assert row["fsync_ms"] >= 0
        assert list(tmp_path.iterdir()) == []
        assert FSYNC_COUNT % 2 == 1, "an odd count makes the median a measured time"

    @pytest.mark.linux("/proc, where not even root can write")
    def test_a_root_that_cannot_be_written_is_a_problem_and_no_traceback(self) -> None:
        row = inspect_node("/proc/raft-actors")
        assert "cannot write to" in row["data_problem"]
        assert "fsync_ms" not in row

    def test_fsync_ms_is_in_milliseconds(self, tmp_path: Path) -> None:
        assert 0 <= fsync_ms(tmp_path) < 10_000


class TestSecurity:
    def test_secrets_are_never_shown(self, tmp_path: Path) -> None:
        rows = security_rows({"RAY_AUTH_TOKEN": "sesame"}, tmp_path)
        assert "sesame" not in repr(rows)
        assert "in $RAY_AUTH_TOKEN" in repr(rows)

    def test_a_token_that_others_may_read_is_pointed_out(self, tmp_path: Path) -> None:
        token = tmp_path / "token"
        token.write_text("sesame")
        for mode, hint in ((0o644, True), (0o600, False)):
            token.chmod(mode)
            environment = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(token)}
            said = repr(security_rows(environment, tmp_path)) + repr(security_risks(environment, tmp_path))
            assert ("chmod 600" in said, "sesame" in said) == (hint, False)

    def test_ray_sends_a_token_unless_it_is_told_not_to(self, tmp_path: Path) -> None:
        assert "not set: a token is sent" in repr(security_rows({}, tmp_path))
        assert security_risks({}, tmp_path) == []
        assert "can run code" in security_risks({"RAY_AUTH_MODE": "disabled"}, tmp_path)[0]

    def test_the_risks_of_running_without_token_and_tls_are_explained(self, tmp_path: Path) -> None:
        said = repr(security_rows({}, tmp_path))
        unsent = {"RAY_AUTH_MODE": "disabled", "RAY_AUTH_TOKEN": "sesame"}
        assert "can run code" in security_risks(unsent, tmp_path)[0], "a token that Ray did not want protects nothing"
        assert "can be read on the network" in said

    @pytest.mark.parametrize("value", ["1", "true", "TRUE", "0", "", "false", "yes", "on"])
    def test_tls_is_on_only_for_the_values_that_ray_accepts(self, tmp_path: Path, value: str) -> None:
        (row,) = (row for row in security_rows({"RAY_USE_TLS": value}, tmp_path) if row["what"] == "RAY_USE_TLS")
        assert (row["is"] == "on") == (value in ("1", "true", "TRUE"))


@pytest.mark.parametrize(("version", "start"), [(None, "`raft-kv --name g start`"), (1, "`raft_actors.start`")])
def test_without_a_keeper_the_servers_tell_whose_class_runs(
    monkeypatch: pytest.MonkeyPatch, version: int | None, start: str
) -> None:
    monkeypatch.setattr(doctor, "group_options", lambda *_: {})
    monkeypatch.setattr(doctor, "member_rows", lambda *_: [Mock(server={"machine_version": version})])
    found = Findings(group="g")
    doctor._examine_group(found, 1.0)
    assert start in found.problems[0]
    assert found.has_own_class == (version is not None)
