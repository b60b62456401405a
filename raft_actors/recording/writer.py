"""Writes a *run*, the recorded operations and events of a group, to a directory.

`RunFiles` writes in its caller's thread, and reads no clock, so a simulation uses it too. The recorder actor
(cluster/recorder.py) owns one `RunWriter`, which adds a clock, a buffer and a background thread. A *frame* is one table
of the run (schema.py).

Each frame is a series of files of JSON lines, of which the oldest are deleted at the run's size limit (spool.py).
meta.json is written at the run's start and end, and before each deletion. A row is *spooled* (appended to its file)
within about `flush_interval_s`, so a SIGKILL loses that interval's rows and may tear the last line. Rows are not
synced: a run is a measurement, and an fsync competing with the log's would distort it.
"""

from __future__ import annotations

import contextlib
import json
import platform
import re
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from raft_actors._version import __version__
from raft_actors.common.closing import Closing
from raft_actors.common.system import cpu_count, sync
from raft_actors.config import MIB, RECORD_BYTES_MAX
from raft_actors.errors import ConfigError, DaemonFailed
from raft_actors.recording.columns import Lines, lines_of
from raft_actors.recording.files import RunDirectory
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.recorder import RowBuffer, RunClock
from raft_actors.recording.schema import RUN_FORMAT, UNKNOWN_WRITE, WRITE_OPS, Row
from raft_actors.recording.spool import Spool, SpoolSegment

META_FILE: Final = "meta.json"
RUN_NAME = re.compile(r"(?!\.)[A-Za-z0-9_.-]{1,64}")

BUFFER_ROWS_MAX: Final = 100_000
"""The most rows that wait for the disk: several seconds of the busiest run seen."""
CONTEXT_FRAMES: Final = ("events", "faults")
"""These frames are small, and their old rows explain later ones: who leads, and which actor was killed. So they have a
spool of their own, with an eighth of the limit."""
FLUSH_INTERVAL_S: Final = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFacts:
    """Facts known at the start of a run, needed to interpret its measurements later."""

    cluster_size: int
    began: str = ""
    """State of the group then: "created" (so there was nothing in it), "resumed", "running"; empty: not known."""
    nodes: tuple[str, ...] = ()
    fsync: str = ""
    """The sync policy in words: "fdatasync per write group", "memory"."""
    config: Mapping[str, Any] = field(default_factory=dict)
    versions: Mapping[str, str] = field(default_factory=dict)
    """Versions of what the run used beside Python and this package, which are added: {"ray": "2.60.0"}."""
    reveals_values: bool = False
    """The form of the run's fingerprints (fingerprints.py)."""


def new_run_directory(record_dir: Path, name: str) -> Path:
    """Returns a new run's path, `<record_dir>/<UTC time>-<name>`, without creating it. Raises `ConfigError`."""
    if not RUN_NAME.fullmatch(name):
        raise ConfigError(
            f"a run cannot be named {name!r}; use 1 to 64 of A-Z a-z 0-9 _ . - and do not begin with a dot"
        )
    return record_dir / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{name}"


