"""Describes each client request and its result as a table row, for a store that records its operations (`record_dir`).

The linearizability checker (analysis) reads these rows. A value enters a row as a `RawValue`, which the recorder
replaces by its fingerprint. An operation on several keys lists them in the column `parts`.
raft_actors/recording/schema.py defines the table, `ops`.

requests.py attaches these functions to each request. They run only if the store is being recorded. A row
gets some columns when the request is sent. The functions that take a `result` add the other columns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.kv.errors import OperationRejected
from raft_actors.kv.protocol import results
from raft_actors.kv.protocol.commands import ConditionKind
from raft_actors.kv.protocol.encoded import Encoded, ValueKind, Versioned, int_value
from raft_actors.kv.protocol.queues import decode_granted
from raft_actors.kv.protocol.results import Added, Committed
from raft_actors.protocol.client_messages import Consistency
from raft_actors.recording.schema import UNKNOWN_VALUE, RawValue, Row

PARTS_MAX: Final = 1_000
"""The most keys that a row lists. The row of an operation with more keys lists none."""
PARTS_KEY_CHARS_MAX: Final = 100_000
"""Limit on the total characters of those keys. A row beyond it also lists none."""
_KIND_NAMES: Final = {int(kind): kind.name.lower() for kind in ValueKind}


def no_columns(result: bytes) -> Row:
    """Raises the rejection that the result holds, as every function for a result must: its row would say "ok"."""
    if result and result[0] != results.OK:
        raise results.rejection_in(result)
    return {}


# -- one key ----------------------------------------------------------------------------------------------------------


def written(key: str, value: Encoded, if_version: int | None, lease_id: int, ttl_ms: int = 0) -> Row:
    """Columns of a put or an append."""
    return {
        "key": key,
        "if_version": if_version,
        **_size_and_value(value),
        **_common_lifetime((key,), lease_id, ttl_ms),
    }


def read(key: str, consistency: Consistency) -> Row:
    """Columns of a get."""
    return {"key": key, "consistency": consistency}


def removed(key: str, if_version: int | None) -> Row:
    """Columns of a delete."""
    return {"key": key, "if_version": if_version}


def version_columns(result: bytes) -> Row:
    return {"version": results.decode_version(result)}


def removal_columns(result: bytes) -> Row:
    """Columns of the result of a delete."""
    version = results.decode_number(result)
    return {"found": True, "version": version} if version else {"found": False}


def sum_columns(result: bytes) -> Row:
    """Columns of an add, which a checker treats as a put of the sum, conditional on the key's previous version."""
    added = results.decode_added(result)
    return {
        "version": added.version,
        "if_version": added.before,
        **_size_and_value(Encoded(int_value(added.value))),
    }


def value_columns(result: bytes) -> Row:
    found = results.decode_found(result)
    return (
        {"found": False} if found is None else {"found": True, "version": found.version, **_size_and_value(found.value)}
    )


# -- locks, semaphores, barriers, queues and rate limiters ------------------------------------------------------------


def named(name: str | bytes | None) -> Row:
    return {"key": name.decode() if isinstance(name, bytes) else name}


def or_rejected(measure: Callable[[bytes], Row], result: bytes) -> Row:
    """Gives a verdict to a rejection too, such as `RateExceeded`."""
    try:
        return measure(result)
    except OperationRejected as rejection:
        return {"status": rejection.outcome, "error": rejection.code, "verdict": "rejected"}


def always(verdict: str, result: bytes) -> Row:
    return no_columns(result) | {"verdict": verdict}


def position_columns(result: bytes, otherwise: str = "waiting") -> Row:
    """`otherwise`: the verdict for a contender that holds nothing."""
    if (position := results.decode_entered(result)) is None:
        return {"verdict": "rejected"}
    return {"version": position.lease_id, "verdict": "granted" if position.holds else otherwise}


def grant_columns(refusal: str, result: bytes) -> Row:
    """Columns of a claim, or of a request for capacity. `refusal`: the verdict for a caller that does not wait."""
    if (granted := decode_granted(result)) is None:
        return {"verdict": refusal}
    is_granted = granted.item_count or granted.has_reservation
    return {"version": granted.lease_id, "verdict": "granted" if is_granted else "waiting"}


def enqueue_columns(result: bytes) -> Row:
    return {"verdict": "added" if results.decode_number(result) else "duplicate"}


def release_columns(result: bytes) -> Row:
    columns = removal_columns(result)
    return columns | {"verdict": "released" if columns["found"] else "gone"}


# -- several keys -----------------------------------------------------------------------------------------------------


def found_columns(decode: Callable[[bytes], Mapping[str, Versioned[Encoded] | None]], result: bytes) -> Row:
    return {"parts": _parts(decode(result))}


def page_columns(prefix: str, start_after: str | None, result: bytes) -> Row:
    """Columns of a scan's result. They include the scanned range, which shows that other keys in it were missing."""
    page = results.decode_page(result)
    scanned = {"prefix": prefix, "start_after": start_after, "more": page.more}
    return {"parts": _parts(page.items), "scanned": scanned}


def prefix_columns(prefix: str, after: bytes | None, newest: int | None, result: bytes | None = None) -> Row:
    """Columns of a step of `delete_prefix`: the range in which it may remove keys. The result tells where that ends.

    `newest`: the highest version that the step removes; None for the first step, which removes any."""
    last = None if result is None else results.decode_prefix_deleted(result).last
    start_after, until = (None if key is None else key.decode() for key in (after, last))
    return {"version": newest, "scanned": {"prefix": prefix, "start_after": start_after, "until": until}}


