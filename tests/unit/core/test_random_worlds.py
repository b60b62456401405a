"""Runs the random simulations of the Raft core (random_world.py, changing_world.py) over many seeds.

The simulations check safety and liveness themselves. The tests add that every kind of event occurred often enough.
"""

from __future__ import annotations

from collections import Counter

import pytest

from raft_actors.core.effects import ChangeRejection, TransferEnd
from tests.unit.core.changing_world import ChangingWorld
from tests.unit.core.random_world import CoreWorld, NewsWorld, run


@pytest.mark.long
@pytest.mark.slow
def test_safety_and_liveness_under_random_faults() -> None:
    happened: Counter[str] = Counter()
    for seed in range(150):
        happened += run(seed, events=1000).counts
    rare = {what: count for what, count in happened.items() if count < 5}
    assert not rare, f"too little happened for the test to mean anything: {happened}"
    assert set(happened) == {
        *("crash", "truncation", "read", "election", "commit"),
        *("snapshot", "compaction", "installation", "reset by a start"),
    }


@pytest.mark.long
@pytest.mark.slow
def test_safety_and_liveness_with_membership_changes() -> None:
    happened: Counter[str] = Counter()
    for seed in range(200):
        happened += run(seed, events=600, kind=ChangingWorld).counts
    rare = {what: count for what, count in happened.items() if count < 5}
    assert not rare, f"too little happened for the test to mean anything: {happened}"
    assert set(happened) >= {
        *("AddMember", "Promote", "RemoveMember", "RemoveSlot", "BeginMove", "Annotate", "place kept"),
        *("removal of the leader itself", "change rolled back"),
        *("disk of a member lost", "installation", "snapshot of another configuration", "truncation"),
        *(f"rejected: {reason.value}" for reason in ChangeRejection),
        *(f"transfer: {why.value}" for why in TransferEnd),
    }


@pytest.mark.long
@pytest.mark.slow
def test_safety_and_liveness_with_true_and_false_reports_of_dead_peers() -> None:
    happened: Counter[str] = Counter()
    for seed in range(30):
        happened += run(seed, events=600, kind=NewsWorld).counts
    assert min(happened[what] for what in ("news of an end", "crash", "election", "commit")) >= 30, happened


def test_the_same_seed_gives_the_same_events() -> None:
    for kind in (CoreWorld, ChangingWorld):
        assert run(3, events=100, kind=kind).story == run(3, events=100, kind=kind).story
