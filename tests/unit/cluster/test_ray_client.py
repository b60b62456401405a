"""The timeouts of a call through Ray Client, on a fake Ray. tests/integration/libraries has the tests on real Ray."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from ray.exceptions import RayError, WorkerCrashedError

from raft_actors import backends, kv
from raft_actors.cluster import deadline
from raft_actors.cluster.caller import first_write, group, ray_client, shutdown
from raft_actors.errors import OperationError, StartTimeout, Timeout, UnknownStore
from raft_actors.kv import stand_ins


class FakeCluster:
    """Runs the driver's task `begins_s` after its submission, on a clock that only the driver's waits advance."""

    def __init__(self) -> None:
        self.now_s, self.begins_s = 0.0, 3.0
        self.keys: dict[str, bytes] = {}
        self.task: Callable[[], Any] = Mock()
        self.ray = Mock(get=lambda _: self.task(), wait=lambda refs, timeout: (refs * self.wait(refs, timeout), []))

    def submit(self, pickled: bytes) -> None:
        self.task = pickle.loads(pickled)

    def wait(self, _: object, timeout_s: float) -> bool:
        self.now_s += timeout_s
        return self.now_s >= self.begins_s


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    cluster = FakeCluster()
    for name, fake in {
        "ray": cluster.ray,
        "ray_internals": Mock(
            read_from_head=cluster.keys.get,
            write_to_head=lambda key, text: cluster.keys.update({key: text.encode()}),
            delete_from_head=lambda key: cluster.keys.pop(key, None),
        ),
        "_call_pickled": Mock(options=lambda **_: Mock(remote=cluster.submit)),
        "only_on": Mock(return_value={}),
        "environment_for_keeper": Mock(return_value=({}, [])),
        "wait_for_all": cluster.wait,
    }.items():
        monkeypatch.setattr(ray_client, name, fake)
    monkeypatch.setattr("ray.wait", cluster.ray.wait)
    monkeypatch.setattr("ray.cancel", cluster.ray.cancel)
    monkeypatch.setattr(deadline, "time", Mock(monotonic=lambda: cluster.now_s))
    monkeypatch.setattr(backends, "is_ray_client", lambda: True)
    return cluster


@pytest.mark.parametrize(
    ("given", "left"), [(10, pytest.approx(6, abs=0.3)), (None, None), (kv.USE_DEFAULT, kv.USE_DEFAULT)], ids=repr
)
def test_the_task_gets_the_rest_of_a_given_timeout(cluster: FakeCluster, given: Any, left: object) -> None:
    assert ray_client.run_as_task(lambda left_s, _: left_s, given) == left
    assert not cluster.keys


def test_a_task_that_has_ended_is_not_cancelled(cluster: FakeCluster) -> None:
    """Ray 2.61 could abort the process."""
    assert ray_client.run_as_task(lambda *_: "result") == "result"
    with pytest.raises(ZeroDivisionError):
        ray_client.run_as_task(lambda *_: 1 / 0)
    cluster.ray.cancel.assert_not_called()


@pytest.mark.parametrize(
    ("call", "error", "outcome"),
    [
        (lambda: kv.status(timeout_s=2), Timeout, "not_done"),
        (lambda: kv.connect(connect_timeout_s=2), Timeout, "not_done"),
        (lambda: group.connect("x", connect_timeout_s=2), Timeout, "not_done"),
        (lambda: kv.start(start_timeout_s=2, on_progress=print), StartTimeout, "unknown"),
        (lambda: group.start("x", Mock, start_timeout_s=2, on_progress=print), StartTimeout, "unknown"),
    ],
)
def test_a_late_task_does_not_delay_the_caller_and_does_nothing(
    cluster: FakeCluster, call: Callable[[], object], error: Any, outcome: str
) -> None:
    with pytest.raises(error, match="no result after 2 s") as failure:
        call()
    assert (failure.value.outcome, cluster.now_s) == (outcome, pytest.approx(2, abs=0.3))
    assert (cluster.task(), cluster.keys, cluster.ray.cancel.call_count) == (None, {}, 1)


def test_the_task_starts_connects_and_stops_for_the_driver(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_in_the_cluster(_: object) -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(backends, "is_ray_client", lambda: False)
            patch.setattr(
                backends, "group_options", lambda *_, **__: dict.fromkeys(["record_dir", "faults", "storage_path"])
            )
            patch.setattr(first_write, "start_and_write", lambda *_: "resumed")
            patch.setattr(shutdown, "stop_group", stop_group)
            return cluster.task()

    cluster.ray.get, stop_group, lock = run_in_the_cluster, Mock(), threading.Lock()
    with stand_ins.scoped_on_ray("jobs"):  # which cannot be pickled, like the lock
        store = kv.start("jobs", allow_pickle=False, on_progress=lambda _: lock.locked())
        assert (store.began, store.group, store._requests.allow_pickle) == ("resumed", "jobs", False)
        assert repr(kv.connect("jobs", timeout_s=2, label="a")) == "<kv.Client of store 'jobs', timeout_s=2, label='a'>"
        kv.shutdown("jobs", delete_data=True)
    machine: Any = object
    group.start("tally", machine).shutdown(flush=False)
    assert [(each.args, each.kwargs["delete_data"], each.kwargs["flush"]) for each in stop_group.call_args_list] == [
        (("jobs",), True, True),
        (("tally",), False, False),
    ]


@pytest.mark.usefixtures("cluster")
def test_a_client_of_a_tests_store_cannot_be_passed_to_a_later_tests_task() -> None:
    with stand_ins.scoped_on_ray("jobs"):
        client = pickle.loads(pickle.dumps(kv.Client("jobs")))  # as the task returns it
    with pytest.raises(UnknownStore, match="has ended"):
        pickle.dumps(client)


def test_a_task_that_reports_may_outlast_the_deadline_and_its_death_raises(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports, shown = [b"", b"a", b"a", b"b"], list[str]()
    monkeypatch.setattr(ray_client.ray_internals, "read_from_head", lambda _: reports.pop(0))  # type: ignore[attr-defined]
    cluster.begins_s, cluster.ray.get = 0.9, Mock(side_effect=WorkerCrashedError)
    with pytest.raises(OperationError, match=r"WorkerCrashed|worker died") as failure:
        ray_client.run_as_task(print, 0, on_progress=shown.append)
    assert (failure.value.outcome, failure.value.retryable, shown, cluster.keys) == ("unknown", True, ["a", "b"], {})


@pytest.mark.parametrize(
    "call", [lambda: kv.status(timeout_s=2), lambda: kv.start(start_timeout_s=2, on_progress=print)]
)
def test_a_timeout_while_the_node_is_inspected_is_not_reported_as_a_missing_package(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, call: Callable[[], object]
) -> None:
    def time_out_during_inspection(*_: object) -> tuple[dict[str, Any], list[str]]:
        cluster.now_s += 2.01
        return {}, []  # without an answer, no package is known to be missing

    monkeypatch.setattr(ray_client, "environment_for_keeper", time_out_during_inspection)
    cluster.begins_s, cluster.ray.get = 0.0, Mock(side_effect=RayError("No module named 'raft_actors'"))
    with pytest.raises((Timeout, StartTimeout), match="no result after 2 s"):
        call()
    assert (cluster.task(), cluster.keys) == (None, {})
