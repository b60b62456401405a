"""Finds a run, reads its meta.json, and checks each of its fields: the run may be damaged, or come from a stranger."""

from __future__ import annotations

import json
import logging
import os
import re
import time
from pathlib import Path
from typing import Any, Final

from raft_actors.analysis.terminal import printable
from raft_actors.common.checks import reject_uri
from raft_actors.errors import RunError
from raft_actors.recording.schema import RUN_FORMAT, RUN_FORMAT_MIN

LOG: Final = logging.getLogger("raft_actors.analysis")

GIVE_A_RUN: Final = "give the directory of a run, which a store records if it is started with record_dir (--record-dir)"
DAMAGED: Final = "; the run's data is damaged: correct it, or record the run again"
"""Ends the message about a file or a column that does not match the schema."""
META_FILE: Final = "meta.json"
DATED: Final = re.compile(r"\d{8}T\d{6}Z")
"""The UTC time with which a recorded run's name begins."""

_COUNT: Final = range(2**62)
"""A count, or a time in ns. The sum of two of them still fits in a frame's int64."""
FIELDS: Final[dict[str, Any]] = {
    "format": _COUNT,
    "name": str,
    "closed": bool,
    "began": str,
    "cluster_size": _COUNT,
    "nodes": [str],
    "fsync": str,
    "config": {str: (bool, int, float, str, type(None))},
    "versions": {str: str},
    "reveals_values": bool,
    "simulated": bool,
    "seed": int,
    "simulation": {str: (bool, int, float, str, list, type(None))},
    "cpu_count": _COUNT,
    "host": str,
    "boot_id": str,
    "utc_start_ns": _COUNT,
    "monotonic_start_ns": int,
    "t_end": _COUNT,
    "rows": {str: _COUNT},
    "dropped": {str: _COUNT},
    "malformed": {str: _COUNT},
    "first_malformed": (str, type(None)),
    "trimmed": {str: {"rows": _COUNT, "until_ns": _COUNT}},
    "has_expiring_keys": bool,
    "other_clocks": [str],
    "clock_bounds_ns": {str: _COUNT},
    "clients_cut_off": _COUNT,
    "labels_cut_off": [str],
}
"""What each field may hold: a type, one of several types, an int in a range, a list of such things, a dict with any
names (`{str: ...}`), or a dict with fixed names."""
REQUIRED: Final = ("utc_start_ns", "closed")


def find_run(path: Path) -> Path:
    """Returns the newest run in this folder, and logs its choice among several. Returns a run, or a path without any
    run, as it is. Raises `ConfigError` for a URI."""
    reject_uri("path", path)
    if not (runs := _runs_in(path)):
        return path
    if len(runs) > 1:  # Python shows no lower level by default
        LOG.warning("loading %s, the newest of %d runs", printable(str(runs[-1])), len(runs))
    return runs[-1]


def _runs_in(folder: Path) -> list[Path]:
    """Returns the runs in a folder that is no run itself, the newest last. `raft-kv bench --seeds` puts its runs one
    level deeper."""

    def age(meta: Path) -> tuple[str, int]:
        # Copying a run changes its files' modification times, so sort by the timestamp in the run's name. The
        # modification time breaks ties, and replaces the timestamp if the run was renamed.
        written_ns, dated = meta.lstat().st_mtime_ns, DATED.match(meta.relative_to(folder).parts[0])
        return dated[0] if dated else time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(written_ns // 10**9)), written_ns

    if os.path.lexists(folder / META_FILE):
        return []
    metas = [*folder.glob(f"*/{META_FILE}"), *folder.glob(f"*Z-*/*/{META_FILE}")]
    return [meta.parent for meta in sorted(sorted(metas), key=age)]


def read_meta(directory: Path) -> dict[str, Any]:
    """Raises `RunError` if the directory holds no run that this version can read, and `ConfigError` for a URI."""
    reject_uri("path", directory)
    if not directory.is_dir():
        raise RunError(f"there is no directory {directory}: {GIVE_A_RUN}")
    path = directory / META_FILE
    try:
        meta = json.loads(path.read_bytes())
    except FileNotFoundError:
        runs = _runs_in(directory)
        advice = f"pass one of the runs inside it, such as {runs[-1]}" if runs else GIVE_A_RUN
        raise RunError(f"{directory} is not a run, because it has no {META_FILE}: {advice}") from None
    except (ValueError, RecursionError) as error:
        raise RunError(f"{path} is not JSON ({error}){DAMAGED}") from error
    if not isinstance(meta, dict) or type(meta.get("format")) is not int:
        raise RunError(f"{directory} is not a run, because its {META_FILE} has no format: {GIVE_A_RUN}")
    if meta["format"] > RUN_FORMAT:
        raise RunError(
            f"{directory} has format {meta['format']}, this version reads up to {RUN_FORMAT}; update raft-actors"
        )
    if meta["format"] < RUN_FORMAT_MIN:
        raise RunError(
            f"{directory} has format {meta['format']}, from before raft-actors 1.0.0, which this version cannot read: "
            "analyse the run with 1.0.0"
        )
    for name, expected in FIELDS.items():
        if name in meta or name in REQUIRED or (name == "seed" and meta.get("simulated")):
            _check(f"{path}: {name}", meta.get(name), expected)
    meta.setdefault("reveals_values", True)  # the only form of a run of format 13 or lower
    return meta


def _check(where: str, value: Any, expected: Any) -> None:
    """Raises `RunError` unless the value is as `expected`, which has the form of an entry of `FIELDS`."""

    def require(is_right: bool, what: str) -> None:
        if not is_right:
            raise RunError(f"{where} must be {what}, got {value!r:.80}{DAMAGED}")

    match expected:
        case range():
            require(type(value) is int and value in expected, f"int, from 0 to {expected[-1]:.1e}")
        case list([element]):
            require(type(value) is list, "list")
            for at, each in enumerate(value):
                _check(f"{where}[{at}]", each, element)
        case dict():
            require(type(value) is dict, "dict")
            for name, inner in (dict.fromkeys(value, expected[str]) if str in expected else expected).items():
                _check(f"{where}[{name!r:.80}]", value.get(name), inner)
        case _:
            kinds = expected if type(expected) is tuple else (expected,)
            require(type(value) in kinds, " or ".join(kind.__name__ for kind in kinds))
