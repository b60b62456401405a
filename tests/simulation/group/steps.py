"""The steps of taking, sending and restoring a snapshot, at which sim/snapshot_triggers.py can inject a fault."""

from __future__ import annotations

from enum import Enum


class Step(Enum):
    """What has just happened at a member."""

    ASKED = "a slice was asked for"
    FETCHED = "the last slice of another peer's came"
    WRITTEN = "a slice is in the file"
    ORDERED = "the name was ordered"
    NAMED = "the file got its name"
    COMPACTING = "a compaction is under way"
    COMPACTED = "the log was compacted"
    SERVED = "another peer read a slice here"
    RESTORING = "its application read a slice"
