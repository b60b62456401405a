"""`Plan` holds the network fault rules (cut, drop, delay and so on) and decides what happens to each message.

The tests add rules, and check a message's outcome: `INTACT`, `LOST`, `HELD` until the link heals, or delayed. Nodes 0,
1, 2 are members, "s0" is member 0's server, and "c1" is a client.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from random import Random
from typing import Any

import numpy as np
import pandas as pd
import pytest

import raft_actors.faults
from raft_actors.faults.model.plan import LINKS_MAX, RULES_MAX, Plan
from raft_actors.faults.model.rules import FaultEffect, Message, Node, Part, Rule

pytestmark = pytest.mark.quick

INTACT = FaultEffect((0,))
LOST = FaultEffect(())
HELD = FaultEffect((0,), held_until_healed=True)


def request(src: Node, dst: Node, method: str = "append_entries") -> Message:
    return Message(src, dst, method, Part.REQUEST)


def reply(src: Node, dst: Node, method: str = "append_entries") -> Message:
    return Message(src, dst, method, Part.REPLY)


def outcome(plan: Plan, message: Message) -> FaultEffect:
    """Returns the message's outcome under rules that involve no randomness."""
    return plan.outcome(message, Random(0))


class TestScope:
    """A rule can be limited to one direction of a link, to one method, and to requests or replies."""

    def test_without_rules_a_message_is_intact_and_no_random_number_is_drawn(self) -> None:
        rng = Random(1)
        before = rng.getstate()
        assert Plan().outcome(request(0, 1), rng) == INTACT
        assert rng.getstate() == before

    def test_a_cut_loses_requests_and_replies_in_one_direction(self) -> None:
        plan = Plan()
        plan.cut(0, 1)
        assert outcome(plan, request(0, 1)) == LOST
        assert outcome(plan, reply(0, 1)) == LOST, "the answer of 0 to a request of 1"
        assert outcome(plan, request(1, 0)) == INTACT
        assert outcome(plan, request(0, 2)) == INTACT

    def test_a_cut_can_be_limited_to_the_replies_of_one_method(self) -> None:
        plan = Plan()
        plan.cut(0, None, method="request_vote", part=Part.REPLY)
        assert outcome(plan, reply(0, 2, "request_vote")) == LOST
        assert outcome(plan, request(0, 2, "request_vote")) == INTACT
        assert outcome(plan, reply(0, 2)) == INTACT

    def test_an_isolated_node_neither_sends_nor_receives(self) -> None:
        plan = Plan()
        plan.isolate(1)
        assert [outcome(plan, request(*link)) for link in ((0, 1), (1, 0), (0, 2))] == [LOST, LOST, INTACT]

    def test_two_nodes_can_be_isolated(self) -> None:
        plan = Plan()
        plan.isolate(1)
        plan.isolate(2)
        assert [outcome(plan, request(*link)) for link in ((0, 1), (2, 0), (1, 2), (0, 3))] == [
            LOST,
            LOST,
            LOST,
            INTACT,
        ]

    def test_a_partition_cuts_only_between_its_sides_and_replaces_one_of_the_same_nodes(self) -> None:
        plan = Plan()
        plan.partition([0, 1, "c2"], ["c1", 2], held=True)
        plan.partition([0, "c1"], [1, 2, "c2"])
        assert outcome(plan, request(1, 2)) == INTACT
        assert [outcome(plan, request(*link)) for link in ((0, 1), (2, 0))] == [LOST, LOST]
        assert outcome(plan, request("c1", "s2", "submit")) == LOST
        assert len(plan.rules) == 1

    def test_a_node_outside_a_partition_reaches_both_sides(self) -> None:
        plan = Plan()
        plan.partition([0], [1])
        assert [outcome(plan, request(*link)) for link in ((0, 2), (2, 1), (1, 0))] == [INTACT, INTACT, LOST]

    @pytest.mark.parametrize("sides", [([0, 1], [1, 2]), ([0, 0], [1])], ids=str)
    def test_a_node_on_two_sides_is_rejected(self, sides: tuple[list[Node], ...]) -> None:
        with pytest.raises(ValueError, match="a node is on two sides"):
            Plan().partition(*sides)

    def test_a_members_rules_also_apply_to_its_server(self) -> None:
        plan = Plan()
        plan.isolate(0)
        assert outcome(plan, request("c1", "s0", "submit")) == LOST
        plan.heal()
        plan.delay((5, 5), dst=0)
        assert outcome(plan, request("c1", "s0", "submit")) == FaultEffect((5,))

    @pytest.mark.parametrize(
        "rule",
        [
            lambda plan: plan.isolate(0),
            lambda plan: plan.partition([0], [1, 2]),
            lambda plan: plan.cut(None, 0),
            lambda plan: plan.drop(request=1.0),
            lambda plan: plan.cut("s0", 1),
        ],
    )
    def test_rules_do_not_apply_between_a_member_and_its_own_server(self, rule: Callable[[Plan], object]) -> None:
        plan = Plan()
        rule(plan)
        assert outcome(plan, request("s0", 0, "propose")) == INTACT

    @pytest.mark.parametrize(
        "rule",
        [
            lambda plan: plan.isolate("s0"),
            lambda plan: plan.partition([0], ["s0"]),
            lambda plan: plan.cut("s0", 0),
            lambda plan: plan.cut("s0", None),
        ],
    )
    def test_a_rule_that_names_the_server_separates_it_from_its_member(self, rule: Callable[[Plan], object]) -> None:
        plan = Plan()
        rule(plan)
        assert outcome(plan, request("s0", 0, "propose")) == LOST


