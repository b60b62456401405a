"""Stores Optuna's journal as a queue whose items are never claimed.

A queue orders its items without conflicts between writers, and ignores a second item with the same key. So an append is
a single command however many workers write, leaves no gap, and can be repeated if its outcome is unknown.

Optuna numbers a trial by counting the records before it. Suppose that a restore loses trial 3. The next new trial also
gets number 3, and a worker that still runs the lost trial would write its value into the new one. To prevent that, the
field `after` of each record names the last record that its writer had read. All readers skip a record whose `after` is
not in the journal. The writer of such a record raises `HistoryGone` at its next read, which Optuna makes after every
append.

A record is one queue item, `{"format": 1, "id": ID, "after": ID, "json": TEXT}`. If the text is too large for an item,
it is split over the keys `optuna/NAME/KEY/0`, `/1` and so on, and the item has `key` and `parts` instead of `json`.

A record's *position* counts the records that readers accept, from 0, as Optuna does. Its *number* is the queue's number
of the item.
"""

from __future__ import annotations

import contextlib
import json
import threading
import uuid
from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from optuna.storages.journal import BaseJournalBackend

from raft_actors.client.timeouts import limit_s
from raft_actors.common.checks import checked
from raft_actors.common.clock import TimeLimit
from raft_actors.errors import ConfigError, GenerationChanged, IncompatibleVersion, OperationError, SizeLimitExceeded
from raft_actors.kv.client import Client
from raft_actors.kv.errors import Conflict, HistoryGone, StoreFull

FORMAT: Final = 1
ID_DIGITS: Final = 16
"""Hexadecimal digits of a record's id."""
PAGE_RECORDS: Final = 1_000


