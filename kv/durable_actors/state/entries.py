"""Which entries of a table have changed since the last snapshot (hazards.md#unseen-change).

An entry's path is its table's number and a number of its own, which counts insertions. So the paths give the table's
order, and a key may have any length. The stored bytes are the key as JSON, a newline, and the encoded value.
"""

from __future__ import annotations

import gc
import json
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.kv.durable_actors.layout import TABLES, Changes
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.kv.durable_actors.scheduling.arguments import IMMUTABLE, is_constant
from raft_actors.kv.durable_actors.start.holders import reachable
from raft_actors.kv.durable_actors.state.chunks import ChunkedValues
from raft_actors.kv.durable_actors.state.pickling import StateCodec, Unsaveable
from raft_actors.kv.durable_actors.table import Table, TableUses, UnreadEntry
from raft_actors.kv.errors import PickleForbidden, ValueUnreadable
from raft_actors.kv.protocol.encoded import Encoded

PARTS_MAX: Final = 1000
BACKGROUND_ENTRIES_MAX: Final = 100
"""Background work has no end at which its entries could be released. So many of its last ones are still compared, in
case it holds a part of one."""
_ABSENT: Final = object()


@dataclass(slots=True)
class _SavedEntry:
    number: int
    key_text: bytes
    data: bytes


