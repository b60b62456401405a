"""Pickles and unpickles the attributes, table entries and results of one durable object.

Most values follow Python's own rules. `StateCodec._reduce_first` has the exceptions. For example, an `ObjectRef` is
saved as its value, and a `kv.Table` as the number under which its entries are stored in keys of their own. A pickle
with a new class also gets a *trial*: it is loaded once, and the result is dropped. So a value that no restart could
load fails the call that made it. A changed pickle whose loading runs the user's code gets a trial too (load_hooks.py).
No trial gets the living object (trials.py).

There are two ways in. `dump` and `load` handle several values with one pickler, such as all attributes. `encode` and
`decode` handle one value on its own, such as a table's entry or a result. A pickler asks `_reduce` about each object
that is not built-in data. `_reduce` finds the dump in progress in `_WRITING`, and passes new classes to
`_reduce_first`. Both return a reduction, as `__reduce__` does, or `NotImplemented` for the ordinary rules.

A class is *ordinary* if `_reduce_first` has no case of its own for it. Only ordinary classes cause trials.
"""

from __future__ import annotations

import contextlib
import pickle
import sys
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache, partial
from operator import methodcaller
from types import MappingProxyType, MethodType
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.lists import List, inner_table
from raft_actors.kv.durable_actors.state.changes.attributes import all_attributes
from raft_actors.kv.durable_actors.state.changes.pieces import PieceFile, Pieces, same_bytes
from raft_actors.kv.durable_actors.state.objects import ended, pandas_blocks, ray_handles, resources
from raft_actors.kv.durable_actors.state.objects.in_place import InPlaceLoad, InPlaceReducer
from raft_actors.kv.durable_actors.state.objects.kinds import RESOURCES, SCALARS, TypeKind, imported, kind_of
from raft_actors.kv.durable_actors.state.objects.load_hooks import has_hooks, is_always_tried, runs_hooks
from raft_actors.kv.durable_actors.state.objects.overlaps import is_buffer, owner_of
from raft_actors.kv.durable_actors.state.objects.primitives import PrimitiveReducer
from raft_actors.kv.durable_actors.state.objects.references import SavedReferences
from raft_actors.kv.durable_actors.state.objects.trials import (
    TrialPlaceholder,
    has_finalizer,
    on_trial,
    reduce_to_placeholder,
    substitute_for,
)
from raft_actors.kv.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.kv.durable_actors.state.objects.views import (
    Roots,
    ViewReducer,
    owning,
    reduce_dict_view,
    reduce_wrapper,
)
from raft_actors.kv.durable_actors.state.warnings.losses import CLASSES_MAX
from raft_actors.kv.durable_actors.state.warnings.removed_attributes import Watched, is_watched, warn_of_removed, watch
from raft_actors.kv.durable_actors.store import options_of, unpickle_client
from raft_actors.kv.durable_actors.store_handles import CollectionHandle, OwnStore, StoreHandle
from raft_actors.kv.durable_actors.stored_names import (
    LOAD_CONTEXT,
    LoadContext,
    load_actor,
    load_collection,
    load_list,
    load_other_client,
    load_own_client,
    load_table,
    note_old_handle,
)
from raft_actors.kv.durable_actors.table import Table
from raft_actors.kv.errors import PickleForbidden
from raft_actors.kv.pickling import pickles
from raft_actors.kv.pickling.library_types import Rejected
from raft_actors.kv.pickling.type_rules import reducers_of
from raft_actors.kv.protocol import values
from raft_actors.kv.protocol.encoded import INT64_MAX, INT64_MIN, Encoded, ValueKind

OPAQUE: Final = bytes([ValueKind.OPAQUE])
"""The first byte of an encoded value that is a pickle."""
_OWN_REDUCTION: Final = methodcaller("__reduce_ex__", pickle.HIGHEST_PROTOCOL)
_OF_THE_PROCESS: Final = (
    *RESOURCES,
    TypeKind.FUTURE,
    TypeKind.OS_OBJECT,
    TypeKind.GENERATOR,
    TypeKind.REFERENCE,
    TypeKind.HANDLE,
)
"""The kinds of objects that belong to this process or cluster (`_reduce_process_object`)."""
_NO_PARTS: Final = SCALARS | {type, MethodType}
"""These objects hold no state of their own, and most picklers refer to some."""
_HASH_ADVICE: Final = "a set or dict may hash an object before it is loaded, so link such objects in lists, or by ids"
_PLACEHOLDER_HINT: Final = (
    ". This trial load had a placeholder for the durable object: if a __setstate__ tests that object with type(), id() "
    "or `is`, let it first test the object's class with isinstance, which ends its trial"
)


