"""The benchmark of the features still runs, and ranks its rows."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from benchmarks import features
from benchmarks.features import FEATURES, Row, Size
from raft_actors.kv.cli.options import Common

TINY = Size(records=2, crowd=2, rounds=2, lossy_rounds=2, operations=10)


@pytest.mark.parametrize("name", FEATURES)
def test_a_feature_runs_through_each_of_its_interfaces(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Common, "connected", nullcontext)
    for interface in FEATURES[name].interfaces:
        assert features._seconds(FEATURES[name], interface, TINY, False, None) > 0


def test_a_put_waits_as_long_as_its_floor_in_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(features.SIZES, "small", TINY)
    monkeypatch.setitem(FEATURES, "put", features.Feature(features.PUT, (features.PUT,), ["aio"], sizes=["small"]))
    [row] = features.run_features(["put"], 1, print)
    assert row.wait_ratios == (1, 1)


def test_the_rows_with_floors_of_their_own_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(features, "SIZES", {"small": TINY})
    names = [features.OWN_MACHINE, *features.ARCHIVE_COMMANDS]
    assert [row.feature for row in features.run_features(names, 1, print) if row.cpu_ratio > 0] == names


def test_the_largest_ratio_of_any_column_comes_first() -> None:
    rows = [Row("a", "sync", "small", 1, 2, (1, 1)), Row("b", "sync", "small", 1, 1, (1, 9)), Row("c", "", "", 1, 3)]
    shown = [(row["feature"], row["at 5 % loss"]) for row in features.gap_rows(rows)]
    assert shown == [("b", "9"), ("c", "-"), ("a", "1")]
