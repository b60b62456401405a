"""What holds for every public error: its `outcome` and `retryable`, and that it survives pickling and Ray's wrapper."""

from __future__ import annotations

import pickle

import cloudpickle
import pytest
from ray.exceptions import RayTaskError

from raft_actors import kv
from raft_actors.errors import Outcome, RaftActorsError

UNKNOWN = {
    *("Interrupted", "ChangesLost", "SafetyViolation"),
    *("RaftActorsError", "StartFailed", "StartTimeout", "PeerFailed", "StorageError", "BucketError"),
    *("TaskFailed", "ResultDropped", "FlushFailed", "Timeout", "TimeLimitReached", "Counterexample"),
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


class ErrorContract:
    """A subclass is parametrized with `cls`."""

    def test_it_derives_from_raft_actors_error(self, cls: type[Exception]) -> None:
        assert issubclass(cls, RaftActorsError)

    def test_only_a_call_that_ran_out_of_time_raises_an_os_error(self, cls: type[Exception]) -> None:
        """`TimeoutError` is an `OSError`."""
        assert issubclass(cls, OSError) is (cls in (kv.Timeout, kv.errors.StartTimeout))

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
