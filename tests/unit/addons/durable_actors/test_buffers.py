"""A commit writes the buffers that have changed, and few keys for many small entries.

The tests run without Ray. Each call of `box()` plays a restart.
"""

from __future__ import annotations

import mmap
import pickle
import random
import tracemalloc
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft_actors import kv
from raft_actors.addons.durable_actors.commit.staging import apply_changes
from raft_actors.addons.durable_actors.state.changes import chunks, packing, pages
from raft_actors.addons.durable_actors.state.changes.pieces import PieceFile, same_bytes
from raft_actors.addons.durable_actors.store import unreserved
from tests.support.addons.boxes import box
from tests.support.addons.durable import DurableRig, full, passes

PLACES = pytest.mark.parametrize("place", ["attribute", "entry"])
MANIFEST = ".durable/actors/it"


def noise(seed: int, size_bytes: int) -> bytes:
    return random.Random(seed).randbytes(size_bytes)


def array(seed: int, size_bytes: int, dtype: str = "u1") -> Any:
    return np.frombuffer(noise(seed, size_bytes), dtype).copy()


def bytes_sent(rig: DurableRig, action: Callable[..., Any], *arguments: Any) -> int:
    rig.sent.clear()
    action(*arguments)
    return sum(len(request.data) for request in rig.sent if request.read is None)


ITEMS: dict[str, tuple[int, Callable[[int], Any]]] = {
    "arrays": (60, lambda seed: array(seed, 10_000)),
    "tiny arrays": (700, lambda seed: array(seed, 400)),
    "large arrays": (8, lambda seed: array(seed, 70_000)),
    "dates": (60, lambda seed: array(seed, 10_000, "M8[s]")),
    "bytes": (60, lambda seed: noise(seed, 9000 + 37 * seed)),
    "tiny bytes": (4000, lambda seed: noise(seed, 100)),
    "equal beginnings": (60, lambda seed: bytes(5000) + noise(seed, 5000)),
}


@pytest.mark.slow(except_cases=4)
@pytest.mark.long
@PLACES
@pytest.mark.parametrize("kind", ITEMS)
def test_an_eviction_writes_the_ends_of_a_deque(kind: str, place: str, rig: DurableRig) -> None:
    count, make = ITEMS[kind]
    (actor := box()).keep(deque(map(make, range(count)), count), place)
    assert bytes_sent(rig, actor.run, lambda self: self.kept(place).append(make(count))) < 100_000
    assert bytes_sent(rig, lambda: box().run(lambda self: self.kept(place).append(make(count + 1)))) < 100_000
    assert bytes_sent(rig, (actor := box()).run, lambda self: len(self.kept(place))) == 0
    assert [np.array(x).tobytes() for x in actor.kept(place)] == [
        np.array(make(seed)).tobytes() for seed in range(2, count + 2)
    ]


@pytest.mark.long
@PLACES
@pytest.mark.parametrize("make", [np.zeros, np.arange])
def test_large_arrays_are_compared_without_a_copy(make: Any, place: str, rig: DurableRig) -> None:
    box().keep([array(0, 100_000), make(500_000)], place)
    actor = box()
    for step in range(4):  # the check for losses copies the value at commits 1, 2, 4 and 8
        actor.run(lambda self, step=step: self.kept(place)[1].put(10_000, -1 - step))
    tracemalloc.start()
    try:
        sent = bytes_sent(rig, actor.run, lambda self: (self.kept(place).reverse(), self.kept(place)[0].put(-9, -1)))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sent < 80_000
    assert peak_bytes < 1_000_000
    assert list(np.flatnonzero(box().kept(place)[0] < 0)) == [10_000, 499_991]


@pytest.mark.usefixtures("rig")
@pytest.mark.parametrize("length", [500, 9000])
def test_equal_arrays_load_as_separate_memory_and_keep_their_views_and_flags(length: int) -> None:
    arrays = [np.zeros(length) for _ in range(20)]
    arrays[2].flags.writeable = False
    box().keep([*arrays, arrays[0], arrays[0][::-1], arrays[0].reshape(2, -1).T, arrays[0][:1]])
    box().run(lambda self: self.attribute[0].put(0, 1))
    loaded = box().run(lambda self: [(x.flat[0], x.sum(), x.flags.writeable) for x in self.attribute])
    assert loaded[:3] == [(1, 1, True), (0, 0, True), (0, 0, False)]
    assert loaded[20:] == [(1, 1, True), (0, 1, True), (1, 1, True), (1, 1, True)]


