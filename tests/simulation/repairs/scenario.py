"""A scripted world: the product's keeper starts three members on a head and two workers, and no machine is spare."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raft_actors.cluster.members.placement import ZONE_LABELS
from raft_actors.cluster.settings.options import StartProgress
from tests.simulation.cluster.model.world import ModelObserver, ModelWorld
from tests.simulation.cluster.ray import Machine
from tests.support.cluster.options import options_of

ZONE = ZONE_LABELS[0]
BY_ZONE = tuple({ZONE: zone} for zone in "abc")
"""A `placement` for the default machines."""


class Scenario(ModelWorld):
    """`zones` has one letter for each machine, the head's first. `options` are those of the group."""

    def __init__(self, zones: str = "abc", members: int = 3, **options: Any) -> None:
        super().__init__(seed=1)
        self.options, self.autoscaler = options_of(members, **options), self.ray.autoscaler
        self.autoscaler.node_type, self.ray.launch_s, self.first_loss_s = {}, 1.0, 0.0
        for number, zone in enumerate(zones):
            self.ray.add(f"10.1.0.{number}", labels={ZONE: zone}, is_head=number == 0)
        self.workers = self.ray.machines[1:]

    def play(self, events: Callable[[Scenario], None]) -> None:
        """A decorator that starts the group, and calls the function at once."""
        self._events = events
        self.run()

    def script(self) -> None:
        self.ray.create_keeper(self.options)
        assert self.wait(60, lambda: self.ray.keeper and self.progress["started"])
        self.wait(6)
        self._events(self)

    def new_observer(self) -> ModelObserver:
        return ModelObserver(self)

    @property
    def progress(self) -> StartProgress:
        assert self.ray.keeper is not None
        return self.ray.keeper.progress()

    def homes(self) -> list[Machine]:
        """Returns the machines of the running voters that stay; none without a leader, or during a move."""
        if (group := self.model.serving()) is None or group.in_force.configuration.moves:
            return []
        running = (each.directory_id for each in group.in_force.configuration.voters())
        machines = (group.directories[each].machine for each in running if each in group.running)
        return [each for each in machines if each.answers and not each.is_draining]

    def zones(self) -> str:
        return "".join(sorted(each.labels[ZONE] for each in self.homes()))

    def heal(self, machines: int = 3) -> None:
        """Waits for three voters on this many machines. The keeper must then want nothing more."""
        assert self.wait(300, lambda: (len(self.homes()), len({*self.homes()})) == (3, machines)), self.progress
        self.wait(30)
        assert (self.autoscaler.pending, self.progress["demand"], self.progress["advice"]) == ([], None, None)

    def has_logged(self, text: str) -> int:
        return sum(text in line for line in self.lines)
