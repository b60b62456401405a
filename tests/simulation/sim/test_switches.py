"""Raft stays safe without pre-vote or check quorum: random worlds with lease reads pass all checks.

These worlds change no membership, as `simulate` changes none. Without pre-vote, a removed member keeps deposing the
leader (dissertation §4.2.3), which the checks of progress report.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from itertools import count, islice

import pytest

from raft_actors.simulation.elections import SimulatedRaftConfig
from tests.simulation.sim.options import Options, draw
from tests.simulation.sim.world import Simulation

pytestmark = pytest.mark.cpu_only

WORLDS = 2


def worlds_with_lease_reads(first_seed: int) -> Iterator[tuple[int, Options]]:
    for seed in count(first_seed):
        options = draw(random.Random(seed))
        if options.lease_reads and options.members >= 3 and not options.administered:
            yield seed, options


@pytest.mark.long
@pytest.mark.parametrize(
    ("pre_vote", "check_quorum", "first_seed"), [(False, True, 1000), (True, False, 2000), (False, False, 3000)]
)
def test_worlds_pass_all_checks_with_a_switch_off(pre_vote: bool, check_quorum: bool, first_seed: int) -> None:
    for seed, options in islice(worlds_with_lease_reads(first_seed), WORLDS):
        config = SimulatedRaftConfig(**options.config.to_dict(), pre_vote=pre_vote, check_quorum=check_quorum)
        world = Simulation(seed, options=replace(options, config=config))
        world.run(400)
        states = [member.engine.state for member in world.members.values() if member.peer is not None]
        assert {(state.settings.pre_vote, state.settings.check_quorum) for state in states} == {
            (pre_vote, check_quorum)
        }
