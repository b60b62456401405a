"""The data that tasks keep in a store, and its key names (docs/internals/formats.md).

A task consists of a queue item, which holds the arguments, and a record, whose key contains the queue's name and the
task's id. The record itself is never pickled, so a task's status can be read even if its arguments or its result
cannot. The record does not expire while the item exists.

A task must be able to finish in a full store, or the queue would never drain. So a finished record has a *shortened*
form, which fits in the space that removing the task's item frees.

The names in the store are:

    serve/QUEUE                   the queue: one item [args, kwargs] for each task, with the task's id as its key
    serve/records/QUEUE/TASK_ID   a `TaskRecord`
    serve/consumers/QUEUE/NAME    a consumer's report
"""

from __future__ import annotations

import traceback
from dataclasses import dataclass, fields, replace
from typing import Any, Final, Literal, Self, TypeAlias
from urllib.parse import quote

from raft_actors.addons.serve.errors import ResultDropped, TaskFailed
from raft_actors.errors import IncompatibleVersion, OperationError
from raft_actors.kv.client import AsyncClient
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.values import decode
from raft_actors.network.names import shell_command

FORMAT: Final = 1
TEXT_CHARACTERS_MAX: Final = 50_000
"""Maximum length of an error, a traceback or arguments as text. A dead letter's four such texts fit in 1 MiB."""
SHORT_ERROR_BYTES_MAX: Final = 200
"""Maximum size of the error in a shortened record. Removing the smallest item frees over 400 bytes of the quota, and
the record's expiry uses about 100."""
DROPPED: Final = "result dropped"
"""The `error` of a task whose result did not fit in the store. No exception's description equals this text."""

TaskStatus: TypeAlias = Literal["PENDING", "SUCCESS", "FAILURE", "REVOKED"]


def store_queue_name(queue_name: str) -> str:
    return f"serve/{queue_name}"


def task_key(queue_name: str, task_id: str) -> str:
    """Returns the key of a task's record. It escapes as little as possible: the record's expiry counts the key against
    the quota a second time, and that must fit in the space that removing the item frees."""
    return f"serve/records/{queue_name.replace('%', '%25').replace('/', '%2F')}/{task_id}"


def legacy_task_key(task_id: str) -> str:
    """Where development versions kept the record, without its queue. No new task gets such a key, but release
    1.0.0 stores the result of an existing task there."""
    return f"serve/tasks/{task_id}"


def task_keys(queue_name: str, task_id: str) -> tuple[str, str]:
    """Returns the keys at which a task's record may be."""
    return task_key(queue_name, task_id), legacy_task_key(task_id)


def consumers_prefix(queue_name: str) -> str:
    return f"serve/consumers/{quote(queue_name, safe='')}/"


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskRecord:
    """The state of one task."""

    name: str
    created_at: float
    """Seconds since 1970, by the producer's clock."""
    status: TaskStatus = "PENDING"
    runs: int = 0
    """How many runs have begun. To save a write, the first run is recorded only if it raises. After a crash, the
    queue's count of the item's claims shows that there was a first run."""
    has_raised: bool = False
    """Whether the latest run has ended in an exception."""
    error: str | None = None
    """The type and message of a failed task's exception."""
    result: bytes | None = None
    """The encoded result or exception; None: there is none, or the exception could not be stored."""
    time_limit_s: float | None = None
    """The task's own limit for one run. None is not stored, so that no rewrite makes a legacy record grow."""

    @classmethod
    def from_stored(cls, stored: dict[str, Any]) -> Self:
        """Raises `IncompatibleVersion`."""
        if stored["format"] > FORMAT:
            raise IncompatibleVersion(
                f"the stored task has format {stored['format']}, but this version reads only formats up to {FORMAT}: "
                "upgrade raft-actors in this process"
            )
        return cls(**{field.name: stored[field.name] for field in fields(cls) if field.name in stored})

    def stored(self) -> dict[str, Any]:
        stored = {"format": FORMAT, **{field.name: getattr(self, field.name) for field in fields(self)}}
        if self.time_limit_s is None:
            del stored["time_limit_s"]
        return stored

    def succeeded(self, result: Any, store: AsyncClient) -> Self:
        """Returns the record with this result. Raises the errors of `store.encode`."""
        return self._with(result, store, status="SUCCESS")

    def failed(self, failure: BaseException, store: AsyncClient) -> Self:
        """Returns the record with this exception, or with its text alone if the store cannot hold it."""
        record = replace(self, status="FAILURE", error=describe(failure))
        try:
            return record._with(failure, store)
        except OperationError:
            return record

    def _with(self, result: Any, store: AsyncClient, **changes: Any) -> Self:
        record = replace(self, result=store.encode(result).data, **changes)
        store.encode(record.stored())  # the result may fit by itself, but not together with the other fields
        return record

    def shortened(self) -> Self:
        """Returns a form of this finished record that needs less space than removing the task's item frees."""
        error = (self.error or DROPPED).encode()[:SHORT_ERROR_BYTES_MAX].decode(errors="ignore")
        return replace(self, status="FAILURE", error=error, result=None)

    def decoded_result(self, allow_pickle: bool) -> Any:
        """Returns the result, the exception, or None. Only an unreadable result raises `ValueUnreadable`."""
        if self.error == DROPPED:
            return ResultDropped(
                "the task has run, but the store had no space for its result: delete data, or raise the store's size "
                f"limit with {shell_command(None, 'quota')}"
            )
        stand_in = None if self.error is None else TaskFailed(self.error)
        try:
            return stand_in if self.result is None else decode(Encoded(self.result), allow_pickle)
        except ValueUnreadable:
            if stand_in is None:
                raise
            return stand_in


def describe(failure: BaseException) -> str:
    """Returns the type and message of an exception, as in the last line of a traceback."""
    return text_of("".join(traceback.format_exception_only(failure)).strip())


def text_of(value: object) -> str:
    """Returns `str(value)` in a form that the store can hold. The middle of a long text is left out."""
    try:
        text = str(value).encode(errors="backslashreplace").decode()
    except Exception as failure:  # a user's __repr__ may raise anything
        return f"<str() raised {type(failure).__name__}>"
    half = TEXT_CHARACTERS_MAX // 2
    return text if len(text) <= TEXT_CHARACTERS_MAX else f"{text[:half]} ... {text[-half:]}"
