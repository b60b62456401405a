"""Lets `kv.send` recognise an entity's method, without importing the folder entities/.

In `kv.send(accounts["bob"].credit, 10)`, the first argument is an `EntityMethod` (entities/caller/handles.py). The
folder messages/ must not import that class, because entities/ is a higher layer. So `EntityMethod` derives from
`Addressed`, and sending.py asks only for `Addressed`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod


class Addressed(ABC):
    """A method of one entity, to which any durable object of the same store can send a message."""

    @abstractmethod
    def _address(self) -> tuple[str, str, str]:
        """Returns the store's name, the state's key and the method's name.

        Raises `InvalidArgument` for a missing, generator or resumable method, and `DurableActorError` if the entity's
        collection does not exist. These checks are skipped if the store does not answer."""
