"""The workloads of durable actors, each with its targets."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Final, Literal, TypeAlias

from tests.benchmarks.durable import subjects
from tests.benchmarks.shapes.table import NO_WORSE

WRITE_BEHIND_S: Final = 0.05
ONE_MEMBER_STORE: Final = "single"
SETTINGS: Final[dict[str, dict[str, object]]] = {
    "default": {},
    "`max_concurrency=64`": {"max_concurrency": 64},
    "lease": {"consistency": "lease"},
    "lease, `max_concurrency=64`": {"consistency": "lease", "max_concurrency": 64},
    "write-behind": {"write_behind_s": WRITE_BEHIND_S},
    "`members=1`": {"store": ONE_MEMBER_STORE},
}
"""By their label in a table. `max_concurrency` is an option of Ray, and the others are arguments of `kv.durable`."""
DEFAULT, OVERLAPPING, LEASE, LEASE_OVERLAPPING, WRITE_BEHIND, ONE_MEMBER = SETTINGS
SENT_AT_ONCE: Final = 200

Work: TypeAlias = int | Literal["at once", "restart", "first commit"]
"""A number stands for so many threads, each of which waits for one call before it sends the next."""


@dataclass(frozen=True, slots=True)
class DurableShape:
    """One row of the benchmark."""

    title: str
    subject: type[subjects.Counter]
    work: Work = 1
    settings: str = DEFAULT
    _: KW_ONLY
    method: Literal["call", "get"] = "call"
    must: float = NO_WORSE
    """The least speed: with write-behind as a share of the plain actor's, otherwise as a multiple of the base's."""
    aim: float | None = None
    bytes_max: int | None = None
    """The most that a call may write on average. None: the bytes are not counted."""
    has_checkpoints: bool = False
    """Whether hand-written checkpoints are measured too."""

    @property
    def is_event(self) -> bool:
        """Whether a turn times one event, instead of counting calls."""
        return self.work in ("restart", "first commit")


def _write_behind(title: str, subject: type[subjects.Counter], work: Work = 1) -> DurableShape:
    must, aim = (0.5, 0.85) if subject is subjects.Counter else (0.25, 0.6)
    return DurableShape(title, subject, work, WRITE_BEHIND, must=must, aim=aim, has_checkpoints=True)


def _large(
    title: str, subject: type[subjects.Counter], must: float, aim: float, bytes_max: int | None = None
) -> DurableShape:
    return DurableShape(title, subject, must=must, aim=aim, bytes_max=bytes_max, has_checkpoints=True)


_COUNTER, _AT_ONCE = subjects.Counter, f"{SENT_AT_ONCE} calls sent at once"

DURABLE_SHAPES: Final = {
    # Neighbours with the same class and settings share their actors.
    "count": DurableShape("counter", _COUNTER, has_checkpoints=True),
    "count-200": DurableShape(f"counter, {_AT_ONCE}", _COUNTER, "at once"),
    "count-16": DurableShape("counter, 16 callers", _COUNTER, 16),
    "get": DurableShape("read a counter", _COUNTER, method="get"),
    "get-200": DurableShape(f"read a counter, {_AT_ONCE}", _COUNTER, "at once", method="get"),
    "count-restart": DurableShape("restart with a counter", _COUNTER, "restart"),
    "one-member": DurableShape("counter", _COUNTER, 1, ONE_MEMBER),
    "overlapping-200": DurableShape(f"counter, {_AT_ONCE}", _COUNTER, "at once", OVERLAPPING),
    "overlapping-16": DurableShape("counter, 16 callers", _COUNTER, 16, OVERLAPPING),
    "lease": DurableShape("read a counter", _COUNTER, 1, LEASE, method="get"),
    "lease-200": DurableShape(f"read a counter, {_AT_ONCE}", _COUNTER, "at once", LEASE, method="get"),
    "lease-overlapping": DurableShape(
        f"read a counter, {_AT_ONCE}", _COUNTER, "at once", LEASE_OVERLAPPING, method="get"
    ),
    "behind": _write_behind("counter", _COUNTER),
    "behind-200": _write_behind(f"counter, {_AT_ONCE}", _COUNTER, "at once"),
    "behind-8": _write_behind("counter, 8 callers", _COUNTER, 8),
    "behind-dict": _write_behind("dict of 100,000: change one value", subjects.DictValue),
    "behind-array": _write_behind("array of 10 MB: change one cell", subjects.ArrayCell),
    "async-64": DurableShape("async counter, 64 callers", subjects.AsyncCounter, 64),
    "tasks-200": DurableShape(
        f"counter beside 5,000 lists, {_AT_ONCE}", subjects.CounterWithTasks, "at once", OVERLAPPING
    ),
    "report": DurableShape("return 2,000 dataclasses", subjects.TaskReport),
    "dict": _large("dict of 100,000: oldest out, one in", subjects.DictEviction, 2, 10, 4_000),
    "dict-restart": DurableShape("restart with a dict of 100,000", subjects.DictEviction, "restart"),
    "list": _large("list of 100,000: `pop(0)` and `append`", subjects.ListPop, 2, 10, 4_000),
    "set": _large("set of 100,000: `add`", subjects.SetAdd, 1, 10, 4_000),
    "replay": _large("full deque of 1,000 arrays of 10 kB: `append`", subjects.ReplayBuffer, 4, 25, 200_000),
    "replay-restart": DurableShape("restart with 1,000 arrays of 10 kB", subjects.ReplayBuffer, "restart"),
    "frame": DurableShape("frame of 100,000 rows: change one cell", subjects.FrameCell),
    "array-path": DurableShape("array of 10 MB beside a `Path`: change one cell", subjects.ArrayBesidePath),
    "small-arrays": DurableShape("list of 100,000 arrays of 32 bytes: change one cell", subjects.SmallArrays),
    "table": DurableShape("`kv.Table` of 100,000: change one entry", subjects.TableEntry),
    "table-restart": DurableShape("restart with a `kv.Table` of 100,000", subjects.TableEntry, "restart"),
    "table-first": DurableShape("first commit of a `kv.Table` of 100,000", subjects.TableEntry, "first commit", aim=4),
    "array": _large("array of 100 MB: change one cell", subjects.LargeArrayCell, 4, 10),
    "array-restart": DurableShape("restart with an array of 100 MB", subjects.LargeArrayCell, "restart"),
}
