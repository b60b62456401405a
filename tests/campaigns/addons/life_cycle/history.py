"""Records what one world does: its calls, the runs of their methods, its objects, and each commit of the store.

All times are *ticks* of one counter. The store notes a commit while it applies that commit, so a commit with a lower
tick than an answer has preceded that answer.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import re
import sys
import traceback
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Literal, NamedTuple, TypeAlias

import pytest

from raft_actors.addons.durable_actors.scheduling.waiting import Latch
from raft_actors.kv.server.machine import KVMachine

Verb: TypeAlias = Literal["add", "send", "leave", "pause", "raise", "raise at first", "raise at a repeat", "spoil"]
CHANGING: frozenset[Verb] = frozenset({"add", "send", "leave"})
_LABEL = re.compile(rb"<<([\w.]+)>>")


class Declined(Exception):
    """A method's own exception. Its arguments are those of a result: the run's number, and the ledger."""


@dataclass(eq=False)
class Errand:
    """What one call or message has to do, such as ["add", "pause", "send"]."""

    name: str
    entity: str
    verbs: Sequence[Verb]
    message: Errand | None = None
    """What "send" sends. A message to the same entity is a timer."""
    delay_s: float = 0
    timer: str | None = None
    gate: Latch = field(default_factory=Latch)
    """Ends a "pause"."""
    runs: list[MethodRun] = field(default_factory=list)


@dataclass(eq=False)
class MethodRun:
    number: int
    errand: Errand
    began: int
    built: BuiltObject
    """The object on which the method runs."""
    effects: list[LedgerEffect] = field(default_factory=list)
    ended: float = math.inf
    """When the method has returned its result, or has raised `Declined`."""


@dataclass(eq=False)
class LedgerEffect:
    """One entry that a run has appended to its object's ledger, committed or not."""

    name: str
    verb: Verb
    run: MethodRun
    before: tuple[str, ...]
    clock_s: float
    made: int


@dataclass(eq=False)
class Occurrence:
    """A call, or an operation such as "delete" or "deploy", from its beginning to its answer."""

    kind: str
    began: int
    entity: str | None = None
    errand: Errand | None = None
    unchanged_s: float | None = None
    ended: float = math.inf
    ended_s: float = math.inf
    result: Any = None
    error: BaseException | None = None
    items: list[int] = field(default_factory=list)
    is_cancelled: bool = False
    map: Occurrence | None = None
    """For a "row": the operation to which it belongs."""
    status: str | None = None
    """For a "row": how its map has marked it."""


@dataclass(eq=False)
class BuiltObject:
    entity: str
    client: object
    """Its host's client of the store."""
    built: int
    hooks: list[int] = field(default_factory=list)


class StoreWrite(NamedTuple):
    key: str
    is_put: bool
    label: str | None
    """The name of a message's errand, or the number of an effect."""


class WorldHistory:
    """Any thread may add to it."""

    def __init__(self) -> None:
        self.tick = itertools.count(1).__next__
        self.errands: dict[str, Errand] = {}
        self.effects: dict[str, LedgerEffect] = {}
        self.occurrences: list[Occurrence] = []
        self.objects: list[BuiltObject] = []
        self.commits: list[tuple[int, list[StoreWrite]]] = []
        self.log: list[tuple[int, str]] = []

    def follow_store(self, patch: pytest.MonkeyPatch) -> None:
        """Notes the writes of each command that a new store applies."""
        apply_batch = KVMachine.apply_batch

        def apply(machine: KVMachine, command: bytes) -> bytes:
            before = machine.watched().write_count
            [answer] = apply_batch(machine, [command])
            rows = [each.as_sent() for each in machine.watched().changes.after(before)]
            self.commits.append((self.tick(), [_write_of(key, value) for _, key, _, _, value in rows]))
            return answer

        patch.setattr(KVMachine, "apply_batch", lambda machine, batch: [apply(machine, each) for each in batch])

    def note_stacks(self, loops: Iterable[asyncio.AbstractEventLoop]) -> None:
        """Logs where each thread is, and each task of these event loops."""
        threads = [traceback.extract_stack(frame) for frame in sys._current_frames().values()]
        tasks = [traceback.StackSummary.extract(_frames_of(x)) for loop in loops for x in asyncio.all_tasks(loop)]
        for stack in (*threads, *tasks):
            self.log.append((self.tick(), "stack: " + " > ".join(f"{each.name}:{each.lineno}" for each in stack)))

    def lines(self) -> list[str]:
        """Describes everything that has happened, in its order."""
        events: list[tuple[float, str]] = [(tick, f"log: {line}") for tick, line in self.log]
        for each in self.occurrences:
            name = f"{each.kind} {each.entity or ''} {each.errand.name if each.errand else ''}"
            events.append((each.began, f"{name} {each.errand.verbs if each.errand else ''} begins"))
            events.append((each.ended, f"{name} ends: {each.error or each.result!r}"))
        events += [
            (run.began, f"{x.name} {x.verbs} runs in {x.entity}") for x in self.errands.values() for run in x.runs
        ]
        events += [(x.built, f"__init__ of {x.entity}, whose hook ends at {x.hooks}") for x in self.objects]
        for tick, writes in self.commits:
            keys = [
                self.effects[x.label].name if x.label in self.effects else f"{'-+'[x.is_put]}{x.key} {x.label or ''}"
                for x in writes
            ]
            events.append((tick, f"commit: {', '.join(keys)}"))
        return [f"{tick:5} {text}" for tick, text in sorted(events)]


def labelled(text: str) -> str:
    """Returns an argument of a message that `StoreWrite.label` finds without decoding the message."""
    return f"<<{text}>>"


def _frames_of(task: asyncio.Task[Any]) -> Iterator[tuple[FrameType, int]]:
    """`Task.get_stack` would give only the outermost coroutine."""
    awaited: Any = task.get_coro()
    while frame := getattr(awaited, "cr_frame", None):
        yield frame, frame.f_lineno
        awaited = awaited.cr_await


def _write_of(key: bytes, value: bytes | None) -> StoreWrite:
    found = _LABEL.search(value or b"")
    return StoreWrite(key.decode(), value is not None, found[1].decode() if found else None)
