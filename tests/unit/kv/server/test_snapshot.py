"""`KVMachine.snapshot` and `restore`: equal states give equal bytes, and a damaged snapshot changes nothing.

`Store` applies commands directly to one `KVMachine`, without Raft or a client.
"""

from __future__ import annotations

import gc
import hashlib
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import msgpack
import pytest

from raft_actors.errors import IncompatibleVersion, StorageError
from raft_actors.kv.config import MACHINE_VERSION, Limits, encode_settings
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.encoded import pack_many, unpack_many
from raft_actors.kv.protocol.leases import encode_enter, encode_for_lease
from raft_actors.kv.protocol.results import WaitPosition, decode_position
from raft_actors.kv.server.key_records import HEAD, LONG_BYTES
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.server.snapshot import FORMAT_WITHOUT_CLOCK, FRAGMENT_BYTES_MAX
from tests.support import error_cases
from tests.support.kv.store import Store
from tests.support.kv.waiters import entry

ROOT = Path(__file__).resolve().parents[4]


def filled(limits: Limits | None = None) -> Store:
    store = Store(limits)
    store.put_many({"b": 1, "a": "x", "é": [1]})
    store.append("a", "yz")
    store.delete("b")
    return store


def restored(chunks: Iterable[bytes]) -> KVMachine:
    machine = KVMachine(Limits())
    machine.restore(map(memoryview, chunks))
    return machine


