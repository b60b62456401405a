"""The basic commands of `KVMachine`, the store's state machine: put, append, delete, get, scan, and versions.

`Store` applies commands directly to one `KVMachine`, without Raft or a client.
"""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import COMMAND_MALFORMED, KEY_INVALID, TypeMismatch, VersionMismatch
from raft_actors.kv.protocol.commands import SCAN_LIMIT_MAX, encode_delete, encode_get
from raft_actors.kv.protocol.encoded import Encoded, Versioned, pack, pack_many
from raft_actors.kv.protocol.results import encode_rejection
from raft_actors.kv.server.keyspace import KEY_OVERHEAD_BYTES
from tests.support import error_cases
from tests.support.kv.store import GONE, Store

SMALL = Limits(key_bytes_max=8, value_bytes_max=20, batch_bytes_max=400)
ANY_VERSION = b"\xff" * 8
NO_LEASE = b"\0" * 8
"""The encoding of "no lease" in a command."""


@pytest.fixture
def store() -> Store:
    return Store(SMALL)


class TestVersionsAreNumbersOfWrites:
    def test_versions_rise_by_one_across_all_keys(self, store: Store) -> None:
        assert [store.put("a", 1), store.put("b", 1), store.append("c", "x"), store.put("a", 2)] == [1, 2, 3, 4]
        assert store.get_versioned("a", "b", "x") == [Versioned(2, 4), Versioned(1, 2), None]

    def test_each_key_of_a_batch_is_a_write(self, store: Store) -> None:
        assert store.put_many({"b": 1, "a": 2}) == {"b": 1, "a": 2}
        assert store.put("c", 3) == 3

    def test_only_a_delete_of_an_existing_key_counts_as_a_write(self, store: Store) -> None:
        store.put("a", 1)
        assert store.delete("a") is True
        assert store.delete("a") is False
        assert store.machine.write_count == 2

    def test_a_key_created_again_has_a_new_version(self, store: Store) -> None:
        first = store.put("a", 1)
        store.delete("a")
        assert store.put("a", 1) > first

    def test_an_empty_batch_writes_nothing(self, store: Store) -> None:
        assert store.put_many({}) == {}
        assert store.machine.write_count == 0

    def test_an_append_of_nothing_is_a_write(self, store: Store) -> None:
        store.put("a", "x")
        assert store.append("a", "") == 2
        assert store.get_versioned("a") == [Versioned("x", 2)]


class TestSize:
    def test_size_bytes_tracks_all_keys_and_values(self, store: Store) -> None:
        def size() -> int:
            return store.machine.size_bytes

        store.put("ab", "four")
        assert size() == 6 + KEY_OVERHEAD_BYTES
        store.put("ab", "x")
        store.append("ab", "yz")
        store.append("c", "d")
        assert size() == 7 + 2 * KEY_OVERHEAD_BYTES
        store.put_many({"c": "", "d": "12"})
        with pytest.raises(VersionMismatch):
            store.put("c", "much", if_version=9)
        assert size() == 9 + 3 * KEY_OVERHEAD_BYTES
        copy = Store(SMALL)
        copy.machine.restore(map(memoryview, store.machine.snapshot()))
        assert copy.machine.size_bytes == size()
        for key in ("ab", "c", "d", "d"):
            store.delete(key)
        assert size() == 0


class TestIfVersion:
    def test_zero_creates_and_never_overwrites(self, store: Store) -> None:
        version = store.put("a", 1, if_version=0)
        with pytest.raises(VersionMismatch) as caught:
            store.put("a", 2, if_version=0)
        assert (caught.value.current, caught.value.expected) == (version, 0)
        assert store.get("a") == 1

    def test_a_put_needs_the_current_version(self, store: Store) -> None:
        store.put("a", 1)
        assert store.put("a", 2, if_version=1) == 2
        with pytest.raises(VersionMismatch, match="version 2, not 1"):
            store.put("a", 3, if_version=1)
        assert store.get("a") == 2

    def test_a_missing_key_has_version_zero(self, store: Store) -> None:
        with pytest.raises(VersionMismatch) as caught:
            store.put("a", 1, if_version=3)
        assert caught.value.current == 0

    def test_a_delete_can_be_conditional(self, store: Store) -> None:
        store.put("a", 1)
        with pytest.raises(VersionMismatch):
            store.delete("a", if_version=7)
        with pytest.raises(VersionMismatch):
            store.delete("missing", if_version=7)
        assert store.delete("missing", if_version=0) is False
        assert store.delete("a", if_version=1) is True


