"""The error classes: their `outcome` and `retryable`, and that they survive pickling, Ray's wrapper and encoding."""

from __future__ import annotations

import inspect
import pickle

import cloudpickle
import pytest
from ray.exceptions import RayTaskError

import raft_actors
from raft_actors import kv, serve
from raft_actors.errors import Outcome, RaftActorsError
from raft_actors.kv import errors
from raft_actors.kv.errors import (
    LEASE_TTL_INVALID,
    RATE_EXCEEDED,
    TYPE_MISMATCH,
    VERSION_MISMATCH,
    AnswerMalformed,
)
from raft_actors.kv.protocol.encoded import pack
from raft_actors.kv.protocol.results import REJECTION_CODES, decode_version, encode_number, encode_rejection
from raft_actors.serve.task_records import TaskRecord

pytestmark = pytest.mark.quick

EXPORTED = [*(getattr(each, name) for each in (raft_actors, kv.errors) for name in each.__all__), *vars(serve).values()]
ALL = list(dict.fromkeys(each for each in EXPORTED if inspect.isclass(each) and issubclass(each, Exception)))
REJECTIONS = [each for each in vars(errors).values() if isinstance(each, errors.Rejection)]
UNKNOWN = {
    *("Interrupted", "ChangesLost"),
    *("RaftActorsError", "StartFailed", "StartTimeout", "PeerFailed", "StorageError", "BucketError"),
    *("TaskFailed", "ResultDropped", "FlushFailed", "Timeout", "TimeLimitReached"),
}
RETRYABLE = {
    *("ServiceUnavailable", "Timeout", "NoQuorum", "HeadUnreachable", "Overloaded", "LogFull", "DiskFull"),
    *("UnknownStore", "StartTimeout", "FlushFailed", "Conflict", "Empty", "Full", "StoreFull", "RateExceeded"),
}


def example(cls: type[RaftActorsError]) -> RaftActorsError:
    """Returns an error in which every attribute differs from its class's default."""
    outcome: Outcome = "not_done" if cls.default_outcome == "unknown" else "unknown"
    return cls("what to do", outcome=outcome, retryable=not cls.default_retryable, code="Case", seconds=3)


def attributes(error: RaftActorsError) -> tuple[object, ...]:
    return error.message, error.details, error.outcome, error.retryable, error.code


def test_all_errors_derive_from_raft_actors_error() -> None:
    assert kv.RaftActorsError is raft_actors.RaftActorsError
    assert all(issubclass(each, RaftActorsError) for each in ALL)


def test_only_a_call_that_ran_out_of_time_raises_an_os_error() -> None:
    """`TimeoutError` is an `OSError`."""
    assert {each for each in ALL if issubclass(each, OSError)} == {kv.Timeout, kv.errors.StartTimeout}


def test_a_stored_error_whose_class_is_gone_is_unreadable_and_a_task_keeps_its_text() -> None:
    stored = (
        kv.Client("test").encode(serve.ResultDropped("it was lost")).data.replace(b"ResultDropped", b"ResultMissing")
    )
    with pytest.raises(kv.errors.ValueUnreadable):
        kv.decode(kv.types.Encoded(stored))
    record = TaskRecord(name="add", created_at=0.0, status="FAILURE", error="Gone: it was lost", result=stored)
    assert (type(found := record.decoded_result(True)), str(found)) == (serve.TaskFailed, "Gone: it was lost")


