"""Crashes the storage at every modifying system call of a random workload, and checks each possible recovery.

An *image* is the state of all files after a crash. A write in progress may be partial. Of the unsynced changes, a power
cut keeps none, all, a prefix, only names and sizes, or a random subset of sectors, which may also be zero or garbage. A
kill keeps the page cache, and the power may fail after the next recovery, whose result must then survive. Recoveries
are crashed too. Duplicate images are skipped. tests/support/storage/oracle.py decides what a recovery may find.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Final

from raft_actors.errors import RaftActorsError
from tests.support.campaigns import Finding, UnitResult
from tests.support.storage.faulty_files import (
    SECTOR_BYTES,
    Change,
    FaultyFiles,
    Keep,
    everything,
    first,
    nothing,
    only_sizes,
    some,
)
from tests.support.storage.found import Found, expect, trace
from tests.support.storage.logs import read_snapshot
from tests.support.storage.memory import measured
from tests.support.storage.oracle import Oracle
from tests.support.storage.workload import Player, draw, draw_group, open_storage, step_text, write

IMAGES_PER_UNIT: Final = 2_000
"""A unit takes one workload after the other until it has opened so many."""

SEEDS_PER_UNIT: Final = 1_000
"""Distance of the first seeds of two units; a unit needs far fewer."""

STEP_COUNT: Final = 14
SUBSETS_PER_POINT: Final = 10
"""Random subsets of what was not synced, drawn at each call."""
PARTS_PER_WRITE: Final = 2
"""Places inside a write, beside none and all of it, at which the process is stopped."""
DEPTH_MAX: Final = 3
"""A crash, a crash in the recovery from it, and one in the recovery from that."""
INSIDE_RECOVERY_PROBABILITY: Final = 0.04
"""Share of the images whose recovery is stopped at each of its calls."""
MEASURED_EVERY: Final = 50
"""The memory of one recovery in so many is measured: it is slow, and all files are small (damage.py measures all)."""
WORK_PROBABILITY: Final = 0.2
"""Share of the images with which work continues; with the others a power cut follows at once."""


def run_unit(unit: int, *, images: int = IMAGES_PER_UNIT) -> UnitResult:
    """Workloads of seeds from `unit * SEEDS_PER_UNIT` on, until `images` were opened or something was found."""
    tally: Counter[str] = Counter()
    for seed in range(unit * SEEDS_PER_UNIT, (unit + 1) * SEEDS_PER_UNIT):
        crashes = Crashes(seed, tally)
        tally["workloads"] += 1
        try:
            crashes.run()
        except Found as found:
            replay = f"python -m tests.campaigns.storage crashes --first {unit} --count 1"
            finding = Finding(rule=found.rule, text=f"{found.text}\n{crashes.history()}", replay=replay)
            return UnitResult(done=tally["images"], counters=tally, findings=(finding,))
        if tally["images"] >= images:
            break
    return UnitResult(done=tally["images"], counters=tally)


class Crashes:
    """All crashes of one workload."""

    def __init__(self, seed: int, tally: Counter[str]) -> None:
        self._seed = seed
        self._rng = random.Random(seed)
        self._tally = tally
        self._workload = draw(self._rng, STEP_COUNT)
        self._files = FaultyFiles(seed=seed)
        self._player = Player(self._files, self._workload, rng=self._rng)
        self._seen: set[tuple[object, ...]] = set()
        self._where: list[str] = []
        """The crashes that led to the current image, for the failure message."""

    def run(self) -> None:
        """Perform the workload, and stop it at every call. Raises `Found`."""
        self._files.watch = self._stop_here
        try:
            self._player.play()
        except (RaftActorsError, AssertionError, OSError) as failure:
            raise Found("the workload itself failed", trace(failure)) from failure
        self._stop_here("the end")
        self._tally["segments begun by a compaction"] += self._player.segments_begun

    def history(self) -> str:
        """What led to the present image."""
        at = self._player.at
        lines = [f"seed {self._seed}, during step {at} ({step_text(self._workload.steps[at])}):", *self._where]
        return "\n".join(lines) + f"\n{self._workload}"

    # -- one call

    def _stop_here(self, what: str) -> None:
        self._tally["calls"] += 1
        self._images_at(what, self._files, self._player.oracle, depth=1)

    def _images_at(self, what: str, files: FaultyFiles, oracle: Oracle, *, depth: int) -> None:
        """Checks every image that a crash before or during this call can leave."""
        length_before = len(self._where)
        for part, stopped in self._parts(files):
            self._where.append(f"- stopped at call {len(files.calls)}, {what}{part}")
            for name, keep in self._keeps(stopped.changes, depth):
                image = stopped.copy()
                image.power_cut(keep)
                self._where.append(f"- then the power failed and left {name}")
                self._judge_new(image, oracle, depth)
                self._where.pop()
            if depth == 1 or self._rng.random() < 0.3:
                self._where.append("- then the process was killed")
                stopped.kill()
                self._judge(stopped, oracle.copy(), depth, in_cache=True)
                self._where.pop()
            del self._where[length_before:]

    def _parts(self, files: FaultyFiles) -> Iterator[tuple[str, FaultyFiles]]:
        """The files as they are; and, at a write, with parts of it in the page cache."""
        yield "", files.copy()
        if files.writing is not None:
            size = len(files.writing.data)
            for count in sorted({size, *(self._rng.randrange(1, size + 1) for _ in range(PARTS_PER_WRITE))}):
                stopped = files.copy()
                stopped.write_part(count)
                yield f" of {size} bytes after {count}", stopped

    def _keeps(self, changes: list[Change], depth: int) -> Iterator[tuple[str, Keep]]:
        rng = self._rng
        if depth > 1:  # each call of each recovery: a choice must do
            yield from (("nothing", nothing), ("a part", some(rng)))
            return
        yield from (("nothing", nothing), ("everything", everything), ("sizes alone", only_sizes))
        for count in range(1, len(changes)):
            yield f"the first {count} changes", first(count)
        if changes:
            for number in range(SUBSETS_PER_POINT):
                yield f"part {number}", some(rng)
            yield "garbage in what was not synced", garbage(rng, changes)

    # -- one image

    def _judge_new(self, image: FaultyFiles, oracle: Oracle, depth: int) -> None:
        key = (image.on_platter(), self._player.at, oracle.in_flight is None, oracle.start_count_told, depth)
        if key in self._seen:
            return
        self._seen.add(key)
        self._judge(image, oracle.copy(), depth, in_cache=False)

    def _judge(self, image: FaultyFiles, oracle: Oracle, depth: int, *, in_cache: bool) -> None:
        self._tally["images"] += 1
        self._tally[f"images at depth {depth}"] += 1
        if depth < DEPTH_MAX and self._rng.random() < INSIDE_RECOVERY_PROBABILITY:
            self._where.append("- inside the recovery from that:")
            deeper = image.copy()
            promised = oracle.copy()
            deeper.watch = lambda what: self._images_at(what, deeper, promised, depth=depth + 1)
            self._open(deeper, oracle.copy())
            self._where.pop()
        acknowledged = oracle.acknowledged
        torn_bytes = self._open(image, oracle)
        self._tally["torn tails"] += torn_bytes > 0
        self._tally["unacknowledged groups found"] += oracle.acknowledged is not acknowledged
        self._tally["kills before a power cut"] += in_cache
        if self._rng.random() < WORK_PROBABILITY:
            self._work(image, oracle)
        else:
            self._again(image, oracle)

    def _again(self, image: FaultyFiles, oracle: Oracle) -> None:
        """Cuts the power after a recovery. The next recovery must find the same, and no torn bytes."""
        keep = self._rng.choice((nothing, nothing, everything, some(self._rng)))
        self._where.append("- that was recovered, and the power failed again")
        image.power_cut(keep)
        torn_bytes = self._open(image, oracle)
        expect(torn_bytes == 0, "torn twice", f"{torn_bytes} torn bytes were left by a recovery that had ended")
        self._where.pop()

    def _work(self, image: FaultyFiles, oracle: Oracle) -> None:
        """A directory that was recovered takes another group, and has it after the next power cut."""
        self._where.append("- that was recovered, a group written, and the power failed")
        image.kill()
        storage = open_storage(image, self._workload.segment_bytes_max)
        oracle.told(storage.recovered)
        write(storage, oracle, draw_group(self._rng, oracle.acknowledged))
        image.power_cut(self._rng.choice((nothing, some(self._rng))))
        self._open(image, oracle)
        self._where.pop()

    def _open(self, image: FaultyFiles, oracle: Oracle) -> int:
        """Opens the image, checks the result, and returns the number of torn bytes. Raises `Found`."""
        self._tally["recoveries"] += 1
        try:
            start = partial(open_storage, image, self._workload.segment_bytes_max)
            storage = measured(start, self._tally["recoveries"] % MEASURED_EVERY == 0)
            found = storage.recovered
            state = None if found.snapshot is None else b"".join(read_snapshot(storage, found.snapshot.last.index))
        except (RaftActorsError, AssertionError, OSError) as rejection:
            raise Found("a crash became a rejection", trace(rejection)) from rejection
        expect(not found.damaged_snapshots, "a crash damaged a snapshot", "; ".join(found.damaged_snapshots))
        oracle.told(found)
        if found.snapshot is not None:
            expect(state == self._player.states[found.snapshot.last], "another state", f"of {found.snapshot.last}")
            self._tally["snapshots found"] += 1
        self._tally["logs that begin at a snapshot"] += found.base.index > 0
        return found.torn_bytes


def garbage(rng: random.Random, changes: list[Change]) -> Keep:
    """Names and sizes, and of each sector the old bytes, the new ones, or any: noise, or what other sectors hold."""
    pool = b"".join(change.data for change in changes).ljust(SECTOR_BYTES, b"\xd7")

    def keep(change: Change) -> Change | None:
        if change.inode is None:
            return change
        data = bytearray(change.data)
        for at in range(-(change.offset % SECTOR_BYTES), len(data), SECTOR_BYTES):
            begin, end = max(at, 0), min(at + SECTOR_BYTES, len(data))
            start = rng.randrange(len(pool) - (SECTOR_BYTES - 1))
            instead = rng.choice((data[begin:end], rng.randbytes(end - begin), pool[start : start + end - begin]))
            data[begin:end] = instead
        return Change(inode=change.inode, offset=change.offset, data=bytes(data))

    return keep
