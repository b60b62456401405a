"""A restored or recreated store (a new *generation*) never reuses a version number.

Each generation begins with a *skip* command, which raises the write counter according to the wall clock. `Store`
applies commands directly to one `KVMachine`, without Raft or a client.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raft_actors.kv.errors import VersionMismatch
from raft_actors.kv.protocol.commands import GAP, PAUSE_MS, encode_skip
from raft_actors.kv.server.actor import KVServer
from raft_actors.kv.server.keyspace import NUMBER_MAX
from raft_actors.kv.server.machine import KVMachine
from raft_actors.server.machine import Succession
from tests.support.kv.store import Store

NOW_US = 1_800_000_000_000_000
SECOND_US = 1_000_000


def store_from(saved: list[bytes], now_us: int) -> Store:
    """Returns a store that is restored from the snapshot at wall time `now_us`."""
    store = Store()
    store.machine.restore(map(memoryview, saved))
    store.apply(encode_skip(now_us, from_a_state=True))
    return store


def created(now_us: int) -> Store:
    store = Store()
    store.apply(encode_skip(now_us, from_a_state=False))
    return store


class TestAnotherGeneration:
    @pytest.mark.parametrize("first", [Store, lambda: created(NOW_US)], ids=["of an earlier version", "created"])
    def test_a_version_from_the_lost_history_matches_nothing(self, first: Callable[[], Store]) -> None:
        store = first()
        store.put("a", 1)
        saved = store.snapshot()
        old = store.put("a", 2)
        restored = store_from(saved, NOW_US + SECOND_US)
        theirs = restored.put("a", "theirs")
        with pytest.raises(VersionMismatch):
            restored.put("a", "mine", if_version=old)
        again = store_from(saved, NOW_US + 2 * SECOND_US)
        assert again.put("a", "others") > theirs + SECOND_US // 2 > old
        with pytest.raises(VersionMismatch):
            again.put("a", "mine", if_version=theirs)

    def test_restored_keys_keep_their_versions(self) -> None:
        """So a conditional write still succeeds if the value is unchanged."""
        store = Store()
        version = store.put("a", 1)
        restored = store_from(store.snapshot(), NOW_US)
        assert restored.put("a", 2, if_version=version) == NOW_US + 1

    def test_a_recreated_store_starts_above_the_deleted_stores_versions(self) -> None:
        old = created(NOW_US).put("a", 1)
        store = created(NOW_US + SECOND_US)
        assert store.put("a", "theirs") > old
        with pytest.raises(VersionMismatch):
            store.put("a", "mine", if_version=old)

    def test_a_second_skip_never_lowers_the_counter(self) -> None:
        """Each puts a skip before what it proposes, until it has applied one; the log may bring an earlier one late."""
        store = created(NOW_US)
        first = store.put("a", 1)
        store.apply(encode_skip(NOW_US - 1, from_a_state=False))
        assert store.put("a", 2) == first + 1
        store.apply(encode_skip(NOW_US + 9, from_a_state=False))
        assert store.put("a", 3) == NOW_US + 10


def test_a_fence_rises_across_a_restore() -> None:
    """A fence is the id of a lease. The backup does not know of the last holder."""
    store = created(NOW_US)
    saved = store.snapshot()
    assert store.grant() < store_from(saved, NOW_US + SECOND_US).grant()


class TestAClockThatIsWrong:
    @pytest.mark.long
    @pytest.mark.parametrize("now_us", [0, NOW_US, 2**63, 2**70], ids=["1970", "behind", "far ahead", "absurd"])
    def test_versions_rise_and_stay_below_2_to_the_53_over_a_thousand_restores(self, now_us: int) -> None:
        """Each one continues from the state that the one before left, whose numbers are above this clock."""
        store = created(now_us)
        numbers = [store.put("a", 0)]
        for again in range(1, 1001):
            store = store_from(store.snapshot(), now_us + again)
            numbers.append(store.put("a", again))
        assert numbers == sorted(set(numbers))
        assert numbers[-1] < 2**53

    def test_two_restores_of_one_backup_differ_even_if_the_clock_is_behind(self) -> None:
        store = created(NOW_US)
        store.put("a", 1)
        saved = store.snapshot()
        behind_us = NOW_US // 2
        one, other = (store_from(saved, behind_us + seconds * SECOND_US).put("a", 2) for seconds in (0, 10))
        assert other - one == 10 * SECOND_US

    def test_a_skip_is_capped_where_floats_stop_being_exact(self) -> None:
        store = Store()
        for _ in range(3):
            store.apply(b"\x05" + b"\xff" * 20)  # what no client sends
        assert store.machine.write_count == NUMBER_MAX
        assert store.put("a", 1) == 2**53


def test_an_ordinary_start_changes_no_number() -> None:
    """A member that starts again restores its newest snapshot, and nothing is skipped."""
    store = created(NOW_US)
    version = store.put("a", 1)
    machine = KVMachine(store.machine.limits)
    machine.restore(map(memoryview, store.snapshot()))
    store.machine = machine
    assert store.put("a", 2) == version + 1


class TestAGenerationWithAnArchive:
    @staticmethod
    def first_version(floor_us: int, generations: int = 1, *, has_survivors: bool = False) -> int:
        """Returns the first version after restoring an archive whose newest version is `NOW_US`."""
        store = created(NOW_US)
        for command in KVServer.first_commands(
            Succession(floor_us=floor_us, generations=generations, has_survivors=has_survivors)
        ):
            store.apply(command)
        assert store.machine._leases.pause_ms(store.machine.now_ms) == PAUSE_MS * has_survivors
        return store.put("a", 1)

    @pytest.mark.parametrize("ahead_us", [-(10**15), -1, 0, 1, GAP, 10**15])
    def test_versions_begin_a_gap_above_both_the_floor_and_the_archive(self, ahead_us: int) -> None:
        assert self.first_version(NOW_US + ahead_us) == max(NOW_US, NOW_US + ahead_us) + GAP + 1

    def test_versions_begin_above_a_generation_that_uploaded_nothing(self) -> None:
        assert self.first_version(0, generations=2) == self.first_version(0, generations=1) + GAP

    def test_grants_pause_if_old_holders_may_still_be_alive(self) -> None:
        self.first_version(NOW_US, has_survivors=True)
