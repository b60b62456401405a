"""What a server (server.py) needs from its surroundings: clocks, an event loop, and a link to its Raft peer.

actor.py implements these with asyncio, a Unix socket and Ray. A simulation implements them in virtual time.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any, Protocol

from raft_actors.core.types import LogIndex
from raft_actors.protocol import application_messages
from raft_actors.server.applier import Applier
from raft_actors.server.proposals import Proposal
from raft_actors.server.reads import Known
from raft_actors.server.snapshot_sender import SliceReceiver, SnapshotSender


class FutureLike(Protocol):
    """The part of `asyncio.Future` that a server uses."""

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def __await__(self) -> Generator[Any, None, Any]: ...


class EventLike(Protocol):
    """The part of `asyncio.Event` that a server uses."""

    def is_set(self) -> bool: ...
    async def wait(self) -> object: ...


class Cancellable(Protocol):
    """A scheduled call."""

    def cancel(self) -> None: ...


class LinkToPeer(SliceReceiver, Protocol):
    """One connection to the peer. `PeerLink` (peer_link.py) describes the messages."""

    @property
    def gone(self) -> EventLike:
        """Set when the connection has ended."""

    def attach(self, request: application_messages.Attach) -> None: ...
    def propose(self, proposal: Proposal) -> None: ...
    def read(self, request: application_messages.ReadRequest, ended: Known) -> None: ...
    def want_upload(self, index: LogIndex) -> None: ...
    def report_stopped(self, stopped: application_messages.Stopped) -> None: ...
    def close(self) -> None: ...


class ServerPorts(Protocol):
    """All callbacks and coroutines of one server run in one thread."""

    @property
    def snapshots(self) -> SnapshotSender:
        """Sends the state to the peer."""

    # -- time and randomness ------------------------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Returns monotonic milliseconds, for deadlines."""

    def now_s(self) -> float:
        """Returns monotonic seconds, for timers."""

    def stopwatch_s(self) -> float:
        """Returns monotonic seconds, for the times that a run records. No simulated fault skews them."""

    def lease_now_ms(self) -> int | None:
        """Returns the time on a clock that runs while the machine sleeps; None if there is no such clock."""

    def wall_us(self) -> int:
        """Returns microseconds since 1970."""

    def random_bytes(self, count: int, /) -> bytes:
        """Returns bytes that no other call returns."""

    # -- the event loop -----------------------------------------------------------------------------------------------

    def call_later(self, delay_s: float, callback: Callable[..., object], *arguments: Any) -> Cancellable:
        """Calls `callback(*arguments)` after `delay_s`."""

    def create_future(self) -> FutureLike:
        """Returns a future without a result."""

    async def sleep(self, seconds: float) -> None:
        """Returns after `seconds`."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs the coroutine beside its caller. Its exception is never lost."""

    # -- the peer and the process -------------------------------------------------------------------------------------

    async def connect(self) -> LinkToPeer:
        """Makes one attempt to connect. The peer's messages then go to the server. Raises `OSError`."""

    def watch_peer(self, attached: application_messages.Attached) -> None:
        """Tells the other members when the process that has just answered `attached` ends."""

    async def restore(self, restore: application_messages.Restore, make_applier: Callable[[], Applier]) -> Applier:
        """Returns a new applier, restored from the peer's snapshot. Raises if that fails; a retry may succeed."""

    def check_process(self, due_s: float) -> None:
        """Does the process's own part of a periodic check that was due at `due_s`."""

    def end_process(self) -> None:
        """Ends this process, which is then restarted without state."""


def settle(future: FutureLike, answer: Any) -> None:
    """Set a result, unless the future has one."""
    if not future.done():
        future.set_result(answer)
