"""Tests the key-value store end to end on real Ray: its calls, shared clients, killed leaders, leases and watches."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.client import ray_servers, shared_client
from raft_actors.client.ray_servers import RayServers
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.core.types import MemberId
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.commands import encode_put
from raft_actors.kv.protocol.values import encode
from raft_actors.network.names import NAMESPACE, peer_name
from raft_actors.protocol.application_messages import Started
from tests.support import error_cases
from tests.support.cluster.world import (
    FAST,
    REPOSITORY,
    Load,
    all_running,
    eventually,
    kill_process,
    run_script,
    shutting_down,
)

pytestmark = [pytest.mark.quick, pytest.mark.cluster]

NAME = "store"
SLOW_S = 20.0
"""The timeout of one operation, long enough for a failover on a busy machine."""


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    """Three members that all tests of this module share; each test has keys of its own."""
    with (
        shutting_down(NAME),
        kv.start(NAME, members=3, data_dir=module_data_dir, config=kv.Config(raft=FAST)) as client,
    ):
        yield client


@pytest.fixture(autouse=True)
def healthy(store: kv.Client) -> None:
    """Before each test, waits until all members of the shared store run."""
    eventually(lambda: all_running(NAME))


def leader() -> MemberStatus:
    return eventually(lambda: [member for member in all_running(NAME) if member.role == "leader"])[-1]


class TestBasicCalls:
    def test_put_get_and_versions(self, store: kv.Client) -> None:
        assert store.get("p", "nothing") == "nothing"
        assert store.get_versioned("p") is None
        first = store.put("p", {"a": [1, 2.5, None, b"x"]})
        second = store.put("p", "two")
        assert second > first > 0
        found = store.get_versioned("p")
        assert found is not None
        assert (found.value, found.version) == ("two", second)

    @pytest.mark.long
    def test_a_class_of_the_users_script_keeps_its_identity_in_tasks(self, store: kv.Client, tmp_path: Path) -> None:
        """The class that Ray ships and the class of a stored value must be the same, also in the script's next run."""
        (tmp_path / "script.py").write_text(
            "import enum, sys, ray\n"
            "from raft_actors import kv\n"
            "class State(enum.Enum):\n"
            "    RUNNING = 1\n"
            "@ray.remote(num_cpus=0)\n"
            "def without_the_class(store):\n"
            "    return store.get('state')\n"
            "@ray.remote(num_cpus=0)\n"
            "def runs(store):\n"
            "    return store.get('state') is State.RUNNING\n"
            "ray.init(address=sys.argv[1], log_to_driver=False, logging_level='ERROR')\n"
            "store = kv.connect(sys.argv[2])\n"
            "if sys.argv[3] == 'first':\n"
            "    store.put('state', State.RUNNING)\n"
            "found = store.get('state'), ray.get(without_the_class.remote(store))\n"
            "print('the same:', found == (State.RUNNING, State.RUNNING), ray.get(runs.remote(store)))\n"
        )
        address, environment = ray.get_runtime_context().gcs_address, {"PYTHONPATH": str(REPOSITORY)}
        for run in ("first", "second"):
            output = run_script(tmp_path / "script.py", address, NAME, run, environment=environment)
            assert "the same: True True" in output, run

    def test_if_version_rejects_a_write_with_another_version(self, store: kv.Client) -> None:
        version = store.put("c", 1, if_version=0)
        with pytest.raises(kv.VersionMismatch) as rejection:
            store.put("c", 2, if_version=0)
        assert (rejection.value.current, rejection.value.outcome) == (version, "not_done")
        assert store.put("c", 2, if_version=version) > version
        with pytest.raises(kv.VersionMismatch):
            store.delete("c", if_version=version)
        assert store.get("c") == 2

    def test_append_creates_and_concatenates_and_rejects_another_type(self, store: kv.Client) -> None:
        for key, parts, whole in [("as", ("a", "b"), "ab"), ("ab", (b"a", b"b"), b"ab"), ("al", ([1], [2]), [1, 2])]:
            for part in parts:
                store.append(key, part)
            assert store.get(key) == whole
        with pytest.raises(kv.errors.TypeMismatch, match="cannot append str to list"):
            store.append("al", "x")
        assert store.get("al") == [1, 2]

    def test_delete_returns_whether_the_key_existed(self, store: kv.Client) -> None:
        store.put("d", 1)
        assert store.delete("d") is True
        assert store.delete("d") is False
        assert store.get("d") is None

    def test_put_many_is_one_command(self, store: kv.Client) -> None:
        versions = store.put_many({"m1": 1, "m2": 2, "m3": 3})
        assert sorted(versions.values()) == list(range(versions["m1"], versions["m1"] + 3))
        assert store.get_many(["m3", "m1", "none"]) == {"m3": 3, "m1": 1}

    def test_scan_is_sorted_and_pages(self, store: kv.Client) -> None:
        store.put_many({f"s{number:02}": number for number in range(10)})
        assert list(store.scan("s", limit=3)) == ["s00", "s01", "s02"]
        assert list(store.scan("s", start_after="s02", limit=2)) == ["s03", "s04"]
        assert [value for _, value in store.scan_iter("s", limit=4) if type(value) is int] == list(range(10))

    def test_a_stale_read_comes_from_any_member(self, store: kv.Client) -> None:
        store.put("st", "new")
        eventually(lambda: {store.get("st", consistency="stale") for _ in range(6)} == {"new"})
        with pytest.raises(kv.OperationError, match='must be "linearizable", "lease" or "stale"'):
            store.get("st", consistency="weak")  # type: ignore[arg-type]

    def test_pipelined_appends_are_each_applied_once(self, store: kv.Client) -> None:
        futures = [store.submit_append("pipe", [number]) for number in range(100)]
        assert len({future.result(SLOW_S) for future in futures}) == 100
        assert sorted(store.submit_get("pipe").result(SLOW_S)) == list(range(100))

    def test_an_oversized_or_invalid_write_is_rejected_and_changes_nothing(self, store: kv.Client) -> None:
        with error_cases.KEY_TOO_LARGE.raises():
            store.put("k" * 65_537, 1)
        with error_cases.VALUE_TOO_LARGE.raises():
            store.put("big", b"x" * (Limits().value_bytes_max + 1))
        with error_cases.BATCH_TOO_LARGE.raises():
            store.put_many({f"big{number}": b"x" * 1_000_000 for number in range(9)})
        for wrong in ("", 3, None, "\ud800"):
            with error_cases.KEY_INVALID.raises():
                store.put(wrong, 1)  # type: ignore[arg-type]
        with kv.connect(NAME, allow_pickle=False) as careful, error_cases.VALUE_NOT_NATIVE.raises():
            careful.put("big", Opaque(1))
        assert store.scan("big") == {}
        assert store.scan("kk") == {}

    def test_a_numpy_scalar_is_readable_without_pickle(self, store: kv.Client) -> None:
        store.put("loss", np.mean([0.25, 0.75]))
        with kv.connect(NAME, allow_pickle=False) as careful:
            assert careful.get("loss") == 0.5

    def test_a_blocking_call_in_an_event_loop_is_rejected(self, store: kv.Client) -> None:
        async def blocking() -> None:
            store.get("x")

        with pytest.raises(kv.errors.UseAio):
            asyncio.run(blocking())

    def test_an_async_actor_uses_it_from_100_coroutines(self, store: kv.Client) -> None:
        writer = AsyncWriter.remote(NAME)  # type: ignore[attr-defined]
        versions = ray.get([writer.append.remote("awaited", number) for number in range(100)], timeout=SLOW_S)
        assert len(set(versions)) == 100
        assert sorted(store.get("awaited")) == list(range(100))
        assert not ray.get(writer.was_warned.remote(), timeout=SLOW_S), "its loop was never blocked"

    def test_status_lists_the_members_and_the_leader(self, store: kv.Client) -> None:
        status = kv.status(NAME)
        assert [row["id"] for row in status.rows()] == [0, 1, 2]
        assert status.has_quorum
        assert status.keeper_phase == "supervising"
        assert status.leader in (0, 1, 2)
        assert all(row["state"] == "running" and row["log_bytes"] > 0 and row["uptime_s"] > 0 for row in status.rows())


