"""A small stored value cannot make its reader allocate much. test_bundles.py has the same for bundles."""

from __future__ import annotations

import tracemalloc
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit import staging
from raft_actors.addons.durable_actors.commit.staging import LIST_KEYS_MAX, StagingArea
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.state.changes import chunks
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.errors import ValueUnreadable
from tests.support.kv.waiters import LONG_S

MB = 10**6
KEY_BYTES_MAX = kv.Limits().key_bytes_max
ANN = ".entities/counters/ann"
KEYS = ActorKeys(ANN)


@kv.durable
class Counter:
    def __init__(self, name: str) -> None:
        self.count = 0

    def read(self) -> int:
        return self.count


@contextmanager
def allocating_at_most(size_bytes: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < size_bytes
    finally:
        tracemalloc.stop()


def test_no_reader_decompresses_an_oversized_staged_list(kv_store: kv.Client) -> None:
    counters = kv.entities(Counter, "counters", hosts=1)
    counters["ann"].read.remote().result(LONG_S)
    counters.to_frame()  # imports pandas before the measurement
    counters.stop()
    area = StagingArea(KEYS, kv_store.get(KEYS.manifest)["fields_generation"])
    [key] = area.stage({}, ["a"])
    unreserved(kv_store).put_many({area.marker: True, key: zlib.compress(b'["' + b"a" * 30 * MB + b'"]')})
    counters = kv.entities(Counter, "counters", hosts=1)
    with allocating_at_most(10 * MB):
        for read in (
            partial(kv.read_durable, kv_store, ANN),
            partial(kv.admin.copy_durable, kv_store, ANN, ".entities/counters/bob"),
            lambda: counters["ann"].read.remote().result(LONG_S),
            counters.to_frame,
        ):
            with pytest.raises(ValueUnreadable, match="staged change"):
                read()
    assert counters.delete("ann")


@pytest.mark.parametrize(
    "stored",
    [
        pytest.param(zlib.compress(b'["a"' + b', "a"' * LIST_KEYS_MAX + b"]"), id="too many names"),
        pytest.param(zlib.compress(b'["a", "b"]')[:-4], id="without its checksum"),
        pytest.param(zlib.compress(b'["a", 1]'), id="a number"),
        pytest.param(zlib.compress(b'["\\x"]'), id="no JSON"),
        pytest.param(b"?", id="not compressed"),
        pytest.param("a", id="no bytes"),
    ],
)
def test_a_damaged_staged_list_raises_before_any_key_changes(stored: object) -> None:
    area = StagingArea(KEYS, "subtree")
    value_key, list_key = area.stage({KEYS.data + "value": 1}, ["a"])
    with pytest.raises(ValueUnreadable, match="staged change"):
        next(area.remaining_batches({area.marker: True, value_key: 1, list_key: stored}, KEY_BYTES_MAX))


@pytest.mark.parametrize(
    ("names", "part_bytes"),
    [
        pytest.param([str(number) for number in range(LIST_KEYS_MAX + 1)], 64 * 1024, id="the most names"),
        pytest.param([end + "\0" * (KEY_BYTES_MAX - 1) for end in "abc"], 64 * 1024, id="the longest names"),
        pytest.param(['a", "b', 'c", ', "\\", '\\"]', "é😀", ""], 1, id="punctuation"),
    ],
)
def test_every_staged_list_that_can_be_written_is_read(
    names: list[str], part_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "LIST_PART_BYTES", part_bytes)
    area, removals = StagingArea(KEYS, "subtree"), [KEYS.data + name for name in names]
    *batches, _marker = area.remaining_batches({area.marker: True, **area.stage({}, removals)}, KEY_BYTES_MAX)
    assert [key for batch in batches for key in batch] == removals


def test_an_oversized_chunk_is_not_decompressed() -> None:
    stored = zlib.compress(bytes(30 * MB))
    with allocating_at_most(10 * MB), pytest.raises(ValueError, match="too large"):
        chunks._decompressed(chunks.COMPRESSED, stored)
