"""The log's thread and the snapshot thread use one `FileStorage` at the same time. Threads and files are real."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raft_actors.core.types import LogIndex
from raft_actors.storage.files import Files
from raft_actors.storage.wal import FileStorage
from tests.support.storage.logs import GENESIS, GROUP, MEMBER, append, command, meta, take_snapshot


class WatchedFiles(Files):
    """Real files, with a hook that runs before each sync."""

    before_sync: Callable[[], None] | None = None

    def sync(self, descriptor: int) -> None:
        watch, self.before_sync = self.before_sync, None
        if watch is not None:
            watch()
        super().sync(descriptor)


class TestTwoThreads:
    def open(self, tmp_path: Path) -> tuple[FileStorage, WatchedFiles]:
        files = WatchedFiles()
        path = str(tmp_path / "group" / "0")
        storage = FileStorage.open(path, group=GROUP, member_id=MEMBER, segment_bytes_max=1, files=files)
        storage.write_genesis(GENESIS)
        storage.write([append(*(command(1, index) for index in range(1, 9)))])
        return storage, files

    @pytest.mark.long
    def test_one_thread_does_not_sync_the_others_directory_changes(self, tmp_path):
        """A failed sync is reported only once.

        The other thread's sync would succeed, although its file is not durable.
        """
        storage, files = self.open(tmp_path)
        sink = storage.begin_snapshot(meta(1, 3))
        committed = threading.Thread(target=sink.commit, daemon=True)

        def in_between() -> None:  # the log's new file is being made, and its name is not synced
            committed.start()
            committed.join(0.3)
            assert not sink.committed, "the commit must wait for the log's directory sync"

        files.before_sync = in_between
        storage.write([append(command(1, 9))])
        committed.join(10)
        assert sink.committed
        storage.close()

    @pytest.mark.long
    def test_concurrent_directory_listings_do_not_disturb_each_other(self, tmp_path):
        storage, _ = self.open(tmp_path)
        take_snapshot(storage, 1, 3)
        stop = threading.Event()

        def read() -> None:
            while not stop.is_set():
                storage.open_snapshot(LogIndex(3)).close()

        with ThreadPoolExecutor(2) as pool:
            reading = [pool.submit(read) for _ in range(2)]
            try:
                for _ in range(1_000):
                    storage.compact(LogIndex(3))
            finally:
                stop.set()
            for each in reading:
                each.result(10)
        storage.close()
