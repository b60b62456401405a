"""The table of benchmark workloads ("shapes"), each with its target relative to a base commit."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

Operation: TypeAlias = Literal["put", "get", "lease get", "lock", "mixed", "transact", "queue", "task"]
"""A "task" is a Ray task in a used worker. It connects, puts once, and closes its client."""
Event: TypeAlias = Literal["first contact", "idle", "failover", "start", "restart", "listing", "help"]
StoreName: TypeAlias = Literal["near", "far", "slow", "lossy", "quiet", "large", "states"]
"""A shape's store. A server of `far` has no Unix socket for callers (far.py). Messages between the members of `slow`
take 5 ms, and `lossy` loses 5 % of its appends and of their replies. `quiet` gets no lease reads, `large` is filled
first, and `states`, with one member, holds durable actors."""

NO_WORSE: Final = 0.9
"""The usual target against a base: the working tree is at least this many times as good, which allows for noise."""


@dataclass(frozen=True, slots=True)
class Target:
    """How many times better than the base commit a measure must be."""

    measure: str
    must: float | None = None


@dataclass(frozen=True, slots=True)
class Load:
    """Processes that make one call after the other: blocking, or in each of so many coroutines."""

    operation: Operation
    processes: int = 1
    coroutines: int = 0
    value_bytes: int = 100
    is_one_key: bool = False
    """Whether all coroutines write the same key."""
    pause_s: float = 0
    """How long a blocking caller thinks after each call."""
    is_start: bool = False
    """Whether each turn has a new store and new callers, and compares their first seconds with their later ones."""
    reconnects: bool = False
    """Whether each turn measures the first seconds of new clients, in the same processes and with the same store."""


@dataclass(frozen=True, slots=True)
class Shape:
    """One row of the benchmark."""

    store: StoreName | None
    work: Load | Event
    targets: tuple[Target, ...]

    @property
    def title(self) -> str:
        """A load in words, for a document."""
        load = self.work
        assert isinstance(load, Load)
        what = "`put` of 100 kB" if load.value_bytes > 100 else OPERATIONS[load.operation]
        where = "on the leader's node"
        if self.store == "far":
            where = "on other nodes" if load.processes > 1 else "on another node"
        elif self.store == "slow":
            where = "with 5 ms between members"
        if load.coroutines:
            description = f"{load.coroutines:,} coroutines {where}: {what}"
            return f"{description} of one key" if load.is_one_key else description
        return f"{load.processes} process{'es' if load.processes > 1 else ''} {where}: {what}"


OPERATIONS: Final = {
    "put": "`put`",
    "get": "`get`",
    "lease get": "lease `get`",
    "lock": "lock and release",
}

LONE_PUT: Final = (Target("per_s", NO_WORSE), Target("calls_per_put", 0.99))
"""On a healthy network, at most one put in a hundred may be repeated."""

SHAPES: Final = {
    "help": Shape(None, "help", (Target("help_ms", NO_WORSE), Target("start_help_ms"), Target("usage_error_ms"))),
    # Neighbours share their store and their callers, which take long to start.
    "far-put": Shape("far", Load("put"), (Target("p50_ms"), *LONE_PUT)),
    "far-get": Shape("far", Load("get"), (Target("p50_ms"),)),
    "far-lease-get": Shape("far", Load("lease get"), (Target("p50_ms", NO_WORSE),)),
    "first-contact": Shape(
        "far", "first contact", (Target("total_ms", NO_WORSE), *map(Target, ("import_ms", "connect_ms", "put_ms")))
    ),
    "far-16-put": Shape("far", Load("put", 16), (Target("per_s", NO_WORSE),)),
    "far-16-lock": Shape("far", Load("lock", 16), (Target("per_s", NO_WORSE),)),
    "far-16-get": Shape("far", Load("get", 16), (Target("per_s"),)),
    "far-16-lease-get": Shape("far", Load("lease get", 16), (Target("per_s", NO_WORSE),)),
    "near-16-put": Shape("near", Load("put", 16), (Target("per_s", NO_WORSE),)),
    "near-put": Shape("near", Load("put"), (Target("p50_ms", NO_WORSE), *LONE_PUT)),
    "near-get": Shape("near", Load("get"), (Target("p50_ms"),)),
    "near-lease-get": Shape("near", Load("lease get"), (Target("p50_ms", NO_WORSE),)),
    "aio-256": Shape("near", Load("put", coroutines=256), (Target("per_s", NO_WORSE),)),
    "aio-256-one-key": Shape("near", Load("put", coroutines=256, is_one_key=True), (Target("per_s", NO_WORSE),)),
    "aio-1024": Shape("near", Load("put", coroutines=1024), (Target("per_s", NO_WORSE),)),
    "100-kb": Shape("near", Load("put", coroutines=64, value_bytes=100_000), (Target("per_s", NO_WORSE),)),
    "slow-link": Shape("slow", Load("put"), (Target("p50_ms", NO_WORSE),)),
    "lossy-put": Shape("lossy", Load("put"), (Target("slowest_tenth_ms", 1.4), Target("p50_ms"))),
    "lossy-get": Shape("lossy", Load("get"), (Target("slowest_tenth_ms", NO_WORSE), Target("p50_ms"))),
    "idle": Shape("quiet", "idle", (Target("core_percent", NO_WORSE),)),
    "failover": Shape("quiet", "failover", (Target("gap_ms", NO_WORSE),)),
    "start": Shape("quiet", "start", (Target("start_s", NO_WORSE),)),
    "listing": Shape("states", "listing", (Target("list_ms", NO_WORSE), Target("doctor_ms"))),
    "restart": Shape(
        "large", "restart", (Target("restart_s", NO_WORSE), Target("member_mb", NO_WORSE), Target("shutdown_s"))
    ),
}


def gain(measure: str, ours: float, theirs: float) -> float:
    """How many times better `ours` is: a rate is better if higher, all else if lower."""
    return ours / theirs if measure in ("per_s", "rate") else theirs / ours
