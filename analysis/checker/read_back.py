"""Finds the evidence that acknowledged writes were kept: a later operation has seen them.

A linearizable history does not show that nothing was lost, because a write that is never read again may be gone
unnoticed. So each write is paired with the first read of its key that began after the write's acknowledgement. The
condition of a successful commit counts as a read.

Each commit of a durable actor writes the actor's *head key*, and each load reads that key first. Versions only rise,
so any read that sees an older head proves a loss, however many rows of a killed process are missing.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import clock_bound
from raft_actors.analysis.checker.deadline import NO_DEADLINE, CheckDeadline
from raft_actors.analysis.frames import detail
from raft_actors.analysis.run import Run
from raft_actors.recording.schema import ACTIVATION, WRITE_OPS

HEADS: Final = ".durable/heads/"
_VERSIONED: Final = ("get", "put", "append", "add", "delete")
"""The operations whose row has the version of their one key."""
_TIMES: Final = ("t_invoke", "t_return")
_TYPES: Final = {"key": "string", "is_write": "bool"} | dict.fromkeys(
    ["version", "t_invoke", "t_return", "row"], "int64"
)


class Accesses(NamedTuple):
    """The acknowledged writes and reads of keys, each with its `key`, `version` and `row` in `ops`, sorted by `t`.

    A read with a higher `t` than a write has surely begun after the write's acknowledgement.
    """

    writes: pd.DataFrame
    reads: pd.DataFrame


def accesses(run: Run, ops: pd.DataFrame, deadline: CheckDeadline = NO_DEADLINE) -> Accesses:
    """Returns the accesses of `ops`, which are rows of `run.ops`."""
    is_done = (ops["status"] == "ok") & ops["t_return"].notna() & (ops["consistency"] != "stale")
    one = ops.loc[is_done & ops["op"].isin(_VERSIONED) & ops["key"].notna(), ["op", "key", "version", *_TIMES]]
    versions = one["version"].fillna(0).where(one["op"] != "delete", 0)
    one = one.assign(is_write=one["op"].isin(WRITE_OPS), version=versions, row=one.index)
    has_parts = is_done & (ops["parts"].notna() | ops["conditions"].notna())
    batches = ops.loc[has_parts, ["op", "parts", "conditions", "found", *_TIMES]]
    parts = _versions_in_parts(batches.assign(conditions=batches["conditions"].where(batches["found"].fillna(True))))
    several = pd.DataFrame(deadline.watch(parts), columns=list(_TYPES))
    seen = pd.concat([each[list(_TYPES)].astype(_TYPES) for each in (one, several)], ignore_index=True)
    seen["t"] = seen["t_return"].where(seen["is_write"], seen["t_invoke"] - 2 * clock_bound(run, "ops"))
    seen = seen.take(np.lexsort((seen["row"], seen["t"])))
    reads = seen[~seen["is_write"]]
    # With unrelated clocks, nothing is known to have come after anything else.
    return Accesses(seen[seen["is_write"]], reads[:0] if "ops" in run.meta.get("other_clocks", []) else reads)


def first_lost_commit(run: Run, deadline: CheckDeadline) -> tuple[str, list[int]] | None:
    """Finds the first read of an outdated head. Returns the head key, and the rows of the lost commit and the read."""
    has_head = np.any([_mentions_head(run.ops[name]) for name in ("key", "parts", "conditions")], axis=0)
    if not has_head.any():
        return None
    seen = accesses(run, run.ops[has_head], deadline)
    writes, reads = (x[x["key"].str.startswith(HEADS) & (x["version"] > 0)] for x in seen)
    newest = writes[writes["version"] == writes.groupby("key")["version"].cummax()]
    pairs = _paired(reads, newest, "backward")
    lost = pairs[pairs["version"] < pairs["version_other"]]
    return next(((x["key"], [int(x["row_other"]), x["row"]]) for x in lost[:1].to_dict("records")), None)


def _mentions_head(texts: pd.Series[Any]) -> np.ndarray:
    return texts.str.contains(HEADS, regex=False, na=False).to_numpy(dtype=bool)


def read_back(writes: pd.DataFrame, reads: pd.DataFrame) -> pd.DataFrame:
    """Adds `is_found` to the writes: whether the next read of the key saw this version or a later one."""
    pairs = _paired(writes, reads, "forward")
    return pairs.assign(is_found=pairs["version_other"] >= pairs["version"])


def _paired(rows: pd.DataFrame, others: pd.DataFrame, direction: Literal["backward", "forward"]) -> pd.DataFrame:
    """Adds to each row the nearest of the `others` with its key."""
    return pd.merge_asof(
        rows, others, on="t", by="key", direction=direction, allow_exact_matches=False, suffixes=("", "_other")
    )


def _versions_in_parts(ops: pd.DataFrame) -> Iterator[tuple[str, bool, int, int, int, int]]:
    """Yields a row of `_TYPES` for each key of these operations on several keys. Version 0 is a missing key."""
    columns = (ops[name].tolist() for name in ("op", "parts", "conditions", *_TIMES))
    for op, parts, conditions, t_invoke, t_return, row in zip(*columns, ops.index, strict=True):
        for each, (number, fingerprint) in json.loads(parts).items() if isinstance(parts, str) else ():
            yield each, op in WRITE_OPS, 0 if fingerprint is None else number or 0, t_invoke, t_return, row
        for each, number in json.loads(conditions).items() if isinstance(conditions, str) else ():
            yield each, False, number, t_invoke, t_return, row


def loads(run: Run, seen: Accesses) -> pd.DataFrame:
    """Returns a row for each start of a durable actor, or activation of an entity, that follows a recorded commit.

    `is_found` says whether the first read since the load's beginning saw that commit or a later one.
    """
    starts = run.events[run.events["kind"].isin(["actor_start", "actor_restart"])]
    activations = run.calls[run.calls["method"] == ACTIVATION]
    keys, times = [*detail(starts, "key"), *activations["key"]], [*starts["t_event"], *activations["t_start"]]
    begun = pd.DataFrame({"key": [HEADS + key for key in keys], "t": times}).astype({"key": "string", "t": "int64"})
    after_commit = _paired(begun.sort_values("t"), seen.writes, "backward").query("version > 0")
    return read_back(after_commit, seen.reads.assign(t=seen.reads["t_invoke"]))
