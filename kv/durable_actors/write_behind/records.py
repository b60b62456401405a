"""Remembers the calls of an actor with write-behind, which may answer `keep_calls` calls within two seconds."""

from __future__ import annotations

from typing import Final

from raft_actors.kv.durable_actors.commit.remembered_calls import RememberedCalls, Series

KEEP_S_MIN: Final = 60.0
KEEP_FACTOR: Final = 10
"""Ray can retry a call long after `keep_calls` further ones. So up to this many times as many calls are kept while they
are younger than `KEEP_S_MIN`."""


class WriteBehindCalls(RememberedCalls):
    """Even reads have records here. So the `once` calls have a series of their own, or a few seconds of reads would
    push their ids out."""

    _KEEP_S_MIN = KEEP_S_MIN

    def _new_series(self) -> list[Series]:
        return [Series(calls_max=KEEP_FACTOR * self._settings.keep_calls) for _ in range(2)]
