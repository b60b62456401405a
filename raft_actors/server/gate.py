"""Adaptive group commit: the next round of writes or reads waits briefly for the callers that the last one answered.

Blocking processes would otherwise split into groups that take turns: one is in a round, and the others wait for it. On
a busy node the rounds also take the CPU from the callers, until a round carries only one or two calls.

A server cannot tell a starved caller from one that does other work, so each call says whether its client is *in a
loop* (client/sender.py).

A round waits only if every queued call is in a loop and has at least 200 ms left:

- *A renewal never waits.* It is never in a loop, whatever else its client does. A read lease's renewal bypasses the
  gate.
- *A timeout loses at most a tenth* for each round that the call waits for. A held call is still queued, so it expires
  as not done.
- *No call starves.* Only a round's answer begins a wait, and the slot of that round is free when the wait ends.
- *No result changes.* A read's round still begins after the read has arrived. Elections and heartbeats belong to the
  peer, which has no gate.
"""

from __future__ import annotations

from typing import Final

GAP_SHARE: Final = 2
GAP_S_MIN: Final = 0.001
"""A wait ends once no caller has returned for a *gap*: half the time that the latest answered call took, but at least
the resolution of an event loop's timers."""
WAIT_S_MAX: Final = 0.02
TIMEOUT_MS_MIN: Final = 200
"""A call with less time left does not wait."""
LATE_CLIENTS_MAX: Final = 1024


class Gate:
    """Decides when a server's queued calls may begin their rounds."""

    def __init__(self) -> None:
        self._expected: set[bytes] = set()
        """The clients that the next round waits for."""
        self._late: dict[bytes, float] = {}
        """The clients that have missed a wait, such as distant ones, and when each was last answered. They are not
        expected again until they have returned within a gap."""
        self._gap_s = self._until_s = self._latest_s = 0.0
        """The present wait ends at `_until_s`, which each answer and each return postpones, up to `_latest_s`."""
        self._is_hurried = False
        """Whether a queued call must not wait."""

    def answered(self, client_id: bytes, took_s: float, now_s: float) -> None:
        """Notes that a round has answered a client in a loop, whose call took `took_s`."""
        if client_id in self._late:
            self._late[client_id] = now_s
        else:
            if not self._expected:
                self._latest_s = now_s + WAIT_S_MAX
            self._expected.add(client_id)
        self._gap_s = max(GAP_S_MIN, min(took_s, WAIT_S_MAX) / GAP_SHARE)
        self._postpone(now_s)

    def arrived(self, client_id: bytes, now_s: float) -> None:
        """Notes any call of this client."""
        self._end_wait_if_due(now_s)
        if client_id in self._expected:
            self._expected.remove(client_id)
            self._postpone(now_s)
        elif client_id in self._late and now_s - self._late[client_id] <= self._gap_s:
            del self._late[client_id]

    def queued(self, *, is_in_loop: bool, timeout_ms: int) -> None:
        """Notes a call that needs a round. Unless it is in a loop and has time, no round waits until `emptied`."""
        if not is_in_loop or timeout_ms < TIMEOUT_MS_MIN:
            self._is_hurried = True

    def emptied(self) -> None:
        """Notes that no call is queued."""
        self._is_hurried = False

    def wait_s(self, now_s: float) -> float:
        """Returns how much longer the next round waits, unless more calls arrive; 0: it may begin."""
        self._end_wait_if_due(now_s)
        return self._until_s - now_s if self._expected and not self._is_hurried else 0.0

    def _postpone(self, now_s: float) -> None:
        self._until_s = min(max(self._until_s, now_s + self._gap_s), self._latest_s)

    def _end_wait_if_due(self, now_s: float) -> None:
        if self._expected and now_s >= self._until_s:
            self._late |= dict.fromkeys(self._expected, 0.0)
            self._expected.clear()
            while len(self._late) > LATE_CLIENTS_MAX:
                del self._late[next(iter(self._late))]
