"""Tests the product's `World` by itself: calls, kills, pauses, slow disks and restarts, under the safety checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from raft_actors.config import RaftConfig
from raft_actors.core.types import MemberId, Role
from raft_actors.errors import ConfigError
from raft_actors.faults.model.rules import SlowDisk
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.client_messages import QUERY_ANSWER, Query, QueryDone, encode_query
from raft_actors.protocol.rejections import MachineStopped
from raft_actors.recording.calls import CallRecord
from raft_actors.server.settings import ApplicationSettings, SessionLimits, encode_settings
from raft_actors.simulation.durations import Durations
from raft_actors.simulation.member.member import SimulatedMember
from raft_actors.simulation.observer import ProcessKind
from raft_actors.simulation.timeline import SECOND_US
from raft_actors.simulation.world import World
from tests.simulation.group.checks import Checks
from tests.simulation.group.observer import CheckingObserver

SETTINGS = encode_settings(ApplicationSettings(sessions=SessionLimits(), machine=b""))
QUERY = encode_query(Query(requests=[b""], consistency="linearizable", timeout_ms=60_000))
FIXED = Durations(link_ms=(10, 10), client_ms=(3, 3), disk_ms=(1, 1), socket_ms=(0, 0), dead_call_ms=(1500, 1500))


class Tally:
    """Counts its commands, and how many of them this instance has applied itself."""

    def __init__(self) -> None:
        self.total = self.applied_here = 0

    def apply(self, index: int, command: bytes) -> bytes:
        self.total += 1
        self.applied_here += 1
        return b"%d" % (self.total // len(command))

    def query(self, request: bytes) -> bytes:
        return b"%d" % self.total

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"%d" % self.total])

    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.total = int(b"".join(map(bytes, chunks)))


class Outcomes(CheckingObserver):
    """Also keeps the outcome of every call."""

    def __init__(self) -> None:
        super().__init__(Checks())
        self.calls: list[tuple[int | str, int, str, str]] = []

    def call_began(self, src: int | str, dst: MemberId, method: str, data: bytes, operations: int) -> CallRecord:
        calls = self.calls

        class Kept(CallRecord):
            def __call__(self, outcome: str, in_ms: float = 0, /) -> None:
                calls.append((src, dst, method, outcome))

        return Kept()


class Store:
    """Three members that have elected member 0."""

    def __init__(self, seed: int = 1, durations: Durations = FIXED, **config: Any) -> None:
        self.observer = Outcomes()
        self.world = World(
            3, seed, RaftConfig(**config), SETTINGS, Tally, durations, self.observer, has_user_class=True
        )
        self.observer.members = self.world.members
        self.members = list(self.world.members.values())
        self.world.start()
        self.until(lambda: self.members[0].engine.state.role is Role.LEADER)
        self.write()

    @property
    def leader(self) -> SimulatedMember | None:
        return next((each for each in self.members if each.engine and each.engine.state.role is Role.LEADER), None)

    def until(self, is_done: Callable[[], object], within_s: int = 30) -> float:
        """Plays until `is_done()`, with the checks after every event. Returns the milliseconds that have passed."""

        def check() -> object:
            for member in self.members:
                if member.engine is not None:
                    self.observer.checks.after_peer_event(member.member_id)
            return is_done()

        timeline, began_us = self.world.timeline, self.world.timeline.now_us
        assert check() or timeline.play_until(began_us + within_s * SECOND_US, check)
        return (timeline.now_us - began_us) / 1000

    def sleep(self, seconds: float) -> None:
        ended: list[None] = []
        self.world.timeline.after(round(seconds * SECOND_US), None, ended.append, None)
        self.until(lambda: ended)

    def propose(self, command: bytes = b"x") -> Callable[[], bool]:
        """Proposes a command, and returns a function that tells whether it is committed."""
        self.leader.peer.propose(join_batches([raw_batch([command])]), lambda _: None)
        state = self.leader.engine.state
        index = state.log.last.index
        return lambda: state.commit_index >= index

    def write(self) -> float:
        return self.until(self.propose())

    def query(self, member: int) -> list[bytes | None]:
        """Begins a client's call, and returns the list that gets its answer."""
        answers: list[bytes | None] = []
        self.world.call("c", MemberId(member), "query", QUERY, answers.append)
        return answers

    @property
    def client_outcomes(self) -> list[str]:
        return [outcome for src, _, _, outcome in self.observer.calls if src == "c"]


