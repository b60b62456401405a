"""The recent restarts and failed starts of a store's durable actors, in one key on Ray's head.

A restarted process reports itself before it runs the user's code. `raft-kv doctor` and the keeper's metrics read the
key to find crash loops. The key is not in the store, which may be full or down.
"""

from __future__ import annotations

import json
import time
from typing import Final, NamedTuple

from raft_actors.network import ray_internals

WINDOW_S: Final = 600
"""Seconds for which a restart counts."""
LOOP_RESTARTS: Final = 5
"""So many restarts of one actor within the window are a crash loop."""
RECOVERED_S: Final = 180
"""Seconds without a restart that end a crash loop. The slowest loop has a restart every 150 s."""
TIMES_MAX: Final = 100
"""The most restarts that are remembered of one actor."""
ACTORS_MAX: Final = 200
"""The most reports that are kept. Reports of crash loops are dropped last."""


class StartReport(NamedTuple):
    """What the latest process of one Ray actor says about its start."""

    actor_id: str
    key: str
    """The durable actor's key in the store."""
    class_name: str
    restarts_s: list[int]
    """When the actor has restarted, in seconds since 1970, oldest first."""
    was_planned: bool = False
    """Whether the previous process has exited on purpose, to load the state again."""
    failure: str | None = None
    """Why the process could not load the state."""
    time_s: int = 0
    """When the process has made this report, in seconds since 1970."""

    @property
    def restart_count(self) -> int:
        since_s = time.time() - WINDOW_S
        return sum(each > since_s for each in self.restarts_s)

    @property
    def has_looped(self) -> bool:
        return self.restart_count >= LOOP_RESTARTS

    def is_looping(self) -> bool:
        """Whether the actor is still in a crash loop. Raises `HeadUnreachable`."""
        return self.has_looped and self.restarts_s[-1] > time.time() - RECOVERED_S and not self.is_dead()

    def is_dead(self) -> bool:
        """Whether Ray will never restart the actor again. Raises `HeadUnreachable`."""
        return (row := ray_internals.actor_row(self.actor_id)) is None or row.state == "DEAD"


def read_reports(group: str) -> list[StartReport]:
    """Returns at most one report for each actor. Raises `HeadUnreachable`."""
    rows = json.loads(ray_internals.read_from_head(_key(group)) or "[]")
    return [StartReport(*row[: len(StartReport._fields)]) for row in rows]


def write_report(group: str, report: StartReport) -> None:
    """Replaces the actor's earlier report. Raises `HeadUnreachable`.

    Ray's head has no compare-and-set, so two writers may overwrite each other. Each repeats this call later."""
    if report not in (reports := read_reports(group)):
        # Drop the reports that show neither a recent restart nor a failure. If too many remain, keep the crash loops.
        others = [x for x in reports if x.actor_id != report.actor_id and (x.restart_count or x.failure)]
        kept = sorted([*others, report], key=lambda each: each.has_looped)[-ACTORS_MAX:]
        ray_internals.write_to_head(_key(group), json.dumps(kept))


def _key(group: str) -> str:
    return f"durable-starts-{group}"
