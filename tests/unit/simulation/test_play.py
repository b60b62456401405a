"""`Faults.play` starts a list of faults, and the lists that `explore` and `bench --chaos` draw are valid."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

import raft_actors
from raft_actors import ConfigError, FaultFailed, Simulation, kv
from raft_actors.faults.fault_lists import WAITING_MAX, read_list
from raft_actors.faults.random_lists import MEMBER_KINDS, draw_list, draw_series
from raft_actors.simulation.explore.report import _in_words
from tests.support.simulation.programs import overlap_entries, play_lists

Sim = Simulation[kv.Client]


@pytest.fixture
def sim() -> Iterator[Sim]:
    with raft_actors.simulate(time_limit_s=60) as made:
        made.faults.pick("follower")
        yield made


def periods(sim: Sim, since_s: float) -> list[tuple[str, float, float | None]]:
    def seconds(ns: int | None) -> Any:
        return None if ns is None else round(ns / 1e9 - since_s, 3)

    return [(row["kind"], seconds(row["t_start"]), seconds(row["t_end"])) for row in sim.faults.faults()]


def play_for(sim: Sim, seconds: float, *entries: tuple[Any, ...]) -> float:
    """Returns when the list began."""
    began_s = sim.now_s
    sim.faults.play(entries)
    sim.sleep(seconds)
    return began_s


def test_a_list_does_the_same_as_on_ray(sim: Sim) -> None:
    def until(condition: Callable[[], object]) -> None:
        while not condition():
            sim.sleep(0.1)

    overlap_entries(sim.faults, until, 0.2)
    sim.faults.check()
    sim.faults.pick("follower")
    play_lists(sim.faults, until)


def test_times_count_from_play_and_a_list_survives_json(sim: Sim) -> None:
    listed = [(1, 0.5, "delay", (5, 5)), (0.25, 1, "slow", "follower"), (0.5, 1, "kill", 2, {"stay_down": True})]
    began_s = sim.now_s
    sim.faults.play(json.loads(json.dumps(listed)))
    assert sim.now_s == began_s
    sim.sleep(2)
    assert periods(sim, began_s) == [("slow", 0.25, 1.25), ("kill", 0.5, 1.5), ("delay", 1, 1.5)]


def test_a_role_is_resolved_when_its_fault_begins_and_a_vacant_one_is_skipped(sim: Sim) -> None:
    first = sim.faults.pick("leader")
    sim.faults.play([(0, 9, "isolate", "leader"), (0.1, 1, "kill", "leader"), (4, 1, "pause", "leader")])
    sim.sleep(3.9)
    second = sim.faults.pick("leader")
    sim.sleep(0.2)
    assert first != second
    targets = [(row["kind"], row["target"]) for row in sim.faults.faults()]
    assert targets == [("isolate", str(first)), ("pause", str(second))]


def test_heal_stops_the_list_and_spares_the_callers_own_pause_and_downtime(sim: Sim) -> None:
    began_s = sim.now_s
    sim.faults.play([(0, 9, "pause", 1), (0, 9, "kill", 2, {"stay_down": True}), (2, 1, "kill", 0)])
    sim.sleep(1)
    sim.faults.pause(1)
    sim.faults.kill(2, stay_down=True)
    sim.faults.heal()
    sim.sleep(10)
    assert periods(sim, began_s) == [("pause", 0, 1), ("kill", 0, 1), ("pause", 1, None), ("kill", 1, None)]


def test_the_rest_of_the_callers_own_fault_outlasts_a_played_one_and_is_checked(sim: Sim) -> None:
    sim.faults.drop(request=0.1, reply=0.1, src=0)
    sim.faults.isolate("misspelt")
    sim.faults.play([(0, 1, "drop", {"request": 0.2, "src": 0})])
    sim.sleep(2)
    assert [row["kind"] for row in sim.faults.faults() if row["t_end"] is None] == ["isolate", "drop"]
    with pytest.raises(FaultFailed, match="isolate misspelt"):
        sim.faults.check()


@pytest.mark.parametrize(
    ("entry", "said"),
    [
        ("kill", "write a start, a length"),
        ((0, "kill", 1), "write a start, a length"),
        ((-1, 1, "kill", 1), "start=-1"),
        ((0, float("inf"), "pause", 1), "length=inf"),
        ((0, 1, "wipe", 1), "cannot have 'wipe'"),
        ((0, 1, "kill"), "injects nothing"),
        ((0, 1, "kill", "ann"), "cannot target clients"),
        ((0, 1, "kill", 1, {"stay_down": "no"}), "True or False"),
        ((0, 1, "pause", 1, {"for_s": 1}), "unexpected keyword argument 'for_s'"),
        ((0, 1, "isolate", "Leader"), "names no member"),
        ((0, 1, "drop", {"request": 2}), "from 0 to 1"),
    ],
)
def test_a_list_with_an_invalid_entry_is_not_played(entry: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=rf"faults\[1\] is invalid.*{said}"):
        read_list([(0, 1, "kill", 0), entry])


def test_the_waiting_faults_are_bounded(sim: Sim) -> None:
    sim.faults.play([(9, 1, "kill", 0)] * WAITING_MAX)
    with pytest.raises(ConfigError, match="play it in parts"):
        sim.faults.play([(9, 1, "kill", 0)])
    sim.faults.heal()
    sim.faults.play([(9, 1, "kill", 0)])


@pytest.mark.parametrize("members", [1, 2, 5])
def test_random_lists_are_valid_and_have_every_kind_but_few_at_a_time(members: int) -> None:
    lists = [draw_list(Random(seed), ["ann"], members, 1.0) for seed in range(100)]
    of_members = [{each[2] for each in listed if "ann" not in str(each)} for listed in lists]
    series = draw_series(Random(0), ["ann"], members, 120)
    kinds = set(MEMBER_KINDS) - ({"partition"} if members == 1 else set())
    assert set().union(*of_members) == kinds == {each[2] for each in series}
    assert {len(each) for each in of_members} == {0, 1, 2}
    assert max(each[0] for each in series) < 120
    for listed in (*lists, series):
        assert len(read_list(listed)) == len(list(map(_in_words, listed))) > 0
