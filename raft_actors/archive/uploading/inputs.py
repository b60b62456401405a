"""The inputs of the loop with which the leader uploads its log to the archive (archive/uploader.py).

`Context` is fixed: the bucket, the log to read, the clocks and the limits. `Demand` is passed to each step of the loop:
how far the log is committed, and whether a client's flush or a shutdown is waiting for the upload.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from math import inf
from random import Random

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.limits import LIMITS, ArchiveLimits
from raft_actors.archive.source import Source
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Genesis
from raft_actors.core.types import EntryId


class EndCheck(Enum):
    """How the uploader checks the archive before it records a clean shutdown."""

    LISTED = "listed"
    """A listing must show every object of the newest restore point."""
    VERIFIED = "verified"
    """Every object of that restore point must also be read, because the members' data is about to be deleted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    bucket: Bucket
    source: Source
    options: ArchiveOptions
    genesis: Genesis
    clock: Callable[[], float]
    """Monotonic, in seconds."""
    wall_clock_us: Callable[[], int]
    """Returns the microseconds since 1970."""
    rng: Random
    limits: ArchiveLimits = LIMITS


@dataclass(frozen=True, slots=True, kw_only=True)
class Demand:
    """What there is to upload, and who is waiting for it."""

    committed: EntryId
    flush_index: int = 0
    """The highest index that a flush is waiting for."""
    ending: EndCheck | None = None
    """Set while a shutdown waits to be recorded as clean."""
    ending_since_s: float = inf
    """When the upload loop first saw `ending`, by `Context.clock`. Infinite while no shutdown waits."""
