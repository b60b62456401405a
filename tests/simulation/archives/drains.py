"""Worlds from seeds in which Ray drains the nodes of a store that has an archive, while a user writes and flushes.

Depending on the notice, the keeper moves the members, shrinks the group, or loses the majority and recovers the store.
Meanwhile the keeper crashes and the bucket fails. No flushed write may be lost, as in every world (checks.py).
"""

from __future__ import annotations

import asyncio
from typing import Final

from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.world import World
from tests.simulation.cluster.simulation import require

NOTICES_S: Final = (1.0, 3.0, 9.0, 30.0)


async def drain_at_random(world: World) -> None:
    rng, cluster = world.rng, world.clusters[0]
    require(await cluster.start(recover_after_s=rng.choice((None, 5))), "a start succeeds", str(cluster.rejection))
    cluster.ray.launch_s, world.first_snapshot_s = rng.choice((0.2, 2.0)), rng.choice((0, 0, 3))
    crash_rate = rng.choice((0, 0, 0.02))

    async def crash_at_random(*_: object) -> None:
        if rng.random() < crash_rate:
            world.loop.call_soon(cluster.crash_keeper)

    for _ in range(rng.choice((1, 1, 2))):
        world.on_call, world.server.fault_rate = crash_at_random, rng.choice((0, 0, 0.1))
        await _drain_once(world, cluster)


async def _drain_once(world: World, cluster: Cluster) -> None:
    rng, members = world.rng, cluster.members
    assert members is not None
    cluster.lost_store, notice_s = members.store, rng.choice(NOTICES_S)
    used = list(dict.fromkeys(peer.process.machine for peer, _ in members.running()))
    victims = rng.sample(used, rng.randint(1, len(used)))
    must_survive = members.has_all_voters() and len(victims) == 1 and len(used) == 3
    cluster.write(2)
    cluster.add_machine()  # a Ray cluster always keeps a node, its head
    for machine in victims:
        cluster.drain(machine, notice_s)
    for _ in victims[1:]:
        world.loop.call_later(rng.uniform(0, notice_s + 10), cluster.add_machine)
    if rng.random() < 0.3:
        world.loop.call_later(notice_s + rng.uniform(1, 20), cluster.bring_back, victims[0])
    end_s = world.now_s + notice_s + 20
    while world.now_s < end_s:
        if cluster.write() and rng.random() < 0.6:
            cluster.spawn(cluster.flush())
        await asyncio.sleep(rng.choice((0.1, 2, 6)))
    world.on_call, world.server.fault_rate = None, 0
    require(await cluster.start_again(), "a start succeeds", f"after a drain: {cluster.rejection}")
    has_survived = cluster.members is members
    require(has_survived or not must_survive, "a store survives the drain of a minority")
    cluster.note("store survived a drain" if has_survived else "store recovered after a drain")
