"""Builds runs from hand-written rows, and reads plots. `op(2, 5)` is an operation at 2 s that took 5 ms."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.text import Annotation

from raft_actors import analysis
from raft_actors.analysis.run import Run
from raft_actors.faults import Rule
from raft_actors.recording.schema import FRAMES

MS = 1_000_000
S = 1_000 * MS


def op(begin_s: float, ms: float, status: str = "ok", name: str = "put", number: int = 0) -> dict[str, Any]:
    begin = round(begin_s * S)
    return {
        "op_id": f"{begin}-{number}",
        "client": f"c{number}",
        "op": name,
        "status": status,
        "t_invoke": begin,
        "t_return": begin + round(ms * MS),
    }


def run_of(ops: list[dict[str, Any]], seconds: float = 10, **frames: list[dict[str, Any]]) -> Run:
    rows = {"ops": ops, **frames}
    made = {name: analysis.frame_from_rows(name, rows.get(name, [])) for name in FRAMES}
    meta = {
        "name": "made",
        "utc_start_ns": 0,
        "t_end": round(seconds * S),
        "closed": True,
        "complete": True,
        "lines_unreadable": {},
        "rows": {name: len(frame) for name, frame in made.items()},
        "cluster_size": 3,
    }
    return Run(path=Path("made"), meta=meta, **made)


def fault(begin_s: float, end_s: float | None = None, kind: str = "kill") -> dict[str, Any]:
    end = None if end_s is None else round(end_s * S)
    return {"fault_id": f"f{begin_s}", "kind": kind, "target": "1", "t_start": round(begin_s * S), "t_end": end}


def steady(begin_s: float, end_s: float, ms: float = 5, status: str = "ok") -> list[dict[str, Any]]:
    """Twenty puts a second."""
    return [op(at / 20, ms, status) for at in range(round(20 * begin_s), round(20 * end_s))]


def network_fault(begin_s: float, end_s: float | None, rules: tuple[Rule, ...], target: str = "*->*") -> dict[str, Any]:
    rows = [rule.row() for rule in rules]
    params = {"rules": rows, "took_effect": True, "offered": round(begin_s * 1000)}
    return fault(begin_s, end_s, str(rows[0]["kind"])) | {"target": target, "params": params}


def event(at_s: float, member: int, kind: str, **details: object) -> dict[str, Any]:
    return {"time": round(at_s * S), "member": member, "kind": kind, "details": details}


def leaders_commit(member: int = 0) -> dict[str, Any]:
    """Returns a row of `logs` that is enough for `check_raft` to pass a run."""
    entry = {"first_index": 1, "last_index": 1, "term": 1}
    return {"time": 0, "member": member, "kind": "committed", "current_term": 1, "is_leader": True, **entry}


def legend_of(axes: Axes) -> list[str]:
    legend = axes.get_legend()
    assert legend is not None
    return [text.get_text() for text in legend.get_texts()]


def labels_of(axes: Axes) -> dict[str, float]:
    """The faults' labels, and the seconds at which they stand."""
    return {text.get_text(): text.xy[0] for text in axes.texts if isinstance(text, Annotation) and text.get_text()}


def points_of(line: Line2D) -> list[tuple[float, float]]:
    return [(x, y) for x, y in np.asarray(line.get_xydata()).tolist()]
