"""Injects a `KeyboardInterrupt` at each line of a client call in turn, by means of a trace function."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from types import FrameType
from typing import Any, cast

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind, RawRequest
from raft_actors.client.sender import GroupClient, Observe
from tests.support.client.world import FakeServers

LONG_S = 30.0


@contextmanager
def client(servers: FakeServers, limits: ClientLimits | None = None) -> Iterator[GroupClient]:
    given = GroupClient("test", servers, limits=limits)
    try:
        yield given
    finally:
        given.close()
        given._sender.join(LONG_S)  # `close` itself waits for some seconds, which is too short on a starved machine
        assert not cast(Any, given._sender)._thread.is_alive()


CLIENT = "raft_actors/client"


def at_each_line(
    do: Callable[[], None], call: Callable[[], object], only: int | None = None, within: str = CLIENT
) -> int:
    """Runs `call`, and runs `do` before each line that it executes in this thread, or only before line number `only`.

    Returns the number of lines. Only files whose path contains `within` count. `with` lines are skipped: the trace
    reports them again when the lock is released, where Python does not check for signals.
    """
    count = 0

    def trace(frame: FrameType, event: str, _: object) -> Callable[..., object] | None:
        nonlocal count
        if within not in frame.f_code.co_filename:
            return None
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
        if event == "line" and not line.lstrip().startswith("with"):
            count += 1
            if only in (None, count):
                do()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count


def ctrl_c_at_each_line(call: Callable[[], object], then: Callable[[], object], within: str = CLIENT) -> int:
    """Interrupts `call` at its first line, then at its second, and so on.

    Runs `then` after each interrupt, and returns the number of interrupts.
    """

    def interrupt() -> None:
        raise KeyboardInterrupt

    count = 0
    while True:
        try:
            at_each_line(interrupt, call, only=count + 1, within=within)
        except KeyboardInterrupt:
            count += 1
            then()
        else:
            return count


def submit(client: GroupClient, command: bytes, timeout_s: float, *, observe: Observe | None = None) -> Future[bytes]:
    return client.begin(RawRequest(command), timeout_s, observe)


def query(
    client: GroupClient, request: bytes, timeout_s: float, *, linearizable: bool = True, observe: Observe | None = None
) -> Future[bytes]:
    kind = OperationKind.READ if linearizable else OperationKind.STALE
    return client.begin(RawRequest(request, kind), timeout_s, observe)
