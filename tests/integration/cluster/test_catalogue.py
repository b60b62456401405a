"""Runs the catalogue's Raft scenarios (tests/support/catalogue) on real Ray actors, one test for each row.

The rows have wall-clock limits, so they carry the mark `catalogue` and run only on request. One row with a single
member runs with the other integration tests, to keep the harness tested.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.catalogue.all_rows import ALL_ROWS
from tests.support.catalogue.ray_lab import RayLabs
from tests.support.catalogue.row import Row

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


def kind(row: Row) -> tuple[bool, int, int, bool]:
    """The sort key.

    Real-time rows come first. Rows that can share a group are adjacent, after one that needs a new group.
    """
    return not row.real_time, row.size, row.snapshot_log_bytes or 0, not row.from_the_start


def marks(row: Row) -> list[pytest.MarkDecorator]:
    if row.real_time and row.size == 1:
        return []
    return [pytest.mark.catalogue, pytest.mark.real_time] if row.real_time else [pytest.mark.catalogue]


@pytest.fixture(scope="module")
def labs(ray_cluster: None, module_data_dir: str) -> Iterator[RayLabs]:
    """Provides the groups on which the rows run, one at a time."""
    with closing(RayLabs(module_data_dir)) as labs:
        yield labs


@pytest.mark.parametrize(
    "row",
    [pytest.param(row, id=row.name, marks=marks(row)) for row in sorted(ALL_ROWS, key=kind)],
)
def test_row_timing_sensitive(row: Row, labs: RayLabs) -> None:
    labs.play(row)
