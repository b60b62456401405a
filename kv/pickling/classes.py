"""Finds the class in this process that a class name in a stored pickle refers to.

A value that one job has stored must be an instance of the reading job's own class, or `isinstance` and `==` fail. So
pickles.py stores a class that cannot be imported as a `ClassName` (`name_of`), and resolves it with `find`. If the
reader has no such class, a *stand-in* is built from the stored definition.

A script defines `class State(Enum)`. Its driver finds `State` in `__main__`. In a Ray worker `__main__` is Ray's own
program, and `State` has arrived by cloudpickle, with three consequences:

- The class is a global of the functions that arrived with it, or of nothing.
- Unless the class is an enum, `Outer.Inner` is now called `Inner`.
- Each further arrival leaves an empty class of that name behind, until the garbage collector runs.

So a name can be *partial* (`Inner`), and several classes can have one name. A newer class of a name is usually a new
*version* of the older class, as when a notebook's cell runs again, and a load should take the new version. If the
program uses both classes side by side, the name is *ambiguous*, and only cloudpickle's id identifies the class. The
*original* is the very class that the writer had, if this process has it under that id. `find` takes the first of:

1. the original, if the name is ambiguous;
2. the class for which a `kv.TypeRule` lists the name in `old_names`;
3. the class that the name gives in the globals of the calling code, or in its imported module;
4. the newest class of that name in the process;
5. the original.

Steps 2 to 4 skip a class that could not load the stored fields. The original also replaces the result of step 3 or 4 if
the program uses both classes side by side, and a stand-in that step 4 has found.
"""

from __future__ import annotations

import dataclasses
import importlib
import sys
import threading
import weakref
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from types import FunctionType
from typing import Any, Final, NamedTuple

import cloudpickle

from raft_actors.kv import cpython
from raft_actors.kv.pickling import type_rules
from raft_actors.kv.pickling.new_fields import has_default

_LOCAL: Final = "<locals>"
"""Part of the qualified name of a class that a function defines."""

_LOCK: Final = threading.RLock()
"""Keeps a search from seeing a class that `begin_stand_in` has made and not yet recorded."""

_STAND_INS: Final[weakref.WeakKeyDictionary[type, bool]] = weakref.WeakKeyDictionary()
"""The classes that were built from stored definitions, and whether a search by name may return each."""


class ClassName(NamedTuple):
    """What a pickle says about a class that cannot be imported everywhere. It is stored: only append fields."""

    module: str
    qualname: str
    is_partial: bool
    """`qualname` may be only the last part of the qualified name."""
    fields: tuple[str, ...] | None
    """The fields of a named tuple or dataclass, or the members of an enum; None: not known."""
    ancestor: str
    """`module:qualname` of an importable base class, below which a search begins."""
    tracker_id: str
    """cloudpickle's random id of the writer's class, which is the same in all processes of the writer's job."""
    is_ambiguous: bool = False
    """The name means several classes, as the writer has seen, so only `tracker_id` identifies the class."""
    has_named_fields: bool = False
    """The class is a frozen dataclass with slots, whose instances the writer has stored with their fields' names."""


def library() -> Any:
    """Returns the cloudpickle module to use: Ray's own copy if Ray is loaded. Each copy keeps its own ids of classes,
    so the other copy would build a second class for one that Ray has brought here."""
    return sys.modules.get("ray.cloudpickle", cloudpickle).cloudpickle


def _with_private_names() -> Any:
    """Returns `library`, whose private names the caller needs. Raises `UnsupportedEnvironment` if Ray's lacks one."""
    if (found := library()) is not cloudpickle.cloudpickle:
        from raft_actors.network.ray_internals import CLASS_IDS  # noqa: PLC0415 - it imports Ray

        CLASS_IDS.require()
    return found


# -- naming -----------------------------------------------------------------------------------------------------------


def is_importable(cls: type) -> bool:
    """Whether other processes can be expected to import the class. They cannot if it is the script's."""
    return bool(_with_private_names()._should_pickle_by_reference(cls))


def name_of(cls: type) -> ClassName:
    """Describes a class for `find`."""
    qualname, is_partial = _qualname_of(cls)
    fields, tracker_id = _fields_in(_attributes(cls.__mro__)), _with_private_names()._get_or_create_tracker_id(cls)
    name = ClassName(cls.__module__, qualname, is_partial, fields, _ancestor(cls.__mro__[1:]), tracker_id)
    return name._replace(has_named_fields=is_pickled_by_position(cls))