class TestAppend:
    @pytest.mark.parametrize(("one", "other"), [("a", "é"), (b"a", b"b"), ([1, (2,)], ["x"])])
    def test_append_creates_and_then_extends(self, store: Store, one: Any, other: Any) -> None:
        assert store.append("k", one) == 1
        assert store.append("k", other) == 2
        assert store.get_versioned("k") == [Versioned(one + other, 2)]

    @pytest.mark.parametrize(
        ("stored", "given", "names"),
        [
            ("a", b"a", ("str", "bytes")),
            ("a", ["a"], ("str", "list")),
            ([1], (1,), ("list", "a value of another type")),
            (1, 1, ("a value of another type", "a value of another type")),
            ([2**64], [1], ("a pickled value", "list")),
            (None, 1, ("missing", "a value of another type")),
        ],
    )
    def test_other_types_do_not_mix(self, stored: Any, given: Any, names: tuple[str, str]) -> None:
        store = Store()
        if stored is not None:
            store.put("k", stored)
        before = store.snapshot()
        with pytest.raises(TypeMismatch) as caught:
            store.append("k", given)
        assert (caught.value.stored, caught.value.given) == names
        assert store.snapshot() == before

    def test_the_whole_value_counts_against_the_limit(self, store: Store) -> None:
        store.append("k", "x" * 15)
        store.append("k", "x" * 5)
        with error_cases.VALUE_TOO_LARGE.raises() as caught:
            store.append("k", "x")
        assert (caught.value.size_bytes, caught.value.size_bytes_max) == (21, 20)
        assert store.get("k") == "x" * 20

    def test_an_append_to_a_large_value_allocates_no_more_than_to_an_empty_one(self) -> None:
        """From the command's bytes to the result's: nothing on the way copies the value."""
        store = Store()
        store.put("large", b"." * 1_000_000)
        store.put("empty", b"")
        empty = peak_bytes(lambda: store.append("empty", b"0123456789"))
        large = peak_bytes(lambda: store.append("large", b"0123456789"))
        assert large <= empty + 100
        assert store.get("large") == b"." * 1_000_000 + b"0123456789" * 2


def peak_bytes(action: Callable[[], object]) -> int:
    action()
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


