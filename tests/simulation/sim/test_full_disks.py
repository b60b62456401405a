"""Tests in the simulator that a store rejects growth when its disks fill up, and recovers through deletes."""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.client.operation import Operation, Result
from raft_actors.config import MIB, RaftConfig
from raft_actors.core.types import MemberId, Role
from raft_actors.errors import DiskFull, OperationError
from raft_actors.kv.protocol.requests import Requests, StoreRequest
from raft_actors.peer.disk import schedule as disk_schedule
from raft_actors.peer.disk.capacity import Pressure
from raft_actors.peer.engine import PeerEngine
from raft_actors.simulation.timeline import SECOND_US
from raft_actors.storage.reserve import RESERVE_BYTES_MAX, reserve_of
from tests.simulation.sim.client import LIMITS
from tests.simulation.sim.options import CALM, draw
from tests.simulation.sim.world import Simulation
from tests.support.storage.faulty_files import FaultyFiles

pytestmark = pytest.mark.cpu_only

DISK_BYTES = 2 * MIB
VALUE = bytes(8_000)
REQUESTS = Requests(group="rig", allow_pickle=False, limits=LIMITS)
QUICK_TICKS = RaftConfig(heartbeat_interval_ms=50)
"""A snapshot begins only at a tick. Between a leader's usual ticks, the client would log more than three reserves."""
SMALL_DISKS = {**CALM, "files": True, "segment_bytes_max": 8 * MIB, "disk_bytes": DISK_BYTES, "config": QUICK_TICKS}


