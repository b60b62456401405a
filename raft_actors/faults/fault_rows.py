"""Writes the injector's faults to the store's recorded run, if there is one.

A run's files only grow, so a fault's row is written again whenever it changes: when the fault begins, takes effect and
ends. `load_run` keeps the newest row. If the injector dies, the recorder ends its faults (recording/open_faults.py).
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from time import monotonic_ns as now_ns
from typing import Final

from ray.exceptions import RayError

from raft_actors.client.remote_recorder import find_recorder
from raft_actors.errors import RaftActorsError
from raft_actors.faults.fault_log import Fault, FaultLog

LOG: Final = logging.getLogger("raft_actors.faults")
WAIT_S: Final = 0.25
"""Seconds that a call of `Faults` waits for the recorder."""
REPEAT_NS: Final = 10 * 10**9
"""How often the row of a fault in force is repeated, because a run at its size limit deletes its oldest rows."""


class FaultRows:
    """Keeps the run's rows up to date with a fault log."""

    def __init__(self, group: str, fault_log: FaultLog) -> None:
        self._group = group
        self._fault_log = fault_log
        self._written: dict[str, object] = {}
        """By fault id: the `_version` of its latest row."""
        self._offsets_ns: dict[str, int] = {}
        """By `Fault.first_id`: the run's clock minus ours. All rows of a fault and of its rest use one offset, so that
        they sort in order and leave no gap."""
        self._ends_ns: dict[int, int] = {}
        """By `Fault.ended_ns`: that time on the run's clock. Faults that end or begin at one time share it, or a fault
        might overlap with those that it replaces."""
        self._writing = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    async def write_soon(self) -> None:
        """Like `write`, but continues in the background after `WAIT_S`."""
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self.write())
        await asyncio.wait([self._task], timeout=WAIT_S)

    async def write(self) -> None:
        """Writes the rows that have changed, including those that change meanwhile. Logs a failure."""
        async with self._writing:
            try:
                find = partial(find_recorder, self._group, enrols=False)  # a shutdown kills the injector
                while self._changed() and (recorder := await asyncio.to_thread(find)):
                    for fault in self._changed():
                        self._written[fault.fault_id] = _version(fault)
                        recorder.record("faults", fault.row() | self._times(fault, recorder.now_ns() - now_ns()))
                    await asyncio.to_thread(recorder.flush)
            except (RaftActorsError, RayError) as failure:
                LOG.warning(
                    "store=%s could not write its faults to the recorded run, and will try again: %s",
                    self._group,
                    failure,
                )

    def _times(self, fault: Fault, measured_ns: int) -> dict[str, int | None]:
        """Returns the fault's start and end on the run's clock, which seems to be `measured_ns` ahead of ours."""
        began_ns, ended_ns = fault.began_ns, fault.ended_ns
        inherited_ns = self._ends_ns.get(began_ns, began_ns + measured_ns) - began_ns
        offset_ns = self._offsets_ns.setdefault(fault.first_id, inherited_ns)
        t_start = self._ends_ns.get(began_ns, began_ns + offset_ns)
        t_end = None if ended_ns is None else max(t_start, self._ends_ns.setdefault(ended_ns, ended_ns + offset_ns))
        return {"t_start": t_start, "t_end": t_end}

    def _changed(self) -> list[Fault]:
        return [fault for fault in self._fault_log.faults if self._written.get(fault.fault_id) != _version(fault)]


def _version(fault: Fault) -> object:
    """Returns a value that changes whenever the fault needs a new row."""
    # A process may report its last messages after the fault's end.
    progress = (now_ns() - fault.began_ns) // REPEAT_NS if fault.ended_ns is None else fault.offered
    return fault.began_ns, fault.ended_ns, fault.took_effect, progress
