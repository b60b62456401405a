"""The size that the quota counts is close to the memory that the state takes."""

from __future__ import annotations

import pytest

from benchmarks import state_size


@pytest.mark.long
def test_the_counted_size_is_within_a_factor_of_the_real_memory_use() -> None:
    factors = {
        row["kind"]: row["factor"] for row in state_size.measure_apart(list(state_size.KINDS), 50_000, "--size-only")
    }
    assert all(1 / 1.5 <= factor <= 1.5 for factor in factors.values()), factors
