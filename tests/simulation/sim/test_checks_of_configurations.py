"""Tests that the simulator's checks detect invalid membership changes and leadership transfers.

Most tests start from a valid state, forge one thing, and expect a violation of one rule with `breaks`.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import Effect
from raft_actors.core.entries import Configuration, Member, Noop
from raft_actors.core.membership import _keep_progress
from raft_actors.core.replication import append_as_leader, send_appends
from raft_actors.core.types import EMPTY_SLOT, MemberId, Role
from raft_actors.peer.engine import PeerEngine
from tests.simulation.rig.rig import Group
from tests.simulation.sim.broken_worlds import D2, D4, breaks, group_at_rest, run_checks, second_entry

pytestmark = pytest.mark.cpu_only


class TestConfigurations:
    def members(self, group: Group) -> tuple[Member, ...]:
        return group.genesis.configuration.members

    @pytest.mark.parametrize("replaced", [1, 2])
    def test_detects_a_change_of_two_members_at_once(self, replaced: int) -> None:
        """Two voters are removed, or one is swapped for another."""
        group = group_at_rest()
        one, two, three = self.members(group)
        group.propose(1, b"y")
        members = (one, two, replace(three, directory_id=D4)) if replaced == 1 else (one,)
        payload = Configuration(members=members)
        with breaks("one member at a time"):
            configured(group, payload)

    def test_an_empty_slot_and_a_learner_are_one_change_each(self) -> None:
        group = group_at_rest()
        one, two, three = self.members(group)
        empty = Member(member_id=MemberId(3), directory_id=EMPTY_SLOT, voter=False)
        configured(group, Configuration(members=(one, two, empty)))
        configured(group, Configuration(members=(one, two, replace(three, directory_id=D4, voter=False))))
        assert group.checks.newest_configuration.find_directory(D4) is not None
        assert group.checks.was_listed(three.directory_id)
        assert not group.checks.was_listed(D2)

    def test_an_uncommitted_configuration_is_possible_until_it_is_overwritten(self) -> None:
        group = group_at_rest()
        one, two, _ = self.members(group)
        smaller = Configuration(members=(one, two))
        group.isolate(1)
        append_configuration(group, 1, smaller)
        assert group.checks.possible_configurations() == [group.genesis.configuration, smaller]
        group.elect(2)
        group.propose(2, b"y")
        group.deliver_all()
        assert group.checks.possible_configurations() == [group.genesis.configuration]

    def test_detects_a_campaigning_learner(self) -> None:
        group = Group(3, learners=[3])
        for number in (2, 3):
            group.state(number).role = Role.PRE_CANDIDATE
        run_checks(group, 2)
        with breaks("only voters campaign"):
            run_checks(group, 3)

    def test_detects_an_append_during_a_transfer(self) -> None:
        group = group_at_rest()
        group.isolate(2)
        second_entry(group)
        group.transfer(1, 2)
        leading = group.state(1).leading
        assert leading is not None
        append_as_leader(group.state(1), leading, Noop(), group.clock.time_ms, [])
        with breaks("the log rests while leadership moves"):
            run_checks(group, 1)

    def test_detects_the_promotion_of_a_lagging_member(self) -> None:
        group = group_at_rest()
        group.checks.promoted(group.state(2).directory_id, term=1, index=1)
        group.checks.promoted(D4, term=1, index=0)
        with breaks("who is promoted holds the log"):
            group.checks.promoted(group.state(2).directory_id, term=1, index=2)

    def test_detects_an_election_in_a_healthy_group(self) -> None:
        group = group_at_rest()
        group.checks.undisturbed(1)
        group.elect(2)
        with breaks("a calm group keeps its leader"):
            group.checks.undisturbed(1)


def append_configuration(group: Group, number: int, payload: Configuration) -> None:
    """Has the leader `number` append a configuration, without validating it."""
    member = group.members[MemberId(number)]

    def act(engine: PeerEngine) -> None:
        leading, out = engine.state.leading, list[Effect]()
        assert leading is not None
        append_as_leader(engine.state, leading, payload, group.clock.time_ms, out)
        _keep_progress(engine.state, leading, group.clock.time_ms)
        for progress in leading.progress.values():
            send_appends(engine.state, leading, progress, out)
        for effect in out:
            engine._perform(effect)

    group._event(member, act)


def configured(group: Group, payload: Configuration) -> None:
    """Has the leader, member 1, commit a configuration."""
    append_configuration(group, 1, payload)
    group.deliver_all()
