"""`kv.Client`: the basic calls, their `submit_*` futures, pickled values, pickling the client, and recording.

The servers run in this process, without a network. While `servers.holding` is set, requests wait unanswered until the
test releases them.
"""

from __future__ import annotations

import asyncio
import copy
import pickle
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from raft_actors import endpoint
from raft_actors.client import shared_client
from raft_actors.client.sender import GroupClient
from raft_actors.errors import ClientClosed, ConfigError, Timeout, UnknownStore, UnsupportedEnvironment
from raft_actors.kv.client import Client
from raft_actors.kv.config import Limits
from raft_actors.kv.errors import InvalidArgument, TypeMismatch, UseAio, VersionMismatch
from raft_actors.kv.protocol.encoded import ValueKind, Versioned
from raft_actors.kv.protocol.history_rows import PARTS_KEY_CHARS_MAX, PARTS_MAX
from raft_actors.kv.server.machine import KVMachine
from raft_actors.recording.fingerprints import Fingerprint, parse_fingerprint
from tests.support import error_cases
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.kv.rows import Opaque, Rows

pytestmark = pytest.mark.quick

LONG_S = 30.0


@pytest.fixture
def servers() -> FakeServers:
    return FakeServers(FakeGroup(machine=lambda: KVMachine(Limits())))


@pytest.fixture
def store(servers: FakeServers) -> Iterator[Client]:
    with client(servers) as given:
        yield given
    shared_client.close_all()


def client(servers: FakeServers, **options: Any) -> Client:
    return Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers), **options)


