"""Saves one large dict, list, set or deque of immutable items by its changes, and loads it again.

A container is held as *columns*: the list of its items, or for a dict the lists of its keys and of its values. The
store has the columns as they once were, the *base*, and a journal of the later *diffs* (journal.py). A diff has *edits*
for each column: (position, how many items to remove, items to insert). For example, with a dict:

    {"a": 1, "b": 2}     base    ["a", "b"]         [1, 2]
    scores["c"] = 3      diff    [(2, 0, ["c"])]    [(2, 0, [3])]
    scores["a"] = 9      diff    []                 [(0, 1, [9])]

`TrackedContainer.compare` compares the container with the columns of the last dirty check, by the identity of the items
(edits.py). `save` appends the diff. If the journal is full, or much has changed, a *compaction* writes a new base
instead. `load` applies the diffs to the base.

One pickler writes the base and the following diffs. So a diff refers to the classes and the items that are stored
already, and an item that the container holds twice is one object after a load. After a restart or a failed dirty check
(../tracker.py) that pickler is gone, and the next diff begins with a new pickler. The pickles are:

    base: (digest, (name of the container's class, a deque's maxlen), columns)
    diff: (digest, edits of the first column[, edits of the second column])

The digest covers the names of the items' classes, fields and enum members, so that a load notices a renamed one. A
`Census` counts what some items consist of (census.py). For `[p, p]`, where `p` is the named tuple `Point(1, 2)`, its
`names` are `{"shop.Point(x,y)": 2}`, its `identities` are `{id(p): 2}`, and its `object_count` of non-scalars is 2.

Each update also estimates the container's *growth* in bytes. The journal's capacity follows the growth, and a full
store still accepts a commit that does not grow the state.

tracking.py chooses the containers, and calls `compare` and `save` in each dirty check. If `compare` raises
`NotDiffable`, the container is pickled with its attribute again.
"""

from __future__ import annotations

import hashlib
import pickle
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final

from raft_actors.addons.durable_actors.layout import Changes, damaged
from raft_actors.addons.durable_actors.state.changes.chunks import ChunkedValues
from raft_actors.addons.durable_actors.state.changes.diffs.census import Census, FrozenFields, NotDiffable, take_census
from raft_actors.addons.durable_actors.state.changes.diffs.edits import (
    Edit,
    apply_edits,
    are_identical,
    count_shifts,
    find_edits,
    inserted_items,
)
from raft_actors.addons.durable_actors.state.changes.diffs.journal import DiffJournal, segment_path, spare_bytes
from raft_actors.addons.durable_actors.state.changes.diffs.numbers import NUMBERS, pickle_built_in
from raft_actors.addons.durable_actors.state.changes.pieces import size_of
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.state.objects.reductions import Dump
from raft_actors.addons.durable_actors.store import Finder
from raft_actors.addons.durable_actors.table import Table

SHIFTS_MAX: Final = 8192
"""How many edits in one journal may change a column's length. This bounds the time of a load."""
CHANGED_SHARE: Final = 16
"""If more than about 1/16 of the items have changed, a compaction is cheaper than a diff."""
COMPACTION_DEBT: Final = 8
DEBT_MAX: Final = 2 * COMPACTION_DEBT
"""Limits how often a container is compacted. Each compaction adds 8 to a counter, each diff subtracts 1, and the
counter may reach 16. So after two compactions in a row, a third needs 8 diffs before it. If the third comes sooner,
diffs are not worth their cost, and the container is pickled with its attribute again."""
QUIET_DIRTY_CHECKS: Final = 16
"""After so many dirty checks without a change, a list or dict of numbers is compared by its pickle, which is faster
than comparing the items (numbers.py)."""


