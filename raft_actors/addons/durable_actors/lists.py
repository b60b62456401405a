"""`kv.List`, a sequence in a durable actor whose items are saved one by one.

Each item is an entry of a private table (table.py), under a number that stays the same when other items move. `append`
takes the next higher number and `appendleft` the next lower one, so the numbers normally give the order:

    ["a", "b"]  then appendleft("z"), pop()    is stored as    {-1: "z", 0: "a"}

Only `insert`, `sort` and the like break that order. The next *dirty check*, which finds the changes to commit, then
adds one further entry, `ORDER`, with all numbers. Later changes at the ends, and all removals, leave that entry as it
is. A load still finds the order. Numbers that `ORDER` does not list go to the front if they are lower than the listed
ones, and otherwise to the end. Listed numbers that no longer have an item are skipped. For example:

    ["a", "b"]  then insert(1, "x")           is stored as    {0: "a", 1: "b", 2: "x", ORDER: [0, 2, 1]}
    and after a later popleft(), append("c")  as              {1: "b", 2: "x", 3: "c", ORDER: [0, 2, 1]}
"""

from __future__ import annotations

import itertools
import operator
import reprlib
import struct
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, MutableSequence, Sequence
from copy import deepcopy
from typing import Any, Final, Self, SupportsIndex, final, overload

from raft_actors.addons.durable_actors.table import Table, UnreadEntry
from raft_actors.common.checks import checked, rejection
from raft_actors.errors import WrongArgumentType
from raft_actors.kv.errors import InvalidArgument

ORDER: Final = "order"
"""The key of the entry that lists the items' numbers, as 8 bytes each."""


class ItemOrder:
    """The numbers of a list's items, by position. Unused slots at the front (_) make changes there cheap:

    after              `_numbers`                 `_gap`
    three appends      [0, 1, 2]                  0
    popleft()          [_, 1, 2]                  1
    appendleft(x)      [-1, 1, 2]                 0
    appendleft(y)      [_, _, _, -2, -1, 1, 2]    3
    """

    def __init__(self, table: Table[Any, Any]) -> None:
        """Reads the order from a loaded table, or from an empty one."""
        present = set(table) - {ORDER}
        listed = [number for (number,) in struct.iter_unpack("<q", table.get(ORDER, b""))]
        unlisted = sorted(present.difference(listed))
        lowest_listed = min(listed, default=0)
        front = [number for number in unlisted if number < lowest_listed]
        middle = [number for number in listed if number in present]
        end = [number for number in unlisted if number >= lowest_listed]
        self._numbers: list[int] = front + middle + end
        self._gap = 0
        """How many slots at the front of `_numbers` are unused."""
        self._lowest_number = min([0, *unlisted, *listed])
        self._next_number = max([-1, *unlisted, *listed]) + 1
        """An item at the front gets a new number below `_lowest_number`, and any other item one from `_next_number` on.
        So no number that `ORDER` lists is used again, even if its item is gone."""
        self._is_order_entry_stale = False
        """Whether `save` has to write or remove the entry `ORDER`."""
        self.lock: Final = threading.RLock()
        """Makes each change atomic for threads, as the changes of a built-in list are."""

    def __len__(self) -> int:
        return len(self._numbers) - self._gap

    def __getitem__(self, index: SupportsIndex) -> int:
        position = index if type(index) is int else _position(index)
        if not -len(self) <= position < len(self):
            raise IndexError("list index out of range")
        return self._numbers[position if position < 0 else self._gap + position]

    def numbers(self) -> list[int]:
        return self._numbers[self._gap :]

    def numbers_at(self, positions: slice) -> Iterable[int]:
        return map(self._numbers.__getitem__, range(self._gap, len(self._numbers))[positions])

    def replace(self, start: int, stop: int, count: int) -> tuple[list[int], range]:
        """Replaces the numbers at these positions by `count` new ones. Returns the old and the new numbers."""
        old = self._numbers[self._gap + start : self._gap + stop]
        following_count = len(self) - stop
        if start > 0 or following_count == 0:
            # In the middle or at the end, or all items: the new items get higher numbers.
            new = range(self._next_number, self._next_number + count)
            self._next_number = new.stop
            self._numbers[self._gap + start : self._gap + stop] = new
            breaks_ascending_order = count > 0 and following_count > 0  # `ORDER` has to be written
            has_only_new_items = len(self) == count  # `ORDER` has to be removed
            if breaks_ascending_order or has_only_new_items:
                self._is_order_entry_stale = True
            return old, new
        # At the front: the new items get lower numbers, and take their slots from the gap.
        new = range(self._lowest_number - count, self._lowest_number)
        self._lowest_number = new.start
        numbers = self._numbers
        gap = self._gap + stop - count
        if not 0 <= gap <= 2 * following_count:
            # The gap is used up or wastes memory: make it as long as the remaining items.
            numbers = [0] * (following_count + count) + numbers[-following_count:]
            gap = following_count
        # One statement, because an iterator in another thread reads `_numbers` and `_gap` without the lock.
        numbers[gap : gap + count], self._numbers, self._gap = new, numbers, gap
        return old, new

    def rearrange(self, numbers: list[int]) -> None:
        self._numbers, self._gap = numbers, 0  # one statement, as in `replace`
        self._is_order_entry_stale = True

    def save(self, table: Table[Any, Any]) -> None:
        """Brings the entry `ORDER` up to date. Each dirty check calls this, with the lock
        (state/changes/entries.py)."""
        if not self._is_order_entry_stale:
            return
        numbers = self.numbers()
        if numbers == sorted(numbers):
            table.pop(ORDER, None)
        else:
            table[ORDER] = struct.pack(f"<{len(numbers)}q", *numbers)
        self._is_order_entry_stale = False


