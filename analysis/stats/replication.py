"""Raft statistics of a recorded run: elections, replication lag, RPC latency and batch sizes.

Each public function takes a `Run`, or the one dataframe of it that the function needs, and returns a dataframe.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import clock_bound, columns_of, frame_of
from raft_actors.analysis.frames import detail
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.summary import quantiles_by

CANDIDATES: Final = ("pre_candidate", "candidate")
TOGETHER_NS: Final = 100_000_000
"""The recorder asks all members at once, twice a second at most: samples that are closer belong together."""


def elections(events: Run | pd.DataFrame, *, clock_bound_ns: int = 0) -> pd.DataFrame:
    """Returns one row for each term that had a candidate, in order (Raft section 5.2).

    Columns: `term`; `t_start`, ns since the start of the run, when the winner began to campaign, or the first candidate
    if none won; `candidates`, their number; `leader`, the winner, or null; `campaign_ms`, from `t_start` until the
    winner led, or NaN. A pre-candidate (dissertation section 9.6) counts for the term that it asked for; an isolated
    member asks for a long time, but does not lengthen the election. With several runs (`concat`), each run has its own
    rows, named in the column `run`.

    Args:
        events: A run, or its `events`.
        clock_bound_ns: Nanoseconds that members' clocks may be off. Not needed if `events` is a run. `campaign_ms` is
            NaN if it is less than twice this bound.
    """
    clock_bound_ns = clock_bound_ns or clock_bound(events, "events")
    events = frame_of(events, "events", "t_event", "member", "kind", "details")
    roles = events[events["kind"] == "role"]
    roles = roles.assign(role=detail(roles, "role"), term=detail(roles, "term").astype("Int64"))
    roles["term"] += (roles["role"] == "pre_candidate").astype("Int64")  # a pre-vote asks for the next term
    by, each = [*_run_of(events), "term"], [*_run_of(events), "member"]
    roles = roles.sort_values("t_event", kind="stable")
    stands = roles["role"].isin(CANDIDATES)
    streak = (~stands).groupby([roles[name] for name in each], observed=True).cumsum()
    began = roles.assign(streak=streak).groupby([*each, "streak", "term"], observed=True)["t_event"].transform("min")
    roles["began"] = began.where(stands).groupby([roles[name] for name in each], observed=True).shift()
    stood = roles[stands].groupby(by, observed=True)
    won = roles[roles["role"] == "leader"].drop_duplicates(by).set_index(by)
    found = pd.DataFrame({"t_start": stood["t_event"].min(), "candidates": stood["member"].nunique()})
    found["t_start"] = won["began"].reindex(found.index).fillna(found["t_start"]).astype("int64")
    found["leader"] = won["member"]
    found["campaign_ms"] = ((won["t_event"] - found["t_start"]) / 1e6).astype("float64")
    found["campaign_ms"] = found["campaign_ms"].where(found["campaign_ms"] >= 2 * clock_bound_ns / 1e6)
    return found.reset_index().astype({"term": "int64"})


def replication_lag(samples: Run | pd.DataFrame) -> pd.DataFrame:
    """Returns each member's lag: the `samples` that have a commit index, by time, with the column `behind_entries`.

    That is the number of entries that some member knew to be committed by then, while the sampled member did not.
    Members answer milliseconds apart, and so the lag of a busy store is never quite 0. One clock, the recorder's,
    stamps the samples of all machines. Several runs (`concat`) are treated separately, and named in the column `run`.

    Args:
        samples: A run, or its `samples`.
    """
    samples = frame_of(samples, "samples", "t_sample", "time", "member", "commit_index")
    by = _run_of(samples)
    known = samples[samples["commit_index"].notna()].sort_values([*by, "t_sample", "member"], ignore_index=True)
    indexes = known["commit_index"].astype("int64").to_numpy()
    newest = indexes.copy()
    for rows in known.groupby(by, observed=True).indices.values() if by else [np.arange(len(known))]:
        newest[rows] = _newest(known["t_sample"].to_numpy()[rows], indexes[rows])
    behind = pd.Series(newest - indexes, index=known.index, dtype="Int64")
    return known[[*by, "time", "t_sample", "member"]].assign(behind_entries=behind)


def _newest(times: Any, indexes: Any) -> Any:
    """Returns for each sample the largest index known by then, including the samples of the same round."""
    return np.maximum.accumulate(indexes)[np.searchsorted(times, times + TOGETHER_NS, side="right") - 1]


def _run_of(frame: pd.DataFrame) -> list[str]:
    """Returns the column `run` if the frame joins several runs (`concat`), so that each is evaluated separately."""
    return ["run"] if "run" in frame else []


def rpc_latency(rpcs: Run | pd.DataFrame, by: str | Sequence[str] = ("method", "src", "dst")) -> pd.DataFrame:
    """Returns the number, outcomes and latency of the RPCs: one row for each value of the columns `by`.

    Columns: `count`, `ok`, `dropped`, `unavailable`: calls; `bytes`: the total size of their requests; `p50_ms` ...
    `max_ms`: latency quantiles of the answered calls, NaN with too few calls.

    Args:
        rpcs: A run, or its `rpcs`.
        by: The column or columns to group by.

    Raises:
        ConfigError: `rpcs` does not have a column of `by`.
    """
    rpcs = frame_of(rpcs, "rpcs", "outcome", "bytes", "latency_ms")
    by = columns_of(rpcs, by, "rpcs")
    outcomes = {outcome: rpcs["outcome"] == outcome for outcome in ("ok", "dropped", "unavailable")}
    groups = rpcs[[*by, "bytes"]].assign(**outcomes).groupby(by, observed=True, dropna=False, sort=True)
    found = groups[[*outcomes, "bytes"]].sum()
    found.insert(0, "count", groups.size())
    quantiles = quantiles_by(rpcs["latency_ms"].where(outcomes["ok"]), groups.ngroup(), len(found))
    return found.reset_index().assign(**quantiles)


def batch_sizes(rpcs: Run | pd.DataFrame) -> pd.DataFrame:
    """Returns the distribution of the clients' batch sizes: `operations` per call, the `count` of such calls, and the
    `share` of all operations that went in calls of at most this size.

    Args:
        rpcs: A run, or its `rpcs`.
    """
    rpcs = frame_of(rpcs, "rpcs", "operations")
    counts = rpcs.loc[rpcs["operations"] > 0, "operations"].astype("int64").value_counts().sort_index()
    found = counts.rename_axis("operations").reset_index(name="count")
    carried = (found["operations"] * found["count"]).cumsum()
    return found.assign(share=carried / max(1, carried.max() if len(carried) else 0))
