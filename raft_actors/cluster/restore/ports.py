"""The restorer's access to its node, the group's bucket, the clock and random numbers. A simulation replaces it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from random import Random
from typing import Final

import ray

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.limits import LIMITS
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.cluster.clock import BlockingClock
from raft_actors.cluster.nodes import RayNode, this_node
from raft_actors.cluster.restore.probing import any_passes, probe_from
from raft_actors.config import ArchiveOptions

SESSION: Final = "Ray session"
"""The key under which an ownership marker names the owner's Ray cluster."""
CLOCK_US_MAX: Final = 2**52
"""Caps the wall clock at the year 2112. A restored store's versions begin above the clock's time in microseconds, and
never decrease. Without a cap, one clock that is wrong by centuries could use up all version numbers."""


class RestorerPorts:
    def __init__(self) -> None:
        self.clock, self.rng, self.limits = BlockingClock(), Random(), LIMITS

    def wall_clock_us(self) -> int:
        return min(time.time_ns() // 1000, CLOCK_US_MAX)

    def about_this_cluster(self) -> dict[str, str]:
        """Describes this Ray cluster for the ownership marker, so that a rejected start can name the owner."""
        context = ray.get_runtime_context()
        return {SESSION: context.get_session_name(), "head": context.gcs_address}

    def this_node(self) -> RayNode:
        return this_node()

    def open_bucket(self, archive: ArchiveOptions, group: str, timeout_s: float) -> Bucket:
        return open_bucket(archive.uri(group), archive.storage_options, timeout_s=timeout_s)

    def probe(self, nodes: Sequence[RayNode], archive: ArchiveOptions, group: str) -> None:
        """Checks that all nodes see the same archive. The first node is this one. Raises `BucketError`."""
        probe_from(nodes[0], nodes[1:], archive, group)

    def any_passes(self, nodes: Sequence[RayNode], archive: ArchiveOptions, group: str) -> bool:
        return any_passes(nodes, archive, group)
