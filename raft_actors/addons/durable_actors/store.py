"""The one module through which durable actors reach the store's inner modules.

All other files of this package use the store's errors, and the names in `__all__` below. For example, a commit in a
full store may have to exceed the store's quota (use the *overdraft*), and `Client.commit` has no argument for that. So
a change of the store's logic concerns durable actors only if it concerns this file.

The contract "durable-door" in .importlinter keeps it so, and tests/repository/rules.py does for private members. The
contract also lists what any file may import: helpers for time, Ray and recording, and the command line's modules.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raft_actors.backends import StoreBackend, backend_named, is_same_store
from raft_actors.client.operation_rows import LAST_OP_ID
from raft_actors.client.remote_recorder import RemoteRecorder
from raft_actors.client.shared_client import before_exit
from raft_actors.client.submitted import finish_task
from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.common.clock import TimeLimit
from raft_actors.kv.calls import Late, LoopWaiter, ThreadWaiter, Waiter, discard_coroutine, run, would_stall_loop
from raft_actors.kv.client import Client, _rebuild
from raft_actors.kv.config import Config
from raft_actors.kv.discovery import TIMEOUT_S as DEFAULT_TIMEOUT_S
from raft_actors.kv.discovery import connect, connect_again
from raft_actors.kv.errors import BATCH_TOO_LARGE, AnswerMalformed, PickleForbidden, SizeLimitExceeded
from raft_actors.kv.pickling.bytecode import has_loaded_foreign_code, is_foreign, vocabulary
from raft_actors.kv.pickling.classes import is_importable
from raft_actors.kv.pickling.classes import library as cloudpickle_in_use
from raft_actors.kv.pickling.library_types import Rejected, reject_mapped_array
from raft_actors.kv.pickling.pickles import IN_DEFINITION, Finder, Outdated, Reducer, load_each, reduce_by_rule
from raft_actors.kv.pickling.pickles import loads as unpickle
from raft_actors.kv.pickling.pickles import pickler as new_pickler
from raft_actors.kv.pickling.stored_names import (
    fill_array,
    fill_holder,
    memory_of,
    new_array_view,
    new_buffer_view,
    references_of,
    set_attributes,
)
from raft_actors.kv.pickling.subclasses import PICKLE_METHODS, attributes_of
from raft_actors.kv.pickling.type_rules import TypeRule, checked_rules, is_compared, reducers_of, register_types
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX, ConditionKind, Scanned
from raft_actors.kv.protocol.conditions import MISSING, value_of, version_of
from raft_actors.kv.protocol.encoded import INT64_MAX, Encoded, ValueKind, Versioned
from raft_actors.kv.protocol.requests import DELAY, key_ttl_ms
from raft_actors.kv.protocol.results import Committed
from raft_actors.kv.protocol.values import decode_listed, decode_unchecked
from raft_actors.kv.protocol.values import encode as encode_value
from raft_actors.kv.recipes.paged_watch import Batch, PagedWatch
from raft_actors.kv.recipes.queue import AsyncQueue, Queue
from raft_actors.kv.recipes.steps import PagedScan
from raft_actors.kv.recipes.subscription import ReadSubscription
from raft_actors.kv.recipes.transaction import Transaction
from raft_actors.kv.recipes.watch import PointInTimeRead
from raft_actors.kv.recipes.watch_defaults import SILENCE_S
from raft_actors.recording.recorder import Recorder

__all__ = [  # noqa: RUF022 - grouped by purpose, each name with its reason
    # Public names. The packages that export them also export durable actors, so importing those would be a cycle.
    "AsyncQueue", "Client", "Config", "Encoded", "MISSING", "Queue", "Transaction", "TypeRule", "ValueKind",
    "Versioned", "connect", "register_types", "value_of", "version_of",
    # The client's settings, which it does not show.
    "timeout_of",  # an actor's waits are as long as its client's
    "DEFAULT_TIMEOUT_S",  # a route reads its plan before it has a caller's timeout
    "allows_pickle",  # a state is unpickled only if the client may unpickle
    "key_bytes_max",  # an id or a name must fit into a key
    "value_bytes_max",  # a larger pickle is cut into chunks
    "checked_store_key",  # a wrong key fails the call, and not the later commit
    "connect_again",  # a second client, which unpickles nothing or tests the connection
    "options_of",  # a client in a state is saved as its options
    "client_like",  # and is loaded as a client of the state's store
    "unpickle_client",  # recognises a client in a pickle
    # Waiting. One algorithm serves threads and coroutines, as in kv/calls.py.
    "Waiter",  # the way in which a caller waits
    "thread_waiter_of",  # a blocking caller gives its task's CPU back
    "loop_waiter_of",  # a coroutine awaits
    "Late",  # a waiter's timeout
    "run",  # runs such an algorithm in a thread
    "would_stall_loop",  # rejects a blocking call on an event loop
    "discard_coroutine",  # a user's sync function may have returned a coroutine
    "finish_task",  # a method's submitted writes end before its commit
    "before_exit",  # a dispatcher ends while the client still works
    # Commits.
    "unreserved",  # only durable actors write under `.durable/`, and no user's lock fences them
    "EncodedCommit",  # the commits of several entities are joined, and may use the overdraft
    "Expiring",  # some keys of a commit have a TTL
    "add_changes",  # a commit with queue items is a transaction
    "add_conditions",  # which compares the head key without reading it
    "allow_overdraft",  # and may use the overdraft too
    "DELAY",  # a wrong delay of `kv.enqueue` fails the call, and not the later commit
    "CALL_KEYS_MAX",  # a commit with more keys is staged
    "BATCH_TOO_LARGE",  # so is one that the store has rejected for its size
    "AnswerMalformed",  # a commit's outcome is unknown, and the client must be replaced
    # Reads, of values that stay encoded and have their versions.
    "read_together",  # several keys at one moment
    "read_page",  # one page of a scan
    "scan_with_versions",  # a whole scan
    "read_ranges",  # the states of several entities in one call
    "read_at_one_moment",  # a state of many pages, while its actor commits
    "read_expiries_ms",  # a copy keeps the TTLs
    "measure",  # a listing shows sizes without downloading states
    "stored_value_bytes",  # the size of the keys that a commit replaces
    "follow_writes",  # a reader of many keys notices what changes meanwhile
    "writes_so_far",  # and fetches those changes
    "watch_in_pages",  # a dispatcher reads any number of messages in bounded memory
    "PagedWatch",  # that watch
    "Batch",  # and one page of it
    # Values.
    "encode_value",  # a plain attribute is stored as the store's own value
    "decode_unchecked",  # and is read as one
    "decode_listed",  # a value that cannot be opened hides no other
    "INT64_MAX",  # the largest int among the store's own values
    "PickleForbidden",  # what a load without `allow_pickle` raises
    # Pickles. A state follows the same rules for classes and libraries as a stored value.
    "new_pickler",  # writes by those rules
    "Reducer",  # its hook, with which a state treats handles, tables and views
    "IN_DEFINITION",  # tells that hook a class's code from the state
    "reduce_by_rule",  # tries one object's rule
    "Rejected",  # a rule forbids the object
    "unpickle",  # copies an object
    "load_each",  # loads the attributes of a state, which share one memo
    "Finder",  # its hook, which resolves or rejects a name
    "Outdated",  # whether a loaded state should be written again
    "is_foreign",  # whether another version of Python has stored a function
    "has_loaded_foreign_code",  # or else a start need not look for such functions
    "vocabulary",  # tells such a function from another one
    "is_importable",  # whether a class is pickled by its name
    "cloudpickle_in_use",  # an actor's class must keep the ids that Ray has given it
    "checked_rules",  # checks `kv.durable(types=...)`
    "reducers_of",  # whether a class has a rule
    "is_compared",  # whether the user has silenced the warning about a class
    "PICKLE_METHODS",  # whether a class pickles itself
    "attributes_of",  # all attributes, whether a pickle has them or not
    "reject_mapped_array",  # an array in a file is no state
    "memory_of",  # fingerprints a tensor
    "references_of",  # finds the frames that share a block
    # Stored pickles call these functions, which rebuild objects that share memory.
    "new_array_view",  # a view of an array
    "new_buffer_view",  # a view of a buffer
    "fill_array",  # an array's items
    "fill_holder",  # a frame's blocks
    "set_attributes",  # the attributes of an array's subclass
    # Recorded runs.
    "recorder_of",  # an actor's rows join those of its client
    "RemoteRecorder",  # only such a recorder takes them
    "LAST_OP_ID",  # a commit's row names the store's operation
    # The store's backend, which answers whatever a test's store would answer differently (raft_actors/backends.py).
    "backend_of_client",  # objects, timers and hosts end with it
    "backend_named",  # an object has its store's name before it has a client
    "is_same_store",  # two names may mean one store
    "time_of_day_ms",  # timers and the times of commits follow the backend's clock
]  # fmt: skip

# -- how the client is set up -----------------------------------------------------------------------------------------


def timeout_of(store: Client) -> float:
    """Returns the client's default timeout in seconds."""
    return store._calls.timeout_s


