"""Removes the placement groups that a durable actor's previous `__init__` has made, before `__init__` runs again.

After `self.group = placement_group([{"GPU": 1}])`, Ray keeps the group through the actor's crash. The next `__init__`
would reserve a second GPU, or wait for one for ever. So a start first removes the groups of the previous `__init__`.
Such a group is saved as its position among those that `__init__` has made, and so loads as the new group.

The next process learns the groups' ids from the crash history, a note on Ray's head node (start/crashes.py). Each group
that is not detached is noted there as soon as `__init__` has made it, and only noted groups are ever removed. So a
group that a method has made stays, and so does a detached one. If the history is lost, or the process dies between
Ray's answer and the note, a group is left over until the actor ends.

Ray 2.61 itself removes all undetached groups of a detached actor or host that restarts. An entity's groups are never
removed here, because other entities may share them. The entity keeps its group in a transient attribute, and removes it
in `__ray_shutdown__`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

import ray

from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.network.actors import head_timeout
from raft_actors.network.head import ask_head

INIT_GROUP_IDS: Final[list[str]] = []
"""The ids of the groups that the latest `__init__` of this process's actor has made, oldest first. A pickle
saves a group as its position in this list (state/objects/ray_handles.py)."""


@head_timeout()
def is_alive(group: Any) -> bool:
    """Whether Ray knows this placement group, and has not removed it. Raises `HeadUnreachable`."""
    row = ask_head(lambda: ray.util.placement_group_table(group))
    state: str = row.get("state", "REMOVED")
    return state != "REMOVED"


@head_timeout()
def remove(group_id: str) -> None:
    """Removes the group. `ask_head` and `head_timeout` bound the wait for Ray's head node."""
    ask_head(lambda: ray.util.remove_placement_group(actor_internals.placement_group_with(group_id)))


class InitGroups:
    """Notes the placement groups of each run of `__init__`. Does nothing for an entity or an object outside Ray."""

    def __init__(self, process: Process, earlier: list[str], save: Callable[[list[str]], None]) -> None:
        """`save`: writes the groups' ids to the crash history. `earlier`: the ids that the previous process has passed
        to `save`."""
        self._save = save
        self._is_actor = process.has_own_process
        if self._is_actor:
            INIT_GROUP_IDS[:] = earlier

    @contextlib.contextmanager
    def replacing(self) -> Iterator[None]:
        """Removes the groups of the previous `__init__`, and notes those that are made in the `with` block, in which
        start/starting.py runs the new `__init__`. Raises `HeadUnreachable`."""
        if not self._is_actor:
            yield
            return
        while INIT_GROUP_IDS:
            remove(INIT_GROUP_IDS[-1])
            INIT_GROUP_IDS.pop()  # only now, so that a failed removal is tried again
        with actor_internals.watching_placement_groups(self._note):
            yield

    def _note(self, group_id: str) -> None:
        INIT_GROUP_IDS.append(group_id)
        self._save(INIT_GROUP_IDS)
