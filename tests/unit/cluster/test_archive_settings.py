"""When a call that changes the archive's settings returns."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.cluster.caller import archive_settings, lifecycle
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.keeper.records import RecoveryRecord, options_after
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.config import ArchiveOptions, ArchiveSettings
from raft_actors.kv.lifecycle import store_options

START = ArchiveOptions(storage_path="/archive", retain_s=60)
FIRST = ArchiveSettings().started_with(START)


class Leader:
    """Commits each request at once, and confirms it unless `error` is set."""

    def __init__(self) -> None:
        self.archive = START
        self.logged = Annotations(target_spread=3)
        self.in_force: ArchiveSettings | None = FIRST
        self.error: str | None = None

    def view(self, _: object) -> Any:
        return SimpleNamespace(committed=True, leader=0, index=1, annotations=self.logged.as_change().annotations)

    def ask(self, _: str, method: str, *arguments: Any, timeout_s: float) -> Any:
        if method == "ask":
            self.logged = Annotations.decode(arguments[0].keywords["change"].annotations)
        if self.in_force and not self.error:
            self.in_force = self.in_force.updated_by(self.logged.archive)
        return {"archive_settings": self.in_force and self.in_force.fields(), "archive_error": self.error}


@pytest.fixture
def leader(monkeypatch: pytest.MonkeyPatch) -> Leader:
    leader = Leader()
    monkeypatch.setattr(archive_settings, "peers_of", lambda _: {})
    monkeypatch.setattr(archive_settings, "peers_were_made_with", lambda *_: leader)
    monkeypatch.setattr(archive_settings, "ask_membership", leader.view)
    monkeypatch.setattr(archive_settings, "ask", leader.ask)
    monkeypatch.setattr("raft_actors.cluster.caller.leader.ask", leader.ask)
    return leader


def change(timeout_s: float = 10, **given: float) -> None:
    archive_settings.change_archive_settings("jobs", given, Deadline(timeout_s))


def test_a_change_keeps_the_other_values_and_a_repeated_value_commits_nothing(leader: Leader) -> None:
    change(retain_s=600)
    change(upload_every_s=1)
    change(retain_s=600)
    assert leader.in_force == replace(FIRST, retain_s=600, upload_every_s=1, revision=2)
    assert leader.logged == Annotations(target_spread=3, archive=leader.in_force)


def test_a_call_waits_for_the_archive_and_replaces_an_unconfirmed_change(leader: Leader) -> None:
    leader.error = "AccessDenied"
    for retain_s in (0, 0, 60):
        with pytest.raises(kv.errors.StartTimeout, match=r"AccessDenied.*may still take effect"):
            change(0, retain_s=retain_s)
    assert leader.logged.archive == replace(FIRST, revision=2)


def test_only_the_starts_own_values_need_no_bucket(leader: Leader) -> None:
    leader.in_force, leader.error = None, "AccessDenied"
    leader.logged = Annotations(archive=ArchiveSettings(given_by="an earlier start", revision=1))
    change(retain_s=60)
    with pytest.raises(kv.errors.StartTimeout):
        change(0, retain_s=600)
    leader.logged = Annotations(archive=FIRST.changed({"retain_s": 0}))
    with pytest.raises(kv.errors.StartTimeout):
        change(0, retain_s=60)


def test_a_store_without_an_archive_rejects_the_settings() -> None:
    options = store_options("jobs", kv.Config(), members=1, data_dir=None)
    with pytest.raises(kv.ConfigError, match="retain_s can apply only to an archive, and store 'jobs' runs without"):
        lifecycle._check_options(options, {"retain_s": None}, options.public())


def test_a_recovery_names_the_start_whose_arguments_it_repeats() -> None:
    options = store_options("jobs", kv.Config(), members=1, data_dir=None, archive=START)
    assert options_after(RecoveryRecord(number=2, reason=""), options).archive.recovers == START.start_id


@pytest.mark.parametrize("data", [b"", b"notes", b"[]", b'{"archive": 1}', b'{"archive": {"retain_s": -1.0}}'])
def test_malformed_annotations_hold_no_change(data: bytes) -> None:
    assert ArchiveSettings.from_annotations(data) is None
