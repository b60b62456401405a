"""The watchdog logs a method of a user's class that does not return, and tells a real listener until it does."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from raft_actors.common.failures import Failures
from raft_actors.core.types import MemberId
from raft_actors.peer.listener import ServerListener
from raft_actors.protocol.application_messages import NotReady, Provenance
from raft_actors.server import snapshot_transfer, watchdog
from raft_actors.server.applier import Applier
from raft_actors.server.machine import create_machine
from raft_actors.server.settings import SessionLimits
from tests.support.core.builders import directory
from tests.support.peer.running import wait_for
from tests.support.server.builders import Journal, apply, attached_applier, batch, entry

PROVENANCE = Provenance(computed_by=directory(0), agreed=None)


@contextmanager
def unchanged() -> Iterator[None]:
    """As a decorator, this puts a frame of another file before the method's."""
    yield


@pytest.mark.parametrize("method", ["__init__", "apply", "size_bytes", "snapshot", "restore"])
def test_a_method_is_named_until_it_returns(
    method: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: object
) -> None:
    release = threading.Event()

    def hang_in(name: str) -> None:
        release.wait(60 if name == method else 0)

    class Hanging(Journal):
        def __init__(self) -> None:
            super().__init__()
            hang_in("__init__")

        @unchanged()
        def apply(self, index: int, command: bytes) -> bytes:
            hang_in("apply")
            return super().apply(index, command)

        @property
        def size_bytes(self) -> None:
            hang_in("size_bytes")

        def snapshot(self) -> Iterator[bytes]:
            yield from super().snapshot()
            hang_in("snapshot")

        def restore(self, chunks: Iterator[memoryview]) -> None:
            super().restore(chunks)
            hang_in("restore")

    def new_applier() -> Applier:
        return Applier(create_machine(Hanging, b""), SessionLimits())

    async def serve() -> None:
        watching = asyncio.create_task(dog.run(lambda: listener.address))
        await asyncio.sleep(0)
        applier = attached_applier(create_machine(Hanging, b""))
        apply(applier, 1, entry(batch(1, b"secret", opens=0)))
        state = b"".join(applier.snapshot(PROVENANCE))
        monkeypatch.setattr(snapshot_transfer, "read_snapshot", lambda *_: iter([memoryview(state)]))
        transfer = snapshot_transfer.SnapshotTransfer("g", MemberId(0))
        await asyncio.to_thread(transfer._restored, new_applier, None, None, dog)
        await asyncio.to_thread(wait_for, lambda: listener.hung_call is None)
        watching.cancel()

    for name in ("POLL_S", "HUNG_S", "LOGGED_S"):
        monkeypatch.setattr(watchdog, name, 0.01)
    monkeypatch.setattr(watchdog.LOG, "handlers", [caplog.handler])
    monkeypatch.setattr(watchdog.LOG, "propagate", False)
    dog = watchdog.Watchdog("member=0")
    named, line = f"without a pause, and is in `{method}`", f"at {__file__}:{hang_in.__code__.co_firstlineno + 1}"
    listener = ServerListener(lambda: NotReady(why="starting"), Failures())
    with closing(listener), ThreadPoolExecutor(1) as pool:
        served = pool.submit(asyncio.run, serve())
        try:
            wait_for(lambda: named in (report := str(listener.hung_call)) and line in report)
        finally:
            release.set()
        served.result()
    assert caplog.text.count(named) == 1
    assert "secret" not in caplog.text
