"""Tests `kv.start` on real Ray: attaching, concurrent starts, resuming, and errors for bad options or directories."""

from __future__ import annotations

import importlib
import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.config import MIB
from raft_actors.core.types import LogIndex, MemberId
from raft_actors.errors import ConfigError, StartFailed, StartTimeout, UnknownStore
from raft_actors.kv.config import Limits
from raft_actors.network.actors import find_actor
from raft_actors.network.names import keeper_name, peer_name
from raft_actors.network.ray_internals import stderr_path
from raft_actors.server.settings import SessionLimits
from raft_actors.storage import records
from raft_actors.storage.wal import FileStorage
from tests.support import error_cases
from tests.support.cluster.world import (
    FAST,
    NO_FORKS,
    PATIENCE_S,
    REPOSITORY,
    Tally,
    actors_of,
    all_running,
    eventually,
    run_script,
    shutting_down,
)
from tests.support.storage.logs import append, command, vote

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)


def content_of(directory: Path) -> dict[str, bytes]:
    """Returns the contents of all files but LOCK, which changes whenever a process opens the directory."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and path.name != "LOCK"
    }


@pytest.fixture(scope="module")
def running(ray_cluster: None, module_data_dir: str) -> Iterator[str]:
    """A running store of one member, which the tests try to start again."""
    with shutting_down("running"):
        with kv.start("running", members=1, data_dir=module_data_dir, config=CONFIG) as store:
            store.put("here", "first")
        yield "running"


class TestStartingARunningStore:
    """A second start attaches; an option that differs is named; nothing changes."""

    @pytest.fixture(autouse=True)
    def unchanged(self, running: str) -> Iterator[None]:
        before = kv.status(running).members[0]
        yield
        after = kv.status(running).members[0]
        assert (after.pid, after.server_pid, after.term) == (before.pid, before.server_pid, before.term)

    def test_a_second_start_attaches(self, running: str, module_data_dir: str) -> None:
        with kv.start(running) as store:
            assert store.get("here") == "first"
        with kv.start(running, members=1, data_dir=module_data_dir, config=CONFIG) as store:
            assert store.get("here") == "first"

    def test_rafts_log_is_in_a_file_that_ray_does_not_show_to_the_driver(self, running: str) -> None:
        for name, line in ((keeper_name(running), "created, with"), (peer_name(running, 0), "role=leader")):
            shown = Path(ray.get(find_actor(name).__ray_call__.remote(lambda _: stderr_path()), timeout=PATIENCE_S))
            assert f"store={running}" not in shown.read_text()
            assert line in shown.with_suffix(".raft.log").read_text()

    def test_each_option_that_differs_is_listed(self, running: str) -> None:
        with error_cases.OPTIONS_DIFFER.raises() as rejection:
            kv.start(
                running,
                members=5,
                data_dir="/elsewhere",
                config=kv.Config(raft=raft_actors.RaftConfig(heartbeat_interval_ms=40, rpc_deadline_ms=999)),
            )
        named = {line.split(":")[0] for line in rejection.value.differences}
        assert {"members", "data_dir", "config.heartbeat_interval_ms", "config.rpc_deadline_ms"} <= named
        assert "members: given 5, running 1" in str(rejection.value)
        assert "shut it down first" in str(rejection.value)

    def test_different_limits_are_rejected(self, running: str) -> None:
        with pytest.raises(ConfigError, match="settings"):
            kv.start(running, config=kv.Config(raft=FAST, limits=Limits(key_bytes_max=100)))

    def test_another_version_is_rejected(self, running: str, monkeypatch: pytest.MonkeyPatch) -> None:
        for module in ("cluster.caller.lifecycle", "client.discovery"):
            monkeypatch.setattr(f"raft_actors.{module}.__version__", "99.0")
        monkeypatch.setattr("raft_actors.client.discovery._answers", {})  # this process has had another version
        for call in (kv.start, kv.connect, kv.status):
            with pytest.raises(raft_actors.IncompatibleVersion, match=r"this process has 99\.0.*running shutdown"):
                call(running)
        monkeypatch.undo()

    def test_faults_cannot_be_enabled_on_a_running_group(self, running: str) -> None:
        with pytest.raises(ConfigError, match="faults: given True, running False"):
            kv.start(running, faults=True)

    def test_the_client_finds_a_store_by_name_from_a_task(self, running: str) -> None:
        def read() -> object:
            with kv.connect("running") as store:
                return store.get("here", timeout_s=20.0)

        assert ray.get(ray.remote(read).options(num_cpus=0).remote(), timeout=30) == "first"


class TestInvalidArguments:
    """Rejected before anything is sent or started."""

    @pytest.mark.parametrize("name", ["", ".hidden", "a b", "a/b", "../x", "x" * 65, "grün", "a\n", 3, None])
    def test_an_invalid_name_is_rejected(self, ray_cluster: None, name: object) -> None:
        for call in (kv.start, kv.connect, kv.status, kv.shutdown):
            with pytest.raises(ConfigError, match="cannot name a store: use 1 to 64 of"):
                call(name)

    @pytest.mark.parametrize("members", [0, -1, 16, 2.0, "3", True])
    def test_an_invalid_number_of_members_is_rejected(self, ray_cluster: None, members: object) -> None:
        with pytest.raises(ConfigError, match="must be a whole number from 1 to 15"):
            kv.start("odd", members=members)  # type: ignore[arg-type]
        assert actors_of("odd") == []

    def test_a_proposal_limit_below_a_clients_batch_is_rejected(self, ray_cluster: None) -> None:
        with pytest.raises(ConfigError, match="proposal_bytes_max=1000 must be at least"):
            raft_actors.start("odd", Tally, config=raft_actors.RaftConfig(proposal_bytes_max=1_000))
        assert actors_of("odd") == []

    def test_a_placement_of_the_wrong_length_is_rejected(self, ray_cluster: None) -> None:
        with pytest.raises(ConfigError, match="1 label selectors, but the store has 3 members"):
            kv.start("odd", placement=[{"rack": "1"}])

    def test_an_unknown_store_raises_unknown_group(self, ray_cluster: None) -> None:
        for call in (kv.connect, kv.status, kv.shutdown):
            with pytest.raises(UnknownStore, match="no store 'nobody' runs"):
                call("nobody")

    def test_a_call_before_ray_init_says_to_call_it(self, tmp_path: Path) -> None:
        (tmp_path / "no_ray.py").write_text(
            "import raft_actors\n"
            "from raft_actors import kv\n"
            "for call in (kv.start, kv.connect, kv.status, kv.shutdown, raft_actors.connect):\n"
            "    try:\n"
            "        call('x')\n"
            "    except raft_actors.UnsupportedEnvironment as rejection:\n"
            "        print(rejection)\n"
        )
        output = run_script(tmp_path / "no_ray.py", environment={"PYTHONPATH": str(REPOSITORY)})
        assert output.count("call ray.init()") == 5, output


WITH_OWN_MODULES = """
import os, sys, ray, raft_actors, kv as own
from raft_actors import analysis, kv
from tests.support.cluster.world import FAST, Tally

