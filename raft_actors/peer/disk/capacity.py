"""Computes how many more bytes of log entries a member can accept before its disk or its log is full.

A member frees space by taking a snapshot, which itself needs space. So as space runs out, the classes of writes
(`WriteClass`) are rejected one after the other. The *reserve* is disk space that the member has allocated in advance.

    class      for example      disk space that it must leave       limit of the log after the newest snapshot
    ordinary   a put            the next snapshot and 3 reserves    `log_bytes_max`, or its default (log_size.py)
    exempt     a delete         half of a reserve                   1.5 times that
    urgent     a lease renewal  3/8 of a reserve                    twice that, plus `uncommitted_bytes_max`

`DiskBudget` computes the limits of the disk. `Capacity.update` combines them with the limits of the log, and engine.py
passes the result to core/free_space.py.

A member reports its shortage of space as `Pressure`. At "low" it has no space for two more snapshots and six reserves,
and at "short" none for one more snapshot and three reserves. It counts its older snapshot as free space. The reserve is
a sixteenth of the disk, and at most 32 MiB; `df` counts it as used, and `du` does not. So writes that add data fail
once the state takes almost half of the disk.

The manual's sizes follow from this. The disk holds two snapshots, a third while it is written, the log and the reserve.
A snapshot is at most about as large as the quota, and the log a little larger. Memory holds the state and the log since
the last snapshot, and 500 MiB more for the member's two processes, their buffers and the history for watches.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raft_actors.config import MIB, RaftConfig
from raft_actors.core.types import FreeSpace, MemberId
from raft_actors.network.names import shell_command
from raft_actors.storage.interface import DiskUsage
from raft_actors.storage.reserve import SNAPSHOT_LEAVES_DIVISOR, reserve_of

GROWTH_RESERVES: Final = 3
"""Growth leaves free space for a snapshot and this many reserves: deletes continue while that snapshot is written."""
CAUSE_CHARS_MAX: Final = 600
FREE_SPACE_ADVICE: Final = (
    f"delete data, or free space on that disk ({shell_command(None, 'doctor')} lists any quarantined directories)"
)
_ORDINARY, _EXEMPT, _URGENT = 0, 1, 2
"""The position of each class of writes in a list of limits."""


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
    """The sizes from which a member's disk limits are computed. All fields are bytes.

    For example, in MiB: `free` and `usable` are 300, the reserve is 32, and the next snapshot will take 100. Then

        needed       100 + 3 * 32     = 196    the pressure is LOW, because 300 is less than twice as much
        for_growth   (300 - 196) / 2  =  52    the limit of ordinary writes
        for_exempt   300 - 32 / 2     = 284    the limit of exempt writes
        for_entries  300 - 32 * 3 / 8 = 288    the limit of urgent writes
    """

    free: int
    """What the member can still write, its reserve included."""
    usable: int
    """`free`, plus the size of the older snapshots, which the member can drop, and of the unfinished snapshot."""
    unfinished: int
    """The size of the snapshot file that is being written."""
    reserve: int
    next_snapshot: int
    """The estimated size of the next snapshot."""

    @property
    def needed(self) -> int:
        """The free space below which writes that grow the state are rejected."""
        return self.next_snapshot + GROWTH_RESERVES * self.reserve

    @property
    def pressure(self) -> Pressure:
        """The disk's pressure. It is SHORT or FULL a little before the space is 0, when the next entry may not fit."""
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
        """Bytes that a snapshot file may take. A snapshot leaves a part of the reserve to the log."""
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
        """Bytes available for exempt entries, which leave an eighth of the reserve to urgent entries."""
        return self.for_entries - self.reserve // 8

    @property
    def for_entries(self) -> int:
        """Bytes available for entries of any class. Some space stays free for votes and new terms: 3/8 of the reserve
        if the unfinished snapshot's file counts as free, and 1/16 of the reserve without that file."""
        return min(self.free + self.unfinished - self.reserve * 3 // 8, self.free - self.reserve // 16)


class Capacity:
    """A member's free space and pressure, as of the last `update`."""

    def __init__(self, config: RaftConfig, member_id: MemberId, node: str) -> None:
        self._uncommitted_bytes_max = config.uncommitted_bytes_max
        self._entry_bytes_max = config.proposal_bytes_max
        self._ample_bytes = config.uncommitted_bytes_max + config.proposal_bytes_max
        """Free space that is enough for all uncommitted entries and one more proposal."""
        self._member = f"member {member_id} on node {node}"
        self.usage: DiskUsage | None = None
        """The last measurement; None for a storage that has no disk."""
        self.disk: DiskBudget | None = None
        self.free_space: FreeSpace | None = None
        """The limits for the core; None while space is ample."""
        self.pressure = Pressure.OK
        self.ample_while = range(0)
        """The log sizes at which free space is plentiful, so that appending an entry needs no `update`."""

    def update(
        self,
        *,
        limit: int,
        log_bytes: int,
        unwritten: int,
        since_snapshot: int,
        grown: int,
        declined: int,
        snapshot_error: str | None,
    ) -> None:
        """Recomputes `free_space`, `pressure` and `ample_while`. All numbers are bytes.

        Args:
            limit: The log's limit for ordinary writes.
            log_bytes: The size of the log's files.
            unwritten: The entries that are in memory and not yet in those files.
            since_snapshot: The part of `log_bytes` after the newest snapshot.
            grown: The estimated growth of the state since that snapshot.
            declined: The entry that this member last declined for lack of space; 0 if none.
            snapshot_error: Why the last snapshot failed, for the message.
        """
        logged = since_snapshot + unwritten
        # The limits for ordinary, exempt and urgent writes. The last allows for the uncommitted entries of a deposed
        # leader, which no snapshot can cover.
        log_limits = limit, limit * 3 // 2, 2 * limit + self._uncommitted_bytes_max
        # A log below a limit takes any one entry, which may be larger than the limit.
        free_bytes = [each - logged + self._entry_bytes_max if logged < each else 0 for each in log_limits]
        pressure = _pressure(
            is_low=4 * logged >= 3 * limit, is_short=not free_bytes[_ORDINARY], is_full=not free_bytes[_URGENT]
        )
        is_disk = False
        if (usage := self.usage) is not None:
            # The log has grown since the disk was measured, and the unwritten entries will follow.
            disk = self.disk = _budget(usage, log_bytes - usage.log_bytes + unwritten, grown + unwritten)
            # The disk is the tighter limit if its pressure is higher, or is equal with less space for growth.
            is_disk = (disk.pressure, -disk.for_growth) > (pressure, -free_bytes[_ORDINARY])
            free_bytes = list(map(min, free_bytes, (disk.for_growth, disk.for_exempt, disk.for_entries), strict=True))
            # A member that has declined an entry is FULL until that entry would fit.
            pressure = Pressure.FULL if declined > max(0, free_bytes[_URGENT]) else max(pressure, disk.pressure)
        self.pressure, self.free_space = pressure, None
        spare_bytes = free_bytes[_ORDINARY] - self._ample_bytes if pressure is Pressure.OK else 0
        self.ample_while = range(log_bytes, log_bytes + spare_bytes // 2)  # empty without spare bytes
        if pressure is not Pressure.OK or free_bytes[_ORDINARY] < self._ample_bytes:
            cause = self._disk_cause() if is_disk else self._log_cause(logged, limit, snapshot_error)
            self.free_space = FreeSpace(
                ordinary_bytes=max(0, free_bytes[_ORDINARY]),
                exempt_bytes=max(0, free_bytes[_EXEMPT]),
                urgent_bytes=max(0, free_bytes[_URGENT]),
                is_disk=is_disk,
                cause=cause[:CAUSE_CHARS_MAX],
            )

    @property
    def warning(self) -> str | None:
        """Returns a message that says which resource is running out and what to do; None if there is enough."""
        free_space, pressure = self.free_space, self.pressure
        if free_space is None or pressure is Pressure.OK:
            return None
        advice = FREE_SPACE_ADVICE if free_space.is_disk else "let it take a snapshot"
        return f"{free_space.cause}; {_MEANING[pressure]}: {advice}"

    def _disk_cause(self) -> str:
        assert self.usage is not None, "the disk is the cause, so it was measured"
        assert self.disk is not None, "the disk is the cause, so it has a budget"
        return (
            f"the disk of {self._member} ({self.usage.path}) has {_mib(max(0, self.disk.usable))} left of "
            f"{_mib(self.usage.total_bytes)}, and growth must leave {_mib(self.disk.needed)}"
        )

    def _log_cause(self, logged: int, limit: int, snapshot_error: str | None) -> str:
        path = "" if self.usage is None else f" ({self.usage.path})"
        why = "" if snapshot_error is None else f" (the last snapshot failed: {snapshot_error})"
        return (
            f"the log of {self._member}{path} has {_mib(logged)} after its newest snapshot, and log_bytes_max is "
            f"{_mib(limit)}{why}"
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
