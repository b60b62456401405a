"""Tests that a key's time to live passes while its store is stopped, and that no wrong clock expires a key early."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raft_actors.addons.durable_actors.layout import DURABLE
from raft_actors.addons.serve import task_records
from raft_actors.core.types import MemberId
from raft_actors.kv.protocol import commands, results
from raft_actors.kv.protocol.commands import NO_READING, WALL_MS_MAX, ClockReading
from raft_actors.kv.server import wall_clocks
from raft_actors.kv.server.actor import KVServer
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.server.store_server import StoreServer
from raft_actors.kv.server.wall_clocks import WallClocks
from raft_actors.server.machine import Succession
from tests.support.kv.store import GENEROUS, Store, to_encoded

NOON_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def put(store: Store, key: str, ttl_ms: int) -> None:
    command = commands.encode_put(key, to_encoded(1), limits=GENEROUS)
    results.decode_version(store.apply(commands.encode_expiring(ttl_ms, command)))


def read(store: Store, start_id: int, wall_ms: int) -> None:
    """Applies a reading without any uncertainty."""
    results.decode_number(store.apply(commands.encode_clock(ClockReading(start_id, wall_ms, wall_ms))))


def left_ms(store: Store) -> dict[str, int]:
    return results.decode_expiries(store.machine.query(commands.encode_expiries("", None, limits=GENEROUS)))


def restored(store: Store) -> Store:
    copy = Store()
    copy.machine.restore(map(memoryview, store.machine.snapshot()))
    return copy


@pytest.fixture
def store() -> Store:
    """A store of start 1, which has stopped at noon with a key of an hour and a key of a day."""
    store = Store()
    read(store, 1, NOON_MS)
    put(store, "hour", HOUR_MS)
    put(store, "day", DAY_MS)
    return store


class TestTheStateMachine:
    def test_a_stop_counts_once_and_not_for_later_keys(self, store: Store) -> None:
        store = restored(store)
        store.pass_time(1_000)  # a part of the two hours
        read(store, 2, NOON_MS + 2 * HOUR_MS)
        put(store, "new", HOUR_MS)
        read(store, 2, NOON_MS + 2 * HOUR_MS)
        read(store, 3, NOON_MS + 2 * HOUR_MS)  # the start has crashed, and is repeated
        for each in store, restored(store):
            assert left_ms(each) == {"day": 22 * HOUR_MS, "new": HOUR_MS}
            assert each.machine.next_due_ms == 1_000 + HOUR_MS
            each.pass_time(1_000 + HOUR_MS)
            assert list(left_ms(each)) == ["day"]

    def test_each_kind_of_write_counts_from_its_own_time(self, store: Store) -> None:
        read(store, 2, NOON_MS + DAY_MS)
        many = commands.encode_put_many(dict.fromkeys(("many", f"{DURABLE}many"), to_encoded(1)), limits=GENEROUS)
        store.apply(commands.encode_expiring(5, many))
        store.apply(commands.encode_commit([], {"commit": to_encoded(1)}, {}, ttls_ms={"commit": 5}, limits=GENEROUS))
        store.apply(commands.encode_add("many", 1, limits=GENEROUS))
        assert left_ms(store) == {f"{DURABLE}many": 5, "commit": 5, "many": 5}

    def test_an_outage_counts_neither_at_once_nor_at_the_next_start(self, store: Store) -> None:
        read(store, 1, NOON_MS + DAY_MS)
        read(store, 2, NOON_MS + DAY_MS + 1_000)
        assert left_ms(store) == {"day": DAY_MS - 1_000, "hour": HOUR_MS - 1_000}

    def test_a_clock_that_has_gone_back_moves_nothing(self, store: Store) -> None:
        read(store, 2, NOON_MS - DAY_MS)
        assert left_ms(store) == {"day": DAY_MS, "hour": HOUR_MS}

    def test_leases_and_the_add_ons_keys_keep_their_time_also_in_a_state_of_release_4(self) -> None:
        store = Store()
        own = [f"{DURABLE}data/a/once/1", *task_records.task_keys("q", "1"), task_records.consumers_prefix("q") + "1"]
        for key in [*own, "serve/mine"]:
            put(store, key, HOUR_MS)
        lease = store.grant()
        assert b"raft-actors kv 4" in next(store.machine.snapshot())
        store = restored(store)
        read(store, 1, NOON_MS)
        assert left_ms(store)["serve/mine"] == HOUR_MS
        read(store, 2, NOON_MS + DAY_MS)
        store.pass_time(1)
        assert left_ms(store) == dict.fromkeys(own, HOUR_MS - 1)
        assert store.renew(lease) == []

    def test_many_keys_expire_in_steps(self, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("raft_actors.kv.server.machine.DUE_WORK_MAX", 1)
        store.pass_time(1)
        read(store, 2, NOON_MS + 7 * DAY_MS)
        assert (store.machine.overdue_key_count(), store.machine.next_due_ms) == (1, 0)
        store.pass_time(1)
        assert (store.machine.overdue_key_count(), left_ms(store)) == (0, {})

    @pytest.mark.parametrize("is_newest_state", [None, False, True])
    def test_only_a_restore_of_the_newest_state_counts(self, store: Store, is_newest_state: bool | None) -> None:
        succession = None
        if is_newest_state is not None:
            succession = Succession(floor_us=1, generations=1, has_survivors=False, is_newest_state=is_newest_state)
        for command in KVServer.first_commands(succession):
            store.apply(command)
        read(store, 2, NOON_MS + HOUR_MS)
        assert left_ms(store)["day"] == DAY_MS - HOUR_MS * bool(is_newest_state)

    @pytest.mark.parametrize("fields", [(-1, 0, 0), (2, -1, 0), (2, 2, 1), (2, 0, WALL_MS_MAX + 1)])
    def test_an_impossible_reading_changes_nothing(self, store: Store, fields: tuple[int, int, int]) -> None:
        before = list(store.machine.snapshot())
        assert store.apply(commands.encode_clock(ClockReading(*fields))) == store.apply(b"")
        assert list(store.machine.snapshot()) == before


class Machines:
    """The true time, and the machines of three members, as the server of member 0 sees them."""

    def __init__(self, start_id: int, true_ms: int, errors_ms: Sequence[int] = (0, 0, 0)) -> None:
        self.true_ms, self._errors_ms = true_ms, errors_ms
        self.clocks = WallClocks(start_id, lambda: self.true_ms - true_ms, lambda: self.true_ms + errors_ms[0])

    def answer(self, *members: int, takes_ms: int = 0) -> ClockReading:
        for member in members:

            async def wall_clock(member: int = member) -> tuple[int, int]:
                self.true_ms += takes_ms
                return self.true_ms - takes_ms // 2 + self._errors_ms[member], 3

            peer = SimpleNamespace(wall_clock=SimpleNamespace(remote=wall_clock))
            asyncio.run(self.clocks.ask(MemberId(member), peer))
        return self.clocks.reading()


class TestAServersReadings:
    @pytest.mark.parametrize("error_ms", [-DAY_MS, DAY_MS, -2 * NOON_MS, 10 * NOON_MS])
    @pytest.mark.parametrize("wrong", [0, 1])
    def test_the_true_time_is_within_them_whatever_one_clock_says(self, wrong: int, error_ms: int) -> None:
        machines = Machines(1, NOON_MS, [error_ms * (each == wrong) for each in range(3)])
        machines.answer(0, 1, takes_ms=3_000)
        for _ in range(10):
            machines.true_ms += 100
            reading = commands.decode_clock(commands.encode_clock(machines.clocks.reading()))
            assert reading.earliest_ms <= machines.true_ms <= reading.latest_ms - 1_000

    def test_the_margin_covers_a_long_election_timeout(self) -> None:
        machines = Machines(1, NOON_MS)
        machines.answer(0, 1, 2)
        machines.clocks.note_election_timeout(5_000)
        assert machines.clocks.reading().latest_ms >= NOON_MS + 5_000

    def test_a_new_server_waits_for_all_peers_but_briefly_for_the_last(self) -> None:
        machines = Machines(1, NOON_MS)
        assert machines.answer(0) == NO_READING
        assert machines.answer(1) != NO_READING
        assert not machines.clocks.admits_write()
        machines.true_ms += wall_clocks.LAST_PEERS_MS
        assert machines.clocks.admits_write()
        machines = Machines(1, NOON_MS)
        machines.answer(0, 1, 2)
        assert machines.clocks.admits_write()

    @pytest.mark.parametrize(("logged_start", "takes_writes"), [(0, False), (2, False), (1, True)])
    def test_a_server_that_restarts_in_a_running_store_waits_only_for_a_majority(
        self, logged_start: int, takes_writes: bool
    ) -> None:
        machines, store = Machines(1, NOON_MS), Store()
        server = StoreServer("g", MemberId(0), KVMachine.from_settings, None, Mock(), Mock())
        server.store, server.wall_clocks = store.machine, machines.clocks
        if logged_start:
            read(store, logged_start, NOON_MS)
        machines.answer(0)
        assert not server.takes_writes()
        machines.answer(1)
        assert server.takes_writes() == takes_writes

    def test_without_a_majority_it_rejects_writes_only_so_long_under_a_leader(self) -> None:
        machines = Machines(1, NOON_MS)
        machines.true_ms += DAY_MS
        assert not machines.clocks.admits_write()
        machines.clocks.note_leader()
        machines.true_ms += DAY_MS
        assert not machines.clocks.admits_write()
        machines.true_ms += wall_clocks.PATIENCE_MS
        assert (machines.clocks.admits_write(), machines.answer(0)) == (True, NO_READING)

    def test_a_write_follows_a_current_reading_or_else_makes_the_store_forget_its_last(
        self, store: Store, caplog: pytest.LogCaptureFixture
    ) -> None:
        machines = Machines(1, NOON_MS)
        machines.answer(0, 1, 2)
        server = StoreServer("g", MemberId(0), KVMachine.from_settings, None, Mock(), Mock())
        server.store, server.wall_clocks = store.machine, machines.clocks
        counts = []
        for passed_ms in 0, 1, wall_clocks.REUSE_MS, wall_clocks.ANSWER_VALID_MS:
            machines.true_ms += passed_ms
            counts.append(len(store.machine.apply_batch(server.preface())))
        assert counts == [1, 0, 1, 1]
        assert "cannot compare its clock" in caplog.text
        read(store, 2, NOON_MS + DAY_MS)
        assert left_ms(store) == {"day": DAY_MS, "hour": HOUR_MS}
