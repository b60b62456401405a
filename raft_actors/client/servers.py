"""The interface through which a client's sender (sender.py) calls a group. It loads without Ray."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raft_actors.core.types import MemberId
from raft_actors.sockets.server_link import NotSent


class Servers:
    """The server actors of one group. No method raises or blocks, unless its docstring says so.

    A subclass implements `members` and `begin`. The other methods' defaults suit servers in this process: the members
    never change, no call goes through Ray, and the group outlives its clients.
    """

    def members(self) -> tuple[MemberId, ...]:
        """Returns the known members in ascending order; empty while they are being looked up."""
        raise NotImplementedError

    def on_change(self, changed: Callable[[], None]) -> None:
        """Register a callback for changes of `members`. It may run in any thread, and must not block."""

    def request_refresh(self) -> None:
        """Request a lookup soon, because a server named an unknown member. Lookups are rate-limited."""

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        """Call `method` ("submit" or "query") with `data`; `operations` is the number of operations in it.

        If this returns True, `done` is called at most once, from any thread, with the answer, or with None if the call
        failed. If this returns False, the call was definitely not sent, and `done` is never called.
        """
        raise NotImplementedError

    def exchange(self, member_id: MemberId, method: str, data: bytes, timeout_s: float) -> bytes | None:
        """Call `method` with one operation, and block for the answer. None: the call failed, or `timeout_s` passed.

        Runs in a user's thread, so it takes no lock and may be interrupted at any line. Raises `NotSent` if the server
        can be called only by `begin`, which leaves the call to the sender thread. A server in this process is such a
        one, because Ctrl-C in a user's thread could corrupt its state machine.
        """
        raise NotSent

    def recent_failure(self) -> str | None:
        """Returns a sentence on why Ray has just failed a call to a running server, if it has."""
        return None

    def reachable_at_exit(self) -> list[MemberId] | None:
        """Returns the members that an exiting worker can still call, without Ray; None in any other process."""
        return None

    def cached_handles(self) -> list[Any]:
        """Returns the actor handles that are known now, and not known to be dead."""
        return []

    def handles(self, timeout_s: float) -> list[Any]:
        """Returns the members' actor handles in order, for direct calls. Waits until all are found.

        Blocks for at most `timeout_s` seconds; empty when no server was found.
        """
        return []

    def close(self) -> None:
        """Stop the lookups and abandon open calls."""
