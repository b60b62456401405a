"""Tells apart the runs in a dataframe (*frame*), because the times of different runs are unrelated.

Each row states its run: `load_run` adds the column `run_uid`, and `concat` or the user may add a column `run`. Rows
belong to one run if they agree in both. A frame's `attrs` cannot serve: pandas drops all of them, with the parameters
of the faults, when it joins frames that differ in one.

A simulation's `run_uid` changes while it runs, so do not join readings of `sim.run` from different moments.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.run import Run
from raft_actors.errors import ConfigError

RUN_UID: Final = "run_uid"
ORIGIN: Final = ("utc_start_ns", "seed", "simulation", "config")
"""The entries of a simulation's `meta` that its uid depends on."""
CLOCKS: Final = ("t_invoke", "t_event", "t_sample")
IDENTITIES: Final = (*CLOCKS, "op_id", "span_id", "member", "kind", "details")
"""The columns that tell apart the rows of one run, also after a `merge` of its frames."""


def add_run_uid(frames: Sequence[pd.DataFrame], meta: Mapping[str, Any], times: Sequence[pd.Series[int]] = ()) -> None:
    """Adds the column `run_uid`, a hash of the run's start, which stays the same while the run grows. All simulations
    begin at the same moment, so their hash includes their origin and their `times`, in which two programs differ."""
    origin, times = (ORIGIN, times) if meta.get("simulated") else (ORIGIN[:1], ())
    digest = hashlib.sha256(json.dumps([meta.get(name) for name in origin], sort_keys=True).encode())
    for column in times:
        digest.update(np.ascontiguousarray(column, "<i8"))
    # `pd.concat` is slow for texts of different categories. 48 bits stay exact if a null turns the column into floats.
    dtype = pd.CategoricalDtype([int(digest.hexdigest()[:12], 16)])
    for frame in frames:
        uids = pd.Categorical.from_codes(np.zeros(len(frame), "int8"), dtype=dtype)
        # Samples have only numbers, and a category would make `samples.groupby("member").mean()` fail.
        frame[RUN_UID] = uids.astype("int64") if "t_sample" in frame else uids


def run_columns(frame: pd.DataFrame) -> list[str]:
    """Returns the columns that state a row's run. A `merge` leaves two uids, such as `run_uid_x` and `run_uid_y`.
    The one with the fewest nulls counts, and then the one that tells the most runs apart."""
    uids = [name for name in frame.columns if str(name).startswith(RUN_UID)]
    if len(uids) > 1:
        uids = [max(uids, key=lambda name: (_column(frame, name).count(), _column(frame, name).nunique()))]
    return ["run"] * ("run" in frame) + uids


def _column(frame: pd.DataFrame, name: str) -> pd.Series[Any]:
    """Returns the first column of that name. After `pd.concat(axis="columns")`, there may be several."""
    return frame.iloc[:, list(frame.columns).index(name)]


def run_numbers(frame: pd.DataFrame) -> Any:
    """Returns an array with a number for each row's run; 0 for a row that states none."""
    numbers = np.zeros(len(frame), "int64")
    for name in run_columns(frame):
        codes, values = _column(frame, name).array.factorize()
        numbers = numbers * (len(values) + 1) + codes + 1
    return numbers


def has_several_runs(frame: pd.DataFrame) -> bool:
    numbers = run_numbers(frame)
    return bool((numbers != numbers[:1]).any())


def require_known_runs(source: object, frame: pd.DataFrame, by: Sequence[str] = ()) -> None:
    """Raises `ConfigError` if a row does not state its run, or if a run is in the frame twice, in the same groups."""
    if isinstance(source, Run):
        return
    if not (numbers := run_numbers(frame)).all():
        raise ConfigError(
            f"the frame does not say which run each row belongs to: keep the column `{RUN_UID}` of a loaded run, or "
            'name each run in a column `run`, as with `frame.assign(run="one")`. `groupby(...).apply` drops the '
            "columns that it groups by, so loop over the groups instead"
        )
    if (clock := next((name for name in CLOCKS if name in frame), None)) is None:
        return
    times, key = frame[clock].to_numpy(), frame.columns.intersection([*by, *IDENTITIES])
    for rows in frame.groupby(numbers).indices.values():
        # The first test is much faster. A sample with replacement repeats only some rows, and passes.
        if (times[rows] == times[rows[0]]).sum() > 1 and frame[key].iloc[rows].duplicated(keep=False).all():
            raise ConfigError(
                "the frame has each row of a run more than once, as after joining equal simulations: give each "
                "simulation its own seed, or join the runs with `analysis.concat`, which keeps them apart"
            )


def require_one_run(*sources: Run | pd.DataFrame | None) -> None:
    """Like `require_known_runs` for each frame among `sources`. Also raises `ConfigError` if one has several runs."""
    for frame in (each for each in sources if isinstance(each, pd.DataFrame)):
        if has_several_runs(frame):
            raise ConfigError(
                "the frame has rows from several runs, whose timestamps cannot be compared: pass the rows of one run, "
                f"such as a group of `frame.groupby({run_columns(frame)})`"
            )
        require_known_runs(frame, frame)