@ray.remote(num_cpus=0)
class AsyncWriter:
    """Its methods run in one event loop, each call as a coroutine of its own."""

    def __init__(self, group: str) -> None:
        self.store = kv.connect(group, timeout_s=SLOW_S)

    async def append(self, key: str, number: int) -> int:
        return await self.store.aio.append(key, [number])

    async def was_warned(self) -> bool:
        """Whether Ray has said that this actor blocks its loop, which it says once."""
        return ray._private.worker.blocking_get_inside_async_warned


class Opaque:
    """A value that only cloudpickle can take."""

    def __init__(self, number: int) -> None:
        self.number = number


class TestServers:
    """`Client.servers` are handles that make one attempt at one server. A server never unpickles a value."""

    def test_an_opaque_value_comes_back_encoded(self, store: kv.Client) -> None:
        store.put("opaque", Opaque(7))
        encoded = ray.get(store.servers[leader().id].get.remote("opaque"), timeout=10)
        assert isinstance(encoded, kv.types.Encoded)
        assert kv.decode(encoded).number == 7
        assert store.get("opaque").number == 7

    def test_a_followers_server_names_the_leader(self, store: kv.Client) -> None:
        def told() -> bool:
            leads = leader().id
            other = store.servers[(leads + 1) % 3]
            try:
                ray.get(other.put.remote("x", 1), timeout=10)
            except kv.OperationError as rejection:
                return f"ask server {leads}" in str(rejection) and rejection.outcome == "not_done"
            return False  # that member has become the leader meanwhile

        eventually(told)

    def test_the_leaders_server_takes_direct_calls(self, store: kv.Client) -> None:
        server = store.servers[leader().id]
        versions = ray.get([server.append.remote("direct", "x") for _ in range(10)], timeout=10)
        assert len(set(versions)) == 10
        assert ray.get(server.get.remote("direct"), timeout=10) == "x" * 10
        assert ray.get(server.delete.remote("direct"), timeout=10) is True


