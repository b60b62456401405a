"""The STARTS file: which starts of the group have run on a data directory, and where its log ended after each.

A *start* is one launch of the group, and has a random id. Suppose that a volume snapshot clones the disks, and the
clone uploads newer writes to the group's archive (its bucket at `storage_path`). The original disks have the same
cluster id, but must not resume as if those writes were theirs. archive/starting.py notices that, because the start that
uploaded last is missing from their STARTS file.

The file is JSON. A start's *end* is the term and index of the last log entry when that start was over:

    {"current": "c3", "ended": {"a1": [2, 150], "b2": [5, 900]}}

A clone and its original must never upload under one owner number, or they would upload different entries for one index.
So every start acquires a new owner number, even if it resumes local data. A clone does not inherit the start id. A
leader uploads only under an owner number whose record holds the leader's start id. Hence the writers of one generation
are the members of one running Raft cluster.

The clone may also start later, from its older state. So local data resumes only if it holds the archive's last entry,
which takes two tests:

1. *The log is long enough.* The start takes the shortest log that could win an election, and compares its last entry
   with the archive's, by term and then by index (Raft §5.4.1).
2. *The entry was written on these disks.* The log may have compacted the entry, so contents cannot be compared.
   Instead, each peer writes the file `STARTS` before it runs. The file lists the starts that ran on the disks, each
   with its last log entry. The start that uploaded the archive's last entry must be listed, and must have ended at or
   after that entry.

If the second test fails and the files may be incomplete, either choice could lose writes. The start then raises
`ArchiveRejected`, and the user chooses.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raft_actors.config import UNNAMED_STARTS
from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.storage.directory import COPY, overwrite_text, read_text, write_text
from raft_actors.storage.files import Files

STARTS: Final = "STARTS"
STARTS_MAX: Final = 500
"""The newest starts that are remembered. A start needs only the one that made the archive's last upload."""


class _Content(NamedTuple):
    current: str | None
    """The start that last opened the directory; None if that one had no `storage_path`."""
    ended: Mapping[str, EntryId]
    """The end of each earlier start, by start id."""

    def ends(self, last: EntryId) -> dict[str, EntryId]:
        """Returns the end of every start, given that the current one has ended at `last`."""
        return merge_starts([self.ended, {} if self.current is None else {self.current: last}])


def merge_starts(directories: Iterable[Mapping[str, EntryId]]) -> dict[str, EntryId]:
    """Merges the STARTS of several directories. A member may have lagged, so the latest end of each start is used."""
    ends = sorted((end, start_id) for directory in directories for start_id, end in directory.items())
    latest = {start_id: end for end, start_id in ends}  # a later end replaces an earlier one
    return dict(sorted(latest.items(), key=lambda pair: pair[1])[-STARTS_MAX:])


def read_starts(path: str, last: EntryId) -> dict[str, EntryId]:
    """Returns the end of each start, for a stopped directory whose log ends at `last`. Raises OSError."""
    return _read(path).ends(last)


def record_start(path: str, start_id: str | None, last: EntryId, earlier: Mapping[str, EntryId]) -> dict[str, EntryId]:
    """Durably notes that this start opens the directory. Call it before the member runs. Raises OSError.

    `start_id`: None without a `storage_path`. `earlier`: what the group's other directories say.
    Returns the end of each earlier start, from this directory and from `earlier`.
    """
    content = _read(path)
    # There is no record of any start, and the last start had no archive (the COPY file would name it).
    never_had_a_path = content.current == UNNAMED_STARTS and not os.path.exists(os.path.join(path, COPY))
    # Nothing to write: the member restarts within the same start, or archives have never mattered here.
    if content.current == start_id or (start_id is None and never_had_a_path):
        return merge_starts([content.ended, earlier])
    ended = merge_starts([content.ends(last), earlier])
    _write(
        path, json.dumps({"current": start_id, "ended": {each: [end.term, end.index] for each, end in ended.items()}})
    )
    return ended


def _write(path: str, text: str) -> None:
    """Replaces the file. A full disk must not stop the member, so the file is then overwritten in its own blocks.

    If that fails too the file is removed, because an outdated file would make the directory look like a clone.
    """
    try:
        write_text(Files(), path, STARTS, text)
    except OSError:
        try:
            overwrite_text(Files(), path, STARTS, text)
        except OSError:
            with suppress(FileNotFoundError):
                os.unlink(os.path.join(path, STARTS))


def _read(path: str) -> _Content:
    """Reads the file. If it is missing or unreadable, one unnamed start stands for all that have run so far."""
    with suppress(ValueError, TypeError, KeyError, AttributeError, RecursionError):
        fields = json.loads(read_text(Files(), path, STARTS) or "")
        ended = {
            each: EntryId(Term(int(term)), LogIndex(int(index))) for each, (term, index) in fields["ended"].items()
        }
        return _Content(None if fields["current"] is None else str(fields["current"]), ended)
    return _Content(UNNAMED_STARTS, {})
