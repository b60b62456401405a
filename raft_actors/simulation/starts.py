"""What the arguments of a task's `start` mean for the simulated store, which runs already."""

from __future__ import annotations

from raft_actors.cluster.settings.options import GroupOptions, name_of_code
from raft_actors.errors import ConfigError
from raft_actors.kv.config import Limits, decode_settings
from raft_actors.kv.testing.limits import AdoptedLimits
from raft_actors.server import settings as server_settings
from raft_actors.simulation.world import World


class SimulatedStarts:
    """Create it before the members start. `limits`: those of the store; None for a user's state machine."""

    def __init__(self, world: World, limits: Limits | None) -> None:
        self._world = world
        sessions = server_settings.decode_settings(world.genesis.settings).sessions
        self._adopted = AdoptedLimits(world.config, sessions, limits)
        world.make_applier = self._adopted.make_applier
        self.limits = self._adopted.limits
        """For the clients. A start changes it in place."""

    def adopt(self, options: GroupOptions) -> None:
        """Applies a start's limits. Raises `ConfigError` for other limits than the test's, or another state machine.

        As on Ray, a class is known by its name: a script defines its class anew each time that it runs.
        """
        if (given := name_of_code(options.machine)) != (running := name_of_code(self._world.make_machine)):
            runs = f"the class {running}" if self._world.has_user_class else "the key-value store"
            starts = given if options.has_user_class else "the key-value store"
            advice = f"pass state_machine={given} to" if options.has_user_class else "leave state_machine out of"
            raise ConfigError(f"the simulation runs {runs}, but the task starts {starts}: {advice} simulate or explore")
        settings = server_settings.decode_settings(options.settings)
        limits = None if options.has_user_class else decode_settings(settings.machine)
        self._adopted.adopt(options.config, settings.sessions, limits)