def thread_waiter_of(store: Client) -> Waiter:
    """Returns the way in which the client's blocking calls wait, which gives a Ray task's CPU back."""
    return ThreadWaiter(store._calls)


def loop_waiter_of(store: Client) -> Waiter:
    """Returns the way in which the client's calls wait on an event loop."""
    return LoopWaiter(store._calls)


def allows_pickle(store: Client) -> bool:
    return store._requests.allow_pickle


def key_bytes_max(store: Client) -> int:
    return store._requests.limits.key_bytes_max


def value_bytes_max(store: Client) -> int:
    return store._requests.limits.value_bytes_max


def checked_store_key(store: Client, key: str) -> str:
    """Returns the key. Raises `InvalidArgument` now, instead of at the commit, if the store would not take the key."""
    return store._requests.key(key)


def recorder_of(store: Client) -> Recorder:
    return store._calls.records.recorder


unpickle_client = _rebuild
"""The function that a client's own pickle calls."""


def options_of(store: Client) -> dict[str, Any]:
    """Returns the options that the caller of `kv.connect` has chosen. A client's other options describe its store."""
    _unpickle, (_name, options, _is_recorded) = Client.__reduce__(store)
    return {name: options[name] for name in ("timeout_s", "connect_timeout_s", "allow_pickle", "consistency", "label")}


