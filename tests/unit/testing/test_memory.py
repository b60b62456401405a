"""The in-memory store for users' tests (`kv_store`, `memory_store`): how code finds it, and that it cleans up."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import os
import pickle
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raft_actors import ConfigError, UnknownStore, kv
from raft_actors.kv.recipes import watch_hub
from raft_actors.kv.server import change_log
from raft_actors.kv.testing import crash, memory, memory_store, ray_store
from tests.support import error_cases
from tests.support.kv.waiters import LONG_S, contender_count, until

pytestmark = pytest.mark.quick


def test_start_and_connect_reach_the_fixture_under_any_name(kv_store: kv.Client) -> None:
    started = kv.start("jobs", members=5, data_dir="/nowhere")
    clients = [started, kv.connect("other"), kv.connect(), kv.Client("third"), pickle.loads(pickle.dumps(started))]
    with kv_store.lock("x") as held:
        for client in clients:
            client.append("seen", "x", fence=held)
    kv.shutdown("jobs", delete_data=True)
    assert (kv_store.get("seen"), started.began) == ("xxxxx", "running")


def test_a_storage_path_is_accepted_and_nothing_is_written_there(kv_store: kv.Client, tmp_path: Path) -> None:
    store = kv.start("jobs", storage_path=str(tmp_path))
    store.put("a", 1)
    assert (store.flush(), store.submit_flush().result(LONG_S), asyncio.run(store.aio.flush())) == (None, None, None)
    assert list(tmp_path.iterdir()) == []


def test_a_named_store_is_separate(kv_store: kv.Client) -> None:
    with memory_store("other") as other:
        kv.connect("other").put("a", 1)
        assert (other.count(), kv_store.count()) == (1, 0)


def test_without_any_name_a_store_is_reached_only_by_its_own_name() -> None:
    with memory_store("jobs"), error_cases.RAY_NOT_INITIALISED.raises():
        kv.connect("other")
    with error_cases.RAY_NOT_INITIALISED.raises():
        kv.connect("jobs")


def test_two_stores_cannot_share_a_name(kv_store: kv.Client) -> None:
    for second in (memory_store(), memory_store("other", any_name=True), ray_store("other")):
        with pytest.raises(ConfigError, match="store in memory"), second:
            pass
    kv.connect().put("a", 1)
    assert kv_store.get("a") == 1


class TestWithOptions:
    @pytest.fixture
    def kv_store_options(self) -> dict[str, object]:
        return {"name": "jobs", "members": 1, "config": kv.Config(limits=kv.Limits(value_bytes_max=10))}

    def test_the_fixture_takes_its_name_and_limits_from_the_options(self, kv_store: kv.Client) -> None:
        assert kv_store.group == "jobs"
        with error_cases.VALUE_TOO_LARGE.raises():
            kv.connect("jobs").put("a", bytes(11))


def test_a_client_never_reaches_the_next_tests_store() -> None:
    connect = functools.cache(kv.connect)
    with memory_store():
        kept, unused = connect(), kv.connect()
        kept.put("a", 1)
        held, counter = kept.lock("x").acquire(), kept.counter("n")
    assert not held.alive
    with memory_store() as store:
        calls = [lambda: unused.put("a", 2), lambda: asyncio.run(kept.aio.put("a", 2)), counter.add, kept.watch]
        calls += [kept.lock("x").acquire, lambda: copy.deepcopy(kept)]
        for call in (*calls, lambda: connect().get("a")):
            with pytest.raises(UnknownStore, match="clear that cache"):
                call()
        assert store.count() == 0
        connect.cache_clear()
        connect().put("a", 3)
        assert store.get("a") == 3


@pytest.mark.long
def test_every_store_is_empty_beside_a_thread_that_keeps_connecting(request: pytest.FixtureRequest) -> None:
    """A client that connected while a store ended used to leave its sender open, for all later stores of that name."""
    request.addfinalizer(functools.partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(0.0002)  # by default, the reading thread would keep the GIL for 5 ms at a time
    stop = threading.Event()

    def keep_reading() -> None:
        while not stop.is_set():
            with contextlib.suppress(kv.RaftActorsError):
                kv.connect().get("a")

    with ThreadPoolExecutor(1) as thread:
        reading = thread.submit(keep_reading)
        try:
            for _ in range(100):
                with memory_store() as store:
                    assert store.count() == 0
                    store.put("a", 1)
        finally:
            stop.set()
        reading.result(LONG_S)


def test_closing_the_store_ends_all_waits_and_threads() -> None:
    before = set(threading.enumerate())
    with ThreadPoolExecutor(3) as threads:
        with memory_store() as store:
            other = kv.connect()
            other.lock("x").acquire()
            calls = [other.lock("x").acquire, other.queue("jobs").get, other.watch().__next__]
            waits = [threads.submit(call) for call in calls]
            until(lambda: contender_count(store) == 3)
        assert [type(each.exception(LONG_S)) in (kv.errors.ClientClosed, UnknownStore) for each in waits] == [True] * 3
    until(lambda: set(threading.enumerate()) <= before)


def test_an_idle_watch_does_not_take_the_store_for_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_log, "HOLD_MS", 0)
    monkeypatch.setattr(memory, "EXPIRE_S", 0.001)
    with memory_store() as store, store.watch():
        hub, began_s = watch_hub.hub_of(store._calls.shared.get()), time.monotonic()
        until(lambda: hub._answered_s > began_s + 0.05)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_write_in_a_forked_child_is_rejected(kv_store: kv.Client) -> None:
    if not (child := os.fork()):
        try:
            kv_store.put("a", 1)
        except UnknownStore:
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


def test_only_a_holder_can_crash(kv_store: kv.Client) -> None:
    with pytest.raises(kv.InvalidArgument, match="holds nothing"):
        crash(kv_store.lock("x"))