class TestCalls:
    def test_put_gives_the_version_and_get_the_value(self, store: Client) -> None:
        assert store.put("a", {"x": [1, (2, None)]}) == 1
        assert store.get("a") == {"x": [1, (2, None)]}
        assert store.get_versioned("a") == Versioned({"x": [1, (2, None)]}, 1)

    def test_a_missing_key_gives_the_default(self, store: Client) -> None:
        assert store.get("a") is None
        assert store.get("a", 7) == 7
        assert store.get_versioned("a") is None

    def test_a_stored_none_is_not_a_missing_key(self, store: Client) -> None:
        store.put("a", None)
        assert store.get("a", 7) is None

    def test_if_version_creates_and_compares(self, store: Client) -> None:
        assert store.put("a", 1, if_version=0) == 1
        with pytest.raises(VersionMismatch) as rejected:
            store.put("a", 2, if_version=0)
        assert (rejected.value.current, rejected.value.outcome) == (1, "not_done")
        assert store.put("a", 2, if_version=1) == 2

    def test_append_creates_and_extends(self, store: Client) -> None:
        assert [store.append("a", "x"), store.append("a", "y")] == [1, 2]
        assert store.get("a") == "xy"
        with pytest.raises(TypeMismatch):
            store.append("a", b"z")

    def test_delete_says_whether_there_was_anything(self, store: Client) -> None:
        store.put("a", 1)
        assert [store.delete("a"), store.delete("a")] == [True, False]

    def test_put_many_and_get_many(self, store: Client) -> None:
        assert store.put_many({"b": 1, "a": 2}) == {"b": 1, "a": 2}
        assert store.get_many(["a", "b", "missing", "a"]) == {"a": 2, "b": 1}
        assert store.put_many({}) == {}
        assert store.get_many([]) == {}

    def test_scan_pages_and_scan_iter_goes_through_all(self, store: Client) -> None:
        store.put_many({f"k{number:03}": number for number in range(25)} | {"other": 0})
        assert store.scan("k", limit=3) == {"k000": 0, "k001": 1, "k002": 2}
        assert store.scan("k", start_after="k022") == {"k023": 23, "k024": 24}
        assert list(store.scan_iter("k", limit=4)) == [(f"k{number:03}", number) for number in range(25)]
        assert list(store.scan_iter("none")) == []

    def test_stale_reads_need_no_leader(self, store: Client, servers: FakeServers) -> None:
        store.put("a", 1)
        servers.group.elect(None)
        assert store.get("a", consistency="stale") == 1
        assert store.get_many(["a"], consistency="stale") == {"a": 1}
        assert store.scan(consistency="stale") == {"a": 1}

    @pytest.mark.parametrize(
        "call",
        [
            lambda store: store.get("a", timeout_s=0.1),
            lambda store: store.get_versioned("a", timeout_s=0.1),
            lambda store: store.put("a", 1, timeout_s=0.1),
            lambda store: store.append("a", "1", timeout_s=0.1),
            lambda store: store.delete("a", timeout_s=0.1),
            lambda store: store.put_many({"a": 1}, timeout_s=0.1),
            lambda store: store.get_many(["a"], timeout_s=0.1),
            lambda store: store.scan(timeout_s=0.1),
            lambda store: list(store.scan_iter(timeout_s=0.1)),
        ],
    )
    def test_every_call_has_a_timeout_of_its_own(
        self, store: Client, servers: FakeServers, call: Callable[[Client], object]
    ) -> None:
        store.put("a", 1)
        servers.answering = False
        with pytest.raises(Timeout) as timeout:
            call(store)
        assert isinstance(timeout.value, TimeoutError)
        assert timeout.value.outcome == "unknown"

    @pytest.mark.parametrize("is_ray_task", [False, True])
    @pytest.mark.parametrize("is_write", [False, True])
    def test_a_call_has_an_outcome_although_the_sender_thread_is_stalled(
        self, servers: FakeServers, monkeypatch: pytest.MonkeyPatch, is_write: bool, is_ray_task: bool
    ) -> None:
        monkeypatch.setattr(shared_client, "WAIT_GRACE_S", 0)
        monkeypatch.setattr("raft_actors.kv.calls.WAIT_GRACE_S", 0)
        monkeypatch.setattr("raft_actors.kv.calls.Calls.can_release_cpu", lambda _: is_ray_task)
        monkeypatch.setattr("raft_actors.kv.calls.Calls.release_cpu", lambda *_: None)
        resumed, run_once = threading.Event(), GroupClient._run_once
        monkeypatch.setattr(GroupClient, "_run_once", lambda self: resumed.wait(LONG_S) and run_once(self))
        with Client("test", timeout_s=0.05, make_client=lambda: GroupClient("test", servers)) as store:
            try:
                with pytest.raises(Timeout, match="this process was paused") as timeout:
                    store.put("a", 1) if is_write else store.get("a")
            finally:
                resumed.set()
            assert store.get("a", timeout_s=LONG_S) is None  # the sender sends nothing after its deadline
        assert timeout.value.outcome == "unknown"
        assert ("may still happen" in str(timeout.value)) == is_write


class TestSubmitCalls:
    def test_every_blocking_call_has_a_submit_form(self, store: Client) -> None:
        names = ["get", "get_versioned", "put", "append", "delete", "put_many", "get_many", "scan"]
        store.put("s", "s")
        arguments: dict[str, tuple[Any, ...]] = {
            "put": ("a", 1),
            "append": ("s", "t"),
            "put_many": ({"a": 1},),
            "get_many": (["a"],),
            "scan": (),
        }
        futures = [getattr(store, f"submit_{name}")(*arguments.get(name, ("a",))) for name in names]
        results = [future.result(LONG_S) for future in futures]
        assert results[2:6] == [2, 3, True, {"a": 5}]

    def test_a_rejection_is_the_futures_exception(self, store: Client) -> None:
        store.put("a", 1)
        future = store.submit_put("a", 2, if_version=0)
        assert isinstance(future.exception(LONG_S), VersionMismatch)
        with pytest.raises(VersionMismatch):
            future.result(LONG_S)

    def test_a_future_can_be_awaited(self, store: Client) -> None:
        async def main() -> tuple[int, Any]:
            version = await asyncio.wrap_future(store.submit_put("a", "x"))
            return version, await asyncio.wrap_future(store.submit_get("a"))

        assert asyncio.run(main()) == (1, "x")

    def test_get_snapshot_returns_the_decoded_outcome(self, store: Client) -> None:
        """Newer versions of asyncio call this method instead of `result()`."""
        store.put("a", "x")
        read, wrong = store.submit_get("a"), store.submit_append("a", 1)
        wait([read, wrong], LONG_S)
        assert read._get_snapshot() == (True, False, "x", None)
        done, cancelled, result, failure = wrong._get_snapshot()
        assert (done, cancelled, result, type(failure)) == (True, False, None, TypeMismatch)

    def test_submitted_calls_share_batches(self, store: Client, servers: FakeServers) -> None:
        store.put("first", 1)
        servers.group.batches.clear()
        assert len(wait([store.submit_put("a", number) for number in range(300)], LONG_S).done) == 300
        assert len(servers.group.batches) < 100