def is_pickled_by_position(cls: type) -> bool:
    """Whether the class is a frozen dataclass with slots, whose own pickle is a list of values without their names."""
    return (
        "__slots__" in vars(cls)
        and getattr(cls.__getstate__, "__name__", "") == "_dataclass_getstate"
        and getattr(getattr(cls, "__setstate__", None), "__name__", "") == "_dataclass_setstate"
        and all(getattr(cls, name) is getattr(object, name) for name in ("__new__", "__reduce__", "__reduce_ex__"))
    )


def is_global(cls: type) -> bool:
    """Whether a global variable leads to the class, so that the program's next run has the class from its start."""
    variables = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    return _class_at(variables, cls.__qualname__) is cls or any(value is cls for value in list(variables.values()))


def is_ambiguous(cls: type, name: ClassName) -> bool:
    """Whether the name means another class here, which is no new version of `cls`.

    A function that is called twice makes two classes of one name, and a program may use both.
    """
    if (named := _class_named(name, cls)) is cls:
        return False
    # Only a class outside functions can have versions: in the script, or under an importable name.
    has_versions = _LOCAL not in name.qualname and (name.module == "__main__" or _imported(name.module, name.qualname))
    return not has_versions or _is_used_beside(cls, named)


def _is_used_beside(cls: type, namesake: type | None) -> bool:
    """Whether the program keeps `cls` apart from its namesake, which is then no new version of it.

    `Train = Enum("Label", ...)` and `Test = Enum("Label", ...)` are two classes, and so is a subclass that has its
    base's name.
    """
    variables = list(getattr(sys.modules.get(cls.__module__), "__dict__", {}).items())
    is_bound = any(value is cls and not variable.startswith("_") for variable, value in variables)
    return is_bound or namesake in cls.__mro__


def name_in_definition(
    module: str, qualname: str, bases: tuple[Any, ...], tracker_id: str, attributes: Mapping[str, Any] | None
) -> ClassName:
    """Describes a class from the parts that cloudpickle stores. `attributes` is None until they have been read."""
    ancestors = tuple(each for base in bases if isinstance(base, type) for each in base.__mro__)
    fields = None if attributes is None else _fields_in(ChainMap(dict(attributes), _attributes(ancestors)))
    full = qualname if Enum in ancestors else _qualname_in(attributes or {}, qualname)
    return ClassName(module, full or qualname, full is None, fields, _ancestor(ancestors), tracker_id)


def _qualname_of(cls: type) -> tuple[str, bool]:
    """Returns the qualified name that the class had where it was defined, and whether that may be only its end."""
    qualname = cls.__qualname__
    if "." in qualname or issubclass(cls, Enum):
        return qualname, False
    if (full := _qualname_in(vars(cls), qualname)) is not None:
        return full, False
    if _in_callers_globals(cls.__module__, qualname) is cls:
        return qualname, False
    for outer in _sent_by_value():
        if outer is not cls and outer.__module__ == cls.__module__ and vars(outer).get(qualname) is cls:
            return f"{_qualname_in(vars(outer), outer.__name__) or outer.__qualname__}.{qualname}", False
    return qualname, True


def _qualname_in(attributes: Mapping[str, Any], class_name: str) -> str | None:
    """Reads a class's qualified name from its methods, which keep theirs. A named tuple's methods never had it."""
    if "_fields" not in attributes:
        for attribute in list(attributes.values()):
            function = attribute.fget if type(attribute) is property else attribute
            if type(function) in (FunctionType, classmethod, staticmethod):
                qualifier = getattr(function, "__qualname__", "").rpartition(".")[0]
                if qualifier.rpartition(".")[2] == class_name:
                    return qualifier
    return None


def _attributes(classes: tuple[type, ...]) -> ChainMap[str, Any]:
    return ChainMap(*map(vars, classes))  # type: ignore[arg-type]


def _fields_in(attributes: Mapping[str, Any]) -> tuple[str, ...]:
    for key in ("_member_names_", "__dataclass_fields__", "_fields"):
        fields = attributes.get(key)
        if isinstance(fields, tuple | list | dict):
            return tuple(field for field in fields if type(field) is str)
    return ()


