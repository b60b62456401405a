"""The journal is a queue from which nothing is claimed (docs/internals/adr/0040).

A queue orders its items without a conflict between writers, and ignores a second item of the same key. So an append is
one command however many write, leaves no gap, and can be repeated when its outcome is unknown.
"""

from __future__ import annotations

import contextlib
import json
import time
import uuid
from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from optuna.storages.journal import BaseJournalBackend

from raft_actors import ConfigError, VersionDiffers, kv

FORMAT: Final = 1
PAGE_RECORDS: Final = 1_000
TIMEOUT_S_MAX: Final = 86_400


class JournalBackend(BaseJournalBackend):
    """The backend for `optuna.storages.JournalStorage`. Thread-safe, and can be passed to tasks and actors.

    Args:
        store: A client of the store.
        name: The journal's name. One journal holds any number of studies, and its readers read them all.
        timeout_s: Seconds that one read or write waits for the store, at most a day. Then it raises a `KVError`.

    Raises:
        ConfigError: An argument is invalid.
    """

    def __init__(self, store: kv.Client, name: str = "default", *, timeout_s: float = 60.0) -> None:
        if not all((isinstance(store, kv.Client), isinstance(name, str))):
            raise ConfigError(f"{store!r:.80} and {name!r:.80} must be a client, such as kv.connect('jobs'), and a str")
        if type(timeout_s) not in (int, float) or not 0 < timeout_s <= TIMEOUT_S_MAX:
            raise ConfigError(f"timeout_s={timeout_s!r:.80} must be seconds above 0, at most {TIMEOUT_S_MAX}")
        self._store, self._name, self._timeout_s = store, name, timeout_s
        self._path = f"optuna/{quote(name, safe='')}"
        self._records = store.queue(self._path)
        self._numbers = {0: 0}
        """For each count of records that has been read, the queue's number of the last of them."""

    def append_logs(self, logs: list[dict[str, Any]]) -> None:
        """Appends each record once.

        Args:
            logs: Optuna's records.

        Raises:
            KVError: The store is full, or has not answered in time. With the outcome "unknown" it may have the record.
        """
        for log in logs:
            self._append(uuid.uuid4().hex, json.dumps(log, separators=(",", ":")))

    def read_logs(self, log_number_from: int) -> Iterator[dict[str, Any]]:
        """Yields the records in order, with every one that was appended before the iteration began.

        Args:
            log_number_from: How many to leave out at the beginning.

        Raises:
            VersionDiffers: A later release of raft-actors has written a record that this one cannot read.
            KVError: The store has not answered in time.
        """
        count = log_number_from if log_number_from in self._numbers else 0
        while True:
            page = self._records.peek(start_after=self._numbers[count], limit=PAGE_RECORDS, timeout_s=self._timeout_s)
            for number, item in page.items():
                count += 1
                self._numbers[count] = number
                if count > log_number_from:
                    yield json.loads(self._text_of(item))
            if len(page) < PAGE_RECORDS:
                return

    def delete(self) -> None:
        """Removes the journal with all its studies. Every `JournalStorage` that has read it must be dropped."""
        self._records.delete(timeout_s=self._timeout_s)
        self._store.delete_prefix(f"{self._path}/", timeout_s=self._timeout_s)

    def _append(self, key: str, text: str) -> None:
        """Writes the record until the outcome is known, or the time is over."""
        until_s, unknown = time.monotonic() + self._timeout_s, None
        while unknown is None or time.monotonic() < until_s:
            try:
                return self._write(key, text, until_s)
            except kv.KVError as failure:
                if failure.outcome == "unknown":
                    unknown = failure
                    continue
                if unknown is None and isinstance(failure, kv.StoreFull):  # its first parts would keep the store full
                    with contextlib.suppress(kv.KVError):
                        self._store.delete_prefix(f"{self._path}/{key}/", timeout_s=_left_s(until_s))
                raise unknown or failure from None  # a refusal says nothing about the earlier attempt
        raise unknown

    def _write(self, key: str, text: str, until_s: float) -> None:
        """Writes the record, unless it is there. The text is ASCII. A large one goes into keys, before its item."""
        try:
            item = self._store.encode({"format": FORMAT, "json": text})
        except kv.ValueTooLarge as refusal:
            starts = range(0, len(text), refusal.size_bytes_max)
            for part, start in enumerate(starts):
                piece = text[start : start + starts.step]
                self._store.put(f"{self._path}/{key}/{part}", piece, timeout_s=_left_s(until_s))
            item = self._store.encode({"format": FORMAT, "key": key, "parts": len(starts)})
        self._records.put(item, key=key, timeout=_left_s(until_s))

    def _text_of(self, item: dict[str, Any]) -> str:
        if item["format"] > FORMAT:
            raise VersionDiffers(f"the journal {self._name!r} has the format {item['format']}: upgrade raft-actors")
        if "json" in item:
            return str(item["json"])
        keys = (f"{self._path}/{item['key']}/{part}" for part in range(item["parts"]))
        return "".join(self._store.get(key, consistency="linearizable", timeout_s=self._timeout_s) for key in keys)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(type(self), timeout_s=self._timeout_s), (self._store, self._name)


def _left_s(until_s: float) -> float:
    return max(0.001, until_s - time.monotonic())
