"""Encodes the *records*: the keys that say how recent calls have ended, so that a repeated call does not run twice.

One record holds the *endings* of calls that were committed together. Suppose that the record number 42 (hex 2a) has the
call A, which has returned 7, the call B, which has returned 1 kB, and the call C, which is still open:

    path (layout.py)    value
    000000000000002a    [age_ms, start_ms, {"A": the bytes of 7,
                                            "B": ["returned", ("r/2a-1-0",), None],
                                            "C": ["partial", None, None]}]
    r/2a-1-0            the first and only chunk of B's result

commit/remembered_calls.py decides which results get keys of their own, and how long a record stays.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from raft_actors.addons.durable_actors.layout import damaged


@dataclass(slots=True, eq=False)
class RecordedEnding:
    """How one call has ended, as the actor remembers it in order to answer a repeat of the call."""

    kind: Literal["returned", "raised", "partial"]
    """"partial": the call had not ended yet, but some of its changes were saved."""
    data: bytes | None = None
    """The encoded result or exception. None: it could not be encoded, or is no longer kept."""
    once_fingerprint: str | None = None
    """The fingerprint of the arguments of a `once` call. None: the call is identified by Ray's task id."""
    paths: tuple[str, ...] = ()
    """Where the chunks of `data` are stored, if `data` is too large to be part of the record."""
    task_id: str | None = None
    """Ray's id of an entity's `once` call. A deletion of the entity forgets the `once` id, but keeps this task id, so
    that Ray's retry of the call is still recognised."""
    was_raised: bool = False
    """Whether this process has raised the exception to the caller. Only then can a repeat of the call count as a retry
    by Ray's `retry_exceptions`, which has to run again (calls/decision.py). This is not stored."""
    is_stream: bool = False
    """Whether this is the ending of a generator's call, whose items may be large. This is not stored."""
    is_resumable: bool = False
    """Whether this is the partial ending of a call of a `kv.resumable` method. commit/remembered_calls.py must not
    shrink such an ending to the hash of its id, which would mean a finished call. This is not stored."""

    def encode(self) -> bytes | list[object]:
        """Returns one of two shapes:

        - the usual call, with a small result and without `kv.once`: only the result's bytes
        - any other call: [kind, the paths of the chunks or else the data, the fingerprint of the arguments], to which
          a `task_id` is added
        """
        if self.kind == "returned" and self.data is not None and self.once_fingerprint is None and not self.paths:
            return self.data
        fields: list[object] = [self.kind, self.paths or self.data, self.once_fingerprint]
        if self.task_id:
            fields.append(self.task_id)
        return fields

    @staticmethod
    def decode(value: Any, stored: Mapping[str, Any]) -> RecordedEnding:
        """Reverses `encode`. `stored`: the records' subtree, by path. If a chunk is gone, `data` is None."""
        match value:
            case bytes():
                return RecordedEnding("returned", value)
            case [kind, data_or_paths, fingerprint, *rest]:
                ending = RecordedEnding(kind, once_fingerprint=fingerprint)
                if rest and isinstance(rest[0], str):
                    ending.task_id = rest[0]
                if isinstance(data_or_paths, bytes):
                    ending.data = data_or_paths
                elif isinstance(data_or_paths, tuple) and all(path in stored for path in data_or_paths):
                    ending.paths = data_or_paths
                    ending.data = b"".join(stored[path] for path in ending.paths)
                return ending
            case _:
                raise damaged("records")


class CallsRecord(NamedTuple):
    """The ids and endings of calls that were committed together."""

    number: int
    """Counts the actor's records. It is the last part of the key."""
    age_ms: int
    """The actor's *age* at the commit: for how long its processes had run in all (commit/remembered_calls.py)."""
    start_ms: int
    """The actor's age when the instance that made the commit loaded the state. This tells the records of different
    instances apart, because those from before a restart stay for the option `keep_after_start_s`."""
    endings: dict[str, RecordedEnding]

    @property
    def name(self) -> str:
        return f"{self.number:016x}"

    def encode(self) -> list[Any]:
        return [self.age_ms, self.start_ms, {call_id: ending.encode() for call_id, ending in self.endings.items()}]

    @staticmethod
    def decode(name: str, values: Mapping[str, Any]) -> CallsRecord:
        """`values`: the records' subtree, by path. Raises `ValueUnreadable`."""
        with contextlib.suppress(ValueError):
            match values[name]:
                case [int(age_ms), int(start_ms), dict(stored), *_]:
                    endings = {call_id: RecordedEnding.decode(ending, values) for call_id, ending in stored.items()}
                    return CallsRecord(int(name, 16), age_ms, start_ms, endings)
                case _:
                    pass
        raise damaged("records")
