"""How long the links, disks and steps of a simulation take."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random
from typing import Final, TypeAlias

from raft_actors.common.checks import MILLISECONDS, checked, each, number
from raft_actors.errors import ConfigError
from raft_actors.simulation.timeline import EventTimeline

RangeMs: TypeAlias = tuple[float, float]
_MB_PER_S: Final = number("megabytes a second from 0.001 to 1e9, or None for no limit", lambda mb: 0.001 <= mb <= 1e9)


def _range_ms(name: str, value: object) -> RangeMs:
    bounds = each(MILLISECONDS)(name, value) if isinstance(value, Iterable) else []
    if len(bounds) != 2 or bounds[0] > bounds[1]:
        raise ConfigError(f"{name} must be the least and the most milliseconds, in this order: write {name}=(1, 2.5)")
    return bounds[0], bounds[1]


@checked(
    link_ms=_range_ms,
    client_ms=_range_ms,
    disk_ms=_range_ms,
    socket_ms=_range_ms,
    step_ms=_range_ms,
    restart_ms=_range_ms,
    dead_call_ms=_range_ms,
    link_mb_per_s=_MB_PER_S,
    disk_mb_per_s=_MB_PER_S,
    snapshot_mb_per_s=_MB_PER_S,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class Durations:
    """How long things take in a simulation without faults. A range has the least and the most milliseconds.

    For example, `Durations(link_ms=(10, 15))` puts the members 10 to 15 ms apart. Each message or write draws its own
    time, uniformly from the range. Its bytes take further time only if you limit a throughput, in millions of bytes a
    second. They then queue behind earlier ones. There is no model of the CPU.

    The defaults are fitted only to the median latency without faults, of three members on Ray on two cores.

    Args:
        link_ms: A message from one member to another.
        client_ms: A message between a client and a server, one way.
        disk_ms: One synced write of the log, or one step of writing a snapshot.
        socket_ms: A message between a peer and its own server, one way.
        step_ms: A server's work on one call from a client or from its peer.
        restart_ms: From the death of a process until Ray has started its successor.
        dead_call_ms: From a call to a dead process until Ray reports the failure.
        link_mb_per_s: The bandwidth from any member or client to any other. Heartbeats queue too, so a write that takes
            longer than the election timeout causes an election. As with `delay`, no later fault stops a queued message.
        disk_mb_per_s: How fast each member's disk writes. The log and the snapshots share that. Reading is free.
        snapshot_mb_per_s: How fast a server takes or restores a snapshot. While it takes one, it serves its callers.

    Raises:
        ConfigError: A range is not a pair of milliseconds, or a throughput is not a positive number.
    """

    link_ms: RangeMs = (0.9, 2.1)
    client_ms: RangeMs = (0.2, 0.8)
    disk_ms: RangeMs = (0.2, 0.6)
    socket_ms: RangeMs = (0.1, 0.4)
    step_ms: RangeMs = (0, 0)
    restart_ms: RangeMs = (1500, 2500)
    dead_call_ms: RangeMs = (1300, 1900)
    link_mb_per_s: float | None = None
    disk_mb_per_s: float | None = None
    snapshot_mb_per_s: float | None = None


@dataclass(slots=True)
class Throughput:
    """A link, a disk or a server, through which bytes pass in their order."""

    _timeline: EventTimeline
    mb_per_s: float | None
    _free_at_us: float = 0

    def queue_us(self, size: int) -> int:
        """Queues this many bytes, and returns how long it is until they have passed."""
        if self.mb_per_s is None:
            return 0
        self._free_at_us = max(self._free_at_us, self._timeline.now_us) + size / self.mb_per_s
        return round(self._free_at_us) - self._timeline.now_us


def draw_us(rng: Random, range_ms: RangeMs) -> int:
    """Returns a random duration from this range, in microseconds."""
    least, most = range_ms
    return round(1000 * (least + rng.random() * (most - least)))
