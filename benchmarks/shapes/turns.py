"""Runs a benchmark comparison: starts a process for each side (side.py), alternates their turns, and saves results."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, TypeAlias

import click
import psutil
import ray

from benchmarks.shapes.side import STORE, Turn
from benchmarks.shapes.table import SHAPES, Load, Shape
from raft_actors import __version__
from raft_actors.kv.cli.demo_setup import fresh_directory
from tests.support.measuring.figures import machine

REPOSITORY: Final = Path(__file__).resolve().parents[2]
SIDE: Final = (sys.executable, "-m", "benchmarks.shapes.side")
ANSWER_TIMEOUT_S: Final = 600.0
END_TIMEOUT_S: Final = 5.0
LINES_SHOWN: Final = 15
WARM_UP_S: Final = 0.5
RELAY_WARM_UP_S: Final = 6.0
"""Long enough for many far callers of release 4.0, as a base, to get their relay actor."""

Results: TypeAlias = dict[str, dict[str, list[Turn]]]
"""The turns of each shape, by contender."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """How much is measured."""

    turns: int = 7
    seconds: float = 1.0
    keys: int = 1_000_000
    """The number of keys in the store that is restarted."""
    cpus: int = 2
    """The CPUs of each side's Ray, which limit how many workers start at once."""


@dataclass(frozen=True, slots=True)
class Run:
    """What one command has measured, and a sentence about when, on what, and with which versions."""

    results: Results
    conditions: str

    def as_json(self) -> str:
        """With five digits to a number, and a line for each turn."""
        rounded = json.loads(json.dumps(asdict(self)), parse_float=lambda text: float(f"{float(text):.5g}"))
        return json.dumps(rounded).replace(' {"', '\n{"')

    def write(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(self.as_json() + "\n")

    @classmethod
    def read(cls, path: Path) -> Run | None:
        """None if there is no such file."""
        return cls(**json.loads(path.read_text())) if path.exists() else None


def conditions(size: Size) -> str:
    """Describes the conditions of a run."""
    directory = fresh_directory("fsync")
    try:
        facts = [*machine(directory, ray.__version__).values(), f"raft-actors {__version__}"]
    finally:
        directory.rmdir()
    date = time.strftime("%Y-%m-%d", time.gmtime())
    extent = "Measured once" if size.turns == 1 else f"Medians of {size.turns} turns"
    return f"{extent} on {date}: {', '.join(facts)}"


class SideProcess:
    """The process of a `Side`. Its methods raise `ClickException` if that process has failed."""

    def __init__(self, name: str, connection: Connection, log: Path) -> None:
        self.name: Final = name
        self._connection = connection
        self._log = log

    def call(self, method: str, *arguments: object) -> Any:
        """The result of this method of the `Side`."""
        self.send(method, *arguments)
        return self.receive()

    def send(self, method: str, *arguments: object) -> None:
        """Begin a call."""
        with suppress(OSError):  # `receive` says why
            self._connection.send((method, arguments))

    def receive(self) -> Any:
        """The result of the call."""
        with suppress(EOFError, OSError):
            if self._connection.poll(ANSWER_TIMEOUT_S):
                return self._connection.recv()
        last = "\n".join(self._log.read_text().splitlines()[-LINES_SHOWN:])
        raise click.ClickException(f"the side '{self.name}' does not answer. Its last lines:\n{last}")


@dataclass(frozen=True, slots=True)
class Contender:
    """A candidate of one side, whose turns last `share` of the usual time."""

    side: SideProcess
    candidate: str
    share: float = 1.0

    def turn(self, seconds: float) -> Turn:
        """Measure the prepared shape once."""
        turn: Turn = self.side.call("turn", self.candidate, seconds * self.share)
        return turn


@contextmanager
def running_side(name: str, tree: Path, cpus: int, command: Sequence[str] = SIDE) -> Iterator[SideProcess]:
    """A side with the package of `tree` and the benchmarks of this repository. None of its processes remains."""
    folder = fresh_directory("side")
    shutil.copytree(tree / "raft_actors", folder / "raft_actors")  # so that an edit during the run changes nothing
    for package in ("benchmarks", "tests"):
        (folder / package).symlink_to(REPOSITORY / package)
    (folder / "sitecustomize.py").symlink_to(Path(__file__).resolve().with_name("far.py"))
    path = filter(None, (str(folder), os.environ.get("PYTHONPATH")))
    ours, theirs = Pipe()
    with theirs, (folder / "log").open("w") as log:
        process = psutil.Popen(
            [*command, str(theirs.fileno()), str(cpus)],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(path), "PYTHONDONTWRITEBYTECODE": ""},
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[theirs.fileno()],
        )
    try:
        yield SideProcess(name, ours, folder / "log")
    finally:
        _end(process, ours)
        shutil.rmtree(folder)


def _end(process: psutil.Popen, connection: Connection) -> None:
    started = [process]
    with suppress(psutil.NoSuchProcess, psutil.TimeoutExpired):
        started += process.children(recursive=True)
        connection.close()
        process.wait(END_TIMEOUT_S)
    for each in started:
        with suppress(psutil.NoSuchProcess):
            each.kill()
    psutil.wait_procs(started, END_TIMEOUT_S)


def call_each(sides: Collection[SideProcess], method: str, *arguments: object) -> list[Any]:
    """Calls the method on all sides at the same time, and returns their results."""
    for side in sides:
        side.send(method, *arguments)
    return [side.receive() for side in sides]


def measure(
    name: str,
    contenders: Mapping[str, Contender],
    size: Size,
    say: Callable[[str], object],
    shapes: Mapping[str, Shape] = SHAPES,
) -> dict[str, list[Turn]]:
    """The turns of one shape, by contender. A first turn of each warms it up, and does not count."""
    shape = shapes[name]
    sides = list(dict.fromkeys(contender.side for contender in contenders.values()))
    for side in sides:
        side.send("prepare", shape, size.keys)
    for side in sides:
        if (remark := side.receive()) is not None:
            say(f"{name}, {side.name}: {remark}")
    if (isinstance(shape.work, Load) and not shape.work.is_start) or shape.work in ("first contact", "listing"):
        is_relayed = shape.store == "far" and isinstance(shape.work, Load) and shape.work.processes > 1
        for contender in sorted(contenders.values(), key=lambda each: each.candidate == STORE):  # stores last
            contender.turn(RELAY_WARM_UP_S if is_relayed and contender.candidate == STORE else WARM_UP_S)
    # A second restart would find the snapshot that the first has made.
    return alternate(contenders, 1 if shape.work == "restart" else size.turns, size.seconds)


def alternate(contenders: Mapping[str, Contender], turns: int, seconds: float) -> dict[str, list[Turn]]:
    """Gives each contender so many turns at the prepared shape, and returns the turns by contender."""
    measured: dict[str, list[Turn]] = {label: [] for label in contenders}
    for number in range(turns):
        for label in in_turn(list(contenders), number):
            measured[label].append(contenders[label].turn(seconds))
    return measured


@contextmanager
def until_a_failure(say: Callable[[str], object]) -> Iterator[None]:
    """A side's failure, or Ctrl-C, ends only the block: what has been measured in minutes is still shown."""
    try:
        yield
    except click.ClickException as failure:
        say(failure.message)
    except KeyboardInterrupt:
        say("interrupted")


def in_turn(labels: Sequence[str], number: int) -> Sequence[str]:
    """Every other turn goes backwards, so that a machine that gets slower or faster favours none."""
    return labels[::-1] if number % 2 else labels