@dataclass(slots=True)
class Pickled:
    """The outcome of one pickler."""

    pickler: pickle.Pickler
    file: PieceFile
    views: ViewReducer
    values: list[Pieces] = field(default_factory=list)
    """Each value's pickle, as a list of pieces of bytes (state/changes/pieces.py)."""
    classes: set[type] = field(default_factory=set)
    """The classes of the objects that were pickled by Python's own rules."""
    classes_by_value: list[set[type]] = field(default_factory=list)
    """The classes in each value. An object that two values share counts for the first."""
    initial_memo: Sequence[Any] = ()
    """The large containers that are stored apart. The pickler has treated them as already written, and so has written
    only references to them (state/changes/diffs/tracking.py)."""


@dataclass(slots=True)
class _Writing:
    """The options and the state of the `dump` that is in progress."""

    codec: StateCodec
    pickled: Pickled
    number_of: Callable[[Table[Any, Any]], int | None] | None
    """Returns the number by which a table is saved. Only a dump of the attributes has this function. A table without a
    number is pickled with its entries."""
    is_state: bool
    """False for a result, which is stored without references, threads and tasks."""
    has_placeholders: bool
    """Whether a placeholder takes the place of each object with a `__del__` (trials.py)."""
    classes: set[type] = field(default_factory=set)
    """The ordinary classes in the value that is being pickled."""
    in_place: InPlaceReducer | None = None
    """Is created at the first lock, event or queue in the attributes."""
    reducers: dict[type, pickles.Reducer] = field(default_factory=dict)
    """By class, the function that `_reduce` calls for every object, because the objects may share memory (views.py), or
    belong in `watched`. The first object of each class adds its entry."""
    watched: Watched = field(default_factory=list)
    """The objects with a `__getstate__` of their own (state/warnings/removed_attributes.py)."""


