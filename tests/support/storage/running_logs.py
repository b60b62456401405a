"""An open `FileStorage` whose files a test changes, and what a start would find after a crash."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path

from raft_actors.storage.files import Files
from raft_actors.storage.interface import Recovered
from raft_actors.storage.wal import FileStorage
from tests.support.storage.faulty_files import FaultyFiles
from tests.support.storage.logs import GENESIS, GROUP, MEMBER, OTHER, append, command, vote

FIRST = "log-00000001.seg"


class HookedFiles(Files):
    """Real files. Instead of a sync, they run the action that the test has set, once."""

    before_sync: Callable[[], object] | None = None

    def sync(self, descriptor: int) -> None:
        action, self.before_sync = self.before_sync, None
        if action is not None:
            action()

    sync_data = sync


class WatchedFiles(HookedFiles):
    """Real files that call `before_call` before each of their calls."""

    def __init__(self) -> None:
        self.before_call: Callable[[], object] = lambda: None

    def __getattribute__(self, name: str) -> object:
        if not name.startswith("_") and hasattr(Files, name):
            self.before_call()
        return super().__getattribute__(name)


def at_call(number: int, action: Callable[[], object]) -> Callable[[], object]:
    calls = count()
    return lambda: next(calls) == number and action()


def open_log(path: Path | str, files: Files | FaultyFiles | None = None, segment_bytes: int = 1 << 20) -> FileStorage:
    options = {"segment_bytes_max": segment_bytes, "allow_unsafe_data_dir": True, "files": files or HookedFiles()}
    return FileStorage.open(str(path), group=GROUP, member_id=MEMBER, **options)


def with_entries(storage: FileStorage, last_index: int) -> FileStorage:
    storage.write_genesis(GENESIS)
    storage.write([vote(1, OTHER)])
    for index in range(1, last_index + 1):
        storage.write([append(command(1, index))])
    return storage


def after_a_crash(directory: Path) -> Recovered:
    """Starts on a copy of the directory, so that the open storage has no chance to repair anything."""
    copy = shutil.copytree(directory, directory.with_name("crashed"), symlinks=True)
    with closing(open_log(copy)) as storage:
        return storage.recovered


def loss_of(storage: FileStorage) -> str:
    loss = storage.check_files()
    assert loss is not None
    return loss.why