def client_like(store: Client, options: dict[str, Any]) -> Client:
    """Returns a new client of the same store, with these results of `options_of`. Makes no request to the store."""
    _unpickle, (name, own_options, is_recorded) = Client.__reduce__(store)
    return unpickle_client(name, own_options | options, is_recorded)


# -- the backend -------------------------------------------------------------------------------------------------------


def backend_of_client(store: Client) -> StoreBackend:
    return store._endpoint.backend


def time_of_day_ms(store: Client) -> int:
    """Returns the milliseconds since 1970."""
    return store._endpoint.backend.time_of_day_ms()


# -- writes -----------------------------------------------------------------------------------------------------------


class Expiring(NamedTuple):
    """A value that the store removes after `ttl_s` seconds."""

    value: Any
    ttl_s: float


def unreserved(store: Client) -> Client:
    """Returns the view of a client through which durable actors write. Unlike a user's calls, its calls may write under
    `.durable/`, and no lock fences them."""
    return store._unreserved()


def add_changes(transaction: Transaction, changes: Mapping[str, Any]) -> None:
    """Adds a write of each key to the transaction, also under `.durable/`. `MISSING` removes the key, and an `Expiring`
    value gets a TTL."""
    transaction._requests = transaction._requests.unreserved()
    for key, value in changes.items():
        if value is MISSING:
            transaction.delete(key)
        elif type(value) is Expiring:
            transaction.put(key, value.value, ttl_s=value.ttl_s)
        else:
            transaction.put(key, value)


