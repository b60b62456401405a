"""Tests silence.py, which measures how long a store gave no answer although a majority was connected."""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.campaigns.netns.silence import Cuts, can_serve, longest_silence, merged, of_lost

NOTHING: Cuts = frozenset()
ALL_APART: Cuts = frozenset(permutations(range(3), 2))


def both(near: int, far: int) -> Cuts:
    return frozenset({(near, far), (far, near)})


@pytest.mark.parametrize(
    ("cuts", "serves"),
    [
        pytest.param(NOTHING, True, id="whole"),
        pytest.param(both(0, 1) | both(1, 2), True, id="one of three away"),
        pytest.param(both(1, 2), True, id="clients reach all, who do not reach each other"),
        pytest.param(both(0, 1) | both(0, 2), False, id="clients reach nobody else"),
        pytest.param(both(0, 1), False, id="the leader may be where clients do not reach it"),
        pytest.param(frozenset({(1, 0), (1, 2)}), True, id="one is mute"),
        pytest.param(ALL_APART, False, id="all apart"),
    ],
)
def test_the_store_can_serve_if_clients_reach_a_majority(cuts: Cuts, serves: bool) -> None:
    assert can_serve(cuts, 3) is serves


def test_silence_counts_from_the_healing_on_and_until_the_end() -> None:
    history = [(0.0, NOTHING), (10.0, ALL_APART), (30.0, NOTHING)]
    assert longest_silence([1.0, 9.0, 33.0, 39.0], history, 3, end_s=40.0) == 8.0
    assert longest_silence([1.0, 2.0, 9.0, 33.0], history, 3, end_s=50.0) == 17.0
    assert longest_silence([], history, 3, end_s=31.0) == 10.0


def test_silence_counts_during_a_cut_that_leaves_a_majority() -> None:
    history = [(0.0, NOTHING), (10.0, both(0, 1) | both(1, 2)), (30.0, NOTHING)]
    assert longest_silence([5.0, 35.0], history, 3, end_s=36.0) == 30.0


def test_a_host_that_ray_declared_dead_counts_as_cut_off() -> None:
    links = [(0.0, NOTHING), (10.0, both(0, 1)), (20.0, NOTHING)]
    lost = [(0.0, of_lost((), 3)), (15.0, of_lost((1,), 3)), (30.0, of_lost((), 3))]
    one_away = both(0, 1) | both(1, 2)
    assert merged(links, lost)[1:] == [
        (0.0, NOTHING),
        (10.0, both(0, 1)),
        (15.0, one_away),
        (20.0, one_away),
        (30.0, NOTHING),
    ]
    assert of_lost((1, 2), 3) == ALL_APART
