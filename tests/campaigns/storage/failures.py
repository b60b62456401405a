"""Injects an I/O error or a short write at every system call of a random workload, and checks the storage's reaction.

After a write error, the storage must acknowledge nothing more, and must release its directory when it is closed. The
next start must find all acknowledged writes, also after a power cut. A read error must fail the start without changing
anything, and must not be taken for corruption. There are two exceptions: a failed snapshot is written again, and a file
that a compaction cannot delete stays.
"""

from __future__ import annotations

import errno
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raft_actors.core.effects import HardState
from raft_actors.core.types import Term
from raft_actors.errors import RaftActorsError, SnapshotFailed, StorageFailed
from raft_actors.storage.wal import FileStorage
from tests.support.campaigns import Finding, UnitResult
from tests.support.storage.faulty_files import FaultyFiles, everything, nothing, some
from tests.support.storage.found import Found, expect, trace
from tests.support.storage.logs import GENESIS
from tests.support.storage.oracle import Oracle
from tests.support.storage.workload import Compact, Player, draw, draw_group, open_storage, step_text, write

STEP_COUNT: Final = 12


@dataclass(frozen=True, slots=True)
class Failure:
    """How a call fails."""

    error: int
    for_ever: bool = False
    short_writes: bool = False
    """All writes do less than asked, even before."""

    def __str__(self) -> str:
        often = "for ever" if self.for_ever else "once"
        return f"{errno.errorcode[self.error]} {often}{', short writes' if self.short_writes else ''}"


FAILURES: Final = (
    Failure(errno.EIO),
    Failure(errno.EIO, short_writes=True),
    Failure(errno.EIO, for_ever=True),
    Failure(errno.ENOSPC),
    Failure(errno.ENOSPC, for_ever=True, short_writes=True),
    Failure(errno.EINTR),
)

READ_FAILURES: Final = (Failure(errno.EIO), Failure(errno.EINTR))


def run_unit(unit: int) -> UnitResult:
    """The workload of this seed, with every failure at every call."""
    tally: Counter[str] = Counter({"workloads": 1})
    runs = Failures(unit, tally)
    try:
        runs.run()
    except Found as found:
        replay = f"python -m tests.campaigns.storage io-errors --first {unit} --count 1"
        finding = Finding(rule=found.rule, text=f"{runs.history()}\n{found.text}", replay=replay)
        return UnitResult(done=tally["runs"], counters=tally, findings=(finding,))
    return UnitResult(done=tally["runs"], counters=tally)


