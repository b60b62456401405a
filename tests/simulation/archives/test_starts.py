"""Schedules in which nodes die or return during a start. Each world must end with three voters on three machines."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest

from raft_actors.cluster.keeper.recovery import HAS_RETURNED
from raft_actors.core.types import MemberId
from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.conditions import has_traced, until, voter_count
from tests.simulation.archives.stepwise import lose_the_last_write
from tests.simulation.archives.world import Options, World
from tests.simulation.cluster.ray import Machine

pytestmark = pytest.mark.cpu_only


def lose_nodes_when(cluster: Cluster, is_due: Callable[[], object], *positions: int) -> None:
    """Empty machines replace the cluster's machines at these positions, at the first call at which that is due."""

    async def on_call(*_: object) -> None:
        if is_due():
            cluster.world.on_call = None
            for position in positions:
                cluster.world.loop.call_soon(cluster.lose_node, cluster.ray.machines[position])
                cluster.world.loop.call_soon(cluster.add_machine)

    cluster.world.on_call = on_call


async def stopped_store(world: World, *, keeps_disks: bool) -> Cluster:
    cluster = world.clusters[0]
    assert await cluster.start()
    assert cluster.write()
    assert await cluster.shut_down(deletes_data=not keeps_disks)
    return cluster


async def start_under_the_loss(cluster: Cluster, point: str | None = None) -> None:
    assert await cluster.start(point=point)
    assert cluster.world.on_call is None, "no node was lost"


def test_a_new_store_uses_the_node_that_replaces_one_during_its_start() -> None:
    async def script(world: World) -> None:
        cluster = world.clusters[0]
        lose_nodes_when(cluster, has_traced(world, "start: create"), 0)
        await start_under_the_loss(cluster)

    World(0).play(script)


@pytest.mark.parametrize(("after", "position"), [("create member 0", 0), ("keeper: ask", 0), ("keeper: stage", 2)])
@pytest.mark.parametrize("goes_back", [False, True])
def test_a_restore_survives_the_loss_of_a_node(after: str, position: int, goes_back: bool) -> None:
    async def script(world: World) -> None:
        cluster = await stopped_store(world, keeps_disks=False)
        lose_nodes_when(cluster, has_traced(world, after), position)
        await start_under_the_loss(cluster, world.checks.survey().points[-1].name if goes_back else None)

    World(0).play(script)


@pytest.mark.parametrize("is_restorable", [True, False])
def test_a_restore_survives_the_loss_of_one_of_two_voters(is_restorable: bool) -> None:
    """A group that may have served is recovered. Otherwise the start's restore point is restored again."""

    async def script(world: World) -> None:
        cluster = await stopped_store(world, keeps_disks=False)
        world.first_snapshot_s = 10
        lose_nodes_when(cluster, lambda: voter_count(cluster) == 2, 0)
        has_recovered = has_traced(world, "a recovery begins")
        await start_under_the_loss(cluster, None if is_restorable else world.checks.survey().points[-1].name)
        assert cluster.members is not None
        assert has_recovered() == bool(cluster.members.store.history.words) == is_restorable

    World(0).play(script)


def test_a_resume_recovers_if_a_majority_dies_before_its_members_are_created() -> None:
    async def script(world: World) -> None:
        cluster = await stopped_store(world, keeps_disks=True)
        lose_nodes_when(cluster, has_traced(world, "start: resume"), 1, 2)
        await start_under_the_loss(cluster)

    World(0).play(script)


def test_a_new_member_whose_node_dies_gets_the_free_machine() -> None:
    async def script(world: World) -> None:
        cluster = world.clusters[0]
        lose_nodes_when(cluster, lambda: MemberId(0) in cluster.ray.actors, 0)
        await start_under_the_loss(cluster)

    World(0).play(script)


def test_a_new_store_recovers_if_a_majority_dies_before_its_first_snapshot() -> None:
    async def script(world: World) -> None:
        cluster, world.first_snapshot_s = world.clusters[0], 10
        lose_nodes_when(cluster, lambda: voter_count(cluster) == 3, 0, 1, 2)
        await start_under_the_loss(cluster)

    World(0).play(script)


