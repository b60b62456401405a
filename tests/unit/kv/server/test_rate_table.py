"""Rate limiters (token buckets) in the state machine, and how their settings are stored and changed.

`Limiters` applies commands directly to one `KVMachine`; `take` returns the tokens left. Buckets are kept in a table of
fixed size, and beyond that as internal keys. Most tests run with both.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.errors import StorageError
from raft_actors.kv.errors import InvalidArgument, RateExceeded, StoreFull
from raft_actors.kv.protocol import names
from raft_actors.kv.protocol.commands import Opcode, encode_quota
from raft_actors.kv.protocol.names import Declared, NameKind
from raft_actors.kv.protocol.rate_limits import encode_take
from raft_actors.kv.protocol.results import decode_number
from raft_actors.kv.server import rate_limits
from raft_actors.kv.server.key_records import HEAD
from raft_actors.kv.server.snapshot import read_snapshot
from tests.support import error_cases
from tests.support.kv.store import Store

KIND = NameKind.RATE_LIMITER
DAY_S = 86_400
TEN = {"per_s": 10, "burst": 5}


class Limiters(Store):
    def take(self, count: int = 1, named: Any = TEN, *, name: str = "x", is_first_use: bool = True) -> int:
        return decode_number(self.apply(encode_take(name, count, Declared(named, is_first_use))))

    def wait_ms(self, count: int = 1, named: Any = TEN) -> int:
        before = self.snapshot()
        with pytest.raises(RateExceeded) as rejection:
            self.take(count, named)
        assert self.snapshot() == before
        return rejection.value.wait_ms

    def configure(self, name: str = "x", **changes: Any) -> None:
        decode_number(self.apply(names.encode_configure(KIND, name, changes)))

    def names(self, prefix: str = "", start_after: str = "", limit: int = 100) -> dict[str, Any]:
        result = self.machine.query(names.encode_names_query(KIND, prefix, start_after, limit))
        return {named.name: named.settings for named in names.decode_names(KIND, result)}

    def copy(self) -> Limiters:
        copy = Limiters()
        copy.machine.restore(map(memoryview, self.snapshot()))
        return copy


@pytest.fixture(params=["in the table", "overflowed"])
def limiters(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Limiters:
    if request.param == "overflowed":
        monkeypatch.setattr(rate_limits, "LIMITERS_MAX", 0)
    return Limiters()


class TestABucket:
    def test_a_bucket_allows_a_burst_and_then_refills_at_its_rate(self, limiters: Limiters) -> None:
        assert [limiters.take() for _ in range(5)] == [4, 3, 2, 1, 0]
        assert limiters.wait_ms() == 100
        limiters.pass_time(100)
        assert limiters.take() == 0
        limiters.pass_time(10_000)
        assert limiters.take(5) == 0
        with pytest.raises(InvalidArgument, match=r"6 tokens .* holds at most 5"):
            limiters.take(6)

    def test_a_rejected_take_reserves_nothing(self, limiters: Limiters) -> None:
        limiters.take(5)
        assert [limiters.wait_ms(count) for count in (1, 1, 3, 1)] == [100, 100, 300, 100]

    @pytest.mark.long
    @settings(max_examples=100)
    @given(st.lists(st.tuples(st.integers(0, 400), st.integers(1, 5)), max_size=30))
    def test_the_rate_is_never_exceeded(self, calls: list[tuple[int, int]]) -> None:
        limiters, twin, now_ms, taken = Limiters(), Limiters(), 0, list[tuple[int, int]]()
        for pause_ms, count in calls:
            now_ms += pause_ms
            twin = twin.copy() if pause_ms % 7 == 0 else twin
            command = encode_take("x", count, Declared(TEN, True))
            for each in (limiters, twin):
                each.pass_time(now_ms)
            result = limiters.apply(command)
            assert result == twin.apply(command)
            if result[0] == 0:
                taken.append((now_ms, count))
        assert limiters.snapshot() == twin.snapshot()
        for begin_ms, _ in taken:
            for end_ms, _ in taken:
                within = sum(count for at_ms, count in taken if begin_ms <= at_ms <= end_ms)
                assert within <= 5 + (end_ms - begin_ms) / 100 or begin_ms > end_ms

    def test_a_full_bucket_is_forgotten(self, limiters: Limiters) -> None:
        for name in ("a", "b"):
            limiters.take(name=name)
        limiters.pass_time(60)
        limiters.take(name="a")
        assert limiters.machine.next_due_ms == 100
        limiters.pass_time(100)
        limiters.take(name="c")
        assert list(limiters.names()) == ["a", "c"]
        limiters.pass_time(1000)
        content = read_snapshot(map(memoryview, limiters.snapshot()))
        assert (content.rates, list(content.blocks), limiters.machine.next_due_ms) == ([], [], None)


class TestBeyondTheTable:
    """The table has room for two buckets, and "a" and "b" are in it."""

    @pytest.fixture
    def limiters(self, monkeypatch: pytest.MonkeyPatch) -> Limiters:
        monkeypatch.setattr(rate_limits, "LIMITERS_MAX", 2)
        limiters = Limiters()
        for name in ("a", "b"):
            limiters.take(name=name)
        return limiters

    def test_a_limiter_keeps_its_level_through_a_snapshot_and_a_move_to_the_table(self, limiters: Limiters) -> None:
        limiters.take(5)
        limiters = limiters.copy()
        assert (limiters.wait_ms(), list(limiters.names()), limiters.scan()) == (100, ["a", "b", "x"], {})
        limiters.pass_time(200)  # "a" and "b" are full
        assert limiters.take() == 1
        assert limiters.machine.size_bytes == 0
        assert (limiters.take(), limiters.wait_ms()) == (0, 100)

    def test_the_quota_rejects_only_new_limiters_beyond_the_table(self, limiters: Limiters) -> None:
        limiters.take()
        limiters.apply(encode_quota(limiters.machine.size_bytes))
        before = limiters.snapshot()
        with pytest.raises(StoreFull):
            limiters.take(name="y")
        assert limiters.snapshot() == before
        assert (limiters.take(name="a"), limiters.take()) == (3, 3)
        limiters.pass_time(100)  # "b" is full
        assert limiters.take(name="y") == 4

    def test_a_change_needs_room_for_the_settings_and_the_bucket_together(self, limiters: Limiters) -> None:
        roomy = limiters.copy()
        roomy.configure(per_s=1)
        limiters.apply(encode_quota(roomy.machine.size_bytes - 1))
        with pytest.raises(StoreFull):
            limiters.configure(per_s=1)
        assert limiters.machine.size_bytes == 0

    def test_the_commands_of_older_logs_are_still_rejected(self, limiters: Limiters) -> None:
        take, configure = encode_take("x", 1, Declared(TEN, True)), names.encode_configure(KIND, "x", TEN)
        for opcode, command in ((Opcode.TAKE, take), (Opcode.CONFIGURE, configure)):
            with error_cases.TOO_MANY_LIMITERS.raises():
                decode_number(limiters.apply(bytes((opcode,)) + command[1:]))
        assert limiters.take() == 4

    def test_a_bucket_keeps_its_bytes_in_a_snapshot(self, limiters: Limiters) -> None:
        limiters.pass_time(7)
        limiters.take()
        (block,) = read_snapshot(map(memoryview, limiters.snapshot())).blocks
        level, at_ms = (4 * 10**12).to_bytes(8, "little"), (7).to_bytes(8, "little")
        assert (block.keys, block.expiring) == ([b"\xfb\x03x"], [(b"\xfb\x03x", 107)])
        assert block.records[0][HEAD.size :] == b"\x02" + level + at_ms + b"\x82\xa5burst\x05\xa5per_s\x0a"

    def test_a_snapshot_with_an_invalid_bucket_is_rejected(self, limiters: Limiters) -> None:
        limiters.take()
        damaged = b"".join(limiters.snapshot())[:-1] + b"\0"  # per_s=0
        with pytest.raises(StorageError, match="rate limiter"):
            limiters.machine.restore(iter([memoryview(damaged)]))


class TestSettings:
    def test_differing_settings_are_rejected_at_first_use_and_ignored_later(self, limiters: Limiters) -> None:
        limiters.take(1, {"per_s": 100 / DAY_S, "burst": 10})
        before = limiters.snapshot()
        with pytest.raises(InvalidArgument, match=r"not 100: .* configure\(per_s=100\)"):
            limiters.take(1, {"per_s": 100})
        assert limiters.snapshot() == before
        assert limiters.take(1, {"per_s": 100}, is_first_use=False) == 8
        assert limiters.take(1, {}) == 7
        assert limiters.take(1, {"burst": 10}) == 6

    def test_a_default_is_never_stored(self, limiters: Limiters) -> None:
        limiters.take(1, {"per_s": 10})
        assert limiters.names() == {"x": {"per_s": 10}}
        assert limiters.take(1, {"per_s": 10.0, "burst": 3}) == 2
        assert limiters.names() == {"x": {"per_s": 10, "burst": 3}}

    def test_a_take_without_any_known_rate_is_rejected(self, limiters: Limiters) -> None:
        limiters.configure(burst=3)
        with pytest.raises(InvalidArgument, match="no per_s"):
            limiters.take(1, {})
        assert limiters.take(1, {"per_s": 100}) == 2

    def test_a_new_rate_holds_at_once(self, limiters: Limiters) -> None:
        limiters.take(10, {"per_s": 100 / DAY_S, "burst": 10})
        limiters.pass_time(432_000)  # half a token
        limiters.configure(per_s=100)
        assert limiters.wait_ms(1, {}) in (5, 6)

    @pytest.mark.parametrize("idle_ms", [0, 60_000])
    def test_a_change_adds_no_token(self, limiters: Limiters, idle_ms: int) -> None:
        limiters.configure(**TEN)
        limiters.pass_time(idle_ms)
        limiters.configure(per_s=1000, burst=1000)
        assert limiters.take(1, {}) == 4
        limiters.configure(burst=2)
        assert limiters.take(1, {}) == 1

    def test_only_configured_settings_outlast_an_idle_bucket(self, limiters: Limiters) -> None:
        limiters.take()
        limiters.configure(per_s=2)
        limiters.pass_time(60_000)
        limiters = limiters.copy()
        assert limiters.names() == {"x": {"per_s": 2}}
        assert limiters.take(50, {"per_s": 10, "burst": 50}, is_first_use=False) == 0
        assert limiters.wait_ms(1, {}) == 500
        assert limiters.scan() == {}

    def test_deleting_leaves_nothing(self, limiters: Limiters) -> None:
        limiters.configure(per_s=2)
        limiters.take(1, {})
        assert [decode_number(limiters.apply(names.encode_forget(KIND, "x"))) for _ in range(2)] == [1, 0]
        assert (limiters.names(), limiters.machine.next_due_ms) == ({}, None)

    def test_reading_the_settings_of_one_name_visits_no_other(
        self, limiters: Limiters, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        for name in ("user/1", "user/10"):
            limiters.take(name=name)
        assert list(limiters.names("user/", limit=1)) == ["user/1"]
        assert list(limiters.names("user/1", "user/1", limit=1)) == ["user/10"]
        monkeypatch.delattr(rate_limits.RateTable, "names_in_use")
        assert limiters.names("user/1", limit=1) == {"user/1": TEN}

    def test_names_come_in_pages(self, limiters: Limiters) -> None:
        for name in ("a", "b/2", "b/4", "c"):
            limiters.take(name=name)
        for name in ("b/1", "b/2", "b/3", "d"):
            limiters.configure(name, burst=5)
        assert list(limiters.names("b/", limit=3)) == ["b/1", "b/2", "b/3"]
        assert list(limiters.names("b/", "b/2")) == ["b/3", "b/4"]
        assert list(limiters.names("", "b/4")) == ["c", "d"]
