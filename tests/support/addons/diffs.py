"""Lets a durable actor save small containers as diffs, so that a short test reaches compactions."""

from __future__ import annotations

from collections import Counter
from typing import Final

import pytest

from raft_actors.addons.durable_actors.layout import Changes
from raft_actors.addons.durable_actors.state.changes.diffs import container, tracking
from raft_actors.addons.durable_actors.state.changes.diffs.container import ContainerUpdate, TrackedContainer

SHIFTS_MAX: Final = 6


def lower_limits(patch: pytest.MonkeyPatch, items_min: int, shifts_max: int = SHIFTS_MAX) -> Counter[str]:
    """Returns a counter of each "diff" and "compaction" that is saved from now on."""
    patch.setattr(tracking, "ITEMS_MIN", items_min)
    patch.setattr(tracking, "SEARCH_PAUSE_MIN", 1)
    patch.setattr(tracking, "SEARCH_PAUSE_MAX", 1)
    patch.setattr(container, "SHIFTS_MAX", shifts_max)
    patch.setattr(container, "COMPACTION_DEBT", 2)
    saved, save = Counter[str](), TrackedContainer.save

    def counted(self: TrackedContainer, update: ContainerUpdate, changes: Changes) -> None:
        saved["diff"] += update.diff is not None
        saved["compaction"] += bool(update.base and self.journal.base_bytes)
        save(self, update, changes)

    patch.setattr(TrackedContainer, "save", counted)
    return saved
