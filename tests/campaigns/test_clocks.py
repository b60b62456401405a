"""Runs a few seeds of the campaign on clocks, and checks that it can fail."""

from __future__ import annotations

import pytest

from tests.campaigns import clocks


def test_lease_reads_are_fresh_at_the_bound_and_stale_beyond_it() -> None:
    assert clocks.main("--seeds=3") == 0


@pytest.mark.parametrize(("is_stale", "word"), [(True, "FAILED"), (False, "VOID")])
def test_it_fails_if_every_read_is_stale_or_none(
    is_stale: bool, word: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(clocks, "reads_stale", lambda seed, ratio: is_stale)
    assert clocks.main() == 1
    assert word in capsys.readouterr().out