_WRITING: Final[ContextVar[_Writing]] = ContextVar("durable pickler")
_SHARED: Final[ContextVar[dict[int, Any]]] = ContextVar("objects that a copy shares, by id")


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
        self._hides_actor = False
        """Whether this codec comes from `for_trials`."""
        self.has_nested_tables = False
        """Whether the entry of a table has ever held another table. If so, state/changes/entries.py looks for such an
        entry to warn of, and state/changes/tracker.py takes no shortcut in a dirty check."""
        encode = partial(StateCodec.encode, weakref.proxy(self))  # `self.encode` would make a reference cycle
        self.references: Final = SavedReferences(None if actor is None else type(actor).__name__, timeout_s, encode)
        self._tasks = ended.TaskReducer(encode)
        self._not_copied: dict[int, Any] = {}
        """The objects of the open `sharing` block, by id."""
        self.primitives: Final = primitives or PrimitiveReducer()
        self._tried_classes: set[type] = set()
        """The classes that have had a trial, passed or not."""
        self._loadable_classes: set[type] = set()
        """The classes that have passed a trial, except those that need one after every change (`is_always_tried`)."""
        self._plain_classes: set[type] = set()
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
        codec._hides_actor = True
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
        after: Pickled | None = None,
        earlier: Iterable[Pieces] = (),
        initial_memo: Sequence[Any] = (),
        roots: Roots | None = None,
        is_each_alone: bool = False,
    ) -> Pickled:
        """Pickles the objects with one pickler, so that they may share parts. Raises `Unsaveable`.

        `number_of`, `is_state`, `has_placeholders`: see `_Writing`.
        `after`: a dump to continue, with its pickler.
        `earlier`: the last pickles of the objects; what has not changed in their large arrays is not copied again.
        `initial_memo`: containers that are stored apart, and get only a reference (state/changes/diffs/tracking.py).
        `roots`: only for the second pass below. The buffers that cover the objects which share memory (views.py).
        `is_each_alone`: no pickle refers to an earlier one, and `classes_by_value` does not tell the values apart."""
        if after is None:
            file = PieceFile()
            file.earlier = earlier
            pickler = pickles.pickler(file, _reduce, is_state=is_state)  # type: ignore[arg-type]
            pickled = Pickled(pickler, file, ViewReducer(saves_bases=number_of is not None))
        else:
            pickled = after
        if roots:
            pickled.views.roots |= roots
        if initial_memo:
            cpython.skip_objects(pickled.pickler, initial_memo)
            pickled.initial_memo = initial_memo
        dumped = []
        writing = _Writing(self, pickled, number_of, is_state, has_placeholders)
        token = _WRITING.set(writing)
        try:
            for obj in objects:
                pickled.pickler.dump(obj)
                pickled.values.append(pickled.file.copy())
                pickled.file.clear()
                pickled.classes |= writing.classes
                pickled.classes_by_value.append(writing.classes)
                dumped.append(obj)
                if is_each_alone:
                    pickled.pickler.clear_memo()
                else:
                    writing.classes = set()
                    writing.reducers = {}
        except Exception as failure:  # an object's own methods may raise anything
            raise Unsaveable(len(pickled.values), failure) from failure
        finally:
            _WRITING.reset(token)
            warn_of_removed(writing.watched)
        # If some views were written as copies although they overlap, pickle everything a second time, with those views
        # as parts of one buffer (views.py).
        may_start_again = after is None and not roots
        if not pickled.views.loose or not may_start_again:
            return pickled
        roots = pickled.views.find_roots(pickled.pickler)
        if not roots:
            return pickled
        return self.dump(
            dumped,
            number_of,
            has_placeholders=has_placeholders,
            earlier=earlier,
            initial_memo=initial_memo,
            roots=roots,
        )

    def _reduce_first(self, obj: Any, writing: _Writing) -> Any:
        """Returns the reduction of an object that needs a rule of this codec, or else `NotImplemented`. An ordinary
        class is noted in `writing.classes`, so only its first object in each value comes here."""
        cls: Any = type(obj)
        kind = kind_of(obj)
        if kind is TypeKind.TABLE:
            reduction = self._reduce_table(obj, writing)
            if reduction is not None:
                return reduction
        if not self.allow_pickle:
            # The pickler also asks about the functions that load tables and lists, which are permitted.
            if obj is load_table or obj is load_list or obj is list:
                return NotImplemented
            raise Rejected(f"it holds a {cls.__name__}, and allow_pickle=False permits only built-in data")
        reducers = reducers_of(cls)
        has_users_rule = reducers is not None and reducers.is_users
        if has_users_rule:
            kind = TypeKind.MUTABLE  # a `kv.TypeRule` also decides for a file or a thread
        match kind:
            # An entry in the dispatch table means that the pickler has another reducer for arrays, which then decides.
            case TypeKind.ARRAY if cls not in writing.pickled.pickler.dispatch_table:
                reduce: Any = writing.pickled.views.reduce_array if writing.is_state else _OWN_REDUCTION
                return writing.reducers.setdefault(cls, reduce)(obj)
            case TypeKind.DICT_VIEW if writing.number_of is not None:  # only in the attributes
                return reduce_dict_view(obj)
            case TypeKind.ARRAY | TypeKind.DICT_VIEW:
                return NotImplemented
            case TypeKind.PRIMITIVE | TypeKind.THREAD_SIGNAL:
                return self._reduce_primitive(obj, writing)
            case _ if cls is type(self.actor):  # a reference to `self` loads as the new `self`
                return (load_actor, ()) if obj is self.actor and writing.is_state else NotImplemented
            case _ if cls is TrialPlaceholder and self._hides_actor:
                return TrialPlaceholder, ()
            case TypeKind.PLACEMENT_GROUP if writing.is_state:
                return ray_handles.reduce_group(obj)
            case _ if issubclass(cls, StoreHandle) and not has_users_rule:
                return self._reduce_store_handle(obj)
            case _ if kind in _OF_THE_PROCESS:
                return self._reduce_process_object(obj, is_state=writing.is_state)
            case _ if writing.has_placeholders and has_finalizer(cls):
                return reduce_to_placeholder(obj, is_state=writing.is_state)
            case _:
                return _reduce_ordinary(obj, writing, has_users_rule=has_users_rule)

    def _reduce_table(self, obj: Table[Any, Any] | List[Any], writing: _Writing) -> Any:
        """Reduces a `kv.Table` or a `kv.List`. None: the object is treated like one of any other class."""
        number = None if writing.number_of is None else writing.number_of(inner_table(obj))
        if number is not None:  # the entries are stored in keys of their own
            if type(obj) is List:
                return load_list, (number, obj.maxlen)
            return load_table, (number,)
        if writing.is_state:
            self.has_nested_tables = True
        if type(obj) is List:
            if not writing.is_state:
                return NotImplemented  # a result gets the list's own pickle, which is a plain list
            if self.allow_pickle:
                return List, ((), obj.maxlen), None, iter(obj)
        return None

    def _reduce_store_handle(self, handle: StoreHandle) -> Any:
        """Saves a client or a collection of entities. A handle of the object's own store is saved without the store's
        name, so that it follows the state into a restored store (store_handles.py)."""
        if self.own_store is None or self.own_store.has_warned_of(handle):
            # A load warns of a handle that a release up to 2.1 has saved with another store's name. Such a handle keeps
            # its old form, so that the next process warns too.
            return NotImplemented
        # A class's definition is cached for all stores, and a handle in it is a global variable of the program.
        moves_with_state = self.own_store.owns(handle) and not pickles.IN_DEFINITION.get()
        if isinstance(handle, CollectionHandle):
            return load_collection, (type(handle), None if moves_with_state else handle.store, handle.name)
        if moves_with_state:
            return load_own_client, (options_of(handle),)
        _, arguments = Client.__reduce__(handle)
        return load_other_client, arguments

    def _reduce_primitive(self, obj: Any, writing: _Writing) -> Any:
        if writing.number_of is not None:  # only the attributes are loaded during a start
            if writing.in_place is None:
                writing.in_place = InPlaceReducer(all_attributes(self.actor), self.primitives)
            reduction = writing.in_place.reduce(obj)
            if reduction is not None:
                return reduction
        return self.primitives.reduce(obj) if kind_of(obj) is TypeKind.PRIMITIVE else NotImplemented

    def _reduce_process_object(self, obj: Any, *, is_state: bool) -> Any:
        """Reduces an object that belongs to this process or cluster, such as a thread, or raises `Rejected`."""
        match kind_of(obj):
            case TypeKind.HANDLE:
                return ray_handles.reduce_handle(obj, is_state=is_state)
            case TypeKind.REFERENCE if is_state:
                return self.references.reduce(obj)
            case TypeKind.THREAD if is_state:
                return ended.reduce_thread(obj)
            case TypeKind.TASK if is_state:
                return self._tasks.reduce(obj)
            case TypeKind.FUTURE:
                return ended.reduce_future(obj)
            case _ if obj in (sys.stdout, sys.stderr):  # cloudpickle saves these by name
                return NotImplemented
            # This resource belongs to the program, such as a metric in a global variable that a method uses.
            case TypeKind.RESOURCE if pickles.IN_DEFINITION.get():
                return NotImplemented
            case _:
                raise resources.rejection(obj)

    @contextlib.contextmanager
    def sharing(self, objects: Iterable[Any]) -> Iterator[None]:
        """Inside the block, pickling and loading a value copies everything except these objects, which the copy shares
        with the value. Such a pickle holds their ids, and must not be stored.

        start/installing.py uses this to copy attributes that hold, for example, a running thread."""
        self._not_copied = {id(obj): obj for obj in objects}
        token = _SHARED.set(self._not_copied)
        try:
            yield
        finally:
            _SHARED.reset(token)
            self._not_copied = {}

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
        self, pickled: Pickled, objects: Iterable[Any], *, is_whole: bool, changed: Iterable[int] = (0,)
    ) -> None:
        """Loads the pickles on trial if they hold a new class, or if loading a changed one runs the user's code.
        Otherwise a call could succeed and every later start fail. Raises `Unsaveable`.

        `objects`: those that were pickled. `is_whole`: whether tables were pickled with their entries. `changed`: the
        positions of the values that have changed."""
        if pickled.classes <= self._plain_classes:  # all have passed a trial, and load without the user's code
            return
        untried = pickled.classes - self._loadable_classes
        if not untried:
            changed_classes = {cls for position in changed for cls in pickled.classes_by_value[position]}
            if not runs_hooks(changed_classes, pickled.pickler, pickled.initial_memo):
                return
        if len(self._tried_classes) < CLASSES_MAX:
            self._tried_classes |= untried
        if any(map(has_finalizer, pickled.classes)):
            # Dropping the trial's copy would run its `__del__`, so try a pickle with placeholders for such objects.
            pickled = self.dump(objects, None if is_whole else any_table_number, has_placeholders=True)
        self._try_load(pickled)
        self._loadable_classes |= {cls for cls in untried if not is_always_tried(cls)}
        self._plain_classes |= {cls for cls in untried & self._loadable_classes if not has_hooks(cls)}

    def _try_load(self, pickled: Pickled) -> None:
        loaded: list[Any] = []
        try:
            data = b"".join(piece for pieces in pickled.values for piece in pieces)
            self.load(
                data,
                len(pickled.values),
                loaded,
                lambda _: Table(),
                is_trial=True,
                initial_memo=lambda: [container.copy() for container in pickled.initial_memo],
            )
        except Exception as failure:  # an object's own methods may raise anything
            reason = f"its pickle cannot be loaded again, {type(failure).__name__}: {failure!s:.200}"
            if any(part is self.actor for part in cpython.written_by(pickled.pickler)):
                reason += _PLACEHOLDER_HINT
            in_hash = any(frame.f_code.co_name == "__hash__" for frame, _ in traceback.walk_tb(failure.__traceback__))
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
            return [values.encode(value, value_bytes_max=sys.maxsize).data]
        pickled = self.dump([value], is_state=is_state, earlier=[earlier or []])
        if parts is not None:
            # The memo may also hold the pickler's own dicts and the actor, which are no parts of the value.
            own_ids = id(pickled.pickler.dispatch_table), id(vars(pickled.pickler)), id(self.actor)
            written = cpython.written_by(pickled.pickler)
            parts += [part for part in written if type(part) not in _NO_PARTS and id(part) not in own_ids]
        first, *others = pickled.values[0]
        pieces = [OPAQUE + first, *others]
        if not same_bytes(pieces, earlier):
            self.require_loadable(pickled, [value], is_whole=True)
        return pieces

    def encode_each(self, objects: list[Any], earlier: list[Pieces]) -> list[Pieces]:
        """Pickles each object alone, but with one pickler and without a trial. Only for a comparison with the `earlier`
        results of `encode_pieces`. Raises `Unsaveable`."""
        pickled = self.dump(objects, earlier=earlier, is_each_alone=True)
        return [[OPAQUE + first, *others] for first, *others in pickled.values]

    # -- reading ------------------------------------------------------------------------------------------------------

    def load(
        self,
        data: bytes,
        count: int,
        loaded: list[Any],
        table_of: Callable[[int], Any],
        *,
        find: pickles.Finder | None = None,
        is_trial: bool = False,
        in_place: InPlaceLoad | None = None,
        initial_memo: Callable[[], list[Any]] = list,
    ) -> pickles.Outdated:
        """The reverse of `dump`: puts the values of `count` pickles into `loaded`, and returns why they should be
        written again, if so. Raises whatever the objects' own methods raise.

        `table_of`: returns the table with a number.
        `find`: turns a module and a name in the pickle into a class or function, instead of a plain import.
        `is_trial`: the load only checks that a new process could load the data.
        `in_place`: loads the queues, events and locks of threads into those that `__init__` has made (in_place.py).
        `initial_memo`: returns the containers that stand for the `initial_memo` of `dump`."""
        resolve = None if in_place is None else in_place.resolve
        if find is None and not self.allow_pickle:
            find = find_only_tables
        pandas_groups: pandas_blocks.Groups = {}
        find = partial(_find_adapted, find, pandas_groups)
        load = partial(pickles.load_each, data, count, loaded, is_trial=is_trial, initial_memo=initial_memo)
        hides_actor = is_trial or self._hides_actor
        actor = TrialPlaceholder() if hides_actor else self.actor
        context = LoadContext(actor, table_of, is_trial, self.references.load, resolve, self.own_store)
        token = LOAD_CONTEXT.set(context)
        try:
            if hides_actor:
                with on_trial(actor):
                    outdated = load(partial(self._find_on_trial, find), substitute_for=substitute_for)
            else:
                outdated = load(find)
        finally:
            LOAD_CONTEXT.reset(token)
        return outdated._replace(has_old_names=True) if context.has_old_handles else outdated

    def _find_on_trial(
        self, find: pickles.Finder, module: str, name: str, import_: Callable[[str, str], object]
    ) -> object:
        """A `pickles.Finder` that replaces `getattr`, with which a pickle loads a bound method."""
        found = find(module, name, import_)
        return self._getattr_on_trial if found is getattr else found

    def _getattr_on_trial(self, owner: object, name: str, *default: object) -> object:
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
            return values.decode(Encoded(data)), False
        loaded: list[Any] = []
        outdated = self.load(data[1:], 1, loaded, lambda _: Table())
        return loaded[0], any(outdated)


