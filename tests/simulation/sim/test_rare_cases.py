"""Plays worlds that are tuned to Raft's rare cases, until each case has occurred several times.

A world with drawn options spends most of its events on clients, so a sample of them would meet these cases seldom or
never. Here the clients are few, the faults frequent, and every engine checks its invariants after every event.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.core.effects import ChangeRejection, TransferEnd
from tests.simulation.sim.collector import each_seed
from tests.simulation.sim.options import RATE_ONE, SMALL_DISK_BYTES, draw
from tests.simulation.sim.world import Simulation

pytestmark = [pytest.mark.cpu_only, pytest.mark.long, pytest.mark.timeout(1800)]

EVENTS = 800
TIMES = 5
SEEDS_MIN = 8
SEEDS_MAX = 150
"""Any change of the product changes what a seed plays, so the number of seeds that is needed varies."""

FEW_CLIENTS: dict[str, Any] = {
    "clients": 1,
    "in_parallel": 1,
    "operation_gap_us": (10_000, 300_000),
    "work_us": (10, 100),
    "leased": 0,
    "contended": False,
}
WITHOUT_A_QUORUM = {
    f"change rejected: {ChangeRejection.WOULD_STALL.value}",
    f"change rejected: {ChangeRejection.NOT_HEARD_YET.value}",
    f"transfer {TransferEnd.STEPPED_DOWN.value}",
    f"transfer {TransferEnd.TARGET_SILENT.value}",
    f"transfer {TransferEnd.GIVEN_UP.value}",
    f"transfer {TransferEnd.UNCONFIRMED.value}",
}
"""The answers that need a leader to lose touch with its voters."""


def play_until_seen(
    cases: list[str], *, sizes: tuple[int, ...], spare: int, snapshot_log_bytes: int, **options: Any
) -> None:
    """Plays groups of these sizes in turn. The options that are not given are drawn."""
    counts: Counter[str] = Counter()
    rare = {}
    for seed in each_seed(range(1, SEEDS_MAX + 1)):
        drawn, members = draw(random.Random(seed)), sizes[seed % len(sizes)]
        config = replace(drawn.config, snapshot_log_bytes=snapshot_log_bytes)
        tuned = replace(drawn, members=members, places=members + spare, config=config, check_every_event=True)
        tuned = replace(tuned, learners=drawn.learners if members >= 3 else 0, **{**FEW_CLIENTS, **options})
        world = Simulation(seed, options=tuned)
        world.run(EVENTS)
        counts.update(world.watch.counts)
        rare = {case: counts[case] for case in cases if counts[case] < TIMES}
        if not rare and seed >= SEEDS_MIN:
            break
    assert not rare, f"too little happened in {SEEDS_MAX} worlds for the test to mean anything: {rare}"


def test_leaders_that_are_cut_off_leave_logs_that_differ() -> None:
    play_until_seen(
        [
            "leaders elected",
            "commit index rose",
            "read confirmed",
            "peer killed",
            "leader given up at the news of its end",
            "uncommitted tail truncated",
            "change rolled back",
            *sorted(WITHOUT_A_QUORUM),
        ],
        sizes=(3, 5, 3, 4),
        spare=0,
        snapshot_log_bytes=1 << 29,
        faults=(
            "strand_leader",
            "isolate_leader",
            "isolate",
            "isolate",
            "hit_writing_leader",
            "kill_leader",
            "report_end_falsely",
        ),
        fault_every_us=300_000,
        fault_every_events=30,
        administered=True,
        admin_every_us=100_000,
        admin_every_events=10,
        keeper_share=0.0,
    )


def test_every_membership_change_is_made_and_rejected_and_every_transfer_ends() -> None:
    answers = [f"change rejected: {reason.value}" for reason in ChangeRejection]
    answers += [f"transfer {end.value}" for end in TransferEnd]
    play_until_seen(
        [
            "place added",
            "directory added",
            "member promoted",
            "member removed",
            "leader removed itself",
            "place kept empty",
            "place removed",
            "move begun",
            "annotations changed",
            "disk of a member lost",
            "snapshot of a changed configuration",
            *(answer for answer in answers if answer not in WITHOUT_A_QUORUM),
        ],
        sizes=(1, 2, 3, 3),
        spare=2,
        snapshot_log_bytes=600,
        faults=("isolate", "kill_peer", "wipe"),
        fault_every_us=300_000,
        fault_every_events=30,
        administered=True,
        admin_every_us=100_000,
        admin_every_events=8,
        keeper_share=0.2,
        careless_share=0.5,
    )


def test_members_crash_while_they_install_snapshots() -> None:
    """The slow log leaves time for a crash between a fetched snapshot and the write that resets the log to it."""
    play_until_seen(
        ["snapshot taken", "log compacted", "log reset to a snapshot", "log reset by a start"],
        sizes=(3,),
        spare=0,
        snapshot_log_bytes=2,
        faults=("outrun", "strike_snapshot", "strike_snapshot", "strike_snapshot"),
        fault_every_us=100_000,
        fault_every_events=10,
        administered=False,
        disk_us=(150_000, 400_000),
        naming_us=(20, 100),
        filing_us=(20, 100),
    )


def test_heartbeats_are_answered_during_every_kind_of_write() -> None:
    play_until_seen(
        [
            "read confirmed",
            "read answered under a read lease",
            "heartbeat's reply overtook a truncation",
            "heartbeat's reply overtook a snapshot's reset",
            "heartbeat's reply overtook a write with little free space",
        ],
        sizes=(3,),
        spare=0,
        snapshot_log_bytes=2,
        faults=("strand_leader", "hit_writing_leader", "hit_writing_leader", "outrun", "fill_disk"),
        fault_every_us=300_000,
        fault_every_events=30,
        administered=False,
        files=True,
        disk_bytes=SMALL_DISK_BYTES,
        disk_us=(50_000, 200_000),
        naming_us=(20, 100),
        filing_us=(20, 100),
        hoarders=(),
        in_parallel=3,
        lease_reads=0.9,
        rates=(RATE_ONE,) * 3,
    )
