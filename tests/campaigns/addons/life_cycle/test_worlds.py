"""A sample of the life cycle's seeds. The mutants `own-life-cycle-*` show that it can fail."""

from __future__ import annotations

import pytest

from tests.campaigns.addons.life_cycle.world import LifeCycleWorld


@pytest.mark.long
@pytest.mark.parametrize("seed", range(16))
def test_a_world_agrees_with_the_model(seed: int) -> None:
    LifeCycleWorld(seed).play()