def _needs_no_pickle(value: object) -> bool:
    """Whether the value is a scalar that is saved in the store's own encoding (kv/protocol/values.py)."""
    if type(value) is str:
        return value.isascii()
    if type(value) is int:
        return INT64_MIN <= value <= INT64_MAX
    return type(value) in SCALARS


def _reduce(obj: Any) -> Any:
    """The pickler's hook, which gets each object that is not built-in data."""
    writing = _WRITING.get()
    if writing.codec._not_copied and id(obj) in writing.codec._not_copied:
        return _shared_object, (id(obj),)
    cls = type(obj)
    reduce = writing.reducers.get(cls)
    if reduce:
        return reduce(obj)
    if cls in writing.classes:
        return NotImplemented
    return writing.codec._reduce_first(obj, writing)


def _reduce_ordinary(obj: object, writing: _Writing, *, has_users_rule: bool) -> Any:
    """Reduces the first object of an ordinary class, and notes how `_reduce` should treat the class's other objects."""
    cls: type = type(obj)
    writing.classes.add(cls)
    reduce_shared_memory = None
    if writing.is_state and not has_users_rule:
        reduce_shared_memory = _shared_memory_reducer(cls)
    if reduce_shared_memory is not None:
        writing.reducers[cls] = partial(reduce_shared_memory, writing.pickled.views)
    elif is_watched(cls):
        writing.reducers[cls] = partial(watch, writing.watched)
    else:
        return NotImplemented
    return writing.reducers[cls](obj)


