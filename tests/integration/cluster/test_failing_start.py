"""Tests that a start that cannot succeed reports the cause early, and that `status` and `doctor` report it too."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.cluster.caller import first_write
from raft_actors.errors import ConfigError, StartFailed, StartTimeout
from raft_actors.kv.cli.doctor import examine
from raft_actors.kv.config import Limits
from raft_actors.server.actor import ApplicationActor
from raft_actors.server.server import Server
from raft_actors.storage.wal import FileStorage
from tests.support import error_cases
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import FAST, Tally, actors_of, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

CONFIG = kv.Config(raft=FAST)
NEVER_S = 600.0
"""Longer than a test may take."""


class LacksACall(Tally):
    def __init__(self) -> None:
        raise AttributeError("module 'os' has no attribute 'planted'")


class Exits(Tally):
    def __init__(self) -> None:
        os._exit(1)


class CannotBeCreated(ApplicationActor):
    def __init__(self, *_: Any) -> None:
        raise ValueError("planted")


class FailingServer(Server):
    def submit(self, data: bytes, reply: object) -> None:
        raise ValueError("planted")


class CannotAnswer(ApplicationActor):
    server_class = FailingServer


def broken_disk(*_: Any, **__: Any) -> Any:
    raise OSError("planted")


class BreaksTheKeeper(dict[str, str]):
    """Labels that cannot be read in the keeper's process."""

    def __init__(self) -> None:
        super().__init__()
        self._pid = os.getpid()

    def items(self) -> Any:
        if os.getpid() != self._pid:
            raise ValueError("planted")
        return super().items()


