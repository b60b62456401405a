"""Decides whether calls to a server on another node go through this node's relay.

A *relay* is an actor that takes the calls of a node's client processes over a Unix socket, and forwards many of them in
one Ray call. That saves CPU time under load, but adds a hop. ray_servers.py keeps one `RelayRoute` per server.

A call goes through the relay only if all of these hold, and otherwise through Ray:

1. This process is *busy*: it has lately spent more than a fifth of its time in calls to this server (`_note_call`).
2. At least `BUSY_PROCESSES_MIN` processes of the node are busy with the same server (`BusyProcesses`).
3. The relay has answered a call or a ping within the last `FRESH_S` (`_fresh_link`).

Calling threads only read and write single attributes here, so they never wait for a lock, and Ctrl-C cannot leave an
update half done. All other work happens in `poll`, on the lookup thread, and only while this process is busy.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from raft_actors.common.process import keep_from_forks
from raft_actors.common.retry import Backoff
from raft_actors.common.system import bind, native_address
from raft_actors.protocol.frames import IpcKind
from raft_actors.relay.bundles import CALL_BYTES_MAX, RELAYED_KINDS, relay_address
from raft_actors.sockets.server_link import LinkEnded, NotSent, ServerLink

RELAY_VARIABLE: Final = "RAFT_ACTORS_RELAY"
"""A process that has "0" in this environment variable neither starts nor uses a relay."""

BUSY_PROCESSES_MIN: Final = 4
"""The relay is used once this many processes of one node are busy."""
BUSY_SHARE: Final = 5
"""A process becomes busy if it spends more than a fifth of its time in calls."""
BUSY_S_MAX: Final = 5.0
"""A process stays busy for at most this long after its last call."""
COUNTED_S_MAX: Final = 0.1
"""The most that one call adds to the busy time. A few calls that wait for a leader do not amount to load."""
POLL_S: Final = 0.25
FRESH_S: Final = 0.35
"""The relay is used only if it has answered within this time. A call times out later than this
(`ClientLimits.attempt_ms`), so it is then retried through Ray."""
PING_S_MAX: Final = 0.5
"""If a ping takes this long, the connection is closed, which ends the calls on it."""
OPEN_S_MAX: Final = 3.0
"""How long after its last call the relay is still pinged, because a call may be open. A server answers every call
within this time (`ClientLimits.call_ms`)."""
REQUEST_PAUSES_S: Final = (1.0, 60.0)
"""Pauses between requests for a relay that does not appear."""


class BusyProcesses:
    """Finds out whether at least `BUSY_PROCESSES_MIN` processes of this node are busy with one server.

    There are that many socket names for each server, and each busy process tries to bind one. A name belongs to only
    one process, and is free again when the process exits. So enough processes are busy if all names are bound.
    """

    def __init__(self) -> None:
        self._bound: tuple[str, socket.socket] | None = None
        """The name that this process has bound, and the socket; None if it has bound none."""

    @property
    def is_counted(self) -> bool:
        """Whether this process is one of those that have bound a name."""
        return self._bound is not None

    def join(self, server_address: str) -> bool:
        """Binds a free name, unless this process has one. Returns whether all names are bound. Raises `OSError`."""
        names = [f"{server_address}-busy-{number}" for number in range(BUSY_PROCESSES_MIN)]
        held = self._bound  # read once, because another thread may `leave` at any time
        if held is not None and held[0] not in names:  # the server has a new address
            self.leave()
        for name in names:  # binds the first free name, if any
            self._bound = self._bound or _bind(name)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:  # connecting gives 0 only for a bound name
            return all(probe.connect_ex(native_address(name)) == 0 for name in reversed(names))

    def leave(self) -> None:
        held, self._bound = self._bound, None
        if held is not None:
            held[1].close()


def _bind(name: str) -> tuple[str, socket.socket] | None:
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    keep_from_forks(bound)
    try:
        bind(bound, name)
    except OSError:
        bound.close()
        return None
    return name, bound


class RelayRoute:
    """The route to one server through the relay. Any thread may make calls, but only one thread may call `poll`."""

    def __init__(self, wake: Callable[[], None], now_s: Callable[[], float] = time.monotonic) -> None:
        """`wake` must cause `poll` to be called soon, and must not block."""
        self._wake = wake
        self._now_s = now_s
        self._is_on = os.environ.get(RELAY_VARIABLE) != "0"
        self._busy_until_s = -math.inf
        """The time at which a leaky bucket will be empty. The bucket holds at most `BUSY_S_MAX` seconds, and drains in
        real time. Each call adds `BUSY_SHARE` times its duration. For example, calls take 0.4 s of each second. The
        bucket gains 2 s and loses 1 s each second, so it is half full, and the process is busy, after 2.5 s."""
        self._is_busy = False
        """True from when the bucket is half full until it is empty."""
        self.busy_processes: Final = BusyProcesses()
        self._is_node_busy = False
        """Whether the last `poll` found this process busy, and enough processes of the node too."""
        self._link: ServerLink | None = None
        """The connection to the relay, which may have ended."""
        self._used_s = self._answered_s = self._pinged_s = -math.inf
        """When a call last chose the relay, when the relay last answered, and when it was last pinged. A failed call
        resets `_answered_s`, so that the next calls go through Ray."""
        self._ping: Future[bytes] | None = None
        self._request_at_s = -math.inf
        """The earliest time at which to ask again for a missing relay."""
        self._backoff = Backoff(*REQUEST_PAUSES_S)
        self._is_closed = False

    def call(self, kind: IpcKind, data: bytes, call_ray: Callable[[], Future[bytes]]) -> Future[bytes]:
        """Begins a call through the relay, or else by `call_ray`, whose exceptions propagate."""
        if not self._may_relay(kind, data):
            return call_ray()
        began_s, relayed = self._now_s(), None
        if (link := self._fresh_link(began_s)) is not None:
            with contextlib.suppress(LinkEnded):  # nothing was sent
                relayed = link.call(kind, data)
        answer = relayed or call_ray()
        is_relayed = relayed is not None
        answer.add_done_callback(
            lambda ended: self._note_call(began_s, is_relayed=is_relayed, is_answered=ended.exception() is None)
        )
        return answer

    def exchange(self, kind: IpcKind, data: bytes, timeout_s: float) -> bytes | None:
        """Makes a call through the relay, and blocks for the answer. None: the call failed, or `timeout_s` passed.

        Raises `NotSent` if the call has to go through Ray.
        """
        began_s = self._now_s()
        if not self._may_relay(kind, data) or (link := self._fresh_link(began_s)) is None:
            raise NotSent
        answer = link.exchange(kind, data, timeout_s)
        self._note_call(began_s, is_relayed=True, is_answered=answer is not None)
        return answer

    def _may_relay(self, kind: IpcKind, data: bytes) -> bool:
        return self._is_on and kind in RELAYED_KINDS and len(data) <= CALL_BYTES_MAX

    def _fresh_link(self, now_s: float) -> ServerLink | None:
        """Returns the link for a call that begins now; None if it goes through Ray."""
        if not self._is_node_busy or now_s - self._answered_s > FRESH_S:
            return None
        self._used_s = now_s
        return self._link

    def _note_call(self, began_s: float, *, is_relayed: bool, is_answered: bool) -> None:
        """Adds a finished call to the busy time, whether it went through the relay or through Ray."""
        now_s = self._now_s()
        if is_relayed:
            self._answered_s = now_s if is_answered else -math.inf
        busy_s = max(0.0, self._busy_until_s - now_s) + BUSY_SHARE * min(now_s - began_s, COUNTED_S_MAX)
        self._busy_until_s = now_s + min(busy_s, BUSY_S_MAX)
        if not self._is_busy and busy_s >= BUSY_S_MAX / 2:
            self._is_busy = True
            self._wake()

    def poll(self, server_address: str, on_missing: Callable[[], None]) -> float:
        """Updates the count of busy processes, connects to the relay and checks it. Returns when to call this again.

        on_missing: called, with growing pauses, while enough processes are busy but the node has no relay.
        """
        now_s = self._now_s()
        if now_s >= self._busy_until_s:
            self._is_busy = False
        self._is_node_busy = self._finds_node_busy(server_address)
        if self._is_node_busy and (self._link is None or self._link.ended.done()):
            self._connect(server_address, on_missing)
        has_calls = now_s - self._used_s < OPEN_S_MAX
        if self._link is not None and (self._is_node_busy or has_calls):
            self._check(self._link, now_s)
        if self._is_closed:  # the closing thread may have missed the newly opened sockets
            self.close()
        return now_s + POLL_S if self._is_busy or has_calls else math.inf

    def close(self) -> None:
        self._is_closed = True
        self.busy_processes.leave()
        if (link := self._link) is not None:
            link.close()

    def _finds_node_busy(self, server_address: str) -> bool:
        if self._is_busy and server_address:
            with contextlib.suppress(OSError):  # this process has no descriptor left
                return self.busy_processes.join(server_address)
        self.busy_processes.leave()
        return False

    def _connect(self, server_address: str, on_missing: Callable[[], None]) -> None:
        self._link, self._ping, self._answered_s = None, None, -math.inf
        try:
            self._link = ServerLink(relay_address(server_address))
        except OSError, RuntimeError:  # RuntimeError: this process has no thread left
            if self._now_s() >= self._request_at_s:
                self._request_at_s = self._now_s() + self._backoff.next_pause()
                on_missing()

    def _check(self, link: ServerLink, now_s: float) -> None:
        """Pings an idle relay, and closes the connection if the relay does not answer."""
        if self._ping is not None and not self._ping.done():
            if now_s - self._pinged_s >= PING_S_MAX:
                link.close()
        elif now_s - self._answered_s >= POLL_S:
            with contextlib.suppress(LinkEnded):
                self._ping, self._pinged_s = link.call(IpcKind.PING, b""), now_s
                self._ping.add_done_callback(self._on_ping_answer)

    def _on_ping_answer(self, ping: Future[bytes]) -> None:
        if ping.exception() is None:
            self._answered_s = self._now_s()
            self._backoff.reset()
