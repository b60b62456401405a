"""`Transit` schedules the messages that fault rules delay, duplicate, hold or lose. The tests pass in the time.

`network.send("a")` returns whether message "a" goes through at once. `network.at(ms)` returns the names of the messages
that are delivered, or reported as lost, at that time.
"""

from __future__ import annotations

from functools import partial
from random import Random

import pytest

from raft_actors.faults.model.rules import (
    LOST_CALL_TIMEOUT_MS,
    Cut,
    Delay,
    Drop,
    Duplicate,
    Isolate,
    Message,
    Node,
    Part,
    Reorder,
    Rule,
    Unavailable,
)
from raft_actors.faults.model.transit import UNDER_WAY_MAX, Transit

TO_1 = Message(0, 1, "append_entries", Part.REQUEST)
TO_2 = Message(0, 2, "append_entries", Part.REQUEST)
HOLD_1 = Cut(src=0, dst=1, held=True)


class Network:
    """A `Transit`, and a log of the named messages that it delivered or reported as lost."""

    def __init__(self, *rules: Rule, seed: int = 1) -> None:
        self.transit = Transit(Random(seed))
        self.transit.set_rules(rules, 0)
        self.done: list[str] = []

    def send(self, name: str, message: Message = TO_1, now_ms: int = 0) -> bool:
        arrive, lost = partial(self.done.append, name), partial(self.done.append, f"{name} lost")
        return self.transit.depart(message, 0, now_ms, arrive, lost)

    def at(self, now_ms: int) -> list[str]:
        """Runs the actions that are due at this time, and returns their log entries."""
        before = len(self.done)
        for do in self.transit.due(now_ms):
            do()
        return self.done[before:]

    def waiting(self) -> list[int]:
        return [held.number for held in self.transit.held()]


class TestTime:
    """A message arrives when its outcome says, once for each copy."""

    def test_an_unaffected_message_is_left_to_its_sender_to_deliver(self) -> None:
        network = Network(Delay(ms=(5, 5), dst=2))
        assert network.send("a")
        assert network.transit.next_ms is None
        assert network.at(1_000_000) == []

    def test_a_delayed_message_arrives_on_time_and_only_once(self) -> None:
        network = Network(Delay(ms=(5, 5)))
        assert not network.send("a", now_ms=100)
        assert network.transit.next_ms == 105
        assert network.at(104) == []
        assert network.at(105) == ["a"]
        assert network.transit.next_ms is None
        assert network.at(106) == [], "once"

    def test_each_copy_arrives_at_its_own_time(self) -> None:
        network = Network(Duplicate(probability=1.0, late_ms=(30, 30)))
        assert not network.send("a", now_ms=7), "a duplicated message is always scheduled"
        assert [network.at(now_ms) for now_ms in (7, 36, 37, 1000)] == [["a"], [], ["a"], []]

    def test_due_messages_arrive_in_time_order(self) -> None:
        network = Network(Delay(ms=(50, 50), dst=1), Delay(ms=(10, 10), dst=2))
        network.send("slow")
        network.send("fast", TO_2)
        network.send("fast later", TO_2, now_ms=20)
        assert network.transit.next_ms == 10
        assert network.at(100) == ["fast", "fast later", "slow"]

    def test_equal_times_keep_the_order_in_which_they_were_sent(self) -> None:
        network = Network(Delay(ms=(5, 5), dst=1), Delay(ms=(3, 3), dst=2))
        names = [f"{number}" for number in range(50)]
        for number, name in enumerate(names):
            network.send(name, *((TO_1, 0) if number % 2 else (TO_2, 2)))
        assert network.at(5) == names

    def test_arrival_times_depend_only_on_the_seed(self) -> None:
        def times(seed: int) -> list[int | None]:
            network = Network(Reorder(probability=0.5, late_ms=(1, 500)), seed=seed)
            found: list[int | None] = []
            for number in range(20):
                network.send(f"{number}")
            while network.transit.next_ms is not None:
                found.append(network.transit.next_ms)
                network.at(network.transit.next_ms)
            return found

        assert times(3) == times(3)
        assert times(3) != times(4)


