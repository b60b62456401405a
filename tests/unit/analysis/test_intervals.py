"""The searches that replace a scan of all operations for each fault give what that scan gives."""

from __future__ import annotations

import numpy as np
import pytest

from raft_actors.analysis.stats.gaps import NEVER
from raft_actors.analysis.stats.intervals import in_flight, least_from

pytestmark = pytest.mark.quick


def test_the_searches_agree_with_a_scan_despite_disorder_ties_and_calls_that_never_return() -> None:
    random = np.random.default_rng(0)
    for _ in range(300):
        invoked, starts = (random.integers(0, 30, random.integers(0, 12)) for _ in range(2))
        # With clocks that differ, an end can precede its start.
        ended, ends = (times + random.choice([-2, 0, 1, 5, NEVER], len(times)) for times in (invoked, starts))
        found = {period: sorted(rows) for period, rows in in_flight(invoked, ended, starts, ends)}
        assert found == {
            period: list(np.flatnonzero((invoked <= ends[period]) & (ended >= starts[period])))
            for period in range(len(starts))
        }
        assert list(least_from(invoked, ended, starts, NEVER)) == [
            ended[invoked >= start].min(initial=NEVER) for start in starts
        ]
