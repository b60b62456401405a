"""Pickles and unpickles the attributes, table entries and results of one durable object.

There are two ways in:

    `dump` and `load`       several values with one pickler, so that they can share objects: the attributes
    `encode` and `decode`   one value on its own: a table's entry, a call's result or a message's arguments

Most objects follow Python's own rules. reductions.py has the exceptions for pickling, and finders.py those for loading.

Suppose that a call stores an object whose `__setstate__` raises. Pickling succeeds, but every restart would fail. So
`require_loadable` gives the pickle a *trial*: it loads the pickle once, and drops the result (trials.py). If the trial
fails, so does the call. Trials are slow, so the classes in a pickle decide whether it needs one:

    the class                           is in                      trial
    has passed no trial                 neither set below          yes
    has passed one, but has hooks       only `_loadable_classes`   if a changed value would run a hook
    has passed one, and has no hooks    `_hookless_classes` too    no

A *hook* is a user's method that a load runs, such as `__setstate__` (load_hooks.py). Exceptions, and classes with a
hand-written `__hash__`, stay in the first row (`is_always_tried`). In a trial, a `TrialPlaceholder` takes the place of
the durable object, so that no hook can change that object.
"""

from __future__ import annotations

import contextlib
import sys
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from types import MethodType
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.changes.pieces import PieceFile, Pieces, same_bytes
from raft_actors.addons.durable_actors.state.objects import ended, pandas_blocks
from raft_actors.addons.durable_actors.state.objects.finders import find_adapted, find_only_tables
from raft_actors.addons.durable_actors.state.objects.in_place import InPlaceLoad
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS
from raft_actors.addons.durable_actors.state.objects.load_hooks import has_hooks, is_always_tried, runs_hooks
from raft_actors.addons.durable_actors.state.objects.primitives import PrimitiveReducer
from raft_actors.addons.durable_actors.state.objects.reductions import NOT_COPIED, WRITING, Dump, Writing, reduce_object
from raft_actors.addons.durable_actors.state.objects.references import SavedReferences
from raft_actors.addons.durable_actors.state.objects.trials import (
    TrialPlaceholder,
    has_finalizer,
    on_trial,
    substitute_for,
)
from raft_actors.addons.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.addons.durable_actors.state.objects.views import Covers, ViewReducer
from raft_actors.addons.durable_actors.state.warnings.losses import CLASSES_MAX
from raft_actors.addons.durable_actors.state.warnings.removed_attributes import warn_of_removed
from raft_actors.addons.durable_actors.store import (
    INT64_MAX,
    Encoded,
    Finder,
    Outdated,
    Rejected,
    ValueKind,
    decode_unchecked,
    encode_value,
    load_each,
    new_pickler,
)
from raft_actors.addons.durable_actors.store_handles import OwnStore
from raft_actors.addons.durable_actors.stored_names import LOAD_CONTEXT, LoadContext
from raft_actors.addons.durable_actors.table import Table

OPAQUE: Final = bytes([ValueKind.OPAQUE])
"""The first byte of an encoded value that is a pickle."""
_NO_PARTS: Final = SCALARS | {type, MethodType}
"""These objects hold no state of their own, and most picklers refer to some."""
_HASH_ADVICE: Final = "a set or dict may hash an object before it is loaded, so link such objects in lists, or by ids"
_DEFAULT_ADVICE: Final = "look in all saved values for an object with an unset field, and set that field"
_PLACEHOLDER_HINT: Final = (
    ". This trial load had a placeholder for the durable object: if a __setstate__ tests that object with type(), id() "
    "or `is`, let it first test the object's class with isinstance, which ends its trial"
)


def any_table_number(_table: object) -> int:
    """A `number_of` for a dump that is never stored, and should only leave out the entries of tables."""
    return 0


