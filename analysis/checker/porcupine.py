"""Exports a history for a second opinion from Porcupine, an independent checker (github.com/anishathalye/porcupine).

A *history* is the recorded operations of a store's clients. Calls that definitely had no effect are left out. The user
supplies the model in Go.

`json.Unmarshal` reads each line into an `Operation`, and ignores our extra field `Client`:

    {"ClientId": 0, "Client": "c1", "Input": {"op": "put", "key": "k", "value": "a", "if_version": 3},
     "Call": 17, "Output": {"status": "ok", "version": 4}, "Return": 29}

- `ClientId`: a client of Porcupine waits for its answer before it asks again, and ours need not. So one of our clients
  gets as many ids as it has overlapping calls. An id is not used again after a call of unknown outcome.
- `Input`: `value` of put and append only. `if_version` where there was a condition. `version_max` for a delete that
  removes no higher version, such as an expiry.
- `Output` by what happened. get: `found`, `version`, and `value` if found. put, append: `version`. delete: `found`,
  null where it was not written down. A rejection has the status `version_mismatch`, with `current` (0: missing; null:
  not written down), or `wrong_type`. A call of unknown outcome has the status `unknown` and nothing else, and its
  `Return` is later than anything in the history; a model must let it change the state or not.
- A value: a text as it is; null, where it was not written down; all else as {"type": ..., "text": ...} or, for what is
  made of values, {"type": ..., "items": [...]}, so that 1, 1.0, true, "1" and b"1" stay apart.
- A run has hashes for values: {"type": "hash", "kind": "str", "bytes": 3, "digest": "5d1c...e07a"}. Equal values of one
  key have equal ones. Of the result of an append, a model knows only the kind and the sum of the bytes.
- A run with `record_values` has {"type": "fingerprint", "kind": "str", "bytes": 3, "number": "0...616263"} instead, of
  32 hexadecimal digits. If b is appended to a, the number becomes a * 256^bytes(b) + b modulo the prime 2^128 - 159.
"""

from __future__ import annotations

import json
from collections.abc import Hashable, Iterable
from typing import IO, Any

from raft_actors.analysis.checker.history import (
    UNSEEN,
    Call,
    Deleted,
    Found,
    Mismatch,
    Op,
    Outcome,
    Result,
    Written,
    WrongType,
    lanes,
    occupied_until,
)
from raft_actors.common.checks import checked
from raft_actors.errors import WrongArgumentType
from raft_actors.recording.fingerprints import DIGITS, Fingerprint, ValueHash


@checked()
def write_porcupine(calls: Iterable[Call], file: IO[str]) -> int:
    """Writes a history for the Porcupine checker, sorted by invocation.

    Args:
        calls: The calls, as `run_calls` returns them. Times must be in nanoseconds.
        file: An open text file.

    Returns:
        The number of lines written.

    Raises:
        ConfigError: `calls` contains something other than `Call` objects.
    """
    listed: list[Any] = list(calls) if hasattr(calls, "__iter__") else [calls]
    if not all(isinstance(call, Call) for call in listed):
        raise WrongArgumentType("pass the calls of a history, as `analysis.run_calls(run)` returns them")
    written = sorted((call for call in listed if call.outcome is not Outcome.NOT_DONE), key=lambda call: call.invoked)
    moments = [moment for call in written for moment in (call.invoked, call.returned) if moment is not None]
    after_all = max(moments, default=0) + 1
    client_ids: dict[tuple[str, int], int] = {}
    for call, lane in zip(written, lanes(written), strict=True):
        end = occupied_until(call)
        line = {
            "ClientId": client_ids.setdefault((call.client, lane), len(client_ids)),
            "Client": call.client,
            "Input": _input(call),
            "Call": call.invoked,
            "Output": {"status": "unknown"} if call.outcome is Outcome.UNKNOWN else _output(call.result),
            "Return": after_all if end is None else end,
        }
        file.write(json.dumps(line) + "\n")
    return len(written)


def _input(call: Call) -> dict[str, Any]:
    asked: dict[str, Any] = {"op": call.op.value, "key": call.key}
    if call.op in (Op.PUT, Op.APPEND):
        asked["value"] = _value(call.value)
    if call.if_version is not None:
        asked["if_version"] = call.if_version
    if call.version_max is not None:
        asked["version_max"] = call.version_max
    return asked


def _output(result: Result | None) -> dict[str, Any]:
    match result:
        case Found(version=0):
            return {"status": "ok", "found": False, "version": 0}
        case Found(value=value, version=version):
            return {"status": "ok", "found": True, "version": version, "value": _value(value)}
        case Written(version=version):
            return {"status": "ok", "version": version}
        case Deleted(found=found, version=None):
            return {"status": "ok", "found": found}
        case Deleted(found=found, version=version):
            return {"status": "ok", "found": found, "version": version}
        case Mismatch(current=current):
            return {"status": "version_mismatch", "current": current}
        case WrongType():
            return {"status": "wrong_type"}
        case None:
            raise AssertionError("an outcome that is OK, and no result")


def _value(value: Hashable) -> Any:
    if value is UNSEEN:
        return None
    match value:
        case str():
            return value
        case Fingerprint(kind=kind, size_bytes=size_bytes, number=number):
            return {"type": "fingerprint", "kind": kind, "bytes": size_bytes, "number": f"{number:0{DIGITS}x}"}
        case ValueHash(kind=kind, size_bytes=size_bytes, digest=digest):
            return {"type": "hash", "kind": kind, "bytes": size_bytes, "digest": digest}
        case bytes():
            return {"type": "bytes", "text": value.hex()}
        case tuple():
            return {"type": "tuple", "items": [_value(item) for item in value]}
        case frozenset():  # sorted, so that equal sets look equal
            return {"type": "frozenset", "items": sorted((_value(item) for item in value), key=json.dumps)}
        case _:
            return {"type": type(value).__name__, "text": repr(value)}
