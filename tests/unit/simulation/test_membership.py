"""`Simulation.membership`: the real `Members` in virtual time, and what a change does to the faults in force."""

from __future__ import annotations

import asyncio
import json
import pickle
import time
import traceback
from collections.abc import Callable
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors import FaultFailed, Members, MembershipError, Simulation, UnsupportedEnvironment, kv, simulate

pytestmark = pytest.mark.long


def slots(sim: Simulation[Any]) -> dict[int, str]:
    return {row.id: row.is_ for row in sim.membership.list()}


def voters(*ids: int) -> dict[int, str]:
    return dict.fromkeys(ids, "voter")


class TestCalls:
    def test_a_new_member_is_a_learner_first_and_can_lead(self) -> None:
        with simulate(seed=1) as sim:
            assert type(sim.membership) is Members
            store, lines = sim.connect(), list[str]()
            store.put("a", 1)
            assert sim.membership.add(on_progress=lines.append) == 3
            assert lines[0].startswith("starting member 3")
            assert any(line.startswith("replicating to member 3") for line in lines)
            assert sim.membership.move_leader(3) == 3 == sim.faults.pick("leader")
            assert store.get("a") == 1
        assert sim.run.meta["cluster_size"] == 3

    def test_a_client_outlives_all_the_first_members(self) -> None:
        with simulate(1, config=raft_actors.RaftConfig(snapshot_log_bytes=2000)) as sim:
            store = sim.connect()
            with store.watch("w") as watch:
                for number in range(20):
                    store.put("a", bytes([number]) * 500)
                sim.membership.add(7)
                sim.membership.remove(0)
                assert slots(sim) == voters(7)
                assert store.get("a") == bytes([19]) * 500
                store.put("w", 1)
                assert next(iter(watch)).value == 1
        assert '"fetched"' in "".join(sim.run.events.query("member == 7 and kind == 'snapshot'")["details"])

    def test_a_learner_is_promoted_only_once_it_has_caught_up(self) -> None:
        with simulate() as sim:
            adding = sim.task(sim.membership.add)
            sim.sleep(1)
            sim.faults.isolate(3)
            sim.sleep(4)
            with pytest.raises(MembershipError, match="lags too far"):
                sim.membership.promote(3)
            sim.faults.heal()
            sim.gather(adding)
            with pytest.raises(MembershipError, match="votes already"):
                sim.membership.promote(3)

    @pytest.mark.parametrize(
        "call", [Members.rebalance, lambda members: members.add(node="a"), lambda members: members.replace(1, node="a")]
    )
    def test_what_needs_rays_nodes_changes_nothing(self, call: Callable[[Members], object]) -> None:
        with simulate() as sim:
            with pytest.raises(UnsupportedEnvironment, match="Ray's nodes"):
                call(sim.membership)
            assert slots(sim) == voters(0, 1, 2)

    def test_a_change_that_cannot_finish_times_out_in_virtual_time_and_the_advice_works(self) -> None:
        with simulate() as sim:
            sim.faults.cut(None, None, method="join")
            with pytest.raises(MembershipError, match=r"not a voter yet.*with `membership\.list\(\)`") as caught:
                sim.membership.add(timeout_s=8)
            assert caught.value.outcome == "unknown"
            assert 8 < sim.now_s < 9
            assert slots(sim)[3] == "learner"
            sim.faults.heal()
            assert sim.membership.add(3) == 3

    def test_no_error_in_a_traceback_advises_a_shell_command(self) -> None:
        def remove_later() -> None:
            time.sleep(3)
            kv.membership("jobs").remove(3)

        with simulate() as sim:
            sim.faults.cut(None, None, method="join")
            sim.task(remove_later)
            with pytest.raises(MembershipError, match=r"no member 3.*may already have taken effect") as caught:
                sim.membership.add()
            shown = "".join(traceback.format_exception(caught.value))
            assert (shown.count("see `membership.list()`"), shown.count("`raft-kv")) == (2, 0)

    def test_the_advice_of_a_rejected_removal_finds_the_unreachable_member(self) -> None:
        with simulate() as sim:
            down, other = {0, 1, 2} - {sim.faults.pick("leader")}
            sim.faults.isolate(down)
            sim.sleep(3)
            with pytest.raises(MembershipError, match=r"unreachable members with `membership\.list\(\)`"):
                sim.membership.remove(other)
            assert [row.id for row in sim.membership.list() if (row.silent_ms or 0) > 1000] == [down]

    def test_without_a_majority_nothing_is_changed(self) -> None:
        with simulate() as sim:
            sim.faults.partition([0], [1], [2])
            with pytest.raises(MembershipError, match="no leader that a majority confirms") as caught:
                sim.membership.remove(1, timeout_s=3)
            assert caught.value.outcome == "not_done"
            sim.faults.heal()
            assert slots(sim) == voters(0, 1, 2)

    def test_the_handle_stays_in_its_simulation(self) -> None:
        with simulate() as sim, pytest.raises(UnsupportedEnvironment, match="copies"):
            pickle.dumps(sim.membership)
        with pytest.raises(UnsupportedEnvironment, match="closed"):
            sim.membership.list()