class TestCombining:
    """Faults combine. A message meets the cuts, then the drops, then the rest."""

    def test_a_cut_that_loses_comes_before_one_that_holds(self) -> None:
        for words in (("cut", "hold"), ("hold", "cut")):
            plan = Plan()
            for word in words:
                if word == "cut":
                    plan.cut(0, 1)
                else:
                    plan.isolate(1, held=True)
            assert outcome(plan, request(0, 1)) == LOST
            assert outcome(plan, request(1, 0)) == HELD

    def test_a_cut_comes_before_a_drop_and_a_drop_before_a_hold(self) -> None:
        plan = Plan()
        plan.drop(request=1.0)
        plan.cut(0, 1)
        plan.cut(0, 2, held=True)
        for dst in (1, 2):
            assert outcome(plan, request(0, dst)) == LOST
        assert [(row["cut"], row["dropped"], row["held"]) for row in plan.counts()] == [(1, 0, 0), (0, 1, 0)]

    def test_delays_add_up(self) -> None:
        plan = Plan()
        plan.delay((5, 5))
        plan.delay((9, 9), dst=1)
        plan.delay((3, 3), src=0)
        assert [outcome(plan, request(0, dst)).delays_ms for dst in (1, 2)] == [(17,), (8,)]
        assert [row["delayed"] for row in plan.counts()] == [1, 1]

    @pytest.mark.parametrize(("wide", "expected"), [(0.01, 0.505), (0.5, 0.75)])
    def test_chances_are_independent(self, wide: float, expected: float) -> None:
        plan, rng = Plan(), Random(1)
        plan.drop(request=0.5, src="c3")
        plan.drop(request=wide)
        for src, share in (("c3", expected), ("c1", wide)):
            lost = sum(plan.outcome(request(src, "s0"), rng) == LOST for _ in range(5000))
            assert lost / 5000 == pytest.approx(share, abs=0.025)

    def test_the_oldest_rule_that_hits_counts(self) -> None:
        plan = Plan()
        plan.drop(request=1.0, dst=1, told_ms=(7, 7))
        plan.drop(request=1.0, told_ms=(9, 9))
        assert [outcome(plan, request(0, dst)).fails_after_ms for dst in (1, 2)] == [7, 9]
        plan.duplicate(1.0, dst=1, late_ms=(7, 7))
        plan.duplicate(1.0, late_ms=(9, 9))
        assert [outcome(plan, reply(0, dst)).delays_ms for dst in (1, 2)] == [(0, 7), (0, 9)]

    def test_a_lone_rule_draws_one_number_for_each_message(self) -> None:
        plan, rng, twin = Plan(), Random(4), Random(4)
        plan.drop(request=0.3)
        assert all((plan.outcome(request(0, 1), rng) == LOST) == (twin.random() < 0.3) for _ in range(100))

    def test_partitions_of_different_nodes_unite(self) -> None:
        plan = Plan()
        plan.partition([0], [1])
        plan.partition([0], [2])
        assert [outcome(plan, request(*link)) for link in ((0, 1), (0, 2), (1, 2))] == [LOST, LOST, INTACT]

    @pytest.mark.parametrize(
        ("wide", "zero"),
        [
            (lambda plan: plan.drop(request=1.0), lambda plan: plan.drop(request=0, dst=2)),
            (lambda plan: plan.drop(request=1.0, dst=2), lambda plan: plan.drop(request=0, dst="s2")),
            (lambda plan: plan.unreliable(), lambda plan: plan.drop(reply=0)),
            (lambda plan: plan.delay((0, 5)), lambda plan: plan.delay((0, 0), part=Part.REPLY)),
            (lambda plan: plan.reorder(0.5), lambda plan: plan.reorder(0, method="hello")),
            (lambda plan: plan.duplicate(0.5), lambda plan: plan.duplicate(0, src=1)),
        ],
    )
    def test_a_zero_inside_a_wider_rule_is_rejected(
        self, wide: Callable[[Plan], tuple[Rule, ...]], zero: Callable[[Plan], object]
    ) -> None:
        plan = Plan()
        rules = wide(plan)
        with pytest.raises(ValueError, match="because faults combine"):
            zero(plan)
        assert plan.rules == rules
        plan.remove(*rules)
        zero(plan)
        wide(plan)

    def test_a_sweep_may_pass_through_zero_beside_a_narrower_rule(self) -> None:
        plan = Plan()
        plan.drop(request=0.5, src="c3")
        for share in (0, 0.1, 0):
            plan.drop(request=share, reply=0)
        assert [rule.row()["probability"] for rule in plan.rules] == [0.5, 0, 0]

    def test_rules_of_different_kinds_combine(self) -> None:
        plan = Plan()
        plan.delay((5, 5))
        plan.reorder(1.0, late_ms=(100, 100))
        plan.duplicate(1.0, late_ms=(1000, 1000))
        plan.cut(0, 2, held=True)
        assert outcome(plan, request(0, 1)) == FaultEffect((105, 1105))
        assert outcome(plan, request(0, 2)) == FaultEffect((105, 1105), held_until_healed=True)

    def test_a_rule_takes_the_place_of_one_with_the_same_scope(self) -> None:
        plan = Plan()
        for probability in (0.1, 0.2, 0.3):
            plan.drop(request=probability, dst=1)
            plan.drop(reply=probability, dst=1)
            plan.reorder(probability)
        assert [rule.row().get("probability") for rule in plan.rules] == [0.3, 0.3, 0.3]


