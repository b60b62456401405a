"""Checks every second that a start would find this member's files, and has a snapshot make up for a loss.

The daemon "disk" runs the check between two writes. storage/lost_files.py has the rule, and says what is checked.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from raft_actors.peer.daemons.queues import Queues
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.environment import Transport
from raft_actors.storage.custom import LabelledStorage
from raft_actors.storage.interface import Storage
from raft_actors.storage.lost_files import Loss
from raft_actors.storage.wal import FileStorage

CHECK_S: Final = 1.0
"""Seconds between two checks."""


class FileCheck:
    """The schedule of the check, and what follows from its result."""

    def __init__(self, storage: Storage, queues: Queues, transport: Transport) -> None:
        found = storage.file_storage if isinstance(storage, LabelledStorage) else storage
        self._storage = found if isinstance(found, FileStorage) else None
        self._queues, self._transport = queues, transport
        self.due_s = 0.0
        """When the next check is due, on the monotonic clock."""
        self._next_done = threading.Event()
        """Set when the check that begins next has queued its result for the engine."""

    def run(self) -> None:
        """Checks the files, on the thread "disk". Raises the errors of `FileStorage.check_files`."""
        self.due_s = time.monotonic() + CHECK_S
        done, self._next_done = self._next_done, threading.Event()
        loss = None if self._storage is None else self._storage.check_files()
        self._queues.inbox.put(partial(self._handle_result, loss))
        done.set()

    def let_writes_wait(self, pause: Callable[[float], bool]) -> None:
        """Lets a write wait until a full disk has space for lost data. No check runs meanwhile, so the write reports
        the loss. `pause` sleeps for so many seconds, and returns False if the write should give up."""

        def wait_for_space(loss: Loss) -> bool:
            self._queues.inbox.put(partial(self._handle_result, loss))
            return pause(CHECK_S)

        if self._storage is not None:
            self._storage.wait_for_space = wait_for_space

    def wait_for_new_check(self, timeout_s: float) -> None:
        """Has a check begin now, and waits until the engine's inbox has its result. For any other thread."""
        done = self._next_done
        self.due_s = 0.0
        self._queues.disk.wake()
        done.wait(timeout_s)

    def _handle_result(self, loss: Loss | None, engine: PeerEngine) -> None:
        engine.snapshots.files_checked(loss)
        leader = engine.state.leader_hint
        # A new snapshot needs a higher index than the lost one, and in an idle group only the leader can provide that.
        if engine.snapshots.needs_entry and leader is not None and leader != engine.state.member_id:
            self._queues.calls.put(lambda: self._transport.call(leader, "request_entry", b"", lambda _: None))
