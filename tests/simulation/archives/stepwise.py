"""Worlds that interrupt an episode at a call to the bucket or a step of a keeper: at each in turn, and in each way.

An episode prepares the bucket undisturbed, and returns the tasks whose calls are interrupted.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeAlias

from raft_actors.archive.layout import GENERATIONS, Name
from raft_actors.archive.times import format_time
from raft_actors.cluster.keeper.lost_majority import NODES_WAIT_S
from raft_actors.core.types import MemberId
from raft_actors.errors import ArchiveInUse
from tests.simulation.archives.bucket import CallEffect
from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.world import SMALL, Options, World
from tests.simulation.cluster.ray import Machine
from tests.simulation.cluster.simulation import require
from tests.support import error_cases

Tasks: TypeAlias = list[asyncio.Task[None]]

ROUNDS_TO_CLEAN: Final = 4
"""Rounds of `_work` after which nothing that was in the archive before is among its three newest snapshots."""


async def _work(cluster: Cluster, rounds: int = 1) -> None:
    """Each round has enough segments for a snapshot."""
    for _ in range(rounds * cluster.world.options.limits.snapshot_segments):
        if cluster.write():
            await cluster.flush()
            await asyncio.sleep(0.3)


async def _used(cluster: Cluster, rounds: int) -> None:
    """Leaves a running store that has flushed."""
    require(await cluster.start(), "a start succeeds", str(cluster.rejection))
    await _work(cluster, rounds)
    cluster.write()
    require(await cluster.flush(), "a flush returns", "without any fault")


async def _start_and_work(cluster: Cluster, **options: Any) -> None:
    if await cluster.start(**options):
        await _work(cluster)


def noticeable(world: World) -> list[str]:
    """Returns the data whose loss a start must notice: all but each generation's last upload, which only a heartbeat
    guards."""
    found = world.checks.survey()
    # The checks see a loss at once, so the parts of a running upload are spared.
    names: list[Name] = [part for name in found.listing.manifests for part in name.parts() if part in found.listing]
    for each in found.generations.values():
        last = max([0, *(segment.index for segment in each.segments), *(name.upload.index for name in each.snapshots)])
        names += [segment for segment in each.segments if segment.index < last]
        names += [name for name in each.snapshots if name.upload.index < last]
    return [str(name) for name in names]


# -- episodes ----------------------------------------------------------------------------------------------------------


async def creation(a: Cluster, b: Cluster) -> Tasks:
    return [a.spawn(_start_and_work(a))]


async def clean_up(a: Cluster, b: Cluster) -> Tasks:
    """The limit in bytes thins the log, and the oldest snapshots are of an earlier hour."""
    await _used(a, 1)
    await asyncio.sleep(a.world.options.limits.hour_s)
    await _work(a, 3)
    return [a.spawn(_work(a))]


async def gap(a: Cluster, b: Cluster) -> Tasks:
    """The members compact their logs while the bucket is away."""
    await _used(a, 1)
    assert a.members is not None
    a.world.server.faults, a.world.server.fault_rate = [CallEffect.REJECTED], 1
    for _ in range(3):
        a.write(2)
        a.members.compact()
    a.world.server.fault_rate = 0
    return [a.spawn(_work(a))]


async def orderly_end(a: Cluster, b: Cluster) -> Tasks:
    await _used(a, 1)
    a.write(2)

    async def end_and_resume() -> None:
        await a.shut_down()
        if await a.start() and a.write():
            await a.flush()

    return [a.spawn(end_and_resume())]


async def restore(a: Cluster, b: Cluster) -> Tasks:
    """The archive's last generation has no snapshot of its own, and its log has changes of the membership."""
    await _used(b, 0)
    await b.shut_down()
    b.die(keeps_disks=False)
    await _used(a, 0)
    assert not a.world.checks.survey().own.snapshots
    a.write()
    a.die(keeps_disks=False)
    await asyncio.sleep(a.world.options.limits.dead_after_s)
    b.clock_ahead_s = -86_400
    return [b.spawn(_start_and_work(b))]


async def take_over(a: Cluster, b: Cluster) -> Tasks:
    await _used(a, 2)
    return [a.spawn(_work(a)), b.spawn(_start_and_work(b, take_over=True))]


async def earlier_point(a: Cluster, b: Cluster) -> Tasks:
    """The oldest point, which the running owner is about to delete."""
    await _used(a, 3)
    point = a.world.checks.survey().points[-1].name
    return [a.spawn(_work(a)), b.spawn(_start_and_work(b, take_over=True, point=point))]