@pytest.fixture(autouse=True)
def measurements_to_scale(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reserve must outlast the log's growth between two measurements, so that growth is scaled down with it."""
    scaled_bytes = disk_schedule.MEASURE_BYTES * reserve_of(DISK_BYTES) // RESERVE_BYTES_MAX
    monkeypatch.setattr(disk_schedule, "MEASURE_BYTES", scaled_bytes)


class Store:
    """Three members without faults, and one client."""

    def __init__(self, **options: Any) -> None:
        self.world = Simulation(1, options=replace(draw(random.Random(1)), **SMALL_DISKS | options))
        self.keys: list[str] = []
        self.put()
        self._engines = self.engines

    @property
    def engines(self) -> list[PeerEngine]:
        return [member.engine for member in self.world.members.values() if member.engine is not None]

    @property
    def leader(self) -> MemberId:
        return next(engine.state.member_id for engine in self.engines if engine.state.role is Role.LEADER)

    @property
    def pressures(self) -> list[Pressure]:
        return [engine.capacity.pressure for engine in self.engines]

    def engine(self, member: MemberId) -> PeerEngine:
        return next(engine for engine in self.engines if engine.state.member_id == member)

    def files(self, member: MemberId) -> FaultyFiles:
        return self.world.members[member].disk.files

    def do(self, request: StoreRequest[Any], timeout_ms: int = 10_000) -> Any:
        client, results = self.world.clients[0], list[Result]()
        deadline_ms = client.clock.now_ms() + timeout_ms
        operation = Operation(request.kind, request.data, timeout_ms, deadline_ms, results.append)
        operation.is_exempt = request.is_exempt
        client.begin_operation(operation)
        self.until(lambda: bool(results), step_us=2_000)
        assert self.engines == getattr(self, "_engines", self.engines), "a peer's process has ended"
        if isinstance(results[0], OperationError):
            raise results[0]
        return request.decode(results[0])

    def put(self, value: bytes = VALUE) -> None:
        key = f"big/{len(self.keys)}"
        self.do(REQUESTS.put(key, value, None))
        self.keys.append(key)

    def put_until_rejected(self, after_each: Callable[[], object] = lambda: None) -> DiskFull:
        for _ in range(DISK_BYTES // len(VALUE)):
            try:
                self.put()
            except DiskFull as rejection:
                return rejection
            after_each()
        raise AssertionError("the disks took more than their size")

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            assert self.do(REQUESTS.delete(key, None))

    def until(self, is_done: Callable[[], bool], *, step_us: int = 50_000) -> None:
        until_us = self.world.timeline.now_us + 20 * SECOND_US
        while not is_done():
            assert self.world.timeline.now_us < until_us, [engine.capacity.warning for engine in self.engines]
            self.world.play_for(step_us, 100_000)

    def wait(self, seconds: float) -> None:
        self.world.play_for(round(seconds * SECOND_US), 100_000)

    def fill(self, members: Iterable[MemberId]) -> None:
        """Another program takes all that is free on these members' disks."""
        for member in members:
            self.files(member).fill()

    def free(self) -> None:
        for member in self.world.members:
            self.files(member).foreign_bytes = 0


def test_a_store_that_fills_its_disks_warns_then_rejects_growth_and_heals_by_deletes() -> None:
    store, seen = Store(), list[Pressure]()
    rejection = store.put_until_rejected(lambda: seen.append(max(store.pressures)))
    assert seen.count(Pressure.LOW) > 30, "the warning comes long before the rejection"
    assert rejection.outcome == "not_done"
    named = re.findall(r"the disk of member (\d) on node localhost \(/data/member\)", str(rejection))
    assert len(set(named)) >= 2, "the error names the disks that keep a majority from taking the write"
    assert len(store.keys) * len(VALUE) > 0.35 * DISK_BYTES, "the log alone must not stop a state that fits"
    assert store.do(REQUESTS.get(f"big/{len(store.keys)}", None, "linearizable")) is None
    assert store.do(REQUESTS.get("big/0", None, "linearizable")) == VALUE
    store.delete(store.keys[:-3])
    store.until(lambda: store.pressures == [Pressure.OK] * 3)
    store.put()


def test_deletes_continue_though_they_take_more_log_than_the_disk_has() -> None:
    store = Store()
    store.put_until_rejected()
    missing = dict.fromkeys((f"{number:0900}" for number in range(10)), None)
    for _ in range(DISK_BYTES // 9_000):
        store.do(REQUESTS.commit_encoded([], missing, {}, {}, {}))
    store.delete(store.keys)
    store.until(lambda: store.pressures == [Pressure.OK] * 3)


@pytest.mark.parametrize("leads", [False, True], ids=["a follower", "the leader"])
def test_one_full_disk_costs_no_write_and_its_member_catches_up(leads: bool) -> None:
    store = Store()
    full = store.leader if leads else MemberId(store.leader % 3 + 1)
    for _ in range(7):
        store.fill([full])
        store.put(VALUE * 6)  # the member stops while it has room for smaller entries
    store.wait(1)
    assert store.leader != full
    assert store.engine(full).capacity.pressure is Pressure.FULL
    assert store.engine(full).state.log.last < store.engine(store.leader).state.log.last
    assert store.engine(full).state.leader_hint == store.leader
    store.free()
    store.until(lambda: len({engine.feed.applied_index for engine in store.engines}) == 1)
    assert store.pressures == [Pressure.OK] * 3


@pytest.mark.parametrize("timeout_ms", [1_000, 2_000, 10_000])
def test_a_write_whose_entry_no_follower_can_store_names_the_full_disks(timeout_ms: int) -> None:
    """The leader appends the entry before it hears of the second full disk. Only the peer can tell a retry why."""
    store = Store()
    first, second = set(store.world.members) - {store.leader}
    store.fill([first])
    store.wait(1.5)
    store.fill([second])
    store.until(lambda: store.engine(second).capacity.pressure > Pressure.LOW, step_us=2_000)
    with pytest.raises(DiskFull) as raised:
        store.do(REQUESTS.put("stuck", VALUE * 30, None), timeout_ms)
    assert raised.value.outcome == "unknown"


def test_deletes_pass_and_heal_after_another_program_has_filled_every_disk() -> None:
    store = Store()
    for _ in range(80):
        store.put()
    store.fill(store.world.members)
    store.wait(1.5)
    with pytest.raises(DiskFull):
        store.put()
    store.delete(store.keys[1:])
    store.until(lambda: max(store.pressures) <= Pressure.LOW)
    store.put()


def test_with_full_disks_a_new_leader_serves_reads_and_no_lease_expires() -> None:
    store = Store()
    for _ in range(40):
        store.put()
    store.do(REQUESTS.put("brief", 1, None, ttl_s=10))
    missing = dict.fromkeys((f"{number:0900}" for number in range(2)), None)
    exempt = REQUESTS.commit_encoded([], missing, {}, {}, {})
    urgent = replace(exempt, is_urgent=True)
    passed: Counter[str] = Counter()
    for name, request in (("exempt", exempt), ("urgent", urgent), ("small", REQUESTS.end_lease(1))):
        with pytest.raises(DiskFull, match="free space on those disks"):  # noqa: PT012
            while True:
                store.fill(store.world.members)
                store.do(request)
                passed[name] += 1
    assert passed["exempt"] > 20
    assert passed["urgent"] > 3, "renewals have room after the last delete"
    before = store.leader
    store.world.members[before].end_peer("is killed")
    store._engines = store.engines
    store.wait(15)
    assert store.do(REQUESTS.get("brief", None, "linearizable")) == 1
    store.free()
    store.until(lambda: store.pressures == [Pressure.OK] * 2)
    store.wait(1)
    store.put()
    assert store.do(REQUESTS.get("brief", None, "linearizable")) == 1


def filled_store_on_large_disks() -> Store:
    """The state has 1.2 MB, and the log's target size is 128 KiB."""
    config = replace(CALM["config"], snapshot_log_bytes=128 * 1024)
    store = Store(disk_bytes=1024 * MIB, segment_bytes_max=config.segment_bytes, config=config)
    for _ in range(30):
        store.put(VALUE * 5)
    return store


def stored_bytes(store: Store) -> list[int]:
    """The size of each member's files."""
    names = (store.files(member).cached_names for member in store.world.members)
    return [sum({id(file): len(file.cache) for file in each.values()}.values()) for each in names]


@pytest.mark.parametrize("then", ["idles", "writes", "restarts at once", "restarts after the snapshot"])
def test_the_disks_of_a_nearly_emptied_store_shrink_within_a_minute(then: str) -> None:
    store = filled_store_on_large_disks()
    store.delete(store.keys[1:])
    assert min(stored_bytes(store)) > MIB
    if then == "restarts after the snapshot":
        store.until(lambda: all(engine.capacity.usage.snapshot_bytes < MIB // 10 for engine in store.engines))
    if then.startswith("restarts"):
        restart(store)
    for _ in range(400):
        store.wait(0.1)
        if then == "writes":
            store.do(REQUESTS.put("small", 1, None))
        if max(stored_bytes(store)) < MIB // 5:
            break
    assert max(stored_bytes(store)) < MIB // 5
    restart(store)
    assert store.do(REQUESTS.get("big/0", None, "linearizable")) == VALUE
    assert store.do(REQUESTS.get("big/1", None, "linearizable")) is None


def restart(store: Store) -> None:
    for member in store.world.members.values():
        member.end_peer("loses its power", power_cut=True)
        member.start_peer()
    store._engines = store.engines


class Crowded(Simulation):
    """A world with its usual faults, in which another program fills and frees tiny disks at random."""

    def __init__(self, seed: int) -> None:
        options = draw(random.Random(seed))
        super().__init__(seed, options=replace(options, files=True, disk_bytes=random.Random(seed).choice(TINY_BYTES)))
        self.pressures: set[Pressure] = set()
        self._meddle()

    def _meddle(self) -> None:
        if self.resting:
            return
        for member in self.everybody():
            if member.engine is not None:
                self.pressures.add(member.engine.capacity.pressure)
            if member.disk.files.counts_files and self.rng.random() < 0.3:
                member.disk.files.fill()
            elif self.rng.random() < 0.1:
                member.disk.free()
        self.timeline.after(self.rng.randint(10_000, 300_000), None, self._meddle)


TINY_BYTES = (32 * 1024, 128 * 1024)


def test_simulations_with_randomly_filling_disks_lose_nothing_and_converge() -> None:
    pressures: set[Pressure] = set()
    for seed in range(1, 9):
        world = Crowded(seed)
        world.run(600)
        pressures |= world.pressures
    assert pressures >= {Pressure.SHORT, Pressure.FULL}