FAULTS: dict[str, tuple[dict[str, Any], str]] = {
    "attaching": ({"machine": LacksACall}, "its server cannot attach: AttributeError: module 'os' has no attribute"),
    "answering": ({"application": CannotAnswer}, "its server cannot answer clients: ValueError: planted"),
    "constructor": ({"application": CannotBeCreated}, "its server cannot be created: ValueError: planted"),
    "exits": ({"machine": Exits}, "its server keeps exiting"),
    "keeper": ({"placement": (BreaksTheKeeper(),)}, "the keeper cannot check the members: ValueError: planted"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_an_exception_that_repeats_reaches_start_status_and_doctor(
    group_name: str, data_dir: str, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    planted, sentence = FAULTS[fault]
    start = first_write.start_and_write
    monkeypatch.setattr(
        first_write, "start_and_write", lambda options, *rest: start(replace(options, **planted), *rest)
    )
    with pytest.raises(StartFailed) as failed:
        raft_actors.start(group_name, Tally, members=1, data_dir=data_dir, config=FAST, start_timeout_s=NEVER_S)
    assert sentence in str(failed.value)
    eventually(lambda: sentence in " ".join(Shell(group_name).run("status").output.split()))
    eventually(lambda: sentence in " ".join(examine(group_name).problems))


def test_a_start_right_after_the_repair_succeeds(group_name: str, data_dir: str, tmp_path: Path) -> None:
    """The start must ignore the member's last exception, which stays on record until the member's next attempt."""
    repaired = tmp_path / "repaired"

    def disk(*arguments: Any, **options: Any) -> Any:
        return (FileStorage.open if repaired.exists() else broken_disk)(*arguments, **options)

    options: dict[str, Any] = {"members": 1, "data_dir": data_dir, "config": FAST, "start_timeout_s": NEVER_S}
    with pytest.raises(StartFailed, match=r"planted.*then start it again"):
        raft_actors.start(group_name, Tally, storage=disk, **options)
    eventually(lambda: "planted" in Shell(group_name).run("status").output)
    eventually(lambda: "planted" in " ".join(examine(group_name).problems))
    repaired.touch()
    raft_actors.start(group_name, Tally, storage=disk, **options).close()


def test_a_start_that_was_merely_slow_succeeds_with_a_larger_timeout(
    group_name: str, data_dir: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "getloadavg", lambda: (1e6, 0, 0))
    options: dict[str, Any] = {"members": 1, "data_dir": data_dir, "config": CONFIG}
    with pytest.raises(StartTimeout, match=r"overloaded.*start again with a larger start_timeout_s"):
        kv.start(group_name, **options, start_timeout_s=0.01)
    kv.start(group_name, **options, start_timeout_s=NEVER_S).close()


class TestARejectionStartsNothing:
    @staticmethod
    def rejected(start: Callable[[], object], kind: error_cases.Expected, group: str) -> str:
        with error_cases.raises(kind) as rejection:
            start()
        assert actors_of(group) == []
        return str(rejection.value)

    def test_a_data_dir_is_rejected_once_and_the_next_start_may_name_another(
        self, group_name: str, data_dir: str, tmp_path: Path
    ) -> None:
        (tmp_path / "file").touch()
        context = ray.get_runtime_context()
        for root, reason in (
            ("/dev/shm/raft-actors", "allow_unsafe_data_dir=True"),
            (f"{tmp_path}/file", "directory"),
            (f"{context.get_temp_dir()}/{context.get_session_name()}/data", "in Ray's session folder"),
        ):
            sentence = self.rejected(lambda root=root: kv.start(group_name, data_dir=root), StartFailed, group_name)
            assert (sentence.count(root), reason in sentence) == (1, True), sentence
        assert not Path("/dev/shm/raft-actors").exists()
        assert "retries by itself" not in self.rejected(
            lambda: kv.start(group_name, data_dir="/proc/x"), StartFailed, group_name
        )
        with ThreadPoolExecutor(1) as other:
            rejected = other.submit(kv.start, group_name, data_dir="/dev/shm/raft-actors")
            eventually(lambda: actors_of(group_name) or rejected.done())
            with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG) as store:
                assert store.began == "created"
        assert isinstance(error := rejected.exception(), StartFailed) or error_cases.OPTIONS_DIFFER.matches(error)

    def test_an_unusable_record_dir_is_rejected(self, group_name: str, data_dir: str, tmp_path: Path) -> None:
        (tmp_path / "file").touch()
        options: dict[str, Any] = {"data_dir": data_dir, "record_dir": f"{tmp_path}/file/runs"}
        assert "record_dir" in self.rejected(lambda: kv.start(group_name, **options), ConfigError, group_name)

    def test_options_that_differ_from_the_stored_ones_are_rejected_for_single_and_concurrent_starts(
        self, group_name: str, data_dir: str
    ) -> None:
        def start(**options: Any) -> object:
            return kv.start(group_name, data_dir=data_dir, **{"config": CONFIG, **options})

        def logs() -> dict[Path, bytes]:
            return {path: path.read_bytes() for path in Path(data_dir).rglob("*.seg")}

        with kv.start(group_name, members=2, data_dir=data_dir, config=CONFIG) as store:
            store.put("k", 1)
        kv.shutdown(group_name)
        before = logs()
        sentence = self.rejected(lambda: start(members=1), error_cases.OPTIONS_DIFFER, group_name)
        assert "was not started: its data has other options (members: given 1, stored 2)" in sentence
        other = kv.Config(raft=FAST, limits=Limits(key_bytes_max=100))
        assert "limits differ" in self.rejected(lambda: start(config=other), error_cases.OPTIONS_DIFFER, group_name)
        with ThreadPoolExecutor(6) as starters:
            callers_at_once = [starters.submit(start, members=members) for members in (1, 1, 1, 1, 3, 3)]
        assert [future.exception().differences for future in callers_at_once] == [  # type: ignore[union-attr]
            [f"members: given {members}, stored 2"] for members in (1, 1, 1, 1, 3, 3)
        ]
        assert (actors_of(group_name), logs()) == ([], before)
        with kv.start(group_name, members=2, data_dir=data_dir, config=CONFIG) as store:
            assert (store.began, store.get("k")) == ("resumed", 1)