@dataclass(slots=True)
class ContainerUpdate:
    """What a dirty check has found in one container. There are three cases:

    - No change: only `container` and `columns` are set, and nothing has to be written.
    - A diff: every field is set except `base`.
    - A compaction: `base`, `dump`, `added` and `growth_bytes` are set, beside the first two fields."""

    container: TrackedContainer
    columns: list[list[Any]]
    """The container's present items. If no item was replaced, this is the very list of the last dirty check."""
    added: Census = field(default_factory=Census)
    """The census of the items that the diff inserts. With a base, the census of all items."""
    removed: Census = field(default_factory=Census)
    dump: Dump | None = None
    """The pickler that has written the base or the diff."""
    base: list[bytes] | None = None
    diff: bytes | None = None
    has_new_pickler: bool = False
    """Whether the diff is the first pickle of its pickler."""
    growth_bytes: int = 0
    """An estimate of how much the container's pickle has grown; negative if it has shrunk."""
    shifts: int = 0
    """How many of the diff's edits change a column's length."""

    @property
    def has_identities(self) -> bool:
        """Whether the container has, or had at the last dirty check, a tuple or a frozen struct (a frozen dataclass or
        named tuple). A load must keep the identity of such items, so shared_items.py checks with `holds_any` that the
        rest of the state shares none of them."""
        return bool(self.added.identities or self.container.identities)

    def holds_any(self, ids: Collection[int]) -> bool:
        """Whether the container now has a tuple or a frozen struct with one of these ids."""
        earlier = {} if self.base else self.container.identities  # with a base, `added` has all items
        # An earlier object is still there if the container held it more often than the diff removes it.
        for item_id in filter(earlier.__contains__, ids):
            if earlier[item_id] > self.removed.identities[item_id]:
                return True
        if not self.added.identities:  # saves a second pass over the ids
            return False
        return not self.added.identities.keys().isdisjoint(ids)


