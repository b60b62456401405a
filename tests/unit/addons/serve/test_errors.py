"""The errors of Serve tasks."""

from __future__ import annotations

import inspect

import pytest

from raft_actors import kv, serve
from raft_actors.addons.serve.task_records import TaskRecord
from tests.support.kv.error_contract import ErrorContract

ALL = [each for each in vars(serve).values() if inspect.isclass(each) and issubclass(each, Exception)]


@pytest.mark.parametrize("cls", ALL, ids=lambda cls: cls.__name__)
class TestEveryError(ErrorContract):
    pass


def test_a_stored_error_whose_class_is_gone_is_unreadable_and_a_task_keeps_its_text() -> None:
    stored = (
        kv.Client("test").encode(serve.ResultDropped("it was lost")).data.replace(b"ResultDropped", b"ResultMissing")
    )
    with pytest.raises(kv.errors.ValueUnreadable):
        kv.decode(kv.types.Encoded(stored))
    record = TaskRecord(name="add", created_at=0.0, status="FAILURE", error="Gone: it was lost", result=stored)
    assert (type(found := record.decoded_result(True)), str(found)) == (serve.TaskFailed, "Gone: it was lost")
