"""Tests `Faults.skew_clock`: what a clock decides, when a skew ends, and how a run shows it."""

from __future__ import annotations

import asyncio
import json
import math
import time
from pathlib import Path
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors import ConfigError, FaultFailed, UnsupportedEnvironment, analysis, kv, simulate
from raft_actors.analysis.stats.disturbances import stalls
from raft_actors.common.clock import REAL
from raft_actors.faults.control import Faults
from raft_actors.simulation.simulation import Simulation
from raft_actors.simulation.timeline import EventTimeline, MemberClock


def rate_of(sim: Simulation[Any], member: Any = 0, over_s: float = 0.5) -> float:
    clock = sim._world.members[member].clock
    began_us = clock.now_us
    sim.sleep(over_s)
    return round((clock.now_us - began_us) / 1e6 / over_s, 3)


def rows(sim: Simulation[Any]) -> list[tuple[float, float | None]]:
    """Returns each fault's rate and length in seconds."""
    return [
        (row["params"]["rate"], row["t_end"] and round((row["t_end"] - row["t_start"]) / 1e9, 3))
        for row in sim.faults.faults()
    ]


class TestWhatAClockDecides:
    def test_a_fast_leader_expires_a_key_early_and_the_saved_runs_verdict_names_its_clock(self, tmp_path: Path) -> None:
        with simulate(record_dir=tmp_path) as sim:
            store, leader = sim.connect(), sim.faults.pick("leader")
            sim.faults.skew_clock("leader", 2)
            store.put("a", 1, ttl_s=4)
            sim.sleep(1.5)
            assert "a" in store
            sim.sleep(1.5)
            assert "a" not in store
        run = analysis.load_run(sim.run.path)
        verdict = analysis.check_run(run)
        assert verdict.judgement.name == "ILLEGAL"
        assert verdict.reasons[-1].startswith(f"the clock of member {leader} ran at 2 times the true rate")
        assert list(analysis.summary(run, by="fault").reset_index()["fault"].unique()) == ["skew_clock leader rate=2"]

    def test_a_verdict_that_is_ok_blames_no_clock(self) -> None:
        with simulate() as sim:
            sim.faults.skew_clock(0, 0.5)
            sim.connect().put("a", 1)
        verdict = analysis.check_run(sim.run)
        assert verdict
        assert not verdict.reasons

    @pytest.mark.parametrize(("rate", "overlaps"), [(0.834, False), (0.6, True)])
    def test_two_clients_hold_a_lock_only_outside_the_bound(self, rate: float, overlaps: bool) -> None:
        with simulate(seed=1) as sim:
            ann, bob = sim.connect("ann"), sim.connect("bob")
            sim.faults.skew_clock("ann", rate)
            held = ann.lock("l", ttl_s=5).acquire()
            sim.faults.isolate("ann")
            bob.lock("l", ttl_s=5).acquire()
            assert held.alive is overlaps

    def test_no_holder_outlasts_its_lease_while_the_clocks_are_slewed_apart(self) -> None:
        with simulate(seed=1) as sim:
            ann, bob = sim.connect("ann"), sim.connect("bob")
            sim.faults.skew_clock("ann", 11 / 12)
            sim.faults.skew_clock("leader", 13 / 12)
            ann.queue("q").put("job")
            claim = ann.queue("q").claim()
            assert claim is not None
            held = [claim, ann.lease(), ann.semaphore("s", permits=2).acquire(), ann.lock("l").acquire()]
            sim.faults.isolate("ann")
            bob.lock("l").acquire()
            assert [each.alive for each in held] == [False] * 4

    def test_a_fast_client_renews_in_time_for_its_own_clock(self) -> None:
        with simulate() as sim:
            ann = sim.connect("ann")
            sim.faults.skew_clock("ann", 20)
            with ann.lock("l", ttl_s=5) as held:
                sim.sleep(1)
                assert held.alive

    def test_a_tasks_time_follows_its_clock_even_in_the_middle_of_a_sleep(self) -> None:
        def work() -> tuple[float, float]:
            began_s, began_at = time.monotonic(), time.time()
            time.sleep(4)
            asyncio.run(asyncio.sleep(4))
            return time.monotonic() - began_s, time.time() - began_at

        with simulate() as sim:
            began_s, task = sim.now_s, sim.task(work, label="ann")
            sim.sleep(1)
            sim.faults.skew_clock("ann", 10, jump_s=2)
            assert sim.gather(task) == [pytest.approx((8, 8), abs=0.01)]
            assert sim.now_s - began_s == pytest.approx(1.5, abs=0.01)

    @pytest.mark.parametrize("unit", ["", "_ns"])
    @pytest.mark.parametrize(
        "clock", ["time", "monotonic", "perf_counter", "CLOCK_MONOTONIC", "CLOCK_MONOTONIC_RAW", "CLOCK_REALTIME"]
    )
    def test_every_clock_of_elapsed_time_is_virtual_in_a_task(self, clock: str, unit: str) -> None:
        name, ids = ("clock_gettime", [getattr(time, clock)]) if clock.isupper() else (clock, [])

        def work() -> float:
            began = getattr(time, name + unit)(*ids)
            time.sleep(3)
            return float(getattr(time, name + unit)(*ids) - began)

        with simulate(members=1) as sim:
            assert sim.gather(sim.task(work)) == [pytest.approx(3e9 if unit else 3)]

    def test_cpu_time_and_the_clock_of_a_real_lease_stay_real_in_a_task(self) -> None:
        def read() -> tuple[float, float]:
            return time.clock_gettime(time.CLOCK_PROCESS_CPUTIME_ID), REAL.lease_clock_s()

        with simulate(members=1) as sim:
            readings = zip(read(), *sim.gather(sim.task(read)), read(), strict=True)
        assert all(before <= in_task <= after for before, in_task, after in readings)

    @pytest.mark.parametrize("clock", [time.perf_counter, time.monotonic])
    def test_a_remote_function_may_hold_a_clock_that_was_imported_by_name(self, clock: Any) -> None:
        with simulate(members=1) as sim:
            assert sim.gather(sim.task(lambda: ray.get(ray.remote(lambda: clock).remote()))) == [clock]

    def test_the_timers_that_a_jump_passes_ring_in_their_order(self) -> None:
        timeline = EventTimeline()
        clock, rung = MemberClock(timeline), list[int]()
        for at_s in 3, 1, 2:
            clock.at(at_s * 10**12, None, rung.append, at_s)
        clock.skew(1, 5)
        timeline.play_until(0)
        assert rung == [1, 2, 3]

    def test_the_timers_of_a_nearly_stopped_clock_recover_when_the_skew_ends(self) -> None:
        with simulate() as sim:
            for member in range(3):
                sim.faults.skew_clock(member, 0.001)
            sim.faults.kill("leader", stay_down=True)
            sim.sleep(2)
            sim.faults.heal()
            sim.faults.kill(sim.faults.pick("leader", timeout_s=3))