@pytest.mark.parametrize("cls", ALL, ids=lambda cls: cls.__name__)
class TestEveryError:
    def test_the_default_outcome_is_as_documented(self, cls: type[RaftActorsError]) -> None:
        assert cls("what to do").outcome == ("unknown" if cls.__name__ in UNKNOWN else "not_done")

    def test_the_default_of_retryable_is_as_documented(self, cls: type[RaftActorsError]) -> None:
        assert cls("what to do").retryable is (cls.__name__ in RETRYABLE)

    @pytest.mark.parametrize("pickler", [pickle, cloudpickle], ids=["pickle", "cloudpickle"])
    def test_an_error_survives_pickling(self, cls: type[RaftActorsError], pickler: object) -> None:
        error = example(cls)
        copy = pickle.loads(pickler.dumps(error))  # type: ignore[attr-defined]
        assert type(copy) is cls
        assert (str(copy), attributes(copy)) == (str(error), attributes(error))

    def test_an_error_can_be_raised_as_a_wrapping_subclass(self, cls: type[RaftActorsError]) -> None:
        """Ray re-raises a task's error as an instance of a class made of its own error and the task's."""
        cause = example(cls)

        class TaskError(Exception):
            pass

        class Dual(TaskError, cls):  # type: ignore[valid-type,misc]
            def __init__(self, cause: RaftActorsError) -> None:
                self.cause = cause
                self.args = (cause,)

            def __getattr__(self, name: str) -> object:
                return getattr(self.cause, name)

        with pytest.raises(cls) as caught:
            raise Dual(cause)
        assert str(caught.value) == str(cause)
        for name, value in cause.details.items():
            assert getattr(caught.value, name) == value
        assert attributes(caught.value) == attributes(cause)

    def test_an_error_survives_rays_own_wrapper(self, cls: type[RaftActorsError]) -> None:
        cause = example(cls)
        sent = RayTaskError("task", "traceback", cause).to_bytes()
        raised = RayTaskError.from_bytes(sent).as_instanceof_cause()
        assert isinstance(raised, cls)
        assert attributes(raised) == attributes(cause)


class TestRejectionsTravelInResults:
    def test_every_rejection_has_one_code(self) -> None:
        assert len(REJECTION_CODES) == len(REJECTIONS)
        assert REJECTION_CODES.keys() <= set(range(1, 256))
        assert set(REJECTION_CODES.values()) == set(REJECTIONS)
        assert len({each.code for each in REJECTIONS}) == len(REJECTIONS)

    @pytest.mark.parametrize("rejection", REJECTIONS, ids=lambda each: each.code)
    def test_an_encoded_rejection_is_raised_unchanged(
        self, rejection: errors.Rejection[kv.errors.OperationRejected]
    ) -> None:
        error = rejection.of(**{name: number for number, name in enumerate(rejection.detail_names, 1)})
        assert isinstance(error, kv.errors.OperationRejected)
        assert attributes(pickle.loads(pickle.dumps(error))) == attributes(error)
        with pytest.raises(rejection.error) as caught:
            decode_version(encode_rejection(error))
        assert (str(caught.value), caught.value.details) == (str(error), error.details)
        assert caught.value.outcome == "not_done"

    def test_messages_give_durations_in_seconds(self) -> None:
        ttl = LEASE_TTL_INVALID.of(ttl_ms=1_500, ttl_ms_min=5_000, ttl_ms_max=86_400_000)
        assert "ttl_s=1.5 is outside the allowed range for a lease: pass a ttl_s from 5 to 86400 seconds" in str(ttl)
        assert "after 2.5 s:" in str(RATE_EXCEEDED.of(wait_ms=2_500))

    def test_details_are_attributes(self) -> None:
        assert VERSION_MISMATCH.of(current=7, expected=5).current == 7
        assert TYPE_MISMATCH.of(stored="missing", given="str").stored == "missing"

    @pytest.mark.parametrize(
        "result",
        [
            b"",
            b"\xff",
            pack(),
            pack(None),
            pack(99),
            pack(True, 1),
            pack("0", 1),
            pack(5, 1),
            pack(5, 1, 2, 3),
            pack(5, 1, b"x"),
            pack(0),
            pack(0, 0),
            pack(0, -1),
            pack(0, b"1"),
            encode_number(1)[:-1],
            encode_number(1) + b"\x00",
        ],
    )
    def test_a_malformed_answer_leaves_the_outcome_unknown(self, result: bytes) -> None:
        with pytest.raises(AnswerMalformed) as caught:
            decode_version(result)
        assert caught.value.outcome == "unknown"