class Machine(Tally):
    def apply(self, index, command):
        import kv as own
        return own.OWN + b" in a member"

os.chdir(os.path.dirname(__file__))  # Ray's workers look for modules here first
ray.init(address=sys.argv[1], log_to_driver=False, logging_level="ERROR")
with raft_actors.start(sys.argv[2], Machine, members=1, data_dir=sys.argv[3], config=FAST) as group:
    print(group.submit(b"", timeout_s=20.0), analysis.RunVerdict.__module__, own.OWN)
"""
WITH_SHIPPED_MODULES = """
import sys, ray, raft_actors, kv as own
from raft_actors import kv

def task():
    import kv as own
    with kv.connect("running", timeout_s=20.0) as store:
        return own.OWN, store.get("here"), kv.__file__

environment = {
    "working_dir": sys.argv[2],
    "py_modules": [raft_actors],
    "env_vars": {"RAFT_ACTORS_TEST_FORKSERVERS": ""},  # else the task has loaded other files of ours before it begins
}
ray.init(address=sys.argv[1], log_to_driver=False, logging_level="ERROR", runtime_env=environment)
print(*ray.get(ray.remote(task).options(num_cpus=0).remote(), timeout=60))
"""


class TestBesideAUsersOwnModules:
    """A user has a `kv.py` and an `analysis/` beside a script. They must not be confused with our packages."""

    @pytest.fixture
    def script(self, tmp_path: Path) -> Path:
        (tmp_path / "kv.py").write_text("OWN = b'his'\n")
        (tmp_path / "analysis").mkdir()
        (tmp_path / "analysis" / "__init__.py").write_text("raise SystemExit('this is not for raft-actors')\n")
        return tmp_path / "script.py"

    def run(self, script: Path, *arguments: str) -> str:
        address = ray.get_runtime_context().gcs_address
        return run_script(script, address, *arguments, environment={"PYTHONPATH": str(REPOSITORY)})

    @pytest.mark.slow
    def test_the_modules_do_not_clash_on_the_driver_or_in_members(
        self, running: str, group_name: str, data_dir: str, script: Path
    ) -> None:
        script.write_text(WITH_OWN_MODULES)
        assert (
            self.run(script, group_name, data_dir) == "b'his in a member' raft_actors.analysis.checker.verdict b'his'\n"
        )

    @pytest.mark.slow
    def test_the_modules_do_not_clash_in_a_job_that_ships_both(self, running: str, script: Path) -> None:
        """Ray packs the folders that the links in our package lead to."""
        script.write_text(WITH_SHIPPED_MODULES)
        own, found, ours = self.run(script, str(script.parent)).split()
        assert (own, found) == ("b'his'", "first")
        assert "py_modules_files" in ours


class TestManyStarters:
    """The keeper's unique name acts as a mutex, so concurrent starts create exactly one group."""

    def test_twenty_concurrent_starts_make_one_cluster(self, group_name: str, data_dir: str) -> None:
        def start(number: int) -> kv.Client:
            store = kv.start(group_name, members=3, data_dir=data_dir, config=CONFIG)
            store.put(f"starter {number}", number, timeout_s=20.0)
            return store

        with ThreadPoolExecutor(20) as starters:
            stores = list(starters.map(start, range(20)))
        assert sorted(stores[0].scan("starter").values()) == list(range(20))
        assert len(actors_of(group_name)) == 7
        described = ray.get([peer.describe.remote() for peer in raft_actors.connect(group_name).peers], timeout=10)
        assert len({each["genesis"] for each in described}) == 1
        assert [each["start_count"] for each in described] == [1, 1, 1]
        for store in stores:
            store.close()

    @pytest.mark.slow
    @pytest.mark.parametrize("keeper_lives", [True, False])
    def test_a_store_starts_although_its_first_starter_was_killed(
        self, group_name: str, data_dir: str, tmp_path: Path, keeper_lives: bool
    ) -> None:
        """A keeper that has answered completes the start alone. Otherwise the next start creates a new keeper."""
        (tmp_path / "starter.py").write_text(
            "import os, signal, sys, ray\n"
            "from raft_actors import kv\n"
            "from raft_actors.cluster.caller import lifecycle\n"
            "from tests.support.cluster.world import FAST\n"
            "ray.init(address=sys.argv[1], log_to_driver=False, logging_level='ERROR')\n"
            "def killed(answer, *_, **__):\n"
            "    if sys.argv[4] == 'True': ray.get(answer)\n"
            "    os.kill(os.getpid(), signal.SIGKILL)\n"
            "lifecycle._within = killed\n"
            "kv.start(sys.argv[2], members=1, data_dir=sys.argv[3], config=kv.Config(raft=FAST))\n"
        )
        address = ray.get_runtime_context().gcs_address
        died = subprocess.run(
            [sys.executable, str(tmp_path / "starter.py"), address, group_name, data_dir, str(keeper_lives)],
            env={**os.environ, "PYTHONPATH": str(REPOSITORY)},
            stderr=subprocess.DEVNULL,
            timeout=60,
            check=False,
        )
        assert died.returncode == -9
        if keeper_lives:
            eventually(lambda: all_running(group_name))
        with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG) as store:
            store.put("k", 1, if_version=0)