async def first_path(a: Cluster, b: Cluster) -> Tasks:
    """A store that has had no path replaces another one's archive."""
    await _used(a, 1)
    await b.start_without_path()
    b.write(3)
    b.die(keeps_disks=True)
    return [b.spawn(_start_and_work(b, take_over=True))]


async def _left_with_one_disk(cluster: Cluster) -> None:
    await _used(cluster, 1)
    cluster.write(2)
    cluster.die_but_for_one_disk()
    await asyncio.sleep(cluster.world.options.limits.dead_after_s)


async def minority(a: Cluster, b: Cluster) -> Tasks:
    await _left_with_one_disk(a)
    return [a.spawn(_start_and_work(a))]


async def recovery(a: Cluster, b: Cluster) -> Tasks:
    await _left_with_one_disk(a)
    return [a.spawn(_start_and_work(a, recovers=True))]


async def _recover_and_work(cluster: Cluster) -> None:
    if await cluster.start_again():
        await _work(cluster)


async def keeper_recovery(a: Cluster, b: Cluster) -> Tasks:
    """The survivor holds writes that the archive lacks."""
    await _used(a, 1)
    a.write(2)
    a.lose_majority()
    return [a.spawn(_recover_and_work(a))]


async def keeper_recovery_behind_a_cut(a: Cluster, b: Cluster) -> Tasks:
    """The lost majority still runs when the recovery begins. Its flushes overtake the survivor."""
    await _used(a, 1)
    a.write(2)
    a.lose_majority(keeps_running=True)

    async def work_and_die() -> None:
        await asyncio.sleep(NODES_WAIT_S + 5)
        await _work(a)
        a.stop_unreachable()

    return [a.spawn(work_and_die()), a.spawn(_recover_and_work(a))]


async def lose_the_last_write(cluster: Cluster, upload_s: float = 12) -> list[Machine]:
    """Returns the lost machines, which alone hold the last write. The survivor holds more than the archive, so the
    recovered group needs a first snapshot, which takes `upload_s`."""
    await _used(cluster, 1)
    assert cluster.members is not None
    cluster.write(2)
    cluster.members.isolate_leader()
    cluster.write()
    cluster.world.first_snapshot_s = upload_s
    return cluster.lose_majority()


async def majority_returns(a: Cluster, b: Cluster) -> Tasks:
    """The lost machines return one by one, while the recovered member uploads its first snapshot."""
    lost, world, old = await lose_the_last_write(a), a.world, a.members
    recovering = a.spawn(_recover_and_work(a))
    while a.members in (old, None):
        await asyncio.sleep(0.1)

    async def come_back() -> None:
        for machine in lost:
            await asyncio.sleep(2)
            a.bring_back(machine)
        await asyncio.wait([recovering])
        world.first_snapshot_s = 0
        is_disturbed = world.sequels or world.counts["interrupted by node_loss"]
        require(a.members is old or is_disturbed, "a majority that returns in time resumes", "its last write is lost")

    return [a.spawn(come_back())]


async def deletion(a: Cluster, b: Cluster) -> Tasks:
    """A new store follows on the same path."""
    await _used(a, 1)
    await a.shut_down()
    a.die(keeps_disks=False)

    async def delete_and_create() -> None:
        if await b.delete_archive():
            await _start_and_work(b)

    return [b.spawn(delete_and_create())]


async def clone_beside(a: Cluster, b: Cluster) -> Tasks:
    """A volume snapshot of a running store starts on another cluster, with the same path."""
    await _used(a, 1)
    b.clone_from(a)

    async def start_the_clone() -> None:
        await _start_and_work(b)
        is_alone = a.members is None or a.world.sequels  # an interruption has brought in another cluster or leader
        require(
            is_alone or isinstance(b.rejection, ArchiveInUse), "one owner", f"the clone's start gave {b.rejection!r}"
        )

    return [b.spawn(start_the_clone())]


async def _forked(original: Cluster, clone: Cluster) -> None:
    """Both continue from one state. The clone has no path, and gets further; only the original flushes."""
    await _used(original, 0)
    clone.clone_from(original)
    await _work(original)
    await original.shut_down(deletes_data=True)
    await _outgrow(clone)


async def _outgrow(clone: Cluster) -> None:
    """Without the path, the clone gets a long, compacted log with late terms."""
    await clone.start_without_path()
    assert clone.members is not None
    for _ in range(3):
        clone.write(4)
        clone.members.restart_leader()
        clone.members.compact()
    clone.die(keeps_disks=True)


