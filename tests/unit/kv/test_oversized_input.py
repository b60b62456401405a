"""Oversized input raises `SizeLimitExceeded` before it is encoded, from every call that takes values or keys.

Each input takes little memory, or is made on demand, but would take hundreds of megabytes as a command.
"""

from __future__ import annotations

import array
import asyncio
import copyreg
import enum
import itertools
import tracemalloc
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import raft_actors
from raft_actors import kv
from raft_actors.config import MIB
from raft_actors.kv.errors import SizeLimitExceeded
from raft_actors.kv.protocol.encoded import ValueKind
from raft_actors.kv.protocol.values import decode, encode
from tests.support import error_cases

MB = b"x" * 10**6
TEXT = MB.decode()
KEYS = [f"k{number}" for number in range(300)]


@contextmanager
def rejected_within(size_bytes: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        with pytest.raises(SizeLimitExceeded) as rejection:
            yield
        assert tracemalloc.get_traced_memory()[1] < size_bytes
    finally:
        tracemalloc.stop()
    assert (rejection.value.outcome, rejection.value.retryable) == ("not_done", False)


VALUES: dict[str, Callable[[], Any]] = {
    "bytes": lambda: bytes(20 * MIB),
    "a str": lambda: "é" * 20 * MIB,
    "a list of bytes": lambda: [MB] * 300,
    "a list of strs": lambda: [TEXT] * 300,
    "a long list": lambda: [None] * 2 * MIB,
    "texts after a float": lambda: [0.5, *[TEXT] * 300],
    "texts after an int": lambda: (1, *[MB] * 300),
    "short lists": lambda: [[[TEXT] * 7] * 7] * 7,
    "the values of a dict": lambda: dict.fromkeys(KEYS, MB),
    "the keys of dicts": lambda: [{TEXT: 1}] * 300,
    "NumPy's texts": lambda: [np.str_(TEXT), {np.str_(TEXT): 1}, np.bytes_(MB)] * 100,
    "an array": lambda: np.zeros(20 * MIB),
    "an array in a dict": lambda: {"weights": np.zeros(20 * MIB)},
    "a view in an object": lambda: SimpleNamespace(weights=np.zeros(20 * MIB)[::2]),
    "an array of texts": lambda: np.broadcast_to(np.str_("text"), 20 * MIB),
    "an array of objects": lambda: np.broadcast_to(np.array(None), 20 * MIB),
    "a subclass of an array": lambda: np.zeros(20 * MIB).view(np.memmap),
    "a masked array": lambda: np.ma.array(np.zeros(20 * MIB)),
    "Python's array": lambda: array.array("b", bytes(20 * MIB)),
    "a memoryview": lambda: memoryview(bytes(20 * MIB)),
    "a bytearray": lambda: bytearray(20 * MIB),
    "many small arrays": lambda: list(np.zeros((300, 100_000))),
}


@pytest.mark.parametrize("name", VALUES)
def test_a_value(name: str) -> None:
    encode({1}, value_bytes_max=MIB)  # imports what pickles need
    value = VALUES[name]()
    with rejected_within(4 * MIB):
        encode(value, value_bytes_max=MIB)


class Colour(enum.StrEnum):
    RED = "red"


class TestWhatFitsIsStillStored:
    @pytest.mark.parametrize("odd", [{1}, Colour.RED, {Colour.RED: 1}], ids=repr)
    def test_a_pickle_holds_a_repeated_text_once(self, odd: Any) -> None:
        value = [*[TEXT] * 300, odd]
        assert decode(encode(value, value_bytes_max=MIB)) == value

    @pytest.mark.parametrize("value", [["\ud800"] * 20 + [Colour.RED], {"a": 1, Colour.RED: 2}], ids=["element", "key"])
    def test_a_subclass_of_str_keeps_its_class(self, value: Any) -> None:
        assert list(decode(encode(value, value_bytes_max=MIB)))[-1] is Colour.RED

    @pytest.mark.parametrize("value", [["é"] * 100, [-(2**63)] * 3, [np.str_("a")] * 20, {"é" * 9: "😀"}], ids=len)
    def test_a_native_value_at_the_limit(self, value: Any) -> None:
        encoded = encode(value, value_bytes_max=MIB)
        assert encoded.kind is not ValueKind.OPAQUE
        assert encode(value, value_bytes_max=encoded.size_bytes) == encoded

    def test_an_array_whose_own_reduction_is_small(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setitem(copyreg.dispatch_table, np.ndarray, lambda zeros: (np.zeros, (zeros.shape,)))
        assert decode(encode(np.zeros(MIB), value_bytes_max=MIB)).shape == (MIB,)

    def test_repeated_keys_count_once(self, store: kv.Client) -> None:
        store.put("a", 1)
        assert store.get_many("a" for _ in range(20_000)) == {"a": 1}

    def test_a_transaction_counts_only_the_values_that_it_still_holds(self, store: kv.Client) -> None:
        jobs = store.queue("jobs")
        with store.transaction() as t:
            for key in KEYS[:10]:
                t.put("again", MB)
                t.put(key, MB)
                t.delete(key)
                t.enqueue(jobs, MB, key=key)
                t.dequeue(jobs, key=key)
        assert (list(store.scan()), jobs.qsize()) == (["again"], 0)


def fresh_values() -> Iterator[bytes]:
    return (bytes(10**6) for _ in KEYS)


def long_keys() -> Iterator[str]:
    return (f"{number:060000}" for number in range(5000))


def in_transaction(store: kv.Client, write: Callable[[kv.Transaction, str], None], keys: Iterable[str] = KEYS) -> None:
    with store.transaction() as t:
        for key in keys:
            write(t, key)


CALLS: dict[str, Callable[[kv.Client], object]] = {
    "put": lambda store: store.put("k", [MB] * 300),
    "append": lambda store: store.append("k", [MB] * 300),
    "put_many": lambda store: store.put_many(dict.fromkeys(KEYS, MB)),
    "submit_put_many": lambda store: store.submit_put_many(dict.fromkeys(KEYS, MB)).result(),
    "aio.put_many": lambda store: asyncio.run(store.aio.put_many(dict.fromkeys(KEYS, MB))),
    "then": lambda store: store.commit(then=dict.fromkeys(KEYS, MB)),
    "otherwise": lambda store: store.commit(otherwise=dict.fromkeys(KEYS, MB)),
    "compared values": lambda store: store.commit(compare=(kv.value_of("k") == each for each in fresh_values())),
    "compared keys": lambda store: store.commit(compare=(kv.version_of(key) == 0 for key in long_keys())),
    "endless conditions": lambda store: store.commit(compare=itertools.repeat(kv.version_of("k") == 0)),
    "long keys": lambda store: store.get_many(long_keys()),
    "too many keys": lambda store: store.get_many(map(str, range(10**6))),
    "a queue's item": lambda store: store.queue("jobs").put([MB] * 300),
    "a queue's batch": lambda store: store.queue("jobs").put_nowait_batch(fresh_values()),
    "endless items": lambda store: store.queue("jobs").put_nowait_batch(itertools.count()),
    "a transaction's puts": lambda store: in_transaction(store, lambda t, key: t.put(key, MB)),
    "a transaction's items": lambda store: in_transaction(store, lambda t, _: t.enqueue(store.queue("jobs"), MB)),
    "a transaction's deletes": lambda store: in_transaction(store, lambda t, key: t.delete(key), long_keys()),
    "a transaction's reads": lambda store: store.transact(lambda t: t.get_many(long_keys())),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call(store: kv.Client, name: str) -> None:
    with rejected_within(16 * MIB):
        CALLS[name](store)
    assert (store.scan(), store.queue("jobs").qsize()) == ({}, 0)


def test_an_iterator_that_repeats_its_keys_for_ever(store: kv.Client) -> None:
    keys = itertools.islice(itertools.cycle("ab"), 3 * 10**6)  # an end, so that a failing test ends too
    with pytest.raises(SizeLimitExceeded):
        store.get_many(keys)
    assert next(keys)


def test_a_huge_key(store: kv.Client) -> None:
    key = "k" * 20 * MIB
    calls: list[Callable[[], object]] = [
        lambda: store.get(key),
        lambda: store.get_many([key]),
        lambda: store.put_many({key: 1}),
        lambda: store.commit(compare=[kv.version_of(key) == 0]),
    ]
    for call in calls:
        with rejected_within(MIB):
            call()
        with error_cases.KEY_TOO_LARGE.raises() as rejection:
            call()
        assert isinstance(rejection.value, kv.InvalidArgument)


class Stateless:
    def apply(self, index: int, command: bytes) -> bytes:
        return b"done"

    def query(self, request: bytes) -> bytes:
        return b"found"

    def snapshot(self) -> Iterator[bytes]:
        return iter(())

    def restore(self, chunks: object) -> None:
        pass


def test_a_state_machine_of_the_user() -> None:
    huge: Any = np.zeros(20 * MIB)
    with raft_actors.simulate(state_machine=Stateless) as sim:
        group = sim.connect()
        for call, data in itertools.product((group.submit, group.query), (huge, bytes(65 * MIB))):
            with rejected_within(MIB):
                call(data)
        with pytest.raises(raft_actors.SizeLimitExceeded) as rejection:  # only a server knows this limit
            group.submit(bytes(10 * MIB))
        assert group.submit(bytes(rejection.value.bytes_max - 1024)) == b"done"