@lru_cache(CLASSES_MAX)
def _shared_memory_reducer(cls: Any) -> Callable[[ViewReducer, Any], Any] | None:
    """Returns the reducer for a class whose objects may share memory, other than `numpy.ndarray` itself."""
    if issubclass(cls, pandas_blocks.holder_classes()):
        return lambda views, holder: pandas_blocks.reduce_holder(views.groups, views.copies, holder)
    if cls is MappingProxyType or issubclass(cls, imported("numpy.void")):
        return lambda _, view: reduce_wrapper(view)
    return ViewReducer.reduce_buffer if is_buffer(cls) else None


def _find_adapted(
    find: pickles.Finder | None, groups: pandas_blocks.Groups, module: str, name: str, import_: Any
) -> Any:
    """Resolves a module and a name in a pickle, as a `pickles.Finder`. Wraps the constructors of NumPy and pandas, so
    that loaded arrays own their memory (views.py), and frames know what they share (pandas_blocks.py). The caller's
    `find`, if there is one, decides first whether the name is imported at all."""
    if find is not None:
        return find(module, name, partial(_find_adapted, None, groups, import_=import_))
    if name == unpickle_client.__name__ and module == unpickle_client.__module__:
        return _load_old_client
    if module.startswith("pandas.") and name in pandas_blocks.HOLDER_MAKERS:
        return pandas_blocks.grouping(import_(module, name), groups, owner_of)
    if module.startswith("numpy.") and name == "_frombuffer":
        return partial(owning, import_(module, name))
    return import_(module, name)


def _load_old_client(*pickled: Any) -> Client:
    """Loads a client in the form of releases up to 2.1, which always saved the store's name (store_handles.py)."""
    client = unpickle_client(*pickled)
    note_old_handle(client)
    return client


def _shared_object(key: int) -> Any:
    """Loads an object that was pickled as its id, inside a `StateCodec.sharing` block."""
    if LOAD_CONTEXT.get().is_trial:
        return TrialPlaceholder()  # the shared object is a part of the living one
    return _SHARED.get()[key]


def find_only_tables(module: str, name: str, _: object) -> Any:
    """A `Finder` under which a pickle imports nothing, and calls nothing but `load_table`, `load_list` and `list`."""
    by_name = {(function.__module__, function.__name__): function for function in (load_table, load_list, list)}
    permitted: Any = by_name.get((module, name))
    if permitted is None:
        raise PickleForbidden(
            f"the stored value names {module}.{name}, and opening it would run its writer's code: if you trust the "
            "writer, use allow_pickle=True"
        )
    if permitted is list:
        return list
    # A pickle can set attributes on whatever it is given, so it gets a throwaway lambda instead of the real function.
    return lambda *given: permitted(*given)  # noqa: PLW0108 - see above
