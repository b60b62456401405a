"""The workloads of durable actors, each with its targets.

A shape must keep 0.9 of the speed of the base commit, if one is given. A `Goal` compares a shape with another contender
of the working tree, such as the plain actor.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Final, Literal, TypeAlias

from benchmarks.addons.durable import subjects

NOT_SAVED: Final = "plain actor"
WRITE_BEHIND_S: Final = 0.05
ONE_MEMBER_STORE: Final = "single"
SETTINGS: Final[dict[str, dict[str, object]]] = {
    "default": {},
    "`max_concurrency=64`": {"max_concurrency": 64},
    "linearizable": {"consistency": "linearizable"},
    "write-behind": {"write_behind_s": WRITE_BEHIND_S},
    "`members=1`": {"store": ONE_MEMBER_STORE},
    "as an entity": {},
}
"""By their label in a table. `max_concurrency` is an option of Ray, and the others are arguments of `kv.durable`."""
DEFAULT, OVERLAPPING, LINEARIZABLE, WRITE_BEHIND, ONE_MEMBER, ENTITY = SETTINGS
SENT_AT_ONCE: Final = 200

Work: TypeAlias = int | Literal["at once", "restart", "first commit", "bytes"]
"""A number stands for so many threads, each of which waits for one call before it sends the next."""


@dataclass(frozen=True, slots=True)
class Goal:
    """How many times as fast as `against` a shape must be, and should be."""

    against: str
    must: float
    aim: float | None = None


@dataclass(frozen=True, slots=True)
class DurableShape:
    """One row of the benchmark."""

    title: str
    subject: type[subjects.Counter]
    work: Work = 1
    settings: str = DEFAULT
    _: KW_ONLY
    method: Literal["call", "get"] = "call"
    goal: Goal | None = None
    bytes_max: int = 0
    """With the work "bytes": the most that a call may write on average."""
    has_checkpoints: bool = False
    """Whether hand-written checkpoints are measured too."""

    @property
    def counts_calls(self) -> bool:
        """Whether a turn counts calls, instead of timing one event or counting bytes."""
        return isinstance(self.work, int) or self.work == "at once"


def _write_behind(title: str, subject: type[subjects.Counter], work: Work = 1) -> DurableShape:
    must, aim = (0.5, 0.85) if subject is subjects.Counter else (0.25, 0.6)
    return DurableShape(title, subject, work, WRITE_BEHIND, goal=Goal(NOT_SAVED, must, aim), has_checkpoints=True)


def _large(title: str, subject: type[subjects.Counter]) -> DurableShape:
    return DurableShape(title, subject, has_checkpoints=True)


def _restart(state: str, subject: type[subjects.Counter]) -> DurableShape:
    """The first write waits for the end of the killed process's lease."""
    return DurableShape(f"restart with {state}", subject, "restart")


def _bytes(shape: DurableShape, bytes_max: int) -> DurableShape:
    return DurableShape(shape.title, shape.subject, "bytes", bytes_max=bytes_max)


_COUNTER, _AT_ONCE = subjects.Counter, f"{SENT_AT_ONCE} calls sent at once"

DURABLE_SHAPES: Final = {
    # Neighbours with the same class and settings share their actors.
    "count": DurableShape("counter", _COUNTER, has_checkpoints=True),
    "count-200": DurableShape(f"counter, {_AT_ONCE}", _COUNTER, "at once"),
    "count-16": DurableShape("counter, 16 callers", _COUNTER, 16),
    "get": DurableShape("read a counter", _COUNTER, method="get"),
    "get-200": DurableShape(f"read a counter, {_AT_ONCE}", _COUNTER, "at once", method="get"),
    "count-restart": _restart("a counter", _COUNTER),
    "one-member": DurableShape("counter", _COUNTER, 1, ONE_MEMBER),
    "overlapping-200": DurableShape(f"counter, {_AT_ONCE}", _COUNTER, "at once", OVERLAPPING),
    "overlapping-16": DurableShape("counter, 16 callers", _COUNTER, 16, OVERLAPPING),
    "linearizable": DurableShape("read a counter", _COUNTER, 1, LINEARIZABLE, method="get"),
    "behind": _write_behind("counter", _COUNTER),
    "behind-200": _write_behind(f"counter, {_AT_ONCE}", _COUNTER, "at once"),
    "behind-8": _write_behind("counter, 8 callers", _COUNTER, 8),
    "behind-dict": _write_behind("dict of 100,000: change one value", subjects.DictValue),
    "behind-array": _write_behind("array of 10 MB: change one cell", subjects.ArrayCell),
    "entity": DurableShape("counter", subjects.EntityCounter, 1, ENTITY),
    "async-64": DurableShape("async counter, 64 callers", subjects.AsyncCounter, 64),
    "tasks-200": DurableShape(
        f"counter beside 5,000 lists, {_AT_ONCE}", subjects.CounterWithTasks, "at once", OVERLAPPING
    ),
    "report": DurableShape("return 2,000 dataclasses", subjects.TaskReport),
    "dict": _large("dict of 100,000: oldest out, one in", subjects.DictEviction),
    "dict-restart": _restart("a dict of 100,000", subjects.DictEviction),
    "list": _large("list of 100,000: `pop(0)` and `append`", subjects.ListPop),
    "set": _large("set of 100,000: `add`", subjects.SetAdd),
    "replay": _large("full deque of 1,000 arrays of 10 kB: `append`", subjects.ReplayBuffer),
    "replay-restart": _restart("1,000 arrays of 10 kB", subjects.ReplayBuffer),
    "frame": DurableShape("frame of 100,000 rows: change one cell", subjects.FrameCell),
    "array-path": DurableShape("array of 10 MB beside a `Path`: change one cell", subjects.ArrayBesidePath),
    "small-arrays": DurableShape("list of 100,000 arrays of 32 bytes: change one cell", subjects.SmallArrays),
    "table": DurableShape("`kv.Table` of 100,000: change one entry", subjects.TableEntry),
    "table-restart": _restart("a `kv.Table` of 100,000", subjects.TableEntry),
    "table-first": DurableShape("first commit of a `kv.Table` of 100,000", subjects.TableEntry, "first commit"),
    "array": _large("array of 100 MB: change one cell", subjects.LargeArrayCell),
    "array-restart": _restart("an array of 100 MB", subjects.LargeArrayCell),
}
# These come last, because they take minutes, and need no quiet machine.
DURABLE_SHAPES.update(
    (f"{name}-bytes", _bytes(DURABLE_SHAPES[name], bytes_max))
    for name, bytes_max in (("dict", 4_000), ("list", 4_000), ("set", 4_000), ("replay", 200_000))
)