class TestEndingAndResuming:
    """A shutdown keeps the data unless `delete_data` is set, and the next start resumes from it."""

    def test_an_open_client_can_write_to_a_recreated_store_of_the_same_name(
        self, group_name: str, data_dir: str
    ) -> None:
        """The client still has the old store's session and server handles."""
        stores: list[kv.Client] = []
        versions: list[int] = []
        for value in ("first", "second"):
            stores.append(kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG))
            versions.append(stores[0].put("k", value, if_version=0))
            versions += [store.put("k", value) for store in stores[1:]]
            kv.shutdown(group_name, delete_data=True)
        assert versions == sorted(set(versions)), "a number of the store before was given again"

    def test_the_data_is_resumed_until_it_is_deleted(
        self, group_name: str, data_dir: str, caplog: pytest.LogCaptureFixture
    ) -> None:
        caplog.set_level(logging.INFO, "raft_actors.cluster")
        for expected in ("created", "resumed"):
            with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG) as store:
                assert store.append("k", [expected]) > 0
                found = store.get("k")
            assert f"store={group_name} {expected}: 1 members, log at index" in caplog.text
            kv.shutdown(group_name, delete_data=expected == "resumed")
            assert actors_of(group_name) == []
        assert found == ["created", "resumed"]
        assert not (Path(data_dir) / group_name).exists()

    def test_new_sessions_open_after_the_store_has_dropped_one(self, group_name: str, data_dir: str) -> None:
        """Every store drops idle sessions in time. A new session must not be mistaken for a dropped one."""
        config = kv.Config(raft=FAST, sessions=SessionLimits(sessions_max=1))
        with kv.start(group_name, members=1, data_dir=data_dir, config=config) as store:
            store.put("a", 1)
            with kv.start(group_name, start_timeout_s=20) as again:
                again.put("a", 2)
                assert ray.get(again.servers[0].put.remote("a", 3)) > 0
            kv.shutdown(group_name)

    @pytest.mark.slow
    def test_a_store_has_the_limits_that_it_was_created_with(self, group_name: str, data_dir: str) -> None:
        """A resume need not repeat the limits, clients learn them, and different limits are rejected."""
        large = Limits(value_bytes_max=2 * MIB)
        created = kv.Config(raft=FAST, limits=large)
        kv.start(group_name, members=1, data_dir=data_dir, config=created).close()
        kv.shutdown(group_name)
        with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG) as store:
            assert store.put("k", bytes(3 * MIB // 2)) > 0
            assert ray.get(store.servers[0].put.remote("k", bytes(3 * MIB // 2))) > 0
        kv.start(group_name, config=created).close()
        with pytest.raises(ConfigError, match="which the store was created with"):
            kv.start(group_name, config=kv.Config(raft=FAST, limits=Limits(value_bytes_max=3 * MIB)))
        kv.shutdown(group_name)


class TestMembersThatCannotStart:
    @pytest.mark.slow
    def test_start_reports_a_module_that_the_members_cannot_import(
        self, group_name: str, data_dir: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The state machine's own module is sent. What it imports is not, and the start reports that at once."""
        (tmp_path / "only_here.py").write_text("")
        (tmp_path / "sent_from_here.py").write_text(
            "import only_here\nfrom tests.support.cluster.world import Tally\nclass Machine(Tally): pass\n"
        )
        monkeypatch.syspath_prepend(tmp_path)
        machine = importlib.import_module("sent_from_here").Machine
        with pytest.raises(StartFailed, match=r"No module named 'only_here'.*on every node"):
            raft_actors.start(group_name, machine, data_dir=data_dir, runtime_env=NO_FORKS, start_timeout_s=600.0)
        assert actors_of(group_name) == []

    @pytest.mark.slow
    def test_start_reports_labels_that_no_node_has(self, group_name: str, data_dir: str) -> None:
        def named() -> bool:
            with pytest.raises(StartTimeout) as rejection:
                kv.start(group_name, members=1, data_dir=data_dir, placement=[{"rack": "nowhere"}], start_timeout_s=1)
            return "nowhere" in str(rejection.value) and 0 in rejection.value.waiting_for

        eventually(named)
        assert not Path(data_dir).exists()


class TestDirectoriesThatCannotBeUsed:
    """The member does not run, its error says what to do, and the directory stays unchanged."""

    def test_damaged_foreign_newer_and_older_directories_are_rejected(
        self, group_name: str, data_dir: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        root = Path(data_dir) / group_name
        write_log(root / "0", group_name, 0, group="another")
        monkeypatch.setattr(records, "FORMAT_VERSION", records.FORMAT_VERSION + 1)
        write_log(root / "1", group_name, 1)
        monkeypatch.setattr(records, "FORMAT_VERSION", records.READABLE_FORMATS.start - 1)
        write_log(root / "4", group_name, 4)
        monkeypatch.undo()
        root.joinpath("2").write_text("a file")
        write_log(root / "3", group_name, 3)
        (segment,) = root.joinpath("3").glob("*.seg")
        damaged = bytearray(segment.read_bytes())
        damaged[len(damaged) // 2] ^= 1
        segment.write_bytes(damaged)
        before = content_of(root)

        with pytest.raises((StartTimeout, StartFailed)):
            kv.start(group_name, members=5, data_dir=data_dir, config=CONFIG, start_timeout_s=1)
        members = eventually(lambda: all_failed(group_name, 5))
        errors = {member.id: str(member.error) for member in members}
        assert "belongs to member 0 of store 'another'" in errors[0]
        assert "give each member its own data_dir" in errors[0]
        assert f"has format {records.FORMAT_VERSION + 1}" in errors[1]
        assert "upgrade raft-actors" in errors[1]
        assert "is not a directory; move it away" in errors[2]
        assert f"{segment} is damaged at byte" in errors[3]
        assert "replace this member" in errors[3]
        assert "was written by an earlier version of raft-actors" in errors[4]
        assert " dump --backup BACKUP FILE`" in errors[4]

        def named() -> bool:
            with pytest.raises((StartTimeout, StartFailed)) as rejection:
                kv.start(group_name, start_timeout_s=1)
            return all(error in str(rejection.value) for error in errors.values())

        eventually(named)
        kv_shutdown_with_failures(group_name)
        after = content_of(root)
        assert after.pop("3/STOPPED")
        assert after == before

    def test_a_member_waits_for_a_directory_that_another_process_has_locked(
        self, group_name: str, data_dir: str
    ) -> None:
        path = Path(data_dir) / group_name / "0"
        holder = FileStorage.open(str(path), group=group_name, member_id=MemberId(0), segment_bytes_max=1 << 20)
        before = content_of(path)
        with pytest.raises((StartTimeout, StartFailed)):
            kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG, start_timeout_s=1)

        def waits() -> bool:
            return any(
                member.state == "starting" and f"in use by process {os.getpid()}" in str(member.error)
                for member in kv.status(group_name).members  # none yet, while the keeper only begins
            )

        eventually(waits)
        assert content_of(path) == before
        holder.close()
        with kv.start(group_name) as store:  # the member starts once the lock is free
            store.put("k", 1, if_version=0)


def all_failed(group: str, count: int) -> list[MemberStatus]:
    members = [member for member in kv.status(group).members if member.state == "failed"]
    return members if len(members) == count else []


def kv_shutdown_with_failures(group: str) -> None:
    with pytest.raises(raft_actors.PeerFailed) as failed:
        kv.shutdown(group)
    assert len(failed.value.failures) >= 4


def write_log(path: Path, group_name: str, member: int, *, group: str | None = None) -> None:
    """Writes a short log into `path`, optionally as another `group`."""
    storage = FileStorage.open(
        str(path), group=group or group_name, member_id=MemberId(member), segment_bytes_max=1 << 20
    )
    storage.write([vote(1), append(command(1, LogIndex(1)))])
    storage.write([append(command(1, LogIndex(2)))])
    storage.close()
