"""Values that pickle but do not unpickle, tested on an in-memory store.

A write rejects a value that nobody could read. A value that only some readers can unpickle must not break their scans
or deletes.
"""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import json
import logging
import subprocess
import urllib.error
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raft_actors import kv
from raft_actors.kv.protocol.values import _log_unreadable
from raft_actors.kv.testing import memory_store
from tests.support.kv.pickles import OnlyItsWriterReads


@pytest.fixture
def store() -> Iterator[kv.Client]:
    with memory_store() as given:
        yield given


class Prefixed(Exception):
    def __init__(self, name: str) -> None:
        super().__init__(f"no such user: {name}")


class Missing(ValueError, OSError):
    def __init__(self, *, path: str) -> None:
        super().__init__(path)
        self.path = path


class Denied(OSError):
    def __init__(self, path: str) -> None:
        super().__init__(errno.EACCES, "denied", path)


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    code: int


class Node:
    """Cannot be unpickled if it is in its own set, because it is hashed before its name is restored."""

    def __init__(self, *, is_own_friend: bool) -> None:
        self.name = "a"
        self.friends = {self} if is_own_friend else set()

    def __hash__(self) -> int:
        return hash(self.name)


class TestExceptions:
    @pytest.mark.parametrize(
        "error",
        [
            subprocess.CalledProcessError(returncode=1, cmd="x"),
            subprocess.TimeoutExpired(cmd="x", timeout=1),
            urllib.error.HTTPError("http://localhost", 404, "gone", None, None),  # type: ignore[arg-type]
            json.JSONDecodeError("bad", "{", 1),
            np.exceptions.AxisError(3, 2),
            Prefixed("ann"),
            Missing(path="a"),
            Denied("a"),
            Frozen(code=3),
            FileNotFoundError(errno.ENOENT, "missing", "a"),
            ExceptionGroup("two", [Prefixed("ann"), KeyError(1)]),
        ],
        ids=lambda error: type(error).__name__,
    )
    def test_an_exception_round_trips_whatever_its_constructor_takes(self, store: kv.Client, error: Exception) -> None:
        store.put("e", error)
        found = store.get("e")
        assert (type(found), str(found), repr(found)) == (type(error), str(error), repr(error))
        assert vars(found).keys() == vars(error).keys()
        if isinstance(found, urllib.error.HTTPError):  # it is also an open response
            found.close()


WRITES: dict[str, Callable[[kv.Client, Any], object]] = {
    "put": lambda store, value: store.put("k", value),
    "put_many": lambda store, value: store.put_many({"j": 1, "k": [value]}),
    "commit": lambda store, value: store.commit(then={"k": value}),
    "transaction": lambda store, value: store.transact(lambda transaction: transaction.put("k", value)),
    "aio": lambda store, value: asyncio.run(store.aio.put("k", value)),
    "queue": lambda store, value: store.queue("q").put(value),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_value_that_could_never_be_read_is_rejected(store: kv.Client, write: Any) -> None:
    store.encode(Node(is_own_friend=False))  # so the class alone does not decide
    with pytest.raises(kv.errors.TypeMismatch, match=r"never read again \(AttributeError") as rejection:
        write(store, Node(is_own_friend=True))
    assert (rejection.value.outcome, store.scan(), store.queue("q").qsize()) == ("not_done", {}, 0)


async def scan_iter(store: kv.Client) -> dict[str, Any]:
    return {key: value async for key, value in store.aio.scan_iter()}


LISTINGS: dict[str, Callable[[kv.Client], dict[Any, Any]]] = {
    "scan": lambda store: store.scan(),
    "scan_iter": lambda store: dict(store.scan_iter(limit=1)),
    "get_many": lambda store: store.get_many(["a", "b", "c"]),
    "transaction": lambda store: store.transact(lambda transaction: transaction.scan("")),
    "aio.scan": lambda store: asyncio.run(store.aio.scan()),
    "aio.scan_iter": lambda store: asyncio.run(scan_iter(store)),
    "peek": lambda store: store.queue("q").peek(),
}


@pytest.mark.parametrize("value", [OnlyItsWriterReads(), kv.types.Encoded(b"\x01\xff")], ids=["pickle", "damaged"])
class TestAValueThatThisReaderCannotOpen:
    @pytest.fixture(autouse=True)
    def _write(self, store: kv.Client, value: Any) -> None:
        store.put_many({"a": 1, "b": value, "c": 3})
        store.queue("q").put_nowait_batch([1, value, 3])

    @pytest.mark.parametrize("listing", LISTINGS.values(), ids=LISTINGS)
    def test_a_listing_returns_the_value_encoded(self, store: kv.Client, listing: Any) -> None:
        first, unreadable, last = listing(store).values()
        assert (first, last) == (1, 3)
        with pytest.raises(kv.errors.ValueUnreadable):
            kv.decode(unreadable)

    def test_the_failure_is_logged_once(self, store: kv.Client, caplog: pytest.LogCaptureFixture) -> None:
        _log_unreadable.cache_clear()
        with caplog.at_level(logging.WARNING, "raft_actors.kv"):
            assert store.scan() == store.scan()
        assert ["returns a kv.types.Encoded" in message for message in caplog.messages] == [True]

    def test_reading_only_that_key_raises(self, store: kv.Client) -> None:
        with pytest.raises(kv.errors.ValueUnreadable):
            store.get("b")
        with pytest.raises(kv.errors.ValueUnreadable):
            store.wait_for("b", timeout_s=30)

    @pytest.mark.parametrize(
        "delete",
        [
            lambda store: store.delete("b"),
            lambda store: store.delete_prefix("b"),
            lambda store: store.transact(lambda each: [each.delete(key) for key in each.scan("b")]),
        ],
        ids=["delete", "delete_prefix", "transaction"],
    )
    def test_the_key_can_be_deleted(self, store: kv.Client, delete: Any) -> None:
        delete(store)
        assert store.scan() == {"a": 1, "c": 3}


class Scratch:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def __del__(self) -> None:
        self.path.unlink(missing_ok=True)


def test_a_write_runs_no_finalizer_of_its_value(store: kv.Client, tmp_path: Path) -> None:
    scratch = Scratch(tmp_path / "scratch")
    store.put("scratch", {"nested": [scratch]})
    assert scratch.path.exists()
