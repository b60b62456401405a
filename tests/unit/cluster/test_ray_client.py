"""How a call through Ray Client ends if its task does not. tests/integration/libraries has the tests on real Ray."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from ray.exceptions import WorkerCrashedError

from raft_actors.cluster.caller import ray_client
from raft_actors.errors import OperationError


@pytest.mark.parametrize(
    ("reports", "cause"),
    [([None], "has not started the task within 0 s"), ([b"", b"a", b"a", b"b"], "WorkerCrashed|worker died")],
    ids=["never begins", "dies after the deadline"],
)
def test_a_task_without_a_result_raises_and_leaves_nothing(
    reports: list[bytes | None], cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray, head = Mock(get=Mock(side_effect=WorkerCrashedError)), Mock(read_from_head=Mock(side_effect=reports))
    for name, fake in {
        "ray": ray,
        "ray_internals": head,
        "_call_pickled": Mock(),
        "NodeAffinitySchedulingStrategy": Mock(),
        "environment_for_keeper": Mock(return_value=({}, [])),
        "wait_for_all": lambda *_: head.read_from_head.call_count == len(reports),
    }.items():
        monkeypatch.setattr(ray_client, name, fake)
    shown: list[str] = []
    with pytest.raises(OperationError, match=cause) as failure:
        ray_client.run_as_task(print, shown.append, timeout_s=0)
    assert (failure.value.outcome, failure.value.retryable) == ("unknown", True)
    assert shown == (["a", "b"] if reports[1:] else [])
    assert (ray.cancel.call_count, head.delete_from_head.call_count) == (1, 1)
