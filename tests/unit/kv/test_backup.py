"""`kv.admin.restore_snapshot` validates the backup file and the options before it uses Ray.

Ray is not running here, so the error "Ray is not initialised" means that the validation has passed.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgpack
import pytest

from raft_actors import kv
from raft_actors.cluster.caller import backup as saving
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.types import LogIndex
from raft_actors.errors import BackupError, ConfigError, OperationError, RecoveryRejected
from raft_actors.kv.admin import backup
from raft_actors.kv.config import Limits, encode_settings
from raft_actors.protocol.codec import pack_fields
from raft_actors.server.settings import SessionLimits
from tests.support import error_cases
from tests.support.cluster.world import FAST, Tally
from tests.support.kv.backups import LIMITS, SESSIONS, STATE, saved, settings_of

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def nothing_else_is_written(tmp_path: Path) -> Iterator[None]:
    yield
    assert {path.name for path in tmp_path.iterdir()} <= {"file"}


def restore(path: str, **options: object) -> None:
    kv.admin.restore_snapshot(path, "new", **options)  # type: ignore[arg-type]


class TestValidation:
    def test_a_valid_backup_passes_with_its_own_limits(self, tmp_path: Path) -> None:
        seen: list[int] = []
        file = saved(tmp_path, settings_of(encode_settings(LIMITS)))
        for config in (None, kv.Config(), kv.Config(limits=LIMITS, sessions=SESSIONS)):
            with error_cases.RAY_NOT_INITIALISED.raises():
                restore(file, config=config, verified=seen.append)
        assert seen == [len(STATE)] * 3

    def test_a_restore_never_falls_back_to_an_empty_store(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The node with the directory that was just restored may be gone before the store starts."""
        started: list[GroupOptions] = []
        monkeypatch.setattr(backup, "restore_group", lambda *_, **__: None)
        monkeypatch.setattr(backup, "start_and_write", lambda options, *_, **__: started.append(options))
        monkeypatch.setattr(backup, "connect", lambda *_, **__: None)
        restore(saved(tmp_path, settings_of(encode_settings(LIMITS))))
        assert [options.must_exist for options in started] == [True]

    def test_different_limits_are_rejected(self, tmp_path: Path) -> None:
        file = saved(tmp_path, settings_of(encode_settings(LIMITS)))
        for config in (kv.Config(limits=Limits(value_bytes_max=9)), kv.Config(sessions=SessionLimits(sessions_max=9))):
            with pytest.raises(ConfigError, match="are those of the file"):
                restore(file, config=config)

    def test_a_backup_of_another_state_machine_is_rejected(self, tmp_path: Path) -> None:
        for machine in (b"", b"\x80", b"counter"):
            with pytest.raises(BackupError, match="another state machine than the key-value store"):
                restore(saved(tmp_path, settings_of(machine)))
        with error_cases.BACKUP_FOREIGN.raises():
            restore(saved(tmp_path, b"limits"))
        with error_cases.BACKUP_FOREIGN.raises():
            restore(saved(tmp_path, settings_of(encode_settings(LIMITS)), b"\x01"))

    def test_a_backup_of_a_users_class_needs_the_class(self, tmp_path: Path) -> None:
        file = saved(tmp_path, settings_of(b""))
        with pytest.raises(BackupError, match=r"restore_snapshot\(path, name, state_machine=YourClass\)"):
            restore(file)
        for not_a_class in (Tally(), dict):
            with pytest.raises(ConfigError, match="pass the class"):
                restore(file, state_machine=not_a_class)
        with pytest.raises(ConfigError, match=r"pass kv.Config\(raft="):
            restore(file, state_machine=Tally, config=FAST)
        with error_cases.RAY_NOT_INITIALISED.raises():
            restore(file, state_machine=Tally, config=kv.Config(raft=FAST))

    def test_a_backup_of_a_store_takes_no_class(self, tmp_path: Path) -> None:
        with pytest.raises(BackupError, match="leave state_machine out"):
            restore(saved(tmp_path, settings_of(encode_settings(LIMITS))), state_machine=Tally)

    def test_a_backup_of_a_newer_version_is_rejected(self, tmp_path: Path) -> None:
        newer = msgpack.unpackb(encode_settings(LIMITS)) | {"machine_version": 99}
        with pytest.raises(BackupError, match="machine version 99"):
            restore(saved(tmp_path, settings_of(msgpack.packb(newer))))
        state = b"".join(pack_fields(["raft-actors state 9", 5, 1]))
        with pytest.raises(BackupError, match="upgrade raft-actors"):
            restore(saved(tmp_path, settings_of(encode_settings(LIMITS)), state))

    def test_a_damaged_or_missing_file_is_rejected(self, tmp_path: Path) -> None:
        file = Path(saved(tmp_path, settings_of(encode_settings(LIMITS))))
        file.write_bytes(file.read_bytes()[:-1])
        with error_cases.BACKUP_DAMAGED.raises():
            restore(str(file))
        with pytest.raises(BackupError, match="cannot be read: No such file"):
            restore(str(tmp_path / "none"))

    def test_an_invalid_store_name_is_rejected(self, tmp_path: Path) -> None:
        with error_cases.INVALID_NAME.raises():
            kv.admin.restore_snapshot(saved(tmp_path, settings_of(encode_settings(LIMITS))), "a/b")