@dataclass(slots=True)
class EncodedCommit:
    """A conditional commit, ready to be sent or to be joined with others."""

    versions: list[tuple[str, int]] = field(default_factory=list)
    """The conditions: the version that each of these keys must have."""
    changes: dict[str, Encoded | None] = field(default_factory=dict)
    """None removes the key."""
    ttls_ms: dict[str, int] = field(default_factory=dict)
    size_bytes: int = 0

    @staticmethod
    def of(store: Client, versions: Mapping[str, int], changes: Mapping[str, Any]) -> EncodedCommit:
        """Encodes a commit of `changes`, which are as in `add_changes`, on the condition that the keys in `versions`
        have those versions. Raises `SizeLimitExceeded` for a value that is too large."""
        commit = EncodedCommit(list(versions.items()))
        for key, change in changes.items():
            value = change
            if type(change) is Expiring:
                value = change.value
                commit.ttls_ms[key] = key_ttl_ms(change.ttl_s)
            if value is MISSING:
                commit.changes[key] = None
                commit.size_bytes += len(key)
            else:
                encoded = store._requests.encode(value)
                commit.changes[key] = encoded
                commit.size_bytes += len(key) + len(encoded.data)
        return commit

    def add(self, other: EncodedCommit) -> None:
        """Joins the other commit to this one, so that the store applies both or neither."""
        self.versions += other.versions
        self.changes |= other.changes
        self.ttls_ms |= other.ttls_ms
        self.size_bytes += other.size_bytes

    def send(self, store: Client, *, may_overdraw: bool = False, if_empty: Sequence[str] = ()) -> Committed:
        """Commits, and blocks until the store answers. `may_overdraw`: whether the commit may exceed the store's quota
        by the overdraft. `if_empty`: a further condition, that no key begins with any of these prefixes."""
        conditions: list[Any] = [(ConditionKind.VERSION_IS, key, version) for key, version in self.versions]
        for prefix in if_empty:
            # The condition holds if a scan of the whole prefix finds no key.
            conditions.append((ConditionKind.RANGE_IS, prefix, Scanned(None, None, key_count=0, newest=0)))
        request = store._requests.commit_encoded(
            conditions, self.changes, otherwise={}, found={}, leases={}, ttls_ms=self.ttls_ms
        )
        return store._for_add_on()._calls.wait(store._requests.overdrawing(request, may_overdraw=may_overdraw))


def add_conditions(transaction: Transaction, versions: Mapping[str, int]) -> None:
    """Requires that these keys have these versions, without reading them."""
    for key, version in versions.items():
        transaction._count_written_key(key, version)


def allow_overdraft(transaction: Transaction) -> None:
    """Lets the commit exceed the store's quota by the overdraft."""
    transaction._may_overdraw = True


# -- reads ------------------------------------------------------------------------------------------------------------


def read_together(store: Client, keys: list[str]) -> list[Versioned[Any] | None]:
    """Reads the keys at one moment, and unpickles no value. None: the key is missing."""
    found = store._calls.wait(store._requests.get_encoded(keys))
    return [
        None if stored is None else Versioned(decode_listed(stored.value, allow_pickle=False), stored.version)
        for stored in found.values()
    ]


def stored_value_bytes(store: Client, keys: Sequence[str]) -> int:
    """Returns the total size of the keys' encoded values. A missing key counts as 0."""
    if not keys:
        return 0
    if len(keys) <= CALL_KEYS_MAX:
        try:
            found = store._calls.wait(store._requests.get_encoded(keys))
            return sum(len(stored.value.data) for stored in found.values() if stored is not None)
        except SizeLimitExceeded:
            if len(keys) == 1:
                raise
    # One answer cannot hold all these values.
    half = len(keys) // 2
    return stored_value_bytes(store, keys[:half]) + stored_value_bytes(store, keys[half:])


