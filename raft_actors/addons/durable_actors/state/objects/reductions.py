"""Chooses how each object in a durable object's state is pickled.

The pickler of `StateCodec.dump` (pickling.py) calls `reduce_object` for each object that is not built-in data. The
answer is a *reduction*, as from `__reduce__`: a function that a load calls, and its arguments. For example:

    a `kv.Table` in an attribute    (load_table, (3,))    its entries are stored apart, under the number 3
    the durable object itself       (load_actor, ())
    an open file                    raises `Rejected`
    an object of the user's class   NotImplemented        Python's own rules apply

`_reduce_by_kind` lists all cases. A class without a case of its own is *ordinary*. A dump notes its ordinary classes,
because only those cause trial loads.

The rules depend on what is being pickled, which two fields of `Writing` tell:

    the dump holds                                  is_state    number_of
    the attributes                                  True        a function
    another part of the state, as a table's entry   True        None
    a call's result, or a message's arguments       False       None
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache, partial
from operator import methodcaller
from types import MappingProxyType
from typing import Any, Final, Protocol

from raft_actors import stored
from raft_actors.addons.durable_actors.lists import List, inner_table
from raft_actors.addons.durable_actors.state.changes.pieces import PieceFile, Pieces
from raft_actors.addons.durable_actors.state.objects import ended, pandas_blocks, ray_handles, resources
from raft_actors.addons.durable_actors.state.objects.in_place import InPlaceReducer
from raft_actors.addons.durable_actors.state.objects.kinds import RESOURCES, TypeKind, imported, kind_of
from raft_actors.addons.durable_actors.state.objects.overlaps import is_buffer
from raft_actors.addons.durable_actors.state.objects.primitives import PrimitiveReducer
from raft_actors.addons.durable_actors.state.objects.references import SavedReferences
from raft_actors.addons.durable_actors.state.objects.trials import (
    TrialPlaceholder,
    has_finalizer,
    reduce_to_placeholder,
)
from raft_actors.addons.durable_actors.state.objects.views import ViewReducer, reduce_dict_view, reduce_wrapper
from raft_actors.addons.durable_actors.state.warnings.losses import CLASSES_MAX
from raft_actors.addons.durable_actors.state.warnings.removed_attributes import Watched, is_watched, watch
from raft_actors.addons.durable_actors.store import (
    IN_DEFINITION,
    Client,
    Reducer,
    Rejected,
    attributes_of,
    options_of,
    reducers_of,
)
from raft_actors.addons.durable_actors.store_handles import CollectionHandle, OwnStore, StoreHandle
from raft_actors.addons.durable_actors.stored_names import (
    LOAD_CONTEXT,
    load_actor,
    load_collection,
    load_list,
    load_other_client,
    load_own_client,
    load_table,
)
from raft_actors.addons.durable_actors.table import Table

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


@dataclass(slots=True)
class Dump:
    """The result of `StateCodec.dump`: the pickles, and the pickler that has written them."""

    pickler: pickle.Pickler
    file: PieceFile
    views: ViewReducer
    """Reduces arrays and buffers so that those which share memory still do after a load."""
    pickles: list[Pieces] = field(default_factory=list)
    """Each value's pickle, as a list of pieces of bytes (state/changes/pieces.py)."""
    classes: set[type] = field(default_factory=set)
    """The classes of the objects that were pickled by Python's own rules."""
    classes_by_value: list[set[type]] = field(default_factory=list)
    """The classes in each value. An object that two values share counts for the first."""
    initial_memo: Sequence[Any] = ()
    """The large containers that are stored apart. The pickler has treated them as already written, and so has written
    only references to them (state/changes/diffs/memo.py)."""


class _Codec(Protocol):
    """What this file uses of `StateCodec` (pickling.py)."""

    has_nested_tables: bool
    """Set here when a table is pickled whole inside the state. state/changes/entries.py then warns of the cost."""
    hides_actor: bool
    """Whether the codec is for trial loads, in which a `TrialPlaceholder` stands for the durable object."""
    not_copied: dict[int, Any]
    """While start/installing.py copies attributes by pickling them: the objects to pass through uncopied, by id."""
    tasks: ended.TaskReducer

    @property
    def actor(self) -> object: ...
    @property
    def allow_pickle(self) -> bool: ...
    @property
    def own_store(self) -> OwnStore | None: ...
    @property
    def primitives(self) -> PrimitiveReducer: ...
    @property
    def references(self) -> SavedReferences: ...