def test_a_commit_and_a_read_take_the_sum_of_their_durations() -> None:
    store = Store(standby_delay_ms=0)
    store.sleep(1)
    assert store.write() == 10 + 1 + 10
    answers = store.query(0)
    assert store.until(lambda: answers) == 3 + 10 + 10 + 3
    assert isinstance(QUERY_ANSWER.decode(answers[0]), QueryDone)


def test_one_seed_gives_one_run() -> None:
    def run(seed: int) -> object:
        store = Store(seed, Durations())
        store.world.plan.drop(request=0.2, reply=0.2)
        store.sleep(5)
        return store.observer.calls

    assert run(1) == run(1) != run(2)


class TestAClientsCall:
    def test_ends_once_though_it_is_duplicated(self) -> None:
        store = Store()
        store.world.plan.duplicate(1.0)
        answers = store.query(0)
        store.sleep(1)
        assert (len(answers), store.client_outcomes) == (1, ["ok"])

    def test_fails_when_it_is_dropped(self) -> None:
        store = Store()
        store.world.plan.drop(reply=1.0, dst="c", told_ms=(100, 100))
        answers = store.query(0)
        store.sleep(1)
        assert (answers, store.client_outcomes) == ([None], ["dropped"])

    def test_fails_at_once_when_its_server_dies_and_late_if_that_was_dead_already(self) -> None:
        store = Store()
        store.members[0].pause("server")
        first = store.query(0)
        store.sleep(0.1)
        store.members[0].kill("server")
        assert store.until(lambda: first) == 3
        second = store.query(0)
        assert store.until(lambda: second) == 3 + 1500
        assert (first + second, store.client_outcomes) == ([None, None], ["unavailable"] * 2)

    def test_waits_for_a_paused_server(self) -> None:
        store = Store()
        store.members[0].pause("server")
        answers = store.query(0)
        store.sleep(0.2)
        assert not answers
        store.members[0].resume()
        store.until(lambda: answers)
        assert store.client_outcomes == ["ok"]

    @pytest.mark.parametrize(("release", "outcome"), [("heal", "ok"), ("deliver", "ok"), ("lose", "dropped")])
    def test_is_held_until_it_is_released(self, release: str, outcome: str) -> None:
        store = Store()
        world = store.world
        world.plan.cut("c", 0, held=True)
        answers = store.query(0)
        world.plan_changed()
        store.sleep(5)
        (held,) = world.network.held()
        assert not answers
        if release == "heal":
            world.plan.heal()
            world.plan_changed()
        else:
            assert world.network.end_held(held.number, arrive=release == "deliver")
        store.until(lambda: answers)
        assert store.client_outcomes == [outcome]
        assert not world.network.end_held(held.number, arrive=True)


class TestASlowDisk:
    def test_delays_a_commit_only_if_the_majority_needs_it(self) -> None:
        store = Store(standby_delay_ms=0)
        store.world.plan.slow_disk(1, 100)
        assert store.write() == 21
        store.sleep(1)
        store.world.plan.add("slow_disk", SlowDisk(node=2, sync_ms=80, rule_id="second"))
        assert store.write() == 10 + 80 + 10
        assert store.world.plan.rule_counts()["second"] == (1, 1)

    def test_ends_its_sync_when_it_is_healed(self) -> None:
        store = Store(standby_delay_ms=0)
        for member in (1, 2):
            store.world.plan.slow_disk(member, 3_600_000)
        is_committed = store.propose()
        store.sleep(0.2)
        assert not is_committed()
        store.world.plan.heal()
        store.world.plan_changed()
        assert store.until(is_committed) == 10

    def test_also_slows_the_sync_of_a_snapshot(self) -> None:
        store = Store(snapshot_log_bytes=2)
        store.world.plan.slow_disk(0, 500)
        state = store.members[0].engine.state
        store.write()
        assert store.until(lambda: state.snapshot and state.snapshot.last == state.log.last) >= 500


@pytest.mark.parametrize("only", [None, "peer", "server"])
def test_a_killed_leader_catches_up_after_its_restart(only: ProcessKind | None) -> None:
    store = Store()
    old = store.members[0]
    old.kill(only)
    assert (old.peer is None, old.application is None) == (only != "server", only != "peer")
    store.until(lambda: store.leader not in (None, old))
    store.write()
    old.start()
    store.until(lambda: old.applier is not None and old.application.machine.total == 2)


