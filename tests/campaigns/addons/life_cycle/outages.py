"""The faults between a world's clients and its store: outages, lost requests and answers, and dead hosts' requests."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.entities.caller.in_memory import MemoryHost
from raft_actors.kv.calls import Calls
from tests.support.addons.durable import Fault, passes


class HeldWrite:
    """The first write of a host for whose bytes `is_due`. The write reaches the store when `released` is set."""

    def __init__(self, is_due: Callable[[bytes], bool]) -> None:
        self.is_due = is_due
        self.reached = threading.Event()
        self.released = threading.Event()
        self.ended = threading.Event()


class StoreFaults:
    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.is_down = False
        self.writes: deque[Fault] = deque()
        """The faults of the next writes."""
        self.held: tuple[MemoryHost, HeldWrite] | None = None
        self.dead: list[MemoryHost] = []
        """A killed host's threads live on in this process, but none of their new requests reaches the store."""
        self._is_released = threading.local()
        prepare, wait = Calls._prepare, Calls.wait

        def prepare_or_fail(calls: Calls, *arguments: Any) -> Any:
            is_cut_off = self.is_down or any(_is_of(host, calls) for host in self.dead)
            if is_cut_off and not getattr(self._is_released, "value", False):
                raise kv.NoQuorum("the store is down", outcome="not_done")
            return prepare(calls, *arguments)

        def wait_with_fault(calls: Calls, request: Any, *arguments: Any) -> Any:
            fault = passes if request.read is not None else self._fault_of_write(calls, request.data)
            return fault(lambda: wait(calls, request, *arguments))

        patch.setattr(Calls, "_prepare", prepare_or_fail)
        patch.setattr(Calls, "wait", wait_with_fault)

    def _fault_of_write(self, calls: Calls, payload: bytes) -> Fault:
        host, held = self.held or (None, None)
        if host and held and not held.reached.is_set() and _is_of(host, calls) and held.is_due(payload):
            held.reached.set()
            return lambda send: self._send_later(held, send)
        try:
            return self.writes.popleft()
        except IndexError:
            return passes

    def _send_later(self, held: HeldWrite, send: Callable[[], Any]) -> Any:
        held.released.wait()
        self._is_released.value = True
        try:
            return send()
        finally:
            self._is_released.value = False
            held.ended.set()


def clients_of(host: MemoryHost) -> list[kv.Client]:
    return [each.store for each in host._activations.shared._connections]


def _is_of(host: MemoryHost, calls: Calls) -> bool:
    return any(client._calls is calls for client in clients_of(host))