class TestCallers:
    def test_a_task_a_coroutine_and_a_remote_function_find_the_members(self) -> None:
        @ray.remote
        def remove(members: Members) -> None:
            members.remove(1)

        async def add() -> int:
            await asyncio.sleep(0.1)
            return kv.membership("jobs").add()

        with simulate() as sim:
            assert sim.gather(sim.task(add)) == [3]
            sim.gather(sim.task(lambda: ray.get(remove.remote(kv.membership("jobs")))))
            assert slots(sim) == voters(0, 2, 3)

    def test_the_keeper_finishes_the_change_of_a_killed_task(self) -> None:
        with simulate() as sim:
            sim.task(sim.membership.replace, 1, label="operator", at_most_once=True)
            while slots(sim)[1] == "voter":
                pass
            sim.faults.kill("operator")
            sim.sleep(5)
            assert slots(sim) == voters(0, 1, 2)

    def test_explore_finds_that_a_repeated_removal_fails(self) -> None:
        def scenario(sim: Simulation[Any]) -> None:
            def operate() -> None:
                kv.membership().remove(2, timeout_s=None)
                kv.connect().put("removed", 2, timeout_s=None)

            sim.gather(sim.task(operate))

        with pytest.raises(raft_actors.Counterexample, match="has no member 2"):
            raft_actors.explore(scenario, runs=30)


class TestAFaultFollowsItsMachine:
    def test_the_successor_of_a_member_that_stays_down_restarts_after_a_kill(self) -> None:
        with simulate() as sim:
            sim.connect().put("a", 1)
            sim.faults.kill(1, stay_down=True)
            sim.membership.replace(1)
            sim.faults.kill(1)
            sim.faults.kill(0, stay_down=True)
            assert sim.connect().get("a", timeout_s=15) == 1
        assert sim.run.faults["t_end"].notna().tolist() == [True, True, False]

    @pytest.mark.parametrize(
        "inject",
        [
            lambda faults: faults.pause(1),
            lambda faults: faults.slow(1),
            lambda faults: faults.skew_clock(1, 0.5),
            lambda faults: faults.isolate(1),
            lambda faults: faults.cut(0, 1),
            lambda faults: faults.slow_disk(1, 9000),
            lambda faults: faults.partition([0, 2], [1]),
            lambda faults: faults.play([(0, 30, "kill", 1)]),
        ],
    )
    def test_it_ends_with_a_replacement(self, inject: Callable[[Any], object]) -> None:
        with simulate() as sim:
            inject(sim.faults)
            sim.sleep(0.1)
            sim.membership.replace(1, timeout_s=6)
        assert sim.run.faults["t_end"].notna().tolist() == [True]

    def test_a_partition_continues_without_the_machine(self) -> None:
        with simulate(5) as sim:
            sim.faults.partition([0, 1, 2], [3, 4])
            sim.membership.replace(4, timeout_s=6)
            assert [row.id for row in sim.membership.list() if row.silent_ms > 1000] == [3]
        assert sim.run.faults["target"].tolist() == ["0,1,2|3,4", "0,1,2|3"]
        assert json.loads(sim.run.faults["params"][1])["continues"] == "f1"

    @pytest.mark.parametrize("after_s", [0.5, 2.9])
    @pytest.mark.parametrize("kind", ["kill", "pause"])
    def test_it_holds_a_new_member_back(self, kind: str, after_s: float) -> None:
        with simulate(durations=raft_actors.Durations(restart_ms=(2700, 2700))) as sim:
            adding = sim.task(sim.membership.add)
            sim.sleep(after_s)
            sim.faults.kill(3, stay_down=True) if kind == "kill" else sim.faults.pause(3)
            sim.sleep(6)
            assert slots(sim)[3] != "voter"
            sim.faults.restart(3) if kind == "kill" else sim.faults.resume(3)
            assert sim.gather(adding) == [3]

    def test_a_removed_member_takes_no_fault(self) -> None:
        with simulate() as sim:
            sim.faults.kill(1)
            sim.membership.remove(1)
            sim.sleep(3)  # its restart was due
            for inject in sim.faults.pause, sim.faults.kill, sim.faults.isolate:
                with pytest.raises(FaultFailed, match=r"there is no 1 .* \[0, 2\]"):
                    inject(1)
