"""Computes how many more bytes of log entries a member can accept before its disk or its log is full.

A member frees space by taking a snapshot, which itself needs space. So writes that *grow* the state are rejected early,
while deletes and lease renewals still pass. The *reserve* is disk space that the member has allocated in advance.
engine.py calls `Capacity.update` and passes the result to core/free_space.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raft_actors.config import MIB, RaftConfig
from raft_actors.core.types import FreeSpace, MemberId
from raft_actors.storage.interface import DiskUsage
from raft_actors.storage.reserve import SNAPSHOT_LEAVES_DIVISOR, reserve_of

GROWTH_RESERVES: Final = 3
"""Growth leaves free space for a snapshot and this many reserves: deletes continue while that snapshot is written."""
CAUSE_CHARS_MAX: Final = 600


class Pressure(IntEnum):
    """How close a member is to its limits. The values are those of the metric `raft_pressure`."""

    OK = 0
    LOW = 1
    """Free space is below twice the threshold of SHORT, or the log is at three quarters of its limit."""
    SHORT = 2
    """Writes that grow the state are rejected."""
    FULL = 3
    """All entries are rejected."""


_MEANING: Final = {
    Pressure.LOW: "little free space is left",
    Pressure.SHORT: "there is no free space for more data",
    Pressure.FULL: "the member takes no entries",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskBudget:
    """The sizes from which a member's disk limits are computed. All fields are bytes."""

    free: int
    """What the member can still write, its reserve included."""
    usable: int
    """`free`, and the snapshots that the member can drop."""
    unfinished: int
    reserve: int
    next_snapshot: int
    """The estimated size of the next snapshot."""

    @property
    def needed(self) -> int:
        """The free space below which writes that grow the state are rejected."""
        return self.next_snapshot + GROWTH_RESERVES * self.reserve

    @property
    def pressure(self) -> Pressure:
        """Rejections begin before the free space is 0, as soon as the next entry does not fit."""
        return _pressure(
            is_low=self.usable < 2 * self.needed,
            is_short=self.for_growth < self.step,
            is_full=self.for_entries < self.step // 4,
        )

    @property
    def step(self) -> int:
        """The smallest change in size that justifies a new snapshot."""
        return self.reserve // 4

    @property
    def should_drop_older(self) -> bool:
        """Whether the older snapshot and its log take free space that the next snapshot may need."""
        return self.free + self.unfinished < 2 * self.needed

    @property
    def for_snapshot(self) -> int:
        return self.free + self.unfinished - self.reserve // SNAPSHOT_LEAVES_DIVISOR

    @property
    def growth_between_snapshots(self) -> int:
        """Growth at which a snapshot is due, so that the log alone never stops a state that fits."""
        return max(self.step, self.for_growth)

    @property
    def for_growth(self) -> int:
        """Bytes by which the state may grow. Each takes space twice: in the log, and in the next snapshot."""
        return min((self.usable - self.needed) // 2, self.for_exempt)

    @property
    def for_exempt(self) -> int:
        return self.for_entries - self.reserve // 8

    @property
    def for_entries(self) -> int:
        """Bytes available for entries of any class. Some space stays free for votes and new terms."""
        return min(self.free + self.unfinished - self.reserve * 3 // 8, self.free - self.reserve // 16)


class Capacity:
    """A member's free space and pressure, as of the last `update`."""

    def __init__(self, config: RaftConfig, member_id: MemberId, node: str) -> None:
        limit = config.log_bytes_max
        self._log_limits = limit, limit * 3 // 2, 2 * limit + config.uncommitted_bytes_max
        """For ordinary, exempt and all writes. No snapshot covers a deposed leader's uncommitted entries."""
        self._entry_bytes_max = config.proposal_bytes_max
        self._ample_bytes = config.uncommitted_bytes_max + config.proposal_bytes_max
        self._member = f"member {member_id} on node {node}"
        self.usage: DiskUsage | None = None
        """The last measurement; None for a storage that has no disk."""
        self.disk: DiskBudget | None = None
        self.free_space: FreeSpace | None = None
        self.pressure = Pressure.OK
        self.ample_while = range(0)
        """The log sizes at which free space is plentiful, so that appending an entry needs no `update`."""

    def update(
        self,
        *,
        log_bytes: int,
        unwritten: int,
        since_snapshot: int,
        grown: int,
        declined: int,
        snapshot_error: str | None,
    ) -> None:
        """Recomputes the free space. All numbers are bytes: of the log files, of the entries on their way there, of the
        log after the newest snapshot, the estimated growth of the state since that snapshot, and the entry that the
        member has declined, if any."""
        limit, logged = self._log_limits[0], since_snapshot + unwritten
        # A log below a limit takes any one entry, which may be larger than the limit.
        free_bytes = [each - logged + self._entry_bytes_max if logged < each else 0 for each in self._log_limits]
        pressure = _pressure(is_low=4 * logged >= 3 * limit, is_short=not free_bytes[0], is_full=not free_bytes[2])
        is_disk = False
        if (usage := self.usage) is not None:
            disk = self.disk = _budget(usage, log_bytes - usage.log_bytes + unwritten, grown + unwritten)
            is_disk = (disk.pressure, -disk.for_growth) > (pressure, -free_bytes[0])
            free_bytes = list(map(min, free_bytes, (disk.for_growth, disk.for_exempt, disk.for_entries)))
            pressure = Pressure.FULL if declined > max(0, free_bytes[2]) else max(pressure, disk.pressure)
        self.pressure, self.free_space = pressure, None
        spare_bytes = free_bytes[0] - self._ample_bytes if pressure is Pressure.OK else 0
        self.ample_while = range(log_bytes, log_bytes + spare_bytes // 2)
        if pressure is not Pressure.OK or free_bytes[0] < self._ample_bytes:
            self.free_space = FreeSpace(
                ordinary_bytes=max(0, free_bytes[0]),
                exempt_bytes=max(0, free_bytes[1]),
                urgent_bytes=max(0, free_bytes[2]),
                is_disk=is_disk,
                cause=(self._disk_cause() if is_disk else self._log_cause(logged, snapshot_error))[:CAUSE_CHARS_MAX],
            )

    @property
    def warning(self) -> str | None:
        """Returns a message that says which resource is running out and what to do; None if there is enough."""
        free_space, pressure = self.free_space, self.pressure
        if free_space is None or pressure is Pressure.OK:
            return None
        advice = "delete data, or free space on that disk" if free_space.is_disk else "let it take a snapshot"
        return f"{free_space.cause}; {_MEANING[pressure]}: {advice}"

    def _disk_cause(self) -> str:
        assert self.usage is not None, "the disk is the cause, so it was measured"
        assert self.disk is not None, "the disk is the cause, so it has a budget"
        return (
            f"the disk of {self._member} ({self.usage.path}) has {_mib(max(0, self.disk.usable))} left of "
            f"{_mib(self.usage.total_bytes)}, and growth must leave {_mib(self.disk.needed)}"
        )

    def _log_cause(self, logged: int, snapshot_error: str | None) -> str:
        path = "" if self.usage is None else f" ({self.usage.path})"
        why = "" if snapshot_error is None else f" (the last snapshot failed: {snapshot_error})"
        return (
            f"the log of {self._member}{path} has {_mib(logged)} after its newest snapshot, and log_bytes_max is "
            f"{_mib(self._log_limits[0])}{why}"
        )


def _budget(usage: DiskUsage, logged_since: int, grown: int) -> DiskBudget:
    free, reserve = usage.free_bytes - logged_since, reserve_of(usage.total_bytes)
    return DiskBudget(
        free=free,
        usable=free + usage.older_bytes + usage.unfinished_bytes,
        unfinished=usage.unfinished_bytes,
        reserve=reserve,
        next_snapshot=usage.snapshot_bytes + grown,
    )


def _pressure(*, is_low: bool, is_short: bool, is_full: bool) -> Pressure:
    if is_full:
        return Pressure.FULL
    if is_short:
        return Pressure.SHORT
    return Pressure.LOW if is_low else Pressure.OK


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / MIB:,.1f} MiB"
