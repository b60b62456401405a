"""Speeds up the simulator by running Python's cyclic garbage collector only between simulations.

A simulation is one large reference cycle. Scanning it again and again while it runs would take a fifth of the time.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable, Iterator
from typing import Final

from tests.simulation.sim.world import Simulation

WORLDS_KEPT: Final = 10
"""The number of simulations between two collections. They take about ten megabytes."""


def each_seed(seeds: Iterable[int]) -> Iterator[int]:
    """Yields the seeds, and collects garbage only between them."""
    if sys.implementation.name != "cpython":  # PyPy frees everything by its collector
        yield from seeds
        return
    was_frozen = gc.get_freeze_count() > 0  # under pytest: to unfreeze its heap would slow every later collection
    gc.collect()
    gc.freeze()
    gc.disable()
    try:
        for count, seed in enumerate(seeds, 1):
            yield seed
            if count % WORLDS_KEPT == 0:
                gc.collect()
    finally:
        gc.enable()
        if not was_frozen:
            gc.unfreeze()


def each_world(seeds: Iterable[int]) -> Iterator[Simulation]:
    """A fresh world for each seed."""
    return map(Simulation, each_seed(seeds))
