"""Generates and runs the random workloads of the storage campaigns: writes, snapshots, compactions and restarts.

`draw` creates a workload from a random generator. `Player` performs it, and keeps the oracle up to date.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from typing import Final, TypeAlias

from raft_actors.core.effects import Append, HardState, Record, Reset, Truncate
from raft_actors.core.entries import Command, Entry, Genesis, Noop, Payload, SnapshotMeta
from raft_actors.core.types import DirectoryId, EntryId, LogIndex, Term
from raft_actors.errors import SnapshotFailed
from raft_actors.storage.log_state import LogRecord
from raft_actors.storage.wal import FileStorage
from tests.support.storage.faulty_files import PATH, FaultyFiles, everything, first, nothing, only_sizes, some
from tests.support.storage.logs import CONFIGURATION, GENESIS, GROUP, MEMBER
from tests.support.storage.oracle import Model, Oracle

SEGMENT_SIZES: Final = (1, 300, 700, 4096)
"""Bytes after which a segment is full; 1 makes a file of every group."""

CANDIDATES: Final = tuple(DirectoryId(bytes([65 + number]) * 16) for number in range(3))


class Move(Enum):
    """A step that writes no records."""

    MARK = "mark"
    RESTART = "restart"
    KILL = "kill"
    POWER_CUT = "power cut"


@dataclass(frozen=True, slots=True)
class Take:
    """Write a snapshot."""

    meta: SnapshotMeta
    state: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Compact:
    """Forget what a snapshot covers."""

    to: LogIndex


Group: TypeAlias = tuple[LogRecord, ...]
Step: TypeAlias = Group | Move | Take | Compact


@dataclass(frozen=True, slots=True)
class Workload:
    """Steps, and the size of a segment while they are taken."""

    segment_bytes_max: int
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        steps = "\n".join(f"  {number}: {step_text(step)}" for number, step in enumerate(self.steps))
        return f"segments of {self.segment_bytes_max} bytes\n{steps}"


def step_text(step: Step) -> str:
    """Describes a step, for failure messages."""
    match step:
        case Move():
            return step.value
        case Take(meta=meta):
            return f"snapshot of {meta.last.term}/{meta.last.index} in {len(step.state)} chunks"
        case Compact(to=to):
            return f"compact to {to}"
    return ", ".join(map(_record_text, step))


def draw(rng: random.Random, step_count: int, *, snapshots: bool = True) -> Workload:
    """A workload of so many steps; what each group holds may follow what the ones before left."""
    model = Model()
    steps: list[Step] = []
    taken: list[EntryId] = []
    """Snapshots that were not compacted away."""
    for _ in range(step_count):
        kind = rng.random()
        compactions = [each.index for each in taken if model.id_at(each.index) == each]
        step: Step
        if kind < 0.2 and model.genesis is None:
            step = (GENESIS,)
        elif kind < 0.14 and model.genesis is not None and snapshots:
            step = _draw_snapshot(rng, model)
            taken.append(step.meta.last)
            model = replace(model, snapshot=step.meta)
        elif kind < 0.24 and compactions:
            step = Compact(rng.choice(compactions))
            taken = [each for each in taken if each.index >= step.to]
        elif kind < 0.75:
            step = draw_group(rng, model)
        else:
            step = rng.choice((Move.MARK, Move.MARK, Move.RESTART, Move.KILL, Move.POWER_CUT))
        steps.append(step)
        if isinstance(step, tuple):
            model = model.after(step)
        elif isinstance(step, Move) and step is not Move.MARK:
            model = model.joined()
    segment_bytes_max = rng.choice(SEGMENT_SIZES)
    if snapshots and model.genesis is not None and model.last.index > model.committed and rng.random() < 0.5:
        # The log falls idle and is compacted to its end, which may begin a segment.
        steps += [_take_at(rng, model.last), Compact(model.last.index), rng.choice((Move.RESTART, Move.POWER_CUT))]
    return Workload(segment_bytes_max, tuple(steps))


def draw_group(rng: random.Random, model: Model) -> tuple[Record, ...]:
    """One legal group: a reset or a truncation perhaps, a term or vote perhaps, entries perhaps; never nothing."""
    records: list[Record] = []
    joined = model.joined()
    if joined is not model and rng.random() < 0.7:
        records.append(Reset(base=joined.base))
    elif model.last.index > model.committed and rng.random() < 0.2:
        records.append(Truncate(from_index=LogIndex(rng.randint(model.committed + 1, model.last.index))))
    if rng.random() < 0.35 or (model.term == 0 and not records):
        records.append(_hard_state(rng, model))
    if not records or rng.random() < 0.6:
        now = model.after(records)
        records.append(Append(entries=_entries(rng, now)))
        if rng.random() < 0.05:
            records.append(_hard_state(rng, now))
    return tuple(records)


def _draw_snapshot(rng: random.Random, model: Model) -> Take:
    """Draws a snapshot of an entry in the log, or, as a leader may send, one beyond or in conflict with the log."""
    first, last = model.committed + 1, model.last
    term = max(model.term, last.term, 1)
    kind = rng.random()
    if first > last.index or kind < 0.15:
        at = EntryId(
            Term(rng.randint(max(1, last.term), term)), LogIndex(max(first, last.index + rng.choice((1, 1, 7))))
        )
    else:
        index = rng.randint(first, last.index)
        held = model.id_at(index)
        assert held is not None, "between what is committed and the end lies the log"
        at = EntryId(Term(held.term + 1), held.index) if kind < 0.25 and held.term < term else held
    return _take_at(rng, at)


def _take_at(rng: random.Random, at: EntryId) -> Take:
    meta = SnapshotMeta(
        last=at,
        stamp_ms=rng.randrange(1 << 40),
        configuration_id=EntryId(Term(rng.randint(0, at.term)), LogIndex(rng.randint(0, at.index))),
        configuration=CONFIGURATION,
    )
    sizes = [rng.choice((1, 100, rng.randrange(1, 1500))) for _ in range(rng.choice((0, 1, 1, 2, 4)))]
    return Take(meta, state_of(meta, sizes))


def state_of(meta: SnapshotMeta, sizes: Sequence[int]) -> tuple[bytes, ...]:
    """Returns snapshot chunks whose bytes identify the snapshot and the chunk."""
    words = (b"%d/%d/%d " % (meta.last.term, meta.last.index, number) for number in range(len(sizes)))
    return tuple((word * (size // len(word) + 1))[:size] for word, size in zip(words, sizes, strict=True))


def _hard_state(rng: random.Random, model: Model) -> HardState:
    if model.vote is None and model.term and rng.random() < 0.4:
        return HardState(term=Term(model.term), voted_for=rng.choice(CANDIDATES))
    return HardState(term=Term(model.term + rng.choice((1, 1, 1, 2, 300))), voted_for=rng.choice((None, *CANDIDATES)))


def _entries(rng: random.Random, model: Model) -> tuple[Entry, ...]:
    lowest, index = model.last.term, model.last.index
    term = Term(rng.randint(max(1, lowest), max(1, lowest, model.term)))
    return tuple(
        Entry(id=EntryId(term, LogIndex(index + more)), payload=_payload(rng), stamp_ms=rng.randrange(1 << 40))
        for more in range(1, rng.choice((1, 1, 1, 2, 3, 8)) + 1)
    )


def _payload(rng: random.Random) -> Payload:
    kind = rng.random()
    if kind < 0.1:
        return Noop()
    if kind < 0.2:
        return CONFIGURATION
    size = rng.choice((0, 1, 20, 20, rng.randrange(400), rng.randrange(400), rng.randrange(2500)))
    return Command(data=rng.randbytes(size))


class Player:
    """Performs a workload on one directory, and records each acknowledgement in `oracle`."""

    def __init__(self, files: FaultyFiles, workload: Workload, *, rng: random.Random) -> None:
        self.files = files
        self.oracle = Oracle()
        self.at = 0
        """The step that is being taken."""
        self.storage: FileStorage | None = None
        self.states: dict[EntryId, bytes] = {}
        """The contents of all snapshots that were begun."""
        self.snapshots_failed = 0
        """How many snapshots failed, and were written again."""
        self.segments_begun = 0
        """How many segments were begun by compactions."""
        self._workload = workload
        self._rng = rng

    def play(self) -> None:
        """Open, then all steps. Raises what stops it."""
        self.start()
        for at, step in enumerate(self._workload.steps):
            self.at = at
            self.take(step)

    def take(self, step: Step) -> None:
        """One step."""
        assert self.storage is not None, "start first"
        match step:
            case Move.MARK:
                self.storage.mark_synced()
            case Move.RESTART:
                self.storage.close()
                self._end(self.files.kill)
                self.start()
            case Move.KILL:
                self._end(self.files.kill)
                self.start()
            case Move.POWER_CUT:
                keeps = (nothing, everything, only_sizes, first(self._rng.randrange(4)), some(self._rng))
                self._end(partial(self.files.power_cut, self._rng.choice(keeps)))
                self.start()
            case Take(meta=meta, state=state):
                self.states[meta.last] = b"".join(state)
                try:
                    take(self.storage, self.oracle, step)
                except SnapshotFailed:
                    self.snapshots_failed += 1
                    take(self.storage, self.oracle, step)
            case Compact(to=to):
                self.oracle.begin_compaction(to)
                segment = self.storage._end.segment
                self.storage.compact(to)
                self.segments_begun += self.storage._end.segment - segment
            case _:
                write(self.storage, self.oracle, step)

    def _end(self, how: Callable[[], None]) -> None:
        """End the process; a fault that was set for later stays set."""
        files = self.files
        faults = files.fail_at, files.fail_read_at, files.calls, files.read_calls
        how()
        files.fail_at, files.fail_read_at, files.calls, files.read_calls = faults

    def start(self) -> None:
        """A new process opens the directory."""
        self.storage = open_storage(self.files, self._workload.segment_bytes_max)
        self.oracle.told(self.storage.recovered)


def open_storage(files: FaultyFiles, segment_bytes_max: int) -> FileStorage:
    """Opens the real `FileStorage` on these files."""
    return FileStorage.open(PATH, group=GROUP, member_id=MEMBER, segment_bytes_max=segment_bytes_max, files=files)


def take(storage: FileStorage, oracle: Oracle, step: Take) -> None:
    """One snapshot, which is there when the commit returns."""
    oracle.begin_snapshot(step.meta)
    sink = storage.begin_snapshot(step.meta)
    for fragment in step.state:
        sink.write(fragment)
    sink.commit()
    oracle.acknowledge()


def write(storage: FileStorage, oracle: Oracle, group: Group) -> None:
    """One group, and its acknowledgement when the write returns."""
    oracle.begin(group)
    if isinstance(group[0], Genesis):
        storage.write_genesis(group[0])
    else:
        storage.write([record for record in group if not isinstance(record, Genesis)])
    oracle.acknowledge()


def _record_text(record: LogRecord) -> str:
    match record:
        case Append(entries=entries):
            size = sum(each.size_bytes for each in entries)
            return f"append {entries[0].id.index}..{entries[-1].id.index} of term {entries[0].id.term} ({size} bytes)"
        case HardState(term=term, voted_for=vote):
            return f"term {term} vote {'-' if vote is None else vote[:1].decode()}"
        case Truncate(from_index=index):
            return f"truncate from {index}"
        case Reset(base=base):
            return f"reset to {base.term}/{base.index}"
        case Genesis():
            return "genesis"
