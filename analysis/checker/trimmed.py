"""Builds a history that can be judged from a run whose size limit has deleted the oldest operations.

Let the *cut* be the time by which all deleted operations had returned. Suppose that the whole run had a valid order.
Then so has the history below, by the part of that order which follows the cut. So the deletion causes no false alarm.

1. At the cut, each key may hold any value. The checkers know this case from runs on a resumed store.
2. An operation that began after the cut stays as it is. It cannot have been deleted.
3. An operation that ended before the cut with a known outcome is left out. Its effect is part of the state in 1.
4. Any other write has taken effect before the cut, or after it, or never. It becomes a write of unknown outcome that
   begins at the cut. For the deleted writes of unknown outcome, the recorder has kept events (recording/writer.py).
   What it wrote may expire at once, if it has a time to live. A read that began before the cut is left out.
5. A key of the state in 1 may have a lease or an expiry, so it may vanish once, until a put replaces it. This applies
   only to a run that has ever written such a key.

Nothing else is relaxed, so a stale read or a lost write among the operations of 2 is still found.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from raft_actors.analysis.checker.history import UNSEEN, Call, KeyIndex, Op, Outcome, Written, by_key, version_seen
from raft_actors.recording.schema import WRITE_OPS


def rows_after(rows: Iterable[dict[str, Any]], cut_ns: int) -> Iterator[dict[str, Any]]:
    """Applies rules 2 to 4 to rows of `ops`."""
    for row in rows:
        if row["t_invoke"] > cut_ns:
            yield row
        elif row["op"] in WRITE_OPS and (
            row["status"] == "unknown" or (row["status"] == "ok" and row["t_return"] >= cut_ns)
        ):
            yield row | {"status": "unknown", "t_invoke": cut_ns, "t_return": None, "lifetimes_ms": None}


def earlier_expiries(rows: Sequence[dict[str, Any]], calls: Iterable[Call], cut_ns: int) -> Iterator[Call]:
    """Applies rule 5: yields a delete of unknown outcome for each key whose state at the cut the calls may have seen.

    That state may be any version that a call has seen or required, below the versions that calls have written. An
    append or an add keeps the lease, so the delete of such a key may meet any version until its next put."""
    keys = KeyIndex(rows)
    for key, history in by_key(calls).items():
        seen = [x for call in history for x in (version_seen(call.result), call.if_version) if x]
        written = {call.result.version for call in history if isinstance(call.result, Written)}
        expiry = replace(history[0], op=Op.DELETE, invoked=cut_ns, returned=None, outcome=Outcome.UNKNOWN, result=None)
        expiry = replace(expiry, version_max=keys.inherited_until(key, 0) if key in keys.updated else None)
        for version in [None] if key in keys.updated else {x for x in seen if x < min(written, default=x + 1)}:
            yield replace(expiry, op_id=f"earlier lease of {key} {version}", value=UNSEEN, if_version=version)
