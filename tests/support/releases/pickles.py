"""A release's pickle of each public class, and of an instance of it. Users may have stored any of them.

`make release-data` writes this release's file, `<release>.pickles.json`. The module imports nothing else of the tests,
so that an earlier release's Python can run it too: `OLD/.venv/bin/python -P tests/support/releases/pickles.py`.
"""

from __future__ import annotations

import asyncio
import base64
import importlib
import importlib.util
import inspect
import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import raft_actors
from raft_actors import kv

FOLDER = Path(__file__).parent
SUFFIX = ".pickles.json"
PACKAGES = (
    "",
    ".kv",
    ".kv.errors",
    ".kv.types",
    ".kv.admin",
    ".kv.testing",
    ".faults",
    ".analysis",
    ".serve",
    ".optuna",
)
WITH_INSTANCES = PACKAGES[:5]
WITHOUT_INSTANCES = {
    *(
        "Transaction",
        "AsyncTransaction",
        "Watch",
        "AsyncWatch",
        "AsyncGroup",
        "atomic",
        "committed",
        "Simulation",
        "Span",
    ),  # bound to a process
    *("StateMachine", "OpenStorage"),  # protocols
}
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)


def public_classes(packages: tuple[str, ...] = PACKAGES) -> dict[str, type]:
    """Returns the public classes by their own names, which stay the same when a class is exported elsewhere."""
    modules = [
        importlib.import_module(name) for each in packages if importlib.util.find_spec(name := f"raft_actors{each}")
    ]
    found = [
        getattr(module, name)
        for module in modules
        for name in getattr(module, "__all__", ())
        if name != "Adapter"  # needs Ray Serve
    ]
    return {each.__name__: each for each in found if inspect.isclass(each)}


def private_names() -> dict[str, Any]:
    """Returns the private classes and functions that pickles may name. Releases before 4.0 have no list of them."""
    has_list = importlib.util.find_spec(name := "raft_actors._stored_names")
    listed = vars(importlib.import_module(name)) if has_list else {}
    return {name: each for name, each in listed.items() if not name.startswith("__")}


@contextmanager
def instances() -> Iterator[dict[str, Any]]:
    """Provides an instance of each class of `WITH_INSTANCES`, by the name of its class."""
    classes = public_classes(WITH_INSTANCES)
    errors = [
        each("it failed", outcome="unknown", current=7) for each in classes.values() if issubclass(each, Exception)
    ]
    with kv.testing.memory_store("jobs") as store:
        found = [*errors, *_values(classes), *_handles(store), *_handles(store.aio), *_held(store)]
        found += asyncio.run(_held_by_coroutine(store.aio))
        yield {type(each).__name__: each for each in found}