async def clone_later(a: Cluster, b: Cluster) -> Tasks:
    """The clone's log is longer than the archive's, and has later terms."""
    await _forked(a, b)
    return [b.spawn(_start_and_work(b))]


async def clone_unchecked(a: Cluster, b: Cluster) -> Tasks:
    """That clone starts while the bucket is away, so its leader has to find out."""
    await _forked(a, b)
    return await _start_while_away(b)


async def clone_before_the_path(a: Cluster, b: Cluster) -> Tasks:
    """The disks are cloned before the store has a path, so the clone's directories have no record of any start."""
    await a.start_without_path()
    a.write()
    b.clone_from(a)
    a.die(keeps_disks=True)
    await _used(a, 1)
    await a.shut_down(deletes_data=True)
    await _outgrow(b)
    await _start_and_work(b)
    require(error_cases.MAYBE_A_CLONE.matches(b.rejection), "one owner", f"the clone's start gave {b.rejection!r}")
    return await _start_while_away(b)


async def late_claim(a: Cluster, b: Cluster) -> Tasks:
    """The original starts while the bucket is away."""
    await _used(a, 1)
    a.die(keeps_disks=True)
    await asyncio.sleep(a.world.options.limits.dead_after_s)
    return await _start_while_away(a)


async def _start_while_away(cluster: Cluster) -> Tasks:
    server = cluster.world.server
    server.faults, server.fault_rate = [CallEffect.REJECTED], 1
    require(await cluster.start() and cluster.write(2), "a start succeeds", f"without the bucket: {cluster.rejection}")
    server.fault_rate = 0
    return [cluster.spawn(_work(cluster))]


async def going_back(a: Cluster, b: Cluster) -> Tasks:
    """A job is retried, and goes back to the same time twice."""
    await _used(a, 1)
    time = format_time(a.world.now_us())
    await _work(a, 2)
    await a.shut_down(deletes_data=True)
    await _start_and_work(b, point=time)
    await _work(b, 2)
    await b.shut_down(deletes_data=True)
    return [a.spawn(_start_and_work(a, point=time))]


async def drill(a: Cluster, b: Cluster) -> Tasks:
    """The reader is so slow that the owner's clean-up removes its first point."""
    await _used(a, 1)

    async def overtake() -> None:
        if a.world.counts["drill read a point"] == 1:
            await asyncio.wait([a.spawn(_work(a, ROUNDS_TO_CLEAN))])

    async def drill_slowly() -> None:
        require(await b.drill(before_reading=overtake), "a drill succeeds", str(b.rejection))

    return [b.spawn(drill_slowly())]


async def _inherited_and_lost(a: Cluster, b: Cluster) -> None:
    await _used(b, 1)
    await b.shut_down(deletes_data=True)
    await _used(a, 0)
    await asyncio.sleep(2)
    assert not a.world.checks.survey().own.snapshots
    a.world.vanish([name for name in a.world.server.objects if name.startswith(f"{GENERATIONS}/00000001")])


async def repair(a: Cluster, b: Cluster) -> Tasks:
    """The objects of the generation before vanish under an idle store that has no snapshot of its own."""
    await _inherited_and_lost(a, b)
    return [a.spawn(asyncio.sleep(60))]


async def repair_at_the_end(a: Cluster, b: Cluster) -> Tasks:
    """The same, just before a shutdown that deletes the members' data."""
    await _inherited_and_lost(a, b)

    async def end() -> None:
        await a.shut_down(deletes_data=True)

    return [a.spawn(end())]


async def expiry(a: Cluster, b: Cluster) -> Tasks:
    """An expiry rule deletes all that is older than the daily snapshot, also the owner's marker and record."""
    await _used(a, 1)
    world, age_s = a.world, a.world.options.limits.snapshot_age_s_max
    await asyncio.sleep(age_s + 10)
    world.vanish([name for name, (_, at_s) in world.server.objects.items() if at_s < world.now_us() / 1e6 - age_s / 2])
    require(world.checks.audit(), "expiry spares the newest point", str(world.checks.survey().flaws))
    return [a.spawn(_work(a))]