def _parts(found: Mapping[str, Versioned[Encoded] | None]) -> Row | None:
    """Maps each key to its version and value (0 and None if missing). Returns None if too large for a row."""
    if not _fits_in_a_row(found):
        return None
    return {key: [0, None] if each is None else [each.version, _raw(each.value)] for key, each in found.items()}


def _changed_parts(changes: Mapping[str, Encoded | None], versions: Mapping[str, int]) -> Row | None:
    if not _fits_in_a_row(changes):
        return None
    return {key: [versions.get(key), None if value is None else _raw(value)] for key, value in changes.items()}


@dataclass(slots=True)
class BatchRecord:
    """Columns of a put_many."""

    values: Mapping[str, Encoded]
    lease_id: int
    ttl_ms: int
    decode: Callable[[bytes], dict[str, int]]

    def asked(self) -> Row:
        size = sum(value.size_bytes for value in self.values.values())
        lifetime = _common_lifetime(self.values, self.lease_id, self.ttl_ms)
        return {"value_size": size, "parts": _changed_parts(self.values, {}), **lifetime}

    def answered(self, result: bytes) -> Row:
        return {"parts": _changed_parts(self.values, self.decode(result))}


@dataclass(slots=True)
class CommitRecord:
    """Columns of a commit. `parts` maps each changed key to its new version and its value, which is None for a
    deletion. Until the result tells which branch was taken, `parts` is `then`, and the row has `otherwise` too."""

    conditions: Sequence[tuple[ConditionKind, str, Any]]
    versions: Mapping[str, int]
    """The versions that the conditions require."""
    then: Mapping[str, Encoded | None]
    otherwise: Mapping[str, Encoded | None]
    leased_keys: Collection[str]
    ttls_ms: Mapping[str, int]
    decode: Callable[[bytes], Committed]

    def asked(self) -> Row:
        otherwise = _changed_parts(self.otherwise, {})
        return {
            "conditions": self._required(),
            "parts": None if otherwise is None else _changed_parts(self.then, {}),
            "otherwise": otherwise or None,
            **_lifetime_columns(self.leased_keys, self.ttls_ms),
        }

    def answered(self, result: bytes) -> Row:
        committed = self.decode(result)
        return {
            "found": committed.held,
            "conditions": self._required() if committed.failed is None else self._refuted(committed.failed),
            "parts": _changed_parts(self.then if committed.held else self.otherwise, committed.versions),
            "otherwise": None,
        }

    def _required(self) -> Row | None:
        return dict(self.versions) if _fits_in_a_row(self.versions) else None

    def _refuted(self, failed: int) -> Row:
        """Returns the version that a key did not have, if that is why the condition with this index has failed."""
        kind, key, operand = self.conditions[failed]
        return {key: operand} if kind is ConditionKind.VERSION_IS else {}


@dataclass(slots=True)
class TransactRecord:
    """Columns of a commit that also adds. A checker treats each add as a put of the sum, conditional on the key's
    previous version."""

    commit_asked: Callable[[], Row]
    commit_answered: Callable[[bytes], Row]
    counters: tuple[str, ...]
    decode: Callable[[bytes], tuple[Committed, dict[str, Added]]]

    def asked(self) -> Row:
        return _extended(
            self.commit_asked(),
            parts={key: [None, UNKNOWN_VALUE] for key in self.counters},
            lifetimes_ms=dict.fromkeys(self.counters),
        )

    def answered(self, result: bytes) -> Row:
        sums = self.decode(result)[1].items()
        return _extended(
            self.commit_answered(results.fields_of(result)[0]),
            parts={key: [each.version, _raw(Encoded(int_value(each.value)))] for key, each in sums},
            conditions={key: each.before for key, each in sums},
        )


def _extended(row: Row, **columns: Row) -> Row:
    """Adds entries to columns that map keys. A column that is or becomes too large for a row is None."""
    joined = {name: None if row[name] is None else {**row[name], **more} for name, more in columns.items()}
    return {
        **row,
        **{name: each if each is not None and _fits_in_a_row(each) else None for name, each in joined.items()},
    }


def _common_lifetime(keys: Collection[str], lease_id: int, ttl_ms: int) -> Row:
    """Columns of keys that all have one lease and one time to live. 0 stands for none."""
    if not (lease_id or ttl_ms):
        return {}
    return _lifetime_columns(keys if lease_id else (), dict.fromkeys(keys, ttl_ms) if ttl_ms else {})


def _lifetime_columns(leased_keys: Collection[str], ttls_ms: Mapping[str, int]) -> Row:
    lifetimes_ms = {**ttls_ms, **dict.fromkeys(leased_keys, 0)}  # a lease may end at once
    flags = ({"leased": True} if leased_keys else {}) | ({"expires": True} if ttls_ms else {})
    return {**flags, "lifetimes_ms": lifetimes_ms if _fits_in_a_row(lifetimes_ms) else None}


def _size_and_value(value: Encoded) -> Row:
    return {"value_size": value.size_bytes, "value": _raw(value)}


def _fits_in_a_row(parts: Mapping[str, object]) -> bool:
    return len(parts) <= PARTS_MAX and sum(map(len, parts)) <= PARTS_KEY_CHARS_MAX


def _raw(value: Encoded) -> RawValue:
    """Separates the kind from the body: an append joins the bodies (encoded.py)."""
    return RawValue(_KIND_NAMES[value.data[0]], value.data[1:])