class TrackedContainer:
    """One container, and its items as of the last dirty check."""

    def __init__(self, path: str, codec: StateCodec, chunks: ChunkedValues, live: Any = None) -> None:
        self.live = live
        """The actor's own container. For a stored container, None until `load`."""
        self.path: Final = path
        self._codec = codec
        self._chunks = chunks
        """Writes and removes the base, which may need several keys."""
        self.journal = DiffJournal(path)
        self._stored_base = b""
        """The pickle of the base, from `read` until the first dirty check."""

        # The items as of the last dirty check.
        self._shape = _shape_of(live)
        """The name of the container's class, and a deque's maxlen."""
        self._columns: list[list[Any]] = []
        self.identities = Counter[int]()
        """How often the container holds each tuple, frozenset or frozen struct, by id (`Census.identities`)."""
        self._names = Counter[str]()
        """How often each class and enum member occurs in the items (`Census.names`)."""
        self._frozen = FrozenFields()
        """Notices a frozen dataclass among the items that was changed with `object.__setattr__`."""

        # Whether the next change can be a diff, or needs a new base.
        self._is_base_due = True
        """Whether the next dirty check has to write a base: none is stored yet, or the stored items are outdated."""
        self._has_stored_order = True
        """Whether the columns have the order of the stored items. If not, as after the load of a set, the positions in
        a diff would mean other items, so the next change writes a base."""
        self._open_dump: Dump | None = None
        """The pickler that the next diff continues. None: that diff begins with a new pickler."""
        self._has_base_pickler = False
        """Whether the pickler of `_open_dump` has also written the base, and so can refer to every stored item."""
        self._shifts = 0
        """How many of the journal's edits change a column's length."""

        # Shortcuts for a container that rarely changes.
        self._unchanged_count = 1
        """The dirty checks since the last change. A load counts as one."""
        self._numbers_pickle: list[bytes] | None = None
        """The pickle of a container of numbers that has not changed for `QUIET_DIRTY_CHECKS`; else None."""

        # Whether diffs are worth their cost.
        self._compaction_debt = 0
        """The counter that `DEBT_MAX` limits."""
        self.dirty_check_count = 0
        """The dirty checks that this process has completed with the container. When the tracking ends, tracking.py
        judges by this count whether it was worthwhile."""

    # -- loading ------------------------------------------------------------------------------------------------------

    def read(self, values: Mapping[str, list[bytes]]) -> None:
        """Keeps the stored base and journal for `load`, and unpickles nothing. `values`: the pieces of the stored
        values, by path. Raises `ValueUnreadable`."""
        # The journal is stored in numbered keys below the base's path, its *segments*. At least one must exist.
        segment_count = sum(path.startswith(self.path + "/") for path in values)
        segments = [segment_path(self.path, segment) for segment in range(max(segment_count, 1))]
        if not all(path in values for path in (self.path, *segments)):
            raise damaged("diffs")
        self._stored_base = b"".join(values[self.path])
        self.journal = DiffJournal(
            self.path, len(self._stored_base), [b"".join(values[segment]) for segment in segments]
        )

    def load(self, find: Finder | None) -> bool:
        """Builds `live`. Returns whether an item has got the default of a new field. Raises whatever the items' own
        methods raise. `find`: turns a name in a pickle into its class, instead of a plain import."""
        loaded: list[Any] = []
        outdated = []  # for each pickler, the reasons to write its pickles again, such as a class's new field
        for pickles in self._pickles_by_pickler():
            values: list[Any] = []
            # `codec.load` fills `values`. It requires a way to find tables, although immutable items hold none.
            outdated.append(self._codec.load(b"".join(pickles), len(pickles), values, lambda _: Table(), find=find))
            loaded += values
        base, *diffs = loaded
        _, self._shape, columns = base
        self._shifts = 0
        for number, column in enumerate(columns, start=1):  # element 0 of a diff is its digest
            edits = [edit for diff in diffs for edit in diff[number]]
            apply_edits(column, edits)
            self._shifts += count_shifts(edits)
        self.live = _build(self._shape, columns)
        # A set has another order in each process, and keys that were distinct may be equal in a later release.
        self._has_stored_order = type(self.live) is not set and len(self.live) == len(columns[0])
        self._columns = columns if self._has_stored_order else _columns_of(self.live)
        try:
            self._reset_census(take_census(self._columns))
            newest_digest, *_ = loaded[-1]  # of the last diff, or else of the base
            is_outdated = any(any(reasons) for reasons in outdated)
            self._is_base_due = is_outdated or newest_digest != _digest(self._names)
        except NotDiffable:  # a class is missing, or no longer frozen
            self._is_base_due = True
        return any(reasons.lacks_fields for reasons in outdated)

    def _pickles_by_pickler(self) -> list[list[bytes]]:
        """Groups the base and the diffs. The pickles of one pickler refer to each other, and are loaded together."""
        groups = [[self._stored_base]]
        for diff, has_new_pickler in self.journal.diffs():
            if has_new_pickler:
                groups.append([])
            groups[-1].append(diff)
        return groups

    # -- comparing ----------------------------------------------------------------------------------------------------

    def compare(self) -> ContainerUpdate:
        """Returns what has to be written for the live container. The items of the last dirty check stay the basis of
        comparisons until `save`, because this dirty check may still fail. Raises `NotDiffable`, `Unsaveable`, and
        `RuntimeError` if a thread resizes the container meanwhile."""
        # A diff can express neither a new shape nor a change inside an item.
        if self._is_base_due or self._shape != _shape_of(self.live) or self._frozen.have_changed():
            return self._compaction(_columns_of(self.live))
        if self._unchanged_count and self._is_unchanged():  # tried only if the last dirty check found no change either
            return ContainerUpdate(self, self._columns)
        columns = _columns_of(self.live)
        # Above this many changed items, `find_edits` gives up, and a new base is written.
        cost_max = len(columns[0]) // CHANGED_SHARE + 100
        edits = []
        removed = []
        for old, new in zip(self._columns, columns, strict=True):
            found = find_edits(old, new, cost_max)
            if found is None:
                return self._compaction(columns)
            column_edits, removed_items = found
            edits.append(column_edits)
            removed.append(removed_items)
        if not any(edits):
            return ContainerUpdate(self, self._columns)
        return self._diff(columns, edits, removed)

    def _is_unchanged(self) -> bool:
        """Compares the container without copying it, which is faster in a series of calls that only read."""
        if self._numbers_pickle is not None:
            return pickle_built_in(self.live) == self._numbers_pickle
        return all(map(are_identical, self._columns, _views_of(self.live), strict=True))

    def _diff(self, columns: list[list[Any]], edits: list[list[Edit]], old: list[list[Any]]) -> ContainerUpdate:
        """Returns an update with a diff, or a compaction if no diff will do. `edits` and `old` have a list for each
        column: the column's edits, and the items that those remove."""
        new = [inserted_items(column_edits) for column_edits in edits]
        added = take_census(new)
        removed = take_census(old)
        shifts = sum(map(count_shifts, edits))
        replaces_only_scalars = not (shifts or added.object_count or removed.object_count)
        if replaces_only_scalars and pickle.dumps(new) == pickle.dumps(old):
            return ContainerUpdate(self, columns)  # assigning the same value again is no change
        names = self._names + added.names - removed.names
        growth_bytes = added.size_bytes() - removed.size_bytes()
        # If this dirty check fails, the pickler must not be used again: it would refer to items that were never stored.
        # So take the pickler away now. `save` puts it back.
        earlier = self._open_dump
        self._open_dump = None
        if earlier is None:
            self._has_base_pickler = False
        if self._needs_new_base(added, names, shifts):
            return self._compaction(columns, growth_bytes)
        if added.object_count:
            self._codec.encode(new)  # checks that the items can be loaded; a diff cannot be loaded on its own
        dump = self._codec.dump([(_digest(names), *edits)], after=earlier)
        diff = b"".join(dump.pickles.pop())
        growth_bytes = min(growth_bytes, len(diff))  # the census only estimates, and the diff has all that is new
        if not self.journal.has_space(diff, growth_bytes):
            return self._compaction(columns, growth_bytes)
        return ContainerUpdate(
            self,
            columns,
            added,
            removed,
            dump,
            diff=diff,
            has_new_pickler=earlier is None,
            growth_bytes=growth_bytes,
            shifts=shifts,
        )

    def _needs_new_base(self, added: Census, names: Counter[str], shifts: int) -> bool:
        """Whether a change cannot be stored as a diff. `names`: the container's `Census.names` after the change."""
        if not self._has_stored_order or self._shifts + shifts > SHIFTS_MAX:
            return True
        # The last item of some class has gone. The base must not keep naming a class that the user may now delete.
        if self._names.keys() - names.keys():
            return True
        # The diff may insert a tuple or frozen struct that is stored already. Only the base's pickler is sure to refer
        # to the stored one. Another pickler may write a copy, and a load would then make two objects.
        if self._has_base_pickler:
            return False
        return not self.identities.keys().isdisjoint(added.identities)

    def _compaction(self, columns: list[list[Any]], growth_bytes: int | None = None) -> ContainerUpdate:
        """Returns an update with a new base. `growth_bytes`: None if the changed items are not known. Raises
        `NotDiffable` if the container is compacted too often."""
        if self._compaction_debt + COMPACTION_DEBT > DEBT_MAX:
            raise NotDiffable
        census = take_census(columns)
        base = _digest(census.names), _shape_of(self.live), columns
        dump = self._codec.dump([base])
        self._codec.require_loadable(dump, [base], has_table_entries=True)  # a trial load, where one is needed
        pieces = dump.pickles.pop()
        if growth_bytes is None:
            base_bytes = size_of(pieces)
            if self.journal.stored_bytes:
                growth_bytes = base_bytes - self.journal.stored_bytes
            else:
                # With a first base, the items move out of their attribute's pickle, and may take a few more bytes
                # here. A full store must not reject that as growth, so a margin is subtracted.
                growth_bytes = base_bytes - spare_bytes(base_bytes)
        return ContainerUpdate(self, columns, census, dump=dump, base=pieces, growth_bytes=growth_bytes)

    # -- saving -------------------------------------------------------------------------------------------------------

    def save(self, update: ContainerUpdate, changes: Changes) -> None:
        """Keeps the update's items for the next dirty check, and adds what has to be written to `changes`."""
        self.dirty_check_count += 1
        self._count_unchanged(has_changed=update.columns is not self._columns)
        self._columns = update.columns
        self._stored_base = b""
        if update.dump is not None:
            self._open_dump = update.dump
        if update.base is not None:
            self._chunks.put(self.path, update.base, changes)
            self.journal.reset(size_of(update.base), changes)
            self._reset_census(update.added)
            self._shape = _shape_of(self.live)
            self._shifts = 0
            self._is_base_due = False
            self._has_base_pickler = True
            self._has_stored_order = True
            self._compaction_debt += COMPACTION_DEBT
        elif update.diff is not None:
            self.journal.append(update.diff, update.growth_bytes, changes, has_new_pickler=update.has_new_pickler)
            _recount(self.identities, update.added.identities, update.removed.identities)
            _recount(self._names, update.added.names, update.removed.names)
            self._frozen.watch(update.added)
            self._shifts += update.shifts
            self._compaction_debt = max(self._compaction_debt - 1, 0)

    def remove(self, changes: Changes) -> int:
        """Adds the changes that remove the base and the journal. Returns the growth, which is negative. The result
        overstates the freed bytes by a margin: the container may move into its attribute's pickle, where the same items
        can take a few more bytes, and a full store must not take that for growth."""
        self._chunks.remove(self.path, changes)
        self.journal.remove(changes)
        return -self.journal.stored_bytes - spare_bytes(self.journal.base_bytes)

    def _count_unchanged(self, *, has_changed: bool) -> None:
        """Counts the dirty checks without a change, and keeps `_numbers_pickle` once there are enough of them."""
        self._unchanged_count += 1
        if has_changed:
            self._unchanged_count = 0
            self._numbers_pickle = None
        elif (
            self._unchanged_count == QUIET_DIRTY_CHECKS
            and type(self.live) in (list, dict)
            and NUMBERS.issuperset(map(type, chain(*self._columns)))
        ):
            self._numbers_pickle = pickle_built_in(_build(self._shape, self._columns))

    def _reset_census(self, census: Census) -> None:
        """Replaces the counts by those of `census`, which covers all items."""
        self.identities = census.identities
        self._names = census.names
        self._frozen = FrozenFields()
        self._frozen.watch(census)