@dataclass(slots=True)
class Writing:
    """The options and the state of the `dump` that is in progress."""

    codec: _Codec
    dump: Dump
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
    reducers: dict[type, Reducer] = field(default_factory=dict)
    """By class, the function that `reduce_object` calls for every object, because the objects may share memory
    (views.py), or belong in `watched`. The first object of each class adds its entry."""
    watched: Watched = field(default_factory=list)
    """The objects with a `__getstate__` of their own (state/warnings/removed_attributes.py)."""


WRITING: Final[ContextVar[Writing]] = ContextVar("durable pickler")
NOT_COPIED: Final[ContextVar[dict[int, Any]]] = ContextVar("objects that a copy shares, by id")
"""The codec's `not_copied`, for the load of the copy (`_shared_object`)."""


def reduce_object(obj: Any) -> Any:
    """The pickler's hook, which gets each object that is not built-in data."""
    writing = WRITING.get()
    if writing.codec.not_copied and id(obj) in writing.codec.not_copied:
        return _shared_object, (id(obj),)
    cls = type(obj)
    reduce = writing.reducers.get(cls)
    if reduce:
        return reduce(obj)
    if cls in writing.classes:  # already found to be ordinary
        return NotImplemented
    return _reduce_by_kind(obj, writing)


def _reduce_by_kind(obj: Any, writing: Writing) -> Any:
    """Returns the reduction of an object that needs a rule of this file, or else `NotImplemented`. An ordinary
    class is noted in `writing.classes`, so only its first object in each value comes here."""
    codec = writing.codec
    cls: Any = type(obj)
    kind = kind_of(obj)
    if kind is TypeKind.TABLE:
        reduction = _reduce_table(obj, writing)
        if reduction is not None:
            return reduction
    if not codec.allow_pickle:
        # The pickler also asks about the functions that load tables and lists, which are permitted.
        if obj is load_table or obj is load_list or obj is list or obj is stored.find:
            return NotImplemented
        raise Rejected(f"it holds a {cls.__name__}, and allow_pickle=False permits only built-in data")
    reducers = reducers_of(cls)
    has_users_rule = reducers is not None and reducers.is_users
    if has_users_rule:
        kind = TypeKind.MUTABLE  # a `kv.TypeRule` also decides for a file or a thread
    match kind:
        # An entry in the dispatch table means that the pickler has another reducer for arrays, which then decides.
        case TypeKind.ARRAY if cls not in writing.dump.pickler.dispatch_table:
            reduce: Any = writing.dump.views.reduce_array if writing.is_state else _OWN_REDUCTION
            return writing.reducers.setdefault(cls, reduce)(obj)
        case TypeKind.DICT_VIEW if writing.number_of is not None:  # only in the attributes
            return reduce_dict_view(obj)
        case TypeKind.ARRAY | TypeKind.DICT_VIEW:
            return NotImplemented
        case TypeKind.PRIMITIVE | TypeKind.THREAD_SIGNAL:  # locks, events and queues
            return _reduce_primitive(obj, writing)
        case _ if cls is type(codec.actor):  # a reference to `self` loads as the new `self`
            return (load_actor, ()) if obj is codec.actor and writing.is_state else NotImplemented
        case _ if cls is TrialPlaceholder and codec.hides_actor:  # a value from a trial load is pickled again
            return TrialPlaceholder, ()
        case TypeKind.PLACEMENT_GROUP if writing.is_state:
            return ray_handles.reduce_group(obj)
        case _ if issubclass(cls, StoreHandle) and not has_users_rule:
            return _reduce_store_handle(obj, codec)
        case _ if kind in _OF_THE_PROCESS:
            return _reduce_process_object(obj, codec, is_state=writing.is_state)
        # The `__del__` of a trial's copy could delete the original's temporary file, so a trial makes no such copy.
        case _ if writing.has_placeholders and has_finalizer(cls):
            return reduce_to_placeholder(obj, is_state=writing.is_state)
        case _:
            return _reduce_ordinary(obj, writing, has_users_rule=has_users_rule)


def _reduce_table(obj: Table[Any, Any] | List[Any], writing: Writing) -> Any:
    """Reduces a `kv.Table` or a `kv.List`. None: the object is treated like one of any other class."""
    number = None if writing.number_of is None else writing.number_of(inner_table(obj))
    if number is not None:  # the entries are stored in keys of their own
        if type(obj) is List:
            return load_list, (number, obj.maxlen)
        return load_table, (number,)
    if writing.is_state:
        writing.codec.has_nested_tables = True
    if type(obj) is List:
        if not writing.is_state:
            return NotImplemented  # a result gets the list's own pickle, which is a plain list
        if writing.codec.allow_pickle:
            return List, ((), obj.maxlen), None, iter(obj)  # a load makes an empty `kv.List`, and appends the items
    return None