class Failures:
    """All failures of one workload."""

    def __init__(self, seed: int, tally: Counter[str]) -> None:
        self._seed = seed
        self._tally = tally
        self._workload = draw(random.Random(seed), STEP_COUNT)
        self._where = ""
        self._player: Player | None = None

    def run(self) -> None:
        """One undisturbed run to count the calls, then one for each call and failure. Raises `Found`."""
        calm = self._undisturbed("nothing fails")
        short = self._undisturbed("all writes short", short_writes=True)
        self._undisturbed("all reads short", short_reads=True)
        for failure in FAILURES:
            for number, what in enumerate(short.calls if failure.short_writes else calm.calls):
                self._disturbed(f"call {number} ({what})", failure, at=number)
        for number in range(calm.read_calls):
            for failure in READ_FAILURES:
                self._disturbed(f"look {number}", failure, read_at=number)

    def history(self) -> str:
        """What was being done."""
        at = 0 if self._player is None else self._player.at
        step = step_text(self._workload.steps[at])
        return f"seed {self._seed}, {self._where}, at step {at} ({step})\n{self._workload}"

    # -- one run

    def _prepare(self, where: str) -> tuple[FaultyFiles, Player, random.Random]:
        self._tally["runs"] += 1
        self._where = where
        files, rng = FaultyFiles(seed=self._seed), random.Random(self._seed)
        self._player = Player(files, self._workload, rng=rng)
        return files, self._player, random.Random(self._tally["runs"])

    def _undisturbed(self, where: str, *, short_reads: bool = False, short_writes: bool = False) -> FaultyFiles:
        files, player, rng = self._prepare(where)
        files.short_reads, files.short_writes = short_reads, short_writes
        try:
            player.play()
        except (RaftActorsError, AssertionError, OSError) as failure:
            raise Found("failed without a failure", trace(failure)) from failure
        self._tally["segments begun by a compaction"] += player.segments_begun
        self._afterwards(files, player.oracle, rng)
        return files

    def _disturbed(self, where: str, failure: Failure, *, at: int | None = None, read_at: int | None = None) -> None:
        files, player, rng = self._prepare(f"{where}: {failure}")
        files.fail_at, files.fail_read_at = at, read_at
        files.error, files.fail_for_ever, files.short_writes = failure.error, failure.for_ever, failure.short_writes
        files.failed_sync = rng.choice((nothing, everything, some(rng)))
        failed_in: list[int] = []
        files.on_failure = lambda: failed_in.append(player.at)
        try:
            player.play()
        except (StorageFailed, SnapshotFailed) as rejection:
            _expect_advice(rejection)
            self._tally[f"stopped: {failure}"] += 1
        except Exception as other:
            raise Found("not the declared error", trace(other)) from other
        else:
            what = "a look" if at is None else files.calls[at]
            if player.snapshots_failed:
                self._tally["a snapshot is written again"] += 1
            else:
                in_compaction = failed_in and isinstance(self._workload.steps[failed_in[0]], Compact)
                expect(in_compaction or what.startswith("unlink"), "an error went unnoticed", what)
                self._tally["a file that does not count stays"] += 1
        if player.storage is not None and not player.storage._closed and files.descriptors:
            self._probe(files, player.storage)
        expect(not files.descriptors, "something stays open", f"{len(files.descriptors)} descriptors")
        if failure.for_ever:
            self._start_on_a_broken_disk(files)
        self._afterwards(files, player.oracle, rng)

    def _probe(self, files: FaultyFiles, storage: FileStorage) -> None:
        """Checks that a failed storage rejects all calls, even though the disk works again, and
        releases its directory.
        """
        if storage._failure is not None:
            files.fail_at = files.fail_read_at = None
            before = len(files.calls)
            for what, call in self._requests(storage):
                try:
                    call()
                except StorageFailed:
                    continue
                raise Found("answered after a failure", what)
            expect(len(files.calls) == before, "written after a failure", str(files.calls[before:]))
        files.fail_at = files.fail_read_at = None  # a snapshot that failed does not stop the log
        storage.close()

    def _requests(self, storage: FileStorage) -> tuple[tuple[str, Callable[[], None]], ...]:
        group = (HardState(term=Term(10**6), voted_for=None),)
        return (
            ("write", partial(storage.write, group)),
            ("mark", storage.mark_synced),
            ("genesis", partial(storage.write_genesis, GENESIS)),
        )

    def _start_on_a_broken_disk(self, files: FaultyFiles) -> None:
        """Checks that a start on a failing disk raises, and leaves no file open."""
        files.kill()
        files.fail_at = 0
        try:
            open_storage(files, self._workload.segment_bytes_max)
        except StorageFailed:
            expect(not files.descriptors, "something stays open", "after a start that was rejected")
        except Exception as other:
            raise Found("not the declared error", trace(other)) from other
        else:
            raise Found("started on a broken disk", "no call that changes something can succeed")
        self._tally["starts on a broken disk"] += 1

    def _afterwards(self, files: FaultyFiles, oracle: Oracle, rng: random.Random) -> None:
        """The disk works again: all acknowledged is there, also after power cuts, and work continues."""
        for keep in (None, nothing, everything, some(rng)):
            image, promised = files.copy(), oracle.copy()
            image.short_writes = False
            if keep is None:
                image.kill()
            else:
                image.power_cut(keep)
            self._start(image, promised)
            image.power_cut(nothing)
            storage = self._start(image, promised)
            write(storage, promised, draw_group(rng, promised.acknowledged))
            image.power_cut(nothing)
            self._start(image, promised)

    def _start(self, image: FaultyFiles, oracle: Oracle) -> FileStorage:
        self._tally["starts afterwards"] += 1
        try:
            storage = open_storage(image, self._workload.segment_bytes_max)
        except Exception as rejection:
            raise Found("no start after a failure", trace(rejection)) from rejection
        oracle.told(storage.recovered)
        return storage


def _expect_advice(rejection: StorageFailed | SnapshotFailed) -> None:
    text = str(rejection)
    expect("check the disk" in text, "no word what to do", text)
    expect("/data/member" in text, "imprecise rejection", text)
