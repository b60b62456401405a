"""`Route` chooses the server that a client calls next: the known leader, or else the members in round-robin order."""

from __future__ import annotations

import random

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.client.route import Route
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError

M0, M1, M2 = MemberId(0), MemberId(1), MemberId(2)


def new_route() -> Route:
    route = Route(ClientLimits(suspicion_ms=100), random.Random(1))
    route.set_members((M0, M1, M2))
    return route


class TestRoundRobin:
    def test_each_client_starts_at_a_random_member(self) -> None:
        firsts = set()
        for seed in range(20):
            route = Route(ClientLimits(), random.Random(seed))
            route.set_members((M0, M1, M2))
            firsts.add(route.round_robin(0)[0])
        assert firsts == {M0, M1, M2}

    def test_the_order_continues_after_the_member_asked_last(self) -> None:
        route = new_route()
        route.was_asked(M1)
        assert route.round_robin(0) == [M2, M0, M1]

    def test_a_silent_member_comes_last_for_a_while(self) -> None:
        route = new_route()
        route.was_asked(M0)
        route.suspect(M1, 0)
        assert route.round_robin(50) == [M2, M0, M1]
        assert route.round_robin(100) == [M1, M2, M0]

    def test_a_silent_member_regains_its_position_when_it_answers(self) -> None:
        route = new_route()
        route.was_asked(M0)
        route.suspect(M1, 0)
        route.note_answer(M1, 0)
        assert route.round_robin(50) == [M1, M2, M0]

    def test_the_order_is_empty_without_members(self) -> None:
        assert Route(ClientLimits(), random.Random(1)).round_robin(0) == []


class TestLeader:
    def test_a_member_that_answered_as_leader_is_the_leader(self) -> None:
        route = new_route()
        route.note_leader(M2)
        assert route.leader == M2

    def test_a_hint_does_not_set_the_leader(self) -> None:
        """During an election the followers continue naming a leader that is dead."""
        route = new_route()
        route.note_not_leader(M0, M2, 0)
        assert route.leader is None

    def test_a_late_answer_does_not_replace_the_leader(self) -> None:
        route = new_route()
        route.note_leader(M1)
        route.note_leader(M0)
        assert route.leader == M1

    @pytest.mark.parametrize("member", [M0, M1])
    def test_only_the_leaders_own_denial_clears_the_leader(self, member: MemberId) -> None:
        route = new_route()
        route.note_leader(M0)
        route.note_not_leader(member, M2, 0)
        assert route.leader == (None if member == M0 else M0)

    def test_a_silent_leader_is_forgotten(self) -> None:
        route = new_route()
        route.note_leader(M0)
        route.suspect(M0, 0)
        assert route.leader is None

    def test_a_hint_at_an_unknown_member_triggers_one_lookup(self) -> None:
        """The member may be new. If it was removed instead, it must not be looked up forever."""
        route = new_route()
        assert not route.set_members(route.members)
        route.note_not_leader(M0, MemberId(9), 0)
        assert route.set_members(route.members)
        assert not route.set_members(route.members)
        route.note_not_leader(M0, MemberId(9), 0)
        assert not route.set_members((*route.members, MemberId(9))), "found meanwhile"

    def test_a_leader_that_left_the_group_is_forgotten(self) -> None:
        route = new_route()
        route.note_leader(M2)
        route.set_members((M0, M1))
        assert route.leader is None


class TestLimits:
    def test_a_limit_of_zero_is_rejected(self) -> None:
        with pytest.raises(ConfigError, match="attempt_ms=0"):
            ClientLimits(attempt_ms=0)

    def test_a_batch_limit_above_what_servers_decode_is_rejected(self) -> None:
        with pytest.raises(ConfigError, match="batch_count_max"):
            ClientLimits(batch_count_max=10**6)
