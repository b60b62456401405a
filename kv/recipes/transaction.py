"""Transactions: reads and writes of several keys that happen together or not at all.

See also: when a commit holds (kv/server/machine.py), sending (raft_actors/client).

A transaction takes no lock. It reads as it goes, buffers its writes, and commits with one command: the writes apply if
nothing that it read has changed. The store checks keys by their versions, and scans by their ranges
(kv/protocol/commands.py).

A function may raise because its reads were inconsistent: a sum is wrong if one account was read before a transfer and
the other after it. So the function's exception propagates only if a commit without changes confirms that its reads hold
at one moment; otherwise it counts as a conflict. Nothing is written before the commit, so any earlier failure has a
definite outcome.
"""

from __future__ import annotations

import asyncio
import inspect
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final, NoReturn, Self, TypeVar

from raft_actors.client.operation import Request
from raft_actors.errors import Timeout
from raft_actors.kv.calls import Calls, Waiter, awaited, blocking, left_s, run
from raft_actors.kv.errors import ArgumentInvalid, Conflict, KVError, TooManyKeys, UseAio
from raft_actors.kv.protocol.commands import SCAN_LIMIT_MAX, ConditionKind, Scanned
from raft_actors.kv.protocol.encoded import Encoded, Versioned
from raft_actors.kv.protocol.requests import LeaseToken, check_count, each_once, key_ttl_ms
from raft_actors.kv.protocol.results import Page, range_of
from raft_actors.kv.protocol.values import plain
from raft_actors.retry import Backoff

T = TypeVar("T")

PAUSE_S: Final = 0.002
PAUSE_S_MAX: Final = 0.1
"""The pause before a retry is random, below a bound that doubles from `PAUSE_S` up to this many seconds."""
CHECK_S: Final = 1.0
"""Minimum seconds allowed for validating the reads of a function that raised, even past its deadline."""


class _Attempts:
    """The retry policy of `transact`: whether to run the function again, and after what pause."""

    def __init__(self, until_s: float) -> None:
        self.until_s = until_s
        """The deadline for all attempts together."""
        self._backoff = Backoff(PAUSE_S, PAUSE_S_MAX)
        self._conflicts = 0
        self._began_s = time.monotonic()
        """When the current attempt began."""

    def pause_after(self, failure: KVError) -> float:
        """Returns the seconds to wait before a retry, or raises. Only conflicts are retried, while time remains. An
        attempt that runs out of time after earlier conflicts, with nothing written, also raises `Conflict`."""
        if not isinstance(failure, Conflict):
            if self._conflicts and failure.outcome == "not_done" and time.monotonic() >= self.until_s:
                raise self._given_up() from failure
            raise failure
        self._conflicts += 1
        took_s = time.monotonic() - self._began_s
        pause_s = random.Random().uniform(0, self._backoff.next_pause())
        if time.monotonic() + pause_s + took_s >= self.until_s:  # a retry cut short might end as unknown
            raise self._given_up() from failure
        self._began_s = time.monotonic() + pause_s
        return pause_s

    def _given_up(self) -> Conflict:
        return Conflict(
            f"others changed what the function had read, {self._conflicts} times until timeout_s was over, and nothing "
            "was done: give it more time, let it read fewer keys, or call it with a store.lock held"
        )


