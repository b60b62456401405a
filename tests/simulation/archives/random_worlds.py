"""Worlds from seeds: the user of each cluster acts at random, and so does the bucket."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from typing import Final

from raft_actors.archive.times import format_time
from raft_actors.core.types import MemberId
from tests.simulation.archives.bucket import CallEffect
from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.stepwise import noticeable
from tests.simulation.archives.world import SMALL, Options, World

FAULTS_S: Final = 240
PAUSES_S: Final = (0, 0.01, 0.1, 0.5, 2, 6)
"""Between two actions of a user."""
CLOCK_ERRORS_S: Final = (0, 0, 0, -86_400, -100, 86_400)


def world_of(seed: int, *, has_drains: bool = False) -> World:
    choose = random.Random(f"options {seed}").choice
    limits = replace(
        SMALL,
        segment_bytes_max=choose((1, 400, 4000)),
        snapshot_segments=choose((2, 3, 6)),
        deletes_max=choose((1, 3, 200)),
    )
    options = Options(
        limits=limits,
        upload_every_s=choose((0.5, 5)),
        part_bytes=choose((250, 500, 2**20)),
        snapshot_log_bytes=choose((600, 2000, 2**20)),
        retain_s=choose((0, 40, 120)),
        retain_bytes_max=choose((None, None, 4000)),
        has_right_clocks=choose((True, True, False)),
        has_drains=has_drains,
    )
    return World(seed, options)


async def act_at_random(world: World) -> None:
    rng = world.rng
    end_s = world.loop.time() + FAULTS_S
    stall_rate = rng.choice((0, 0.005, 0.03))
    world.first_snapshot_s = rng.choice((0, 0, 3, 15))
    crash_rate = rng.choice((0, 0.005, 0.02))

    async def stall(cluster: Cluster, member_id: MemberId | None) -> None:
        if rng.random() < crash_rate:
            world.loop.call_soon(cluster.crash_keeper)
        if rng.random() < stall_rate:
            world.counts["process stalled before a call"] += 1
            world.note_fault(stall_s := min(rng.choice((3, 20, 60)), end_s - world.loop.time()))
            await asyncio.sleep(stall_s)

    world.on_call = stall
    users = [
        world.spawn(_use(world, cluster, first_s=number * rng.uniform(0, 100)))
        for number, cluster in enumerate(world.clusters[: rng.choice((1, 2, 2, 3))])
    ]
    weather = world.spawn(_change_the_bucket(world))
    await asyncio.sleep(FAULTS_S)
    for task in (weather, *users):
        task.cancel()
    world.on_call, world.server.fault_rate = None, 0
    for cluster in world.clusters:
        cluster.stop_unreachable()
    while any(cluster.is_starting for cluster in world.clusters):
        await asyncio.sleep(1)


async def _change_the_bucket(world: World) -> None:
    rng, server = world.rng, world.server
    rates = rng.choice(((0,), (0, 0.03, 0.1), (0, 0.1, 0.3, 1)))
    while True:
        server.fault_rate = rng.choice(rates)
        server.faults = rng.sample(
            [outcome for outcome in CallEffect if outcome is not CallEffect.ANSWERED], rng.randint(1, 3)
        )
        server.latencies_s = rng.choice(((0.01,), (0.001, 0.01, 0.1), (0.01, 0.01, 0.5)))
        await asyncio.sleep(rng.uniform(2, 30))


async def _use(world: World, cluster: Cluster, first_s: float) -> None:
    rng = world.rng
    await asyncio.sleep(first_s)
    while True:
        if cluster.is_serving:
            await _use_store(world, cluster)
        else:
            await _start(world, cluster)
        await asyncio.sleep(rng.choice(PAUSES_S))


async def _start(world: World, cluster: Cluster) -> None:
    rng = world.rng
    _set_the_clock(world, cluster)
    originals = [other for other in world.clusters if other is not cluster and other.has_majority]
    if originals and rng.random() < 0.25:
        cluster.clone_from(rng.choice(originals))
        return
    if rng.random() < 0.08:
        await cluster.drill()
        return
    if rng.random() < 0.06 and not cluster.needs_the_path:
        await asyncio.wait([cluster.spawn(cluster.start_without_path())])
        return
    points = world.checks.survey().points
    recovers = cluster.has_minority and rng.random() < 0.6
    point = None
    if points and not recovers and rng.random() < 0.15:
        point = rng.choice([rng.choice(points).name, format_time(world.now_us() - round(rng.uniform(0, 60e6)))])
    take_over, after_s = rng.random() < 0.6, rng.choice((None, 5))
    starting = cluster.spawn(
        cluster.start(take_over=take_over, point=point, recovers=recovers, recover_after_s=after_s)
    )
    await asyncio.wait([starting], timeout=rng.choice((None, None, None, rng.uniform(0, 0.5), rng.uniform(0, 5))))
    if not starting.done() and rng.random() < 0.4:
        world.note(cluster, "node lost in a start")
        cluster.lose_node(machine := rng.choice(cluster.ray.machines))
        cluster.add_machine()
        await asyncio.wait([starting], timeout=rng.uniform(0, 10))
        cluster.bring_back(machine)
        await asyncio.wait([starting])
    elif not starting.done():
        world.counts["cluster died in a start"] += 1
        cluster.die(keeps_disks=rng.random() < 0.5)


async def _use_store(world: World, cluster: Cluster) -> None:
    rng, members = world.rng, cluster.members
    assert members is not None
    drawn = rng.random()
    if drawn < 0.65:
        if not cluster.write(rng.choice((1, 1, 1, 2, 8))) and rng.random() < 0.3:
            cluster.die(keeps_disks=rng.random() < 0.5)
        elif cluster.has_path and rng.random() < 0.6:
            cluster.spawn(cluster.flush())
    elif drawn < 0.7:
        cluster.crash_keeper()
    elif drawn < 0.75:
        if cluster.has_path and members.has_all_voters():
            await _lose_majority(world, cluster)
    elif drawn < 0.85:
        members.isolate_leader()
    elif drawn < 0.89:
        members.reconnect()
    elif drawn < 0.92:
        members.restart_leader()
    elif drawn < 0.925:
        world.vanish(rng.sample(names := noticeable(world), min(len(names), rng.choice((1, 3, 1000)))))
    elif drawn < 0.95:
        await cluster.shut_down(deletes_data=rng.random() < 0.3)
    elif drawn < 0.965 and cluster.has_path:
        cluster.die_but_for_one_disk()
    elif drawn < 0.99 or not cluster.has_path:
        cluster.die(keeps_disks=rng.random() < 0.4)
    else:
        _set_the_clock(world, cluster)  # the members' clocks are not the starter's


async def _lose_majority(world: World, cluster: Cluster) -> None:
    """The lost members may continue to write and flush for a while, and their machines may return at any time."""
    rng = world.rng
    lost = cluster.lose_majority(keeps_running=rng.random() < 0.4)
    starting = cluster.spawn(cluster.start_again())
    for _ in range(rng.randrange(8)):
        await asyncio.sleep(rng.choice(PAUSES_S))
        if cluster.write():
            cluster.spawn(cluster.flush())
    cluster.stop_unreachable()
    await asyncio.wait([starting], timeout=rng.uniform(0, 60))
    for machine in lost[: rng.choice((0, 1, 2, 2))]:
        cluster.bring_back(machine)
        await asyncio.sleep(rng.choice(PAUSES_S))
    await asyncio.wait([starting])


def _set_the_clock(world: World, cluster: Cluster) -> None:
    cluster.clock_ahead_s = 0 if world.options.has_right_clocks else world.rng.choice(CLOCK_ERRORS_S)