def _ancestor(ancestors: tuple[type, ...]) -> str:
    base = next(filter(is_importable, ancestors), object)
    return f"{base.__module__}:{base.__qualname__}"


# -- finding ----------------------------------------------------------------------------------------------------------


def find(name: ClassName) -> type | None:
    """Returns the class that the name means to the calling code; else the newest class of that name; else None."""
    original = _with_tracker_id(name.tracker_id)
    if name.is_ambiguous:
        return original
    moved: type | None = type_rules.moved(name.module, name.qualname)
    if moved is not None and _takes_fields(moved, name):
        return moved
    named = _class_named(name, original)
    if original is None or named is original or original in _STAND_INS:
        return named
    return original if _is_used_beside(original, named) else named


def _class_named(name: ClassName, original: type | None) -> type | None:
    """Does steps 3 to 5 in the list at the top of this file. `original`: the writer's class, if this process has it."""
    if name.is_partial and original is not None:
        qualname, is_partial = _qualname_of(original)
        name = name._replace(qualname=qualname, is_partial=is_partial)
    if _LOCAL not in name.qualname:
        named = _in_callers_globals(name.module, name.qualname) or _imported(name.module, name.qualname)
        if named is not None and _takes_fields(named, name):
            return named
        if original is not None and "." in name.qualname and _qualname_of(original)[1]:  # its name here is partial
            return original  # here `A.Error` and `B.Error` may both be called `Error`
    with _LOCK:
        newest = _search(name)
    return original if newest is None or (newest in _STAND_INS and original is not None) else newest


def _search(name: ClassName) -> type | None:
    """Returns the newest class of the process that fits the name. None: there is no such class, or the name is partial
    and fits nested classes with different qualified names, as `Error` fits both `A.Error` and `B.Error`."""
    module, _, qualname = name.ancestor.partition(":")
    ancestor = _class_at(getattr(sys.modules.get(module), "__dict__", {}), qualname)
    for root in dict.fromkeys((ancestor or object, object)):  # a new version may have other bases
        fitting = (cls for cls in _newest_first(root, name.qualname.rpartition(".")[2]) if _fits_name(cls, name))
        if (newest := next(fitting, None)) is not None:
            # Without `fields`, the name is provisional: class_builder.py asks again when it has read the attributes.
            is_guess = name.is_partial and name.fields is not None and "." in (full := _qualname_of(newest)[0])
            has_rival = is_guess and any(_qualname_of(other)[0] != full for other in fitting)
            return None if has_rival else newest
    return None


def _in_callers_globals(module: str, qualname: str) -> type | None:
    """Looks the name up in the globals of that module's functions on this thread's stack. In a Ray worker, each
    function has globals of its own."""
    for variables in cpython.globals_of_callers():
        if variables.get("__name__") == module and (cls := _class_at(variables, qualname)) is not None:
            return cls
    return None


def _imported(module: str, qualname: str) -> type | None:
    try:
        return _class_at(vars(sys.modules.get(module) or importlib.import_module(module)), qualname)
    except Exception:  # an import runs the module, which may raise anything
        return None


def _class_at(namespace: Mapping[str, Any], qualname: str) -> type | None:
    first, *rest = qualname.split(".")
    found = type_rules.below(namespace.get(first), rest)
    return found if isinstance(found, type) else None


def _newest_first(root: type, class_name: str) -> Iterator[type]:
    """Yields the descendants with that `__name__`. Python lists the subclasses of a class in the order of creation."""
    stack: list[tuple[type, list[type]]] = [(root, type.__subclasses__(root))]
    while stack:
        cls, subclasses = stack[-1]
        if subclasses:
            newest = subclasses.pop()
            stack.append((newest, type.__subclasses__(newest)))
        else:
            stack.pop()
            if cls.__name__ == class_name:
                yield cls


def _fits_name(cls: type, name: ClassName) -> bool:
    """Whether a class with the right `__name__` also has the right module, qualified name and fields."""
    if getattr(cls, "__module__", None) != name.module or not _is_complete(cls):
        return False
    qualname, is_partial = _qualname_of(cls)
    if qualname != name.qualname and not is_partial and not name.is_partial:
        return False
    # Only a new version may have other fields. A stand-in is no new version, and neither is a class that a library
    # generates on request, such as pandas' class of a row.
    is_generated = name.module != "__main__" and name.module in sys.modules and _LOCAL not in name.qualname
    if cls in _STAND_INS or is_generated:
        return name.fields in (None, _fields_in(_attributes(cls.__mro__)))
    return _takes_fields(cls, name)


