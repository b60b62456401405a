"""Chooses which large containers of a durable actor are saved as diffs, apart from the attributes' pickles.

For example, `self.seen` grows to 10,000 strings. Now and then during a *dirty check* (../tracker.py), `search` looks
for such containers among the objects that the attributes' pickler has written. From then on container.py tracks the
set's changes, and the attribute's pickle holds only a reference to the set (memo.py). If the set shrinks to half that
size, or gets a mutable item, it is pickled with its attribute again. So tracking is only a matter of cost.

The reference works through the pickler's *memo*, the numbered list of the objects that it has already written. The
pickler and the unpickler both start with the tracked containers in their memo. Each container has a *path*, its key
below the actor's prefix, and each path has a fixed index in the memo (`MEMO_INDEXES`): "d/2" has 258.

A `TrackedContainer` holds the user's container as `live`, and stores it as a *base*, which is a whole pickle, followed
by diffs.

For each tracked container, `attribute_by_path` names one attribute whose pickle refers to the container. A container to
which no attribute refers is no longer part of the state.

A container is tracked, however deeply it is nested, and usually within 64 changing calls, if:

- It is exactly a `dict`, `list`, `set` or `deque`, with at least `ITEMS_MIN` items.
- Its items are immutable, and are no `ObjectRef`s or objects with the user's own pickle methods or type rule.
- Calls change it in place, and in few places.
- No tuple or dataclass in it is also elsewhere in the state, as after `self.last = self.log[-1]`. A container of such
  items must also be a large part of the state.

Strings and dates that it shares with the rest of the state may become two copies, in the store and after a restart in
memory. A removed item stays stored, and is unpickled at a restart, until the container is next written whole.
`self.items = self.items.copy()` forces that, as is needed before adding a `__setstate__` that would reject the item.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.layout import CONTAINERS, Changes, damaged
from raft_actors.addons.durable_actors.state.changes.chunks import ChunkedValues
from raft_actors.addons.durable_actors.state.changes.diffs.census import NotDiffable, take_census
from raft_actors.addons.durable_actors.state.changes.diffs.container import ContainerUpdate, TrackedContainer
from raft_actors.addons.durable_actors.state.changes.diffs.memo import FILLERS, MEMO_INDEXES, paths_in
from raft_actors.addons.durable_actors.state.changes.diffs.shared_items import paths_with_shared_items
from raft_actors.addons.durable_actors.state.changes.entries import TrackedTable
from raft_actors.addons.durable_actors.state.changes.pieces import Pieces, size_of
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.state.objects.reductions import Dump
from raft_actors.addons.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.addons.durable_actors.store import Finder, reducers_of

ITEMS_MIN: Final = 10_000
"""A container is tracked from this length on, and until it has shrunk to half of it."""
SEARCH_PAUSE_MIN: Final = 32
SEARCH_PAUSE_MAX: Final = 8192
"""The least and the most dirty checks between two searches for containers. Only dirty checks that find a change
count."""
WORTHWHILE_DIRTY_CHECKS: Final = 256
"""Tracking that ends before so many dirty checks was not worthwhile, because its start and its end each write the whole
container. Searches then become less frequent."""
_CLASSES: Final = frozenset({dict, list, set, deque})


class TrackedContainers:
    """The tracked containers of one object, by path.

    A dirty check takes these steps, and may fail at any point before the last:

    1. `begin` fills `_tracked` with those of the `_saved` containers that are still large and in use.
    2. The attributes are pickled, with `initial_memo`.
    3. `search` may add containers to `_tracked`, once. If so, back to step 2.
    4. `compare` finds each container's changes. If it has to drop a container from `_tracked`, back to step 2.
    5. `save` adds the writes, and `_tracked` becomes `_saved`."""

    def __init__(
        self, codec: StateCodec, chunks: ChunkedValues, values: Mapping[str, Pieces], attribute_by_path: dict[str, str]
    ) -> None:
        """`values`: the stored values, by path; empty for a new state. `attribute_by_path`: as the state's key `index`
        has stored them. Raises `ValueUnreadable`."""
        if not attribute_by_path.keys() <= MEMO_INDEXES.keys():
            raise damaged("index")
        self._codec = codec
        self._chunks = chunks
        self.attribute_by_path = attribute_by_path
        """For each container, one attribute that holds the container."""
        self._saved = {path: TrackedContainer(path, codec, chunks) for path in attribute_by_path}
        """The containers of the last completed dirty check."""
        if attribute_by_path:
            container_values = {path: value for path, value in values.items() if path.startswith(CONTAINERS)}
            for container in self._saved.values():
                container.read(container_values)
        self.has_new_fields = False
        """Whether the load has given an item the default of a field that its class has gained. The start then has to
        commit that default (start/starting.py)."""

        # The dirty check in progress.
        self._tracked = self._saved.copy()
        """The containers of the dirty check in progress."""
        self._next_attribute_by_path: dict[str, str] = {}
        self._updates: dict[str, ContainerUpdate] = {}
        """`compare` leaves its results in `_updates` and `_next_attribute_by_path`, and `save` makes them the saved
        state."""
        self._paths_by_piece: dict[bytes, set[str]] = {}
        """A cache: the containers to which a piece of a pickle refers."""

        # When to search, and what the last search has found.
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
        """Builds the containers, and returns the memo with which the attributes are then loaded. `find`: looks up the
        classes that a pickle names. Raises whatever the items' own methods raise."""
        for container in self._saved.values():
            self.has_new_fields |= container.load(find)
        # A stored pickle could append to a list in its memo. `FILLERS` is shared by the process, so a load gets None
        # instead.
        return self.initial_memo([None] * len(FILLERS))

    def initial_memo(self, fillers: list[Any] = FILLERS) -> list[Any]:
        """Returns the objects with which a memo starts: the tracked containers, and fillers at the other indexes. The
        length does not depend on the number of containers, so one more container shifts no index in the pickles.
        Without any container, the list is empty."""
        memo = fillers.copy() if self._tracked else []
        for path, container in self._tracked.items():
            memo[MEMO_INDEXES[path]] = container.live
        return memo

    def size_bytes(self, attribute: str | None = None) -> int:
        """Returns the size of the containers as they were last written whole: those of one attribute, or with None
        all of them."""
        total_bytes = 0
        for path, container in self._tracked.items():
            if attribute is None or attribute == self.attribute_by_path.get(path):
                total_bytes += container.journal.base_bytes
        return total_bytes

    # -- the steps of a dirty check ------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Starts a dirty check. A container stays tracked if it is still large, and if anything other than its
        `TrackedContainer` still refers to it."""
        self._tracked = {}
        self._next_attribute_by_path = {}
        self._updates = {}
        for path, container in self._saved.items():
            if len(container.live) >= ITEMS_MIN // 2 and cpython.outside_references(vars(container), "live"):
                self._tracked[path] = container

    def search(self, dump: Dump, new_bytes: int, old_pickles: Mapping[str, Pieces]) -> bool:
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
        chosen = self._choose(dump, has_doubled=has_doubled)
        # The number of paths is fixed. A chosen container that gets none stays in its attribute's pickle.
        free_paths = [path for path in MEMO_INDEXES if path not in self._saved]
        for path, live in zip(free_paths, chosen, strict=False):
            self._tracked[path] = TrackedContainer(path, self._codec, self._chunks, live)
        return bool(free_paths and chosen)

    def _choose(self, dump: Dump, *, has_doubled: bool) -> list[object]:
        """Returns the large containers to track from now on, and keeps the other large ones as candidates.

        A container is chosen when a second search finds the very same object. That rules out a container that calls
        keep replacing, as with `self.items = sorted(self.items)`. If the state has doubled, it is chosen at once,
        because the state has to be written anyway."""
        saved_ids = {id(container.live) for container in self._saved.values()}
        large = [obj for obj in cpython.written_by(dump.pickler) if type(obj) in _CLASSES and len(obj) >= ITEMS_MIN]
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
        dump: Dump,
        tables: Iterable[TrackedTable],
    ) -> bool:
        """Finds the changes of the containers. This follows the pickling, in which a `__getstate__` may change one.
        Returns False if a container can no longer be tracked, so that the attributes have to be pickled again."""
        if not self._tracked:
            return True
        attribute_by_path = self._find_attributes(attributes, pickles)
        updates = {}
        for path in attribute_by_path:
            # After an error the container returns into its attribute's pickle. If it cannot be saved at all, that
            # pickling raises again, with the attribute's name.
            with contextlib.suppress(NotDiffable, Unsaveable, RuntimeError):
                updates[path] = self._tracked[path].compare()
        without_update = self._tracked.keys() - updates.keys()  # no attribute refers to it, or its comparison failed
        # After `self.best = self.points[0]`, a load would make two objects of that tuple if `points` were stored apart.
        # So a container that shares an item with the rest of the state is unfit too.
        unfit = without_update | paths_with_shared_items(updates, dump, tables)
        if unfit - self._saved.keys():  # a container that `search` has only just chosen
            self._back_off()
        for path in unfit:
            del self._tracked[path]
        if not unfit:
            self._next_attribute_by_path = attribute_by_path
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
        elif ended:  # tracking was worthwhile, so undo any back-off
            self._set_search_pause(SEARCH_PAUSE_MIN)
        for path, container in self._tracked.items():
            container.save(self._updates.pop(path), changes)
        self.attribute_by_path = self._next_attribute_by_path
        self._saved = self._tracked
        return growth_bytes

    def _back_off(self) -> None:
        """Makes searches less frequent, after tracking has failed or has ended early."""
        self._set_search_pause(min(4 * self._search_pause, SEARCH_PAUSE_MAX))

    def _set_search_pause(self, dirty_checks: int) -> None:
        self._search_pause = dirty_checks
        self._until_search = dirty_checks

    def _find_attributes(self, attributes: Mapping[str, Any], pickles: Mapping[str, Pieces]) -> dict[str, str]:
        """Returns, by path, one attribute that refers to each tracked container, if any attribute does.

        An attribute that is the container itself comes first. For the other containers, the pickles are searched for
        references (memo.py). Other data may look like a reference. A container then stays stored needlessly, but only
        as long as something else in the process holds the container (`begin`)."""
        names = {id(value): name for name, value in reversed([*attributes.items()])}  # a value's first name wins
        attribute_by_path = {}
        for path, container in self._tracked.items():
            if id(container.live) in names:
                attribute_by_path[path] = names[id(container.live)]
        earlier = self._paths_by_piece
        self._paths_by_piece = {}
        for name in reversed([*pickles]):  # the smallest first
            if len(attribute_by_path) == len(self._tracked):
                break
            for piece in pickles[name]:
                paths = earlier.get(piece)
                if paths is None:
                    paths = paths_in(piece)
                self._paths_by_piece[piece] = paths
                for path in paths.intersection(self._tracked):
                    attribute_by_path.setdefault(path, name)
        return attribute_by_path


def _may_be_diffable(container: Any) -> bool:
    """Whether the first items are immutable, and the user has no `kv.TypeRule` for the container's class. Rules out
    most containers fast."""
    try:
        items = container.items() if type(container) is dict else container
        take_census([list(islice(items, 16))])  # raises `NotDiffable` for a mutable item
    except NotDiffable, RuntimeError:  # `RuntimeError`: a thread has changed the container
        return False
    reducers = reducers_of(type(container))
    return reducers is None or not reducers.is_users