class TestRejectedBeforeAnythingIsSent:
    def test(self, store: Client, servers: FakeServers) -> None:
        wrong: list[tuple[error_cases.Expected, Any]] = [
            (error_cases.KEY_TOO_LARGE, lambda: store.get("k" * 70_000)),
            (error_cases.VALUE_TOO_LARGE, lambda: store.put("a", b"x" * (2**20 + 1))),
            (error_cases.BATCH_TOO_LARGE, lambda: store.put_many({str(number): b"x" * 2**20 for number in range(9)})),
            (InvalidArgument, lambda: store.put("a", 1, if_version=-1)),
            (InvalidArgument, lambda: store.scan(limit=0)),
            (InvalidArgument, lambda: store.get("a", consistency="strong")),  # type: ignore[arg-type]
        ]
        for error, call in wrong:
            with error_cases.raises(error):
                call()
        assert servers.group.batches == []

    def test_a_group_needs_a_proper_name(self) -> None:
        with error_cases.INVALID_NAME.raises():
            Client("../x")


class TestPickledValues:
    def test_a_value_is_unpickled_in_the_thread_that_takes_the_result(self, store: Client) -> None:
        store.put("a", Opaque())
        future = store.submit_get("a")
        wait([future], LONG_S)
        Opaque.opened_in = None
        assert future.result() == "opened"
        assert future.result() == "opened"
        assert Opaque.opened_in == threading.current_thread().name

    def test_the_default_is_released_in_the_thread_that_takes_the_result(self, store: Client) -> None:
        """Its `__del__` is the caller's code; the sender may hold the future longer than anybody else."""
        store.put("a", 1)
        future = store.submit_get("a", default := Opaque())
        left = weakref.ref(default)
        del default
        assert future.result() == 1
        assert left() is None

    def test_allow_pickle_false_rejects_a_value_that_needs_pickling(self, servers: FakeServers) -> None:
        with client(servers, allow_pickle=False) as given, error_cases.VALUE_NOT_NATIVE.raises():
            given.put("a", Opaque())

    def test_a_forbidden_pickle_does_not_fail_a_read_of_many_keys(self, store: Client, servers: FakeServers) -> None:
        """It is returned still encoded."""
        store.put_many({"a": 1, "b": Opaque(), "c": 3})
        with client(servers, allow_pickle=False) as given:
            found = given.scan()
            assert found == given.get_many(["a", "b", "c"]) == dict(given.scan_iter())
            assert (found["a"], found["b"].kind, found["c"]) == (1, ValueKind.OPAQUE, 3)


class TestNumPyScalars:
    def test_numpy_scalars_work_as_key_value_version_and_limit(self, servers: FakeServers) -> None:
        """They are also recorded as plain values."""
        rows = Rows()
        a, b = np.array(["a", "b"])
        with client(servers, allow_pickle=False, record=rows) as store:
            version = np.int64(store.put(a, np.mean([0.25, 0.75])))
            assert store.put(a, np.int64(7), if_version=version) == 2
            store.append(b, b)
            store.put_many({a: np.float32(0.5)})
            assert store.get(a) == 0.5
            assert store.get_many([a, b]) == {"a": 0.5, "b": "b"}
            assert list(store.scan(a, limit=np.int64(1))) == ["a"]
            assert store.delete(b, if_version=np.int64(3))
        assert [row.get("key") for row in rows.rows] == ["a", "a", "b", None, "a", None, None, "b"]


