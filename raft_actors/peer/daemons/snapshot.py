"""The daemon "snapshot": writes snapshot files beside the log, so that a large snapshot delays no log write.

The engine decides when a snapshot is taken or fetched (snapshots/manager.py).
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from operator import methodcaller

from raft_actors.peer.daemons.queues import Queues
from raft_actors.peer.disk.schedule import SWEEP_S, DiskSchedule
from raft_actors.peer.snapshots.files import FileStep, SnapshotFileWriter, SnapshotSliceReader
from raft_actors.storage.interface import Storage


def run_snapshot(
    storage: Storage,
    queues: Queues,
    reader: SnapshotSliceReader,
    schedule: DiskSchedule,
    finish_sync: Callable[[float], None],
    stop: threading.Event,
) -> None:
    """Write snapshot files slice by slice, and close the files that `reader` no longer needs."""
    writer = SnapshotFileWriter(storage)
    sweep_at_s = time.monotonic() + SWEEP_S
    try:
        while not stop.is_set():
            try:
                order = queues.files.get(sweep_at_s - time.monotonic())
            except queue.Empty:
                reader.sweep()
                sweep_at_s = time.monotonic() + SWEEP_S
                continue
            if order is None:  # only a wake-up, to check `stop`
                continue
            began_s = time.monotonic()
            result = writer.do(order)
            del order  # it holds a slice, in shared memory
            if result.step is FileStep.NAMED:
                finish_sync(began_s)
            queues.inbox.put(methodcaller("filed", result))
            if schedule.filed(result):
                queues.disk.wake()
    finally:
        writer.abandon()
