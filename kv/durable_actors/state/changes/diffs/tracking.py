"""Chooses which large containers of a durable actor are saved as diffs, apart from the attributes' pickles.

For example, `self.seen` grows to 10,000 strings. Now and then during a *dirty check* (../tracker.py), `search` looks
for such containers among the objects that the attributes' pickler has written. From then on container.py tracks the
set's changes, and the attribute's pickle holds only a reference to the set. If the set shrinks to half that size, or
gets a mutable item, it is pickled with its attribute again. So tracking is only a matter of cost.

How does the attribute's pickle come to hold only a reference? A pickler calls no hook for a plain dict, list or set.
But it writes only a reference for an object that is already in its memo, the numbered list of the objects that it has
written. So the attributes' pickler starts with each tracked container in its memo, and so does the unpickler. The index
is 256 plus the container's number. For example, the container that is stored at the path `d/2` has index 258.

For each tracked container, `holders` names one attribute whose pickle refers to the container. A container to which no
attribute refers is no longer part of the state.
"""

from __future__ import annotations

import contextlib
import re
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.layout import CONTAINERS, Changes, damaged
from raft_actors.kv.durable_actors.state.changes.chunks import ChunkedValues
from raft_actors.kv.durable_actors.state.changes.diffs.census import NotDiffable, take_census
from raft_actors.kv.durable_actors.state.changes.diffs.container import ContainerUpdate, TrackedContainer
from raft_actors.kv.durable_actors.state.changes.entries import TableEntries
from raft_actors.kv.durable_actors.state.changes.pieces import Pieces, size_of
from raft_actors.kv.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.kv.durable_actors.state.objects.pickling import Pickled, StateCodec
from raft_actors.kv.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.kv.pickling.pickles import Finder
from raft_actors.kv.pickling.type_rules import reducers_of

ITEMS_MIN: Final = 10_000
"""A container is tracked from this length on, and until it has shrunk to half of it."""
SEARCH_PAUSE_MIN: Final = 32
SEARCH_PAUSE_MAX: Final = 8192
"""The least and the most dirty checks between two searches for containers. Only dirty checks that find a change
count."""
WORTHWHILE_DIRTY_CHECKS: Final = 256
"""Tracking that ends before so many dirty checks was not worthwhile, because its start and its end each write the whole
container. Searches then become less frequent."""
CONTAINERS_MAX: Final = 256
_FIRST_INDEX: Final = 256
"""The index of container 0 in the memo. `paths_in` searches the bytes of pickles for references to containers. A
reference to an index below 256 has only two bytes, which would often occur by chance. From 256 on it has five."""
_REFERENCE: Final = re.compile(rb"j(.)\x01\x00\x00", re.DOTALL)
"""The opcode LONG_BINGET with an index from 256 to 511."""
_FILLERS: Final[list[Any]] = [[] for _ in range(_FIRST_INDEX + CONTAINERS_MAX)]
"""Distinct objects for the indexes of the memo that have no container."""
_CLASSES: Final = frozenset({dict, list, set, deque})
_MEMO_INDEXES: Final = {f"{CONTAINERS}{number:x}": _FIRST_INDEX + number for number in range(CONTAINERS_MAX)}
"""The index in the memo for each path that a container can have."""


