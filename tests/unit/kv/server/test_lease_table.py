"""Leases in the state machine: they expire by log time, and their keys are deleted with them.

`Store` applies commands directly to one `KVMachine`, without Raft or a client. *Log time* is the clock that leaders
stamp on log entries.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import LeaseEnded
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.leases import encode_for_lease, encode_grant
from raft_actors.kv.protocol.results import decode_version
from raft_actors.kv.server import leases as lease_table
from raft_actors.kv.server.machine import KVMachine
from tests.support import error_cases
from tests.support.kv.store import GENEROUS, GONE, Store

TTL_MS = 10_000
GRACE_MS = 300


class TestTime:
    def test_a_lease_ends_with_its_keys_3_percent_late(self) -> None:
        store = Store()
        store.pass_time(500)
        lease = store.grant(TTL_MS)
        store.put("a", 1, lease=lease)
        assert store.machine.next_due_ms == 500 + TTL_MS + GRACE_MS
        store.pass_time(500 + TTL_MS + GRACE_MS - 1)
        assert store.get("a") == 1
        store.pass_time(500 + TTL_MS + GRACE_MS)
        assert (store.get("a"), store.machine.next_due_ms) == (None, None)
        with pytest.raises(LeaseEnded):
            store.put("b", 1, lease=lease)
        assert store.get("b") is None

    def test_a_renewal_counts_from_its_own_entry(self) -> None:
        store = Store()
        kept, left = store.grant(TTL_MS), store.grant(TTL_MS)
        store.put_many({"kept": 1}, lease=kept)
        store.put_many({"left": 1}, lease=left)
        store.pass_time(TTL_MS)
        assert store.renew(kept) == []
        store.pass_time(TTL_MS + GRACE_MS)
        assert store.scan() == {"kept": 1}
        assert store.renew(left, kept) == [left]
        assert store.machine.next_due_ms == 2 * (TTL_MS + GRACE_MS)

    def test_a_lease_expires_before_the_commands_of_the_same_entry(self) -> None:
        """The renewal in this entry was sent when its holder had to take the lease for lost."""
        store = Store()
        lease = store.grant(TTL_MS)
        store.pass_time(TTL_MS + GRACE_MS)
        assert store.renew(lease) == [lease]

    def test_no_entry_ends_more_keys_than_a_lease_can_hold(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(lease_table, "LEASE_KEYS_MAX", 3)
        store = Store()
        for number in range(3):
            store.put_many({f"{number}.{each}": 1 for each in range(2)}, lease=store.grant(TTL_MS + number))
        store.pass_time(2 * TTL_MS)
        assert list(store.scan()) == ["1.0", "1.1", "2.0", "2.1"]
        assert store.machine.next_due_ms is not None
        assert store.machine.next_due_ms < 2 * TTL_MS  # so another entry follows at once
        store.pass_time(2 * TTL_MS)
        store.pass_time(2 * TTL_MS)
        assert (store.scan(), store.machine.next_due_ms) == ({}, None)


class TestKeys:
    def test_a_key_belongs_to_the_lease_of_its_last_write(self) -> None:
        """The holder of lease a hangs, and lease b takes over its key.

        The end of a must not delete it.
        """
        store = Store()
        a, b = store.grant(TTL_MS), store.grant(2 * TTL_MS)
        for key in ("taken", "freed", "appended", "committed"):
            store.put(key, "a", lease=a)
        store.put("taken", "b", lease=b)
        store.put("freed", "permanently")
        store.append("appended", "b", lease=b)
        store.commit([], {"committed": "b"}, {}, leases={"committed": b})
        store.pass_time(TTL_MS + GRACE_MS)
        assert store.scan() == {"appended": "ab", "committed": "b", "freed": "permanently", "taken": "b"}
        assert store.end(b)
        assert store.scan() == {"freed": "permanently"}

    def test_a_deleted_key_leaves_its_lease(self) -> None:
        store = Store()
        lease = store.grant()
        store.put("a", 1, lease=lease)
        store.delete("a")
        store.put("a", 2)
        assert store.end(lease)
        assert store.get("a") == 2
        assert not store.end(lease)

    def test_the_keys_of_a_commit_may_have_different_leases(self) -> None:
        store = Store()
        a, b = store.grant(), store.grant()
        store.commit([], {"a": 1, "b": 1, "none": 1}, {}, leases={"a": a, "b": b})
        store.end(a)
        assert list(store.scan()) == ["b", "none"]

    def test_a_lease_that_has_ended_rejects_the_whole_command(self) -> None:
        store = Store()
        ended, other = store.grant(), store.grant()
        store.end(ended)
        before = store.snapshot()
        for write in (
            lambda: store.append("a", "x", lease=ended),
            lambda: store.put_many({"a": 1, "b": 1}, lease=ended),
            lambda: store.commit([], {"a": 1, "b": GONE}, {}, leases={"a": ended}),
            lambda: store.commit([], {"a": 1, "b": 1}, {}, leases={"a": other, "b": ended}),
        ):
            with pytest.raises(LeaseEnded):
                write()
        assert store.snapshot() == before
        store.commit([], {"a": 1}, {"b": 1}, leases={"b": ended})  # the lease of a key that is not written is ignored

    def test_each_removed_key_counts_as_a_write(self) -> None:
        store = Store()
        lease = store.grant()
        store.put_many({"b": 1, "a": 1}, lease=lease)
        before = store.machine.write_count
        store.pass_time(2 * TTL_MS)
        assert store.machine.write_count == before + 3  # two keys, and the end of the lease itself


class TestBounds:
    def test_a_lease_that_is_too_short_or_too_long_is_rejected_by_its_limits(self) -> None:
        for ttl_ms in (0, 4_999, 86_400_001):
            with error_cases.LEASE_TTL_INVALID.raises() as caught:
                encode_grant(ttl_ms, b"", limits=Limits())
            assert (caught.value.ttl_ms_min, caught.value.ttl_ms_max) == (5_000, 86_400_000)
        with error_cases.LEASE_TTL_INVALID.raises():  # a client with other limits than the store's
            decode_version(Store(Limits(lease_ttl_ms_min=20_000)).apply(encode_grant(10_000, b"", limits=Limits())))

    def test_keys_and_leases_are_bounded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(lease_table, "LEASE_KEYS_MAX", 2)
        monkeypatch.setattr(lease_table, "LEASES_MAX", 1)
        store = Store()
        lease = store.grant()
        store.put_many({"a": 1, "b": 1}, lease=lease)
        store.put("a", 2, lease=lease)
        with error_cases.LEASE_FULL.raises() as full:
            store.put("c", 1, lease=lease)
        assert full.value.keys_max == 2
        with error_cases.TOO_MANY_LEASES.raises():
            store.grant()
        store.end(lease)
        store.grant()

    @pytest.mark.long
    def test_a_commit_with_many_leases_does_not_hold_up_the_member(self) -> None:
        store = Store()
        leases = {f"{number}": store.grant() for number in range(10_000)}
        began_s = time.process_time()
        store.commit([], dict.fromkeys(leases, 1), {}, leases)
        assert time.process_time() - began_s < 1.25

    def test_renewals_leave_nothing_behind(self) -> None:
        store = Store()
        lease = store.grant()
        for now_ms in range(0, 100_000, 100):
            store.pass_time(now_ms)
            store.renew(lease)
        assert len(store.machine._leases._deadlines._heap) < 200

    def test_an_unknown_lease_counts_as_ended(self) -> None:
        with pytest.raises(LeaseEnded):
            Store().put("a", 1, lease=2**60)
        assert Store().apply(encode_for_lease(Opcode.END_LEASE, 5)) == Store().apply(
            encode_for_lease(Opcode.END_LEASE, 6)
        )


@dataclass
class Model:
    """A plain reference model of leases."""

    now_ms: int = 0
    ends_ms: dict[int, int] = field(default_factory=dict)
    owners: dict[str, int] = field(default_factory=dict)

    def pass_time(self, now_ms: int) -> None:
        self.now_ms = now_ms
        for lease in [lease for lease, end_ms in self.ends_ms.items() if end_ms <= now_ms]:
            self.end(lease)

    def renew(self, lease: int) -> None:
        self.ends_ms[lease] = self.now_ms + TTL_MS + GRACE_MS

    def end(self, lease: int) -> None:
        del self.ends_ms[lease]
        self.owners = {key: owner for key, owner in self.owners.items() if owner != lease}


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["time", "grant", "renew", "end", "put", "put", "free", "delete", "snapshot"]),
        st.integers(0, 5),
        st.sampled_from("abc"),
    ),
    max_size=40,
)


@pytest.mark.long
@settings(max_examples=300)
@given(STEPS)
def test_random_steps_agree_with_the_model(steps: list[tuple[str, int, str]]) -> None:
    store, model = Store(), Model()
    granted: list[int] = []
    for what, number, key in steps:
        lease = granted[number % len(granted)] if granted else 0
        if what == "time":
            store.pass_time(model.now_ms + number * 2_500)
            model.pass_time(model.now_ms + number * 2_500)
        elif what == "grant":
            granted.append(store.grant(TTL_MS))
            model.renew(granted[-1])
        elif what == "renew" and lease:
            assert store.renew(lease) == ([] if lease in model.ends_ms else [lease])
            if lease in model.ends_ms:
                model.renew(lease)
        elif what == "end" and lease:
            assert store.end(lease) == (lease in model.ends_ms)
            if lease in model.ends_ms:
                model.end(lease)
        elif what == "put" and lease:
            if lease in model.ends_ms:
                store.put(key, 1, lease=lease)
                model.owners[key] = lease
            else:
                with pytest.raises(LeaseEnded):
                    store.put(key, 1, lease=lease)
        elif what == "free":
            store.put(key, 1)
            model.owners[key] = 0
        elif what == "delete":
            assert store.delete(key) == (model.owners.pop(key, None) is not None)
        elif what == "snapshot":
            copy = KVMachine(Limits())
            copy.restore(map(memoryview, store.snapshot()))
            store.machine = copy
            store.machine.begin_entry(store.index, model.now_ms)
        assert set(store.scan()) == model.owners.keys()
        assert store.machine.next_due_ms == min(model.ends_ms.values(), default=None)
    assert GENEROUS.lease_ttl_ms_min <= TTL_MS