def test_a_restart_replays_only_the_log_after_a_snapshot() -> None:
    store = Store(durations=replace(FIXED, link_ms=(1, 1)), snapshot_log_bytes=2000)
    for _ in range(200):
        store.write()
    store.sleep(1)
    member = store.members[1]
    member.kill()
    member.start()
    store.until(lambda: member.applier is not None and member.application.machine.total == 201)
    assert len(member.peer.storage.recovered.entries) < 100
    assert member.application.machine.applied_here < 100


def test_a_member_whose_state_machine_raises_stays_down() -> None:
    world = World(1, 1, RaftConfig(), SETTINGS, Tally, has_user_class=True)
    (member,) = world.members.values()
    world.start()
    world.timeline.play_until(SECOND_US)
    member.peer.propose(join_batches([raw_batch([b""])]), lambda _: None)
    world.timeline.play_until(2 * SECOND_US)
    member.start()
    assert member.peer is None
    assert "ZeroDivisionError" in member.failure


def test_the_restarted_server_of_a_stopped_member_tells_callers_why() -> None:
    store = Store()
    store.propose(b"")
    store.world.timeline.play_until(store.world.timeline.now_us + SECOND_US)
    store.members[0].kill("server")
    store.members[0].start()
    store.sleep(1)
    answers = store.query(0)
    store.until(lambda: answers)
    answer = QUERY_ANSWER.decode(answers[0])
    assert isinstance(answer, MachineStopped)
    assert "ZeroDivisionError" in answer.why


class TestThePeersTimers:
    """They are those of a real peer (raft_actors/peer/replication/timers.py)."""

    @staticmethod
    def times_ms(store: Store, member: int, method: str) -> list[int]:
        """Returns a list that gets the time of each call of this method of the member's engine."""
        engine, times_ms = store.members[member].engine, []
        call = getattr(engine, method)
        setattr(engine, method, lambda: (times_ms.append(engine.now_ms()), call()))
        return times_ms

    def test_a_follower_ticks_every_300_ms_and_every_100_ms_while_it_gets_entries(self) -> None:
        store = Store(standby_delay_ms=0)
        store.sleep(1)
        ticks_ms = self.times_ms(store, 1, "tick")
        store.sleep(2)
        assert {later - earlier for earlier, later in pairwise(ticks_ms)} == {300}
        ticks_ms.clear()
        for _ in range(30):
            store.write()
        assert {later - earlier for earlier, later in pairwise(ticks_ms)} == {100}

    def test_the_first_heartbeat_comes_one_interval_after_the_campaign_began(self) -> None:
        store = Store()
        beats_ms = {member: self.times_ms(store, member, "heartbeat_due") for member in (1, 2)}
        store.members[0].kill()

        def campaigning() -> list[int]:
            return [member for member in beats_ms if store.members[member].engine.state.role is not Role.FOLLOWER]

        store.until(campaigning)
        (first,) = campaigning()
        began_ms = store.members[first].clock.now_ms()
        store.sleep(0.4)
        assert beats_ms[first] == [began_ms + 150, began_ms + 300]

    def test_a_request_behind_a_hung_disk_fails_at_its_deadline(self) -> None:
        store = Store(standby_delay_ms=0, rpc_deadline_ms=700)
        store.sleep(1)
        store.world.plan.slow_disk(1, 3_600_000)
        store.propose()
        failed = (0, 1, "append_entries", "unavailable")
        assert store.until(lambda: failed in store.observer.calls) == pytest.approx(10 + 700 + 10, abs=10)


def test_the_observer_learns_why_calls_between_peers_fail() -> None:
    store = Store()
    store.members[1].kill()
    store.world.plan.isolate(2)
    store.sleep(0.1)
    store.observer.calls.clear()
    store.sleep(5)
    outcomes = {(dst, outcome) for src, dst, _, outcome in store.observer.calls if src == 0}
    assert outcomes == {(1, "unavailable"), (2, "dropped")}


@pytest.mark.parametrize("wrong", [5, (1,), (1, 2, 3), (2, 1), (-1, 1), (0, float("inf")), "12", (True, 2), None])
def test_a_duration_must_be_a_range_of_milliseconds(wrong: Any) -> None:
    with pytest.raises(ConfigError, match="link_ms"):
        Durations(link_ms=wrong)


def test_a_range_may_be_a_list() -> None:
    assert Durations(link_ms=[1, 2.5]) == Durations(link_ms=(1, 2.5))