def read_page(
    store: Client, prefix: str, after: str | None, limit: int, timeout_s: float | UseDefault = USE_DEFAULT
) -> tuple[dict[str, Versioned[Encoded]], bool]:
    """Returns one page of a scan, with the keys' versions, and whether more keys follow."""
    page = store._calls.wait(store._requests.page(prefix, after, limit), timeout_s)
    return page.items, page.more


def scan_with_versions(
    store: Client, prefix: str, limit: int, timeout_s: float | UseDefault = USE_DEFAULT
) -> Iterator[tuple[str, Versioned[Encoded]]]:
    """Like `Client.scan_iter`, but yields each value undecoded and with its version. `limit` and `timeout_s` apply to
    each page. Raises `GenerationChanged` if the store is restored between two pages."""
    for request in (scan := PagedScan(store._requests, prefix, None, limit, "linearizable")):
        yield from scan.take(store._calls.wait(request, timeout_s)).items()


def read_ranges(store: Client, ranges: Iterable[Sequence[str]]) -> list[dict[str, Versioned[Encoded]] | None]:
    """Reads all ranges at one moment. A range is a prefix, followed by any single keys to read with it. Returns the
    keys of each range, or None for a range that is too large for one page."""
    pages = store._calls.wait(store._requests.scan_many(ranges))
    return [None if page.more else page.items for page in pages]


def read_expiries_ms(store: Client, prefix: str, after: str) -> dict[str, int]:
    """Returns, for one page of keys, the milliseconds until each expires; 0: never."""
    return store._calls.wait(store._requests.expiries_page(prefix, after))


def measure(store: Client, prefixes: list[str]) -> tuple[dict[str, int], dict[str, int]]:
    """Returns, by prefix, the bytes of the values, and what the quota counts for them. Downloads no value."""
    value_bytes = dict.fromkeys(prefixes, 0)
    quota_bytes = dict.fromkeys(prefixes, 0)
    after = None
    while True:
        page = store._calls.wait(store._requests.measure_page(prefixes, after))
        for prefix, (of_values, of_quota) in zip(prefixes, page.sizes, strict=False):
            value_bytes[prefix] += of_values
            quota_bytes[prefix] += of_quota
        if page.last is None:
            return value_bytes, quota_bytes
        # The page has ended inside the last prefix that it has measured, so continue with that prefix.
        prefixes = prefixes[len(page.sizes) - 1 :]
        after = page.last.decode()


def read_at_one_moment(store: Client, prefix: str) -> PointInTimeRead:
    """Returns a `with` block that reads any number of keys as they all were at one moment."""
    return PointInTimeRead(store._waiter, prefix)


def follow_writes(store: Client, prefix: str, limit: TimeLimit) -> ReadSubscription:
    """Returns a `with` block that collects the writes under the prefix, for `writes_so_far`."""
    return ReadSubscription(store._waiter, prefix.encode(), limit)


def writes_so_far(store: Client, subscription: ReadSubscription) -> dict[str, Encoded] | None:
    """Returns the last value of each key that was written since the previous call of this function, and still exists.
    None: the subscription has missed writes."""
    batches = store._calls.run(subscription.until_fresh())
    if batches is None:
        return None
    last_values = {}
    for batch in batches:
        for _, key, _, _, value in batch.changes:
            last_values[key] = value
    return {key.decode(): Encoded(value) for key, value in last_values.items() if value is not None}


def watch_in_pages(store: Client, prefix: str) -> PagedWatch:
    """Returns a `with` block that reads the keys under the prefix page by page, and then their changes."""
    return PagedWatch(store._waiter, prefix, SILENCE_S)
