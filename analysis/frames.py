"""Works on the dataframes (*frames*) of loaded runs: joins those of several runs, and reads a column of JSON."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import pandas as pd
from pandas.api.types import union_categoricals

from raft_actors.analysis.arguments import frame_of, require_run
from raft_actors.analysis.run import Run, entry
from raft_actors.errors import ConfigError, WrongArgumentType
from raft_actors.recording.schema import DURABLE_KEYS, FRAMES

_ONLY_OF_ACTORS: Final = ("measure", "expiries", "scan_many")
"""The operations for which a client has no public method."""
_MAY_NAME_NO_KEY: Final = ("commit", "compare", "count", "get_many", "scan")


def concat(runs: Mapping[str, Run], frame: str = "ops") -> pd.DataFrame:
    """Concatenates one frame of several runs, and adds a column `run` with each run's name.

    Times of different runs are unrelated: each run measures time from its own start.

    Args:
        runs: The runs, by name.
        frame: The frame's name.

    Raises:
        ConfigError: `runs` does not map names to runs. Or `runs` is empty, or there is no such frame.
    """
    if not isinstance(runs, Mapping):
        raise WrongArgumentType('pass the runs by name, as in {"before": one, "after": other}')
    if not runs:
        raise ConfigError("concat needs at least one run: pass a dict of runs by name")
    if frame not in FRAMES:
        raise ConfigError(f"a run has no frame {frame!r}; it has {list(FRAMES)}: pass one of these")
    frames = [getattr(require_run(run), frame) for run in runs.values()]
    # pandas keeps a column categorical only if all frames have the same categories, so give each frame their union.
    categorical = set.intersection(*({*each.select_dtypes("category")} for each in frames))
    common_dtypes = {name: union_categoricals([each[name] for each in frames]).dtype for name in categorical}
    joined: pd.DataFrame = pd.concat([each.astype(common_dtypes) for each in frames], ignore_index=True)
    names = np.repeat(np.array(list(runs), dtype=object), [len(each) for each in frames])
    joined.insert(0, "run", pd.Series(pd.Categorical(names, categories=list(runs))))
    return joined


def detail(frame: Run | pd.DataFrame, name: str, *, column: str | None = None) -> pd.Series[Any]:
    """Returns one entry of the `details` of events or the `params` of faults, row by row; None where it is missing.

    Args:
        frame: The frame; or a run, of which the events are read.
        name: The entry's key.
        column: Another column of type json to read.

    Raises:
        ConfigError: The data is neither a run nor a frame. Or the frame does not have the column.
    """
    column = column or ("params" if isinstance(frame, pd.DataFrame) and "params" in frame else "details")
    frame_name = next((each.name for each in FRAMES.values() if column in each.column_names), "events")
    return entry(frame_of(frame, frame_name, column)[column], name)


def is_of_actors(ops: pd.DataFrame) -> pd.Series[bool]:
    """Marks the operations with which durable actors load and save their state. The program has called the others.

    Some rows name no key: a read that has failed or has too many keys, or a commit whose condition does not hold. An
    actor has a client object of its own, so such a row is marked if its client has named only the keys of actors.
    """
    nothing = pd.Series(False, index=ops.index)
    is_marked, names_keys = nothing, nothing
    # `load_run` may have left these columns out. In JSON, a key or a prefix follows a quotation mark.
    for column in {"key", "parts", "conditions", "scanned"} & {*ops}:
        texts = ops[column].astype("string")
        found = (
            texts.str.startswith(DURABLE_KEYS)
            if column == "key"
            else texts.str.contains(f'"{DURABLE_KEYS}', regex=False)
        )
        is_marked, names_keys = is_marked | found.fillna(False).astype(bool), names_keys | (texts.fillna("{}") != "{}")
    # An `op_id` names the client object, and ends with a counter. The column `client` usually names a whole process.
    clients = ops["op_id"].astype("string").str.replace(r"-[^-]*$", "", regex=True) if "op_id" in ops else ops["client"]
    of_actors = clients.isin(clients[is_marked].unique()) & ~clients.isin(clients[names_keys & ~is_marked].unique())
    return (is_marked | ops["op"].isin(_ONLY_OF_ACTORS) | (of_actors & ops["op"].isin(_MAY_NAME_NO_KEY))).astype(bool)