def _shape_of(container: Any) -> tuple[str, int | None]:
    return type(container).__name__, getattr(container, "maxlen", None)


def _views_of(container: Any) -> tuple[Collection[Any], ...]:
    """Returns the container's columns without copying them."""
    return (container, container.values()) if type(container) is dict else (container,)


def _columns_of(container: Any) -> list[list[Any]]:
    """Returns a shallow copy of the container, as columns. Raises `RuntimeError` if a thread resizes a dict now."""
    if type(container) is not dict:
        return [list(container)]
    columns: list[list[Any]] = [[], []]
    # Extends one column with the keys and the other with the values; `any` only drives the `map`. That way no bytecode
    # and no garbage collection runs between the two copies, so no thread changes the dict there.
    iterators = list(map(iter, _views_of(container)))
    any(map(list.extend, columns, iterators, strict=True))
    return columns


def _build(shape: tuple[str, int | None], columns: list[list[Any]]) -> Any:
    match shape, columns:
        case ("dict", _), [keys, values]:
            return dict(zip(keys, values, strict=True))
        case ("list", _), [items]:
            return list(items)
        case ("set", _), [items]:
            return set(items)
        case ("deque", maxlen), [items]:
            return deque(items, maxlen)
        case _:
            raise damaged("diffs")


def _digest(names: Iterable[str]) -> bytes | None:
    """Hashes the names of a census. A load compares the hash, to notice a renamed class, field or enum member."""
    text = " ".join(sorted(names))
    return hashlib.sha256(text.encode(errors="surrogatepass")).digest()[:8] if text else None


def _recount(counts: Counter[Any], added: Counter[Any], removed: Counter[Any]) -> None:
    """Does `counts += added` and `counts -= removed`, but without visiting all counts."""
    counts.update(added)
    counts.subtract(removed)
    for key in removed:
        if counts[key] <= 0:
            del counts[key]