class _Transaction:
    """A transaction's reads and buffered writes. Writes never block."""

    def __init__(self, waiter: Waiter, until_s: float, fence: LeaseToken | None) -> None:
        """Refuses to nest inside a function that `transact` runs. The inner commit would survive an abort, repeat with
        every retry, and might itself cause the conflict."""
        running, calls = _RUNNING.get(), waiter.calls
        if running is not None and running._calls.shared is calls.shared and running._is_open:
            raise ArgumentInvalid(
                "transactions cannot be nested, nothing was done: pass the outer transaction to the inner function"
            )
        self._calls: Calls = calls
        self._waiter = waiter
        self._until_s = until_s
        """The deadline for all requests of the transaction."""
        self._requests = calls.requests
        self._fence = fence
        self._changes: dict[str, Encoded | None] = {}
        self._leases: dict[str, int] = {}
        """The lease id of each key that is put with a lease."""
        self._ttls_ms: dict[str, int] = {}
        """The time to live of each key that is put with one."""
        self._found: dict[str, Versioned[Encoded] | None] = {}
        """What each read or scanned key held. If several reads are in flight, the first answer wins, because the caller
        may already have used it."""
        self._read_by_name: set[str] = set()
        """Keys that were read by name."""
        self._named: set[str] = set()
        """Keys that were read by name or written: those that the commit carries."""
        self._scanned: list[tuple[ConditionKind, str, Scanned]] = []
        self._scanned_count = 0
        self._read_count = 0
        """Number of reads from the store; each saw a single point in the history."""
        self._has_begun = False
        self._is_over = False
        self.versions: dict[str, int] = {}
        """The write number of each changed key, set by the commit. 0: there was nothing to delete."""

    @property
    def _is_open(self) -> bool:
        return self._has_begun and not self._is_over

    def put(self, key: str, value: Any, *, ttl_s: float | None = None, lease: LeaseToken | None = None) -> None:
        """Set the key when the transaction is committed. Later reads in it find this value.

        Args:
            key: The key, a str of at least one character.
            value: The value.
            ttl_s: The key expires so many seconds after the commit, as in `Client.put`.
            lease: The key is deleted when this lease ends, unless it was overwritten.
        """
        self._require_open()
        key = self._requests.key(key)
        lease_id = 0 if lease is None else self._requests.lease_id(lease)
        ttl_ms = 0 if ttl_s is None else key_ttl_ms(ttl_s)
        encoded = self._requests.encode(value)
        self._name((key,))
        self._changes[key] = encoded
        self._leases.pop(key, None)
        self._ttls_ms.pop(key, None)
        if lease_id:
            self._leases[key] = lease_id
        if ttl_ms:
            self._ttls_ms[key] = ttl_ms

    def delete(self, key: str) -> None:
        """Remove the key when the transaction is committed, if it is there.

        Args:
            key: The key, a str of at least one character.
        """
        self._require_open()
        key = self._requests.key(key)
        self._name((key,))
        self._changes[key] = None
        self._leases.pop(key, None)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a transaction stays in its process: give the store to the task, and begin one there")

    def _name(self, keys: Iterable[str]) -> None:
        """Counts the keys. Raises `TooManyKeys` here and not at the commit, so that the traceback shows the cause."""
        new = {key for key in keys if key not in self._named}
        check_count(len(self._named) + len(new), "keys")
        self._named |= new

    def _begin(self) -> None:
        if self._has_begun:
            self._require_open()
            raise ArgumentInvalid("this transaction has begun already, nothing was done: use it without another `with`")
        self._has_begun = True

    async def _end(self, failure: BaseException | None) -> None:
        """Commits or aborts at the block's end. Raises `Conflict` if inconsistent reads may have caused `failure`."""
        if failure is None:
            self.versions = await self._commit()
            return
        if isinstance(failure, asyncio.CancelledError):
            failure.add_note("the transaction was cancelled before its commit: nothing of it was done")
        self._until_s = max(self._until_s, time.monotonic() + CHECK_S)
        self._changes.clear()
        self._fence = None
        if _may_come_of_reads(failure):
            await self._commit()
        self._is_over = True

    async def _call(self, request: Request[T]) -> T:
        if time.monotonic() >= self._until_s:
            raise Timeout(
                "the transaction took longer than its timeout_s, nothing was done: give it more time, or compute "
                "outside of it",
                outcome="not_done",
            )
        try:
            return await self._waiter.call(request, left_s(self._until_s))
        except KVError as failure:
            if request.read is not None:
                failure.outcome = "not_done"  # the transaction's outcome: nothing is written yet
            raise

    async def _commit(self) -> dict[str, int]:
        """Commits the changes if nothing read has changed. Returns their write numbers by key. Raises `Conflict`."""
        self._is_over = True
        if not self._changes and self._read_count < 2 and self._fence is None:
            return {}  # a single read is consistent by itself
        versions = {key: 0 if found is None else found.version for key, found in self._found.items()}
        conditions = [(ConditionKind.VERSION_IS, key, versions[key]) for key in self._read_by_name]
        request = self._requests.commit_encoded(
            [*conditions, *self._scanned], self._changes, {}, versions, self._leases, ttls_ms=self._ttls_ms
        )
        committed = await self._call(self._requests.fenced(request, self._fence))
        if not committed.held:
            raise Conflict(
                "something that the transaction read has changed since, and nothing was done: run it again, or let "
                "store.transact do so"
            )
        return committed.versions

    async def _read(self, keys: Iterable[str]) -> dict[str, Encoded]:
        """Returns the values of the keys that exist, with the transaction's own writes applied."""
        self._require_open()
        names = each_once(keys)
        if unread := [key for key in names if key not in self._changes and key not in self._found]:
            request = self._requests.get_encoded(unread)
            self._name(unread)
            answer = await self._call(request)
            self._remember(answer)
            self._read_by_name.update(unread)
        present: dict[str, Encoded] = {}
        for key in names:
            if key in self._changes:
                value = self._changes[key]
            else:
                found = self._found[key]
                value = None if found is None else found.value
            if value is not None:
                present[key] = value
        return present

    def _depend_on_range(self, prefix: str, start_after: str | None, page: Page) -> None:
        count = self._scanned_count + len(page.items)
        if count > SCAN_LIMIT_MAX:
            raise TooManyKeys(
                f"a transaction may scan at most {SCAN_LIMIT_MAX:,} keys, and nothing was done: scan less in it",
                count_max=SCAN_LIMIT_MAX,
            )
        self._scanned.append((ConditionKind.RANGE_IS, prefix, range_of(page, start_after)))
        self._scanned_count = count
        self._remember(page.items)

    def _remember(self, found: Mapping[str, Versioned[Encoded] | None]) -> None:
        for key, each in found.items():
            self._found.setdefault(key, each)
        self._read_count += 1

    def _require_open(self) -> None:
        if self._is_over:
            raise ArgumentInvalid("this transaction is over, nothing was done: begin another one")
        if not self._has_begun:
            raise ArgumentInvalid("a transaction begins with its block: `with store.transaction() as t:`")

    def _decoded(self, values: dict[str, Encoded]) -> dict[str, Any]:
        return {key: self._requests.decode_one_of(key, value) for key, value in values.items()}