@final
class List[T](MutableSequence[T]):  # noqa: PLW1641 - a list has no hash
    """A list or deque for a durable actor's long histories and buffers. Its items are saved one by one.

    A call pays for the items that it takes or adds, whatever the length of the list. Changes at either end take
    constant time. The items are live objects: `self.history[-1]["done"] = True` is saved.

    It differs from a list in these ways:

    - It is not a subclass of `list`. `list(history)` makes one, for example for `json.dumps`.
    - A slice is a plain list, and so is the result of `+` and `*`. In a call's result or arguments, a `kv.List` arrives
      as a plain list. `plain += history` makes a new list too; `plain.extend(history)` changes the old one.
    - Each item is pickled alone, so a part that two items share is two objects after a restart. The actor logs a
      warning, and a call that changes the part raises `TypeMismatch`. A shared object is still one object after a
      restart, and may change, if it is a whole item or a table's whole entry, or if another attribute holds it. Every
      call then pays for the items that hold the object.

    `heapq` rejects a `kv.List`. To trim one, write `del self.history[:-20]`, because assigning a slice would leave a
    plain list.

    Example:
        @kv.durable
        class Chat:
            def __init__(self):
                self.history = kv.List()

            def say(self, text):
                self.history.append({"text": text})
                return self.history[-10:]
    """

    __slots__ = ("_maxlen", "_order", "_table")

    @checked()
    def __init__(self, iterable: Iterable[T] = (), maxlen: int | None = None) -> None:
        """Creates a list.

        Args:
            iterable: The first items.
            maxlen: The most items, as for a deque: adding at one end of a full list drops an item at the other end, and
                `insert` or a slice assignment that would exceed it raises `IndexError`. None: no limit.

        Raises:
            InvalidArgument: `maxlen` is neither None nor an int of at least 0.
        """
        if maxlen is not None and not (hasattr(maxlen, "__index__") and maxlen >= 0):
            raise InvalidArgument(f"maxlen of a kv.List cannot be {maxlen!r:.80}: pass None, or an int of at least 0")
        self._use(Table(), None if maxlen is None else operator.index(maxlen))
        self.extend(deque(iterable, self._maxlen))

    def _use(self, table: Table[Any, Any], maxlen: int | None) -> Self:
        """Makes `table` the storage of this list. A load calls this too, with the stored table (stored_names.py)."""
        self._table = table
        self._maxlen = maxlen
        self._order = table._order = ItemOrder(table)
        return self

    @property
    def maxlen(self) -> int | None:
        """The most items that the list keeps, or None for no limit."""
        return self._maxlen

    def _splice(self, start: int, stop: int, items: Sequence[T]) -> None:
        """Replaces the items at these positions, without unpickling them. The caller holds the lock."""
        old, new = self._order.replace(start, stop, len(items))
        for number in old:
            del self._table[number]
        for number, item in zip(new, items, strict=True):
            self._table[number] = item

    def _excess(self, added: int) -> int:
        """Returns by how many items the list would exceed `maxlen` with `added` more items."""
        return 0 if self._maxlen is None else max(0, len(self) + added - self._maxlen)

    def __len__(self) -> int:
        return len(self._order)

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: int | slice) -> Any:
        with self._order.lock:
            if isinstance(index, slice):
                return list(map(self._table.__getitem__, self._order.numbers_at(index)))
            return self._table[self._order[index]]

    def __iter__(self) -> Iterator[T]:
        return self._items_at(itertools.count())

    def __reversed__(self) -> Iterator[T]:
        return self._items_at(reversed(range(len(self))))

    def _items_at(self, positions: Iterable[int]) -> Iterator[T]:
        """Follows changes of the list, as a list's iterators do, and ends at the first position that has no item."""
        order = self._order
        take = self._table.__getitem__
        entries = self._table._entries
        for position in positions:
            # Taking the lock for each item would double the time. So only an item that is still pickled is read through
            # `self[position]`, whose lock keeps two threads from unpickling the same item.
            try:
                number = order._numbers[order._gap + position]
                item = self[position] if type(entries[number]) is UnreadEntry else take(number)
            except LookupError:  # the end, or another thread's change is half made
                found = self[position : position + 1]
                if not found:
                    return
                item = found.pop()
            yield item

    def __setitem__(self, index: int | slice, value: Any) -> None:
        if not isinstance(index, slice):
            with self._order.lock:
                self._table[self._order[index]] = value
            return
        items = list(value)  # an iterator may block, so the lock is not held yet
        with self._order.lock:
            positions = range(len(self))[index]
            if positions.step == 1:
                if self._excess(len(items) - len(positions)):
                    raise IndexError(f"the kv.List would exceed its maxlen of {self._maxlen}: remove an item first")
                self._splice(positions.start, positions.start + len(positions), items)
            elif len(items) == len(positions):
                self._table.update(zip(self._order.numbers_at(index), items, strict=True))
            else:
                raise ValueError(f"an extended slice of {len(positions)} items needs as many, not {len(items)}")

    def __delitem__(self, index: int | slice) -> None:
        with self._order.lock:
            if not isinstance(index, slice):
                self._order[index]  # only to raise `IndexError` for an index that is out of range
                start = operator.index(index)
                index = slice(-1, None) if start == -1 else slice(start, start + 1)
            positions = range(len(self))[index]
            if positions.step == 1:
                self[index] = []
            else:
                for position in sorted(positions, reverse=True):
                    self._splice(position, position + 1, [])

    def insert(self, index: int, value: T) -> None:
        """Inserts an item. Raises `IndexError` if the list has `maxlen` items.

        Args:
            index: The position that the item gets.
            value: The item.
        """
        self[(position := _position(index)) : position] = [value]

    def append(self, value: T) -> None:
        """Adds an item at the end. A full list drops its first item.

        Args:
            value: The item.
        """
        self._add_at_end([value])

    @checked()
    def extend(self, values: Iterable[T]) -> None:
        """Adds items at the end. A full list drops as many at the front.

        Args:
            values: The items.
        """
        # An iterator's items are added one by one, as in `list.extend`: a generator finds its earlier items in the
        # list, and they stay if it raises. A generator may block, so the lock is not held while it runs. The items of
        # any other iterable are added at once.
        if isinstance(values, Iterator):
            for value in values:
                self._add_at_end([value])
        else:
            self._add_at_end(deque(values, self._maxlen))

    def _add_at_end(self, items: Sequence[T]) -> None:
        with self._order.lock:
            end = len(self._order)
            self._splice(end, end, items)
            excess = self._excess(0)
            if excess:
                self._splice(0, excess, [])

    def appendleft(self, value: T) -> None:
        """Adds an item at the front. A full list drops its last item.

        Args:
            value: The item.
        """
        with self._order.lock:
            self._splice(0, 0, [value])
            self._splice(len(self) - self._excess(0), len(self), [])

    def pop(self, index: int = -1) -> T:
        """Removes and returns an item. Raises `IndexError` if there is none at this position.

        Args:
            index: The item's position. Defaults to the last.
        """
        with self._order.lock:
            return super().pop(_position(index))

    def popleft(self) -> T:
        """Removes and returns the first item. Raises `IndexError` if there is none."""
        return self.pop(0)

    def remove(self, value: T) -> None:
        """Removes the first item that equals the value. Raises `ValueError` if there is none.

        Args:
            value: What the item has to equal.
        """
        with self._order.lock:
            super().remove(value)

    def index(self, value: Any, start: int = 0, stop: int = sys.maxsize) -> int:
        """Returns the position of the first item that equals the value. Raises `ValueError` if there is none.

        Args:
            value: What the item has to equal.
            start: The first position to search.
            stop: The search ends before this position.
        """
        return super().index(value, _position(start, "start"), _position(stop, "stop"))

    def clear(self) -> None:
        """Removes all items, without unpickling them."""
        del self[:]

    def reverse(self) -> None:
        """Reverses the list in place, without unpickling its items."""
        with self._order.lock:
            self._order.rearrange(self._order.numbers()[::-1])

    @checked()
    def sort(self, *, key: Callable[[T], Any] | None = None, reverse: bool = False) -> None:
        """Sorts the list in place, as `list.sort` does. Only the new order is written, and no item.

        Args:
            key: Returns the value by which an item is sorted. None: the item itself.
            reverse: Whether the largest comes first.
        """
        numbers = self._order.numbers()
        keys: list[Any] = list(self if key is None else map(key, self))  # `key` may block, so the lock is not held
        positions = sorted(range(len(keys)), key=keys.__getitem__, reverse=reverse)
        with self._order.lock:
            if numbers != self._order.numbers():
                raise ValueError("the kv.List was changed during its sort: sort it again")
            self._order.rearrange([numbers[position] for position in positions])

    def copy(self) -> List[T]:
        """Returns a new `kv.List` with the same `maxlen`, and the same objects as items."""
        return List(self, self._maxlen)

    __copy__ = copy

    def __deepcopy__(self, memo: dict[int, Any]) -> List[T]:
        memo[id(self)] = copied = List[T](maxlen=self._maxlen)
        copied.extend(deepcopy(item, memo) for item in self)
        return copied

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, list | List):
            return NotImplemented
        return len(self) == len(other) and self[:] == other[:]

    def __add__(self, other: Iterable[T]) -> list[T]:
        return [*self, *other] if isinstance(other, list | List) else NotImplemented

    def __radd__(self, other: Iterable[T]) -> list[T]:
        return [*other, *self] if isinstance(other, list) else NotImplemented

    def __mul__(self, count: int) -> list[T]:
        return self[:] * count

    __rmul__ = __mul__

    def __imul__(self, count: int) -> Self:
        self[:] = deque(self[:] * count, self._maxlen)
        return self

    @reprlib.recursive_repr("[...]")
    def __repr__(self) -> str:
        return repr(self[:])

    def __reduce__(self) -> tuple[Any, ...]:
        # For ordinary pickles, as of a call's result. A saved attribute uses `load_list` instead (stored_names.py).
        return list, (), None, iter(self[:])


def _position(index: SupportsIndex, name: str = "index") -> int:
    try:
        return operator.index(index)
    except TypeError:
        raise WrongArgumentType(rejection(name, index, "an int, to be a position in a kv.List")) from None


def as_plain(value: Any) -> Any:
    """Returns a `kv.Table` as a dict, a `kv.List` as a list, and any other value as it is."""
    return dict(value) if type(value) is Table else list(value) if type(value) is List else value


def inner_table(value: Any) -> Any:
    """Returns the table behind a `kv.List`, and any other value as it is."""
    return value._table if type(value) is List else value