class TestARunHasTrueTimes:
    @pytest.mark.parametrize("rate", [0.25, 2])
    def test_of_a_servers_wait_and_of_a_snapshot(self, rate: float) -> None:
        durations = raft_actors.Durations(disk_ms=(20, 20), snapshot_mb_per_s=0.1)
        with simulate(1, durations=durations, config=raft_actors.RaftConfig(snapshot_log_bytes=20_000)) as sim:
            store = sim.connect()
            sim.faults.skew_clock(0, rate)
            store.put("a", bytes(50_000))
            sim.sleep(3)
        assert sim.run.ops["server_wait_us"][0] / 1000 == pytest.approx(sim.run.ops["latency_ms"][0], abs=3)
        assert 500 < json.loads(sim.run.events.query("kind == 'snapshot'")["details"].iloc[0])["ms"] < 700

    def test_a_jump_is_no_stall_and_a_pause_has_its_true_length(self) -> None:
        with simulate() as sim:
            sim.faults.skew_clock(1, 10, jump_s=5)
            sim.sleep(0.5)
            sim.faults.pause(1, only="server", for_s=0.5)
            sim.sleep(1)
        assert list(stalls(sim.run)["stall_ms"]) == [pytest.approx(450, abs=50)]

    @pytest.mark.parametrize(("rate", "jump_s"), [(0.5, 0), (2, 0), (1, 1)])
    def test_of_a_tasks_due_times(self, rate: float, jump_s: float) -> None:
        def work() -> None:
            store = kv.connect()
            for due_at, now_s in [(sim.due_at, lambda: sim.now_s), (kv.due_at, time.monotonic)] * 2:
                with due_at(now_s()):
                    sim.faults.skew_clock("ann", rate, jump_s)
                    time.sleep(0.1 * rate)
                    with store.span("job"):
                        pass
                    store.put("a", 1)

        with simulate() as sim:
            sim.sleep(2)
            sim.gather(sim.task(work, label="ann"))
        for rows in sim.run.ops, sim.run.spans.query("marked"):
            assert list(rows["t_invoke"] - rows["t_intended"]) == [pytest.approx(1e8, abs=1e5)] * 4


