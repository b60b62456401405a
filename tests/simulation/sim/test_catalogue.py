"""Runs the scenarios ("rows") of Ruaft's and MIT's Raft test suites, from tests/campaigns/catalogue, in the simulation.

`make test-rest` runs every row on its first seeds, and `make campaign NAME=sim-catalogue` on all seeds. A failure
prints the seed and the command that replays it.
"""

from __future__ import annotations

from itertools import cycle
from typing import Final

import pytest

from tests.campaigns.catalogue.all_rows import ALL_ROWS
from tests.campaigns.catalogue.row import Row
from tests.campaigns.catalogue.service import ServiceRow
from tests.campaigns.catalogue.service_rows import SERVICE_ROWS
from tests.campaigns.catalogue.service_world import LIMITS, ServiceWorld
from tests.campaigns.catalogue.sim_lab import play_row
from tests.simulation.sim.collector import each_seed

pytestmark = pytest.mark.cpu_only

SEEDS: Final = 200
REAL_TIME_SEEDS: Final = 10
SEEDS_PER_TEST: Final = 10
MORE_SEEDS_PER_TEST: Final = {"figure8": 50}
"""Ten seeds of this row miss a leader that commits an old entry by counting replicas."""
PARTS: Final = [
    pytest.param(
        row,
        range(first, min(first + step, last + 1)),
        id=f"{row.name}-{first}",
        marks=[pytest.mark.catalogue] if first > 1 else [],
    )
    for row in ALL_ROWS
    for last in (REAL_TIME_SEEDS if row.real_time else SEEDS,)
    for step in (MORE_SEEDS_PER_TEST.get(row.name, SEEDS_PER_TEST),)
    for first in range(1, last + 1, step)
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
