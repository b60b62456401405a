"""The table of the types that are not pickled in their own way, and `kv.TypeRule`, with which users add rows.

For example, the row for `torch.Tensor` adds the gradient to a tensor's pickle. A row names its class as text, so that
this file imports no library, and covers the subclasses. pickles.py asks `reducers_of` about each object.
Durable actors keep, in their kinds.py, the other fact about a type: whether its values can change.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors.common.checks import checked
from raft_actors.errors import ConfigError
from raft_actors.kv.pickling import iterators, library_types
from raft_actors.kv.pickling.library_types import Rejected
from raft_actors.kv.pickling.subclasses import container_rule, value_rule

Reduce: TypeAlias = Callable[[Any], Any]
"""Returns what the object's `__reduce__` should, or `NotImplemented`. May raise `Rejected`."""


class Row(NamedTuple):
    """A built-in rule for some classes and their subclasses."""

    module: str
    names: str
    """Classes of the module, separated by spaces."""
    rule: Callable[[type, type], Reduce | None]
    """Is given a class, and its ancestor among `names`. None: that class needs nothing."""
    is_for_state: bool = False
    """The row applies only to the state of a durable actor. A stored value or a result is meant to be a copy."""


def _always(reduce: Reduce) -> Callable[[type, type], Reduce]:
    return lambda _cls, _base: reduce


def _array_rule(cls: type, base: type) -> Reduce | None:
    """The attributes of a `memmap` describe its file, which a loaded copy does not have."""
    return None if issubclass(cls, sys.modules["numpy"].memmap) else value_rule(cls, base)


ROWS: Final = [
    # Python 3.14. `Counter` counts as a subclass of `dict`.
    Row("collections", "OrderedDict defaultdict deque", container_rule),
    Row("builtins", "dict list set", container_rule),
    Row("builtins", "int float complex str bytes bytearray tuple frozenset", value_rule),
    Row("annotationlib", "ForwardRef", _always(library_types.reduce_forward_reference)),
    Row("datetime", "datetime date time timedelta", value_rule),
    Row("decimal", "Decimal", value_rule),
    Row("fractions", "Fraction", value_rule),
    Row("itertools", "count", _always(iterators.reduce_count)),
    Row("itertools", "cycle", _always(iterators.reduce_cycle)),
    Row("itertools", iterators.OTHERS, _always(iterators.reject_iterator)),
    Row("pathlib", "PosixPath PurePosixPath PureWindowsPath", value_rule),
    Row("random", "Random", value_rule),
    Row("types", "SimpleNamespace", value_rule),
    Row("uuid", "UUID", value_rule),
    Row("ctypes", "Array.__class__", _always(library_types.reduce_array_class)),  # as in hdrhistogram 0.10.8
    # NumPy 2.6
    Row("numpy", "ndarray", _always(library_types.reject_mapped_array), is_for_state=True),
    Row("numpy", "ndarray", _array_rule),
    # PyTorch 2.16
    Row("torch", "Tensor", _always(library_types.reduce_tensor), is_for_state=True),
    Row("torch", "TypedStorage UntypedStorage", _always(library_types.reduce_storage), is_for_state=True),
    Row("torch", "nn.Module", _always(library_types.reduce_module), is_for_state=True),
    Row("torch", "optim.Optimizer", library_types.optimizer_rule, is_for_state=True),
    # Gymnasium 1.4
    Row("gymnasium.utils", "EzPickle", library_types.environment_rule, is_for_state=True),
    Row("gymnasium.envs.mujoco", "MujocoRenderer", _always(library_types.reduce_renderer), is_for_state=True),
    # Rtree 1.4.1
    Row("rtree.index", "Index", library_types.index_rule, is_for_state=True),
]


# -- the user's rows --------------------------------------------------------------------------------------------------


