"""Finds the evidence that acknowledged writes were kept: a later operation has seen them.

A linearizable history does not show that nothing was lost, because a write that is never read again may be gone
unnoticed. So each write is paired with the first read of its key that began after the write's acknowledgement. The
condition of a successful commit counts as a read.

Each commit of a durable actor writes the actor's *head key*, and each load reads that key first. Versions only rise,
so a load that sees an older head proves a loss, however many rows of a killed process are missing.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import clock_bound
from raft_actors.analysis.frames import detail
from raft_actors.analysis.run import Run
from raft_actors.recording.schema import WAKING, WRITE_OPS

HEADS: Final = ".durable/heads/"
_VERSIONED: Final = ("get", "put", "append", "add", "delete")
"""The operations whose row has the version of their one key."""
_TYPES: Final = {"key": "string", "version": "int64", "is_write": "bool", "t_invoke": "int64", "t_return": "int64"}


def read_back(run: Run) -> pd.DataFrame:
    """Returns a row for each acknowledged write of a key, in the order of `t_return`.

    `fate` says what the next read saw: "found" is this version or a later one, and "older" an earlier one. "unread"
    means no evidence: no read followed, or the key was missing, which a deletion or an expiry may explain.
    """
    seen = pd.DataFrame(_versions_seen(run.ops), columns=list(_TYPES)).astype(_TYPES)
    writes = seen[seen["is_write"]].sort_values("t_return", kind="stable")[["key", "version", "t_return"]]
    reads = seen[~seen["is_write"]].sort_values("t_invoke", kind="stable")[["key", "version", "t_invoke"]]
    if "ops" in run.meta.get("other_clocks", []):  # nothing is known to have come after anything else
        reads = reads[:0]
    reads = reads.assign(t_return=reads["t_invoke"] - 2 * clock_bound(run, "ops"))
    pairs = pd.merge_asof(
        writes, reads, on="t_return", by="key", direction="forward", allow_exact_matches=False, suffixes=("", "_read")
    )
    has_evidence = (pairs["version"] > 0) & (pairs["version_read"] > 0)
    fate = np.select([~has_evidence, pairs["version_read"] < pairs["version"]], ["unread", "older"], "found")
    return pairs[["key", "version", "t_return"]].assign(fate=fate)


def _versions_seen(ops: pd.DataFrame) -> Iterator[tuple[str, int, bool, int, int]]:
    """Yields a row of `_TYPES` for each key that an operation has written or read. Version 0 is a missing key."""
    done = ops[(ops["status"] == "ok") & ops["t_return"].notna() & (ops["consistency"] != "stale")]
    done = done.assign(version=done["version"].fillna(0).where(done["op"] != "delete", 0))
    columns = ("op", "key", "version", "parts", "conditions", "t_invoke", "t_return")
    for op, key, version, parts, conditions, *times in zip(*(done[name].tolist() for name in columns), strict=True):
        if op in _VERSIONED and isinstance(key, str):
            yield key, version, op in WRITE_OPS, *times
        for each, (number, fingerprint) in json.loads(parts).items() if isinstance(parts, str) else ():
            yield each, 0 if fingerprint is None else number or 0, op in WRITE_OPS, *times
        for each, number in json.loads(conditions).items() if isinstance(conditions, str) else ():
            yield each, number, False, *times


def loads(run: Run, writes: pd.DataFrame) -> pd.DataFrame:
    """Returns a row for each start of a durable actor, and each waking of an entity, that follows a recorded commit.

    The columns are the actor's `key` and `class_name`, the load's `t_start`, and the `fate` of the actor's last commit
    before the load. `writes` is the result of `read_back`.
    """
    starts = run.events[run.events["kind"].isin(["actor_start", "actor_restart"])]
    types = {"key": "string", "class_name": "string", "t_start": "int64"}
    of_actors = pd.DataFrame({name: detail(starts, name) for name in ("key", "class_name")})
    of_entities = run.calls.loc[run.calls["method"] == WAKING, list(types)]
    begun = pd.concat([of_actors.assign(t_start=starts["t_event"]).astype(types), of_entities.astype(types)])
    commits = writes[writes["key"].str.startswith(HEADS)]
    pairs = pd.merge_asof(
        begun.sort_values("t_start", kind="stable"),
        commits.assign(key=commits["key"].str.removeprefix(HEADS)),
        left_on="t_start",
        right_on="t_return",
        by="key",
    )
    return pairs.loc[pairs["version"] > 0, [*types, "fate"]]