def test_a_start_that_has_served_does_not_go_back_again() -> None:
    """A client that has connected by name flushes before the keeper has learned that the group serves."""

    async def script(world: World) -> None:
        cluster = await stopped_store(world, keeps_disks=False)
        world.first_snapshot_s = 10.2
        starting = cluster.spawn(cluster.start(point=world.checks.survey().points[-1].name))
        await until(lambda: (leader := cluster.members and cluster.members.leading()) and not leader.is_pending)
        cluster.is_serving, is_restored_again = True, has_traced(world, "restored again")
        assert cluster.write()
        assert await cluster.flush()
        cluster.lose_majority()
        assert await starting
        assert is_restored_again()

    World(0, Options(retain_s=120)).play(script)


def test_nodes_that_are_alive_but_silent_cause_no_recovery() -> None:
    async def script(world: World) -> None:
        cluster = await stopped_store(world, keeps_disks=True)
        starting, has_recovered = cluster.spawn(cluster.start()), has_traced(world, "a recovery begins")
        await until(lambda: cluster.ray.actors)
        cluster.crash_keeper()
        world.note_fault(200)
        with (
            mock.patch.object(cluster.ray.machines[1], "answers", False),
            mock.patch.object(cluster.ray.machines[2], "answers", False),
        ):
            await asyncio.sleep(200)
        assert not starting.done()
        assert await starting
        assert not has_recovered()

    World(0).play(script)


class TestALostMajority:
    """`Cluster.start_again` requires that a recovery which has replaced the data says so."""

    @staticmethod
    def resumes(accident: Callable[[Cluster, list[Machine]], Awaitable[None]]) -> bool:
        """`accident` begins when the recovered directory has its name. The lost machines return when it has ended."""

        async def script(world: World) -> None:
            cluster = world.clusters[0]
            lost = await lose_the_last_write(cluster)
            starting = cluster.spawn(cluster.start_again())
            await until(has_traced(world, "record cluster"))
            await accident(cluster, lost)
            for machine in lost:
                cluster.bring_back(machine)
            assert await starting
            assert cluster.ray.keeper is not None
            progress = cluster.ray.keeper.progress()
            if world.counts["the lost majority resumes"]:
                assert (progress["began"], progress["loss"]) == ("resumed", None)

        (world := World(0)).play(script)
        return bool(world.counts["the lost majority resumes"])

    def test_resumes_until_the_recovered_group_is_restorable(self) -> None:
        assert self.resumes(lambda *_: asyncio.sleep(5))
        assert not self.resumes(lambda *_: asyncio.sleep(15))

    def test_is_outdated_if_the_first_snapshot_lands_while_the_keeper_abandons_the_recovery(self) -> None:
        async def stall_the_keeper(cluster: Cluster, lost: list[Machine]) -> None:
            async def on_call(_: Cluster, member_id: MemberId | None) -> None:
                if member_id is None and has_abandoned():
                    cluster.world.on_call = None
                    await asyncio.sleep(15)
                    assert cluster.write()
                    assert await cluster.flush()

            has_abandoned, cluster.world.on_call = has_traced(cluster.world, HAS_RETURNED), on_call

        assert not self.resumes(stall_the_keeper)

    def test_resumes_if_the_keeper_crashes_before_it_creates_the_recovered_member(self) -> None:
        async def crash(cluster: Cluster, lost: list[Machine]) -> None:
            cluster.crash_keeper()

        assert self.resumes(crash)

    def test_resumes_although_the_recovered_member_answers_late(self) -> None:
        async def return_in_silence(cluster: Cluster, lost: list[Machine]) -> None:
            with mock.patch.object(cluster.ray.keeper.actors, "statuses", return_value={}):
                for machine in lost:
                    cluster.bring_back(machine)
                await asyncio.sleep(4)

        assert self.resumes(return_in_silence)

    @pytest.mark.parametrize("returns", [True, False])
    def test_is_remembered_if_the_recovered_members_node_restarts(self, returns: bool) -> None:
        async def restart_the_node(cluster: Cluster, lost: list[Machine]) -> None:
            await asyncio.sleep(2)
            (machine,) = (each.machine for each in cluster.ray.actors.values())
            cluster.lose_node(machine)
            await asyncio.sleep(5)
            cluster.bring_back(machine)
            if not returns:
                lost.clear()

        assert self.resumes(restart_the_node) == returns
