"""A sample of the worlds that `make campaign NAME=sim-archives` plays, and the schedules that they have found."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import replace

import pytest

from raft_actors.archive.retention import _Kept
from raft_actors.core.types import MemberId
from raft_actors.errors import ArchiveInUse
from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.kinds import DRAINS, RANDOM, SEEN_IN_A_SAMPLE, make
from tests.simulation.archives.stepwise import EPISODES, OPTIONS
from tests.simulation.archives.world import World
from tests.simulation.cluster.simulation import WorldFailed

pytestmark = pytest.mark.cpu_only

SAMPLE = [
    *((RANDOM, seed) for seed in (1, 2)),
    *((DRAINS, seed) for seed in (1, 2, 3, 5)),
    # Each episode is interrupted once: half of them early, and half late.
    *((episode, 190 + 13 * at if at % 2 else 6 + 7 * at + at % 7) for at, episode in enumerate(EPISODES)),
]


def played(kind: str, number: int) -> World:
    world, script = make(kind, number)
    world.play(script)
    return world


@pytest.mark.timeout(1800)  # the worlds use simulated time, and share the cores with the tests on Ray
def test_every_restore_is_a_prefix_that_holds_all_flushes() -> None:
    counts: Counter[str] = Counter()
    for kind, number in SAMPLE:
        try:
            counts += played(kind, number).counts
        except AssertionError as failure:
            failure.add_note(f"python -m tests.simulation.archives search {kind} --first {number} --count 1")
            raise
    assert [case for case in SEEN_IN_A_SAMPLE if not counts[case]] == []


def test_a_clone_from_before_the_first_path_does_not_replace_flushed_writes() -> None:
    """The clone starts while the bucket is away, so its leader has to find out."""
    played("clone_before_the_path", 0)


@pytest.mark.slow
def test_a_seed_is_a_world() -> None:
    assert played(DRAINS, 6).lines == played(DRAINS, 6).lines


def test_a_store_that_has_just_resumed_keeps_its_path() -> None:
    async def script(world: World) -> None:
        first, second, _ = world.clusters
        assert await first.start()
        assert first.write()
        assert await first.shut_down()
        assert await first.start()
        assert not await second.start()
        assert isinstance(second.rejection, ArchiveInUse)

    World(0).play(script)


def test_a_start_whose_point_a_successor_has_cleaned_up_names_that_successor() -> None:
    """A report of damage would advise an earlier point, and so undo the successor's writes."""

    async def script(world: World) -> None:
        first, slow, _ = world.clusters
        assert await first.start()
        assert first.write()
        assert await first.shut_down()
        oldest = world.checks.survey().own.snapshots[0]

        async def stall(cluster: Cluster, member_id: MemberId | None) -> None:
            if cluster is slow and world.checks.survey().listing.highest_owner == 2 and next(calls) == 7:
                assert await first.start(take_over=True)
                while oldest in world.checks.survey().listing:
                    assert first.write()
                    assert await first.flush()

        calls = itertools.count()  # a new owner lists twice, and reads a marker, a record and a heartbeat
        world.on_call = stall
        assert not await slow.start()
        assert isinstance(slow.rejection, ArchiveInUse)

    World(0).play(script)


def test_a_byte_limit_that_is_not_reached_excuses_no_lost_time(monkeypatch: pytest.MonkeyPatch) -> None:
    add_within = _Kept.add_within
    monkeypatch.setattr(_Kept, "add_within", lambda kept, states, _, count: add_within(kept, states, 2000, count))
    monkeypatch.setitem(OPTIONS, "clean_up", replace(OPTIONS["clean_up"], retain_bytes_max=10**6))
    with pytest.raises(WorldFailed) as failure:
        played("clean_up", 0)
    assert failure.value.rule == "a state stays for retain_s"
