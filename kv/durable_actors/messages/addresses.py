"""`Addressed`: how `kv.send` recognises an entity's method, without importing the entities."""

from __future__ import annotations

from abc import ABC, abstractmethod


class Addressed(ABC):
    """A method of a stored state, to which any durable object of the same store can send a message."""

    @abstractmethod
    def _address(self) -> tuple[str, str, str]:
        """Returns the store's name, the state's key and the method's name. Raises `InvalidArgument` for a missing,
        generator or resumable method, and `DurableActorError` for a missing collection, unless the store is silent."""
