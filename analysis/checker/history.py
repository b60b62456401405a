"""Converts the recorded operations of a store's clients into a *history*, the input of the linearizability checkers.

A history is a list of `Call`s. Each is one operation on one key, with its start and end time, arguments and result, so
a `put_many` of three keys becomes three calls. Values are recorded as *fingerprints*
(raft_actors/recording/fingerprints.py).

`calls_of` does the conversion, from the rows of a run's `ops` (raft_actors/recording/schema.py). The row of an
operation on several keys has more columns:

    parts       {key: [version, fingerprint]} for each key written or found; a commit's delete has no fingerprint
    otherwise   the same for the other branch of a commit without an answer
    conditions  {key: version} that a commit required; if it has failed, the one that the key did not have
    scanned     the range of keys that a scan or a `delete_prefix` covered

`lanes` lays overlapping calls out in rows, for plots and exports.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property, partial
from itertools import groupby
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors.analysis.checker.absences import needed_keys
from raft_actors.analysis.checker.deadline import NO_DEADLINE, CheckDeadline
from raft_actors.analysis.terminal import printable
from raft_actors.recording.fingerprints import APPENDABLE_KINDS, Fingerprint, ValueHash, parse_fingerprint
from raft_actors.recording.schema import INT64_MAX, NEW_BYTES, UNKNOWN_VALUE

ValueClass: TypeAlias = tuple[type, Hashable]
_APPENDABLE: Final = (str, bytes, tuple)
_PUT_MANY: Final = "put_many"
_COMMIT: Final = "commit"
_COMPARE: Final = "compare"
_ADD: Final = "add"
_DELETE_PREFIX: Final = "delete_prefix"
_SEVERAL_READ: Final = ("get_many", "scan")
TTL_SHARE_MIN: Final = 0.9
TTL_ROUNDING_MS: Final = 10
"""A key stays for at least this share of its time to live, less these milliseconds. That allows for a leader whose
clock runs faster than the run's, and counts whole milliseconds."""
COMPUTED: Final = ("VersionMismatch", "TypeMismatch")
"""The error codes that depend on the key's content, and so are results that a checker can verify."""


class Op(Enum):
    """The operations on one key."""

    GET = "get"
    PUT = "put"
    APPEND = "append"
    DELETE = "delete"


class Outcome(Enum):
    """How a call ended."""

    OK = "ok"
    """The store executed the call. This includes a call that the store's rules rejected, such as a version mismatch."""
    NOT_DONE = "not_done"
    """The call did not take effect and never will."""
    UNKNOWN = "unknown"
    """The call takes effect at most once, at any time after its invocation."""


class _Unseen:
    """A value that was not recorded."""

    def __repr__(self) -> str:
        return "?"


UNSEEN: Final = _Unseen()


def class_of(value: Hashable) -> ValueClass:
    """Returns the key by which values are compared: 1, 1.0 and True all differ."""
    return type(value), value


def fits(one: Hashable, other: Hashable) -> bool:
    """Whether the two values can be equal. `UNSEEN` matches any value."""
    if isinstance(one, ValueHash) and isinstance(other, ValueHash):
        return one.may_equal(other)
    return one is UNSEEN or other is UNSEEN or class_of(one) == class_of(other)


def appends_as(value: Hashable) -> Hashable:
    """Returns the value's kind: only values of the same kind can be appended to each other. None: not appendable."""
    if isinstance(value, Fingerprint | ValueHash):
        return value.kind if value.kind in APPENDABLE_KINDS else None
    return type(value) if isinstance(value, _APPENDABLE) else None


def joined(value: Hashable, appended: Hashable) -> Hashable | None:
    """Returns the result of appending one known value to another; None if their kinds do not allow it."""
    kind = appends_as(appended)
    if kind is None or appends_as(value) != kind:
        return None
    whole: Hashable = value + appended  # type: ignore[operator]
    return whole


