"""Tests on real Ray of saving a backup, restoring it into another store, and recovering from one surviving member."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import ray
from click.testing import CliRunner, Result

from raft_actors import kv
from raft_actors.cluster.caller import restoring as restoring_module
from raft_actors.cluster.caller.disaster_recovery import plan_recovery
from raft_actors.cluster.caller.restoring import restorer_of
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.types import MemberId
from raft_actors.errors import AlreadyExists, ConfigError, RecoveryRejected, StartFailed, StartTimeout, UnknownStore
from raft_actors.kv.cli.main import cli
from raft_actors.kv.server.actor import KVServer
from raft_actors.kv.server.machine import KVMachine
from raft_actors.network.names import NAMESPACE, peer_name, server_name
from raft_actors.peer.actor import CONCURRENCY_GROUPS, RayPeer, peer_actor_options
from raft_actors.peer.environment import PeerOptions
from raft_actors.protocol.entries import supersedes
from raft_actors.storage.directory import write_stopped
from raft_actors.storage.inspection import STAGING_SUFFIX, is_recovery_interrupted, member_path, quarantine
from raft_actors.storage.restoring import RestoreTarget, RestoreWriter
from raft_actors.storage.wal import FileStorage
from tests.support import error_cases
from tests.support.cluster.world import (
    FAST,
    Load,
    actors_of,
    all_running,
    eventually,
    has_ended,
    peer_of,
    shutting_down,
)
from tests.support.s3 import S3

pytestmark = [pytest.mark.cluster, pytest.mark.long]

NAME = "saved"
CONFIG = kv.Config(raft=FAST)
VALUE = "v" * 30_000


@pytest.fixture(scope="class")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    """A store of three members, which ends with its class of tests because even idle members take CPU time."""
    with (
        shutting_down(NAME),
        kv.start(NAME, members=3, data_dir=module_data_dir, config=CONFIG) as client,
    ):
        yield client


@pytest.fixture
def other(ray_cluster: None) -> Iterator[str]:
    """A group name for the restored store."""
    with shutting_down("restored") as name:
        yield name


def contents(store: kv.Client) -> dict[str, tuple[object, int]]:
    """All keys with values and versions."""
    found = {}
    for key in dict(store.scan_iter()):
        versioned = store.get_versioned(key)
        assert versioned is not None
        found[key] = versioned.value, versioned.version
    return found


def run(name: str, *words: str, stdin: str | None = None) -> Result:
    result = CliRunner().invoke(cli, ["--name", name, *words], input=stdin, prog_name="raft-kv")
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


class TestSaveAndRestore:
    def test_a_restored_store_has_every_write_acknowledged_before_the_backup(
        self, store: kv.Client, tmp_path: Path, other: str, s3: S3
    ) -> None:
        """The backup is taken from a follower, under load. The restored store keeps the versions, and reuses none."""
        for future in [store.submit_put(f"big{number:03}", VALUE, timeout_s=60) for number in range(100)]:
            future.result()
        file = tmp_path / "saved.backup"
        with Load(lambda label: store.put(f"load/{label}", label)) as load:
            load.wait_for_more(20)
            before = tuple(load.acknowledged)
            saved = kv.admin.save_snapshot(NAME, str(file))
        assert saved.member != kv.status(NAME).leader
        assert [path.name for path in tmp_path.iterdir()] == [file.name]
        data_dir = str(tmp_path / "other")
        with kv.admin.restore_snapshot(str(file), other, members=1, data_dir=data_dir, config=CONFIG) as restored:
            held, now = contents(restored), contents(store)
            assert set(held) >= {f"load/{label}" for label in before} | {f"big{number:03}" for number in range(100)}
            assert {key: now[key] for key in held} == held
            held["new"] = (1, restored.put("new", 1))
            assert held["new"][1] > store.put("big000", VALUE)
        assert store.get("new") is None
        kv.shutdown(other)
        with pytest.raises(AlreadyExists, match=r"has data on node .*restore under another name"):
            kv.admin.restore_snapshot(str(file), other, members=1, data_dir=data_dir)
        with kv.start(other, members=1, data_dir=data_dir, config=CONFIG) as again:
            assert contents(again) == held
            old = again.put("new", 2, if_version=held["new"][1])
            assert old == held["new"][1] + 1, "an ordinary start skips no number"
        kv.shutdown(other, delete_data=True)
        saved = kv.admin.save_snapshot(NAME, f"{s3.uri}/backup", storage_options=s3.options)
        in_bucket = (saved.path, f"--storage-option=endpoint={s3.options['endpoint']}")
        assert f"{s3.uri}/backup exists" in run(NAME, "snapshot", "save", *in_bucket).stderr
        result = run(other, "snapshot", "restore", *in_bucket, "--members", "2", "--data-dir", data_dir)
        assert result.exit_code == 0, result.output
        assert f"Store '{other}' is restored, with {saved.state_bytes:,} bytes of state, and accepts" in result.stderr
        assert [member.state for member in kv.status(other).members] == ["running"] * 2
        assert [row.is_ for row in kv.membership(other).list()] == ["voter"] * 2
        with kv.connect(other) as fresh:
            assert fresh.get("big000") == VALUE
            assert fresh.put("new", "theirs", if_version=0) > old
            with pytest.raises(kv.VersionMismatch):
                fresh.put("new", "mine", if_version=old)

    def test_save_and_restore_do_not_overwrite_an_existing_file_or_store(
        self, store: kv.Client, tmp_path: Path, module_data_dir: str
    ) -> None:
        file = tmp_path / "saved.backup"
        file.write_bytes(b"precious")
        result = run(NAME, "snapshot", "save", str(file))
        assert (result.exit_code, result.stdout) == (1, "")
        assert f"{file} exists: give another name, or --force" in result.stderr
        assert file.read_bytes() == b"precious"
        assert run(NAME, "snapshot", "save", str(file), "--force", "--format", "json").exit_code == 0
        assert [path.name for path in tmp_path.iterdir()] == [file.name]
        result = run(NAME, "snapshot", "restore", str(file), "--data-dir", str(tmp_path / "data"))
        assert (result.exit_code, result.stdout) == (1, "")
        assert f"a store '{NAME}' runs on this Ray cluster" in result.stderr
        with pytest.raises(AlreadyExists, match="runs on this Ray cluster"):
            kv.admin.restore_snapshot(str(file), NAME, data_dir=module_data_dir)
        assert not (tmp_path / "data").exists()

    def test_a_group_cannot_start_while_it_is_being_restored(
        self, other: str, data_dir: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(restoring_module, "NAME_WAIT_S", 0.0)
        options = store_options(other, data_dir)
        restoring = partial(restorer_of, options, {}, rejection="another one is at it")
        with restoring() as restorer:
            assert ray.get(restorer.progress.remote())["started"] is False
            with pytest.raises(AlreadyExists, match="another one is at it"), restoring():
                pass
            with pytest.raises(StartTimeout, match="its first directory is being restored"):
                kv.start(other, members=1, data_dir=data_dir, config=CONFIG, start_timeout_s=1.0)
        assert not actors_of(other)
        assert not Path(data_dir).exists()

    def test_a_damaged_or_foreign_backup_starts_nothing(self, store: kv.Client, tmp_path: Path) -> None:
        file = tmp_path / "saved.backup"
        kv.admin.save_snapshot(NAME, str(file))
        whole = file.read_bytes()
        for damaged, error in {
            whole[:-1]: error_cases.BACKUP_DAMAGED,
            whole[: len(whole) // 2] + b"x" + whole[len(whole) // 2 + 1 :]: error_cases.BACKUP_DAMAGED,
            b"key,value\n": error_cases.BACKUP_FOREIGN,
        }.items():
            file.write_bytes(damaged)
            with error_cases.raises(error):
                kv.admin.restore_snapshot(str(file), "nothing", data_dir=str(tmp_path / "data"))
        assert not (tmp_path / "data").exists()
        assert not actors_of("nothing")

    def test_saving_an_unknown_group_fails_and_writes_no_file(self, ray_cluster: None, tmp_path: Path) -> None:
        with pytest.raises(UnknownStore, match="no store 'nobody' runs"):
            kv.admin.save_snapshot("nobody", str(tmp_path / "file"))
        assert not list(tmp_path.iterdir())


def lose(name: str, member: int, data_dir: Path, to: Path) -> None:
    """Simulates the loss of the member's node: kills its actors, and moves its directory to `to`."""
    to.mkdir(parents=True, exist_ok=True)
    pid = next(each.pid for each in kv.status(name).members if each.id == member)
    aside = shutil.move(data_dir / name / str(member), to / f"{member}.aside")  # or the member would make it again
    for actor in (peer_name(name, MemberId(member)), server_name(name, MemberId(member))):
        ray.kill(ray.get_actor(actor, namespace=NAMESPACE), no_restart=True)
    eventually(lambda: has_ended(pid))
    shutil.move(aside, to / str(member))