class TestLost:
    """A lost message never arrives; its caller is told when the rule says, or when a connection would be given up."""

    @pytest.mark.parametrize(
        "rules",
        [
            (Drop(probability=1.0, told_ms=(27, 27)),),
            (Cut(src=0, dst=1), Unavailable(told_ms=(27, 27))),
        ],
        ids=["drop", "cut"],
    )
    def test_a_loss_is_reported_at_the_time_that_the_rule_gives(self, rules: tuple[Rule, ...]) -> None:
        network = Network(*rules)
        assert not network.send("a", now_ms=3)
        assert network.at(29) == []
        assert network.at(30) == ["a lost"]

    @pytest.mark.parametrize("rule", [Drop(probability=1.0), Isolate(node=1)], ids=["drop", "cut"])
    def test_by_default_a_loss_is_reported_after_a_connection_timeout(self, rule: Rule) -> None:
        told: set[int | None] = set()
        for seed in range(100):
            network = Network(rule, seed=seed)
            assert not network.send("a", now_ms=10_000)
            told.add(network.transit.next_ms)
            assert network.at(10_000 + LOST_CALL_TIMEOUT_MS[1]) == ["a lost"]
        times = sorted(at for at in told if at is not None)
        assert len(times) > 90, "each time is drawn separately"
        assert 10_000 + LOST_CALL_TIMEOUT_MS[0] <= times[0]
        assert times[-1] <= 10_000 + LOST_CALL_TIMEOUT_MS[1]

    def test_a_heal_does_not_bring_back_a_lost_message(self) -> None:
        network = Network(Cut(src=0, dst=1), Unavailable(told_ms=(50, 50)))
        network.send("a")
        network.transit.set_rules((), 10)
        assert network.at(1000) == ["a lost"]


class TestHeld:
    """A held message waits until the rules change, or until `end_held` releases or drops it."""

    def test_a_message_is_held_while_its_link_is_cut(self) -> None:
        network = Network(HOLD_1)
        assert not network.send("a", now_ms=4)
        (held,) = network.transit.held()
        assert (held.message, held.since_ms) == (TO_1, 4)
        network.transit.set_rules((HOLD_1, Delay(ms=(1, 1), dst=2)), 500)
        assert network.transit.next_ms is None
        assert network.at(1_000_000) == []
        assert network.waiting() == [held.number]

    def test_a_heal_releases_messages_in_the_order_sent(self) -> None:
        network = Network(Isolate(node=0, held=True))
        for name, message in (("a", TO_2), ("b", TO_1), ("c", TO_2)):
            network.send(name, message)
        assert network.waiting() == sorted(network.waiting())
        network.transit.set_rules((), 70)
        assert network.transit.next_ms == 70
        assert network.transit.held() == ()
        assert network.at(70) == ["a", "b", "c"]

    def test_removing_one_cut_releases_only_its_messages(self) -> None:
        network = Network(HOLD_1, Cut(src=0, dst=2, held=True))
        network.send("a", TO_1)
        network.send("b", TO_2)
        network.transit.set_rules((HOLD_1,), 9)
        assert network.at(9) == ["b"]
        assert [held.message for held in network.transit.held()] == [TO_1]

    def test_replacing_a_holding_cut_by_a_losing_cut_releases_earlier_messages(self) -> None:
        network = Network(HOLD_1)
        network.send("before")
        network.transit.set_rules((Cut(src=0, dst=1), Unavailable(told_ms=(0, 0))), 9)
        network.send("after", now_ms=9)
        assert network.at(9) == ["before", "after lost"]

    def test_delays_begin_when_the_message_is_released(self) -> None:
        network = Network(HOLD_1, Delay(ms=(5, 5)), Duplicate(probability=1.0, late_ms=(20, 20)))
        network.send("a", now_ms=100)
        network.transit.set_rules((), 1000)
        assert [network.at(now_ms) for now_ms in (1004, 1005, 1024, 1025)] == [[], ["a"], [], ["a"]]

    @pytest.mark.parametrize(("arrive", "outcome"), [(True, "b"), (False, "b lost")], ids=["let go", "lost"])
    def test_end_held_affects_one_message_while_the_link_stays_cut(self, arrive: bool, outcome: str) -> None:
        network = Network(HOLD_1)
        for name in ("a", "b", "c"):
            network.send(name)
        first, second, third = network.waiting()
        assert network.transit.end_held(second, arrive, 40)
        assert network.transit.next_ms == 40
        assert network.waiting() == [first, third]
        assert not network.transit.end_held(second, arrive, 41), "it does not wait any more"
        assert network.at(1000) == [outcome]
        network.transit.set_rules((), 2000)
        assert network.at(2000) == ["a", "c"]

    @pytest.mark.parametrize("arrive", [True, False])
    def test_end_held_ignores_a_number_that_is_not_held(self, arrive: bool) -> None:
        network = Network(HOLD_1, Delay(ms=(5, 5), dst=2))
        network.send("late", TO_2)
        for number in range(5):
            assert not network.transit.end_held(number, arrive, 0)
        assert network.at(1000) == ["late"]


