"""Tests adding, removing and replacing members on real Ray.

No acknowledged write may be lost, and an invalid change must be rejected with a specific error.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray
from click.testing import CliRunner

import raft_actors
from raft_actors import kv
from raft_actors.cluster.caller.membership import Members
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.kv.cli.main import cli
from tests.support import error_cases
from tests.support.cluster.world import (
    FAST,
    PATIENCE_S,
    Load,
    Tally,
    actors_of,
    all_running,
    eventually,
    keeper_of,
    kill_process,
    shutting_down,
    take_away,
)

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)


def status_of(name: str, member_id: int) -> MemberStatus:
    return next(member for member in kv.status(name).members if member.id == member_id)


def shape(members: Members) -> list[tuple[int, str]]:
    return [(row.id, row.is_) for row in members.list()]


VOTERS = [(0, "voter"), (1, "voter"), (2, "voter")]


def follower(members: Members) -> int:
    return next(row.id for row in members.list() if not row.leads)


class Counted:
    """A group that runs a `Tally`, with its membership handle."""

    def __init__(self, group: raft_actors.Group) -> None:
        self.group = group
        self.members = group.membership

    def counts(self) -> dict[str, int]:
        found: dict[str, int] = json.loads(self.group.query(b"", timeout_s=20.0))
        return found


@pytest.fixture(scope="module")
def one_group(ray_cluster: None, module_data_dir: str) -> Iterator[Counted]:
    """The shared group, whose members the tests replace in turn."""
    with (
        shutting_down("counted") as name,
        raft_actors.start(name, Tally, data_dir=module_data_dir, config=FAST) as group,
    ):
        yield Counted(group)


@pytest.fixture
def counted(one_group: Counted) -> Counted:
    """The shared group, once it has recovered from the previous test."""
    eventually(lambda: all_running(one_group.group.name) and shape(one_group.members) == VOTERS)
    return one_group


def load(counted: Counted) -> Load:
    return Load(lambda label: counted.group.submit(label.encode(), timeout_s=10.0))


class TestALostDisk:
    """A member that returns with an empty disk has no vote until it is replaced."""

    def test_replace_restores_a_member_with_a_lost_disk_while_the_group_serves(
        self, counted: Counted, module_data_dir: str
    ) -> None:
        name, members = counted.group.name, counted.members
        with load(counted) as running:
            lost = follower(members)
            before = status_of(name, lost)
            take_away(Path(module_data_dir) / name / str(lost))
            kill_process(before.pid)
            eventually(lambda: status_of(name, lost).state == "uninitialised")
            running.wait_for_more()
            assert shape(members) == VOTERS, "the log still means the lost directory"
            progress: list[str] = []
            members.replace(lost, on_progress=progress.append)
            assert progress[0].startswith(f"starting member {lost}: "), progress
            assert shape(members) == VOTERS
            after = status_of(name, lost)
            assert (after.state, after.directory_id != before.directory_id) == ("running", True)
            # the new member and one other now form the majority, so the new member must have all entries
            other = next(row.id for row in members.list() if not row.leads and row.id != lost)
            stopped = psutil.Process(status_of(name, other).pid)
            stopped.suspend()
            try:
                running.wait_for_more()
            finally:
                stopped.resume()
        running.check(counted.counts())

    @pytest.mark.slow
    def test_the_keeper_replaces_a_lost_member_after_replace_after_s(self, group_name: str, data_dir: str) -> None:
        with raft_actors.start(group_name, Tally, data_dir=data_dir, config=FAST, replace_after_s=5) as group:
            counted = Counted(group)
            with load(counted) as running:
                lost = follower(counted.members)
                before = status_of(group_name, lost)
                take_away(Path(data_dir) / group_name / str(lost))
                kill_process(before.pid)
                eventually(
                    lambda: (now := status_of(group_name, lost)).voter and now.directory_id != before.directory_id,
                    within_s=2 * PATIENCE_S,  # includes the keeper's own delay
                )
            running.check(counted.counts())
            assert shape(counted.members) == VOTERS

    @pytest.mark.slow
    def test_a_restarted_keeper_completes_an_interrupted_replacement(
        self, counted: Counted, module_data_dir: str
    ) -> None:
        """The caller times out and the keeper dies while the slot is empty."""
        name, members = counted.group.name, counted.members
        lost = follower(members)
        before = set(Path(module_data_dir, name).glob(f"{lost}.aside-*"))
        keeper = psutil.Process(eventually(lambda: keeper_pid(name)))
        keeper.suspend()
        with pytest.raises(raft_actors.MembershipError, match="empty"):
            members.replace(lost, timeout_s=2.0)
        assert (lost, "empty") in shape(members)
        keeper.kill()
        eventually(lambda: shape(members) == VOTERS)
        after = set(Path(module_data_dir, name).glob(f"{lost}.aside-*"))
        assert after > before, "the old directory was never added again, and not deleted either"

    @pytest.mark.slow
    def test_the_suspended_process_of_a_replaced_member_changes_nothing_when_it_resumes(self, counted: Counted) -> None:
        name, members = counted.group.name, counted.members
        with load(counted) as running:
            lost = follower(members)
            before = status_of(name, lost)
            zombie = psutil.Process(before.pid)
            zombie.suspend()
            members.replace(lost)
            if zombie.is_running():
                zombie.resume()
            running.wait_for_more()
            assert status_of(name, lost).directory_id != before.directory_id
            assert shape(members) == VOTERS
        running.check(counted.counts())


class TestAddingAndRemoving:
    def test_the_group_grows_and_shrinks_and_its_clients_follow(self, counted: Counted) -> None:
        """Must be the last test on the shared group, because it leaves two members."""
        progress: list[str] = []
        with load(counted) as running:
            assert counted.members.add(on_progress=progress.append) == 3
            assert shape(counted.members) == [*VOTERS, (3, "voter")]
            assert any("behind" in sentence for sentence in progress), progress
            running.wait_for_more()
            # the client has never heard of 3, and follows a hint to it
            assert counted.members.move_leader(3) == 3
            running.wait_for_more()
            counted.members.remove(0)
            assert shape(counted.members) == [(1, "voter"), (2, "voter"), (3, "voter")]
            assert f"raft:{counted.group.name}:peer:0" not in actors_of(counted.group.name)
            running.wait_for_more()
            counted.members.remove(3)  # the leader, which first transfers its leadership
            running.wait_for_more()
        running.check(counted.counts())
        assert running.unknown == [], "a leader that is removed hands over before it goes"
        assert shape(counted.members) == [(1, "voter"), (2, "voter")]

    @pytest.mark.slow
    def test_membership_changes_survive_a_restart_of_the_group(self, group_name: str, data_dir: str) -> None:
        with kv.start(group_name, data_dir=data_dir, config=CONFIG) as store:
            version = store.put("before", 1)
            kv.membership(group_name).add(7)
            kv.membership(group_name).remove(1)
        kv.shutdown(group_name)
        with pytest.raises(raft_actors.ConfigError, match=r"members: given 4, stored 3.*raft-kv --name \S+ member add"):
            kv.start(group_name, members=4, data_dir=data_dir, config=CONFIG)
        with kv.start(group_name, data_dir=data_dir, config=CONFIG) as store:
            assert store.get("before") == 1
            assert store.put("after", 2, timeout_s=20.0) > version
            assert eventually(lambda: shape(kv.membership(group_name))) == [(0, "voter"), (2, "voter"), (7, "voter")]
        assert sorted(os.listdir(Path(data_dir) / group_name)) == ["0", "1", "2", "7"], "a removed member's data stays"
        kv.shutdown(group_name, delete_data=True)
        assert not (Path(data_dir) / group_name).exists()


def keeper_pid(name: str) -> int:
    keeper: Any = keeper_of(name)
    pid: int = ray.get(keeper.__ray_call__.remote(lambda _: os.getpid()), timeout=10.0)
    return pid


@pytest.fixture(scope="module")
def trio(ray_cluster: None, module_data_dir: str) -> Iterator[str]:
    """A shared store of three members. Only the last test may change its size."""
    with shutting_down("trio") as name:
        kv.start(name, data_dir=module_data_dir, config=CONFIG).close()
        yield name


class TestTheCommands:
    def test_each_member_command_of_the_cli_works(self, trio: str) -> None:
        def run(*words: str, code: int = 0) -> tuple[str, str]:
            result = CliRunner().invoke(cli, ["--name", trio, *words, "--format", "json"], prog_name="raft-kv")
            assert result.exit_code == code, result.output
            return result.stdout, result.stderr

        rows = json.loads(run("member", "list")[0])
        assert [(row["id"], row["is"], row["state"]) for row in rows] == [(n, "voter", "running") for n in range(3)]
        out, stderr = run("member", "add")
        assert "Added member 3 to store" in stderr
        assert [row["id"] for row in json.loads(out)] == [0, 1, 2, 3]
        assert "votes already" in run("member", "promote", "3", code=1)[1]
        assert "Member 2 is now the leader" in run("move-leader", "2")[1]
        assert "a new data directory" in run("member", "replace", "2")[1]
        out, stderr = run("member", "remove", "3")
        assert "Its data was left" in stderr
        assert [row["id"] for row in json.loads(out)] == [0, 1, 2]
        assert "no member 3" in run("member", "replace", "3", code=1)[1]


class TestRejections:
    """A rejected change raises a specific error, and leaves the membership as it was."""

    @pytest.mark.parametrize(
        ("asked", "rejection"),
        [
            (lambda members: members.add(0), error_cases.ALREADY_MEMBER),
            (lambda members: members.remove(9), error_cases.NOT_MEMBER),
            (lambda members: members.replace(9), error_cases.NOT_MEMBER),
            (lambda members: members.promote(1), error_cases.ALREADY_VOTER),
            (lambda members: members.move_leader(9), error_cases.NOT_MEMBER),
        ],
        ids=["twice", "remove nobody", "replace nobody", "promote a voter", "lead who is not there"],
    )
    def test_an_invalid_change_is_rejected(self, trio: str, asked: Any, rejection: error_cases.Expected) -> None:
        members = kv.membership(trio)
        before = shape(members)
        with error_cases.raises(rejection):
            asked(members)
        assert shape(members) == before

    def test_an_unknown_node_or_group_is_rejected(self, trio: str) -> None:
        before = shape(kv.membership(trio))
        for call in (kv.membership(trio).add, lambda **more: kv.membership(trio).replace(1, **more)):
            with pytest.raises(raft_actors.MembershipError, match="rack=nowhere"):
                call(node="rack=nowhere")
        assert shape(kv.membership(trio)) == before
        with pytest.raises(raft_actors.UnknownStore):
            kv.membership("nobody").list()

    @pytest.mark.slow
    def test_removing_the_last_voter_or_a_member_needed_for_the_quorum_is_rejected(self, trio: str) -> None:
        """Must be the last test on the shared store, because it leaves one member."""
        with kv.connect(trio) as store:
            members = kv.membership(trio)
            leader = next(row.id for row in members.list() if row.leads)
            stopped, other = (row.id for row in members.list() if not row.leads)
            process = psutil.Process(status_of(trio, stopped).pid)
            process.suspend()
            try:
                eventually(lambda: (members.list()[stopped].silent_ms or 0) > FAST.election_timeout_ms_min)
                with error_cases.TOO_FEW_LEFT.raises():
                    members.remove(other)
                members.remove(stopped, timeout_s=5.0)
            finally:
                process.resume() if process.is_running() else None
            members.remove(other)
            with error_cases.LAST_VOTER.raises():
                members.remove(leader)
            assert store.put("still", 1, timeout_s=10.0)
