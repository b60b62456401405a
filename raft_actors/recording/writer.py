"""Writes a *run*, the recorded operations and events of a group, to a directory from a background thread.

The recorder actor (cluster/recorder.py) owns one `RunWriter`. A *frame* is one table of the run (schema.py).

Each frame is a file of JSON lines; meta.json is written at the run's start and end. A row is *spooled* (appended to its
file) within about `flush_interval_s`, so a SIGKILL loses that interval's rows and may tear the last line. Rows are not
synced: a run is a measurement, and an fsync competing with the log's would distort it.
"""

from __future__ import annotations

import json
import os
import platform
import re
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

from raft_actors._version import __version__
from raft_actors.errors import ConfigError, DaemonFailed, RunError
from raft_actors.recording.columns import Lines
from raft_actors.recording.recorder import RowBuffer, RunClock
from raft_actors.recording.schema import RUN_FORMAT, Row
from raft_actors.system import cpu_count, sync

META_FILE: Final = "meta.json"
SPOOL_SUFFIX: Final = ".jsonl"
RUN_NAME = re.compile(r"(?!\.)[A-Za-z0-9_.-]{1,64}")

BUFFER_ROWS_MAX: Final = 100_000
"""The most rows that wait for the disk: several seconds of the busiest run seen."""
SPOOL_BYTES_MAX: Final = 8 * 1024 * 1024 * 1024
"""The most bytes in a run's files, some 25 million operations. A forgotten run must not fill the logs' disk."""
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


def new_run_directory(record_dir: Path, name: str) -> Path:
    """Returns a new run's path, `<record_dir>/<UTC time>-<name>`, without creating it. Raises `ConfigError`."""
    if not RUN_NAME.fullmatch(name):
        raise ConfigError(
            f"a run cannot be named {name!r}; use 1 to 64 of A-Z a-z 0-9 _ . - and do not begin with a dot"
        )
    return record_dir / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{name}"


class RunWriter:
    """Writes one run into one directory. A `Recorder`: `record` neither blocks nor raises."""

    enabled: Final = True

    def __init__(
        self,
        directory: Path,
        facts: RunFacts,
        *,
        buffer_rows_max: int = BUFFER_ROWS_MAX,
        spool_bytes_max: int = SPOOL_BYTES_MAX,
        flush_interval_s: float = FLUSH_INTERVAL_S,
    ) -> None:
        """Make the directory (0700), write `meta.json`, start the thread.

        Raises `RunError` when the directory holds anything, OSError when it cannot be made or written.
        """
        self.directory = directory
        self.clock = RunClock.start()
        """The clock that stamps rows of this run, also in other processes."""
        _make_private_directory(directory)
        self._meta = _opening_meta(directory.name, facts, self.clock)
        _write_meta(directory, self._meta)
        self._buffer = RowBuffer(buffer_rows_max)
        self._spool_bytes_left = spool_bytes_max
        self._flush_interval_s = flush_interval_s
        self._files: dict[str, BinaryIO] = {}
        self._written: Counter[str] = Counter()
        self._over_limit: Counter[str] = Counter()
        """By frame: the rows that were dropped because the run had reached `spool_bytes_max`."""
        self._malformed: Counter[str] = Counter()
        self._first_malformed: str | None = None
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
        self._buffer.offer(frame, row)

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

    def close(self, timeout_s: float = 10.0, *, clients_cut_off: int = 0) -> None:
        """Writes the buffered rows, stops the thread and completes `meta.json`. A second call does nothing more.

        `clients_cut_off`: the number of processes that never confirmed their last rows, which may be missing.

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
            raise DaemonFailed(
                f"{self._thread.name} failed: {self._failure}; the recorded run in {self.directory} is incomplete: "
                "check that disk, then record again"
            ) from self._failure
        if self._closed:
            return
        self._closed = True
        self._meta |= {
            "closed": True,
            "t_end": self.now_ns(),
            "rows": dict(self._written),
            "dropped": self.dropped(),
            "malformed": dict(self._malformed),
            "first_malformed": self._first_malformed,
            "clock_bounds_ns": dict(self._clock_bounds),
            "clients_cut_off": clients_cut_off,
        }
        _write_meta(self.directory, self._meta)

    def dropped(self) -> dict[str, int]:
        """Rows dropped so far because the buffer was full or the run had reached its size limit, by frame."""
        return dict(Counter(self._buffer.dropped()) + self._over_limit)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- the thread ----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            stopping = False
            while not stopping:
                stopping = self._stop.wait(self._flush_interval_s)  # seen before the last rows are taken, not after
                self._spool(self._buffer.take())
        except BaseException as failure:  # kept for close(): a full disk must not end what is being measured
            self._failure = failure
            self._buffer.shut()
        finally:
            for file in self._files.values():
                file.close()

    def _spool(self, written: list[tuple[str, Lines]]) -> None:
        for frame, lines in written:
            if lines.malformed_count:
                self._malformed[frame] += lines.malformed_count
                self._first_malformed = self._first_malformed or lines.first_malformed
            if len(lines.data) > self._spool_bytes_left:
                self._over_limit[frame] += lines.row_count
            elif lines.data:
                self._spool_bytes_left -= len(lines.data)
                _write_all(self._file(frame), lines.data)
                self._written[frame] += lines.row_count

    def _file(self, frame: str) -> BinaryIO:
        if frame not in self._files:
            path = self.directory / f"{frame}{SPOOL_SUFFIX}"
            self._files[frame] = open(path, "xb", buffering=0, opener=_private_opener)  # noqa: SIM115 - closed by _run
        return self._files[frame]


def _write_all(file: BinaryIO, data: bytes) -> None:
    """Writes all of `data`. A short write means that the disk is full, and the next write raises."""
    left = memoryview(data)
    while left:
        left = left[file.write(left) :]


def _private_opener(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CLOEXEC, 0o600)


def _make_private_directory(directory: Path) -> None:
    directory.parent.mkdir(parents=True, exist_ok=True)
    try:
        directory.mkdir(mode=0o700)
    except FileExistsError:
        if not directory.is_dir() or any(directory.iterdir()):
            raise RunError(f"{directory} is not empty; give the run a directory of its own") from None
        directory.chmod(0o700)


def _opening_meta(name: str, facts: RunFacts, clock: RunClock) -> dict[str, Any]:
    described = asdict(facts)
    described["versions"] = {"raft_actors": __version__, "python": platform.python_version(), **facts.versions}
    return {
        "format": RUN_FORMAT,
        "name": name,
        "closed": False,
        **described,
        "cpu_count": cpu_count(),
        "host": socket.gethostname(),
        **asdict(clock),
    }


def _write_meta(directory: Path, meta: Mapping[str, Any]) -> None:
    """Writes `meta.json` atomically: a directory without it is not a run."""
    temporary = directory / f"{META_FILE}.new"
    with open(temporary, "w", encoding="utf-8", opener=_private_opener) as file:
        json.dump(meta, file, indent=2, allow_nan=False)
        file.write("\n")
        file.flush()
        sync(file.fileno())
    temporary.rename(directory / META_FILE)
