"""Measures the memory, threads and open files of the store's processes, and checks that they are level.

The campaign measures after each repair, so that all samples show a whole store. The last hour is *level* if its last
third exceeds its first third by no more than `GROWTH_MAX`. Threads and files are compared by their medians. Memory is
compared by its peaks, because it rises and falls with the log.

The processes on the head run for the whole campaign. Those on the workers come and go, so they form one series for each
kind of actor.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator, Sequence
from itertools import product
from typing import Final, NamedTuple

from tests.support.campaigns.outcome import Finding
from tests.support.cluster.isolated_cluster import Cluster
from tests.support.cluster.machines import HEAD

HOUR_S: Final = 3600.0
SERIES: Final = (("Keeper", "head"), *product(("RayPeer", "KVServer"), ("head", "workers")))
GROWTH_MAX: Final = {"MiB": 16.0, "threads": 3.0, "open files": 5.0}
"""The thirds are 40 minutes and about 13 losses or more apart: one leaked thread or file for each loss is too much."""


class Sample(NamedTuple):
    at_s: float
    actor: str
    place: str
    pid: int
    amounts: dict[str, float]
    """By the units of `GROWTH_MAX`."""

    def __str__(self) -> str:
        return f"{self.actor} ({self.place}) " + " ".join(f"{amount:.0f}" for amount in self.amounts.values())


class Trend(NamedTuple):
    name: str
    early: float
    late: float
    allowed: float

    def __str__(self) -> str:
        return f"{self.name}: from {self.early:.0f} to {self.late:.0f}, and may grow by {self.allowed:.0f}"


def measure(cluster: Cluster) -> Iterator[Sample]:
    for actor, place in SERIES:
        found = [each for node, each in cluster.actor_processes(actor) if (node == HEAD) == (place == "head")]
        assert found, f"no {actor} runs on the {place}"
        for each in found:
            amounts = {
                "MiB": each.memory_info().rss / 2**20,
                "threads": each.num_threads(),
                "open files": each.num_fds(),
            }
            yield Sample(time.monotonic(), actor, place, each.pid, amounts)


def trends(samples: Sequence[Sample]) -> list[Trend]:
    """Returns how each series has changed in the last hour; nothing if the samples span less than an hour."""
    began_s = samples[-1].at_s - HOUR_S
    if samples[0].at_s > began_s:
        return []
    found = []
    for actor, place in SERIES:
        hour = [each for each in samples if (each.actor, each.place) == (actor, place) and each.at_s >= began_s]
        thirds = hour[: len(hour) // 3], hour[-(len(hour) // 3) :]
        for unit, allowed in GROWTH_MAX.items():
            amounts = ([each.amounts[unit] for each in third] for third in thirds)
            early, late = (max(each) if unit == "MiB" else statistics.median(each) for each in amounts)
            found.append(Trend(f"{actor} on the {place}, {unit}", early, late, allowed))
        if place == "head":  # a restart would hide a leak
            found.append(Trend(f"{actor} on the head, restarts", 0, len({each.pid for each in hour}) - 1, 0))
    return found


def growth(measured: Sequence[Trend], *, is_required: bool) -> list[Finding]:
    """`is_required`: whether it is a failure that nothing was measured."""
    lines = [str(each) for each in measured if each.late - each.early > each.allowed]
    if is_required and not measured:
        lines = ["the samples span less than an hour"]
    return [Finding(rule="the store's processes are not level", text="\n".join(lines))] if lines else []
