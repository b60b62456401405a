"""`Scene`: gives a chaos fault access to the injector, the Ray nodes and safe targets.

Three rules keep a run meaningful:
- A member is under at most one process fault. A second would have no effect, which makes the run void.
- Only one fault at a time cuts links, so that each lost message has one cause.
- A disk is destroyed only while all members are up-to-date voters. No store survives losing a majority's disks.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.core.types import MemberId
from raft_actors.faults import Faults
from raft_actors.network.names import NAMESPACE, peer_name
from tests.campaigns.chaos.members import Members, NotNow, rack_of
from tests.support.cluster.three_nodes import RACKS, Nodes
from tests.support.cluster.world import eventually

CUTS: Final = ("partition", "isolate", "cut")
"""The injector's faults that cut links."""


class Scene(Members):
    """The environment of one segment's faults."""

    def __init__(
        self, group: str, size: int, rng: Random, *, clients: Sequence[str], faults: Faults, nodes: Nodes
    ) -> None:
        super().__init__(group, size, rng)
        self.clients = tuple(clients)
        self.faults = faults
        self._nodes = nodes

    def uncut(self) -> Faults:
        """Returns the injector. Raises `NotNow` if a link is cut already."""
        if any(row["t_end"] is None and row["kind"] in CUTS for row in self.faults.faults()):
            raise NotNow("some link is cut already")
        return self.faults

    def expendable(self, *, with_snapshot: bool = False) -> int:
        """Returns a member whose disk may be destroyed. Raises `NotNow`."""
        rows = self._whole()
        return self._any([row for row in rows if row.snapshot_index or not with_snapshot])

    def on_a_node_to_lose(self) -> tuple[int, str]:
        """A member on a node that is not the drivers', and the node's label. Raises `NotNow`."""
        self._whole()
        rack = self.rng.choice(RACKS[1:])
        return self.rng.choice(sorted(self.members_on(rack))), rack

    def members_on(self, rack: str) -> frozenset[int]:
        """Returns the members on this node."""
        return frozenset(member for member in self.members if rack_of(member) == rack)

    def snapshot_index(self, member: int) -> int | None:
        """Returns the index of the member's newest snapshot, or None if it does not answer."""
        return {row.id: row.snapshot_index for row in self._statuses()}.get(member)

    # -- what kinds need besides --------------------------------------------------------------------------------------

    def save_snapshots(self, member: int, within_s: float) -> None:
        """Takes two snapshots, so that the log is compacted past any member that is down. Raises `NotNow`."""
        try:
            peer: Any = ray.get_actor(peer_name(self.group, MemberId(member)), namespace=NAMESPACE)
            first = ray.get(peer.save_snapshot.remote(within_s), timeout=within_s + 1.0)
            eventually(lambda: ray.get(peer.save_snapshot.remote(within_s), timeout=within_s + 1.0) > first, within_s)
        except (RayError, ValueError, AssertionError) as failure:
            raise NotNow(f"member {member} takes no snapshot ({type(failure).__name__})") from failure

    def bring_back(self, rack: str) -> None:
        """A node whose raylet was killed: what is left of it goes, and another one takes its place and its disks."""
        self._nodes.kill(rack)
        self._nodes.add(rack)
