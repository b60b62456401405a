"""The recent restarts of a store's durable actors, in one key on Ray's head (docs/internals/adr/0066, rule 4).

A restarted process adds itself before it runs the user's code. `raft-kv doctor` and the keeper's metrics read the key
to find crash loops. The key is not in the store, which may be full or down.
"""

from __future__ import annotations

import json
import time
from typing import Final, NamedTuple

from raft_actors.network import ray_internals

WINDOW_S: Final = 600
"""Seconds for which a restart is remembered."""
LOOP_RESTARTS: Final = 5
"""So many remembered restarts of one actor are a crash loop."""
TIMES_MAX: Final = 100
"""The most restarts that are remembered of one actor."""
ACTORS_MAX: Final = 500


class RestartedActor(NamedTuple):
    """One Ray actor, and when it has restarted."""

    actor_id: str
    key: str
    class_name: str
    times_s: list[float]
    """Seconds since 1970, oldest first."""

    @property
    def is_looping(self) -> bool:
        return len(self.times_s) >= LOOP_RESTARTS

    def has_ended(self) -> bool:
        """Whether Ray will not restart the actor again. Raises `HeadUnreachable`."""
        return (row := ray_internals.actor_row(self.actor_id)) is None or row.state == "DEAD"


def recent_restarts(group: str) -> list[RestartedActor]:
    """Returns the actors that have restarted within `WINDOW_S`. Raises `HeadUnreachable`."""
    since_s = time.time() - WINDOW_S
    return [
        RestartedActor(actor_id, key, class_name, recent)
        for actor_id, key, class_name, times_s, *_ in json.loads(ray_internals.read_from_head(_key(group)) or "[]")
        if (recent := [each for each in times_s if each > since_s])
    ]


def add_restart(group: str, actor_id: str, key: str, class_name: str, time_s: float) -> None:
    """Adds the restart, unless it is there already. Raises `HeadUnreachable`.

    Ray's head has no compare-and-set, so two writers may overwrite each other. Each repeats this call later."""
    actors = {each.actor_id: each for each in recent_restarts(group)}
    earlier = actors[actor_id].times_s if actor_id in actors else []
    if time_s not in earlier:
        actors[actor_id] = RestartedActor(actor_id, key, class_name, [*earlier, time_s][-TIMES_MAX:])
        kept = sorted(actors.values(), key=lambda each: (each.is_looping, each.times_s[-1]))[-ACTORS_MAX:]
        ray_internals.write_to_head(_key(group), json.dumps(kept))


def _key(group: str) -> str:
    return f"durable-restarts-{group}"
