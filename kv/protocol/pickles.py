"""Pickles stored values so that a later job loads them as instances of its own classes (ADR 46).

values.py and durable actors call `dumps` and `loads`. classes.py finds the reader's class for a stored name. If there
is none, a *stand-in* class is built from the stored definition. Enums, exceptions and methods get special reductions.

cloudpickle writes a class of the user's script into the pickle, and every load builds that class or overwrites it.
Here the pickle calls `_load_class` with the class's name, and with a definition that only a reader without such a class
opens. Stored pickles name `_load_class`, `_call`, `_new_exception` and `_set_attributes`: never rename or move them.
"""

from __future__ import annotations

import contextlib
import copyreg
import io
import operator
import pickle
import weakref
import zlib
from collections import deque
from collections.abc import Callable
from enum import Enum, Flag
from functools import cache, partial
from types import FunctionType, MemberDescriptorType, MethodType
from typing import IO, Any, Final, TypeAlias

from raft_actors.kv.protocol import classes, renamed
from raft_actors.kv.protocol.classes import ClassName

Reducer: TypeAlias = Callable[[Any], Any]
"""Sees each object first, like `pickle.Pickler.reducer_override`: returns a reduction or `NotImplemented`, or raises.
Definitions are cached for each reducer, so pass a function of a module, not a new closure for each pickle."""

Finder: TypeAlias = Callable[[str, str, Callable[[str, str], Any]], Any]
"""Returns what a pickle's module and name shall mean. Its last argument is the function that imports them."""

FORWARDED_MAX: Final = 1000
"""Stand-ins whose instances other picklers, such as Ray's, write by name. These stand-ins stay in memory."""

_FORWARDED: Final[deque[type]] = deque()
_DEFINITIONS: Final[weakref.WeakKeyDictionary[type, dict[Any, tuple[ClassName, bytes]]]] = weakref.WeakKeyDictionary()
"""The name and definition of each class, as of its first pickle, by copy of cloudpickle and reducer."""


def _no_reduction(_: Any) -> Any:
    return NotImplemented


# -- writing ----------------------------------------------------------------------------------------------------------


def dumps(value: Any, reducer: Reducer = _no_reduction) -> bytes:
    """Pickles a value. Raises whatever the reducer and the value's own methods raise."""
    with io.BytesIO() as file:
        pickler(file, reducer).dump(value)
        return file.getvalue()


def pickler(file: IO[bytes], reducer: Reducer = _no_reduction) -> pickle.Pickler:
    """Returns a pickler, for several dumps that share objects. A plain `pickle.Unpickler` reads them."""
    made: pickle.Pickler = _pickler_class(classes.library(), reducer)(file)
    return made


@cache
def _pickler_class(library: Any, reducer: Reducer) -> Any:
    class Pickler(library.Pickler):  # type: ignore[misc]
        def reducer_override(self, obj: Any) -> Any:
            if (reduction := reducer(obj)) is not NotImplemented:
                return reduction
            kind = type(obj)
            if kind is FunctionType:
                return super().reducer_override(obj)
            if not issubclass(kind, type):
                return NotImplemented if kind in copyreg.dispatch_table else _reduce_instance(obj)
            if classes.is_importable(obj):
                return NotImplemented
            return super().reducer_override(obj) if obj.__module__ == "builtins" else _reduce_class(obj, reducer)

    return Pickler


def _reduce_class(cls: type, reducer: Reducer) -> tuple[Any, ...]:
    known, key = _DEFINITIONS.setdefault(cls, {}), (classes.library(), reducer)
    if key not in known:
        with io.BytesIO() as file:
            _definition_pickler_class(*key)(file).dump(cls)
            known[key] = classes.name_of(cls), zlib.compress(file.getvalue())
    name, definition = known[key]
    if classes.is_ambiguous(cls, name):
        name = name._replace(is_ambiguous=True)
    return _load_class, (definition, *name)


@cache
def _definition_pickler_class(library: Any, reducer: Reducer) -> Any:
    """A definition is what cloudpickle makes of the class, with all that the class's methods use."""

    class Pickler(library.Pickler):  # type: ignore[misc]
        def reducer_override(self, obj: Any) -> Any:
            if type(obj) is _Forwarder:  # by name, it would need the definition that is being written
                return operator.getitem, ([obj.cls], 0)
            reduction = reducer(obj)
            return super().reducer_override(obj) if reduction is NotImplemented else reduction

    return Pickler


def _reduce_instance(obj: Any) -> Any:
    """Replaces those of Python's own reductions that fail or mislead in another process."""
    kind = type(obj)
    if issubclass(kind, BaseException):
        return _reduce_exception(obj)
    if issubclass(kind, Enum):
        return NotImplemented if classes.is_importable(kind) else _reduce_member(obj)
    if kind is MethodType:  # cloudpickle would store the method's code
        name = getattr(obj.__func__, "__name__", "")
        if getattr(type(obj.__self__), name, None) is obj.__func__:
            return getattr, (obj.__self__, name)
    elif kind.__dictoffset__ and "__slots__" in kind.__dict__ and not classes.is_importable(kind):
        return _reduce_slots(obj)
    return NotImplemented


