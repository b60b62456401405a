"""Records the run of a simulation, in the files and rows of a run on Ray (recording/writer.py).

The recorder is the `Recorder` of the simulation's clients, and the `Observer` of its members. It writes in the
simulation's thread whenever enough rows have gathered, so it drops none. Nothing in a row depends on the machine, the
process or the real time: one seed gives equal frames.

The run's plots and reports name the seed. It differs from a run on Ray in these ways:

- It begins at a fixed date, before the first election. Rows of one virtual instant are a nanosecond apart.
- `cpu_percent`, `rss_bytes` and `longest_stall_ms` are null, and `calls` and `commits` are empty. Only servers report
  stalls, and applying takes no time.
- A member's RPC has the times at which its request arrived and its reply was sent.
- The RPCs `hello` and `report_hashes` get no answer, so their latency ends when they arrive.
- A killed member loses no rows. A fault that is in force at the end has no `t_end`.
"""

from __future__ import annotations

import itertools
import shutil
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raft_actors.client.spans import record_unfinished
from raft_actors.cluster.recording.record_dir import make_record_dir, unwritable, warn_of_foreign_owner
from raft_actors.core.types import MemberId
from raft_actors.errors import RunError
from raft_actors.peer.status import PeerState, status_of_engine
from raft_actors.recording.calls import UNRECORDED, CallRecord, CallRecords
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.member_calls import MemberCallRecords
from raft_actors.recording.member_rows import SAMPLE_INTERVAL_S, Samples, event_rows
from raft_actors.recording.recorder import Recorder, RowBuffer
from raft_actors.recording.schema import Row
from raft_actors.recording.writer import RunFacts, RunFiles, new_run_directory
from raft_actors.simulation.observer import Observer, ProcessKind
from raft_actors.simulation.tasks.process import TaskProcess
from raft_actors.simulation.threads import this_thread
from raft_actors.simulation.timeline import BEGAN_US, SECOND_US
from raft_actors.simulation.world import World

if TYPE_CHECKING:
    from raft_actors.analysis.run import Run

BATCH_ROWS_MAX: Final = 10_000
"""The most rows that are kept in memory."""
LIMIT_BYTES_PER_ROW: Final = 4096
"""A small size limit needs smaller batches, because a batch that exceeds the limit is dropped."""