class TestNetwork:
    """One call sets the round trips of all links, or the links that work."""

    @pytest.mark.parametrize("form", [list, np.array, pd.DataFrame])
    def test_a_call_takes_the_round_trip_of_its_callers_row(self, form: Callable[[object], Any]) -> None:
        plan = Plan()
        plan.network("wan", round_trip_ms=form([[2, 31, 0], [40.2, 2, 80], [0, 80, 2]]))
        legs = (
            request(0, 1),
            reply(1, 0),
            request(1, 0),
            reply(0, 1),
            request(0, 2),
            request(0, 3),
            request("c1", "s1"),
        )
        assert [outcome(plan, leg).delays_ms[0] for leg in legs] == [16, 15, 20, 20, 0, 0, 0]

    def test_pairs_apply_in_both_directions_can_name_clients_and_add_to_other_delays(self) -> None:
        plan = Plan()
        plan.delay((1, 1), src=0, dst=1)
        plan.network("wan", round_trip_ms={(0, 1): 30, (1, "c1"): 80})
        legs = (request(0, 1), request(1, 0), request("c1", "s1"), reply("s1", "c1"), request("c1", "s0"))
        assert [outcome(plan, leg).delays_ms[0] for leg in legs] == [16, 15, 40, 40, 0]

    def test_only_the_listed_links_between_members_work(self) -> None:
        plan = Plan()
        plan.network("chain", links=[(0, 1), (1, 2)])
        works = [(0, 1), (1, 0), (2, 1), ("c1", "s3"), ("s0", 0)]
        assert {outcome(plan, request(*link)) for link in works} == {INTACT}
        assert {outcome(plan, request(*link)) for link in ((0, 2), (2, 0), (1, 3))} == {LOST}

    def test_a_network_replaces_the_previous_one_whole(self) -> None:
        plan = Plan()
        plan.network("wan", round_trip_ms=np.full((20, 20), 10), links=[(0, 1)])
        plan.network("near", round_trip_ms={(0, 1): 2})
        assert [outcome(plan, request(0, dst)) for dst in (1, 2)] == [FaultEffect((1,)), INTACT]

    @pytest.mark.parametrize(
        ("arguments", "message"),
        [
            ({"name": [[0]]}, "not a name"),
            ({"name": "s1"}, "not a name"),
            ({"round_trip_ms": [[0, 1]]}, "not a square matrix"),
            ({"round_trip_ms": 30}, "not a square matrix"),
            ({"round_trip_ms": {(0, 1): float("nan")}}, "not the time of a round trip"),
            ({"round_trip_ms": {(0, 1): -1}}, "not the time of a round trip"),
            ({"round_trip_ms": {0: 1}}, "not a link"),
            ({"links": [(0, 1, 2)]}, "not a link"),
            ({"links": [(0, "c1")]}, "'c1' is not a member"),
        ],
    )
    def test_invalid_arguments_are_rejected(self, arguments: dict[str, Any], message: str) -> None:
        with pytest.raises(ValueError, match=message):
            Plan().network(**{"name": "wan"} | arguments)