class TrackedContainers:
    """The tracked containers of one object, by path.

    A dirty check calls `begin`, pickles the attributes with `initial_memo` until `compare` returns True, and calls
    `save`. After the first pickling, `search` may add containers. The dirty check may fail at any point before
    `save`."""

    def __init__(
        self, codec: StateCodec, chunks: ChunkedValues, values: Mapping[str, Pieces], holders: dict[str, str]
    ) -> None:
        """`values`: the stored values, by path; empty for a new state. `holders`: as the state's key `index` has stored
        them. Raises `ValueUnreadable`."""
        if not holders.keys() <= _MEMO_INDEXES.keys():
            raise damaged("index")
        self._codec = codec
        self._chunks = chunks
        self.holders = holders
        """For each container, one attribute that holds the container."""
        self._saved = {path: TrackedContainer(path, codec, chunks) for path in holders}
        """The containers of the last completed dirty check."""
        if holders:
            container_values = {path: value for path, value in values.items() if path.startswith(CONTAINERS)}
            for container in self._saved.values():
                container.read(container_values)
        self.has_new_fields = False
        """Whether the load has given an item the default of a new field."""
        self._tracked = self._saved.copy()
        """The containers of the dirty check in progress."""
        self._next_holders: dict[str, str] = {}
        self._updates: dict[str, ContainerUpdate] = {}
        """`compare` leaves its results in `_updates` and `_next_holders`, and `save` makes them the saved state."""
        self._references: dict[bytes, set[str]] = {}
        """A cache: the containers to which a piece of a pickle refers."""
        self._search_pause = SEARCH_PAUSE_MIN
        """How many dirty checks with a change separate two searches at present."""
        self._until_search = SEARCH_PAUSE_MIN
        """How many of those dirty checks are left."""
        self._searched_bytes: int | None = None
        """The size of the attributes and the tracked containers at the last search. None until `search` first needs
        it."""
        self._candidates: dict[int, Any] = {}
        """The containers that the last search has found for the first time, by id. The next search may choose them."""

    def load(self, find: Finder | None) -> list[Any]:
        """Builds the containers, and returns the initial memo. Raises whatever the items' own methods raise."""
        for container in self._saved.values():
            self.has_new_fields |= container.load(find)
        # A stored pickle could append to a list in its memo. `_FILLERS` is shared by the process, so a load gets None
        # instead.
        return self.initial_memo([None] * len(_FILLERS))

    def initial_memo(self, fillers: list[Any] = _FILLERS) -> list[Any]:
        """Returns the objects with which a memo starts: the tracked containers, and fillers at the other indexes. The
        length does not depend on the number of containers, so one more container shifts no index in the pickles.
        Without any container, the list is empty."""
        memo = fillers.copy() if self._tracked else []
        for path, container in self._tracked.items():
            memo[_MEMO_INDEXES[path]] = container.live
        return memo

    def size_bytes(self, attribute: str | None = None) -> int:
        """Returns the size of the containers as they were last written whole: those of one attribute, or with None
        all of them."""
        total_bytes = 0
        for path, container in self._tracked.items():
            if attribute is None or attribute == self.holders.get(path):
                total_bytes += container.journal.base_bytes
        return total_bytes

    # -- the steps of a dirty check ------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Starts a dirty check. A container stays tracked if it is still large, and if anything other than its
        `TrackedContainer` still refers to it."""
        self._tracked = {}
        self._next_holders = {}
        self._updates = {}
        for path, container in self._saved.items():
            if len(container.live) >= ITEMS_MIN // 2 and cpython.outside_references(vars(container), "live"):
                self._tracked[path] = container

    def search(self, pickled: Pickled, new_bytes: int, old_pickles: Mapping[str, Pieces]) -> bool:
        """If a search is due, looks for large containers among the objects that the pickler has written, and starts
        tracking them. Returns whether a container was added.

        Is called only if the attributes' pickles have changed. `old_pickles`: the pickles before the change.
        `new_bytes`: the size of the pickles now.

        A search is due when `_until_search` has run out, or when the state has doubled since the last search."""
        if new_bytes < ITEMS_MIN:  # each item takes at least a byte, so no container is large enough
            return False
        old_bytes = sum(map(size_of, old_pickles.values()))
        if self._searched_bytes is None:
            self._searched_bytes = old_bytes + sum(container.journal.base_bytes for container in self._saved.values())
        size_bytes = new_bytes + self.size_bytes()
        has_doubled = size_bytes > 2 * self._searched_bytes
        self._until_search -= 1
        # No search in a call that shrinks the state. A full store must accept such a call, and tracking would begin by
        # writing the whole container.
        if new_bytes < old_bytes or not (has_doubled or self._until_search <= 0):
            return False
        self._until_search = self._search_pause
        self._searched_bytes = size_bytes
        chosen = self._choose(pickled, has_doubled=has_doubled)
        free_paths = [path for path in _MEMO_INDEXES if path not in self._saved]
        for path, live in zip(free_paths, chosen, strict=False):
            self._tracked[path] = TrackedContainer(path, self._codec, self._chunks, live)
        return bool(free_paths and chosen)

    def _choose(self, pickled: Pickled, *, has_doubled: bool) -> list[object]:
        """Returns the large containers to track from now on, and keeps the other large ones as candidates.

        A container is chosen when a second search finds the very same object. That rules out a container that calls
        keep replacing, as with `self.items = sorted(self.items)`. If the state has doubled, it is chosen at once,
        because the state has to be written anyway."""
        saved_ids = {id(container.live) for container in self._saved.values()}
        large = [obj for obj in cpython.written_by(pickled.pickler) if type(obj) in _CLASSES and len(obj) >= ITEMS_MIN]
        found = {id(live): live for live in large if id(live) not in saved_ids and _may_be_diffable(live)}
        chosen = []
        candidates = {}
        for live_id, live in found.items():
            if has_doubled or live_id in self._candidates:
                chosen.append(live)
            else:
                candidates[live_id] = live
        self._candidates = candidates
        return chosen

    def compare(
        self,
        attributes: Mapping[str, Any],
        pickles: Mapping[str, Pieces],
        pickled: Pickled,
        tables: Iterable[TableEntries],
    ) -> bool:
        """Finds the changes of the containers. This follows the pickling, in which a `__getstate__` may change one.
        Returns False if a container can no longer be tracked, so that the attributes have to be pickled again."""
        if not self._tracked:
            return True
        holders = self._find_holders(attributes, pickles)
        updates = {}
        for path in holders:
            # After an error the container returns into its attribute's pickle. If it cannot be saved at all, that
            # pickling raises again, with the attribute's name.
            with contextlib.suppress(NotDiffable, Unsaveable, RuntimeError):
                updates[path] = self._tracked[path].compare()
        without_update = self._tracked.keys() - updates.keys()  # no attribute refers to it, or its comparison failed
        unfit = without_update | _sharing_items(updates, pickled, tables)
        if unfit - self._saved.keys():  # a container that `search` has only just chosen
            self._back_off()
        for path in unfit:
            del self._tracked[path]
        if not unfit:
            self._next_holders = holders
            self._updates = updates
        return not unfit

    def changed_paths(self) -> set[str]:
        """Returns the containers in which `compare` has found something to write."""
        return {path for path, update in self._updates.items() if update.base or update.diff}

    def save(self, changes: Changes) -> int:
        """Completes the dirty check, and adds what has to be written. Returns by how many bytes the containers have
        grown."""
        if not (self._tracked or self._saved):
            return 0
        ended = [container for path, container in self._saved.items() if path not in self._tracked]
        growth_bytes = sum(update.growth_bytes for update in self._updates.values())
        for container in ended:
            growth_bytes += container.remove(changes)
        if any(container.dirty_check_count < WORTHWHILE_DIRTY_CHECKS for container in ended):
            self._back_off()
        elif ended:
            self._set_search_pause(SEARCH_PAUSE_MIN)
        for path, container in self._tracked.items():
            container.save(self._updates.pop(path), changes)
        self.holders = self._next_holders
        self._saved = self._tracked
        return growth_bytes

    def _back_off(self) -> None:
        """Makes searches less frequent, after tracking has failed or has ended early."""
        self._set_search_pause(min(4 * self._search_pause, SEARCH_PAUSE_MAX))

    def _set_search_pause(self, dirty_checks: int) -> None:
        self._search_pause = dirty_checks
        self._until_search = dirty_checks

    def _find_holders(self, attributes: Mapping[str, Any], pickles: Mapping[str, Pieces]) -> dict[str, str]:
        """Returns, by path, one attribute that refers to each tracked container, if any attribute does.

        An attribute that is the container itself comes first. For the other containers, the pickles are searched for
        `_REFERENCE`. Other data may look like a reference. A container then stays stored needlessly, but only as long
        as something else in the process holds the container (`begin`)."""
        names = {id(value): name for name, value in reversed([*attributes.items()])}  # a value's first name wins
        holders = {}
        for path, container in self._tracked.items():
            if id(container.live) in names:
                holders[path] = names[id(container.live)]
        earlier = self._references
        self._references = {}
        for name in reversed([*pickles]):  # the smallest first
            if len(holders) == len(self._tracked):
                break
            for piece in pickles[name]:
                paths = earlier.get(piece)
                if paths is None:
                    paths = paths_in(piece)
                self._references[piece] = paths
                for path in paths.intersection(self._tracked):
                    holders.setdefault(path, name)
        return holders


def paths_in(piece: bytes) -> set[str]:
    """Returns the containers to which a piece of a pickle may refer."""
    return {f"{CONTAINERS}{ord(number):x}" for number in set(_REFERENCE.findall(piece))}


def _sharing_items(updates: dict[str, ContainerUpdate], pickled: Pickled, tables: Iterable[TableEntries]) -> set[str]:
    """Returns the containers that may share a tuple or record with the rest of the state. A record is a frozen
    dataclass or a named tuple. A tracked container is pickled apart, so a load would make two objects of the shared
    one."""
    suspects = {path: update for path, update in updates.items() if update.has_identities}
    if not suspects:
        return set()
    # Of the constant entries of tables, only records keep their identity across a load (../aliases.py).
    records = []
    for table in tables:
        if table.collect_uses():
            records += [value for _, value in table.compared_values() if kind_of(value) is TypeKind.RECORD]
    outside = [*map(id, cpython.written_by(pickled.pickler)), *map(id, records)]  # the rest of the state, by id
    others_count = len(outside) - len(_FILLERS)  # without the objects with which the memo started
    # The check visits each of those objects. If they are more than twice as many as the container's items, the check
    # costs more than diffs save. Such a container counts as sharing, without a check.
    sharing = set()
    for path, update in suspects.items():
        item_count = len(update.columns[0])
        if others_count > 2 * item_count or update.holds_any(outside):
            sharing.add(path)
    for path, update in suspects.items():  # two containers may also share an item with each other
        added = update.added.identities
        if added:
            for other_path, other in suspects.items():
                if other_path != path and other.holds_any(added):
                    sharing.update((path, other_path))
    return sharing


def _may_be_diffable(container: Any) -> bool:
    """Whether the first items are immutable, and the user has no `kv.TypeRule` for the container's class. Rules out
    most containers fast."""
    try:
        items = container.items() if type(container) is dict else container
        take_census([list(islice(items, 16))])
    except (NotDiffable, RuntimeError):  # `RuntimeError`: a thread has changed the container
        return False
    reducers = reducers_of(type(container))
    return reducers is None or not reducers.is_users
