"""Runs the `Storage` contract (contract.py) on real files, on the simulated file system, and on the in-memory fake."""

from __future__ import annotations

import os

import pytest

from raft_actors.core.types import DirectoryId
from raft_actors.simulation.member.memory_storage import MemoryDisk, MemoryStorage
from raft_actors.storage.files import Files
from raft_actors.storage.wal import FileStorage
from tests.support.storage.faulty_files import PATH, FaultyFiles
from tests.support.storage.logs import GROUP, MEMBER
from tests.unit.storage.contract import StorageContract


class BreakableOsFiles(Files):
    """Real files whose syncs can be made to fail."""

    broken = False

    def sync_data(self, descriptor):
        self._fail_if_broken()
        super().sync_data(descriptor)

    def sync(self, descriptor):
        self._fail_if_broken()
        super().sync(descriptor)

    def _fail_if_broken(self):
        if self.broken:
            raise OSError(5, "Input/output error")


class TestFileStorage(StorageContract):
    """`FileStorage` on a real disk."""

    @pytest.fixture(autouse=True)
    def _disk(self, tmp_path):
        self.files = BreakableOsFiles()
        descriptor = os.open(tmp_path, os.O_RDONLY)
        kind = self.files.filesystem_type(descriptor)
        os.close(descriptor)
        assert kind not in ("tmpfs", "ramfs"), f"{tmp_path} is on tmpfs: run pytest with --basetemp on a disk"
        self.path = str(tmp_path / "group" / "0")
        self.opened = []
        yield
        for storage in self.opened:
            self.crash(storage)

    def open(self, *, group=GROUP, member_id=MEMBER):
        storage = FileStorage.open(self.path, group=group, member_id=member_id, segment_bytes_max=700, files=self.files)
        self.opened.append(storage)
        return storage

    def crash(self, storage):
        if not storage._closed:
            storage._closed = True
            storage._segment.close()
            storage._directory.close()

    def break_disk(self):
        self.files.broken = True

    def repair_disk(self):
        self.files.broken = False


class TestFileStorageOnFaultyFiles(StorageContract):
    """`FileStorage` on the simulated file system that the crash tests use."""

    @pytest.fixture(autouse=True)
    def _disk(self):
        self.files = FaultyFiles()
        self.files.short_writes = True

    def open(self, *, group=GROUP, member_id=MEMBER):
        return FileStorage.open(PATH, group=group, member_id=member_id, segment_bytes_max=700, files=self.files)

    def crash(self, storage):
        self.files.kill()

    def break_disk(self):
        self.files.fail_at = len(self.files.calls)

    def repair_disk(self):
        self.files.fail_at = None


class TestMemoryStorage(StorageContract):
    """The in-memory fake that other tests rely on."""

    @pytest.fixture(autouse=True)
    def _disk(self):
        self.disk = MemoryDisk(directory_id=DirectoryId(b"d" * 16))

    def open(self, *, group=GROUP, member_id=MEMBER):
        return MemoryStorage.open(self.disk, group=group, member_id=member_id)

    def crash(self, storage):
        storage.close()

    def break_disk(self):
        self.disk.broken = True

    def repair_disk(self):
        self.disk.broken = False