class TestRoundTrip:
    def test_counter_limits_and_values_come_back(self) -> None:
        limits = Limits(key_bytes_max=9, value_bytes_max=99, batch_bytes_max=999)
        store = filled(limits)
        machine = restored(store.snapshot())
        assert list(machine.snapshot()) == store.snapshot()
        assert (machine.limits, machine.write_count, len(machine)) == (limits, 5, 2)
        after = Store()
        after.machine = machine
        assert after.put("c", 1) == 6
        assert after.scan() == {"a": "xyz", "c": 1, "é": [1]}

    def test_a_barrier_continues_before_and_after_it_opens(self) -> None:
        def enter() -> WaitPosition:
            command = encode_enter(entry("x", 10_000, b"me", parties=2), limits=Limits())
            return decode_position(store.apply(command))

        store = Store()
        first = enter()
        store.machine = restored(store.snapshot())
        second = enter()
        store.machine = restored(store.snapshot())
        store.end(second.lease_id)  # the party that already knows of the opening leaves first
        told = decode_position(store.machine.query(encode_for_lease(Opcode.STANDING, first.lease_id)))
        assert (told.before_count, second.before_count, told.cohort) == (0, 1, second.cohort)
        assert enter().cohort == 0

    def test_golden_bytes(self) -> None:
        limits = Limits(key_bytes_max=1, value_bytes_max=2, batch_bytes_max=99)
        store = Store(limits)
        store.put("k", "v")
        header = pack_many([FORMAT_WITHOUT_CLOCK, encode_settings(limits), 1, 0, 0, 0, 0, 1])
        assert b"".join(store.snapshot()) == header + b"\xc4\x01k\xc4\x1a\x01" + bytes(23) + b"\x01v"

    def test_golden_fields_of_leases_in_wait_queues(self) -> None:
        store = Store()
        for wanted in (entry("l"), entry("s", permits=1), entry("b", parties=3), entry("p", parties=2)):
            for _ in range(2):
                store.apply(encode_enter(wanted, limits=Limits()))
        store.apply(encode_for_lease(Opcode.STANDING, 7))  # the first party of "p" confirms, so both pass
        fields = unpack_many(b"".join(store.snapshot()))[8:]
        assert [tuple(fields[at + 4 : at + 8]) for at in range(0, len(fields), 8)] == [
            *((b"l", 0, 3, 0), (b"l", 0, 2, 0)),
            *((b"s", 1, 1, 0), (b"s", 1, 0, 0)),
            *((b"\xffb", 3, 0, 0), (b"\xffb", 3, 1, 0)),
            *((b"", 2, 0, 8), (b"", 2, 1, 8)),
        ]

    def test_put_and_append_give_the_same_snapshot_for_the_same_value(self) -> None:
        one, other = Store(), Store()
        one.put("a", "xyz")
        one.put("a", "xyz")
        other.put("a", "xy")
        other.append("a", "z")
        assert one.snapshot() == other.snapshot()

    @pytest.mark.parametrize("size", [229, 230, 231, LONG_BYTES - 2, LONG_BYTES - 1, 65_510, 65_511, 300_000])
    def test_a_value_of_any_length_has_one_form(self, size: int) -> None:
        """Whether it was put, grown or restored, and whatever shares its block."""
        put, grown = Store(), Store()
        put.put_many({"a": b"", "z": 1})
        put.put("a", bytes(size))
        grown.put_many({"a": bytes(size - 1), "z": 1})
        grown.append("a", b"\0")
        whole = b"".join(put.snapshot())
        assert b"".join(grown.snapshot()) == b"".join(restored([whole]).snapshot()) == whole
        assert pack_many(unpack_many(whole)) == whole
        assert restored([whole]).size_bytes == put.machine.size_bytes

    def test_a_long_value_is_not_copied_and_a_short_one_is_not_tracked_by_gc(self) -> None:
        store = Store()
        store.put_many({"long": bytes(100_000), "short": 1})
        for machine in (store.machine, restored(store.snapshot())):
            records = machine._keys.records
            assert any(fragment is records[b"long"].parts[0] for fragment in machine.snapshot())
            assert not gc.is_tracked(records[b"short"])

    def test_small_keys_are_packed_by_block_and_long_keys_in_short_fragments(self) -> None:
        store = Store()
        store.put_many({f"{number:04}": number for number in range(2_000)})
        assert len(store.snapshot()) <= 5
        store.put_many({f"{number:060000}": number for number in range(20)})
        assert max(map(len, store.snapshot())) <= FRAGMENT_BYTES_MAX

    def test_a_restored_machine_knows_the_log_time_before_its_next_entry(self) -> None:
        store = Store()
        store.pass_time(50_000)
        store.apply(encode_enter(entry("x", 10_000, b"me"), limits=Limits()))
        store.pass_time(54_000)
        contenders = bytes((Opcode.CONTENDERS,))
        assert restored(store.snapshot()).query(contenders) == store.machine.query(contenders)

    def test_a_snapshot_may_be_split_anywhere(self) -> None:
        store = filled()
        whole = b"".join(store.snapshot())
        for size in (1, 7, len(whole) - 1, len(whole)):
            cut = [whole[at : at + size] for at in range(0, len(whole), size)]
            assert b"".join(restored(cut).snapshot()) == whole

    def test_later_writes_do_not_change_a_running_snapshot(self) -> None:
        store = filled()
        before = store.snapshot()
        chunks = store.machine.snapshot()
        store.append("a", "more")
        store.delete("é")
        store.put("0", 1)
        assert b"".join(chunks) == b"".join(before)


def record(version: int, lease_id: int, value: bytes, expires_ms: int = 0) -> bytes:
    return HEAD.pack(version, lease_id, expires_ms) + value


GOOD = [
    *(FORMAT_WITHOUT_CLOCK, encode_settings(Limits()), 3, 7, 0, 1, 1, 2),
    *(1, 5_000, 9, b"me", b"line", 1, 0, 0),
    *(b"limiter", msgpack.packb((msgpack.packb({"per_s": 2}), 7, 9))),
    *(b"a", record(2, 1, b"\x00\xc0")),
    *(b"b", record(3, 0, b"\x01x", expires_ms=9)),
]


INTERNAL_NONSENSE = (b"\xffqueue", b"\xff" + bytes(10), b"\xfesettings")


def with_field(at: int, field: object) -> bytes:
    return b"".join(msgpack.packb(field if number == at else good) for number, good in enumerate(GOOD))