def test_a_recovery_names_the_arguments_that_the_running_options_override(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(backup, "_running", lambda name: backup.store_options(name, kv.Config()).public())
    monkeypatch.setattr(backup, "with_spread", lambda options: options)
    monkeypatch.setattr(backup, "carry_out", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        kv.admin.recover(Mock(group="jobs"), force_new_cluster=True, storage_path="/archive")
    assert "storage_path had no effect" in caplog.text


@pytest.mark.parametrize(
    ("running", "given", "advice"),
    [
        ({}, {"state_machine": Tally}, "without state_machine"),
        ({"settings": settings_of(b"").hex()}, {}, "state_machine=YourClass"),
        ({"settings": None, "state_machine": "Tally"}, {}, "state_machine=YourClass"),
        ({"settings": settings_of(b"").hex(), "storage": "Mine"}, {"state_machine": Tally}, "default file storage"),
    ],
)
def test_a_recovery_with_the_wrong_code_is_rejected_before_it_uses_ray(
    monkeypatch: pytest.MonkeyPatch, running: dict[str, Any], given: dict[str, Any], advice: str
) -> None:
    monkeypatch.setattr(
        backup, "_running", lambda name: {**backup.store_options(name, kv.Config()).public(), **running}
    )
    with pytest.raises(RecoveryRejected, match=advice):
        kv.admin.recover(Mock(group="jobs"), force_new_cluster=True, **given)
    with pytest.raises(RecoveryRejected, match=advice):
        kv.admin.recover_from_archive("jobs", **given)


def test_a_backup_fails_once_snapshot_has_raised_on_each_running_member(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = [None, *({"state": "running", "last_applied": 9, "role": role} for role in ("follower", "leader"))]
    snapshot_of = Mock(side_effect=OperationError("the class's `snapshot` failed with KeyError"))
    monkeypatch.setattr(saving, "member_rows", lambda _: [Mock(member_id=at, peer=x) for at, x in enumerate(peers)])
    monkeypatch.setattr(saving, "_snapshot_of", snapshot_of)
    monkeypatch.setattr(saving, "_state_in_memory", lambda *_: None)
    monkeypatch.setattr(saving, "FOLLOWERS_S", 0.02)
    with pytest.raises(BackupError, match=r"KeyError.*fix `snapshot`"):
        saving._state_covering("g", LogIndex(9), Deadline(5), lambda: None)
    assert {call.args[1] for call in snapshot_of.call_args_list} == {1, 2}
