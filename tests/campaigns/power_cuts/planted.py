"""Ways to open the storage in the power-cut campaign: the real one, and some that skip syncs on purpose.

The broken variants show that the campaign detects a lack of durability.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

from raft_actors.storage.files import Files
from raft_actors.storage.wal import FileStorage
from tests.support.storage.logs import GROUP, MEMBER

Opener: TypeAlias = Callable[[str, int], FileStorage]
"""Data directory and `segment_bytes_max` to an open storage."""

PRODUCT: Final = "product"


class _FilesWithoutDataSync(Files):
    """Acknowledges before the disk does."""

    def sync_data(self, descriptor: int) -> None:
        pass


class _FilesThatSyncLater(Files):
    """Syncs nothing until it is told to."""

    syncs = False

    def sync_data(self, descriptor: int) -> None:
        if self.syncs:
            super().sync_data(descriptor)

    def sync(self, descriptor: int) -> None:
        if self.syncs:
            super().sync(descriptor)


def _product(path: str, segment_bytes_max: int) -> FileStorage:
    return FileStorage.open(path, group=GROUP, member_id=MEMBER, segment_bytes_max=segment_bytes_max)


def _without_data_sync(path: str, segment_bytes_max: int) -> FileStorage:
    return FileStorage.open(
        path, group=GROUP, member_id=MEMBER, segment_bytes_max=segment_bytes_max, files=_FilesWithoutDataSync()
    )


def _trusts_the_page_cache(path: str, segment_bytes_max: int) -> FileStorage:
    """What a start reads and answers is not made durable; what is written later is."""
    files = _FilesThatSyncLater()
    storage = FileStorage.open(path, group=GROUP, member_id=MEMBER, segment_bytes_max=segment_bytes_max, files=files)
    files.syncs = True
    return storage


OPENERS: Final[Mapping[str, Opener]] = {
    PRODUCT: _product,
    "without data sync": _without_data_sync,
    "trusts the page cache": _trusts_the_page_cache,
}
