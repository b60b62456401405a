"""Raft statistics of a recorded run: elections, replication lag, RPC latency and batch sizes.

Each public function takes a `Run`, or the one dataframe of it that the function needs, and returns a dataframe.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import NANOSECONDS, clock_bound, columns_of, frame_of
from raft_actors.analysis.frame_builder import exportable
from raft_actors.analysis.frames import detail, events_of, typed_table
from raft_actors.analysis.run import Run
from raft_actors.analysis.run_uid import require_known_runs, run_columns, run_numbers
from raft_actors.analysis.stats.summary import quantiles_by, with_parameters
from raft_actors.common.checks import checked

CANDIDATES: Final = ("pre_candidate", "candidate")
TOGETHER_NS: Final = 100_000_000
"""Samples that are at most this far apart belong to one *round*. The recorder samples all members at once, twice a
second at most."""


@checked(clock_bound_ns=NANOSECONDS)
def elections(events: Run | pd.DataFrame, *, clock_bound_ns: int = 0) -> pd.DataFrame:
    """Returns one row for each term that had a candidate, in order (Raft section 5.2).

    A term with several leaders, which only an unsafe rule or a bug can cause, has a row for each of them.

    Before a member begins a term, it asks whether it could win (a *pre-vote*, dissertation section 9.6). A pre-vote is
    no election: a member that is cut off from the leader asks again and again, and no term begins.

    Columns: `term`; `candidates`, the number of members that asked for votes in this term; `leader`, the winner, or
    null; `t_start`, ns since the start of the run, when the winner began to campaign, or the first candidate if none
    won. A campaign begins with its successful pre-vote. `campaign_ms`, from `t_start` until the winner led, or NaN;
    `pre_candidates`, the number of members that asked in a pre-vote whether they could win this term;
    `failed_pre_votes`, the pre-votes during this term that made no candidate. With several runs, each run has its
    own rows, named in the column `run` or `run_uid`.

    Args:
        events: A run, or its `events`.
        clock_bound_ns: Nanoseconds that members' clocks may be off. Not needed if `events` is a run. `campaign_ms` is
            NaN if it is less than twice this bound.
    """
    clock_bound_ns = clock_bound_ns or clock_bound(events, "events")
    source, events = events, frame_of(events, "events", "t_event", "member", "kind", "details")
    require_known_runs(source, events)
    roles = events[events["kind"] == "role"]
    roles = roles.assign(role=detail(roles, "role"), term=detail(roles, "term").astype("Int64"))
    roles = roles.sort_values("t_event", kind="stable", ignore_index=True)
    roles["run_number"], per_term = run_numbers(roles), ["run_number", "term"]
    of_member = roles.groupby(["run_number", "member"])
    # A successful pre-vote is followed at once by the member's candidacy. A hand-over makes a candidate without one.
    has_pre_vote = of_member["role"].shift() == "pre_candidate"
    roles["began"] = of_member["t_event"].shift(fill_value=0).where(has_pre_vote, roles["t_event"])
    roles["has_failed"] = of_member["role"].shift(-1) != "candidate"
    candidacies, pre_votes = roles[roles["role"] == "candidate"], roles[roles["role"] == "pre_candidate"]
    per_winner = [*per_term, "member"]
    wins = roles[roles["role"] == "leader"].drop_duplicates(per_winner)
    wins = wins[[*per_winner, "t_event"]].join(candidacies.groupby(per_winner)["began"].min(), on=per_winner)
    stood = candidacies.groupby(per_term)
    table = pd.DataFrame({"t_start": stood["began"].min(), "candidates": stood["member"].nunique()})
    asked = pre_votes.assign(term=pre_votes["term"] + 1).groupby(per_term)  # it asks for the next term
    table["pre_candidates"] = asked["member"].nunique().reindex(table.index, fill_value=0)
    failed = pre_votes.groupby(per_term)["has_failed"].sum()
    table["failed_pre_votes"] = failed.reindex(table.index, fill_value=0)
    table = table.reset_index().merge(wins.astype({"began": "Int64", "t_event": "Int64"}), how="left", on=per_term)
    table["t_start"] = table.pop("began").fillna(table["t_start"])
    campaign_ms = ((table.pop("t_event") - table["t_start"]) / 1e6).astype("float64")
    table.insert(4, "leader", table.pop("member"))
    table.insert(5, "campaign_ms", campaign_ms.where(campaign_ms >= 2 * clock_bound_ns / 1e6))
    names = roles.drop_duplicates("run_number").set_index("run_number")[_run_names(events)]
    table = names.join(table.set_index("run_number"), how="inner")
    table = table.sort_values([*names, "term", "t_start"], ignore_index=True)
    return table.astype(dict.fromkeys(("term", "t_start", "failed_pre_votes"), "int64"))


def replication_lag(samples: Run | pd.DataFrame) -> pd.DataFrame:
    """Returns each member's lag: the `samples` that have a commit index, by time, with the column `behind_entries`.

    The other columns are `time`, `t_sample` and `member`.

    The lag is the number of entries that some member knew to be committed by then, while the sampled member did not.
    Members answer milliseconds apart, and so the lag of a busy store is never quite 0. One clock, the recorder's,
    stamps the samples of all machines. Several runs are treated separately, and named in `run` or `run_uid`.

    Args:
        samples: A run, or its `samples`.
    """
    source, samples = samples, frame_of(samples, "samples", "t_sample", "time", "member", "commit_index")
    require_known_runs(source, samples)
    run_names = _run_names(samples)
    with_index = samples[samples["commit_index"].notna()].sort_values(
        [*run_names, "t_sample", "member"], ignore_index=True
    )
    indexes = with_index["commit_index"].astype("int64").to_numpy()
    highest = indexes.copy()
    for rows in with_index.groupby(run_numbers(with_index)).indices.values():
        highest[rows] = _highest_index_known(with_index["t_sample"].to_numpy()[rows], indexes[rows])
    behind = pd.Series(highest - indexes, index=with_index.index, dtype="Int64")
    return with_index[[*run_names, "time", "t_sample", "member"]].assign(behind_entries=behind)


def _highest_index_known(times: Any, indexes: Any) -> Any:
    """Returns for each sample the largest index known by then, including the samples of the same round."""
    highest_so_far = np.maximum.accumulate(indexes)
    last_of_round = np.searchsorted(times, times + TOGETHER_NS, side="right") - 1
    return highest_so_far[last_of_round]


def _run_names(frame: pd.DataFrame) -> list[str]:
    """Returns the columns that name the runs in a result: `run` if the frame has it, and the uid if that says more."""
    names = frame.filter(["run"])
    in_all, by_name = (len(pd.unique(run_numbers(each))) for each in (frame, names))
    return run_columns(frame) if in_all > by_name else list(names.columns)


@checked()
def rpc_latency(rpcs: Run | pd.DataFrame, by: str | Sequence[str] = ("method", "src", "dst")) -> pd.DataFrame:
    """Returns the number, outcomes and latency of the RPCs that ended: one row for each value of the columns `by`.

    Columns: `count`, `ok`, `late`, `dropped`, `unavailable`: calls; `bytes`: the total size of their requests;
    `p50_ms` ... `max_ms`: latency quantiles of the answered calls (`ok` and `late`), NaN with too few calls. A call
    between members is `late` if it was answered after `RaftConfig.rpc_deadline_ms`. A client's call is `late` if its
    blocking caller stopped waiting for it, and counts with the time until then. A lost call does not rank as a
    failure: its sender repeats it, and the wait is in the latency of its operation.

    Args:
        rpcs: A run, or its `rpcs`.
        by: The column or columns to group by, or parameters of the faults, such as "drop_request".

    Raises:
        ConfigError: `rpcs` does not have a column of `by`.
    """
    rpcs = with_parameters(frame_of(rpcs, "rpcs", "outcome", "bytes", "latency_ms"), by)
    by = columns_of(rpcs, by, "rpcs")
    rpcs = rpcs[rpcs["outcome"] != "open"]
    outcomes = {outcome: rpcs["outcome"] == outcome for outcome in ("ok", "late", "dropped", "unavailable")}
    groups = rpcs[[*by, "bytes"]].assign(**outcomes).groupby(by, dropna=False, sort=True)
    table = groups[[*outcomes, "bytes"]].sum()
    table.insert(0, "count", groups.size())
    quantiles = quantiles_by(rpcs["latency_ms"].where(outcomes["ok"] | outcomes["late"]), groups.ngroup(), len(table))
    return exportable(table.reset_index()).assign(**quantiles)


def batch_sizes(rpcs: Run | pd.DataFrame) -> pd.DataFrame:
    """Returns the distribution of the clients' batch sizes: `operations` per call, the `count` of such calls, and the
    `share` of all operations that went in calls of at most this size.

    Args:
        rpcs: A run, or its `rpcs`.
    """
    rpcs = frame_of(rpcs, "rpcs", "operations")
    counts = rpcs.loc[rpcs["operations"] > 0, "operations"].astype("int64").value_counts().sort_index()
    table = counts.rename_axis("operations").reset_index(name="count")
    operations_so_far = (table["operations"] * table["count"]).cumsum()
    return table.assign(share=operations_so_far / max(1, operations_so_far.max() if len(operations_so_far) else 0))


def snapshots(run: Run) -> pd.DataFrame:
    """Returns a row for each snapshot that a member has stored during the run. `how` is "taken" from its own state, or
    "installed" after a transfer from another member."""
    rows = [
        {
            "t_start": at_ns - 1_000_000 * details["ms"],
            "member": member,
            "how": "installed" if details.get("how") == "fetched" else "taken",
            "last_index": details.get("index"),
            "bytes": details["bytes"],
            "duration_ms": details["ms"],
        }
        for at_ns, member, details in events_of(run, "snapshot")
        if at_ns >= 0 and {"ms", "bytes"} <= details.keys()
    ]
    dtypes = {"t_start": "int64", "member": "Int64", "how": "string", "last_index": "Int64", "bytes": "int64"}
    return typed_table(rows, dtypes | {"duration_ms": "float64"})
