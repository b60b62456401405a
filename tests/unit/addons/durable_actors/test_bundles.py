"""An entity's attributes are stored in compressed bundles. The tests call one entity, and look at its keys."""

from __future__ import annotations

import copy
import random
import tracemalloc
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import msgpack
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.admin.inspection import read_with_sizes
from raft_actors.addons.durable_actors.commit import bundles, staging
from raft_actors.addons.durable_actors.commit.committer import Committer
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.store import EncodedCommit, unreserved
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.server import keyspace, machine
from raft_actors.kv.testing import ManualClock, memory_store
from tests.support.addons.durable import Fault, answer_lost, passes, request_lost
from tests.support.kv.waiters import LONG_S

ANN = ".entities/chats/ann"
KEYS = ActorKeys(ANN)
WORDS = [random.Random(number).randbytes(3).hex() for number in range(100)]


def text(size: int, seed: float = 0) -> str:
    """Returns words that compress to about a quarter."""
    return " ".join(random.Random(seed).choices(WORDS, k=size // 7 + 2))[:size]


def noise(size: int, seed: float = 0) -> bytes:
    return random.Random(seed).randbytes(size)


def texts(count: int, size: int = 500) -> dict[int, str]:
    return {number: text(size, number) for number in range(count)}


def edit(target: Any, changes: dict[Any, Any]) -> None:
    """None removes the key."""
    for key, value in changes.items():
        if value is None:
            target.pop(key, None)
        else:
            target[key] = value


class Chat:
    def __init__(self, user: str = "") -> None:
        self.turns = kv.Table[int, Any]()
        self.log = kv.List[Any]()

    def change(self, turns: dict[int, Any] | None = None, items: tuple[Any, ...] = (), **attributes: Any) -> None:
        edit(self.turns, turns or {})
        edit(vars(self), attributes)
        self.log.extend(items)

    def pop_from(self, name: str) -> None:
        getattr(self, name).pop(0)

    def read(self) -> dict[str, Any]:
        return vars(self) | {"turns": dict(self.turns), "log": list(self.log)}


def durable_chat(**settings: Any) -> Any:
    return kv.durable(**settings)(type("Chat", (Chat,), {}))


class Ann:
    """One entity, and what the store has of it."""

    def __init__(self, store: kv.Client, clock: ManualClock) -> None:
        self.store = store
        self._clock = clock
        self.chats = kv.entities(durable_chat(), "chats", hosts=1, idle_s=60)

    def call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        return getattr(self.chats["ann"], method).remote(*args, **kwargs).result(LONG_S)

    def change(self, *args: Any, **attributes: Any) -> None:
        self.call("change", *args, **attributes)

    def sleep(self) -> None:
        """Deactivates the entity, and lets the records of its calls expire."""
        self._clock.advance(700)

    def give_unbundled_state(self, turns: dict[int, Any]) -> None:
        """A durable actor stores its state as the entities of release 2.1 did."""
        durable_chat(key="actor")().change(turns)
        kv.admin.copy_durable(self.store, "actor", ANN)
        assert (self.format, self.bundles()) == (7, {})

    @property
    def format(self) -> int:
        return int(self.store.get(KEYS.manifest)["format"])

    @property
    def prefix(self) -> str:
        return KEYS.prefix(self.store.get(KEYS.manifest)["fields_generation"])

    def stored(self) -> dict[str, Any]:
        prefix = self.prefix
        return {key.removeprefix(prefix): value for key, value in self.store.scan_iter(prefix)}

    def bundles(self) -> dict[str, dict[str, bytes]]:
        """Opens the bundles as the page on formats describes them, and checks their limits."""
        opened = {}
        stored = self.stored()
        paths = Counter(stored.keys())
        for name, data in stored.items():
            if name.startswith("b/"):
                raw = zlib.decompress(data)
                opened[name] = contents = msgpack.unpackb(raw)
                assert 1 <= len(contents) <= 32
                assert len(raw) <= 256 * 1024
                assert len(data) <= 16 * 1024 or len(contents) == 1
                paths.update(contents.keys())
        assert set(paths.values()) == {1}
        return opened

    @contextmanager
    def in_a_full_store(self) -> Iterator[None]:
        """The quota is far below the state's size, so freeing some space does not end the shortage."""
        quota = self.store.quota()
        self.store.put_many({f"ballast/{number}": bytes(10**6) for number in range(2)})
        self.store.set_quota(2**20)
        yield
        self.store.set_quota(quota.state_bytes_max)


class Commits:
    """The commits of the entity."""

    def __init__(self) -> None:
        self.faults = deque[Fault]()
        self.written: list[str] = []


@pytest.fixture
def ann(kv_store: kv.Client, kv_clock: ManualClock) -> Ann:
    return Ann(kv_store, kv_clock)


@pytest.fixture
def commits(monkeypatch: pytest.MonkeyPatch) -> Commits:
    commits = Commits()
    send = EncodedCommit.send

    def intercepted(commit: EncodedCommit, *args: Any, **kwargs: Any) -> Any:
        fault: Fault = passes
        if KEYS.head in commit.changes:
            commits.written += commit.changes
        if commits.faults and any("/b/" in key for key in commit.changes):
            fault = commits.faults.popleft()
        return fault(partial(send, commit, *args, **kwargs))

    monkeypatch.setattr(EncodedCommit, "send", intercepted)
    return commits


# -- what is stored ---------------------------------------------------------------------------------------------------


def test_a_chat_takes_two_keys_and_a_fraction_of_its_text(ann: Ann) -> None:
    for number in range(7):
        ann.change({number: text(6000) + text(1000, number + 1)}, tokens=number)
        ann.sleep()
    assert {name: set(paths) for name, paths in ann.bundles().items()} == {
        "b/0": {"index", "a/turns", "a/log", "a/tokens"},
        "b/1": {f"t/0/{number}" for number in range(7)},
    }
    assert sum(map(len, ann.stored().values())) < 7 * 7000 / 10


def test_a_waking_writes_only_the_head_even_with_another_zlib(
    ann: Ann, commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann.change(texts(50), book=text(200_000), image=noise(5000))
    ann.sleep()
    assert ann.bundles()
    monkeypatch.setattr(bundles, "LEVEL", 2)
    monkeypatch.setattr(bundles, "CHUNK_LEVEL", 2)
    commits.written.clear()
    assert ann.call("read")["turns"] == texts(50)
    assert commits.written == [KEYS.head]


def test_a_commit_writes_only_the_bundles_that_it_touches(ann: Ann, commits: Commits) -> None:
    ann.change(texts(100), tokens=1, summary=text(5000))
    commits.written.clear()
    ann.change({40: "new"}, tokens=2)
    written = [ann.bundles()[key.removeprefix(ann.prefix)] for key in commits.written if key.startswith(ann.prefix)]
    assert sorted(map(len, written)) == [4, 32]


def test_removed_text_leaves_the_store_with_its_commit(ann: Ann) -> None:
    ann.change(texts(10) | {3: "secret"}, note="secret")
    assert repr(ann.bundles()).count("secret") == 2
    ann.change({3: None}, note=None)
    assert "secret" not in repr([ann.bundles(), ann.stored()])
    ann.change(dict.fromkeys(range(10)))
    assert list(ann.stored()) == ["b/0"]


@pytest.mark.parametrize(
    "value_of", [str, partial(text, 9000), lambda _: bytes(60_000)], ids=["paths", "stored bytes", "raw bytes"]
)
def test_bundles_are_split_at_each_limit(ann: Ann, value_of: Callable[[int], Any]) -> None:
    ann.change(dict.fromkeys(range(20), 0))
    turns = {number: value_of(number) for number in range(70)}
    ann.change(turns)
    assert 4 <= len(ann.bundles()) <= 25
    ann.sleep()
    assert ann.call("read")["turns"] == turns


def test_an_incompressible_value_has_its_own_key_for_as_long_as_it_is_so(ann: Ann) -> None:
    for value in (text(5000), noise(6000), text(5000)):
        ann.change({0: value}, image=value)
        own_keys = ann.stored().keys() - ann.bundles().keys()
        assert own_keys == ({"t/0/0", "a/image"} if isinstance(value, bytes) else set())


def test_the_chunks_of_a_large_text_are_compressed_and_those_of_an_image_are_not(ann: Ann) -> None:
    ann.change({0: text(500_000), 1: noise(4 * 2**16)})
    stored = ann.stored()
    assert sum(path.startswith("c/") for path in stored) == 4
    assert sum(map(len, stored.values())) < 4 * 2**16 + 200_000


def test_many_bundles_are_not_compressed_in_the_thread_that_all_entities_share(
    ann: Ann, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone = []
    commit_alone = Committer.commit_alone

    def counted(committer: Committer) -> None:
        alone.append(committer)
        commit_alone(committer)

    ann.change(texts(640, 20))
    monkeypatch.setattr(Committer, "commit_alone", counted)
    ann.change(dict.fromkeys(range(20), "neighbours"))
    assert not alone
    ann.change(dict.fromkeys(range(0, 640, 32), "scattered"))
    assert len(alone) == 1


def test_a_store_with_a_low_limit_on_values_gets_no_bundles() -> None:
    clock = ManualClock()
    with memory_store(config=kv.Config(limits=kv.Limits(value_bytes_max=2048)), clock=clock) as store:
        ann = Ann(store, clock)
        ann.change(texts(50))
        assert ann.bundles() == {}


# -- the format -------------------------------------------------------------------------------------------------------


def test_format_8_comes_with_the_first_bundle_and_a_counter_has_neither(ann: Ann) -> None:
    ann.change(count=1)
    ann.sleep()
    ann.change(count=2)
    assert (ann.format, ann.bundles()) == (7, {})
    ann.change(texts(3))
    assert (ann.format, list(ann.stored())) == (8, ["b/0", "b/1"])
    ann.sleep()
    assert (ann.call("read")["count"], ann.format) == (2, 8)


def test_a_rejected_first_bundle_leaves_the_format_alone(ann: Ann) -> None:
    ann.change(count=1)
    with ann.in_a_full_store(), pytest.raises(kv.StoreFull):
        ann.change(texts(50))
    assert (ann.call("read")["turns"], ann.format, ann.bundles()) == ({}, 7, {})


@pytest.mark.parametrize("keys_max", [9000, 20], ids=["one commit", "staged"])
def test_a_waking_converts_an_old_state_even_in_a_full_store(
    ann: Ann, keys_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann.give_unbundled_state(texts(64))
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", keys_max)
    with ann.in_a_full_store():
        assert ann.call("read")["turns"] == texts(64)
    assert (ann.format, list(ann.stored())) == (8, ["b/0", "b/1", "b/2"])
    assert list(ann.bundles()["b/1"]) == [f"t/0/{number:x}" for number in range(32)]


def test_a_state_without_space_for_its_conversion_can_shrink_and_is_converted_later(
    ann: Ann, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann.give_unbundled_state(texts(200, 2000))
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 20)
    monkeypatch.setattr(keyspace, "OVERDRAFT_BYTES_MIN", 10_000)
    monkeypatch.setattr(keyspace, "OVERDRAFT_DIVISOR", 10**9)
    ann.store.put("ballast", bytes(10**6))
    ann.store.set_quota(ann.store.quota().state_bytes)
    ann.change({0: None})
    assert (ann.format, ann.bundles()) == (7, {})
    ann.store.delete("ballast")
    ann.sleep()
    assert (len(ann.call("read")["turns"]), ann.format) == (199, 8)


def test_a_durable_actor_continues_from_the_copy_of_an_entity(ann: Ann) -> None:
    ann.change(texts(10))
    assert ann.bundles()
    kv.admin.copy_durable(ann.store, ANN, "actor")
    durable_chat(key="actor")().change({0: "new"})
    assert durable_chat(key="actor")().read()["turns"] == texts(10) | {0: "new"}
    assert ann.store.get(ActorKeys("actor").manifest)["format"] == 8


# -- a full store -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [400, 30_000, 300_000])
@pytest.mark.parametrize("value_of", [noise, lambda size: noise(size // 2).hex().encode()], ids=["noise", "hex"])
def test_lost_compression_is_growth(ann: Ann, size: int, value_of: Callable[[int], bytes]) -> None:
    ann.change(texts(5) | {0: bytes(size)}, image=bytes(size))
    before = ann.call("read")
    with ann.in_a_full_store():
        with pytest.raises(kv.StoreFull):
            ann.change({0: value_of(size - 2)})
        with pytest.raises(kv.StoreFull):
            ann.change(image=value_of(size - 2))
    assert ann.call("read") == before


@pytest.mark.slow
def test_counting_and_trimming_work_in_a_full_store(ann: Ann) -> None:
    dicts = [{"text": text(300, number)} for number in range(500)]
    ann.change(texts(40), tuple(range(40)), count=1000, numbers=list(range(20_000)), dicts=dicts)
    assert ann.bundles()
    with ann.in_a_full_store():
        for number in range(20):
            ann.change(count=1000 + 997 * number)
            ann.change({2 * number: None})
            for name in ("log", "numbers", "dicts"):
                ann.call("pop_from", name)
    state = kv.read_durable(ann.store, ANN)
    assert [len(state[name]) for name in ("turns", "log", "numbers", "dicts")] == [20, 20, 19_980, 480]


def test_a_little_noise_in_each_of_many_bundles_is_growth(ann: Ann) -> None:
    ann.change(dict.fromkeys(range(640), bytes(30)))
    with ann.in_a_full_store(), pytest.raises(kv.StoreFull):
        ann.change({number: noise(30, number) for number in range(0, 640, 32)})


def test_a_removal_that_splits_its_bundle_is_no_growth(ann: Ann, monkeypatch: pytest.MonkeyPatch) -> None:
    ann.change(dict.fromkeys(range(10), text(5000)))
    monkeypatch.setattr(bundles, "STORED_BYTES_MAX", 1000)
    monkeypatch.setattr(bundles, "FULL_BYTES", 750)
    with ann.in_a_full_store():
        ann.change({0: None})
    assert len(ann.bundles()) == 10


def test_a_value_that_shrinks_keeps_its_compression(ann: Ann, monkeypatch: pytest.MonkeyPatch) -> None:
    ann.change(book=text(9000))
    monkeypatch.setattr(bundles, "COMPRESSIBLE_RATIO_MAX", 0)  # from now on, every sample looks like noise
    with ann.in_a_full_store():
        ann.change(book=text(8000))
    assert list(ann.stored()) == ["b/0", "b/1"]


class Swelling:
    """Has a larger pickle after each load."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = data + noise(3000, len(data))

    def __reduce__(self) -> tuple[type, tuple[bytes]]:
        return Swelling, (self.data,)


def test_what_a_waking_could_not_write_does_not_block_a_removal(ann: Ann) -> None:
    ann.change(texts(10, 20), swelling=Swelling())
    ann.sleep()
    with ann.in_a_full_store():
        ann.change({0: None})
    assert (len(kv.read_durable(ann.store, ANN)["turns"]), ann.format) == (9, 8)


# -- readers ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("attribute_count", [1, 35, 100])
def test_every_reader_opens_bundles(ann: Ann, attribute_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    added = {f"a{number}": number for number in range(attribute_count)}
    ann.change(texts(10), ("item",), **added)
    expected = {"turns": texts(10), "log": ["item"], **added}
    assert ann.bundles()
    assert kv.read_durable(ann.store, ANN) == expected
    [listed] = kv.list_durable(ann.store, ANN)
    assert listed.fields == tuple(sorted(expected))
    _, sizes = read_with_sizes(ann.store, ANN)  # for `raft-kv actor`
    assert (sizes.keys(), sizes["turns"] > 5000) == (expected.keys(), True)
    for share in (machine.RANGE_SHARE, 1e-9):  # with the second, the entity does not fit into one query
        monkeypatch.setattr(machine, "RANGE_SHARE", share)
        [row] = ann.chats.to_frame("turns", "a0").itertuples()
        assert (row.turns, row.a0, row.size_bytes) == (texts(10), 0, sum(map(len, ann.stored().values())))
        ann.sleep()
        assert ann.call("read") == expected


@pytest.mark.parametrize("is_bundled", [False, True])
def test_a_migration_reads_and_writes_bundles(ann: Ann, is_bundled: bool) -> None:
    def migrate(state: dict[str, Any], version: int) -> dict[str, Any]:
        return state | {"first": state["turns"].pop(0)}

    ann.give_unbundled_state(texts(10))
    if is_bundled:
        ann.call("read")
    ann.chats = kv.entities(durable_chat(version=2, migrate=migrate), "chats", replace=True)
    state = ann.call("read")
    assert (state["first"], len(state["turns"])) == (text(500), 9)
    assert (kv.read_durable(ann.store, ANN), ann.format, ann.store.get(KEYS.manifest)["version"]) == (state, 8, 2)


def packed(contents: object) -> bytes:
    return zlib.compress(msgpack.packb(contents))


DAMAGE: dict[str, Callable[[bytes], object]] = {
    "flipped": lambda data: data[:99] + bytes([data[99] ^ 1]) + data[100:],
    "cut": lambda data: data[:99],
    "without its checksum": lambda data: data[:-4],
    "extended": lambda data: data + b"x",
    "oversized": lambda _: packed({"a/large": bytes(256 * 1024)}),
    "no bytes": lambda _: "text",
    "no map": lambda _: packed([1]),
    "empty": lambda _: packed({}),
    "a value is no bytes": lambda _: packed({"t/0/0": 1}),
    "a path is stored twice": lambda _: packed({"a/log": b""}),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_bundle_raises_and_its_entity_can_be_deleted(ann: Ann, damage: str) -> None:
    ann.change(texts(10), count=1)
    ann.chats["bob"].change.remote(texts(10), count=2).result(LONG_S)
    ann.sleep()
    unreserved(ann.store).put(ann.prefix + "b/1", DAMAGE[damage](ann.stored()["b/1"]))
    for read in (partial(ann.call, "read"), partial(kv.read_durable, ann.store, ANN), ann.chats.to_frame):
        with pytest.raises(ValueUnreadable, match="bundles"):
            read()
    assert ann.chats.delete("ann")
    assert ann.chats.to_frame("count")["count"].to_dict() == {"bob": 2}
    assert ann.call("read") == {"turns": {}, "log": []}


def test_an_oversized_bundle_is_not_decompressed() -> None:
    stored = {"b/1": packed({"a/large": bytes(20 * 2**20)})}
    tracemalloc.start()
    try:
        with pytest.raises(ValueUnreadable):
            bundles.open_bundles(stored)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * 2**20


# -- faults -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", [answer_lost, request_lost])
@pytest.mark.parametrize("size", [500, 20_000], ids=["group commit", "alone"])
def test_bundles_follow_a_commit_of_unknown_outcome(ann: Ann, commits: Commits, fault: Fault, size: int) -> None:
    commits.faults.append(fault)
    ann.change(texts(5, size))
    assert not commits.faults
    ann.change({0: "new"})
    assert (kv.read_durable(ann.store, ANN)["turns"], ann.format) == (texts(5, size) | {0: "new"}, 8)


def random_value(draw: random.Random) -> Any:
    [size] = draw.choices([5, 490, 1100, 9000, 70_000], [10, 10, 5, 3, 1])
    [kind] = draw.choices(["removal", "text", "noise", "zeros"], [3, 4, 2, 1])
    if kind == "text":
        return text(size, draw.random())
    if kind == "noise":
        return noise(size, draw.random())
    return bytes(size) if kind == "zeros" else None


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2))])
def test_random_changes_and_faults_leave_the_state_of_a_plain_dict(
    ann: Ann, commits: Commits, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 12)
    monkeypatch.setattr(staging, "BATCH_BYTES", 20_000)
    ann.give_unbundled_state(texts(40))
    model: dict[str, Any] = {"turns": texts(40), "log": []}
    saved = copy.deepcopy(model)
    rejections = 0

    def change() -> None:
        turns = {draw.randrange(100): random_value(draw) for _ in range(draw.choice([0, 1, 3, 40]))}
        attributes = {f"a{draw.randrange(50)}": random_value(draw) for _ in range(draw.choice([0, 1, 15]))}
        items = tuple(random_value(draw) for _ in range(draw.randrange(2)))
        ann.change(turns, items, **attributes)
        edit(model["turns"], turns)
        edit(model, attributes)
        model["log"] += items

    events = ["change", "full", "unknown"] * 15 + ["sleep", "sleep", "save", "restore"] * 3
    draw.shuffle(events)
    for event in events:
        if event == "sleep":
            ann.sleep()
        elif event == "save":
            kv.admin.copy_durable(ann.store, ANN, "actor")
            saved = copy.deepcopy(model)
        elif event == "restore":
            kv.admin.copy_durable(ann.store, "actor", ANN)
            model = copy.deepcopy(saved)
        elif event == "full":
            with ann.in_a_full_store():
                try:
                    change()
                except kv.StoreFull:
                    rejections += 1
        elif event == "unknown":
            assert ann.call("read") == model  # after a copy, nothing could settle the old object's commit
            commits.faults.extend(draw.choices([answer_lost, request_lost], k=3))
            change()
            commits.faults.clear()
        else:
            change()
        assert kv.read_durable(ann.store, ANN) == model
        assert kv.list_durable(ann.store, ANN)[0].fields == tuple(sorted(model))
        assert ann.format == (8 if ann.bundles() else 7)
    assert (ann.call("read"), ann.format) == (model, 8)
    assert 0 < rejections < events.count("full")
    assert any(key.endswith("staged/marker") for key in commits.written)
