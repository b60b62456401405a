"""The child process of the power-cut campaign: opens the storage, writes, and reports each step to its parent."""

from __future__ import annotations

import errno
import os
import random
import signal
import time
import traceback
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, Pipe
from typing import Final, NoReturn, Self, TypeAlias

from raft_actors.core.effects import Record
from raft_actors.core.entries import Genesis
from raft_actors.errors import DirectoryNotWritable, StorageError, StorageFailed
from raft_actors.storage.interface import Recovered, Storage
from raft_actors.storage.log_state import LogState
from tests.campaigns.power_cuts.planted import OPENERS
from tests.campaigns.power_cuts.workload import Pause, Step, Write, next_step

CHILD_S_MAX: Final = 30
"""A child that runs longer terminates itself."""


@dataclass(frozen=True, slots=True)
class Ready:
    """The child is about to open the storage."""


@dataclass(frozen=True, slots=True)
class Opened:
    """This is what `open` returned."""

    found: Recovered
    at_ns: int = field(default_factory=time.monotonic_ns)
    """When it returned, on the clock that all processes of a machine share."""


@dataclass(frozen=True, slots=True)
class Done:
    """A write or a mark returned."""

    at_ns: int = field(default_factory=time.monotonic_ns)


@dataclass(frozen=True, slots=True)
class Closed:
    """`close` returned."""

    at_ns: int = field(default_factory=time.monotonic_ns)


@dataclass(frozen=True, slots=True)
class Failed:
    """The disk rejected; fine after a cut, and only then."""

    text: str


@dataclass(frozen=True, slots=True)
class Rejected:
    """The storage says that the directory is not as it should be. Never fine."""

    text: str


@dataclass(frozen=True, slots=True)
class Raised:
    """Something else was raised. Never fine."""

    text: str


Message: TypeAlias = Ready | Opened | Done | Closed | Failed | Rejected | Raised


@dataclass(frozen=True, slots=True, kw_only=True)
class Orders:
    """What a child is to do."""

    path: str
    opener: str
    segment_bytes_max: int
    seed: str
    steps: int
    close: bool
    """Whether it closes in order after its last step; else it just ends."""


class Child:
    """A child process, as a context: at its end it is dead, and all that it held open is closed."""

    def __init__(self, orders: Orders) -> None:
        """Starts with the context."""
        self._orders = orders
        self._pid = 0
        self._ours: Connection | None = None

    def __enter__(self) -> Self:
        self._ours, theirs = Pipe()
        self._pid = os.fork()
        if self._pid == 0:
            _live(self._orders, theirs)
        theirs.close()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._ours is not None, "the context was entered"
        self.kill()
        os.waitpid(self._pid, 0)
        self._ours.close()

    def kill(self) -> None:
        """Sends SIGKILL. Earlier messages can still be received."""
        with suppress(ProcessLookupError):
            os.kill(self._pid, signal.SIGKILL)

    def receive(self) -> Message | None:
        """Returns the child's next message, or None once it has ended."""
        assert self._ours is not None, "the context was entered"
        try:
            message: Message = self._ours.recv()
        except EOFError, OSError:
            return None
        return message


def _live(orders: Orders, connection: Connection) -> NoReturn:
    """The child's main function. It exits without running the parent's cleanups."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.alarm(CHILD_S_MAX)
    try:
        _work(orders, connection)
    except StorageFailed as rejection:
        connection.send(Failed(str(rejection)))
    except DirectoryNotWritable as rejection:  # a file system that lost its journal turns read-only
        read_only = isinstance(rejection.__cause__, OSError) and rejection.__cause__.errno == errno.EROFS
        connection.send(Failed(str(rejection)) if read_only else Rejected(str(rejection)))
    except StorageError as rejection:
        connection.send(Rejected(f"{type(rejection).__name__}: {rejection}"))
    except BaseException:
        connection.send(Raised(traceback.format_exc()))
    finally:
        os._exit(0)


def _work(orders: Orders, connection: Connection) -> None:
    rng = random.Random(orders.seed)
    connection.send(Ready())
    storage, image = _open(orders, connection)
    for _ in range(orders.steps):
        step = next_step(rng, image)
        if step is Pause.REOPEN:
            storage.close()
            connection.send(Closed())
            storage, image = _open(orders, connection)
        else:
            _take(storage, image, step)
            connection.send(Done())
    if orders.close:
        storage.close()
        connection.send(Closed())


def _open(orders: Orders, connection: Connection) -> tuple[Storage, LogState]:
    storage = OPENERS[orders.opener](orders.path, orders.segment_bytes_max)
    found = storage.recovered
    connection.send(Opened(found))
    return storage, LogState(found.genesis, found.hard_state, found.base, list(found.entries))


def _take(storage: Storage, image: LogState, step: Step) -> None:
    if not isinstance(step, Write):
        storage.mark_synced()
        return
    records: list[Record] = []
    for record in step.records:
        if isinstance(record, Genesis):
            storage.write_genesis(record)
        else:
            records.append(record)
    if records:
        storage.write(records)
    for record in step.records:
        image.apply(record)