def _reduce_member(member: Any) -> Any:
    """Stores a member of an enum by its name: `auto()` gives it another value when the script gains a member."""
    kind = type(member)
    if member._name_ in kind._member_names_:
        return operator.getitem, (kind, member._name_)
    if isinstance(member, Flag) and member.value > 0 and (first := next(iter(member), None)) is not None:
        return operator.or_, (first, member ^ first)
    return NotImplemented


def _reduce_slots(obj: Any) -> Any:
    """cloudpickle turns slots into a `__dict__`. The original class has none, and could not load it."""
    reduction = obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    match reduction:
        case (make, args, (dict() as attributes, dict() as slots), *rest) if not hasattr(obj, "__setstate__"):
            others = {name: value for name, value in attributes.items() if name not in slots}
            return make, args, (others or None, slots), *rest
    return reduction


def _reduce_exception(error: BaseException) -> Any:
    """Stores an exception like any other object: by its attributes, without a call of its `__init__`.

    Python calls the class with `error.args`. That fails, or garbles the message, if `__init__` takes other arguments.
    """
    kind = type(error)
    if (
        not isinstance(kind.__init__, FunctionType)
        or isinstance(error, BaseExceptionGroup)
        or any(
            isinstance(getattr(kind, hook), FunctionType) for hook in ("__reduce__", "__reduce_ex__", "__setstate__")
        )
    ):
        return NotImplemented
    attributes = {"args": error.args, **vars(error)}
    for base in kind.__mro__[:-2]:
        for name, member in vars(base).items():  # slots, and fields such as OSError.errno
            if (
                type(member) is MemberDescriptorType
                and hasattr(error, name)
                and (base, name) != (AttributeError, "obj")
            ):
                value = getattr(error, name)
                if value is not None or base.__module__ != "builtins":
                    attributes[name] = value
    return _new_exception, (kind,), attributes, None, None, _set_attributes


def _new_exception(kind: Any) -> Any:
    base = kind
    while isinstance(base.__new__, FunctionType) or base.__new__.__self__ is not base:
        base = base.__base__
    return base.__new__(kind)