def store_options(name: str, data_dir: str) -> GroupOptions:
    return GroupOptions(
        group=name,
        members=1,
        config=FAST,
        data_dir=data_dir,
        placement=None,
        allow_unsafe_data_dir=False,
        machine=KVMachine.from_settings,
        application=KVServer,
        settings=CONFIG.settings(),
        open_storage=FileStorage.open,
        record_dir=None,
    )


def interrupt_recovery(name: str, data_dir: str) -> None:
    """Simulates a recovery that crashed after quarantining the old directory, before renaming the new one."""
    path = member_path(data_dir, name, MemberId(0))
    place = RestoreTarget(
        path=path, group=name, member_id=MemberId(0), segment_bytes_max=1 << 20, allow_unsafe_data_dir=False
    )
    old = place.open(path)
    found = old.recovered
    assert found.genesis is not None
    with RestoreWriter(place, found.genesis, (MemberId(0),), None) as restoring:
        restoring.finish(found.entries, found.hard_state.term)
    assert supersedes(restoring.genesis, found.genesis)
    old_id, staged = found.incarnation.directory_id, path + STAGING_SUFFIX
    quarantine(path, group=name, member_id=MemberId(0), directory_id=old_id, successor=staged)
    assert is_recovery_interrupted(path, group=name, member_id=MemberId(0))
    old.close()


