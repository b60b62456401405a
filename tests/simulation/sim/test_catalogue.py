"""The test catalogue of Ruaft and of MIT's labs, in worlds: each row on two hundred groups; on ten, if `make test-all`
plays it on real actors, too.

A row that fails says its seed and how it is played again. How the rows read, and what they mean:
tests/campaigns/catalogue.
"""

from __future__ import annotations

from typing import Final

import pytest

from tests.campaigns.catalogue.all_rows import ALL_ROWS
from tests.campaigns.catalogue.row import Row
from tests.campaigns.catalogue.service import ServiceRow
from tests.campaigns.catalogue.service_rows import SERVICE_ROWS
from tests.campaigns.catalogue.service_world import LIMITS, ServiceWorld
from tests.campaigns.catalogue.sim_lab import play_row
from tests.simulation.sim.collector import each_seed

SEEDS: Final = 200
REAL_TIME_SEEDS: Final = 10
SEEDS_PER_TEST: Final = 50
"""A test has its time limit, and workers share them. The first of a row's tests are for `make test-all`."""
SERVICE_SEEDS: Final = 2
"""Of each row of the key-value store, with each limit of snapshots."""
PARTS: Final = [
    pytest.param(
        row,
        range(first, min(first + SEEDS_PER_TEST, last + 1)),
        id=f"{row.name}-{first}",
        marks=[pytest.mark.catalogue] if first > 1 else [],
    )
    for row in ALL_ROWS
    for last in (REAL_TIME_SEEDS if row.real_time else SEEDS,)
    for first in range(1, last + 1, SEEDS_PER_TEST)
]


@pytest.mark.long
@pytest.mark.parametrize(("row", "seeds"), PARTS)
def test_a_row_on_many_groups(row: Row, seeds: range) -> None:
    for seed in each_seed(seeds):
        play_row(row, seed)


@pytest.mark.long
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("row", SERVICE_ROWS, ids=lambda row: row.name)
def test_a_row_of_the_store_on_many_groups(row: ServiceRow, limit: int | None) -> None:
    for seed in each_seed(range(1, SERVICE_SEEDS + 1)):
        ServiceWorld(row, limit, seed).play()
