"""An experiment rejects an endless argument, instead of filling the memory with it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raft_actors import ConfigError, Durations, Simulation, simulate


def endless(element: object) -> Iterator[Any]:
    for _ in range(20_000):
        yield element
    pytest.fail("the argument is read without a limit")


@pytest.mark.parametrize(
    "call",
    [
        lambda sim: sim.faults.play(endless((0, 1, "kill", 0))),
        lambda sim: sim.faults.network("net", links=endless((0, 1))),
        lambda sim: sim.faults.partition([0], endless(1)),
        lambda sim: Durations(link_ms=endless(1)),
        lambda sim: simulate(election_timeout_ms=endless(150)),
    ],
)
def test_an_endless_argument_is_rejected(call: Callable[[Simulation[Any]], object]) -> None:
    with simulate() as sim:
        with pytest.raises(ConfigError, match="more than 10,000 elements"):
            call(sim)
        assert sim.faults.faults() == []