class TableEntries:
    """One table, and its entries as of the last snapshot."""

    def __init__(self, table: Table[Any, Any], number: int, codec: StateCodec, chunks: ChunkedValues) -> None:
        """The table's present entries count as new."""
        self.table: Final = table
        self.number: Final = number
        self.attribute = ""
        """The attribute that holds the table, for error messages."""
        self._codec = codec
        self._chunks = chunks
        self._saved: dict[Any, _SavedEntry] = {}
        self._next_number = 0
        self._uses = TableUses(dict.fromkeys(table))
        """The uses that the next snapshot saves."""
        self._new_uses = TableUses()
        """Where the table notes further uses."""
        self._taken: dict[Any, set[ActorCall]] = {}
        """The open calls that have taken each entry, and may change it after an await."""
        self._shared: set[Any] = set()
        """The entries to which a task, an attribute or a variable still refers."""
        self._in_background: dict[Any, None] = {}
        """The last entries that background work has taken, oldest first."""
        table._uses = self._new_uses

    def load(self, stored: Mapping[int, bytes]) -> None:
        """Fills the empty table with the stored entries, by number."""
        unread = UnreadEntry(self._read)
        for number in sorted(stored):
            key_text, _, data = stored[number].partition(b"\n")
            key = _with_tuples(json.loads(key_text))
            self._saved[key], self.table._entries[key] = _SavedEntry(number, key_text, data), unread
            self._next_number = number + 1

    def readable(self) -> dict[Any, Any]:
        """Returns the loaded entries, with a `kv.Encoded` for each that cannot be read here."""
        entries = {}
        for key, saved in self._saved.items():
            try:
                entries[key] = self._codec.decode(saved.data)
            except Exception:  # a pickle runs its writer's code, which may raise anything
                entries[key] = Encoded(saved.data)
        return entries

    def _read(self, key: Any) -> Any:
        saved = self._saved[key]
        try:
            value = self._codec.decode(saved.data)
            saved.data = self._codec.encode(value, unless=saved.data)  # this process may order a set differently
        except PickleForbidden:
            raise
        except Exception as failure:  # a pickle runs its writer's code, which may raise anything
            raise ValueUnreadable(
                f"the entry {key!r:.80} of a kv.Table cannot be loaded ({type(failure).__name__}: {failure!s:.200}): "
                "make sure that the classes of its value are installed here, or delete the entry"
            ) from failure
        return value

    def collect_uses(self) -> bool:
        """Takes over what the table has noted, so that what a thread does during a snapshot is left for the next one.
        Returns whether any entry has to be compared or removed."""
        if (new := self._new_uses).touched or new.removed:
            self._new_uses = self.table._uses = TableUses()
            for key in new.removed:
                self._uses.touched.pop(key, None)
            self._uses.removed |= new.removed
            self._uses.touched |= new.touched
        return bool(self._uses.touched or self._uses.removed or self._taken or self._shared or self._in_background)

    def compare(self) -> dict[Any, bytes]:
        """Returns the encoded values that are new or have changed. It notes nothing, so a snapshot may still fail
        afterwards. Raises `TypeMismatch`."""
        changed = {}
        watched = {*self._taken, *self._shared, *self._in_background}
        for key in (*self._uses.touched, *watched.difference(self._uses.touched)):
            if (value := self.table._entries.get(key, _ABSENT)) is not _ABSENT:
                if type(value) is UnreadEntry:  # the table was loaded by another snapshot
                    value = self.table._entries[key] = value.read(key)
                saved = None if key in self._uses.removed else self._saved.get(key)
                old = None if saved is None else saved.data
                try:
                    if (data := self._codec.encode(value, unless=old)) != old:
                        changed[key] = data
                except Unsaveable as failure:
                    what = f"the entry {key!r:.80} of the table in {self.attribute}"
                    raise failure.error(what, self.attribute.partition(".")[2]) from failure.__cause__
        return changed

    def apply(self, changed: Mapping[Any, bytes], changes: Changes) -> None:
        """Adds the changes for the result of `compare`, and for the removed entries."""
        for key in self._uses.removed:
            if (saved := self._saved.pop(key, None)) is not None:
                self._chunks.remove(self._path(saved), changes)
        self._uses.removed.clear()
        for key, data in changed.items():
            if (saved := self._saved.get(key)) is None:
                saved = self._saved[key] = _SavedEntry(self._next_number, json.dumps(key).encode(), data)
                self._next_number += 1
            saved.data = data
            self._chunks.put(self._path(saved), [saved.key_text + b"\n" + data], changes)

    def watch(self, authors: Collection[ActorCall]) -> None:
        """Decides which entries the next snapshot compares. `authors`: the calls that have used the table."""
        calls = {call for call in authors if not call.is_background}
        for key in self._uses.touched:
            if type(self.table._entries.get(key)) not in IMMUTABLE:
                self._taken.setdefault(key, set()).update(calls)
                if len(calls) < len(authors):
                    self._in_background.pop(key, None)
                    self._in_background[key] = None
        self._uses.touched.clear()
        if not (self._taken or self._shared):
            return
        for key in list(self._in_background)[:-BACKGROUND_ENTRIES_MAX]:
            del self._in_background[key]
        self._shared = set(filter(self._is_shared, {*self._shared, *self._taken}))
        still_open = {key: {call for call in takers if call.is_open} for key, takers in self._taken.items()}
        self._taken = {key: takers for key, takers in still_open.items() if takers}

    def _is_shared(self, key: Any) -> bool:
        """Whether something other than the table and the entry's own parts refers to a value that can change."""
        entries = self.table._entries
        if key not in entries or (others := sys.getrefcount(entries[key]) - _OWN_REFERENCES) <= 0:
            return False
        value = entries[key]
        parts = reachable([value], self._codec.actor, limit=PARTS_MAX)
        return not is_constant(value) and others > sum(each is value for each in gc.get_referents(*parts))

    def remove(self, changes: Changes) -> None:
        """Adds the changes that remove all entries. The table is no longer part of the state, but stays usable."""
        for saved in self._saved.values():
            self._chunks.remove(self._path(saved), changes)
        if self.table._uses is self._new_uses:
            self.table._uses = None

    def _path(self, saved: _SavedEntry) -> str:
        return f"{TABLES}{self.number:x}/{saved.number:x}"


def _count_own_references() -> int:
    entries = {0: object()}
    return sys.getrefcount(entries[0])


_OWN_REFERENCES: Final = _count_own_references()
"""What `getrefcount` returns for an object that only its table holds."""


def _with_tuples(key: Any) -> Any:
    return tuple(map(_with_tuples, key)) if type(key) is list else key