@pytest.mark.long
class TestSharedClient:
    """One client object in 50 tasks and 50 threads, 100 appends each: all 10,000 are there, once."""

    def test_appends_from_fifty_tasks_and_fifty_threads_are_each_applied_once(self, store: kv.Client) -> None:
        def thread(number: int) -> None:
            for turn in range(100):
                store.append("shared", [f"thread-{number} {turn}"], timeout_s=SLOW_S * 2)

        refs = [_hundred_appends.remote(store, f"task-{number}") for number in range(50)]
        with ThreadPoolExecutor(50) as threads:
            list(threads.map(thread, range(50)))
        ray.get(refs, timeout=SLOW_S * 3)
        written = store.get("shared", timeout_s=SLOW_S)
        writers = [f"{kind}-{number}" for kind in ("task", "thread") for number in range(50)]
        assert Counter(written) == Counter(f"{writer} {turn}" for writer in writers for turn in range(100))
        for writer in (writer for writer in writers if writer.startswith("thread")):
            assert [entry for entry in written if entry.startswith(f"{writer} ")] == [
                f"{writer} {turn}" for turn in range(100)
            ]


@ray.remote(num_cpus=0.5)
def _hundred_appends(store: kv.Client, writer: str) -> None:
    futures = [store.submit_append("shared", [f"{writer} {turn}"], timeout_s=SLOW_S * 2) for turn in range(100)]
    for future in futures:
        future.result()


