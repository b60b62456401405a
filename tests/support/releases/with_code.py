"""Values and durable states that hold bytecode or iterators, as one release has stored them on one version of Python.

`make release-data` writes this release's file, `<release>-python<version>.code.json`. The module imports nothing else
of the tests, so that an earlier release can run it too: `OLD/.venv/bin/python -P tests/support/releases/with_code.py`.
The writer runs this file as its script. So its functions and classes are stored with their code, and a reader whose
script is another one gets stand-ins.
"""

from __future__ import annotations

import base64
import collections
import dataclasses
import enum
import functools
import itertools
import json
import logging
import queue
import sys
import typing
from collections import defaultdict
from pathlib import Path
from typing import Any

from raft_actors import kv

FOLDER = Path(__file__).parent
SUFFIX = ".code.json"
FACTOR = 3


@dataclasses.dataclass(order=True)
class Job:
    KIND: typing.ClassVar[str] = "job"
    name: str
    tries: int = dataclasses.field(default=0, compare=False)
    tags: list[str] = dataclasses.field(default_factory=list, repr=False, kw_only=True)

    def shout(self) -> str:
        return self.name.upper()


@dataclasses.dataclass(frozen=True, slots=True)
class Tag:
    text: str


@dataclasses.dataclass(frozen=True)
class Secret:
    text: str

    def __repr__(self) -> str:
        return "hidden"


class Point(typing.NamedTuple):
    x: int
    y: int = 0


class Named(typing.Protocol):
    def name(self) -> str: ...


@dataclasses.dataclass
class Square(Named):
    side: int

    @functools.cached_property
    def area(self) -> int:
        return self.side**2


class State(enum.Enum):
    DONE = 1


class Restored:
    def __init__(self) -> None:
        self.number = 1

    def __setstate__(self, state: dict[str, int]) -> None:
        vars(self).update(state)


def scaled(offset: int) -> Any:
    return lambda numbers: list(map(lambda number: FACTOR * number + offset, numbers))  # noqa: C417 - nested code


def generate() -> Any:
    yield 1


async def wait() -> int:
    return 1


def advanced(iterator: Any, steps: int) -> Any:
    list(itertools.islice(iterator, steps))
    return iterator


def values() -> dict[str, Any]:
    found = {
        "dataclass": Job("a", 2, tags=["x"]),
        "set of frozen dataclasses": {Tag("a"), Tag("b")},
        "own repr": Secret("a"),
        "named tuple": Point(1, 2),
        "plain named tuple": collections.namedtuple("Pair", "left right")(1, 2),
        "enum": State.DONE,
        "setstate": Restored(),
        "defaultdict": defaultdict(lambda: 0, a=1),
        "closure": scaled(1),
        "generator function": generate,
        "coroutine function": wait,
    }
    if sys.version_info < (3, 14) or kv.__version__ != "3.2.0":
        found["count"] = advanced(itertools.count(10, 2), 3)
        found |= {f"cycle after {steps}": advanced(itertools.cycle("abc"), steps) for steps in range(8)}
    if sys.version_info < (3, 14):  # noqa: UP036 - see above
        found["chain"] = advanced(itertools.chain("ab", "cd"), 1)
    return found


class Stats:
    def __init__(self) -> None:
        self.by_day: dict[str, int] = defaultdict(lambda: 100)


@kv.durable(key="words", across_jobs=True)
class Words:
    def __init__(self) -> None:
        ids: dict[str, int] = defaultdict(lambda: len(ids))
        self.ids = ids
        self.counts: dict[str, int] = defaultdict(lambda: 0)
        self.by_user: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(lambda: self.bonus))
        self.stats: dict[str, Stats] = defaultdict(Stats)
        self.bonus = 10
        self.held: list[Any] = []

    def add(self, word: str) -> tuple[int, ...]:
        self.counts[word] += 1
        self.by_user["ann"][word] += 1
        return self.ids[word], self.counts[word], self.by_user["ann"][word], self.stats["ann"].by_day[word]

    def hold(self, value: Any) -> None:
        self.held.append(value)


def stored(release_on_python: str) -> dict[str, dict[str, kv.types.Encoded]]:
    """Returns the "values" of a file by their names, and the keys of its "store"."""
    parts = json.loads((FOLDER / f"{release_on_python}{SUFFIX}").read_text())
    return {part: {k: kv.types.Encoded(base64.b64decode(v)) for k, v in each.items()} for part, each in parts.items()}


def write() -> None:
    logging.disable(logging.WARNING)  # the client warns of each class that it pickles
    with kv.testing.memory_store() as store:
        words = Words()
        words.add("a")
        words.hold(Job("a"))
        words.hold(values().get("count"))
        words.hold(queue.Queue())
        words.hold(Square(2))
        words.hold(Point(1, 2))
        keys = dict(kv.connect(allow_pickle=False)._unreserved().scan_iter(".durable/"))
        parts = {
            part: {name: base64.b64encode(store.encode(value).data).decode() for name, value in each.items()}
            for part, each in {"values": values(), "store": keys}.items()
        }
    name = f"{kv.__version__}-python{sys.version_info.major}.{sys.version_info.minor}{SUFFIX}"
    (FOLDER / name).write_text(json.dumps(parts, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    write()
