"""The simulated Ray's autoscaler: launches a machine for each of the keeper's tasks that fits on no live node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from tests.simulation.cluster.processes import Process
    from tests.simulation.cluster.ray import Machine, SimulatedRay

BOOT_S: Final = 20.0


@dataclass(eq=False)
class Request:
    """A task that needs a node without a member. The task ends when it has such a node, or when its owner dies."""

    owner: Process
    unfit_ids: Sequence[str]


class Autoscaler:
    def __init__(self, ray: SimulatedRay) -> None:
        self._ray = ray
        self.node_type: Mapping[str, Any] | None = None
        """The properties of a new `Machine`. None: no machine is launched, as at `max_workers`."""
        self.launched: list[Machine] = []
        self._requests: list[Request] = []
        self._booting = 0

    @property
    def pending(self) -> list[Request]:
        return [each for each in self._requests if not each.owner.is_dead]

    def submit(self, owner: Process, unfit_ids: Sequence[str]) -> Request:
        self._requests.append(request := Request(owner, unfit_ids))
        self.schedule()
        return request

    def cancel(self, request: Request) -> None:
        self._requests = [each for each in self._requests if each is not request]

    def schedule(self) -> None:
        if not self._requests:
            return
        used = {actor.machine for actor in self._ray.actors.values()}
        free = {e.node.node_id for e in self._ray.machines if e.node and not e.is_draining and e not in used}
        self._requests = [each for each in self.pending if free.issubset(each.unfit_ids)]
        while self.node_type is not None and self._booting < len(self._requests):
            self._booting += 1
            self._ray.after(BOOT_S, self._join, self.node_type)

    def _join(self, node_type: Mapping[str, Any]) -> None:
        self._ray.world.counts["a machine is launched"] += 1
        self.launched.append(self._ray.add(**node_type))
        self._booting -= 1
