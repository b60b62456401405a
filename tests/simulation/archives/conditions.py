"""Conditions at which a schedule takes its next step."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice

from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.world import World


def has_traced(world: World, text: str) -> Callable[[], bool]:
    first = len(world.lines)
    return lambda: text in "".join(islice(world.lines, first, None))


async def until(is_due: Callable[[], object]) -> None:
    while not is_due():
        await asyncio.sleep(0.005)


def voter_count(cluster: Cluster) -> int:
    leader = cluster.members and cluster.members.leading()
    return len(leader.running().state.configurations.in_force.voters()) if leader else 0