class TestFromAnotherNode:
    """A client on another node calls servers through Ray. A task imitates one by refusing all sockets."""

    def test_every_kind_of_call_works_without_a_socket(self, store: kv.Client) -> None:
        large = bytes(range(256)) * 1000  # too large for Ray to inline, so it is sent in fragments
        assert ray.get(_use_from_another_node.remote(store, large), timeout=SLOW_S * 2) == {
            "read": large,
            "changes": [1, 2],
            "hundred": 100,
            "linked": 0,
        }
        assert store.get("far") == large

    def test_a_client_on_the_same_node_uses_sockets(self, store: kv.Client) -> None:
        store.put("near", 1)
        eventually(lambda: _linked_count(store) == 3)


@ray.remote(num_cpus=0, max_calls=1)  # a fresh process, so that later tasks can use sockets
def _use_from_another_node(store: kv.Client, large: bytes) -> dict[str, Any]:
    def reject(_: object) -> None:
        raise ConnectionRefusedError("nobody listens there on this node")

    shared_client.close_all()  # clients of earlier tasks in this process have sockets
    ray_servers.ServerLink = reject  # type: ignore[assignment, misc]
    store.put("far", large, timeout_s=SLOW_S)
    with store.watch("far/") as changes:
        store.put("far/watched", 1)
        first = next(changes)
        store.put("far/watched", 2)
        values = [first.value, next(changes).value]
    futures = [store.submit_append("far hundred", [number], timeout_s=SLOW_S) for number in range(100)]
    for future in futures:
        future.result()
    return {
        "read": store.get("far"),
        "changes": values,
        "hundred": len(store.get("far hundred")),
        "linked": _linked_count(store),
    }


def _linked_count(store: kv.Client) -> int:
    servers = store._calls.shared.get().servers
    assert isinstance(servers, RayServers)
    return sum(server.link is not None and server.link.is_open for server in servers._servers.values())


@pytest.mark.long
class TestThreads:
    """No thread per waiting future, one sender per process and store.

    This class precedes the store's restart, after which a client can take a minute to connect to an unused follower.
    """

    def test_a_thousand_waiting_futures_need_no_thread(self, store: kv.Client) -> None:
        store.get("x")
        eventually(lambda: _linked_count(store) == 3)  # connecting after a start or a kill may add a thread
        before = threading.active_count()
        futures = [store.submit_put(f"many {number}", number) for number in range(1000)]
        assert threading.active_count() <= before
        assert len({future.result(SLOW_S) for future in futures}) == 1000


