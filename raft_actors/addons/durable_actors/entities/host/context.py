"""Tells an entity about its process: the `Process` (process/interface.py) of an entity.

An ordinary durable actor has a process of its own, and exits if another actor has taken its state. An entity runs in a
host, a Ray actor that holds many entities. So the entity only notes a `Cause`, and the host then deactivates it.
"""

from __future__ import annotations

from enum import Enum, auto

from raft_actors.addons.durable_actors.process.interface import LocalProcess


class Cause(Enum):
    """Why an entity is deactivated."""

    IDLE = auto()
    """The entity has no open call, and is evicted or has failed to load."""
    MOVED = auto()
    """A later deployment's host has asked for the entity."""
    DISPLACED = auto()
    """Another host has taken the state without asking, or the state is newer than the class."""
    DELETED = auto()
    """The entity's state was deleted."""
    STOPPED = auto()
    """The host is closing."""


class EntityContext(LocalProcess):
    """What one entity is told about its process, which is a host."""

    has_neighbours = True  # other entities share the process and its event loop
    # Entities have nothing like Ray's `retry_exceptions`. If a call that has raised arrives again, its answer was
    # lost, as with a host that had forwarded the call. So the repeat gets the recorded exception, and does not run.
    retries_exceptions = False

    def __init__(self) -> None:
        super().__init__(key=None)
        self.cause: Cause | None = None
        """Set once the activation has to end. Any thread may find that out."""

    def is_restarted(self) -> bool:
        """Always True, because any call of an entity may be the retry of a call that another process has committed. So
        if the entity cannot load, the error must not claim that the call had no effect."""
        return True

    def end(self, cause: Cause = Cause.DISPLACED) -> None:
        """An ordinary durable actor would exit here. A host has other entities to serve, so only this activation ends.
        The first cause counts."""
        if self.cause is None:
            self.cause = cause
