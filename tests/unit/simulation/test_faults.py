"""`sim.faults` is the `Faults` of `faults.connect`, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import raft_actors
from raft_actors import Durations, FaultFailed, Simulation, UnsupportedEnvironment, kv
from raft_actors.faults import Faults, Part
from raft_actors.faults.model.rules import Isolate
from tests.support.simulation.programs import reject_a_pause_with_a_slow, reject_invalid_faults

Sim = Simulation[kv.Client]
RESTART_S = 2


@pytest.fixture
def sim() -> Iterator[Sim]:
    with raft_actors.simulate(durations=Durations(restart_ms=(1000 * RESTART_S,) * 2)) as made:
        yield made


def seconds_of(sim: Sim, call: Callable[[], object]) -> float:
    began_s = sim.now_s
    call()
    return sim.now_s - began_s


def lengths_s(sim: Sim) -> list[float | None]:
    """How long each fault lasted; None while it is in force."""
    rows = sim.faults.faults()
    return [None if row["t_end"] is None else round((row["t_end"] - row["t_start"]) / 1e9, 3) for row in rows]


NETWORK_FAULTS: dict[str, Callable[[Faults], str | None]] = {
    "partition": lambda faults: faults.partition(["leader"], ["follower"]),
    "isolate": lambda faults: faults.isolate("follower"),
    "cut": lambda faults: faults.cut("leader", None, held=True),
    "drop": lambda faults: faults.drop(request=0.3, reply=0.3),
    "delay": lambda faults: faults.delay((5, 10)),
    "reorder": lambda faults: faults.reorder(0.5),
    "duplicate": lambda faults: faults.duplicate(0.5),
    "network": lambda faults: faults.network("chain", round_trip_ms={(0, 1): 30, (1, 2): 30}, links=[(0, 1), (1, 2)]),
    "slow_disk": lambda faults: faults.slow_disk("leader", 20),
    "unreliable": lambda faults: faults.unreliable(),
    "long_reordering": lambda faults: faults.long_reordering(),
    "set_rules": lambda faults: faults.set_rules(Isolate(node="follower")),
}
NEEDS_RAY = (
    *("remove_actor", "fail_disk", "repair_disk", "fill_object_store", "free_object_store"),
    *("wipe", "damage", "kill_node"),
)


class TestNetwork:
    @pytest.mark.parametrize("name", NETWORK_FAULTS)
    def test_a_fault_takes_effect_and_ends_when_it_is_removed(self, sim: Sim, name: str) -> None:
        store = sim.connect(timeout_s=60)
        sim.faults.pick("follower")
        began_s, fault = sim.now_s, NETWORK_FAULTS[name](sim.faults)
        assert sim.now_s == began_s
        writes = [store.submit_append("list", [number]) for number in range(5)]
        sim.sleep(3)
        sim.faults.remove(fault)
        assert [row["params"]["took_effect"] for row in sim.faults.faults()] == [True]
        assert lengths_s(sim) == [3]
        for write in writes:
            write.result()
        assert sorted(store.get("list")) == [*range(5)]

    def test_a_network_and_a_slow_disk_add_their_times_to_a_write(self, sim: Sim) -> None:
        store = sim.connect()
        store.put("warm", 1)
        sim.faults.network("wan", round_trip_ms=[[40] * 3] * 3)
        assert 0.04 < seconds_of(sim, lambda: store.put("k", 1)) < 0.05
        sim.sleep(0.1)  # the client has repeated its first slow put, and the next one would wait behind that
        for member in range(3):
            sim.faults.slow_disk(member, 30)
        assert 0.07 < seconds_of(sim, lambda: store.put("k", 2)) < 0.11
        sim.faults.heal()
        sim.sleep(1)
        assert seconds_of(sim, lambda: store.put("k", 3)) < 0.01

    def test_held_messages_are_delivered_and_lost_one_by_one(self, sim: Sim) -> None:
        store = sim.connect("c1", timeout_s=60)
        store.put("k", 1)
        sim.faults.cut("c1", None, part=Part.REQUEST, held=True)
        read = store.submit_get("k")
        sim.faults.lose(*(first := sim.faults.wait_for_held(src="c1")))
        again = sim.faults.wait_for_held(src="c1", timeout_s=0.5)
        assert not {*first} & {*again}
        sim.faults.cut("c1", None, part=Part.REQUEST, held=True)  # replaces the cut, and releases nothing
        while not read.done():
            sim.faults.deliver(*sim.faults.wait_for_held(src="c1"))
            sim.sleep(0.02)
        assert (read.result(), sim.faults.held()) == (1, [])
        with pytest.raises(FaultFailed, match="0 of the 1 expected messages"):
            sim.faults.wait_for_held(timeout_s=100)

    def test_invalid_faults_are_rejected_as_on_ray(self, sim: Sim) -> None:
        reject_invalid_faults(sim.faults)
        with pytest.raises(FaultFailed, match="no 's3' in store"):
            sim.faults.kill("s3")
        sim.connect("leader")
        with pytest.raises(FaultFailed, match="both a role and the label"):
            sim.faults.isolate("leader")
        assert sim.faults.faults() == []

    def test_check_finds_a_fault_without_effect_also_after_the_simulation(self, sim: Sim) -> None:
        sim.faults.delay((1, 2), src="c1")
        sim.connect("c1").put("k", 1)
        sim.faults.check()
        fault = sim.faults.isolate("misspelt")
        sim.close()
        with pytest.raises(FaultFailed, match=f"^{fault} isolate misspelt: these faults had no effect"):
            sim.faults.check()
        assert sim.run.ineffective == [fault]
        assert any(row["delayed"] for row in sim.faults.counts())


class TestProcesses:
    def test_members_and_clients_are_subscribers(self, sim: Sim) -> None:
        sim.connect("c1")
        assert sim.faults.subscribers() == [0, 1, 2, "c1"]

    def test_a_killed_leader_is_replaced_and_returns(self, sim: Sim) -> None:
        store, first = sim.connect("c1"), sim.faults.pick("leader")
        store.put("k", 1)
        sim.faults.kill("leader")
        with pytest.raises(FaultFailed, match="no leader for this fault now"):
            sim.faults.kill("leader")
        assert sim.faults.pick("leader") != first
        assert first not in sim.faults.subscribers()
        sim.sleep(RESTART_S)
        assert (sim.faults.subscribers(), store.get("k")) == ([0, 1, 2, "c1"], 1)

    def test_a_member_that_is_kept_down_returns_only_after_restart(self, sim: Sim) -> None:
        began_s = sim.now_s
        sim.faults.kill(1, 2, stay_down=True)
        sim.faults.kill(1)
        sim.sleep(10)
        with pytest.raises(FaultFailed, match="no leader within 10 s: end the faults"):
            sim.faults.pick("leader")
        sim.faults.restart(1)
        down_s = round(sim.now_s - began_s, 3)
        assert 20 <= down_s <= 20.02, "pick may end one poll after its timeout"
        assert (sim.faults.subscribers(), lengths_s(sim)) == ([0, 1], [down_s, None, 0])
        sim.faults.pick("leader")
        assert [row["params"]["took_effect"] for row in sim.faults.faults()] == [True, True, None]

    def test_the_last_kill_decides_when_a_member_returns(self, sim: Sim) -> None:
        sim.faults.kill(2, stay_down=True)
        sim.faults.restart(2)
        sim.sleep(RESTART_S - 0.1)
        sim.faults.kill(2)
        sim.sleep(RESTART_S - 0.1)
        assert sim.faults.subscribers() == [0, 1]
        sim.sleep(0.2)
        assert sim.faults.subscribers() == [0, 1, 2]

    def test_a_pause_ends_by_itself_and_its_timer_ends_no_later_pause(self, sim: Sim) -> None:
        sim.faults.pause(2, for_s=1)
        sim.sleep(0.5)
        sim.faults.pause(2, for_s=2)
        sim.sleep(1.9)
        assert sim.faults.subscribers() == [0, 1]
        sim.sleep(0.2)
        assert (sim.faults.subscribers(), lengths_s(sim), sim.faults.resume(2)) == ([0, 1, 2], [0.5, 2], False)

    def test_a_kill_ends_the_pause_of_only_its_own_process(self, sim: Sim) -> None:
        sim.faults.pause(2)
        sim.faults.kill("s2")
        sim.sleep(5)
        assert (sim.faults.subscribers(), lengths_s(sim)) == ([0, 1], [None, 0])
        sim.faults.kill(2, only="peer")
        sim.sleep(5)
        assert (sim.faults.subscribers(), lengths_s(sim)) == ([0, 1, 2], [5, 0, 0])

    def test_a_pause_of_a_dead_process_holds_its_successor_back(self, sim: Sim) -> None:
        sim.faults.kill(2)
        sim.faults.pause(2)
        sim.sleep(5)
        assert sim.faults.subscribers() == [0, 1]
        assert sim.faults.resume(2)
        assert sim.faults.subscribers() == [0, 1, 2]

    def test_a_paused_server_answers_no_client_while_its_peer_leads(self, sim: Sim) -> None:
        store, leader = sim.connect(), sim.faults.pick("leader")
        store.put("k", 1)
        sim.faults.pause(leader, only="server", for_s=0.1)
        assert seconds_of(sim, lambda: store.put("k", 2)) > 0.1
        assert sim.faults.pick("leader") == leader

    @pytest.mark.parametrize("leader", range(3))
    def test_a_slow_follower_holds_up_a_write_whichever_member_leads(self, sim: Sim, leader: int) -> None:
        while sim.faults.pick("leader") != leader:
            sim.faults.pause("leader", for_s=2)
            sim.sleep(3)
        store = sim.connect()
        for _ in range(100):  # the leader learns that the paused member is fast again
            store.put("k", 1)
        sim.sleep(0.1)
        assert sim.faults.pick("follower") == (leader + 1) % 3
        sim.faults.slow("follower")
        assert 0.02 < seconds_of(sim, lambda: store.put("k", 2)) < 0.03

    def test_a_pause_and_a_slow_do_not_end_each_other(self, sim: Sim) -> None:
        reject_a_pause_with_a_slow(sim.faults, 2)

    @pytest.mark.parametrize("role", ["leader", "follower"])
    def test_a_slowed_member_keeps_its_role(self, sim: Sim, role: str) -> None:
        sim.faults.slow(role)
        sim.faults.kill(role)
        slowed, killed = (row["target"] for row in sim.faults.faults())
        assert (killed, lengths_s(sim)) == (slowed, [0, 0])

    def test_a_slow_member_runs_only_between_its_stops(self, sim: Sim) -> None:
        sim.faults.slow(2, stop_ms=30, run_ms=10)
        sim.sleep(0.005)
        runs = []
        for _ in range(8):
            runs.append(2 in sim.faults.subscribers())
            sim.sleep(0.01)
        assert runs == [False, False, False, True] * 2
        assert (sim.faults.resume(2), sim.faults.end_slow(2), sim.faults.subscribers()) == (False, True, [0, 1, 2])
        sim.faults.slow(2, stop_ms=0, run_ms=0, for_s=0.1)
        sim.sleep(0.2)
        assert lengths_s(sim) == [0.085, 0.1]

    def test_the_end_of_a_with_block_ends_every_fault(self, sim: Sim) -> None:
        with sim.faults as faults:
            faults.isolate(0)
            faults.pause(1)
            faults.kill(2, stay_down=True)
            sim.sleep(5)
        assert lengths_s(sim) == [5, 5, 5]
        assert sim.faults.subscribers() == [0, 1, 2]
        sim.connect().put("k", 1)

    def test_a_coroutine_can_wait_for_a_leader_and_kill_it(self, sim: Sim) -> None:
        async def strike() -> None:
            for _ in range(3):
                sim.faults.kill(sim.faults.pick("leader"))
                await asyncio.sleep(0.1)

        sim.gather(strike())
        assert [row["params"]["took_effect"] for row in sim.faults.faults()] == [True] * 3


class TestWhatIsNotSimulated:
    @pytest.mark.parametrize("name", NEEDS_RAY)
    def test_a_fault_of_files_actors_or_machines_points_to_ray(self, sim: Sim, name: str) -> None:
        with pytest.raises(UnsupportedEnvironment, match="on Ray"):
            getattr(sim.faults, name)(0)
        assert sim.faults.faults() == []

    def test_another_thread_and_a_closed_simulation_are_rejected(self, sim: Sim) -> None:
        with ThreadPoolExecutor(1) as pool, pytest.raises(UnsupportedEnvironment, match="another thread"):
            pool.submit(sim.faults.isolate, 0).result()
        sim.close()
        with pytest.raises(UnsupportedEnvironment, match="closed"):
            sim.faults.kill(0)
        assert sim.faults.faults() == []


@pytest.mark.slow
def test_a_leader_with_a_slow_disk_is_called_slow_and_not_unreachable(sim: Sim) -> None:
    store, errors = sim.connect(), list[str]()
    store.put("a", 1)
    for member in range(3):
        sim.faults.slow_disk(member, 700)

    async def call(number: int) -> None:
        for _ in range(20):
            try:
                await (store.aio.put(f"k{number}", 1, timeout_s=1) if number % 4 else store.aio.get("a", timeout_s=1))
            except kv.OperationError as error:
                errors.append(str(error))
            await asyncio.sleep(0.1 * number)

    sim.gather(*map(call, range(5)))
    with_leader = [error for error in errors if " s ago" in error]
    assert len(with_leader) > 10
    assert all("but is slow. Its disk" in error and "network" not in error for error in with_leader)