def may_end_in(value: Hashable, appended: Hashable) -> bool:
    """Whether the value can be the result of this append to some earlier value."""
    if isinstance(value, Fingerprint) and isinstance(appended, Fingerprint):
        return value.may_end_in(appended)
    if isinstance(value, ValueHash) and isinstance(appended, ValueHash):
        return value.may_end_in(appended)
    size = size_of(appended)
    return appends_as(value) == appends_as(appended) and value[len(value) - size :] == appended  # type: ignore[index,arg-type]


def size_of(value: Hashable) -> int:
    """Size of a value that can be appended to: an append adds the sizes."""
    if isinstance(value, Fingerprint | ValueHash):
        return value.size_bytes
    assert isinstance(value, _APPENDABLE), f"nothing can be appended to {value!r:.80}"
    return len(value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """The result of a get."""

    value: Hashable
    """`UNSEEN` if the value was not recorded; meaningless for a missing key."""
    version: int
    """0: the key is missing."""
    new_bytes: bytes = field(default=b"", repr=False, compare=False)
    """The end of the value, if it was recorded. It only speeds up the search: the fingerprint decides."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Written:
    """A put or append happened."""

    version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Deleted:
    """A delete happened."""

    found: bool | None
    """Whether there was something to remove; None if not recorded."""
    version: int | None = None
    """The delete's write number; None if it removed nothing or the number was not recorded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mismatch:
    """Rejected: the key had another version than `if_version`."""

    current: int | None
    """The key's actual version; 0 if the key is missing, None if not recorded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WrongType:
    """Rejected: the stored value and the appended value have incompatible types."""


Result: TypeAlias = Found | Written | Deleted | Mismatch | WrongType


def version_seen(result: Result | None) -> int | None:
    """The key's version before the call changed it; 0: it was missing; None: nothing is known of it."""
    match result:
        case Found(version=version) | Mismatch(current=version):
            return version
        case Deleted(found=False):
            return 0
        case _:
            return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """One operation on one key. All times come from one clock, in any unit."""

    op_id: str
    client: str
    op: Op
    key: str
    invoked: int
    returned: int | None
    """When the call returned, or None if it was still running at the end of the history."""
    outcome: Outcome
    value: Hashable = UNSEEN
    """The value that a put or an append wrote. A value that can be appended to is a str, bytes or a tuple."""
    if_version: int | None = None
    result: Result | None = None
    """Result of a call whose outcome is OK."""
    version_max: int | None = None
    """The highest version that a delete removes, if it stands for an expiry or a `delete_prefix`; None: any."""
    unless_version: int | None = None
    """The version that the key did not have, if this write is the `otherwise` of a failed condition on its key."""

    def row(self) -> dict[str, Any]:
        return {
            "op_id": self.op_id,
            "client": self.client,
            "op": self.op.value,
            "key": self.key,
            "value": None if self.value is UNSEEN else self.value,
            "if_version": self.if_version,
            "t_invoke": self.invoked,
            "t_return": self.returned,
            "status": self.outcome.value,
            "result": None if self.result is None else str(self.result),
        }

    def __str__(self) -> str:
        end = "..." if self.returned is None else str(self.returned)
        what = "" if self.value is UNSEEN else f" {self.value!r:.80}"
        condition = "" if self.if_version is None else f" if_version={self.if_version}"
        result = self.outcome.value if self.result is None else f"{self.result!r:.160}"
        asked = f"{self.client} {self.op.value} {self.key}{what}{condition}"
        return printable(f"[{self.invoked}, {end}] {asked} -> {result}")


def by_key(calls: Iterable[Call]) -> dict[str, list[Call]]:
    histories: dict[str, list[Call]] = {}
    for call in calls:
        histories.setdefault(call.key, []).append(call)
    return histories


def calls_of(rows: Iterable[Mapping[str, Any]]) -> list[Call]:
    """Returns the calls of a run's `ops`, in the rows' order.

    - An operation on several keys becomes one call for each key, all with the operation's `op_id` and times.
    - A scan also becomes a get that found nothing, for each key of the history that is in its range but not in its
      result. A `delete_prefix` becomes a delete of each key in its range. Both omit the keys that other calls show to
      be missing then (absences.py).
    - The end of a lease and the expiry of a key have no row. Deletes of unknown outcome represent them. So a timed-out
      write with a lease or `ttl_s` can excuse one loss of any later value of its key. For a key with appends or adds,
      an expiry can do so until the next answered put or delete.
    - A commit without an answer becomes an operation for each of its branches.
    - Stale reads are omitted, because they promise nothing that a history could break.
    - Operations whose row names no keys are omitted too. `unnamed_writes` and `unnamed_reads` count them.
    """
    return list(iter_calls(rows))


def iter_calls(
    rows: Iterable[Mapping[str, Any]], context: Iterable[Mapping[str, Any]] = (), deadline: CheckDeadline = NO_DEADLINE
) -> Iterator[Call]:
    """Like `calls_of`. `context` has further rows of the history, which yield no calls. The calls of a scan, of a
    `delete_prefix` and of an expiry depend on them."""
    checkable = [branch for row in rows if row.get("consistency") != "stale" for branch in _branches(row)]
    keys = KeyIndex([*checkable, *context], deadline)
    for row in checkable:
        for call in _calls(row, keys):
            yield call
            if row.get("leased") or row.get("expires"):
                yield from _expiry(row, call, keys)


def _branches(row: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    yield row
    if row.get("otherwise"):
        yield {**row, "op_id": f"{row['op_id']} otherwise", "parts": row["otherwise"], "conditions": None}


class _Write(NamedTuple):
    """A write of a value that has happened, or may have."""

    version: float
    """Infinite if the outcome is unknown, and so is `returned`."""
    invoked: int
    returned: float
    is_update: bool
    """Whether it may be an append or an add, which keeps the key's lease and expiry."""


class KeyIndex:
    """What the whole history says about its keys. The calls of a scan, a `delete_prefix` and an expiry depend on it."""

    def __init__(self, rows: Sequence[Mapping[str, Any]], deadline: CheckDeadline = NO_DEADLINE) -> None:
        self._rows, self._deadline = rows, deadline

    @cached_property
    def names(self) -> list[str]:
        """All keys, sorted."""
        single_keys = {row["key"] for row in self._rows if row.get("key") is not None and row["op"] in _OPS}
        key_groups = (row[column] for row in self._rows for column in ("parts", "conditions") if row.get(column))
        return sorted(single_keys.union(*key_groups))

    @cached_property
    def writes(self) -> dict[str, list[_Write]]:
        writes = defaultdict(list)
        for row in self._rows:
            for key, write in _writes(row):
                writes[key].append(write)
        return dict(writes)

    @cached_property
    def updated(self) -> set[str]:
        """The keys that may have been appended or added to."""
        return {key for key, writes in self.writes.items() if any(write.is_update for write in writes)}

    @cached_property
    def _replacements(self) -> dict[str, list[float]]:
        """The sorted numbers of each updated key's puts and deletes, which end its lease and its expiry."""
        numbers = {key: [write.version for write in self.writes[key] if not write.is_update] for key in self.updated}
        for row in self._deletes:
            if row["key"] in numbers and row.get("version"):
                numbers[row["key"]].append(row["version"])
        return {key: sorted(each) for key, each in numbers.items()}

    @cached_property
    def _deletes(self) -> list[Mapping[str, Any]]:
        return [row for row in self._rows if (row["op"], row["status"]) == ("delete", "ok") and row["key"] is not None]

    def _period(self, key: str) -> tuple[float, float]:
        writes = self.writes.get(key, ())
        last = max((write.returned for write in writes), default=-inf)
        return -inf if last == inf else min((write.invoked for write in writes), default=inf), last

    @cached_property
    def missing(self) -> dict[int, list[str]]:
        """By the `id` of a listing's row: the keys in its range that it did not find, and that need a call."""
        rows = sorted([*filter(_is_listing, self._rows), *self._deletes], key=lambda row: row["t_invoke"])
        watch, names = self._deadline.watch, self.names
        shown = ((row["t_invoke"], row["t_return"], _covered(row, names), row.get("parts") or ()) for row in rows)
        needed = needed_keys(names, [self._period(key) for key in watch(names)], watch(shown))
        return dict(zip(map(id, rows), needed, strict=True))

    def inherited_until(self, key: str, version: int) -> int | None:
        """Returns the highest version of an updated key that may have inherited this one's expiry; None: any."""
        versions = self._replacements[key]
        at = bisect_right(versions, version)
        return int(versions[at]) - 1 if at < len(versions) and versions[at] < inf else None


def _writes(row: Mapping[str, Any]) -> Iterator[tuple[str, _Write]]:
    if row["op"] not in _WRITES or row["status"] == _NOT_DONE:
        return
    parts = {row["key"]: (row.get("version"), None)} if row.get("key") is not None else row.get("parts") or {}
    is_done = row["status"] == Outcome.OK.value
    for key, (recorded, _) in parts.items():
        version, returned = (recorded or 0, row["t_return"]) if is_done else (inf, inf)
        yield key, _Write(version, row["t_invoke"], returned, _is_update(row, key))


def _is_update(row: Mapping[str, Any], key: str) -> bool:
    if row["op"] != _COMMIT:
        return row["op"] in (Op.APPEND.value, _ADD) and row.get("if_version") != 0
    if (lifetimes_ms := row.get("lifetimes_ms")) is not None:
        return lifetimes_ms.get(key, 0) is None
    # Without that column, as in a run of release 2.3, an add looks like a conditional put.
    return row["status"] != Outcome.OK.value or row.get("conditions") is None or key in row["conditions"]


def _expiry(row: Mapping[str, Any], write: Call, keys: KeyIndex) -> Iterator[Call]:
    """Yields the expiry of a write, if it has one: a delete that happens at any time after its lifetime, or never."""
    lifetime_ms = 0 if row.get("lifetimes_ms") is None else row["lifetimes_ms"].get(write.key)
    may_have_happened = write.outcome is Outcome.UNKNOWN or isinstance(write.result, Written)
    if lifetime_ms is None or write.op not in (Op.PUT, Op.APPEND) or not may_have_happened:
        return
    stays_ms = max(0, TTL_SHARE_MIN * lifetime_ms - TTL_ROUNDING_MS)
    expiry = Call(
        op_id=f"{write.op_id} expiry",
        client=write.client,
        op=Op.DELETE,
        key=write.key,
        invoked=min(write.invoked + round(stays_ms * 1e6), INT64_MAX),
        returned=None,
        outcome=Outcome.UNKNOWN,
    )
    if not isinstance(write.result, Written):
        yield expiry
    elif write.key in keys.updated:
        yield replace(expiry, version_max=keys.inherited_until(write.key, write.result.version))
    else:
        yield replace(expiry, if_version=write.result.version)


def unnamed_writes(rows: Iterable[Mapping[str, Any]]) -> int:
    """Counts the writes that may have happened but whose row names no keys. With even one, a read of any key may see an
    unrecorded value."""
    return sum(
        row["op"] in (_PUT_MANY, _COMMIT) and row.get("parts") is None and row["status"] != _NOT_DONE for row in rows
    )


def unnamed_reads(rows: Iterable[Mapping[str, Any]]) -> int:
    """Counts the answered reads whose row does not record what they saw, so that they cannot be checked."""
    return sum(
        row["op"] in _SEVERAL_READ
        and row.get("parts") is None
        and row["status"] == Outcome.OK.value
        and row.get("consistency") != "stale"
        for row in rows
    )


_OPS: Final = frozenset({_ADD, *(op.value for op in Op)})
_WRITES: Final = (Op.PUT.value, Op.APPEND.value, _ADD, _PUT_MANY, _COMMIT)
_SEVERAL: Final = {_PUT_MANY: Op.PUT, **dict.fromkeys(_SEVERAL_READ, Op.GET)}
"""Maps each operation on several keys to the operation of its calls."""
KEYED: Final = frozenset({*_OPS, *_SEVERAL, _COMMIT, _COMPARE, _DELETE_PREFIX})
"""Operations that read or write keys."""
_NOT_DONE: Final = Outcome.NOT_DONE.value


def _calls(row: Mapping[str, Any], keys: KeyIndex) -> Iterator[Call]:
    """Yields the history's calls for one recorded operation: none, one or several."""
    outcome = Outcome(row["status"])
    returned = row.get("t_return")
    call = partial(
        Call,
        op_id=str(row["op_id"]),
        client=str(row["client"]),
        invoked=int(row["t_invoke"]),
        returned=None if returned is None else int(returned),
    )
    if row.get("key") is not None and row["op"] in _OPS:
        op = Op.PUT if row["op"] == _ADD else Op(row["op"])  # an add is a conditional put of the sum
        result = _result(op, outcome, row)
        yield call(
            op=op,
            key=str(row["key"]),
            outcome=outcome if result is None else Outcome.OK,
            value=UNSEEN if op is Op.GET else _value(row.get("value")),
            if_version=_number(row.get("if_version")),
            result=result,
        )
    elif row["op"] in (_COMMIT, _COMPARE):
        if outcome is not Outcome.NOT_DONE:
            yield from _calls_of_commit(row, partial(call, outcome=outcome))
    elif row["op"] == _DELETE_PREFIX:
        if outcome is not Outcome.NOT_DONE:
            yield from _calls_of_delete_prefix(row, keys, call)
    elif row["op"] in _SEVERAL:
        op = _SEVERAL[row["op"]]
        missing = keys.missing[id(row)] if _is_listing(row) else ()
        parts = dict.fromkeys(missing, (0, None)) | (row.get("parts") or {})
        for key, (version, fingerprint) in parts.items():
            value = _value(fingerprint)
            is_read = op is Op.GET
            found: Result = _found(row, key, value, version) if is_read else Written(version=version)
            yield call(
                op=op,
                key=key,
                outcome=outcome,
                value=UNSEEN if is_read else value,
                result=found if outcome is Outcome.OK else None,
            )


def _calls_of_delete_prefix(row: Mapping[str, Any], keys: KeyIndex, call: Callable[..., Call]) -> Iterator[Call]:
    """Yields a delete for each key that a step of `delete_prefix` covers. A step is a single request to the store.

    The first step deletes all its keys. A later step keeps a key whose version is above `newest`, because that key was
    written after the first step. A key's version may be unknown, so a later step also gets deletes of unknown outcome.
    """
    newest, is_first, covered = _number(row.get("version")), _is_listing(row), _covered(row, keys.names)
    is_range_known = row["status"] == Outcome.OK.value and "until" in row["scanned"]
    for key in keys.missing[id(row)] if is_first else keys.names[covered.start : covered.stop]:
        delete = partial(call, op=Op.DELETE, key=key, version_max=newest)
        if is_first or (is_range_known and newest is not None):  # a run of release 2.3 lacks `newest`
            yield delete(outcome=Outcome.OK, result=Deleted(found=None))
        if not is_first:
            yield delete(op_id=f"{row['op_id']} perhaps", outcome=Outcome.UNKNOWN, returned=None)


def _calls_of_commit(row: Mapping[str, Any], call: Callable[..., Call]) -> Iterator[Call]:
    """Returns the calls of a commit: a conditional write for each changed key, and a read for each other condition.

    A condition that has failed becomes a conditional put that was rejected."""
    parts, conditions = row.get("parts") or {}, row.get("conditions") or {}
    is_done = row["status"] == Outcome.OK.value
    refuted = conditions if is_done and row.get("found") is False else {}
    if row.get("found") is False:
        for key, version in conditions.items() if is_done else ():
            yield call(op=Op.PUT, key=key, if_version=version, result=Mismatch(current=None))
        conditions = {}
    for key, (version, fingerprint) in parts.items():
        change = partial(call, key=key, if_version=conditions.get(key), unless_version=refuted.get(key))
        if fingerprint is not None:
            yield change(op=Op.PUT, value=_value(fingerprint), result=Written(version=version) if is_done else None)
        else:
            removed = Deleted(found=bool(version), version=version or None)
            yield change(op=Op.DELETE, result=removed if is_done else None)
    if is_done:
        for key in conditions.keys() - parts.keys():
            yield call(op=Op.GET, key=key, result=Found(value=UNSEEN, version=conditions[key]))


def _is_listing(row: Mapping[str, Any]) -> bool:
    """Whether the row shows a range of keys to be missing, except for its `parts`: an answered scan that says what it
    covered, or the answered first step of a `delete_prefix`."""
    if (scanned := row.get("scanned")) is None or row["status"] != Outcome.OK.value:
        return False
    if row["op"] == _DELETE_PREFIX:
        return "until" in scanned and scanned.get("start_after") is None
    return "more" in scanned and row.get("parts") is not None


def _covered(row: Mapping[str, Any], keys: Sequence[str]) -> range:
    """Returns the indexes of the sorted keys that a delete or a range covers. Text sorts as its UTF-8 does."""
    if (scanned := row.get("scanned")) is None:
        return range(bisect_left(keys, row["key"]), bisect_right(keys, row["key"]))
    prefix, start_after = scanned["prefix"], scanned.get("start_after")
    last = max(row["parts"]) if scanned.get("more") else scanned.get("until")  # a page ends at its last key
    begin, end = bisect_left(keys, prefix), bisect_right(keys, prefix, key=lambda key: key[: len(prefix)])
    if start_after is not None:
        begin = max(begin, bisect_right(keys, start_after))
    return range(begin, end if last is None else min(end, bisect_right(keys, last)))


def _result(op: Op, outcome: Outcome, row: Mapping[str, Any]) -> Result | None:
    """Returns the result that the store computed; None if there is none or the client did not learn it."""
    if outcome is Outcome.NOT_DONE and row.get("error") in COMPUTED:
        return Mismatch(current=_number(row.get("version"))) if row["error"] == COMPUTED[0] else WrongType()
    if outcome is not Outcome.OK:
        return None
    version = _number(row.get("version")) or 0
    match op:
        case Op.GET:
            return _found(row, row["key"], _value(row.get("value")), version)
        case Op.DELETE:
            found = row.get("found")
            return Deleted(found=None if found is None else bool(found), version=_number(row.get("version")))
        case _:
            return Written(version=version)


def _found(row: Mapping[str, Any], key: str, value: Hashable, version: int) -> Found:
    try:
        new_bytes = bytes.fromhex(row[NEW_BYTES][key]) if row.get(NEW_BYTES) else b""
    except KeyError, TypeError, ValueError:  # the check needs no bytes, so damaged ones are left out
        new_bytes = b""
    return Found(value=value, version=version, new_bytes=new_bytes)


def _value(fingerprint: str | None) -> Hashable:
    return UNSEEN if fingerprint is None or fingerprint == UNKNOWN_VALUE else parse_fingerprint(fingerprint)


def _number(number: Any) -> int | None:
    return None if number is None else int(number)


def occupied_until(call: Call) -> int | None:
    """Returns the call's return time, or None if its outcome is unknown: it may then take effect at any time."""
    return None if call.outcome is Outcome.UNKNOWN else call.returned


def lanes(calls: Sequence[Call]) -> list[int]:
    """Assigns each call the lowest lane of its client, from 0, that is free when the call is invoked.

    Calls that overlap never share a lane. An invocation at the moment of a return overlaps, as it does for the judge.
    A call that never returns occupies its lane for the rest of the history.
    """
    answer = [0] * len(calls)
    by_client = sorted(range(len(calls)), key=lambda number: (calls[number].client, calls[number].invoked))
    for _, numbers in groupby(by_client, key=lambda number: calls[number].client):
        free: list[int] = []  # a heap of lanes
        busy: list[tuple[float, int]] = []  # a heap of (until, lane)
        for number in numbers:
            while busy and busy[0][0] < calls[number].invoked:
                heapq.heappush(free, heapq.heappop(busy)[1])
            answer[number] = heapq.heappop(free) if free else len(busy)
            until = occupied_until(calls[number])
            heapq.heappush(busy, (inf if until is None else until, answer[number]))
    return answer