class RunFiles:
    """The files of one run, within its size limit. One thread writes them; any thread may call `describe`."""

    def __init__(self, directory: Path, facts: RunFacts, origin: Mapping[str, Any], bytes_max: int) -> None:
        """Makes the directory (0700), and writes `meta.json`. `origin` has its fields on where and when the run began.

        Raises `RunError` if the directory holds anything, is a link or belongs to another user, and OSError if it
        cannot be made or written.
        """
        self.directory = directory
        self._files = RunDirectory(directory)
        self._meta = _opening_meta(directory.name, facts) | dict(origin)
        _write_meta(self._files, self._meta)
        self._bytes_max = bytes_max
        self._context = Spool(self._files, bytes_max // 8, self._note_deletion)
        self._traffic = Spool(self._files, bytes_max - bytes_max // 8, self._note_deletion)
        self._written_ns = 0
        """The run's time at the latest `write`."""
        self._written: Counter[str] = Counter()
        """By frame: the rows that the files hold."""
        self.over_limit: Counter[str] = Counter()
        """By frame: the rows that were dropped because they came in a batch above the spool's whole limit."""
        self._malformed: Counter[str] = Counter()
        self._first_malformed: str | None = None

    def write(self, written: list[tuple[str, Lines]], now_ns: int) -> None:
        """Appends the lines to their frames. Raises `OSError`."""
        self._written_ns = now_ns
        for frame, lines in written:
            if lines.malformed_count:
                self._malformed[frame] += lines.malformed_count
                self._first_malformed = self._first_malformed or lines.first_malformed
            spool = self._context if frame in CONTEXT_FRAMES else self._traffic
            if len(lines.data) > spool.bytes_max:
                self.over_limit[frame] += lines.row_count
            elif lines.data:
                if frame == "ops" and (b'"leased":[' in lines.data or b'"expires":[' in lines.data):
                    self._meta["has_expiring_keys"] = True
                spool.append(frame, lines, now_ns)
                self._written[frame] += lines.row_count

    def complete(self, now_ns: int, **fields: Any) -> None:
        """Marks the run as closed in `meta.json`, and adds the fields. Raises `OSError`."""
        self._meta |= {
            "closed": True,
            "t_end": now_ns,
            "rows": dict(self._written),
            "dropped": dict(self.over_limit),
            "malformed": dict(self._malformed),
            "first_malformed": self._first_malformed,
            **fields,
        }
        _write_meta(self._files, self._meta)

    def close(self) -> None:
        self._files.close()

    def describe(self) -> str:
        size_mib = (self._context.size_bytes + self._traffic.size_bytes) / MIB
        sentence = f"the run in {self.directory} has {size_mib:,.1f} of at most {self._bytes_max / MIB:,.0f} MiB"
        until_ns = max((each["until_ns"] for each in self._meta["trimmed"].values()), default=None)
        return sentence if until_ns is None else f"{sentence}; rows of its first {until_ns / 1e9:,.0f} s were deleted"

    def _note_deletion(self, segment: SpoolSegment) -> None:
        """Notes in `meta.json` what the run is about to lose. A write of unknown outcome may still take effect, so the
        linearizability check needs its row, which therefore continues as an event."""
        for rows in _unknown_writes(self._files, segment.file_name("ops")) if "ops" in segment.rows else ():
            events = [{"time": segment.until_ns, "kind": UNKNOWN_WRITE, "details": row} for row in rows]
            self.write([("events", lines_of("events", events))], self._written_ns)
        trimmed = dict(self._meta["trimmed"])  # a copy, because `describe` reads it in another thread
        for frame, row_count in segment.rows.items():
            self._written[frame] -= row_count
            trimmed[frame] = {"rows": trimmed.get(frame, {}).get("rows", 0) + row_count, "until_ns": segment.until_ns}
        self._meta["trimmed"] = trimmed
        _write_meta(self._files, self._meta)


class RunWriter(Closing):
    """Writes one run from a background thread. A `Recorder`: `record` neither blocks nor raises."""

    enabled: Final = True

    def __init__(
        self,
        directory: Path,
        facts: RunFacts,
        *,
        buffer_rows_max: int = BUFFER_ROWS_MAX,
        bytes_max: int = RECORD_BYTES_MAX,
        flush_interval_s: float = FLUSH_INTERVAL_S,
    ) -> None:
        """Creates the run's files, and starts the thread. Raises what `RunFiles` raises."""
        self.directory = directory
        self.clock = RunClock.start()
        """The clock that stamps rows of this run, also in other processes."""
        self.fingerprinter = Fingerprinter(reveals_values=facts.reveals_values)
        """Makes the fingerprints of this run, also in other processes."""
        origin = {"cpu_count": cpu_count(), "host": socket.gethostname(), **asdict(self.clock)}
        self._files = RunFiles(directory, facts, origin, bytes_max)
        self._buffer = RowBuffer(buffer_rows_max)
        self._flush_interval_s = flush_interval_s
        self._clock_bounds: defaultdict[str, int] = defaultdict(int)
        """Frames with rows that were stamped on other machines, and how far these may be off, in ns."""
        self._failure: BaseException | None = None
        self._closed = False
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"run-writer:{directory.name}", daemon=True)
        self._thread.start()

    def now_ns(self) -> int:
        return self.clock.now_ns()

    def record(self, frame: str, row: Row) -> None:
        """Take one row of `frame`; the caller must not change it any more. If the buffer is full, the row is
        dropped."""
        self._buffer.offer(frame, self.fingerprinter.apply(frame, row))

    def flush(self) -> None:
        """Does nothing: the thread writes the rows every `flush_interval_s`, and `close` writes the rest."""

    def append(self, frame: str, lines: Lines) -> None:
        """Take rows that another process has encoded. They are dropped if the buffer is full."""
        self._buffer.offer_lines(frame, lines)

    def note_clock(self, frame: str, boot: str, bound_ns: int = 0) -> None:
        """Notes that rows of `frame` were stamped on the machine `boot`, whose clock may be off by `bound_ns`."""
        if boot != self.clock.boot_id:
            self._clock_bounds[frame] = max(bound_ns, self._clock_bounds[frame])

    def count_dropped(self, frame: str, row_count: int) -> None:
        self._buffer.count_dropped(frame, row_count)

    def close(self, timeout_s: float = 10.0, *, clients_cut_off: int = 0, labels_cut_off: Sequence[str] = ()) -> None:
        """Writes the buffered rows, stops the thread and completes `meta.json`. A second call does nothing more.

        `clients_cut_off`: the number of processes that never confirmed their last rows, which may be missing.
        `labels_cut_off`: the labels of their clients, as far as they are known.

        Raises `DaemonFailed` when the thread failed before (its failure is the cause) or does not end in time; the run
        then stays as it is, incomplete but loadable.
        """
        self._buffer.shut()
        self._stop.set()
        self._thread.join(timeout_s)
        if self._thread.is_alive():
            raise DaemonFailed(
                f"{self._thread.name} did not end within {timeout_s} s, so the recorded run in {self.directory} is "
                "incomplete: check that disk, then record again"
            )
        if self._failure is not None:
            self._files.close()
            raise DaemonFailed(
                f"{self._thread.name} failed: {self._failure}; the recorded run in {self.directory} is incomplete: "
                "check that disk, then record again"
            ) from self._failure
        if self._closed:
            return
        self._closed = True
        self._files.complete(
            self.now_ns(),
            dropped=self.dropped(),
            clock_bounds_ns=dict(self._clock_bounds),
            clients_cut_off=clients_cut_off,
            labels_cut_off=list(labels_cut_off),
        )
        self._files.close()

    def dropped(self) -> dict[str, int]:
        """Rows dropped so far because the buffer was full or a batch was too large, by frame."""
        return dict(Counter(self._buffer.dropped()) + self._files.over_limit)

    def describe(self) -> str:
        """Returns a sentence on the recording, for the store's status."""
        if self._failure is not None:
            return f"the recording in {self.directory} has failed ({self._failure}): check that disk, and record again"
        return self._files.describe()

    # -- the thread ----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            stopping = False
            while not stopping:
                stopping = self._stop.wait(self._flush_interval_s)  # seen before the last rows are taken, not after
                self._files.write(self._buffer.take(), self.now_ns())
        except BaseException as failure:  # kept for close(): a full disk must not end what is being measured
            self._failure = failure
            self._buffer.shut()


def _unknown_writes(files: RunDirectory, name: str) -> Iterator[list[Row]]:
    """Yields the writes of unknown outcome in a file of `ops`, line by line. Few lines have any, and need parsing."""
    with contextlib.suppress(FileNotFoundError), files.open(name, "rb") as file:  # a user may have deleted an old file
        for columns in (json.loads(line) for line in file if b'"unknown"' in line):
            rows = (dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True))
            yield [row for row in rows if row["status"] == "unknown" and row["op"] in WRITE_OPS]


def _opening_meta(name: str, facts: RunFacts) -> dict[str, Any]:
    described = asdict(facts)
    described["versions"] = {"raft_actors": __version__, "python": platform.python_version(), **facts.versions}
    return {"format": RUN_FORMAT, "name": name, "closed": False, "trimmed": {}, **described}


def _write_meta(files: RunDirectory, meta: Mapping[str, Any]) -> None:
    """Writes `meta.json` atomically: a directory without it is not a run."""
    with files.replacing(META_FILE, "w") as file:
        json.dump(meta, file, indent=2, allow_nan=False)
        file.write("\n")
        file.flush()
        sync(file.fileno())
