"""`kv.Table`, a mapping in a durable actor whose entries are saved one by one.

For example, a call runs `self.tasks["a"].done = True`. The table notes in its `TableUses` that "a" was taken, which
means that the table has handed the entry's value to some code. So the *dirty check*, which pickles the state to find
its changes, pickles only that entry (state/changes/entries.py). After a restart, each entry is unpickled at its first
use (`UnreadEntry`).
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Any, Self, final

from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS
from raft_actors.common.checks import checked
from raft_actors.kv.errors import InvalidArgument


@dataclass(slots=True)
class TableUses:
    """What has happened to a table since the last dirty check."""

    touched: dict[Any, None] = field(default_factory=dict)
    """The keys that were assigned, or whose values were taken. New keys are in the order of the table."""
    removed: set[Any] = field(default_factory=set)
    """The keys that were deleted. A key that was then assigned again is in `touched` too."""


@dataclass(slots=True)
class UnreadEntry:
    """Stands for the value of a loaded entry until its first use, so that a start unpickles no entry."""

    read: Callable[[Any], Any]
    """Returns the value of a key."""


@final
class Table[K, V](MutableMapping[K, V]):
    """A mapping for a durable actor's large collections. Its entries are saved one by one.

    A call pays for the entries that it takes or assigns, whatever the size of the table. Like a dict, a table keeps its
    insertion order, and its values are live objects: `self.tasks[key].done = True` is saved.

    It differs from a dict in these ways:

    - It is not a subclass of `dict`. `dict(table)` makes one, for example for `json.dumps`.
    - A key is a str, an int or a tuple of them.
    - Each entry is pickled alone, so an object that is in two entries is two objects after a restart. If that object
      is a whole entry and can change, the call raises `TypeMismatch`.
    - Another attribute or a `kv.List` may hold a whole entry, as after `self.current = self.tasks[key]`. If an
      attribute holds only a mutable part of an entry, the call raises `TypeMismatch`.

    A table or `kv.List` inside an entry causes a warning, because each use pickles it whole.

    If pickling takes over 5 ms in five calls in a row, a warning names the largest attribute. Set that attribute to a
    `kv.Table` or `kv.List` in `__init__`, and the next start converts the saved dict or list. If another saved object
    refers to that container, calls raise `DurableActorError` until you convert it in a `migrate=` function.

    Give each entry a deep copy of anything mutable. Constants may be shared freely: numbers, strings, enums, dates, and
    tuples or frozen dataclasses of them. A variable, a transient attribute, a thread or a task may refer to an entry or
    a part of it, and its changes are saved. But every call checks such entries, so hold the key instead where you can.

    Example:
        @kv.durable
        class Tracker:
            def __init__(self):
                self.tasks = kv.Table()

            def finish(self, task):
                self.tasks[task] = "done"
    """

    __slots__ = ("_entries", "_order", "_uses")

    @checked()
    def __init__(self, entries: Mapping[K, V] | Iterable[tuple[K, V]] = (), /) -> None:
        """Creates a table.

        Args:
            entries: The first entries, as a mapping or as pairs of key and value.

        Raises:
            InvalidArgument: A key is not a str, an int or a tuple of them.
        """
        self._entries: dict[K, Any] = {}
        self._uses: TableUses | None = None
        """Where the table notes its uses. state/changes/entries.py sets and reads it. None: the table is not part of a
        durable actor's state, and notes nothing."""
        self._order: Any = None
        """The `ItemOrder`, if the table holds the items of a `kv.List` (lists.py)."""
        self.update(entries)

    def __getitem__(self, key: K) -> V:
        value = self._entries[key]
        if type(value) is UnreadEntry:
            value = self._entries[key] = value.read(key)
        # The caller may change the value in place, unless it is a scalar such as a number or a string.
        if self._uses is not None and type(value) not in SCALARS:
            self._uses.touched[key] = None
        return value  # type: ignore[no-any-return]

    def __setitem__(self, key: K, value: V) -> None:
        if not _is_key(key):
            raise InvalidArgument(
                f"a key of a kv.Table is a str, an int or a tuple of them, not {key!r:.80} of type "
                f"{type(key).__name__}: convert the key"
            )
        self._entries[key] = value
        if self._uses is not None:
            self._uses.touched[key] = None

    def __delitem__(self, key: K) -> None:
        del self._entries[key]
        if self._uses is not None:
            self._uses.touched.pop(key, None)
            self._uses.removed.add(key)

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[K]:
        return iter(self._entries)

    def __reversed__(self) -> Iterator[K]:
        return reversed(self._entries)

    def popitem(self) -> tuple[K, V]:
        """Removes and returns the entry that was added last, as a dict does. Raises `KeyError` if there is none."""
        # `popitem` only finds the last key here. `reversed` would be slow, because it walks over the dict's removed
        # entries. The entry is put back, so that `pop` unpickles the value and notes the removal.
        key, unchanged = self._entries.popitem()
        self._entries[key] = unchanged
        return key, self.pop(key)

    def clear(self) -> None:
        """Removes all entries, without unpickling them."""
        for key in list(self._entries):
            del self[key]

    def copy(self) -> Table[K, V]:
        """Returns a new table with the same keys and the same objects as values."""
        return Table(self)

    def __or__(self, other: Mapping[K, V]) -> Table[K, V]:
        return Table({**self, **other})

    def __ror__(self, other: Mapping[K, V]) -> dict[K, V]:
        return {**other, **self}

    def __ior__(self, other: Mapping[K, V]) -> Self:
        self.update(other)
        return self

    @reprlib.recursive_repr()
    def __repr__(self) -> str:
        return f"Table({dict(self)!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        # For ordinary pickles, as of a call's result. A saved attribute uses `load_table` instead (stored_names.py).
        return Table, (), None, None, iter(self.items())


def _is_key(key: Any) -> bool:
    if type(key) is tuple:
        return all(map(_is_key, key))
    return type(key) is str or type(key) is int