def _reduce_store_handle(handle: StoreHandle, codec: _Codec) -> Any:
    """Saves a client or a collection of entities. A handle of the object's own store is saved without the store's
    name, so that it follows the state into a restored store (store_handles.py)."""
    if codec.own_store is None or codec.own_store.has_warned_of(handle):
        # A load warns of a handle that a release up to 2.1 has saved with another store's name. Such a handle keeps
        # its old form, so that the next process warns too.
        return NotImplemented
    # `IN_DEFINITION`: the pickler is writing a class by value, with the global variables that its methods use. That
    # pickle is cached for all stores, so a handle in it keeps its store's name.
    moves_with_state = codec.own_store.owns(handle) and not IN_DEFINITION.get()
    if isinstance(handle, CollectionHandle):
        names = (type(handle), None if moves_with_state else handle.store, handle.name)
        return load_collection, names if handle._allow_pickle else (*names, False)  # the former is 2.2's form
    if moves_with_state:
        return load_own_client, (options_of(handle),)
    _, arguments = Client.__reduce__(handle)
    return load_other_client, arguments


def _reduce_primitive(obj: Any, writing: Writing) -> Any:
    """Reduces a lock, an event or a queue.

    A thread of `__init__` may already wait on `self.jobs = queue.Queue()`. So such an attribute is loaded *in place*: a
    start fills the object that `__init__` has made. Any other is loaded as a new object without waiters. An event or
    queue of threads (`THREAD_SIGNAL`) needs no rule for that, because it consists of locks and plain values."""
    if writing.number_of is not None:  # only the attributes are loaded during a start
        if writing.in_place is None:
            writing.in_place = InPlaceReducer(attributes_of(writing.codec.actor), writing.codec.primitives)
        reduction = writing.in_place.reduce(obj)
        if reduction is not None:
            return reduction
    return writing.codec.primitives.reduce(obj) if kind_of(obj) is TypeKind.PRIMITIVE else NotImplemented


def _reduce_process_object(obj: Any, codec: _Codec, *, is_state: bool) -> Any:
    """Reduces an object that belongs to this process or cluster, such as a thread, or raises `Rejected`."""
    match kind_of(obj):
        case TypeKind.HANDLE:
            return ray_handles.reduce_handle(obj, is_state=is_state)
        case TypeKind.REFERENCE if is_state:
            return codec.references.reduce(obj)
        case TypeKind.THREAD if is_state:
            return ended.reduce_thread(obj)
        case TypeKind.TASK if is_state:
            return codec.tasks.reduce(obj)
        case TypeKind.FUTURE:
            return ended.reduce_future(obj)
        case _ if obj in (sys.stdout, sys.stderr):  # cloudpickle saves these by name
            return NotImplemented
        # This resource belongs to the program, such as a metric in a global variable that a method uses.
        case TypeKind.RESOURCE if IN_DEFINITION.get():
            return NotImplemented
        case _:
            raise resources.rejection(obj)


def _reduce_ordinary(obj: object, writing: Writing, *, has_users_rule: bool) -> Any:
    """Reduces the first object of an ordinary class, and notes how `reduce_object` should treat the class's other
    objects."""
    cls: type = type(obj)
    writing.classes.add(cls)
    reduce_shared_memory = None
    if writing.is_state and not has_users_rule:
        reduce_shared_memory = _shared_memory_reducer(cls)
    if reduce_shared_memory is not None:
        writing.reducers[cls] = partial(reduce_shared_memory, writing.dump.views)
    elif is_watched(cls):  # `watch` notes the object, for a warning if its `__getstate__` removes attributes
        writing.reducers[cls] = partial(watch, writing.watched)
    else:
        return NotImplemented
    return writing.reducers[cls](obj)


@lru_cache(CLASSES_MAX)
def _shared_memory_reducer(cls: Any) -> Callable[[ViewReducer, Any], Any] | None:
    """Returns the reducer for a class whose objects may share memory, other than `numpy.ndarray` itself."""
    if issubclass(cls, pandas_blocks.holder_classes()):
        return lambda views, holder: pandas_blocks.reduce_holder(views.tracker_lists, views.pandas_copies, holder)
    if cls is MappingProxyType or issubclass(cls, imported("numpy.void")):
        return lambda _, view: reduce_wrapper(view)
    return ViewReducer.reduce_buffer if is_buffer(cls) else None


def _shared_object(key: int) -> Any:
    """Loads an object that was pickled as its id, inside a `StateCodec.sharing` block."""
    if LOAD_CONTEXT.get().is_trial:
        return TrialPlaceholder()  # the shared object is a part of the living one
    return NOT_COPIED.get()[key]
