"""Runs the scenarios ("rows") of Ruaft's and MIT's Raft test suites, from tests/support/catalogue, in the simulation.

`make test-rest` runs every row on its first seeds, and `make campaign NAME=sim-catalogue` on all seeds. A failure
prints the seed and the command that replays it.
"""

from __future__ import annotations

from itertools import cycle, pairwise, starmap
from typing import Final

import pytest

from tests.simulation.catalogue.service_world import LIMITS, ServiceWorld
from tests.simulation.catalogue.sim_lab import play_row
from tests.simulation.sim.collector import each_seed
from tests.support.catalogue.all_rows import ALL_ROWS
from tests.support.catalogue.row import Row
from tests.support.catalogue.service import ServiceRow
from tests.support.catalogue.service_rows import SERVICE_ROWS

pytestmark = pytest.mark.cpu_only

SEEDS: Final = 200
REAL_TIME_SEEDS: Final = 10
SEEDS_PER_TEST: Final = 10
SAMPLED_SEEDS: Final = 2
MORE_SAMPLED_SEEDS: Final = {"figure8": 50}
"""Ten seeds of this row miss a leader that commits an old entry by counting replicas."""


def seed_ranges(row: Row) -> list[range]:
    """Divides the row's seeds among tests. The first range is the sample of `make test-rest`."""
    sampled = MORE_SAMPLED_SEEDS.get(row.name, SAMPLED_SEEDS)
    last = REAL_TIME_SEEDS if row.real_time else SEEDS
    bounds = [1, *range(sampled + 1, last + 1, SEEDS_PER_TEST), last + 1]
    return list(starmap(range, pairwise(bounds)))


PARTS: Final = [
    pytest.param(row, seeds, id=f"{row.name}-{seeds.start}", marks=[pytest.mark.catalogue] if seeds.start > 1 else [])
    for row in ALL_ROWS
    for seeds in seed_ranges(row)
]
SERVICE_CASES: Final = [
    pytest.param(
        row,
        limit,
        seed,
        id=f"{row.name}-{limit}-{seed}",
        marks=[] if (limit, seed) == (sampled_limit, 1) else [pytest.mark.catalogue],
    )
    for row, sampled_limit in zip(SERVICE_ROWS, cycle(LIMITS))
    for limit in LIMITS
    for seed in (1, 2)
]


@pytest.mark.long
@pytest.mark.parametrize(("row", "seeds"), PARTS)
def test_a_raft_row_passes_with_many_seeds(row: Row, seeds: range) -> None:
    for seed in each_seed(seeds):
        play_row(row, seed)


@pytest.mark.long
@pytest.mark.parametrize(("row", "limit", "seed"), SERVICE_CASES)
def test_a_key_value_row_passes(row: ServiceRow, limit: int | None, seed: int) -> None:
    for _ in each_seed([seed]):
        ServiceWorld(row, limit, seed).play()