class TestRejectionsChangeNothing:
    @pytest.mark.parametrize(
        ("call", "rejection"),
        [
            (lambda s: s.put("123456789", 1), error_cases.KEY_TOO_LARGE),
            (lambda s: s.append("123456789", "x"), error_cases.KEY_TOO_LARGE),
            (lambda s: s.delete("123456789"), error_cases.KEY_TOO_LARGE),
            (lambda s: s.get("123456789"), error_cases.KEY_TOO_LARGE),
            (lambda s: s.put("a", "x" * 21), error_cases.VALUE_TOO_LARGE),
            (lambda s: s.append("new", "x" * 21), error_cases.VALUE_TOO_LARGE),
            (lambda s: s.put_many({"new": 1, "b": "x" * 21}), error_cases.VALUE_TOO_LARGE),
            (lambda s: s.put_many({"new": 1, "123456789": 1}), error_cases.KEY_TOO_LARGE),
            (lambda s: s.put_many({str(n): "x" * 20 for n in range(20)}), error_cases.BATCH_TOO_LARGE),
            (lambda s: s.commit([], {"new": 1, "b": "x" * 21}, {}), error_cases.VALUE_TOO_LARGE),
            (lambda s: s.commit([], {"new": 1, "123456789": GONE}, {}), error_cases.KEY_TOO_LARGE),
            (lambda s: s.commit([], {"new": 1}, {"b": "x" * 21}), error_cases.VALUE_TOO_LARGE),
            (lambda s: s.commit([], {str(n): "x" * 20 for n in range(20)}, {}), error_cases.BATCH_TOO_LARGE),
            (lambda s: s.put("a", 2, if_version=9), VersionMismatch),
        ],
    )
    def test_a_rejected_command_leaves_the_state_unchanged(
        self, store: Store, call: Callable[[Store], object], rejection: error_cases.Expected
    ) -> None:
        store.put("a", 1)
        before = store.snapshot()
        with error_cases.raises(rejection):
            call(store)
        assert store.snapshot() == before

    def test_the_machine_validates_keys_itself(self, store: Store) -> None:
        value = b"\x00\xc0"
        for key in (b"", b"\xff"):
            size = len(key).to_bytes(4, "little")
            for command in (
                b"\1" + ANY_VERSION + NO_LEASE + size + key + value,
                b"\2" + NO_LEASE + size + key + b"\1",
                b"\3" + ANY_VERSION + key,
            ):
                assert store.apply(command) == encode_rejection(KEY_INVALID.of())
            for query in (b"\x10" + key, b"\x12" + pack_many([key])):
                assert store.machine.query(query) == encode_rejection(KEY_INVALID.of())
        with error_cases.KEY_INVALID.raises():
            store.put("", 1)

    @pytest.mark.parametrize(
        "junk",
        [
            b"",
            b"\0",
            b"\x63a",
            b"\1",
            b"\1" + ANY_VERSION + b"\1\0\0",  # its head is cut off
            b"\1" + ANY_VERSION + b"\1\0\0\0a",  # no value
            b"\1" + ANY_VERSION + b"\1\0\0\0a\x09",  # a value of no kind
            b"\1" + ANY_VERSION + b"\xff\xff\xff\xffa\0\xc0",  # a key length beyond the end of the command
            b"\2\1\0\0",
            b"\2\1\0\0\0a",
            b"\2\1\0\0\0a\x09",
            b"\3" + ANY_VERSION[1:],
            b"\4" + pack_many([b"a"]),
            b"\4" + pack_many([1, 2]),
            b"\4" + pack_many([b"a", b""]),
            b"\4" + pack_many([b"a", b"\x09"]),
            b"\4" + pack_many([b"a", b"\0\xc0"])[:-1],
            b"\4\xdd\xff\xff\xff\xff",
            b"\4" + b"\xdd\x00\x00\x00\x08" * 5000,
            b"\5" + bytes(15),
            b"\5" + bytes(17),
            b"\6",
            b"\6" + pack_many([0]),
            b"\6" + pack_many([True, 0]),
            b"\6" + pack_many([0, 1]),
            b"\6" + pack_many([0, -1]),
            b"\6" + pack_many([1, 0]),
            b"\6" + pack_many([0, 1, b"a"]),
            b"\6" + pack_many([0, 2, b"a", None, b"a", None]),  # one key twice
            b"\6" + pack_many([0, 1, b"a", b"\x09"]),
            b"\6" + pack_many([0, 1, 1, None]),
            b"\6" + pack_many([1, 0, 9, b"a", 1]),
            b"\6" + pack_many([1, 0, 0, b"a", -1]),
            b"\6" + pack_many([1, 0, 0, b"a", b"\0\xc0"]),
            b"\6" + pack_many([1, 0, 6, b"a", 1]),
            b"\6" + pack_many([1, 0, 6, b"a", b"\x09"]),
            b"\6" + pack_many([1, 0, 8, b"a", b""]),
            b"\6" + pack_many([1, 0, 8, b"a", pack(None, None, 1)]),
            b"\6" + pack_many([1, 0, 8, b"a", pack(None, None, SCAN_LIMIT_MAX + 1, 1)]),
            b"\x11" + pack(b"", None, 0),
            b"\x11" + pack(b"", None, True, None),
            b"\x11" + pack("", None, 1),
            b"\x12" + pack_many([1]),
            b"\x12\xc4\x09a",
        ],
    )
    def test_bytes_that_are_no_command_are_rejected_as_a_result(self, store: Store, junk: bytes) -> None:
        before = store.snapshot()
        rejected = encode_rejection(COMMAND_MALFORMED.of())
        assert store.apply(junk) == rejected
        assert store.machine.query(junk) == rejected
        assert store.snapshot() == before

    def test_a_query_is_no_command_and_a_command_no_query(self, store: Store) -> None:
        rejected = encode_rejection(COMMAND_MALFORMED.of())
        assert store.apply(encode_get("a", limits=SMALL)) == rejected
        assert store.machine.query(encode_delete("a", limits=SMALL)) == rejected


