"""The data of another version is rejected, and the error names the release that wrote it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from raft_actors import kv
from raft_actors.cluster.settings.compatibility import judge_version
from raft_actors.core.types import MemberId
from raft_actors.errors import IncompatibleVersion
from raft_actors.kv.admin.backup import SavedStore
from raft_actors.kv.config import MACHINE_VERSION, decode_settings
from raft_actors.kv.server.actor import KVServer
from raft_actors.network.names import MIGRATION
from raft_actors.server.actor import ApplicationActor
from raft_actors.server.settings import decode_settings as decode_application_settings
from raft_actors.storage.backups import BackupReader
from raft_actors.storage.inspection import read_settings
from tests.support import error_cases
from tests.support.kv.backups import OLDER_SETTINGS, older_data_dir, saved, settings_of


def test_a_backup_is_rejected_as_older(tmp_path: Path) -> None:
    with (
        closing(BackupReader(saved(tmp_path, OLDER_SETTINGS))) as reader,
        error_cases.BACKUP_OLDER.raises() as rejection,
    ):
        SavedStore(reader)
    assert "raft-actors 0.9.1" in str(rejection.value)
    assert MIGRATION in str(rejection.value)


class TestAStart:
    OPTIONS: Any = SimpleNamespace(group="prod", application=KVServer)

    def test_an_older_data_directory_is_rejected(self, tmp_path: Path) -> None:
        settings = read_settings(f"{older_data_dir(tmp_path)}/prod/0", group="prod", member_id=MemberId(0))
        assert settings is not None
        rejection = judge_version(self.OPTIONS, [settings])
        assert "raft-actors 0.9.1" in str(rejection)
        assert MIGRATION in str(rejection)
        assert judge_version(self.OPTIONS, [settings, kv.Config().settings()]) is None, "an old leftover is ignored"

    @pytest.mark.parametrize(("version", "named"), [(b"\2", "an earlier version"), (b"\4", "use that version")])
    def test_another_versions_data_is_rejected_for_any_state_machine(self, version: bytes, named: str) -> None:
        options: Any = SimpleNamespace(group="tally", application=ApplicationActor)
        assert named in str(judge_version(options, [version + kv.Config().settings()[1:]]))
        assert judge_version(options, [settings_of(b"")]) is None
        assert "is a key-value store" in str(judge_version(options, [kv.Config().settings()]))

    def test_the_release_number_is_not_compared(self, monkeypatch: pytest.MonkeyPatch) -> None:
        ours = kv.Config().settings()
        monkeypatch.setattr("raft_actors.kv.config.__version__", "1.0.99")
        assert kv.Config().settings() != ours
        assert KVServer.fixed_settings(kv.Config().settings()) == KVServer.fixed_settings(ours)


def test_a_store_records_the_release_that_a_later_one_will_name(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = decode_application_settings(kv.Config().settings()).machine
    monkeypatch.setattr("raft_actors.kv.config.MACHINE_VERSION", MACHINE_VERSION + 1)
    with pytest.raises(IncompatibleVersion, match=f"created by raft-actors {kv.__version__} .* dump FILE"):
        decode_settings(settings)


@pytest.mark.parametrize(("created_by", "named"), [("0.9.1", "raft-actors 0.9.1"), (["x"], "an unknown version")])
def test_a_newer_store_is_named_too(created_by: object, named: str) -> None:
    with pytest.raises(IncompatibleVersion, match=f"created by {named} .*use that version or a later one"):
        decode_settings(msgpack.packb({"machine_version": 99, "created_by": created_by}))