class TestSlowDisk:
    def test_it_slows_one_members_syncs_and_no_message(self) -> None:
        plan = Plan()
        for member, sync_ms in ((0, 50), (1, 5), (0, 20)):
            plan.slow_disk(member, sync_ms)
        assert [plan.sync_ms(member) for member in range(3)] == [20, 5, 0]
        assert outcome(plan, request(0, 1)) == INTACT
        plan.heal()
        assert plan.sync_ms(0) == 0

    @pytest.mark.parametrize(("node", "sync_ms"), [("s0", 5), ("c1", 5), (0, -1), (0, 0.5), (0, (5, 9))])
    def test_it_needs_a_member_and_whole_milliseconds(self, node: Node, sync_ms: Any) -> None:
        with pytest.raises(ValueError, match=r"not a member|whole number of milliseconds"):
            Plan().slow_disk(node, sync_ms)


class TestHeal:
    """After a heal no rule is left."""

    def test_heal_removes_every_kind_of_rule(self) -> None:
        plan = full_plan()
        assert len(plan.rules) == 12
        plan.heal()
        assert plan.rules == ()
        assert plan.rules == ()
        rng = Random(3)
        for message in (request(0, 1), reply(1, 0), request("c1", "s2"), request(2, 0, "request_vote")):
            assert plan.outcome(message, rng) == INTACT
            assert not plan.holds(message)
        assert rng.getstate() == Random(3).getstate()

    def test_a_held_message_is_released_when_its_own_cut_is_removed(self) -> None:
        plan = Plan()
        plan.cut(0, 1, held=True)
        isolated = plan.isolate(2, held=True)
        assert plan.holds(request(0, 2))
        plan.remove(*isolated)
        assert not plan.holds(request(0, 2))
        assert plan.holds(request(0, 1))

    def test_a_cut_that_loses_holds_nothing(self) -> None:
        plan = Plan()
        plan.cut(0, 1)
        assert not plan.holds(request(0, 1))

    def test_removing_a_rule_is_idempotent_and_keeps_other_rules(self) -> None:
        plan = Plan()
        first, second = plan.isolate(0), plan.isolate(1)
        plan.remove(*first)
        plan.remove(*first)
        assert plan.rules == second

    def test_a_profile_is_switched_off_alone(self) -> None:
        plan = Plan()
        plan.unreliable()
        plan.long_reordering()
        plan.delay((1, 1))
        plan.unreliable(False)
        plan.long_reordering(False)
        assert [rule.row()["kind"] for rule in plan.rules] == ["delay"]