class TestScan:
    def test_keys_come_in_the_order_of_their_utf8(self, store: Store) -> None:
        names = ["\uffff", "b", "\U0001f600", "a", "é", "aa"]
        for name in names:
            store.put(name, name)
        expected = sorted(names, key=str.encode)
        assert expected != sorted(names, key=lambda name: name.encode("utf-16-be"))
        assert list(store.scan()) == expected

    def test_a_prefix_and_a_start_narrow_it(self, store: Store) -> None:
        store.put_many({"a": 0, "b": 1, "ba": 2, "bb": 3, "c": 4})
        assert store.scan("b") == {"b": 1, "ba": 2, "bb": 3}
        assert store.scan("b", start_after="ba") == {"bb": 3}
        assert store.scan("b", start_after="a") == {"b": 1, "ba": 2, "bb": 3}
        assert store.scan("b", start_after="c") == {}
        assert store.scan("bx") == {}
        assert store.scan(start_after="aa") == {"b": 1, "ba": 2, "bb": 3, "c": 4}

    def test_a_page_says_whether_more_follow(self, store: Store) -> None:
        store.put_many({"a": 0, "ba": 1, "bb": 2, "c": 3})
        assert list(store.page("b", limit=1).items) == ["ba"]
        assert store.page("b", limit=1).more
        assert not store.page("b", limit=2).more
        assert store.page(limit=3).more

    def test_a_page_is_bounded_in_bytes_and_never_empty_while_more_follow(self) -> None:
        store = Store(Limits(key_bytes_max=8, value_bytes_max=120, batch_bytes_max=192))
        for name in "abc":
            store.put(name, "x" * 100)
        seen: list[str] = []
        more = True
        while more:
            page = store.page(start_after=seen[-1] if seen else None)
            assert len(page.items) == 1
            seen += page.items
            more = page.more
        assert seen == ["a", "b", "c"]

    def test_values_come_with_their_versions(self, store: Store) -> None:
        store.put_many({"a": "x", "b": [1]})
        store.append("a", "y")
        assert store.page().items == {
            "a": Versioned(Encoded(b"\x01xy"), 3),
            "b": Versioned(Encoded(b"\x03\x01"), 2),
        }


class TestGet:
    def test_several_keys_in_the_order_asked_also_twice(self, store: Store) -> None:
        store.put_many({"a": 1, "b": None})
        a, b = Versioned(1, 1), Versioned(None, 2)
        assert store.get_versioned("b", "x", "a", "b") == [b, None, a, b]
        assert store.get_versioned() == []

    def test_an_answer_beyond_the_batch_limit_is_rejected_but_one_key_always_fits(self) -> None:
        store = Store(Limits(key_bytes_max=8, value_bytes_max=120, batch_bytes_max=192))
        store.put_many({"a": "x" * 120})
        store.put_many({"b": "x" * 120})
        assert store.get("a") == "x" * 120
        with error_cases.BATCH_TOO_LARGE.raises():
            store.get_versioned("a", "b")

    def test_reading_an_appended_value_changes_nothing_a_snapshot_shows(self, store: Store) -> None:
        store.put("a", "xyzxyz")
        store.append("a", "1")
        before = store.snapshot()
        assert store.get("a") == store.get("a") == "xyzxyz1"
        assert store.snapshot() == before
