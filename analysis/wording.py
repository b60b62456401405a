"""Formats numbers, tables and fault names, so that the terminal, the plots and the HTML report show the same text.

pandas is not imported at run time, because the command line must load without it.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import pandas as pd

TIMES: Final = ("t_start", "t_end", "t_leader", "last_ok_before", "first_ok_after")
"""Columns in ns since the run's start; a person reads them in seconds."""


def number(value: float) -> str:
    """Three significant digits, and all digits before the point: 0.0123, 38.4, 188, 1,005."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def measure(column: str, value: float) -> str:
    """A value in a table. Seconds keep their milliseconds, even late in a run."""
    return f"{value:,.3f}" if column.endswith("_s") else number(value)


def in_seconds(frame: pd.DataFrame) -> pd.DataFrame:
    """Returns the frame with its `TIMES` in seconds, and `_s` added to their names."""
    seconds = {name: frame[name].astype("Float64") / 1e9 for name in TIMES if name in frame}
    return frame.assign(**seconds).rename(columns={name: f"{name}_s" for name in seconds})


def table(frame: pd.DataFrame) -> str:
    """Returns the frame as text for a terminal, with "-" for what is missing."""
    shown = in_seconds(frame)
    floats = [name for name in shown.columns if shown[name].dtype.kind == "f"]
    texts = {name: [measure(name, value) for value in shown[name].fillna(0)] for name in floats}
    return shown.assign(**texts).astype(object).where(shown.notna(), "-").to_string(index=False)


def fault_name(kind: object, target: object, params: object = None) -> str:
    """Names a row of `run.faults`: "kill member 1", "kill peer 1" for one of its processes, "partition 0|1,2"."""
    if member := re.fullmatch(r"(s?)(\d+)", str(target)):
        only = json.loads(params).get("only") if isinstance(params, str) else None
        return f"{kind} {'server' if member[1] else only or 'member'} {member[2]}"
    return f"{kind} {target}".rstrip() if isinstance(target, str) else str(kind)