def _values(classes: dict[str, type]) -> list[Any]:
    made: dict[str, Any] = {}

    def make(name: str, /, *args: Any, **fields: Any) -> Any:
        return made.setdefault(name, classes[name](*args, **fields))

    point = make(
        "ArchivePoint", name="3-1204-9f2c01", owner=3, index=1204, written=NOON, size_bytes=9, is_damaged=False
    )
    make(
        "ArchiveReport",
        uri="s3://bucket/jobs",
        points=(point,),
        spans=(make("ArchiveSpan", owner=3, start=NOON, end=None),),
        owners=(make("ArchiveOwner", number=3, about={"ray": "2"}, acquired=NOON, last_heartbeat=NOON, ended=True),),
        flaws=("a flaw",),
        newest=point.name,
        latest_intact=None,
        size_bytes=10,
        retain_s=60.0,
        retain_bytes_max=11,
        upload_every_s=1.0,
    )
    if "ArchiveConfig" in classes:  # since 2.0
        make("ArchiveConfig", storage_options={"region": "here"}, retain_s=60.0)
        make("RestoreConfig", point=NOON, source="s3://bucket/other")
        make("EntityMethod", make("Entity", make("Entities", "jobs", "chat"), "ann"), "say")
    if "DurableMessage" in classes:  # since 2.1
        make("DurableMessage", "key", "s/t/idle", "remind", "idle", None, NOON, True, 2, 1, "KeyError", (("a",), {}))
    if "AsyncEntities" in classes:  # since 2.2
        make("AsyncEntities", make("Entities", "jobs", "chat"))
    if "Durations" in classes:  # since 2.3
        make("Durations", link_ms=(10, 15))
    if "Rules" in classes:  # since 4.1
        make("Rules")
    make("BarrierResult", 1, 2)
    make("Change", "key", "put", [1], 8, 7, True)
    make("Committed", failed=None, versions={"key": 8})
    make("Condition", make("ConditionKind", 1), "key", 7)
    make(
        "Config",
        raft=make("RaftConfig", heartbeat_interval_ms=100, log_bytes_max=2**30),  # the default up to 2.1
        limits=make("Limits", key_bytes_max=1000),
        sessions=make("SessionLimits", sessions_max=500),
    )
    make("DurableState", "key", "Ledger", 2, ("balances",), "running", 3, 4, 5, NOON)
    make("Leader", 7, make("Holder", "host", 12, "label", 13))
    make("LeaseToken", "jobs", 7)
    make("Named", "queue", "work", {"maxsize": 3})
    claim = make("Contender", b"work", 1, 0, 7, 900, b"holder", True)
    item = make(
        "QueueItem", 1, "claimed", 2, make("Encoded", kv.Client("jobs").encode("v").data), "key", None, 0.5, claim
    )
    make("QueueState", 1, 2, 3, 4, 5, 6, 7, [item])
    make("Quota", 10, 20)
    make(
        "Status", name="jobs", members=(make("MemberStatus", id=1, role="leader", term=2),), keeper_phase="supervising"
    )
    make("List", [1, [2]])
    make("Table", {"a": 1, (2, "b"): [3]})
    make("TypeRule", "app.State", reject="it holds a socket")
    make("UseDefault", raft_actors.USE_DEFAULT.value)
    make("ValueKind", 1)
    make("Versioned", "value", 7)
    make("value_of", "key")
    make("version_of", "key")
    make("Backup", path="/backup", member=1, index=2, term=3, state_bytes=4)
    make("EntryId", 2, 3)
    make("Group", "tally", timeout_s=2.0, label="label")
    make("MemberRow", id=1, is_="voter", directory_id="ab", leads=True, lag=0, silent_ms=5)
    with patch.object(inspect.getmodule(classes["Members"]), "require_ray"):
        make("Members", "jobs")
    make("NotLeader", leader=1)
    make("ReadAt", index=2)
    make("Started", index=2, term=3)
    make(
        "RecoveryPlan",
        group="jobs",
        member=1,
        node=make("RayNode", node_id="ab", address="127.0.0.1", labels={"zone": "a"}),
        holdings=(make("Holding", member=1, node="127.0.0.1", last_index=5),),
    )
    return list(made.values())


def _handles(store: Any) -> list[Any]:
    return [
        store,
        store.barrier("round", parties=2),
        store.counter("visits"),
        store.election("chief"),
        store.lock("weights", ttl_s=20),
        store.queue("work", maxsize=3),
        store.rate_limiter("api", per_s=5),
        store.semaphore("gpus", permits=2),
    ]


def _held(store: kv.Client) -> list[Any]:
    queue, failing = store.queue("held"), store.queue("failing", tries=1)
    for number in range(4):
        queue.put(number)
    failing.put("poison")
    failing.claim().release(error="it failed")
    return [
        store.lease(),
        store.lock("held").acquire(),
        queue.claim(),
        queue.claim_many(1),
        *failing.dead_letters(),
    ]


async def _held_by_coroutine(store: kv.AsyncClient) -> list[Any]:
    queue = store.queue("held")
    return [
        await store.lease(),
        await store.lock("held by a coroutine").acquire(),
        await queue.claim(),
        await queue.claim_many(1),
    ]


def stored(value: Any) -> str:
    """Returns the bytes that `put` would store, as text."""
    return base64.b64encode(kv.Client("jobs").encode(value).data).decode()


def write() -> None:
    logging.disable(logging.WARNING)  # the client warns of each class that it pickles
    with instances() as found:
        pickles = {
            "classes": {name: stored(each) for name, each in public_classes().items()},
            "instances": {name: stored(each) for name, each in found.items()},
            "private": {name: stored(each) for name, each in private_names().items()},
        }
    (FOLDER / f"{kv.__version__}{SUFFIX}").write_text(json.dumps(pickles, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    write()