class TestFailures:
    """Processes killed or stopped at any moment lose no acknowledged write, and none happens twice."""

    def load(self, store: kv.Client, key: str) -> Load:
        return Load(lambda label: store.append(key, [label], timeout_s=SLOW_S), threads=8)

    def test_no_write_is_lost_when_the_leader_is_killed_under_load(self, store: kv.Client) -> None:
        load = self.load(store, "killed")
        with load:
            kill_process(leader().pid)
            load.wait_for_more(100)
        load.check(Counter(store.get("killed", timeout_s=SLOW_S)))
        eventually(equal_hashes)

    def test_a_write_without_a_majority_times_out_with_an_unknown_outcome(self, store: kv.Client) -> None:
        store.append("paused", ["before"])
        stopped = [member.pid for member in kv.status(NAME).members if member.role != "leader"]
        for pid in stopped:
            os.kill(pid or 0, signal.SIGSTOP)
        try:
            with pytest.raises((kv.Timeout, kv.NoQuorum)) as failure:
                store.append("paused", ["during"], timeout_s=1.0)
        finally:
            for pid in stopped:
                os.kill(pid or 0, signal.SIGCONT)
        assert failure.value.outcome == "unknown"
        store.append("paused", ["after"], timeout_s=SLOW_S)
        assert store.get("paused", timeout_s=SLOW_S) in (["before", "after"], ["before", "during", "after"])

    @pytest.mark.long
    def test_a_stopped_leader_answers_no_lease_read_from_its_old_state(self, store: kv.Client) -> None:
        def leased_count() -> int:
            assert store.get("leased", consistency="lease", timeout_s=SLOW_S) == "old"
            return ray.get(server.status.remote(), timeout=SLOW_S)["requests"]["lease_read"]["operations"]

        store.put("leased", "old", timeout_s=SLOW_S)
        old = leader()
        server = store.servers[old.id]
        server_pid, before = ray.get(server.status.remote(), timeout=SLOW_S)["pid"], leased_count()
        eventually(lambda: leased_count() > before)
        try:
            for pid in (server_pid, old.pid):
                os.kill(pid or 0, signal.SIGSTOP)
            store.put("leased", "new", timeout_s=SLOW_S)
            read = server.get.remote("leased", consistency="lease")
            os.kill(server_pid, signal.SIGCONT)  # its peer stays stopped: only the clock shows that the lease is over
            with pytest.raises(raft_actors.OperationError, match="the peer did not answer"):
                ray.get(read, timeout=SLOW_S)
        finally:
            for pid in (server_pid, old.pid):
                os.kill(pid or 0, signal.SIGCONT)
        assert store.get("leased", consistency="lease", timeout_s=SLOW_S) == "new"

    @pytest.mark.long
    def test_the_store_restarts_from_its_data_directories(self, store: kv.Client, module_data_dir: str) -> None:
        versions = store.put_many({f"kept {number}": [number, "x" * number] for number in range(50)})
        kv.shutdown(NAME)
        with pytest.raises(kv.OperationError):
            store.get("kept 1", timeout_s=0.5)
        kv.start(NAME, members=3, data_dir=module_data_dir, config=kv.Config(raft=FAST)).close()
        assert store.get("kept 1", timeout_s=SLOW_S) == [1, "x"]  # the old client reconnects
        kept = store.scan("kept ", timeout_s=SLOW_S)
        assert sorted(kept.values()) == [[number, "x" * number] for number in range(50)]
        assert store.put("kept 1", 0) > max(versions.values())


def equal_hashes() -> tuple[MemberStatus, ...]:
    """The members, when all have applied the same and say the same state hash."""
    members = all_running(NAME)
    states = {(member.last_applied, member.state_hash) for member in members}
    if len(states) != 1:
        raise ValueError(f"members differ: {[member.row() for member in kv.status(NAME).members]}")
    return members


def put_command(number: int) -> bytes:
    limits = Limits()
    value = encode({"b": number, "a": [number]}, value_bytes_max=limits.value_bytes_max)
    return encode_put(f"state_hash {number % 7}", value, limits=limits)


@pytest.mark.long
class TestMembersStayEqual:
    """The state hash covers commands and results; members differ in nothing but their hash seeds."""

    @pytest.mark.slow
    def test_state_hashes_agree_after_more_than_1024_entries(self, store: kv.Client) -> None:
        for member in kv.status(NAME).members:
            assert psutil.Process(member.server_pid).environ().get("PYTHONHASHSEED", "random") == "random"
        before = eventually(equal_hashes)[0].last_applied or 0
        peer = ray.get_actor(peer_name(NAME, MemberId(leader().id)), namespace=NAMESPACE)
        for start in range(0, 1200, 100):
            commands = [put_command(number) for number in range(start, start + 100)]
            answers = ray.get([peer.start.remote(command) for command in commands], timeout=SLOW_S)
            assert all(isinstance(answer, Started) for answer in answers)
        eventually(lambda: [member for member in equal_hashes() if (member.last_applied or 0) >= before + 1200])
        assert [member.error for member in kv.status(NAME).members] == [None] * 3


@pytest.mark.long
class TestCost:
    """An append costs what is appended, however long the value is already."""

    def test_an_append_to_a_large_value_logs_only_the_appended_bytes(self, store: kv.Client) -> None:
        def written_by_twenty_appends(key: str) -> int:
            before = leader().log_bytes or 0
            for _ in range(20):
                store.append(key, b"0123456789", timeout_s=SLOW_S)
            return (leader().log_bytes or 0) - before

        store.put("long", b"x" * 1_000_000)
        to_nothing, to_a_megabyte = written_by_twenty_appends("short"), written_by_twenty_appends("long")
        assert 0 < to_a_megabyte < 3 * to_nothing
        assert store.get("long") == b"x" * 1_000_000 + b"0123456789" * 20