@checked()
@dataclass(frozen=True, slots=True)
class TypeRule:
    """Says how the objects of one class are stored, if the class's own pickle loses something or the class has moved.

    Pass rules to `kv.durable(types=...)` for an actor's state, and to `kv.register_types` for values and queue items.

    A pickle names each class by module and qualified name. The reader normally takes the first of these that exists:

    1. The class of that name in the reading code's globals, or in an importable module.
    2. The newest class of that name in the reader's process, such as one that a function has defined or Ray has sent.
    3. A stand-in, built from a definition inside the value. It shows the class as it was when the writing process first
    stored it.

    So an old object runs today's methods, and reading never modifies a class of yours. A stored function keeps its own
    code. The code of such a function, or of a stand-in, runs only on the version of Python that stored it, and raises
    `ValueUnreadable` on any other.

    A script's class is stored with its annotations, so the write can raise `TypeMismatch` if a name in them is
    undefined at run time. If you import a name only under `TYPE_CHECKING`, begin the file with `from __future__ import
    annotations`. Ray needs that import too for an actor whose methods' annotations name its own class, and for a
    script's dataclass whose fields do.

    What happens when your classes change:

    - If you add a field with a default to a dataclass, an attrs class or a Pydantic model: old objects get the default.
      That is not guaranteed if the class defines both `__getstate__` and `__getattr__`.
    - If you add a field without a default: old objects lack the field.
    - If you add or renumber the members of an enum: stored members keep their names. But release 1.0.0 stored the
      members of an imported enum by value, so write such keys again before you renumber.
    - If you rename or remove an enum's member: reading that member raises `ValueUnreadable`. Keep the old name as an
      alias, as in `DONE = FINISHED`.
    - If you reorder the fields of a script's named tuple: old values keep the old class, so no field gets another's
      value.
    - If you move or rename a class: pass `kv.TypeRule(Job, old_names=["jobs.Job"])` to `kv.register_types` until all
      old objects have been written again; reading a key does not rewrite it. A script's class was `"__main__.Job"`.
    - If you call a function several times to create classes: give each class its own `__name__` and `__qualname__`.
      Otherwise an object may load as an instance of the newest one.
    - If you store many small objects: put their class in a module that all readers can import. A script's dataclass
      adds about 2 kB of definition to each value.

    A new field's `default_factory` runs at each `get` of an old object, so a random default differs each time. In a
    durable actor it runs once, and its result is saved.

    Register a rule in every process that writes such objects. A reader needs a rule only for `old_names`. These need no
    rule, and this is what comes back of each:

    - An exception: its attributes, whatever arguments its `__init__` takes.
    - A `ctypes` array, as in an `HdrHistogram`: the array.
    - A subclass of `Counter`, `dict`, `list`, `str`, `date`, `numpy.ndarray` or a similar type: its contents and
      attributes, unless it has pickle methods of its own. Its `__new__`, `__init__` and `__setitem__` do not run, so a
      class that interns its instances needs a `__reduce__`.

    Raises:
        ConfigError: An argument is invalid, or the arguments contradict each other.

    Example:
        kv.TypeRule(Sketch, save=Sketch.to_bytes, load=Sketch.from_bytes)
        kv.TypeRule(Job, old_names=["jobs.Job"])
    """

    cls: type | str
    """The class. Or its module and name, such as "rtree.index.Index", and then nothing is imported."""
    _: KW_ONLY
    save: Callable[[Any], Any] | None = None
    """Returns data that is pickled in place of an object, and that does not refer to the object. An object of a
    subclass is rejected, unless the subclass has a rule too."""
    load: Callable[[Any], Any] | None = None
    """Builds the object from that data. The function is stored with the data, so a reader needs no rule."""
    reject: str | None = None
    """Storing an object of the class or of a subclass raises `TypeMismatch` with this text."""
    old_names: Collection[str] = ()
    """The module and name that the class had when older values were stored, such as "jobs.Job" or "__main__.Job"."""
    compare: bool = True
    """False: a durable actor does not warn if such an object differs from its loaded copy."""

    def __post_init__(self) -> None:
        if not (isinstance(self.cls, type) or _is_full_name(self.cls)) or _name_of(self.cls).startswith("builtins."):
            raise ConfigError(
                f'kv.TypeRule: {self.cls!r:.80} must be a class that is not built in, or a name such as "jobs.Job"'
            )
        if (self.save, self.load) != (None, None) and not (callable(self.save) and callable(self.load)):
            raise ConfigError("kv.TypeRule: save= and load= work as a pair: pass a function for each")
        if self.reject is not None and (self.save or not self.reject or not isinstance(self.reject, str)):
            raise ConfigError("kv.TypeRule: reject= is the error's text: pass a str, and leave out save= and load=")
        old_names: object = self.old_names
        if not isinstance(old_names, Collection) or not all(map(_is_full_name, old_names)):
            raise ConfigError(f'kv.TypeRule: old_names={self.old_names!r:.80} must be a list such as ["jobs.Job"]')
        if self.old_names and isinstance(self.cls, str):
            raise ConfigError("kv.TypeRule: old_names= needs the class: pass the class itself, and not its name")


_LOCK: Final = threading.RLock()
"""Keeps a look-up that began before `register_types` from caching its result afterwards."""
_USER_RULES: Final[dict[str, TypeRule]] = {}
"""By the name of the class, oldest first."""
_MOVED: Final[dict[str, Any]] = {}
"""The classes by their old names."""