def _set_attributes(obj: Any, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        try:
            object.__setattr__(obj, name, value)
        except AttributeError:  # a property without a setter
            vars(obj)[name] = value


# -- reading ----------------------------------------------------------------------------------------------------------


def loads(data: bytes) -> Any:
    """Opens a pickle of `dumps` or of cloudpickle, and changes no class of this process. Runs the writer's code."""
    return _load(data, {})


def load_each(data: bytes, count: int, values: list[Any], find: Finder | None = None) -> None:
    """Opens `count` dumps of one `pickler`, and puts their values into `values`. After a failure, `values` has those
    before the dump that failed. Runs the writer's code, unless `find` replaces every class and function."""
    names: dict[str, ClassName] = {}
    while True:  # as in `_load`
        with contextlib.suppress(_WrongClassMatched):
            values.clear()
            unpickler = _Unpickler(io.BytesIO(data))
            builder = unpickler.builder = _Builder(names)
            unpickler.find = find
            values.extend(unpickler.load() for _ in range(count))
            builder.complete()
            return


def _load_class(definition: bytes, *fields: Any) -> type:
    name = ClassName(*fields[: len(ClassName._fields)])
    if (cls := classes.find(name)) is not None:
        return cls
    built: type = _load(zlib.decompress(definition), {name.tracker_id: name})
    return classes.find(name) or built  # of two threads that built it, both take the first one's


def _load(data: bytes, names: dict[str, ClassName]) -> Any:
    while True:  # each round but the last adds a class of the pickle to `names`
        with contextlib.suppress(_WrongClassMatched):
            unpickler = _Unpickler(io.BytesIO(data))
            builder = unpickler.builder = _Builder(names)
            value = unpickler.load()
            builder.complete()
            return value


class _WrongClassMatched(Exception):
    """Restarts a load: a stored class's attributes show that it was matched to the wrong class of this process."""


class _Unpickler(pickle.Unpickler):
    """Puts a `_Builder` in place of cloudpickle's functions that create and fill a class."""

    builder: _Builder
    find: Finder | None = None

    def find_class(self, module: str, name: str) -> Any:
        module, name = renamed.current_name(module, name)
        if self.find is None:
            return self._import(module, name)
        return self.find(module, name, self._import)

    def _import(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if name in _BUILDER_STEPS and "cloudpickle" in module:
            return partial(_BUILDER_STEPS[name], self.builder, found)
        if name == "subimport" and "cloudpickle" in module:  # how cloudpickle stores a module
            return lambda stored: found(renamed.current_module(stored))
        return found


class _Builder:
    """Takes the reader's class for each class that one pickle defines, and builds a stand-in where there is none.

    cloudpickle stores a class in two steps: first its short name and bases, then its attributes. Only the attributes
    show the qualified name and the fields. If those lead to another class, the load starts again with that knowledge.
    """

    def __init__(self, names: dict[str, ClassName]) -> None:
        self._names = names
        """The classes that are known in full, by tracker id."""
        self._classes: dict[str, type] = {}
        self._stand_ins: dict[str, type] = {}
        self._unfilled: list[tuple[str, Callable[[Any], ClassName]]] = []
        """A stack: a class among the attributes of another class is filled first."""

    def make_class(self, make: Any, metaclass: type, name: str, bases: Any, namespace: Any, *rest: Any) -> type:
        tracker_id, extra = rest
        describe = partial(classes.name_in_definition, namespace.get("__module__", ""), name, bases, tracker_id)
        self._unfilled.append((tracker_id, describe))
        found = classes.find(self._names.get(tracker_id) or describe(None))
        return self._choose(tracker_id, found, partial(make, metaclass, name, bases, namespace, None, extra))

    def make_enum(self, make: Any, bases: Any, name: str, qualname: str, members: Any, *rest: Any) -> type:
        module, tracker_id, extra = rest
        describe = partial(classes.name_in_definition, module, qualname, bases, tracker_id)
        self._unfilled.append((tracker_id, describe))
        found = classes.find(self._names.setdefault(tracker_id, describe({"_member_names_": list(members)})))
        if found is not None and not _has_same_values(found, members):
            self._names[tracker_id] = self._names[tracker_id]._replace(is_ambiguous=True)
            found = classes.find(self._names[tracker_id])
        return self._choose(tracker_id, found, partial(make, bases, name, qualname, members, module, None, extra))

    def _choose(self, tracker_id: str, found: type | None, make: Callable[[], type]) -> type:
        if tracker_id not in self._classes:  # a class comes twice if its base class refers to it
            if found is None:
                found = self._stand_ins[tracker_id] = classes.begin_stand_in(make)
            self._classes[tracker_id] = found
        return self._classes[tracker_id]

    def fill(self, set_state: Any, cls: type, state: Any) -> None:
        tracker_id, describe = self._unfilled.pop()
        is_new = tracker_id not in self._names
        if is_new:
            self._names[tracker_id] = describe(state[0])
        if tracker_id in self._stand_ins:
            set_state(cls, state)
        elif is_new and (found := classes.find(name := self._names[tracker_id])) is not cls:
            self._names[tracker_id] = name._replace(is_ambiguous=found is None and name.is_partial)
            raise _WrongClassMatched

    def complete(self) -> None:
        for tracker_id, cls in self._stand_ins.items():
            _forward(cls)
            classes.complete_stand_in(cls, self._names[tracker_id])


_BUILDER_STEPS: Final[dict[str, Callable[..., Any]]] = {
    "_make_skeleton_class": _Builder.make_class,
    "_make_skeleton_enum": _Builder.make_enum,
    "_class_setstate": _Builder.fill,
}


def _has_same_values(cls: type, members: dict[str, Any]) -> bool:
    """cloudpickle stores a member by its value, which must not mean another member to the reader's enum."""
    if not issubclass(cls, Enum):
        return False
    values = {name: member.value for name, member in cls.__members__.items()}
    return all(values[name] == old if name in values else old not in values.values() for name, old in members.items())


# -- passing on the instances of a stand-in ---------------------------------------------------------------------------


def _forward(cls: type) -> None:
    """Makes every pickler write the stand-in's instances by name.

    A task that has no `State` reads one, and returns it. Ray would send the stand-in along, and the driver would get a
    value that differs from its own `State.DONE`.
    """
    copyreg.pickle(cls, _Forwarder(cls).reduce_instance)
    _FORWARDED.append(cls)
    if len(_FORWARDED) > FORWARDED_MAX:
        del copyreg.dispatch_table[_FORWARDED.popleft()]


class _Forwarder:
    """Replaces a stand-in in a reduction, and is unpickled as the reader's class of that name."""

    def __init__(self, cls: type) -> None:
        self.cls = cls

    def __reduce__(self) -> tuple[Any, ...]:
        return _reduce_class(self.cls, _no_reduction)

    def __deepcopy__(self, _: object) -> _Forwarder:
        return self

    def reduce_instance(self, obj: Any) -> Any:
        reduction = _reduce_instance(obj)
        if reduction is NotImplemented:
            reduction = obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        if isinstance(reduction, str):
            return reduction
        make, args, *rest = reduction
        return _call, tuple(self if each is self.cls else each for each in (make, *args)), *rest


def _call(*parts: Any) -> Any:
    """Calls the first part with the others. `copy.copy` passes a `_Forwarder` as it is."""
    make, *args = (each.cls if type(each) is _Forwarder else each for each in parts)
    return make(*args)