class TestUsersCode:
    """A user's callback or fork must not disturb the process's other operations."""

    @pytest.mark.long
    def test_a_callback_that_exits_or_blocks_does_not_stop_other_operations(self, store: kv.Client) -> None:
        stays, end = threading.Event(), threading.Event()

        def stay(_: object) -> None:
            stays.set()
            end.wait(SLOW_S)

        store.submit_get("u").add_done_callback(lambda _: sys.exit())
        store.submit_get("u").add_done_callback(stay)
        assert stays.wait(SLOW_S), "the one before ended the thread"
        assert store.put("u", 1, timeout_s=SLOW_S) > 0
        assert store.get("u", timeout_s=SLOW_S) == 1
        end.set()

    # the test forks on purpose
    @pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
    @pytest.mark.long
    def test_a_forked_process_gets_an_error_that_recommends_spawn(self, store: kv.Client) -> None:
        """gunicorn with `preload` and PyTorch's DataLoader fork like this."""
        store.put("u", 1)
        with (
            multiprocessing.get_context("fork").Pool(2) as pool,
            pytest.raises(raft_actors.UnsupportedEnvironment, match=r"get_context\('spawn'\)"),
        ):
            pool.map_async(store.get, ["u", "u"]).get(SLOW_S)
        assert store.get("u") == 1


@pytest.mark.long
def test_the_members_directories_are_under_data_dir(store: kv.Client, module_data_dir: str) -> None:
    assert sorted(path.name for path in (Path(module_data_dir) / NAME).iterdir()) == ["0", "1", "2"]


@ray.remote(num_cpus=0)
class LeaseHolder:
    """Writes a key with a lease, and keeps that alive."""

    def write(self, key: str) -> str:
        store = kv.connect(NAME)
        self.lease = store.lease(ttl_s=5, timeout_s=SLOW_S)
        store.put(key, "held", lease=self.lease, timeout_s=SLOW_S)
        return str(store.get(key, timeout_s=SLOW_S))


@pytest.mark.long
class TestLeases:
    def test_a_killed_holders_keys_expire_in_an_idle_store_across_a_failover(self, store: kv.Client) -> None:
        """No client writes, so only the leaders can carry log time forward."""
        holder = LeaseHolder.remote()
        assert ray.get(holder.write.remote("leased"), timeout=3 * SLOW_S) == "held"
        ray.kill(holder)
        kill_process(leader().pid)
        eventually(lambda: store.get("leased", timeout_s=SLOW_S) is None)

    def test_a_lease_outlives_the_leader_that_granted_it(self, store: kv.Client) -> None:
        with store.lease(timeout_s=SLOW_S) as lease:
            store.put("outlives", 1, lease=lease)
            kill_process(leader().pid)
            store.put("another", 1, lease=lease, timeout_s=SLOW_S)
            assert store.get("outlives", timeout_s=SLOW_S) == 1
        eventually(lambda: store.get_many(["outlives", "another"], timeout_s=SLOW_S) == {})


@pytest.mark.long
class TestWatching:
    def test_a_watch_misses_no_change_while_servers_are_killed_in_turn(self, store: kv.Client) -> None:
        with store.watch("watched/") as changes:
            store.put("watched/x", 0, timeout_s=SLOW_S)
            assert next(changes).value == 0
            for member in all_running(NAME)[:2]:
                kill_process(member.server_pid)
                for value in range(3):
                    store.put("watched/x", value, timeout_s=SLOW_S)
                received = [next(changes) for _ in range(3)]
                assert [(change.value, change.after_gap) for change in received] == [(0, False), (1, False), (2, False)]
                eventually(lambda: all_running(NAME))