def _takes_fields(cls: type, name: ClassName) -> bool:
    """Whether the class can load objects that were stored with the fields in `name`.

    Most classes can. But a named tuple, or a frozen dataclass with slots, restores its fields by position. Such a class
    must still have each stored field, in its old place unless the names were stored, and a default for each new one.
    So a named tuple that was stored as `(x, y)` may now be `(x, y, z=0)`, but neither `(y, x)` nor `(x, y, z)`."""
    stored, restore = name.fields, getattr(getattr(cls, "__setstate__", None), "__name__", "")
    if stored is None or not (issubclass(cls, tuple) or restore == "_dataclass_setstate") or issubclass(cls, Enum):
        return True
    fields = _fields_in(_attributes(cls.__mro__))
    optional = (
        [each.name for each in dataclasses.fields(cls) if has_default(each)] if dataclasses.is_dataclass(cls) else ()
    )
    keeps_stored = set(stored) <= set(fields) if name.has_named_fields else fields[: len(stored)] == stored
    return keeps_stored and set(fields) <= {*stored, *optional, *getattr(cls, "_field_defaults", ())}


def _is_complete(cls: type) -> bool:
    """Whether a search by name may return the class. False for a stand-in that is unfinished or ambiguous, and for the
    unused classes of the same name (*twins*) that cloudpickle and dataclasses leave behind."""
    attributes = vars(cls)
    if _is_replaced_by_slots(cls):
        return False
    if cls in _STAND_INS:
        return _STAND_INS[cls]
    if issubclass(cls, Enum):  # a class statement sets the module first, and cloudpickle last
        order = [key for key in list(attributes) if key in ("__module__", "_member_names_")]
        is_from_source = order == ["__module__", "_member_names_"]
    else:
        is_from_source = "." in cls.__qualname__ or "_fields" in attributes
    if is_from_source or _qualname_in(attributes, cls.__name__) is not None:
        return True
    # Nothing shows whether this is a real class without methods, or an empty class that an arrival has left behind.
    # If cloudpickle keeps track of classes of this name, only those are real.
    twins = [each for each in _sent_by_value() if each.__name__ == cls.__name__ and each.__module__ == cls.__module__]
    return not twins or cls in twins


def _is_replaced_by_slots(cls: type) -> bool:
    """Whether this is the unused first of the two classes that `dataclass(frozen=True, slots=True)` makes. The methods
    of the second class keep the first class alive."""
    attributes = vars(cls)
    if "__dataclass_fields__" not in attributes or "__setattr__" not in attributes or "__slots__" in attributes:
        return False
    name, fields = cls.__name__, attributes["__dataclass_fields__"]
    siblings: list[type] = type.__subclasses__(cls.__bases__[0])
    twins = [vars(each) for each in siblings if each.__name__ == name]
    return any("__slots__" in twin and twin.get("__dataclass_fields__") is fields for twin in twins)


def _with_tracker_id(tracker_id: str) -> type | None:
    cls: type | None = _with_private_names()._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id)
    return cls


def _sent_by_value() -> list[type]:
    """The classes that either copy of cloudpickle has sent or received by value."""
    copies = {_with_private_names(), cloudpickle.cloudpickle}
    living = (each() for copy in copies for each in copy._DYNAMIC_CLASS_TRACKER_BY_ID.valuerefs())
    return [each for each in living if isinstance(each, type)]


# -- stand-ins: classes built from stored definitions -----------------------------------------------------------------


def begin_stand_in(make: Callable[[], type]) -> type:
    """Makes an empty class, which `find` does not return yet."""
    with _LOCK:
        cls = make()
        _STAND_INS[cls] = False
        return cls


def complete_stand_in(cls: type, name: ClassName) -> None:
    """Lets `find` return the class. If Ray later brings the writer's class here, Ray takes the stand-in for it."""
    with _LOCK:
        cls.__qualname__ = name.qualname
        if _with_tracker_id(name.tracker_id) is None:  # else another thread was first
            _with_private_names()._lookup_class_or_track(name.tracker_id, cls)
            _STAND_INS[cls] = not name.is_ambiguous