class TestCounts:
    """A fault that had no effect is seen in the counts."""

    def test_counts_are_exact(self) -> None:
        plan, rng = Plan(), Random(11)
        plan.drop(request=0.3, method="request_vote")
        plan.duplicate(0.5, dst=1)
        plan.delay((0, 3), dst=2)
        plan.reorder(0.4, dst=2)
        plan.isolate(3, held=True)
        plan.cut(4, 0)
        messages = [
            *(request(0, 1, "request_vote"), request(0, 1), reply(0, 2), request(0, 3), request(4, 0), request(1, 0))
        ] * 200
        outcomes = [(message, plan.outcome(message, rng)) for message in messages]
        rows = {(row["src"], row["dst"], row["method"], row["part"]): row for row in plan.counts()}
        assert len(rows) == 6
        for message in messages[:6]:
            row = rows[message.src, message.dst, message.method, message.part.value]
            seen = [decided for of, decided in outcomes if of == message]
            lost = sum(not one.delays_ms for one in seen)
            assert row["offered"] == len(seen) == 200
            assert (row["cut"], row["dropped"]) == ((200, 0) if message.src == 4 else (0, lost))
            assert row["untouched"] == sum(one == INTACT for one in seen)
            assert row["held"] == sum(one.held_until_healed for one in seen)
            assert row["duplicated"] == sum(len(one.delays_ms) == 2 for one in seen)
        late, early = rows[0, 2, "append_entries", "reply"], [one for of, one in outcomes if of.dst == 2]
        assert late["reordered"] > 50, "reordered, and delayed"
        assert late["untouched"] == sum(one.delays_ms == (0,) for one in early)
        assert 0 < 200 - int(late["untouched"]) <= int(late["delayed"]) + int(late["reordered"])
        assert rows[1, 0, "append_entries", "request"]["untouched"] == 200

    def test_a_delay_of_zero_counts_as_untouched(self) -> None:
        plan = Plan()
        plan.delay((0, 0))
        plan.reorder(1.0, late_ms=(0, 0))
        assert outcome(plan, request(0, 1)) == INTACT
        (row,) = plan.counts()
        assert (row["offered"], row["untouched"], row["delayed"], row["reordered"]) == (1, 1, 0, 0)

    def test_heal_keeps_the_counts(self) -> None:
        plan = Plan()
        plan.cut(0, 1)
        outcome(plan, request(0, 1))
        plan.heal()
        outcome(plan, request(0, 1))
        (row,) = plan.counts()
        assert (row["offered"], row["cut"], row["untouched"]) == (2, 1, 1)

    def test_links_beyond_the_bound_are_counted_together(self) -> None:
        plan = Plan()
        plan.drop(request=1.0, method="late")
        for number in range(LINKS_MAX):
            outcome(plan, request(f"c{number}", 0))
        assert outcome(plan, request("one", 0, "late")) == LOST
        assert outcome(plan, request("two", 0)) == INTACT
        assert outcome(plan, request("c0", 0)) == INTACT
        rows = plan.counts()
        assert len(rows) == LINKS_MAX + 1
        assert rows[0]["offered"] == 2
        assert (rows[-1]["src"], rows[-1]["offered"], rows[-1]["dropped"], rows[-1]["untouched"]) == ("*", 2, 1, 1)