LARGE_SEGMENTS: Final = replace(SMALL, segment_bytes_max=4000, snapshot_log_bytes=4000)
"""The membership changes after a restore make no snapshot due."""
OPTIONS: Final = {
    "clean_up": Options(retain_s=120, retain_bytes_max=2000),
    "going_back": Options(retain_s=120),
    "restore": Options(limits=LARGE_SEGMENTS, has_right_clocks=False),
    "repair": Options(limits=LARGE_SEGMENTS),
    "repair_at_the_end": Options(limits=LARGE_SEGMENTS),
}
"""The other episodes keep no state by age, so that their clean-ups delete as much as they may."""
EPISODES: Final = {
    episode.__name__: episode
    for episode in (
        creation,
        clean_up,
        gap,
        orderly_end,
        restore,
        take_over,
        earlier_point,
        first_path,
        minority,
        recovery,
        deletion,
        clone_beside,
        clone_later,
        clone_unchecked,
        late_claim,
        going_back,
        drill,
        repair,
        repair_at_the_end,
        expiry,
        clone_before_the_path,
        keeper_recovery,
        keeper_recovery_behind_a_cut,
        majority_returns,
    )
}


# -- interruptions -----------------------------------------------------------------------------------------------------


async def death(cluster: Cluster, member_id: MemberId | None, *, keeps_disks: bool = False) -> CallEffect:
    """The cluster dies, and its call lands after the next cluster has gone on."""
    world = cluster.world
    world.server.late_s = (4000,)
    world.loop.call_soon(partial(cluster.die, keeps_disks=keeps_disks))
    world.follow_with(_rival(cluster if keeps_disks else world.clusters[-1], take_over=False))
    return CallEffect.LATE


async def power_cut(cluster: Cluster, member_id: MemberId | None) -> CallEffect:
    """The same, but the cluster starts again on its disks."""
    return await death(cluster, member_id, keeps_disks=True)


async def keeper_crash(cluster: Cluster, member_id: MemberId | None) -> CallEffect:
    """Ray restarts the keeper, whose restorer dies with it. A request that has left for the bucket takes effect."""
    cluster.world.loop.call_soon(cluster.crash_keeper)
    return CallEffect.ANSWERED


async def node_loss(cluster: Cluster, member_id: MemberId | None) -> CallEffect:
    """A machine is lost, perhaps only for a while, and an empty one joins. A restorer's is the likeliest."""

    def replace_a_machine() -> None:
        live = [machine for machine in cluster.ray.machines if machine.node is not None]
        busy = [process.machine for process in cluster.ray.processes if process.machine is not None]
        cluster.lose_node(machine := cluster.world.rng.choice(live + 3 * busy))
        cluster.add_machine()
        if away_s := cluster.world.rng.choice((0, 0, 1, 5)):
            cluster.world.loop.call_later(away_s, cluster.bring_back, machine)

    cluster.world.loop.call_soon(replace_a_machine)
    return CallEffect.ANSWERED


async def lost_answer(cluster: Cluster, member_id: MemberId | None) -> CallEffect:
    return CallEffect.ANSWER_LOST


async def other_cluster(cluster: Cluster, member_id: MemberId | None) -> CallEffect:
    """The call waits while another cluster takes the path and cleans up."""
    await asyncio.wait([cluster.world.follow_with(_rival(cluster.world.clusters[-1], take_over=True))])
    return CallEffect.ANSWERED


async def other_leader(cluster: Cluster, member_id: MemberId | None) -> CallEffect:
    """The call waits while the next leader uploads and cleans up."""
    if cluster.members is not None and member_id is not None and cluster.members.isolate_leader():
        await asyncio.wait([cluster.world.follow_with(_work(cluster, ROUNDS_TO_CLEAN))])
    return CallEffect.ANSWERED


async def _rival(cluster: Cluster, *, take_over: bool) -> None:
    await asyncio.sleep(0.01)
    if await cluster.start(take_over=take_over):
        await _work(cluster, cluster.world.rng.choice((0, ROUNDS_TO_CLEAN)))


INTERRUPTIONS: Final = (death, power_cut, lost_answer, other_cluster, other_leader, keeper_crash, node_loss)
CALLS: Final = "calls of an episode"


async def interrupt_episode(episode: str, number: int, world: World) -> None:
    """The number chooses the call and the interruption. The first call has the numbers 1 to 7; 0 interrupts nothing."""
    call, kind = divmod(number - 1, len(INTERRUPTIONS))
    interruption = INTERRUPTIONS[kind]
    tasks = await EPISODES[episode](*world.clusters[:2])

    async def interrupt(cluster: Cluster, member_id: MemberId | None) -> CallEffect | None:
        world.counts[CALLS] += 1
        if world.counts[CALLS] != call + 1:
            return None
        world.on_call = None
        world.rng.seed(number)  # up to here, all worlds of the episode are the same
        world.note(cluster, f"interrupted by {interruption.__name__}")
        return await interruption(cluster, member_id)

    world.on_call = interrupt
    await asyncio.wait(tasks)
    await asyncio.gather(*world.sequels)
