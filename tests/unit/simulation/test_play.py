"""`Faults.play` starts a list of faults, and the lists that `explore` and `bench --chaos` draw are valid."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

import raft_actors
from raft_actors import ConfigError, FaultFailed, Simulation, kv
from raft_actors.core.types import MemberId
from raft_actors.faults import Faults
from raft_actors.faults.fault_lists import WAITING_MAX, read_list
from raft_actors.faults.random_lists import MEMBER_KINDS, draw_list, draw_series
from raft_actors.faults.validation import process_names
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


def messages_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


class TestOverlaps:
    @pytest.mark.parametrize(
        ("outer", "inner"),
        [
            (("delay", (5, 5)), ("delay", (90, 90))),
            (("drop", {"request": 0.1, "dst": 1}), ("drop", {"request": 0.9, "dst": 1})),
            (("isolate", 1), ("isolate", 1, {"held": True})),
            (("cut", 0, 1), ("cut", 0, 1)),
            (("partition", [0], [1, 2]), ("partition", [0, 1], [2])),
            (("reorder", 0.1), ("reorder", 0.5)),
            (("duplicate", 0.1), ("duplicate", 0.5)),
            (("slow_disk", 1, 5), ("slow_disk", 1, 50)),
            (("unreliable",), ("unreliable",)),
            (("long_delays",), ("long_delays", False)),
            (
                ("network", "wan", {"round_trip_ms": {(0, 1): 9}, "links": [(0, 1), (1, 2)]}),
                ("network", "chain", {"links": [(0, 2), (1, 2)]}),
            ),
            (("slow", 1, {"stop_ms": 5}), ("slow", 1, {"stop_ms": 90})),
            (("slow", 1), ("pause", 1)),
            (("pause", 1), ("slow", 1)),
        ],
        ids=lambda entry: entry[0],
    )
    def test_a_long_entry_returns_after_a_short_one(self, sim: Sim, outer: Any, inner: Any) -> None:
        began_s = play_for(sim, 4, (0, 3, *outer), (1, 0.5, *inner))
        assert periods(sim, began_s) == [(outer[0], 0, 1), (inner[0], 1, 1.5), (outer[0], 1.5, 3)]
        first, _, last = sim.faults.faults()
        assert last["params"]["continues"] == first["fault_id"]
        assert all(last["params"].get(name) == first["params"].get(name) for name in ("rules", "stop_ms", "for_s"))

    @pytest.mark.parametrize("order", [1, -1])
    @pytest.mark.parametrize(
        ("short", "long"),
        [
            (("delay", (50, 50)), ("delay", (10, 10))),
            (("isolate", 1, {"held": True}), ("isolate", 1)),
            (("pause", 1), ("slow", 1)),
            (("slow", 1), ("pause", 1)),
        ],
        ids=lambda entry: entry[0],
    )
    def test_at_equal_starts_the_shorter_entry_is_in_force(self, sim: Sim, short: Any, long: Any, order: int) -> None:
        began_s = play_for(sim, 2, *[(0, 0.5, *short), (0, 1.5, *long)][::order])
        assert periods(sim, began_s) == [(long[0], 0, 0), (short[0], 0, 0.5), (long[0], 0.5, 1.5)]
        sim.faults.check()

    def test_a_kill_keeps_its_place_among_entries_with_its_start(self, sim: Sim) -> None:
        began_s = play_for(sim, 2, (0, 0, "kill", 1), (0, 1, "pause", 1))
        assert periods(sim, began_s) == [("kill", 0, 0), ("pause", 0, 1)]

    def test_a_client_meets_the_delay_that_has_returned(self, sim: Sim) -> None:
        store = sim.connect("ann")
        store.put("k", 0)
        play_for(sim, 7, (0, 20, "delay", (100, 100), {"src": "ann"}), (5, 1, "delay", (900, 900), {"src": "ann"}))
        began_s = sim.now_s
        store.put("k", 1)
        assert 0.1 < sim.now_s - began_s < 0.2
        assert sim.faults.faults()[-1]["params"]["took_effect"]

    def test_the_scope_is_the_member_and_not_its_role(self, sim: Sim) -> None:
        leader = sim.faults.pick("leader")
        began_s = play_for(sim, 4, (0, 3, "slow_disk", leader, 5), (1, 1, "slow_disk", "leader", 9))
        assert [period[1:] for period in periods(sim, began_s)] == [(0, 1), (1, 2), (2, 3)]

    @pytest.mark.parametrize("fault", [("pause", 1), ("kill", 1, {"stay_down": True})], ids=["pause", "downtime"])
    def test_a_stop_inside_a_longer_one_changes_nothing_and_a_later_end_counts(self, sim: Sim, fault: Any) -> None:
        began_s = play_for(sim, 9, (0, 3, *fault), (1, 1, *fault), (2.5, 2, *fault))
        assert periods(sim, began_s) == [(fault[0], 0, 2.5), (fault[0], 2.5, 4.5)]

    @pytest.mark.parametrize("seed", range(8))
    def test_the_newest_running_entry_of_each_scope_is_in_force(self, sim: Sim, seed: int) -> None:
        rng, entries = Random(seed), list[Any]()
        for number in range(1, 25):  # each entry is known by its number, and no two times are equal
            legs = rng.choice([["request"], ["reply"], ["request", "reply"]])
            only = {"only": rng.choice(["peer", "server", None])}
            drop = ("drop", dict.fromkeys(legs, number / 100))
            fault = rng.choice([drop, drop, ("slow", 1, {"stop_ms": number, **only}), ("pause", 2, only)])
            entries.append((rng.randrange(10) / 10 + number / 1000, rng.randrange(1, 10) / 10, *fault))
        sim.faults.play(entries)
        sim.sleep(0.05)
        for tick in range(20):
            expected: dict[object, object] = {}
            for start_s, length_s, method, *arguments in sorted(entries):
                if start_s < 0.05 + tick / 10 < start_s + length_s and method == "drop":
                    expected |= arguments[0]
                elif start_s < 0.05 + tick / 10 < start_s + length_s:
                    expected |= dict.fromkeys(
                        process_names(arguments[0], arguments[1]["only"]), arguments[1].get("stop_ms")
                    )
            active = sim._injector._process_faults._lasting.active
            found: dict[object, object] = {name: each.fault.params.get("stop_ms") for (_, name), each in active.items()}
            found |= {rule.part: rule.probability for rule in sim._world.plan.rules}
            assert found == expected
            server, peer = sim._world.members[MemberId(2)].application, sim._world.members[MemberId(2)].peer
            assert (peer and peer.paused, server and server.paused) == (2 in expected, "s2" in expected)
            sim.sleep(0.1)
        assert None not in [row["t_end"] for row in sim.faults.faults()]

    @pytest.mark.parametrize(
        ("outer", "inner", "interfere"),
        [
            (("delay", (5, 5)), ("delay", (9, 9)), Faults.heal),
            (("delay", (5, 5)), ("delay", (9, 9)), lambda faults: faults.remove("f1")),
            (("delay", (5, 5)), ("delay", (9, 9)), lambda faults: faults.remove("f2")),
            (("delay", (5, 5)), ("delay", (9, 9)), lambda faults: faults.delay((1, 1))),
            (("delay", (5, 5)), ("delay", (9, 9)), lambda faults: faults.remove(faults.delay((1, 1)))),
            (("delay", (5, 5)), ("delay", (9, 9)), Faults.set_rules),
            (("unreliable",), ("unreliable",), lambda faults: faults.unreliable(False)),
            (("slow", 1), ("slow", 1), Faults.heal),
            (("slow", 1), ("slow", 1), lambda faults: faults.end_slow(1)),
            (("slow", 1), ("slow", 1), lambda faults: faults.slow(1, for_s=0.1)),
            (("slow", 1), ("slow", 1), lambda faults: faults.kill(1)),
            (("slow", 1), ("pause", 1), lambda faults: faults.resume(1)),
            (("slow", 1), ("pause", 1), lambda faults: faults.end_slow(1)),
        ],
    )
    def test_nothing_returns_once_the_caller_has_stepped_in(
        self, sim: Sim, outer: Any, inner: Any, interfere: Any
    ) -> None:
        play_for(sim, 1, (0, 9, *outer), (0.5, 1, *inner), (2, 0.1, *inner))
        interfere(sim.faults)
        sim.sleep(2)
        assert [row for row in sim.faults.faults() if "continues" in row["params"]] == []


class TestListsThatDoNothing:
    @pytest.mark.parametrize(
        "fault", [("kill", 3), ("pause", "s3"), ("slow", 3), ("isolate", 3), ("partition", [0], [3])], ids=str
    )
    def test_a_member_that_never_existed(self, sim: Sim, caplog: pytest.LogCaptureFixture, fault: Any) -> None:
        play_for(sim, 1, (0, 0.1, "cut", 0, 1), (0.5, 0.1, *fault))
        (warning,) = messages_of(caplog)
        assert f"skipped the listed {fault[0]} at 0.5 s: there is no" in warning
        assert [row["kind"] for row in sim.faults.faults()] == ["cut"]
        with pytest.raises(FaultFailed, match="list 1 names member 3, which never existed"):
            sim.faults.check()

    def test_a_label_is_an_error_until_a_client_has_it_however_idle(self, sim: Sim) -> None:
        play_for(sim, 1, (0, 0.1, "isolate", "ann"))
        with pytest.raises(FaultFailed, match="connect with label='ann'"):
            sim.faults.check()
        sim.connect("ann").close()
        sim.faults.check()

    @pytest.mark.parametrize(
        "hiding",
        [
            [(0.1, 0.3, "delay", (5, 5)), (0.1, 0.3, "delay", (9, 9))],
            [(0.1, 0.3, "delay", (5, 5)), (0.1, 0.2, "delay", (9, 9)), (0.3, 0.5, "delay", (7, 7))],
            [(0.1, 0.3, "drop", {"reply": 0.1}), (0.1, 0.3, "drop", {"request": 0.2, "reply": 0.2})],
            [(0.1, 0.3, "long_delays"), (0.1, 0.3, "long_delays", False)],
            [(0.1, 0.3, "slow_disk", "leader", 5), *((0.1, 0.3, "slow_disk", member, 9) for member in range(3))],
            [(0.1, 0.3, "slow", 1), (0.1, 0.3, "pause", 1)],
            [(0.1, 0.3, "pause", "s1"), (0.1, 0.3, "slow", 1)],
        ],
        ids=lambda entries: entries[0][2],
    )
    def test_an_entry_that_others_hide_for_its_whole_length(self, sim: Sim, hiding: Any) -> None:
        play_for(sim, 1, *hiding)
        with pytest.raises(FaultFailed, match=rf"^the {hiding[0][2]} at 0.1 s of played list 1 was never in force.*$"):
            sim.faults.check()

    def test_another_list_may_hide_an_entry(self, sim: Sim) -> None:
        sim.faults.play([(0, 0.2, "delay", (50, 50))])
        play_for(sim, 1, (0, 0.6, "delay", (10, 10)))
        with pytest.raises(FaultFailed, match="list 1 was never in force"):
            sim.faults.check()

    def test_an_entry_is_not_hidden_if_anything_that_it_asks_for_happens(self, sim: Sim) -> None:
        for entries in (
            [(0, 0.3, "delay", (5, 5))] * 2,
            [(0, 0.3, "delay", (5, 5)), (0, 0.1, "delay", (9, 9)), (0.15, 0.2, "delay", (9, 9))],
            [(0, 0.3, "drop", {"request": 0.1, "reply": 0.1}), (0, 0.3, "drop", {"reply": 0.2})],
            [(0, 0.3, "slow", 1), (0, 0.3, "pause", "s1")],
            [(0, 0.1, "pause", 1), (0, 0.3, "pause", 1), (0, 0.3, "pause", 1), (0.1, 0.1, "pause", 1)],
            [(0, length_s, "kill", 2, {"stay_down": True}) for length_s in (0.1, 0.3, 0.3)],
        ):
            play_for(sim, 0.4, *entries)
        sim.faults._play_random([(0, 0.3, "delay", (5, 5)), (0, 0.3, "delay", (9, 9))])
        sim.sleep(0.4)
        sim.faults.check()

    def test_each_list_has_to_begin(self, sim: Sim) -> None:
        play_for(sim, 1, (0, 0.1, "drop", {"request": 1e-9}))
        play_for(sim, 1, (2, 0.1, "cut", 0, 1))
        sim.faults.play([])
        with pytest.raises(FaultFailed, match=r"^no fault of played list 2 has begun.*let its first start pass"):
            sim.faults.check()
        sim.sleep(2)
        sim.faults.check()

    def test_a_vacant_role_is_an_error_only_if_nothing_else_began(
        self, sim: Sim, caplog: pytest.LogCaptureFixture
    ) -> None:
        play_for(sim, 0.2, (0, 9, "isolate", "leader"), (0.1, 1, "kill", "leader"))
        sim.faults.check()
        play_for(sim, 0.1, (0, 1, "pause", "leader"))
        sim.close()
        assert ["has no leader now" in each for each in messages_of(caplog)] == [True, True]
        with pytest.raises(FaultFailed, match=r"list 2 has begun.*has no leader now"):
            sim.faults.check()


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