class TestValues:
    """Rules can be pickled and listed, and invalid rules are rejected."""

    def test_pickled_rules_give_the_same_outcomes(self) -> None:
        here, there = full_plan(), Plan()
        there.set_rules(pickle.loads(pickle.dumps(here.rules)))
        assert there.rules == here.rules
        assert draw_effects(here, 5) == draw_effects(there, 5)

    def test_a_pickled_plan_keeps_its_counts(self) -> None:
        plan = full_plan()
        draw_effects(plan, 1)
        copy = pickle.loads(pickle.dumps(plan))
        assert copy.counts() == plan.counts()
        assert draw_effects(copy, 2) == draw_effects(plan, 2)

    def test_rows_describe_the_rules(self) -> None:
        plan = Plan()
        plan.isolate(0, held=True)
        plan.drop(reply=0.0, src=0, method="request_vote")
        plan.partition([0], ["c1"])
        assert [rule.row() for rule in plan.rules] == [
            {"kind": "isolate", "held": True, "node": 0},
            {
                "kind": "drop",
                "src": 0,
                "method": "request_vote",
                "part": "reply",
                "probability": 0.0,
            },
            {"kind": "partition", "sides": ((0,), ("c1",))},
        ]

    @pytest.mark.parametrize("probability", [-0.1, 1.1, float("nan")])
    def test_a_probability_lies_between_0_and_1(self, probability: float) -> None:
        for word in (
            lambda plan: plan.drop(request=probability),
            lambda plan: plan.reorder(probability),
            lambda plan: plan.duplicate(probability),
        ):
            with pytest.raises(ValueError, match="from 0 to 1"):
                word(Plan())

    @pytest.mark.parametrize("ms", [(5, 4), (-1, 4)])
    def test_a_range_has_its_smaller_end_first(self, ms: tuple[int, int]) -> None:
        for word in (
            lambda plan: plan.delay(ms),
            lambda plan: plan.reorder(0.5, late_ms=ms),
            lambda plan: plan.duplicate(0.5, late_ms=ms),
            lambda plan: plan.drop(request=0.5, told_ms=ms),
        ):
            plan = Plan()
            with pytest.raises(ValueError, match="the smaller one first"):
                word(plan)
            assert plan.rules == ()

    def test_the_number_of_rules_is_bounded(self) -> None:
        plan = Plan()
        for number in range(RULES_MAX):
            plan.cut(0, f"c{number}")
        with pytest.raises(ValueError, match="at most 256"):
            plan.cut(0, "one more")

    def test_the_faults_package_exports_its_public_names(self) -> None:
        for name in raft_actors.faults.__all__:
            assert getattr(raft_actors.faults, name) is not None
        assert dir(raft_actors.faults) == raft_actors.faults.__all__
        with pytest.raises(AttributeError, match="no attribute 'Nothing'"):
            raft_actors.faults.Nothing  # noqa: B018


def full_plan() -> Plan:
    """Returns a plan with every kind of rule."""
    plan = Plan()
    plan.unreliable()
    plan.long_reordering()
    plan.long_delays()
    plan.partition([0, 1, "c1"], [2, "c2"], held=True)
    plan.isolate(4)
    plan.cut(1, 0, method="request_vote")
    plan.delay((0, 40), dst=1)
    plan.drop(request=0.2, src=1)
    plan.reorder(0.3, late_ms=(1, 50))
    plan.duplicate(0.2, late_ms=(0, 30))
    return plan


def draw_effects(plan: Plan, seed: int) -> list[FaultEffect]:
    """Outcomes of the same thousand messages."""
    rng, nodes = Random(seed), (0, 1, 2, 3, 4, "s0", "s2", "c1", "c2")
    outcomes = []
    for _ in range(1000):
        src, dst = rng.sample(nodes, 2)
        method, part = rng.choice(["append_entries", "request_vote"]), rng.choice(list(Part))
        outcomes.append(plan.outcome(Message(src, dst, method, part), rng))
    return outcomes


def test_outcomes_depend_only_on_the_seed() -> None:
    """The same rules, messages and seeds give the same outcomes; other seeds others."""
    assert draw_effects(full_plan(), 5) == draw_effects(full_plan(), 5)
    assert draw_effects(full_plan(), 5) != draw_effects(full_plan(), 6)