class TestRecover:
    def test_recovery_from_one_of_three_members_keeps_its_data_and_rejects_the_old_members(
        self, ray_cluster: None, data_dir: str, tmp_path: Path
    ) -> None:
        with shutting_down("lost") as name:
            with kv.start(name, members=3, data_dir=data_dir, config=CONFIG) as client:
                alive = kv.connect(name)
                alive.put("alive", 0)
                written = {f"key{number}": number for number in range(50)} | {"alive": 0}
                versions = client.put_many({key: value for key, value in written.items() if key != "alive"})
                with pytest.raises(RecoveryRejected, match=r"has a quorum, led by member \d.*member replace"):
                    kv.admin.plan_recovery(name, 0)
                index = max(member.commit_index or 0 for member in kv.status(name).members)
                eventually(lambda: (kv.status(name).members[0].last_applied or 0) >= index)
            for member in (1, 2):
                lose(name, member, Path(data_dir), tmp_path / "elsewhere" / name)
            with pytest.raises(
                RecoveryRejected, match=r"member 1 .* has no data directory .* directories of members \[0\]"
            ):
                plan_recovery(name, MemberId(1), data_dir, quorum_timeout_s=0.0)
            plan = kv.admin.plan_recovery(name, 0)
            assert plan.chosen is not None
            assert (plan.chosen.last_index or 0) >= index
            assert any("lost permanently" in risk for risk in plan.risks())
            with pytest.raises(ConfigError, match="--force-new-cluster"):
                kv.admin.recover(plan, force_new_cluster=False)
            back = tmp_path / "elsewhere" / name / "2"
            shutil.copytree(back, Path(data_dir) / name / "2")  # its node comes back after all
            eventually(lambda: kv.status(name).has_quorum)
            with error_cases.HAS_QUORUM.raises():
                kv.admin.recover(plan, force_new_cluster=True)
            lose(name, 2, Path(data_dir), tmp_path / "again" / name)
            write_stopped(str(back), "its disk is damaged")
            shutil.copytree(back, Path(data_dir) / name / "2")  # and once more, with a member that must not run
            with kv.admin.recover(plan, force_new_cluster=True) as client:
                assert dict(client.scan_iter()) == written
                assert alive.get("alive") == 0
                assert alive.append("log", "1") == alive.put("alive", 1) - 1
                alive.close()
                assert client.put("after", 1) > max(versions.values()) + 1000, "numbers of writes that were lost"
                # the keeper fills the other slots with empty directories, whatever data it finds there
                eventually(lambda: [row.is_ for row in kv.membership(name).list()] == ["voter"] * 3)
                assert len(eventually(lambda: all_running(name))) == 3
                assert {path.stem for path in (Path(data_dir) / name).glob("*.aside-*")} >= {"0", "2"}
                new = peer_of(name, 0)

                def rejected() -> int:
                    """Messages from members of the lost cluster: 2 had come back before."""
                    return int(ray.get(new.status.remote())["dropped"].get("foreign_cluster", 0))

                before = rejected()
                actor_class = ray.remote(concurrency_groups=CONCURRENCY_GROUPS)(RayPeer)
                old = actor_class.options(**{**peer_actor_options("x"), "name": f"old-member-of-{name}"}).remote(
                    PeerOptions(group=name, member_id=MemberId(1), config=FAST, data_dir=str(tmp_path / "elsewhere"))
                )
                try:
                    eventually(lambda: rejected() > before + 3)
                    genesis = ray.get(new.describe.remote())["genesis"]
                    assert "belongs to another cluster already" in ray.get(old.bootstrap.remote(genesis))
                    assert ray.get(old.get_state.remote())[1] is False
                    assert client.get("after") == 1
                finally:
                    ray.kill(old, no_restart=True)

    @pytest.mark.slow
    def test_recover_asks_for_confirmation_and_completes_an_interrupted_recovery(
        self, ray_cluster: None, data_dir: str, tmp_path: Path
    ) -> None:
        with shutting_down("alone") as name:
            with kv.start(name, members=1, data_dir=data_dir, config=CONFIG) as client:
                version = client.put("key", "value")
            assert kv.admin.save_snapshot(name, str(tmp_path / "file")).member == 0
            kv.shutdown(name)
            words = ["recover", "--from", "0", "--force-new-cluster", "--data-dir", data_dir]
            result = run(name, *words, stdin="n\n")
            assert result.exit_code == 1
            assert "Aborted" in result.stderr
            assert sorted(path.name for path in (Path(data_dir) / name).iterdir()) == ["0"]
            interrupt_recovery(name, data_dir)
            with pytest.raises((StartTimeout, StartFailed)):
                kv.start(name, members=1, data_dir=data_dir, config=CONFIG, start_timeout_s=1)
            eventually(lambda: "the recovery of member 0 was interrupted" in str(kv.status(name).members))
            result = run(name, *words, stdin="y\n")
            assert result.exit_code == 0, result.output
            assert "An earlier recovery from member 0 was interrupted" in result.stderr
            with kv.connect(name) as client:
                found = client.get_versioned("key")
                assert found is not None
                assert (found.value, found.version) == ("value", version)
                client.put("key", "again")
            result = run(name, *words, "--yes")
            assert (result.exit_code, result.stdout) == (1, "")
            assert "has a quorum" in result.stderr