class TestDamageChangesNothing:
    def test_the_undamaged_snapshot_is_accepted(self) -> None:
        assert len(restored([with_field(0, GOOD[0])])) == 2

    @pytest.mark.parametrize(
        "snapshot",
        [
            b"",
            b"\xc1",
            with_field(0, "something else"),
            with_field(0, None),
            with_field(1, b""),
            with_field(1, "settings"),
            with_field(2, "2"),
            with_field(2, 2),
            with_field(3, -1),
            with_field(4, -1),
            with_field(5, 0),
            with_field(5, 100_001),
            with_field(7, 4),
            with_field(8, 0),
            with_field(8, 4),
            with_field(9, -1),
            with_field(10, -1),
            with_field(11, "me"),
            with_field(12, b""),
            with_field(13, -1),
            with_field(14, -1),
            with_field(15, 4),
            with_field(15, 2),
            with_field(16, "x"),
            with_field(17, None),
            with_field(18, "a"),
            with_field(18, b"b"),
            with_field(19, record(0, 1, b"\x01")),
            with_field(19, record(4, 1, b"\x01")),
            with_field(19, record(2, 2, b"\x01")),
            with_field(19, record(2, 1, b"")),
            with_field(19, record(2, 1, b"\x09")),
            with_field(19, b"short"),
            with_field(19, None),
            with_field(20, b"0"),
            with_field(20, b"\xf8expires"),
            *(with_field(20, key)[:-28] + msgpack.packb(record(3, 0, b"\x01x")) for key in INTERNAL_NONSENSE),
            with_field(21, [1]),
            with_field(0, GOOD[0]) + b"\x01",
        ],
    )
    def test_each_invalid_field_is_rejected(self, snapshot: bytes) -> None:
        store = filled()
        before = store.snapshot()
        with pytest.raises(StorageError, match="restore another one"):
            store.machine.restore(iter([memoryview(snapshot)]))
        assert store.snapshot() == before

    def test_every_truncation_is_rejected(self) -> None:
        whole = with_field(0, GOOD[0])
        for size in range(len(whole)):
            with error_cases.SNAPSHOT_MALFORMED.raises():
                restored([whole[:size]])

    @pytest.mark.parametrize(
        "newer",
        [
            with_field(0, "raft-actors kv 6"),
            with_field(1, msgpack.packb({"machine_version": MACHINE_VERSION + 1})),
        ],
    )
    def test_a_newer_snapshot_is_rejected_by_name(self, newer: bytes) -> None:
        with pytest.raises(IncompatibleVersion):
            restored([newer])


HISTORY = """
import hashlib, random, sys
from tests.support.kv.store import Store
from raft_actors.kv.errors import OperationError
dice, store, results = random.Random(7), Store(), hashlib.blake2b()
apply = store.apply
def hashed(command):
    result = apply(command)
    results.update(result)
    return result
store.apply = hashed
for number in range(300):
    key = f"k{dice.randrange(40)}"
    try:
        match dice.randrange(4):
            case 0: store.put(key, {"n": number, "s": "x"}, if_version=dice.choice([None, 0, number // 2]))
            case 1: store.append(key, dice.choice(["x", b"y", [number]]))
            case 2: store.delete(key)
            case 3: store.put_many({f"{key}{n}": (n,) for n in range(3)})
    except OperationError:
        pass
state = hashlib.blake2b(b"".join(store.snapshot()))
state.update(repr(list(store.scan())).encode())
print(results.hexdigest(), state.hexdigest())
"""


@pytest.mark.long
def test_members_with_different_hash_seeds_stay_equal() -> None:
    """Order of sets and dicts of bytes differs between processes; results and state must not."""
    outputs = {
        subprocess.run(
            [sys.executable, "-c", HISTORY],
            env={**os.environ, "PYTHONHASHSEED": seed},
            cwd=ROOT,
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("0", "1", "4242")
    }
    [output] = outputs
    results, state = output.split()
    assert len(results) == len(state) == 2 * hashlib.blake2b().digest_size
    assert results != hashlib.blake2b().hexdigest()