class Transaction(_Transaction):
    """The transaction that `Client.transaction` returns and `Client.transact` passes in. Not thread-safe.

    Example:
        def transfer(t):
            t.put("ann", t.get("ann", 0) - 10)
            t.put("bob", t.get("bob", 0) + 10)

        store.transact(transfer)
    """

    @blocking
    async def get(self, key: str, default: Any = None) -> Any:
        """Returns the key's value, or `default`. Reads are repeatable, and see the transaction's own writes.

        Args:
            key: The key, a str of at least one character.
            default: What to return if the key is missing.
        """
        found = await self._read((key,))
        return self._requests.decode(found[plain(key)]) if found else default

    @blocking
    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Returns the values of these keys. Missing keys are left out.

        Args:
            keys: The keys to read.
        """
        return self._decoded(await self._read(keys))

    @blocking
    async def scan(
        self, prefix: str = "", *, start_after: str | None = None, limit: int | None = None
    ) -> dict[str, Any]:
        """Returns keys with their values, ascending.

        A key that another writer adds to the scanned range also causes a conflict.

        Args:
            prefix: Only keys that begin with it.
            start_after: Only keys after this one.
            limit: The most keys to return; by default all.

        Raises:
            TooManyKeys: The transaction has scanned more than 10,000 keys.
        """
        self._require_open()
        prefix, start_after, limit = plain(prefix), plain(start_after), plain(limit)
        values: dict[str, Encoded] = {}
        missing_count = SCAN_LIMIT_MAX if limit is None else limit
        while True:  # a page is short if its values are large, or if the transaction deletes some of its keys
            page = await self._call(self._requests.page(prefix, start_after, missing_count))
            until = list(page.items)[-1] if page.more else None
            self._depend_on_range(prefix, start_after, page)
            present = {key: None if (found := self._found[key]) is None else found.value for key in page.items}
            for key, value in self._changes.items():
                is_behind = start_after is None or key > start_after
                if key.startswith(prefix) and is_behind and (until is None or key <= until):
                    present[key] = value
            values.update((key, value) for key in sorted(present) if (value := present[key]) is not None)
            if limit is not None:
                missing_count = limit - len(values)
            if missing_count <= 0 or not page.more:
                return self._decoded(dict(islice(values.items(), limit)))
            start_after = until

    def __enter__(self) -> Self:
        self._begin()
        return self

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        run(self._end(failure))


class AsyncTransaction(_Transaction):
    """A `Transaction` for a coroutine: its reads are awaited."""

    get = awaited(Transaction.get)
    get_many = awaited(Transaction.get_many)
    scan = awaited(Transaction.scan)

    async def __aenter__(self) -> Self:
        self._begin()
        return self

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        await self._end(failure)


def _may_come_of_reads(failure: BaseException | None) -> bool:
    """Whether inconsistent reads could have caused the failure. A `KVError` counts only if it refuses an argument."""
    if isinstance(failure, KVError):
        return isinstance(failure, ValueError | TypeError) and failure.outcome == "not_done"
    return isinstance(failure, Exception)


_RUNNING: Final[ContextVar[_Transaction | None]] = ContextVar("transact", default=None)
"""The transaction whose function is running in this context."""


@contextmanager
def _calling_for(transaction: _Transaction) -> Iterator[None]:
    before = _RUNNING.set(transaction)
    try:
        yield
    finally:
        _RUNNING.reset(before)


def transact(waiter: Waiter, function: Callable[[Transaction], T], until_s: float, fence: LeaseToken | None) -> T:
    """Implements `Client.transact`."""
    attempts = _Attempts(until_s)
    while True:
        try:
            with Transaction(waiter, until_s, fence) as transaction, _calling_for(transaction):
                given = function(transaction)
                if inspect.iscoroutine(given):
                    given.close()
                    raise UseAio(
                        "transact takes a plain function, nothing was done: with a coroutine function await "
                        "store.aio.transact(...)"
                    )
                return given
        except KVError as failure:
            pause_s = attempts.pause_after(failure)
        time.sleep(pause_s)


async def transact_async(
    waiter: Waiter, function: Callable[[AsyncTransaction], Awaitable[T]], until_s: float, fence: LeaseToken | None
) -> T:
    """Implements `AsyncClient.transact`."""
    attempts = _Attempts(until_s)
    while True:
        try:
            async with AsyncTransaction(waiter, until_s, fence) as transaction:
                with _calling_for(transaction):
                    given = function(transaction)
                    if not inspect.isawaitable(given):
                        raise ArgumentInvalid(
                            "aio.transact takes a coroutine function, nothing was done: write it with async def"
                        )
                    return await given
        except KVError as failure:
            pause_s = attempts.pause_after(failure)
        await asyncio.sleep(pause_s)