class TestBound:
    """At most UNDER_WAY_MAX messages are in transit."""

    @pytest.mark.long
    @pytest.mark.parametrize("rule", [HOLD_1, Delay(ms=(500, 500)), Cut(src=0, dst=1)], ids=["held", "late", "lost"])
    def test_a_message_beyond_the_limit_is_reported_lost_at_once(self, rule: Rule) -> None:
        network = Network(rule)
        for _ in range(UNDER_WAY_MAX):
            assert not network.send("under way")
        assert not network.send("beyond", now_ms=3)
        assert network.at(3) == ["beyond lost"]

    def test_only_held_and_delayed_messages_count_towards_the_limit(self) -> None:
        network = Network(HOLD_1, Delay(ms=(500, 500), dst=2))
        for number in range(UNDER_WAY_MAX):
            network.send("under way", TO_1 if number % 2 else TO_2)
        assert network.send("free", Message(1, 0, "append_entries", Part.REQUEST))
        for message in (TO_1, TO_2):
            network.send("beyond", message, now_ms=1)
        assert network.at(1) == ["beyond lost", "beyond lost"]
        assert len(network.transit.held()) == UNDER_WAY_MAX // 2

    def test_a_delivery_frees_capacity(self) -> None:
        network = Network(HOLD_1)
        for _ in range(UNDER_WAY_MAX):
            network.send("under way")
        first, *_ = network.waiting()
        network.transit.end_held(first, True, 5)
        assert network.at(5) == ["under way"]
        network.send("one more", now_ms=6)
        assert network.at(6) == []
        assert len(network.transit.held()) == UNDER_WAY_MAX


def test_each_message_arrives_once_for_each_copy_or_is_told_lost_once() -> None:
    """Five seeds with a thousand messages each, while the rules change at random."""
    for seed in range(5):
        rng, network = Random(seed), Network(seed=seed)
        nodes: tuple[Node, ...] = (0, 1, 2, "c1")
        kinds: list[Rule] = [
            Delay(ms=(0, 40)),
            Reorder(probability=0.4, late_ms=(1, 90), part=Part.REPLY),
            Drop(probability=0.2, told_ms=(0, 30), method="request_vote"),
            Isolate(node=2, held=True),
            Cut(src=0, dst=1),
            Cut(src=1, dst="c1", held=True),
        ]
        at_once = set()
        for now_ms in range(1000):
            if now_ms % 50 == 0:
                network.transit.set_rules(rng.sample(kinds, rng.randint(0, 4)), now_ms)
            src, dst = rng.sample(nodes, 2)
            message = Message(src, dst, rng.choice(["append_entries", "request_vote"]), rng.choice(list(Part)))
            if network.send(f"{now_ms}", message, now_ms):
                at_once.add(f"{now_ms}")
            for held in network.transit.held():
                if rng.random() < 0.01:
                    network.transit.end_held(held.number, rng.random() < 0.5, now_ms)
            network.at(now_ms)
        network.transit.set_rules((), 1000)
        network.at(1000 + LOST_CALL_TIMEOUT_MS[1])
        assert network.transit.next_ms is None
        ended = [name.removesuffix(" lost") for name in network.done]
        assert len(ended) == len(set(ended)), "none of these rules makes copies"
        assert set(ended) == {f"{number}" for number in range(1000)} - at_once
        assert 100 < len(ended) < 1000