class TestBlockingCalls:
    def test_in_a_running_event_loop_a_blocking_call_says_what_to_use(
        self, store: Client, servers: FakeServers
    ) -> None:
        async def main() -> None:
            store.put("a", 1)

        with pytest.raises(UseAio, match=r"await store\.aio"):
            asyncio.run(main())
        assert servers.group.batches == []

    def test_a_notebook_cell_may_block_although_it_runs_in_an_event_loop(
        self, store: Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def cell() -> int:
            return store.put("a", 1)

        monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=object))
        assert asyncio.run(cell()) > 0
        monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: None))
        with pytest.raises(UseAio):
            asyncio.run(cell())

    def test_a_futures_callback_may_block(self, store: Client, servers: FakeServers) -> None:
        found: queue.SimpleQueue[object] = queue.SimpleQueue()
        store.put("a", 1)
        servers.holding = True
        store.submit_put("a", 2).add_done_callback(lambda _: found.put(store.get("a")))
        servers.release()  # the put
        servers.release()  # the get in its callback
        assert found.get(timeout=LONG_S) == 2


class TestTheClientItself:
    def test_a_pickle_carries_the_name_and_the_options_only(self, store: Client) -> None:
        store.put("a", 1)
        given = Client("prod", timeout_s=2.5, allow_pickle=False, label="c1")
        data = pickle.dumps(given)
        back = pickle.loads(data)
        assert repr(back) == repr(given) == "<kv.Client of store 'prod', timeout_s=2.5, label='c1'>"
        assert back.__reduce__() == given.__reduce__()
        assert len(pickle.dumps(store)) < 500

    def test_a_pickle_holds_no_client_identity(self) -> None:
        assert pickle.dumps(Client("prod")) == pickle.dumps(Client("prod")), "an identity would travel, and be shared"

    def test_an_unpickled_client_records_if_the_original_did(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Otherwise its writes are missing in the run, and whoever reads them seems to have read what nobody wrote."""
        there = Rows()
        monkeypatch.setattr(endpoint, "find_recorder", lambda group, **_: {"recorded": there}.get(group))
        given = Client("recorded", record=Rows())
        assert pickle.loads(pickle.dumps(given))._calls.records.recorder is there
        assert not pickle.loads(pickle.dumps(Client("recorded")))._calls.records.recorder.enabled

    def test_a_recording_client_can_be_unpickled_without_a_recorder(self) -> None:
        given = Client("prod", record=Rows())
        assert repr(pickle.loads(pickle.dumps(given))) == repr(given)

    def test_a_copy_is_a_client_of_its_own(self, store: Client) -> None:
        other = copy.deepcopy(store)
        other.close()
        assert store.put("a", 1) == 1

    def test_a_closed_client_rejects_calls(self, servers: FakeServers) -> None:
        with client(servers) as given:
            given.put("a", 1)
        with pytest.raises(ClientClosed) as closed:
            given.put("a", 1)
        assert closed.value.outcome == "not_done"

    def test_servers_are_the_handles(self, store: Client) -> None:
        assert store.servers == ["handle 0", "handle 1", "handle 2"]

    def test_an_unknown_group_is_named(self) -> None:
        given = client(FakeServers(FakeGroup(size=0)), connect_timeout_s=0.01)
        with given, pytest.raises(UnknownStore, match=r"kv\.start\('test'\)"):
            _ = given.servers

    def test_without_ray_the_first_call_says_to_call_ray_init(self) -> None:
        assert not sys.modules["ray"].is_initialized()
        with pytest.raises(UnsupportedEnvironment, match=r"ray\.init\(\)"):
            Client("prod").get("a")


class TestRecords:
    @pytest.mark.long
    def test_one_row_per_operation_with_its_outcome(self, servers: FakeServers) -> None:
        recorder = Rows()
        with client(servers, record=recorder, label="c1") as given:
            given.put("a", "four")
            given.get("a")
            given.get("b")
            with pytest.raises(VersionMismatch):
                given.put("a", 1, if_version=0)
            given.put_many({"b": "1", "c": "22"})
            given.scan()
            servers.answering = False
            with pytest.raises(Timeout):
                given.delete("a", timeout_s=0.3)
        columns = ("op", "key", "status", "error", "version", "value_size")
        assert [tuple(row.get(column) for column in columns) for row in recorder.rows] == [
            ("put", "a", "ok", None, 1, 4),
            ("get", "a", "ok", None, 1, 4),
            ("get", "b", "ok", None, None, None),
            ("put", "a", "not_done", "VersionMismatch", 1, 1),
            ("put_many", None, "ok", None, None, 3),
            ("scan", None, "ok", None, None, None),
            ("delete", "a", "unknown", "Timeout", None, None),
        ]
        assert {row["client"] for row in recorder.rows} == {"c1"}
        assert [row["server"] for row in recorder.rows] == [0] * 6 + [None]
        assert len({row["op_id"] for row in recorder.rows}) == 7
        assert all(row["t_invoke"] < row["t_return"] for row in recorder.rows)
        assert recorder.rows[0]["term"] == 1

    def test_an_invalid_call_leaves_no_gap_in_the_operation_numbers(self, servers: FakeServers) -> None:
        """The history checker takes a gap for a lost row, and then cannot decide the run."""
        recorder = Rows()
        with client(servers, record=recorder) as given:
            for timeout_s in (0, -1.0, 86_401, "5"):
                with pytest.raises(ConfigError, match="timeout_s"):
                    given.get("a", timeout_s=timeout_s)
            given.get("a")
            given.get("a")
        assert [row["op_id"].rpartition("-")[2] for row in recorder.rows] == ["1", "2"]

    def test_a_row_has_the_fields_that_the_history_checker_needs(self, servers: FakeServers) -> None:
        recorder = Rows()
        with client(servers, record=recorder) as given:
            given.put("a", "one")
            given.append("a", " two")
            given.get("a")
            given.get("a", consistency="stale")
            given.delete("a", if_version=2)
            given.delete("a")
            given.get("a")
        put, append, get, stale, delete, again, missing = recorder.rows
        one, two = Fingerprint.of("str", b"one"), Fingerprint.of("str", b" two")
        assert [parse_fingerprint(row["value"]) for row in (put, append)] == [one, two]
        assert get["value"] == stale["value"] == str(one + two)
        assert [row.get("found") for row in recorder.rows] == [None, None, True, True, True, False, False]
        assert [row.get("if_version") for row in (put, delete, again)] == [None, 2, None]
        assert [row["consistency"] for row in (get, stale, missing)] == ["linearizable", "stale", "linearizable"]

    @pytest.mark.long
    def test_an_operation_on_several_keys_names_them_unless_they_are_too_many(self, servers: FakeServers) -> None:
        recorder = Rows()
        with client(servers, record=recorder) as given:
            given.put_many({"a": "1", "b": "2"})
            given.get_many(["a", "c"])
            given.scan(limit=1)
            given.put_many({f"key {number}": "" for number in range(PARTS_MAX)})
            given.put_many({f"key {number}": "" for number in range(PARTS_MAX + 1)})
            given.get_many([letter * (PARTS_KEY_CHARS_MAX // 2) for letter in "xyz"])
            given.put_many({})
            servers.answering = False
            with pytest.raises(Timeout):
                given.put_many({"a": "3"}, timeout_s=0.3)
        one, two, three = (str(Fingerprint.of("str", text)) for text in (b"1", b"2", b"3"))
        parts = [row["parts"] for row in recorder.rows]
        assert parts[:3] == [{"a": [1, one], "b": [2, two]}, {"a": [1, one], "c": [0, None]}, {"a": [1, one]}]
        assert recorder.rows[2]["scanned"] == {"prefix": "", "start_after": None, "more": True}
        assert [parts[3] and len(parts[3]), *parts[4:]] == [PARTS_MAX, None, None, {}, {"a": [None, three]}]


def test_get_many_rejects_a_single_string(store: Client) -> None:
    with pytest.raises(InvalidArgument, match="a list"):
        store.get_many("jobs")
