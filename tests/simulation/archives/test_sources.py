"""Schedules in which a start has to choose its source: the archive, a lone disk, or another store's archive."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest

from raft_actors.core.entries import Genesis
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError
from raft_actors.storage import restoring
from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.conditions import has_traced, until, voter_count
from tests.simulation.archives.history import History
from tests.simulation.archives.members import MemberProcess
from tests.simulation.archives.world import Options, World
from tests.simulation.cluster.processes import sleep

pytestmark = pytest.mark.cpu_only

RARE_UPLOADS = Options(upload_every_s=20)


def history_of(cluster: Cluster) -> History:
    assert cluster.members is not None
    return cluster.members.store.history


def die_but_for(cluster: Cluster, member_id: int) -> None:
    """Only this member's machine is left for the next Ray cluster."""
    kept = cluster.ray.actors[MemberId(member_id)].machine
    for machine in cluster.ray.listed:
        if machine is not kept:
            cluster.lose_node(machine)
    cluster.die(keeps_disks=True)


async def write_beyond_the_archive(cluster: Cluster) -> History:
    """Returns the history, whose last write is on all disks and not in the archive."""
    assert cluster.write()
    assert await cluster.flush()
    assert cluster.write()
    assert cluster.world.checks.audit() != history_of(cluster)
    return history_of(cluster)


def join_and_get_cut_off(process: MemberProcess, genesis: Genesis, join: Any = MemberProcess.join) -> None:
    """Member 1 gets the genesis, and nothing of the log."""
    join(process, genesis)
    if process.member_id == 1 and process.group is not None:
        process.group.isolate(process.member_id)


class TestALoneDisk:
    @pytest.mark.parametrize("member_id", range(3))
    def test_keeps_its_last_write(self, member_id: int) -> None:
        async def script(world: World) -> None:
            cluster = world.clusters[0]
            assert await cluster.start()
            written = await write_beyond_the_archive(cluster)
            die_but_for(cluster, member_id)
            assert await cluster.start()
            assert history_of(cluster).words == written.words

        World(0, RARE_UPLOADS).play(script)

    def test_keeps_its_last_write_if_the_cluster_dies_between_the_two_renames(self) -> None:
        async def script(world: World) -> None:
            cluster = world.clusters[0]
            assert await cluster.start()
            written = await write_beyond_the_archive(cluster)
            die_but_for(cluster, 1)
            with mock.patch.object(restoring, "rename_into_place", side_effect=lambda _: sleep(60)) as rename:
                cluster.spawn(cluster.start())
                await until(lambda: rename.called)
                cluster.die(keeps_disks=True)
            assert await cluster.start()
            assert history_of(cluster).words == written.words

        World(0, RARE_UPLOADS).play(script)

    @pytest.mark.parametrize("has_joined", [True, False])
    def test_of_an_unfinished_restore_is_used_only_if_it_has_the_state(self, has_joined: bool) -> None:
        """The first snapshot is not uploaded, so the archive cannot be compared with the new member's log."""

        async def script(world: World) -> None:
            cluster = world.clusters[0]
            assert await cluster.start()
            written = await write_beyond_the_archive(cluster)
            flushed, world.first_snapshot_s = world.checks.audit(), 30
            assert flushed is not None
            die_but_for(cluster, 0)
            cluster.spawn(cluster.start())
            if has_joined:
                await until(lambda: voter_count(cluster) == 3)
            else:
                with mock.patch.object(MemberProcess, "join", join_and_get_cut_off):
                    await until(lambda: cluster.members and cluster.members.peers[MemberId(1)].engine)
            die_but_for(cluster, 1)
            world.first_snapshot_s = 0
            assert await cluster.start()
            assert history_of(cluster).words == (written if has_joined else flushed).words

        World(0, RARE_UPLOADS).play(script)


async def make_a_source(world: World) -> History:
    """Moves the archive of a store with one write to `world.source`."""
    cluster = world.clusters[1]
    assert await cluster.start()
    assert cluster.write()
    history = history_of(cluster)
    assert await cluster.shut_down(deletes_data=True)
    world.source.update(world.server.objects)
    assert await cluster.delete_archive()
    return history


async def stop_with_all_disks(cluster: Cluster) -> None:
    cluster.die(keeps_disks=True)


async def stop_with_one_disk(cluster: Cluster) -> None:
    die_but_for(cluster, 2)


async def stop_with_no_disk(cluster: Cluster) -> None:
    assert await cluster.shut_down(deletes_data=True)


class TestAnotherArchive:
    def test_is_rejected_for_a_store_with_other_data(self) -> None:
        async def script(world: World) -> None:
            await make_a_source(world)
            cluster = world.clusters[0]
            assert await cluster.start()
            for stop in (stop_with_all_disks, stop_with_one_disk, stop_with_no_disk):
                written = await write_beyond_the_archive(cluster)
                await stop(cluster)
                await asyncio.sleep(1)  # for calls that are on their way
                objects = dict(world.server.objects)
                assert not await cluster.start(names_source=True)
                assert isinstance(cluster.rejection, ConfigError)
                assert world.server.objects == objects
                assert await cluster.start()
                assert history_of(cluster).words == written.words

        World(0, RARE_UPLOADS).play(script)

    def test_can_be_named_by_every_start_of_the_store_that_it_has_created(self) -> None:
        async def script(world: World) -> None:
            source, cluster = await make_a_source(world), world.clusters[0]
            assert await cluster.start(names_source=True)
            assert history_of(cluster).words == source.words
            for stop in (stop_with_all_disks, stop_with_no_disk, stop_with_one_disk, stop_with_no_disk):
                written = await write_beyond_the_archive(cluster)
                await stop(cluster)
                assert await cluster.start(names_source=True)
                assert history_of(cluster).words == written.words

        World(0, RARE_UPLOADS).play(script)

    def test_is_read_again_by_a_recovery_that_finds_nothing_else(self) -> None:
        """All nodes die before the first snapshot is uploaded, and the keeper has forgotten that it was restoring."""

        async def script(world: World) -> None:
            source, cluster = await make_a_source(world), world.clusters[0]
            world.first_snapshot_s, has_recovered = 30, has_traced(world, "a recovery begins")
            starting = cluster.spawn(cluster.start(names_source=True))
            await until(lambda: voter_count(cluster) == 3)
            cluster.crash_keeper()
            for machine in cluster.ray.listed:
                cluster.lose_node(machine)
                cluster.add_machine()
            world.first_snapshot_s = 0
            assert await starting
            assert has_recovered()
            assert history_of(cluster).words == source.words

        World(0).play(script)