def test_a_reader_without_pickles_and_a_migration_get_packed_buffers(store: kv.Client) -> None:
    blobs = [noise(seed, 5000) for seed in range(30)]
    box(allow_pickle=False).run(lambda self: (self.keep(blobs), self.keep(blobs.copy(), "entry")))
    assert sum(type(value) is dict for value in store.scan(".durable/data/").values()) == 2
    assert kv.read_durable(kv.connect(allow_pickle=False), "it") == {"attribute": blobs, "table": {"entry": blobs}}
    assert box(version=2, migrate=lambda saved, _: saved | {"attribute": saved["attribute"][1:]}).kept() == blobs[1:]


@pytest.mark.long
def test_a_full_store_accepts_removals_although_the_outline_may_compress_worse(store: kv.Client) -> None:
    states = [noise(seed, 48) for seed in range(2500)]
    box().keep(deque((state, states[number // 2], number / 7) for number, state in enumerate(states)))
    assert dict in map(type, store.scan(".durable/data/").values())
    store.set_quota(1)
    actor = box()
    assert [actor.run(lambda self: self.attribute.popleft()[0]) for _ in range(12)] == states[:12]
    actor.run(lambda self: self.keep(list(self.attribute)[:1500]))
    actor.run(lambda self: self.attribute.clear())
    assert not [key for key in store.scan() if "/c/" in key]


@pytest.mark.parametrize("is_full", [False, True])
def test_a_start_raises_the_format_before_any_call(is_full: bool, rig: DurableRig, store: kv.Client) -> None:
    box().keep(1)
    unreserved(store).put(MANIFEST, store.get(MANIFEST) | {"format": 2})
    if is_full:
        store.set_quota(1)
        rig.writes.extend([passes, full])
    box()
    assert (store.get(MANIFEST)["format"], box().kept()) == (7, 1)


def test_a_bulk_of_entries_is_one_commit_of_few_keys(rig: DurableRig, store: kv.Client) -> None:
    def change(table: Any) -> None:
        table.update({"old": 2, 5: "changed", 6: bytes(pages.ENTRY_BYTES_MAX), "new": 3})
        table[7] = table.pop(7)
        for key in range(20, 100):
            del table[key]

    expected = {"old": 1} | {key: key for key in range(pages.BULK_ENTRIES_MIN)}
    box().run(lambda self: self.table.update(old=0))
    box().run(lambda self: self.table.update(expected))
    assert len(store.scan()) < 80
    change(expected)
    assert bytes_sent(rig, box().run, lambda self: change(self.table)) < 2000
    assert list(kv.read_durable(store, "it")["table"].items()) == list(expected.items())
    store.set_quota(1)
    assert box().run(lambda self: self.table.pop(500)) == 500
    box().run(lambda self: delattr(self, "table"))
    assert not [key for key in store.scan() if "/t/" in key]


# -- the stored form --------------------------------------------------------------------------------------------------


def put(values: chunks.ChunkedValues, value: Any, stored: dict[str, Any]) -> None:
    pickle.dump(value, pieces := PieceFile(), pickle.HIGHEST_PROTOCOL)
    values.put("a/x", pieces, changes := dict[str, Any]())
    apply_changes(stored, changes)


def test_a_pickle_is_divided_only_while_that_pays_and_never_grows_by_a_removal() -> None:
    rng, values, stored = random.Random(1), chunks.ChunkedValues(), dict[str, Any]()
    put(values, [[rng.randbytes(200), [rng.random() for _ in range(100)]] for _ in range(70)], stored)
    assert type(stored["a/x"]) is list
    put(values, [zeros := [0.0] * 15_000, [rng.randbytes(1000) for _ in range(40)]], stored)
    before = chunks.sizes_by_path(stored)["a/x"]
    put(values, zeros, stored)
    assert chunks.sizes_by_path(stored)["a/x"] < before < 60_000
    assert pickle.loads(b"".join(values.read(stored)["a/x"])) == zeros
    put(values, [*zeros, 1], stored)
    assert type(stored["a/x"]) is list


@pytest.mark.long
@pytest.mark.parametrize("do_hashes_collide", [False, True])
def test_random_edits_leave_few_packs_and_no_unused_chunk(do_hashes_collide: bool, monkeypatch: Any) -> None:
    if do_hashes_collide:
        monkeypatch.setattr(chunks, "xxh3_64_intdigest", len)
    rng, values, stored = random.Random(1), chunks.ChunkedValues(), dict[str, Any]()
    items = [rng.randbytes(3000) for _ in range(80)]
    for step in range(150):
        items.insert(rng.randrange(80), rng.choice([rng.randbytes(3000), bytes(3000), rng.randbytes(step)]))
        del items[rng.randrange(80)]
        put(values, items, stored)
        reader = chunks.ChunkedValues() if step % 10 else values
        assert pickle.loads(b"".join(reader.read(stored)["a/x"])) == items
        assert len(stored) == 1 + len(set(chunks.chunk_names(stored["a/x"])))
        assert len(stored["a/x"]["buffers"]) <= 1 + 2 * sum(map(len, items)) / packing.PACK_BYTES


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from([b"B\2\0\0\0", b"C\x10", b"\x96", bytes(8)]) | st.binary(max_size=20))))
def test_any_bytes_are_joined_as_they_were(frames: list[list[bytes]]) -> None:
    pieces = [b"".join([pickle.FRAME, bytes(8), *frame]) for frame in frames]
    divided = packing.DividedPickle(pieces, packing.DividedPickle(pieces[::2], None))
    outline = b"".join(piece for piece, _ in divided.outline())
    assert packing.join_sections(outline, divided.lengths(), divided.buffers) == b"".join(pieces)


@given(*[st.lists(st.sampled_from([b"", b"a", b"aa", b"ab"]), max_size=3)] * 2)
def test_pieces_compare_like_their_concatenation(first: list[bytes], second: list[bytes]) -> None:
    assert same_bytes([b"x", *first, *second], [b"x" + b"".join(second), *first]) == (
        b"".join(first + second) == b"".join(second + first)
    )


@pytest.mark.usefixtures("rig")
def test_a_mapped_array_is_rejected_after_other_arrays_too() -> None:
    with pytest.raises(kv.errors.TypeMismatch, match="mapped file"):
        box().keep([np.zeros(1), np.frombuffer(mmap.mmap(-1, 16))[1:]])


@pytest.mark.parametrize("part", chunks.SECTIONS)
def test_a_damaged_part_is_an_error(part: str) -> None:
    put(chunks.ChunkedValues(), [noise(seed, 5000) for seed in range(30)], stored := dict[str, Any]())
    key = "c/" + stored["a/x"][part][0]
    for damage in ({key: stored[key][:-1]}, {key: 5}, {"a/x": stored["a/x"] | {part: []}}):
        with pytest.raises(kv.errors.ValueUnreadable):
            chunks.ChunkedValues().read(stored | damage)


def changing_after_the_first_write(monkeypatch: pytest.MonkeyPatch, change: Callable[[], object]) -> None:
    """Plays a thread that runs between two writes of the pickler."""

    def write(file: PieceFile, data: Any) -> None:
        monkeypatch.setattr(PieceFile, "write", original)
        original(file, data)
        change()

    original = PieceFile.write
    monkeypatch.setattr(PieceFile, "write", write)


@pytest.mark.parametrize("end", [b"", bytes(1000)], ids=["shrinks", "grows"])
def test_a_bytearray_that_a_thread_resizes_stays_loadable(end: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    data = bytearray(100_000)
    changing_after_the_first_write(monkeypatch, lambda: data.__setitem__(slice(-500, None), end))
    pickle.dump([data, "after"], pieces := PieceFile(), pickle.HIGHEST_PROTOCOL)
    assert pickle.loads(b"".join(pieces)) == [bytearray(99_500) + end, "after"]


@pytest.mark.usefixtures("rig")
@pytest.mark.parametrize("make", [dict.fromkeys, set, deque])
def test_a_container_that_a_thread_resizes_gets_the_advice_of_kv_atomic(
    make: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    (actor := box()).keep(make(noise(seed, 100) for seed in range(3000)), "attribute")
    with pytest.raises(kv.errors.TypeMismatch, match=r"only inside `with kv.atomic\(self\):`$"):
        actor.run(lambda self: changing_after_the_first_write(monkeypatch, self.kept("attribute").clear))