class SimulationRecorder(Observer):
    """Records a world that has not started yet.

    Args:
        world: The world, whose observer this becomes.
        seed: The simulation's seed.
        settings: What else decides the run, for `meta["simulation"]`.
        record_dir: The absolute path in which the run gets its directory. None: the run leaves no files.
        bytes_max: The run's size limit.

    Raises:
        ConfigError: `record_dir` cannot be written, or is in another user's hands.
    """

    enabled: Final = True

    def __init__(
        self, world: World, seed: int, settings: Mapping[str, Any], record_dir: str | None, bytes_max: int
    ) -> None:
        self._world = world
        self._timeline = world.timeline
        self._name = f"seed-{seed}"[:48]
        self._origin = {"utc_start_ns": 1000 * BEGAN_US, "simulated": True, "seed": seed, "simulation": settings}
        self._bytes_max = bytes_max
        self._batch_rows_max = min(BATCH_ROWS_MAX, bytes_max // LIMIT_BYTES_PER_ROW)
        self._fingerprinter = Fingerprinter.repeatable()
        self._buffer = RowBuffer(sys.maxsize)
        self._samples = Samples()
        self._member_calls: dict[int, MemberCallRecords] = {}
        self.clients: dict[str, None] = {}
        """The labels of the clients, in their order. The first write of a start is no client's, and has no row."""
        self.on_client_call: Callable[[str, str, bytes], object] = lambda label, method, data: None
        self.on_operation_end: Callable[[Row], object] = lambda row: None
        self._last_ns = -1
        self._end_ns: int | None = None
        self._failure: RunError | None = None
        self._is_finished = False
        """Whether the files are complete, or have failed."""
        self._closed_run: Run | None = None
        self._delete_temporary_files: Callable[[], object] = lambda: None
        self._files: RunFiles | None = None
        """Without a `record_dir`, None until the first batch: a short run that is never read needs no files."""
        self.directory = None if record_dir is None else _make_directory(record_dir, self._name)
        if self.directory is not None:
            self._files = self._open(self.directory)
        world.observer = self
        self._timeline.after(0, None, self._sample)

    # -- the clients' `Recorder` --------------------------------------------------------------------------------------

    def now_ns(self) -> int:
        """Returns the virtual time, but at least a nanosecond more than the last time.

        A call may return, a fault begin and the next call be invoked at one virtual instant. The analysis needs their
        order: with equal times, the checker would take the two calls for concurrent ones, and allow a stale read.
        """
        self._last_ns = max(1000 * self._timeline.now_us, self._last_ns + 1)
        return self._last_ns

    def record(self, frame: str, row: Row) -> None:
        if self._end_ns is not None:  # the members may still be comparing their states
            return
        if frame == "ops":
            self.on_operation_end(row)
        elif frame == "spans" and isinstance(task := this_thread.task, TaskProcess) and not task.is_alive:
            row |= {"t_return": None, "status": "unknown", "error": None}  # a killed process unwinds only at the end
        self._buffer.offer(frame, self._fingerprinter.apply(frame, row))
        if self._buffer.row_count >= self._batch_rows_max:
            self._write()

    def flush(self) -> None:
        """Does nothing: no client's process ends before the simulation."""

    # -- the members' `Observer` --------------------------------------------------------------------------------------

    @property
    def recorder(self) -> Recorder:
        return self

    def process_started(self, member: MemberId, process: ProcessKind) -> None:
        if process == "peer":
            self.event_reported(member, "state", {"state": PeerState.RUNNING.value})

    def failed(self, member: MemberId, why: str) -> None:
        self.event_reported(member, "state", {"state": PeerState.FAILED.value})
        self.event_reported(member, "error", {"why": why})

    def event_reported(self, member: MemberId, kind: str, details: dict[str, object]) -> None:
        for row in event_rows(self.now_ns(), member, kind, dict(details)):
            self.record("events", row)

    def call_began(self, src: int | str, dst: MemberId, method: str, data: bytes, operations: int) -> CallRecord:
        if src in self.clients:
            self.on_client_call(str(src), method, data)
            return CallRecords(src, self).begin(dst, method, len(data), operations=operations)
        if isinstance(src, str):
            return UNRECORDED
        if src not in self._member_calls:
            self._member_calls[src] = MemberCallRecords(src, self, self._world.config.rpc_deadline_ms)
        return self._member_calls[src].begin_to_peer(dst, method, data)

    def _sample(self) -> None:
        self._timeline.after(round(SAMPLE_INTERVAL_S * SECOND_US), None, self._sample)
        now_ns = self.now_ns()
        for member_id, peer in self._world.running_peers().items():
            writer = peer.log_writer
            gauges = {
                "calls_open": len(peer.engine.window),
                "log_syncs": writer.write_count,
                "log_sync_s": writer.write_s,
            }
            status = {**status_of_engine(peer.engine), **gauges}
            self.record("samples", self._samples.row(now_ns, member_id, peer, status))

    # -- the run ------------------------------------------------------------------------------------------------------

    def close(self, faults: Iterable[Row]) -> RunError | None:
        """Ends the run, with these rows of `faults`. Returns the failure to write it to its `record_dir`, if any."""
        self._record_open(faults)
        self._buffer.shut()
        self._end_ns = self.now_ns()
        if self.directory is None:
            return None
        self._write()
        return self._failure

    def load(self, faults: Callable[[], Iterable[Row]]) -> Run:
        """Returns the run so far. An open run first gets the rows that `faults` returns. Raises `RunError`."""
        from raft_actors import analysis  # noqa: PLC0415 - it needs pandas

        if self._closed_run is not None:
            return self._closed_run
        if self._end_ns is None:
            self._record_open(faults())
        self._write()
        if self._failure is not None:
            raise self._failure
        assert self._files is not None, "a write opens the files"
        run = analysis.load_run(self._files.directory)
        if self._end_ns is not None:
            self._closed_run = run
            self._delete_temporary_files()
        return run

    def _record_open(self, faults: Iterable[Row]) -> None:
        """A fault, a span or an RPC may get several rows, of which `load_run` keeps the newest."""
        record_unfinished(self)
        for calls in self._member_calls.values():
            calls.record_open()
        for row in faults:
            self.record("faults", row)

    def _write(self) -> None:
        """Writes the buffered rows, and completes a run that has ended. Keeps a failure for later, because this may
        run in the middle of a member's step."""
        if self._is_finished:
            return
        try:
            self._files = self._files or self._open(self._temporary_directory())
            self._files.write(self._buffer.take(), self._last_ns)
            if self._end_ns is not None:
                self._files.complete(self._end_ns)
        except OSError as failure:
            self._buffer.shut()
            self._failure = RunError(
                f"the simulated run could not be written ({failure}): free some space, or give a record_dir on another "
                "disk, and simulate again"
            )
        self._is_finished = self._end_ns is not None or self._failure is not None
        if self._is_finished and self._files is not None:
            self._files.close()

    def _open(self, directory: Path) -> RunFiles:
        world = self._world
        size = len(world.genesis.configuration.members)
        facts = RunFacts(cluster_size=size, began="created", config=world.config.to_dict(), reveals_values=True)
        return RunFiles(directory, facts, self._origin, self._bytes_max)

    def _temporary_directory(self) -> Path:
        parent = tempfile.mkdtemp(prefix="raft-actors-")
        self._delete_temporary_files = weakref.finalize(self, shutil.rmtree, parent, ignore_errors=True)
        return Path(parent, self._name)


def _make_directory(record_dir: str, name: str) -> Path:
    """Creates a new directory for the run. Many simulations begin within one second, so its name may get a number."""
    first = new_run_directory(Path(record_dir), name)
    try:
        make_record_dir(record_dir)
        for number in itertools.count(1):
            directory = first if number == 1 else first.with_name(f"{first.name}-run-{number}")
            with suppress(FileExistsError):
                directory.mkdir(mode=0o700)
                break
    except OSError as rejection:
        raise unwritable(record_dir, rejection) from rejection
    warn_of_foreign_owner(record_dir)
    return directory