class JournalBackend(BaseJournalBackend):
    """The backend for `optuna.storages.JournalStorage`. Thread-safe, and can be passed to tasks and actors.

    If a restore or a deletion removes records that the backend has read or written, every later call except `delete`
    raises `HistoryGone`, also in pickled copies of the backend. Create a new backend to continue with the remaining
    records.

    The journal is the store's queue `optuna/<name>`, with the name URL-quoted. Do not claim or clear its items.

    Each `JournalStorage` keeps its whole journal in memory, so give unrelated studies separate journals. A trial with
    three parameters takes about 4.5 kB of the quota.

    If a task dies, its trial stays `RUNNING`, as with Optuna's other journals, and the samplers continue without it. If
    the store's leader dies, tasks wait for the election, and no record is lost or written twice.

    Args:
        store: A client of the store.
        name: The journal's name. One journal holds any number of studies, and its readers read them all.
        timeout_s: Seconds that one read or write waits for the store before it raises `OperationError`, at most a day.
            None: no limit.

    Raises:
        ConfigError: An argument is invalid.
    """

    @checked()
    def __init__(self, store: Client, name: str = "default", *, timeout_s: float | None = 60.0) -> None:
        if not all((isinstance(store, Client), isinstance(name, str))):
            raise ConfigError(
                f"JournalBackend got store={store!r:.80} and name={name!r:.80}: store must be a client, such as "
                "kv.connect('jobs'), and name must be a str"
            )
        timeout_s = limit_s(timeout_s)
        self._store, self._name, self._timeout_s = store._for_add_on(), name, timeout_s
        self._path = f"optuna/{quote(name, safe='')}"
        self._records = self._store.queue(self._path)
        self._lock = threading.Lock()
        """Guards the fields below. It is never held during a call to the store."""
        self._numbers: list[int] = []
        """The item number in the queue of each record that has been read."""
        self._ids: set[str] = set()
        """The ids of those records."""
        self._after = ""
        """The id of the last record read by this backend, or by the backend that it was pickled from."""
        self._unread: dict[str, bool] = {}
        """By id: the records that this backend has written, or has inherited as `_after`, and has not read yet. The
        value is True once the record is certainly stored, so that a read must find it."""
        self._is_outdated = False
        """Whether the backend has noticed that records are lost. It is never reset."""

    def append_logs(self, logs: list[dict[str, Any]]) -> None:
        """Appends each record once.

        Args:
            logs: Optuna's records.

        Raises:
            HistoryGone: The journal has lost records that this backend has read or written.
            OperationError: The store is full, or has not answered in time. If the error's `outcome` is "unknown", the
                record may have been stored.
        """
        for log in logs:
            key, text = uuid.uuid4().hex, json.dumps(log, separators=(",", ":"))
            record_id = key[:ID_DIGITS]
            with self._lock:
                self._require_history()
                # Before the write, because another thread may read the record at once.
                self._unread[record_id], after = False, self._after
            try:
                self._append(key, text, after)
            except BaseException:
                with self._lock:
                    self._unread.pop(record_id, None)
                raise
            with self._lock:
                if record_id in self._unread:
                    self._unread[record_id] = True

    def read_logs(self, log_number_from: int) -> Iterator[dict[str, Any]]:
        """Yields the records in order, including every record that was appended before the iteration began.

        Args:
            log_number_from: The number of records to skip at the beginning.

        Raises:
            HistoryGone: The journal has lost records that this backend has read or written.
            IncompatibleVersion: Another version of raft-actors wrote a record that this release cannot read.
            OperationError: The store has not answered in time.
        """
        with self._lock:
            self._require_history()
            count = min(log_number_from, len(self._numbers))  # the position of the next record
            required = len(self._numbers)  # the journal must still have every record that was read before
            expected = {record_id for record_id, is_stored in self._unread.items() if is_stored}
        for number, item in self._items_from(count):
            if self._accept(count, number, item):
                count += 1
                if count > log_number_from:
                    yield json.loads(self._text_of(item))
        with self._lock:
            self._require_history(holds=count >= required and expected.isdisjoint(self._unread))

    def delete(self) -> None:
        """Removes the journal with all its studies. Every backend that has used it then raises `HistoryGone`."""
        self._records.delete(timeout_s=self._timeout_s)
        self._store.delete_prefix(f"{self._path}/", timeout_s=self._timeout_s)

    # -- reading ------------------------------------------------------------------------------------------------------

    def _items_from(self, count: int) -> Iterator[tuple[int, dict[str, Any]]]:
        """Yields the items after the first `count` records, with their numbers. Each page starts with the last item
        that was already read. If that item is missing, the journal has lost records."""
        last = self._numbers[count - 1] if count else 0
        while True:
            try:
                page = self._records.peek(start_after=max(0, last - 1), limit=PAGE_RECORDS, timeout_s=self._timeout_s)
            except GenerationChanged:
                continue  # reading the page again shows whether the restore has lost records
            self._require_history(holds=not last or last in page)
            yield from ((number, item) for number, item in page.items() if number != last)
            if len(page) < PAGE_RECORDS:
                return
            last = max(page)

    def _accept(self, position: int, number: int, item: dict[str, Any]) -> bool:
        """Returns whether the item is the record at this position, and if so notes the record as read. False means that
        readers skip the item, because its writer had read a lost record."""
        if item["format"] > FORMAT:
            raise IncompatibleVersion(
                f"the journal {self._name!r} has the format {item['format']}, but this version reads only formats up "
                f"to {FORMAT}: upgrade raft-actors"
            )
        if "id" not in item:
            raise IncompatibleVersion(
                f"the journal {self._name!r} is from before raft-actors 1.0.0, and this version cannot read it: use "
                "1.0.0 and `optuna.copy_study` to copy its studies to a journal of another name"
            )
        with self._lock:
            if item["after"] and item["after"] not in self._ids:
                return False
            if position < len(self._numbers):
                self._require_history(holds=self._numbers[position] == number)
                return True
            record_id = item["id"]
            self._numbers.append(number)
            self._ids.add(record_id)
            self._unread.pop(record_id, None)
            # An unpickled backend keeps its inherited `_after` until it has read that record.
            if not self._after or self._after in self._ids:
                self._after = record_id
            return True

    def _text_of(self, item: dict[str, Any]) -> str:
        if "json" in item:
            return str(item["json"])
        keys = (f"{self._path}/{item['key']}/{part}" for part in range(item["parts"]))
        parts = [self._store.get(key, consistency="linearizable", timeout_s=self._timeout_s) for key in keys]
        self._require_history(holds=None not in parts)
        return "".join(parts)

    def _require_history(self, *, holds: bool = True) -> None:
        """Raises `HistoryGone` if `holds` is False, or was False in any earlier call."""
        if not holds:
            self._is_outdated = True
        if self._is_outdated:
            raise HistoryGone(
                f"the journal {self._name!r} has lost records that this backend has read or written, because the store "
                "was restored or the journal deleted. Trial numbers may now name other trials: make a new "
                "JournalBackend and JournalStorage, and load the study again"
            )

    # -- writing ------------------------------------------------------------------------------------------------------

    def _append(self, key: str, text: str, after: str) -> None:
        """Retries the write until its outcome is known, or the timeout has passed."""
        limit = TimeLimit(self._timeout_s)
        unknown = None  # the latest error whose outcome is unknown
        while unknown is None or not limit.has_passed:
            try:
                return self._write(key, text, after, limit)
            except OperationError as failure:
                if failure.outcome == "unknown":
                    unknown = failure
                    continue
                # The parts already written would keep the store full.
                if unknown is None and isinstance(failure, StoreFull):
                    with contextlib.suppress(OperationError):
                        self._store.delete_prefix(f"{self._path}/{key}/", timeout_s=limit.next_timeout_s)
                raise unknown or failure from None  # a rejection says nothing about the earlier attempt
        raise unknown

    def _write(self, key: str, text: str, after: str, limit: TimeLimit) -> None:
        """Writes the record, unless the journal already has it. `text` is ASCII."""
        head = {"format": FORMAT, "id": key[:ID_DIGITS], "after": after}
        try:
            item = self._store.encode({**head, "json": text})
        except SizeLimitExceeded as rejection:
            self._write_in_parts(key, text, head, rejection.size_bytes_max, limit)
        else:
            self._records.put(item, key=key, timeout=limit.next_timeout_s)

    def _write_in_parts(self, key: str, text: str, head: dict[str, Any], part_bytes: int, limit: TimeLimit) -> None:
        """Stores a large record's text in several keys, and then enqueues an item that refers to those keys.

        If a restore lost some of the parts but the item was written, every reader would fail at that item. So the
        commit is conditional on the last part: any state that has the last part also has the parts that were counted.
        """
        prefix, starts = f"{self._path}/{key}/", range(0, len(text), part_bytes)
        for part, start in enumerate(starts):
            self._store.put(f"{prefix}{part}", text[start : start + part_bytes], timeout_s=limit.next_timeout_s)
        try:
            with self._store.transaction(timeout_s=limit.next_timeout_s) as t:
                has_last = t.get(f"{prefix}{len(starts) - 1}") is not None
                count = self._store.count(prefix, consistency="linearizable", timeout_s=limit.next_timeout_s)
                self._require_history(holds=has_last and count == len(starts))
                t.enqueue(self._records, {**head, "key": key, "parts": len(starts)}, key=key)
        except Conflict:
            self._require_history(holds=False)

    def __reduce__(self) -> tuple[Any, ...]:
        """An unpickled backend reads the journal from the beginning, and must find the last record that this backend
        has read, because the number of a pickled trial is based on the records up to that one."""
        after = self._after
        state = {"_after": after, "_unread": {after: True} if after else {}, "_is_outdated": self._is_outdated}
        return partial(type(self), timeout_s=self._timeout_s), (self._store, self._name), state