def register_types(*rules: TypeRule) -> None:
    """Applies rules to all that this process stores and loads from now on.

    Rules do not reach other processes. Call this function in each task or actor that needs them, or in a module that
    those import. A durable actor gets its rules from `kv.durable(types=...)`.

    Args:
        *rules: Each replaces an earlier rule for its class. `save` and `reject` take precedence over a built-in rule.

    Raises:
        ConfigError: An argument is not a `TypeRule`.
    """
    with _LOCK:
        for rule in checked_rules(rules):
            _USER_RULES.pop(name := _name_of(rule.cls), None)
            _USER_RULES[name] = rule
            _MOVED.update(dict.fromkeys(rule.old_names, rule.cls))
            _REDUCERS.clear()


def checked_rules(rules: Any) -> tuple[TypeRule, ...]:
    """Raises `ConfigError`."""
    if not isinstance(rules, tuple | list) or not all(isinstance(rule, TypeRule) for rule in rules):
        raise ConfigError(
            f"{rules!r:.80} must consist of kv.TypeRule objects, as in types=[rule] or kv.register_types(rule)"
        )
    return tuple(rules)


def moved(module: str, qualname: str) -> Any:
    """Returns the class with this old name, or the nested class or method of such a class; else None."""
    if _MOVED:
        parts = qualname.split(".")
        for count in range(len(parts), 0, -1):
            if (cls := _MOVED.get(".".join([module, *parts[:count]]))) is not None:
                return below(cls, parts[count:])
    return None


def is_compared(cls: type) -> bool:
    """False if the user has silenced the warning about the class's pickle."""
    return all(rule.compare for _, rule in _user_rules(cls))


def _user_rules(cls: type) -> list[tuple[type, TypeRule]]:
    """Returns the ancestors that have a rule, nearest first, each with its rule."""
    rules = list(_USER_RULES.items())[::-1]
    return [(base, rule) for base in cls.__mro__ for name, rule in rules if _is_named(base, name)]


def _is_named(cls: type, name: str) -> bool:
    module, _, last = name.rpartition(".")
    return name == _name_of(cls) or cls is getattr(sys.modules.get(module), "__dict__", {}).get(last)


def _name_of(cls: type | str) -> str:
    return cls if isinstance(cls, str) else f"{cls.__module__}.{cls.__qualname__}"


def _is_full_name(name: object) -> bool:
    return isinstance(name, str) and "." in name.strip(".")


def _reduce_by_user_rule(base: type, rule: TypeRule, obj: Any) -> Any:
    name = type(obj).__name__
    if rule.save is None:
        raise Rejected(f"it holds a {name}", rule.reject)
    if type(obj) is not base:
        raise Rejected(
            f"it holds a {name}, which would be loaded as a {base.__name__}", f"add a kv.TypeRule for {name}"
        )
    return rule.load, (rule.save(obj),)


# -- looking up -------------------------------------------------------------------------------------------------------


class Reducers(NamedTuple):
    """The functions for one class. The first that does not return `NotImplemented` decides."""

    for_values: tuple[Reduce, ...]
    for_state: tuple[Reduce, ...]
    is_users: bool
    """Whether the functions come from a `kv.TypeRule`."""


_REDUCERS: Final[dict[int, tuple[Reducers | None, weakref.ref[type]]]] = {}
"""A cache by the id of the class, so that a look-up is fast and keeps no class alive."""


def reducers_of(cls: type) -> Reducers | None:
    """None: the class has no rule."""
    if (known := _REDUCERS.get(id(cls))) is None:
        with _LOCK:
            # The weak reference removes the entry when the class dies, before another class can get its id.
            known = _REDUCERS[id(cls)] = _look_up(cls), weakref.ref(cls, partial(_REDUCERS.pop, id(cls)))
    return known[0]


def _look_up(cls: type) -> Reducers | None:
    for base, rule in _user_rules(cls):
        if rule.save or rule.reject:
            only = (partial(_reduce_by_user_rule, base, rule),)
            return Reducers(only, only, is_users=True)
    found = []
    for row in ROWS:
        # No value of a library's class can exist before the library is imported.
        for name in row.names.split() if row.module in sys.modules else ():
            listed = below(sys.modules[row.module], name.split("."))
            if listed in cls.__mro__ and (reduce := row.rule(cls, listed)) is not None:
                found.append((row, reduce))
    for_values = tuple(reduce for row, reduce in found if not row.is_for_state)
    return Reducers(for_values, tuple(reduce for _, reduce in found), is_users=False) if found else None


def below(outer: Any, names: list[str]) -> Any:
    """Follows these attributes from `outer`. None: one of them is missing."""
    for name in names:
        outer = None if outer is None else getattr(outer, name, None)
    return outer
