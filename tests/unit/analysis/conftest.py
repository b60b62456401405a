"""Fixtures for the tests of the analysis."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import SimpleNamespace

import pytest


@pytest.fixture(autouse=True)
def _close_figures() -> Iterator[None]:
    """pyplot keeps each figure, and warns once it has twenty."""
    yield
    if pyplot := sys.modules.get("matplotlib.pyplot"):
        pyplot.close("all")


@pytest.fixture
def without_pixels(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages build their figures, but do not render them, which is most of a page's cost."""
    monkeypatch.setattr("raft_actors.analysis.plots.page._png", lambda _: b"")


@pytest.fixture
def without_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """For the tests of a page's sentences and tables. Other tests draw each figure, alone and in whole pages."""
    from raft_actors.analysis.plots import report

    for name in [name for name in vars(report) if name.startswith("plot_") or name in ("overview", "resources")]:
        monkeypatch.setattr(report, name, lambda *_, **__: SimpleNamespace(figure=None))
    monkeypatch.setattr(report, "picture", lambda *_, **__: "")