class StateCodec:
    """Pickles the attributes, table entries and results of one object."""

    def __init__(
        self,
        actor: object,
        *,
        allow_pickle: bool,
        timeout_s: float,
        primitives: PrimitiveReducer | None = None,
        own_store: OwnStore | None = None,
    ) -> None:
        """`actor`: the user's object. `timeout_s`: limits the wait for an `ObjectRef`'s value from another node.
        `own_store`: the store that holds the pickles. Without it, every handle is saved with its store's name."""
        self.own_store: Final = own_store
        self.allow_pickle: Final = allow_pickle
        self._actor: Callable[[], object] = lambda: actor
        self._timeout_s = timeout_s
        self.hides_actor = False
        """Whether this codec comes from `for_trials`, so that its loads get a placeholder for the durable object."""
        self.has_nested_tables = False
        """Whether the entry of a table has ever held another table. If so, state/changes/entries.py looks for such an
        entry to warn of, and state/changes/tracker.py takes no shortcut in a dirty check."""
        encode = partial(StateCodec.encode, weakref.proxy(self))  # `self.encode` would make a reference cycle
        self.references: Final = SavedReferences(None if actor is None else type(actor).__name__, timeout_s, encode)
        """Saves and loads the `ObjectRef`s in the state. It uses `encode` to test whether a value can be saved."""
        self.tasks = ended.TaskReducer(encode)
        """Pickles asyncio tasks, for reductions.py."""
        self.not_copied: dict[int, Any] = {}
        """The objects of the open `sharing` block, by id."""
        self.primitives: Final = primitives or PrimitiveReducer()
        """Pickles locks and semaphores, for reductions.py."""
        self._tried_classes: set[type] = set()
        """The classes that have had a trial, passed or not."""
        self._loadable_classes: set[type] = set()
        """The classes that have passed a trial, except those that need one after every change (`is_always_tried`)."""
        self._hookless_classes: set[type] = set()
        """The loadable classes whose loading never runs the user's code."""

    @property
    def actor(self) -> object:
        return self._actor()

    def for_trials(self) -> StateCodec:
        """Returns a codec for values that will be dropped, as when a start tests whether a stored state fits the class.

        All its loads get a placeholder for the durable object, even the later load of a table's entry. Unlike a load
        with `is_trial`, they get real handles and references."""
        codec = StateCodec(
            self.actor, allow_pickle=self.allow_pickle, timeout_s=self._timeout_s, own_store=self.own_store
        )
        codec.hides_actor = True
        return codec

    def detach(self, actor: Callable[[], object]) -> None:
        """Stops keeping the discarded object alive. `actor`: returns the object, without holding it."""
        self._actor = actor
        self.primitives.detach()

    @property
    def class_count(self) -> int:
        """How many classes have had a trial, up to about `CLASSES_MAX`. When this number grows,
        state/warnings/losses.py checks whether the state would come back changed."""
        return len(self._tried_classes)

    # -- writing ------------------------------------------------------------------------------------------------------

    def dump(
        self,
        objects: Iterable[Any],
        number_of: Callable[[Table[Any, Any]], int | None] | None = None,
        *,
        is_state: bool = True,
        has_placeholders: bool = False,
        after: Dump | None = None,
        earlier: Iterable[Pieces] = (),
        initial_memo: Sequence[Any] = (),
        covers: Covers | None = None,
        is_each_alone: bool = False,
    ) -> Dump:
        """Pickles the objects with one pickler, so that they may share parts. Raises `Unsaveable`.

        `number_of`: only for the attributes. Returns the number that is pickled in place of a table.
        `is_state`: False for a call's result or a message's arguments, which cannot hold `ObjectRef`s or threads.
        `has_placeholders`: for a trial. A placeholder takes the place of each object with a `__del__`.
        `after`: a dump to continue, with its pickler.
        `earlier`: the last pickles of the objects; what has not changed in their large arrays is not copied again.
        `initial_memo`: containers that are stored apart, and get only a reference (state/changes/diffs/memo.py).
        `covers`: only for the second pass below. The buffers that cover the objects which share memory (views.py).
        `is_each_alone`: for `encode_each`. No pickle refers to an earlier one, and all share one set of classes."""
        if after is None:
            file = PieceFile()
            file.earlier = earlier
            pickler = new_pickler(file, reduce_object, is_state=is_state)  # type: ignore[arg-type]
            dump = Dump(pickler, file, ViewReducer(saves_bases=number_of is not None))
        else:
            dump = after
        if covers:
            dump.views.covers |= covers
        if initial_memo:
            cpython.skip_objects(dump.pickler, initial_memo)
            dump.initial_memo = initial_memo
        dumped = []
        # The pickler calls `reduce_object`, which finds these options in the context variable `WRITING`, and notes the
        # classes that it meets in `writing.classes`.
        writing = Writing(self, dump, number_of, is_state, has_placeholders)
        token = WRITING.set(writing)
        try:
            for obj in objects:
                dump.pickler.dump(obj)
                dump.pickles.append(dump.file.copy())
                dump.file.clear()
                dump.classes |= writing.classes
                dump.classes_by_value.append(writing.classes)
                dumped.append(obj)
                if is_each_alone:
                    dump.pickler.clear_memo()
                else:  # collect the next value's classes afresh, for `require_loadable`
                    writing.classes = set()
                    writing.reducers = {}
        except Exception as failure:  # an object's own methods may raise anything
            raise Unsaveable(len(dump.pickles), failure) from failure
        finally:
            WRITING.reset(token)
            warn_of_removed(writing.watched)  # if a `__getstate__` has removed an attribute from its live object
        # If some views were written as copies although they overlap, pickle everything a second time, with those views
        # as views of one buffer (views.py). `borrowers` are the views that were copied. A continued dump cannot start
        # again, because its earlier values are not at hand.
        may_start_again = after is None and not covers
        if not dump.views.borrowers or not may_start_again:
            return dump
        covers = dump.views.find_covers(dump.pickler)
        if not covers:
            return dump
        return self.dump(
            dumped,
            number_of,
            has_placeholders=has_placeholders,
            earlier=earlier,
            initial_memo=initial_memo,
            covers=covers,
        )

    @contextlib.contextmanager
    def sharing(self, objects: Iterable[Any]) -> Iterator[None]:
        """Inside the block, pickling and loading a value copies everything except these objects, which the copy shares
        with the value. Such a pickle holds their ids, and must not be stored.

        start/installing.py uses this to copy attributes that hold, for example, a running thread."""
        self.not_copied = {id(obj): obj for obj in objects}
        try:
            with NOT_COPIED.set(self.not_copied):
                yield
        finally:
            self.not_copied = {}

    def is_saved_by_name(self, value: object) -> bool:
        """Whether a load returns this very object, as it does for a logger."""
        if value is self.actor:
            return True
        try:
            has_finalizers = any(map(has_finalizer, self.dump([value]).classes))  # a copy would run them
            return not has_finalizers and self.for_trials().decode(self.encode(value)) is value
        except Exception:  # an object's own methods may raise anything
            return False

    def require_loadable(
        self, dump: Dump, objects: Iterable[Any], *, has_table_entries: bool, changed: Iterable[int] = (0,)
    ) -> None:
        """Loads the pickles on trial if they hold a new class, or if loading a changed one runs the user's code.
        Otherwise a call could succeed and every later start fail. Raises `Unsaveable`.

        `objects`: those that were pickled. `has_table_entries`: whether tables were pickled with their entries.
        `changed`: the positions of the values that have changed."""
        if dump.classes <= self._hookless_classes:  # all have passed a trial, and load without the user's code
            return
        untried = dump.classes - self._loadable_classes
        if not untried:
            changed_classes = {cls for position in changed for cls in dump.classes_by_value[position]}
            if not runs_hooks(changed_classes, dump.pickler, dump.initial_memo):
                return
        if len(self._tried_classes) < CLASSES_MAX:
            self._tried_classes |= untried
        if any(map(has_finalizer, dump.classes)):
            # Dropping the trial's copy would run its `__del__`, so try a pickle with placeholders for such objects.
            dump = self.dump(objects, None if has_table_entries else any_table_number, has_placeholders=True)
        self._try_load(dump)
        self._loadable_classes |= {cls for cls in untried if not is_always_tried(cls)}
        self._hookless_classes |= {cls for cls in untried & self._loadable_classes if not has_hooks(cls)}

    def _try_load(self, dump: Dump) -> None:
        """Runs the trial, and raises `Unsaveable` with the position of the value that fails. Empty tables and shallow
        copies stand for the tables and containers that are stored apart."""
        loaded: list[Any] = []
        try:
            data = b"".join(piece for pieces in dump.pickles for piece in pieces)
            self.load(
                data,
                len(dump.pickles),
                loaded,
                table_of=lambda _: Table(),
                is_trial=True,
                initial_memo=lambda: [container.copy() for container in dump.initial_memo],
            )
        except Exception as failure:  # an object's own methods may raise anything
            reason = f"its pickle cannot be loaded again, {type(failure).__name__}: {failure!s:.200}"
            if any(part is self.actor for part in cpython.written_by(dump.pickler)):
                reason += _PLACEHOLDER_HINT
            in_hash = any(frame.f_code.co_name == "__hash__" for frame, _ in traceback.walk_tb(failure.__traceback__))
            if len(loaded) == len(dump.pickles):  # the load's last step has failed, which concerns all values
                raise Unsaveable(len(loaded) - 1, Rejected(reason, _DEFAULT_ADVICE)) from failure
            raise Unsaveable(len(loaded), Rejected(reason, _HASH_ADVICE if in_hash else None)) from failure

    def encode(self, value: Any, *, is_state: bool = True) -> bytes:
        """Encodes a value on its own, such as a call's result. Raises `Unsaveable`."""
        return b"".join(self.encode_pieces(value, is_state=is_state))

    def encode_pieces(
        self, value: Any, earlier: Pieces | None = None, parts: list[Any] | None = None, *, is_state: bool = True
    ) -> Pieces:
        """Encodes a value on its own, and leaves the bytes in pieces. `earlier`: the last encoding of a table's entry.
        If the bytes are unchanged, they need no second trial. `parts`: gets the pickled objects, except `_NO_PARTS`.
        Raises `Unsaveable`."""
        if _needs_no_pickle(value):
            return [encode_value(value, value_bytes_max=sys.maxsize).data]
        dump = self.dump([value], is_state=is_state, earlier=[earlier or []])
        if parts is not None:
            # The memo may also hold the pickler's own dicts and the actor, which are no parts of the value.
            own_ids = id(dump.pickler.dispatch_table), id(vars(dump.pickler)), id(self.actor)
            written = cpython.written_by(dump.pickler)
            parts += [part for part in written if type(part) not in _NO_PARTS and id(part) not in own_ids]
        first, *others = dump.pickles[0]
        pieces = [OPAQUE + first, *others]
        if not same_bytes(pieces, earlier):
            self.require_loadable(dump, [value], has_table_entries=True)
        return pieces

    def encode_each(self, objects: list[Any], earlier: list[Pieces]) -> list[Pieces]:
        """Pickles each object alone, but with one pickler and without a trial. Only for a comparison with the `earlier`
        results of `encode_pieces`. Raises `Unsaveable`."""
        dump = self.dump(objects, earlier=earlier, is_each_alone=True)
        return [[OPAQUE + first, *others] for first, *others in dump.pickles]

    # -- reading ------------------------------------------------------------------------------------------------------

    def load(
        self,
        data: bytes,
        count: int,
        loaded: list[Any],
        table_of: Callable[[int], Any],
        *,
        find: Finder | None = None,
        is_trial: bool = False,
        in_place: InPlaceLoad | None = None,
        initial_memo: Callable[[], list[Any]] = list,
    ) -> Outdated:
        """The reverse of `dump`: puts the values of `count` pickles into `loaded`, and returns why they should be
        written again, if so. Raises whatever the objects' own methods raise.

        `table_of`: returns the table with a number.
        `find`: turns a module and a name in the pickle into a class or function, instead of a plain import.
        `is_trial`: the load only checks that a new process could load the data.
        `in_place`: loads the queues, events and locks of threads into those that `__init__` has made (in_place.py).
        `initial_memo`: returns the containers that stand for the `initial_memo` of `dump`."""
        resolve = None if in_place is None else in_place.resolve
        if find is None and not self.allow_pickle:
            find = find_only_tables  # imports nothing, so only built-in data and tables can load
        # `find_adapted` makes loaded arrays own their memory, and lets pandas frames know which arrays they share.
        # `tracker_lists` is its working state during this load.
        tracker_lists: pandas_blocks.TrackerLists = {}
        find = partial(find_adapted, find, tracker_lists)
        load = partial(load_each, data, count, loaded, is_trial=is_trial, initial_memo=initial_memo)
        hides_actor = is_trial or self.hides_actor
        actor = TrialPlaceholder() if hides_actor else self.actor
        # A pickle names functions such as `load_table` (stored_names.py), which find these values in `LOAD_CONTEXT`.
        context = LoadContext(actor, table_of, is_trial, self.references.load, resolve, self.own_store)
        with LOAD_CONTEXT.set(context):
            if hides_actor:
                # `substitute_for`: an object that fails to load only because of a placeholder becomes one too.
                with on_trial(actor):
                    outdated = load(partial(self._find_on_trial, find), substitute_for=substitute_for)
            else:
                outdated = load(find)
        # `has_old_handles`: a handle of the object's own store was saved with the store's name, and should be saved
        # again without it.
        return outdated._replace(has_old_names=True) if context.has_old_handles else outdated

    def _find_on_trial(self, find: Finder, module: str, name: str, import_: Callable[[str, str], object]) -> object:
        """A `Finder` that replaces `getattr`, with which a pickle loads a bound method."""
        found = find(module, name, import_)
        return self._getattr_on_trial if found is getattr else found

    def _getattr_on_trial(self, owner: object, name: str, *default: object) -> object:
        """Loads a bound method of the durable object, as after `self.callback = self.on_done`, as a placeholder."""
        if owner is not LOAD_CONTEXT.get().actor:
            return getattr(owner, name, *default)
        getattr(self.actor, name, *default)  # only to raise if a new version of the class lacks the method
        return TrialPlaceholder()

    def decode(self, data: bytes) -> Any:
        """The reverse of `encode`."""
        value, _ = self.decode_entry(data)
        return value

    def decode_entry(self, data: bytes) -> tuple[Any, bool]:
        """Returns the decoded value, and whether it should be written again because its classes have changed."""
        if not data.startswith(OPAQUE):
            return decode_unchecked(Encoded(data)), False
        loaded: list[Any] = []
        outdated = self.load(data[1:], count=1, loaded=loaded, table_of=lambda _: Table())
        return loaded[0], any(outdated)


def _needs_no_pickle(value: object) -> bool:
    """Whether the value is a scalar that is saved in the store's own encoding (kv/protocol/values.py)."""
    if type(value) is str:
        return value.isascii()
    if type(value) is int:
        return -INT64_MAX - 1 <= value <= INT64_MAX
    return type(value) in SCALARS
