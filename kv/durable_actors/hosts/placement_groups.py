"""The placement groups that a durable actor's `__init__` makes, which each run of `__init__` makes again.

After `self.group = placement_group([{"GPU": 1}])`, Ray keeps the group through the actor's crash. The next `__init__`
would reserve a second GPU, or wait for one for ever. So a start first removes the groups of the previous `__init__`.
Such a group is saved as its position among those that `__init__` has made, and so loads as the new group.

A group that a method has made stays, and so does a detached one. Ray's head knows only which actor has made a group. So
the crash history (calls/crashes.py) has a *record* that tells the two kinds apart:

    the record          written                             the groups to remove
    {"made": ids}       after `__init__`                    these
    {"kept": ids}       before any but the first `__init__` all others: the process has died in `__init__`
    none                                                    all, unless the actor has had its state, and so run methods

An actor that makes no group and never restarts writes no record. A lost record leaves groups over, and removes none.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import ray

from raft_actors.kv.durable_actors.hosts.host import Host
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, head_timeout
from raft_actors.network.head import ask_head

MADE: Final[list[str]] = []
"""The ids of the groups that the latest `__init__` of this process's actor has made, oldest first."""


@head_timeout()
def is_alive(group: Any) -> bool:
    """Raises `HeadUnreachable`."""
    return bool(ask_head(lambda: ray.util.placement_group_table(group)).get("state", "REMOVED") != "REMOVED")


def _remove(group: Any) -> None:
    ask_head(lambda: ray.util.remove_placement_group(group))


class InitGroups:
    """Follows the groups through the runs of `__init__`. The methods raise `HeadUnreachable`."""

    def __init__(self, host: Host, record: dict[str, list[str]] | None, save: Callable[[Any], None]) -> None:
        """`record`: that of the previous process. None: no `__init__` of this actor has run yet."""
        self._host, self._record, self._save = host, record, save
        self._is_on_ray = host.has_own_process and connection() is not None
        self._is_saved = False
        """Whether the crash history has a record of this process."""

    @head_timeout()
    def before_init(self, *, has_had_state: bool) -> None:
        """Removes the groups of the previous `__init__`. `has_had_state`: whether the store names this actor."""
        if not self._is_on_ray or (record := self._record) is None:
            self._record = {"kept": []}
            return
        own = ray_internals.placement_groups_of(self._host.actor_id)
        made = record.get("made", [] if has_had_state and not record else own)
        kept = [each for each in own if each not in made or each in record.get("kept", ())]
        for each in set(own).difference(kept):
            _remove(ray_internals.placement_group_with(each))
        self._record, self._is_saved = {"kept": kept}, True
        self._save(self._record)

    @head_timeout()
    def after_init(self) -> None:
        if self._is_on_ray and (record := self._record) is not None:
            MADE[:] = [x for x in ray_internals.placement_groups_of(self._host.actor_id) if x not in record["kept"]]
            self._record = {"made": MADE.copy()}
            if MADE or self._is_saved:
                self._save(self._record)