class TestWhenASkewEnds:
    def test_the_newest_replaces_the_others_until_its_time_is_over(self) -> None:
        with simulate() as sim:
            sim.faults.skew_clock(0, 0.9, for_s=0.7)
            assert rate_of(sim) == 0.9
            sim.faults.skew_clock("s0", 1.1, for_s=1)
            assert [rate_of(sim) for _ in range(3)] == [1.1, 1.1, 1]
            assert rows(sim) == [(0.9, 0.5), (1.1, 1)]

    def test_heal_and_the_true_rate_end_it_and_a_jump_is_over_at_once(self) -> None:
        with simulate() as sim:
            sim.faults.skew_clock(0, 0.9)
            sim.faults.skew_clock(1, 0.8)
            sim.faults.skew_clock(0, 1)
            sim.faults.skew_clock(2, 1, 0.1)
            assert (rate_of(sim, 0), rate_of(sim, 1)) == (1, 0.8)
            sim.faults.heal()
            assert rate_of(sim, 1) == 1
            assert rows(sim) == [(0.9, 0), (0.8, 1), (1, 0)]
            sim.faults.check()

    def test_it_outlasts_a_kill_of_a_member_or_a_task(self) -> None:
        with simulate() as sim:
            task = sim.task(lambda: time.sleep(2) or time.monotonic(), label="ann")
            sim.faults.skew_clock(0, 0.9)
            sim.faults.skew_clock("ann", 1, jump_s=100)
            sim.sleep(0.1)
            sim.faults.kill(0, "ann")
            assert sim.gather(task)[0] == pytest.approx(sim.now_s + 100, abs=0.01)
            assert sim._world.members[0].peer is not None
            assert rate_of(sim) == 0.9
            assert sim.faults.faults()[0]["t_end"] is None

    def test_it_ends_with_the_machine_that_it_hit(self) -> None:
        with simulate() as sim:
            sim.faults.skew_clock(1, 0.9)
            sim.membership.replace(1)
            assert rate_of(sim, 1) == 1
            assert sim.faults.faults()[0]["t_end"] is not None

    def test_a_played_skew_returns_after_a_newer_one_without_jumping_again(self) -> None:
        with simulate() as sim:
            sim.faults.play([(0, 1.5, "skew_clock", 0, 0.9, {"jump_s": 0.1}), (0.5, 0.5, "skew_clock", 0, 1.1)])
            assert [rate_of(sim) for _ in range(4)] == [1.1, 1.1, 0.9, 1]
            assert rows(sim) == [(0.9, 0.5), (1.1, 0.5), (0.9, 0.5)]
            assert json.loads(sim.run.faults["params"].iloc[-1])["continues"] == "f1"
            sim.faults.check()

    def test_a_played_skew_that_is_never_in_force_fails_the_check(self) -> None:
        with simulate() as sim:
            sim.faults.play([(0, 0.1, "skew_clock", 0, 0.9), (0, 0.1, "skew_clock", 0, 1.1)])
            sim.sleep(0.2)
            with pytest.raises(FaultFailed, match="never in force"):
                sim.faults.check()


class TestBadInput:
    def test_nothing_is_injected(self) -> None:
        with simulate() as sim:
            wrong: list[Any] = [{"rate": each} for each in (0, -1, math.nan, math.inf, True, "2")]
            wrong += [{"rate": 1, name: each} for name in ("jump_s", "for_s") for each in (-1, math.nan, math.inf)]
            for arguments in wrong:
                with pytest.raises(ConfigError):
                    sim.faults.skew_clock(0, **arguments)
                with pytest.raises(ConfigError):
                    sim.faults.play([(0, 1, "skew_clock", 0, arguments)])
            for node in 3, "s3", "nobody", -1, None:
                with pytest.raises((FaultFailed, ConfigError)):
                    sim.faults.skew_clock(node, 2)  # type: ignore[arg-type]
            assert sim.faults.faults() == []

    def test_a_store_on_ray_rejects_it_before_asking_its_injector(self) -> None:
        faults = Faults("real", None)  # type: ignore[arg-type]
        with pytest.raises(UnsupportedEnvironment, match=r"raft_actors\.simulate"):
            faults.skew_clock(0, 2)
        with pytest.raises(ConfigError, match=r"raft_actors\.simulate"):
            faults.play([(0, 1, "skew_clock", 0, 2)])


def with_skews(sim: Simulation[kv.Client], limit_s: float = 1) -> None:
    store, began_s = sim.connect("ann", timeout_s=None), sim.now_s
    sim.faults.play([(0, 60, "skew_clock", "ann", 0.5)])
    sim.faults.skew_clock(0, 1.1)
    store.put("a", 1)
    store.put("a", 2)
    assert sim.now_s - began_s < limit_s


class TestExplore:
    def test_a_scenarios_skews_are_not_counted_as_faults_of_the_search(self) -> None:
        result = raft_actors.explore(lambda sim: with_skews(sim, math.inf), runs=2)
        assert result["faults"]
        assert "skew_clock" not in result["faults"]

    @pytest.mark.slow
    def test_they_stay_while_a_failure_is_shrunk_and_replayed(self) -> None:
        with pytest.raises(raft_actors.Counterexample) as raised:
            raft_actors.explore(with_skews, runs=20)
        found = raised.value
        assert len(found.faults) == 1
        assert list(found.run.faults["kind"]).count("skew_clock") == 2
        with pytest.raises(AssertionError):
            exec(found.code, {"with_skews": with_skews})
