"""Keeps the variables of a user's modules and classes from surviving a crash, although all processes share them.

Each process has its own `functools.cache`s, and an actor also its own class attributes. Any other change of a variable
that the tasks' code names, of a task's argument, or of the closure of a task that can be killed, ends a search. With a
fresh copy, a check of a global list of emails would pass in silence.

Arguments, results, and the closure and globals of a remote function or method are pickled copies, in which NumPy arrays
are read-only. Without `explore`, all processes share any other variable. A task that starts after `heal` may change its
closure. Pass a whole object of `sim.outside` to a remote function, because a part of it would be copied.

To share a variable on purpose, pass it or its module to `sim.outside`, and reset it at the scenario's start. `explore`
watches only the variables that are named in the tasks or in your helper functions that they call. So variables of
installed packages and the standard library, and those reached through `getattr` or `importlib`, survive a kill without
an error.
"""

from __future__ import annotations

import copyreg
import functools
import inspect
import itertools
import pickle
import sys
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from importlib.util import find_spec
from types import CellType, CodeType, FunctionType, GeneratorType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from ray.actor import ActorClass
from ray.remote_function import RemoteFunction

from raft_actors.common.signatures import signature_of
from raft_actors.errors import ConfigError
from raft_actors.kv import cpython
from raft_actors.simulation.places import is_users
from raft_actors.simulation.threads import this_thread

CHANGED: Final = (
    "a task has changed {}, which survives a crash only in a simulation: change a copy, keep that state in an actor, "
    "or get it from a module's function with functools.cache. If it collects results, return them from the task, and "
    "get them from sim.gather. If it stands for the outside world, pass the object or its module to sim.outside"
)
FUNCTION_ATTRIBUTES: Final = ("__func__", "fget", "fset")
"""Where a static method, a class method and a property keep their functions."""
CLOSURE: Final = "{} in the closure or the partial of the task {!r}"
CACHE: Final[Any] = type(functools.cache(len))


class Variables(pickle.Pickler):
    """Compares hashes of pickles, because a pickler reads large tables quickly, and skips what its memo holds."""

    def __init__(self, outside: Mapping[int, object]) -> None:
        self._outside, self._hash, self._hashes = outside, sha256(), dict[tuple[str, int], bytes]()
        super().__init__(SimpleNamespace(write=lambda data: self._hash.update(data)), protocol=4)  # noqa: PLW0108
        self._roots: list[object] = []
        """The functions and the arguments of `Simulation.task`."""
        self._arguments: list[tuple[str, int, object]] = []
        """Each task's arguments, as a named variable for the queue of `read`."""
        self._closures: dict[str, str] = {}
        """The label of each task of `Simulation.task`, by the name of its closure and of each variable in that."""
        self._turns: set[str] = set()
        """Those of them that have had a turn since the last check."""
        self.suspects: dict[str, str] = {}
        """Those whose closure has changed between two checks, with a turn of theirs in between. With the variable."""
        self.is_exact = False
        """Whether a check separates the turns of any two of them. It is slow, but no task is suspected for another."""
        self.caches: dict[tuple[Any, str], Any] = {}
        """By module or class, and name."""
        self.is_check_due = False
        """Set for a new task, and by a kill: the next process might undo a change that the killed one has left."""

    def watch(self, label: str, function: object, arguments: tuple[object, ...]) -> None:
        """The object of a method counts as an argument."""
        passed = [function, *arguments]
        passed += [each.__self__ for each in passed if isinstance(each, MethodType)]
        values = [each for each in passed if not isinstance(each, FunctionType | MethodType | functools.partial)]
        self._closures[closure := CLOSURE.format("a value", label)] = label
        self._arguments += [(f"an argument of the task {label!r}", 0, values), (closure, 0, passed)]
        self._roots += passed
        self.is_check_due = True

    def before_turn(self, label: str, own: dict[tuple[Any, str], Any]) -> None:
        """`own` has the variables of which the process has its own value. It gets the caches that it lacks."""
        turn = {label}.intersection(self._closures.values())
        self.is_check_due |= self.is_exact and bool(turn and self._turns - turn)
        if self.is_check_due or (this_thread.note_misuse and not self._hashes):
            self._hashes, self.is_check_due = self.check() or self.read(self._roots), False
        self._turns |= turn
        if lacking := [key for key in self.caches if key not in own]:
            fresh = functools.cache(lambda cache: functools.lru_cache(**cache.cache_parameters())(cache.__wrapped__))
            own.update({key: fresh(self.caches[key]) for key in lacking})

    def check(self) -> dict[tuple[str, int], bytes]:
        """Tells a search of any change since the last check. The scenario may then change what it likes."""
        before, self._hashes = self._hashes, {}
        for key, found in (hashes := self.read(self._roots) if before and this_thread.note_misuse else {}).items():
            if key[0] and before.get(key, found) != found and this_thread.note_misuse:
                if key[0] not in self._closures:
                    this_thread.note_misuse(ConfigError(CHANGED.format(key[0])))
                elif self._closures[key[0]] in self._turns:
                    self.suspects.setdefault(self._closures[key[0]], key[0])
        self._turns.clear()
        return hashes

    def require_unchanged_closures(self, tasks: Iterable[str]) -> None:
        """Raises `ConfigError`. Only a run's end shows which tasks a kill can hit, so `check` cannot do that."""
        for task in filter(self.suspects.__contains__, tasks):
            raise ConfigError(f"the scenario cannot be explored: {CHANGED.format(self.suspects[task])}")

    def read(self, roots: object) -> dict[tuple[str, int], bytes]:
        """Returns a hash for each variable's name and namespace. A value without a name only leads to others."""
        self._queue: list[tuple[str, int, object]] = [("", 1, roots), *self._arguments]
        self._seen, hashes = set[object](), {}
        for name, space, value in self._queue:
            if not name or (name, space) not in hashes:
                self.memo, self._hash = {key: (0, thing) for key, thing in self._outside.items()}, sha256()
                self._task = self._closures.get(name)  # whose closure this is
                with suppress(RecursionError):
                    self.dump(value)
                hashes[name, space] = self._hash.digest()
        self.memo, self._queue = {}, []  # they would keep the user's objects alive
        return hashes

    def reducer_override(self, thing: Any) -> Any:
        return NotImplemented if thing is list else (list, (), None, iter(self._state_of(thing, type(thing))))

    def _state_of(self, thing: Any, kind: type) -> list[Any]:
        if issubclass(kind, FunctionType | ModuleType | type):
            if thing not in self._seen:
                self._seen.add(thing)
                self._find_variables(thing)
            if kind is FunctionType and is_users(thing):  # `ray.remote` sets a function's `__signature__`
                return [id(thing), vars(thing) | {"__signature__": 0}, self._held(thing, _variables_of(thing))]
            is_local = self._task is not None and "<locals>" in getattr(thing, "__qualname__", "") and is_users(thing)
            methods = [each for each in vars(thing).values() if is_local and hasattr(type(each), "__get__")]
            return [id(thing), vars(thing).get("__wrapped__"), methods, is_local and thing.__bases__]
        if issubclass(kind, RemoteFunction | ActorClass):  # `Till.count += 1` sets an attribute of the latter
            return [kind, {name: each for name, each in vars(thing).items() if not name.startswith("_")}]
        if kind in (staticmethod, classmethod, property, itertools.count):  # these cannot be pickled
            return [repr(thing), *(getattr(thing, name, None) for name in FUNCTION_ATTRIBUTES)]
        if kind is functools.partial:
            return [thing.func, vars(thing), self._held(thing, _arguments_of(thing))]
        if kind is CACHE:
            return [thing.__wrapped__, thing.cache_info().currsize]
        if kind is GeneratorType:
            return [id(thing), inspect.getgeneratorstate(thing)]
        return self._state_of_object(thing, kind)

    def _held(self, holder: object, variables: dict[str, object]) -> object:
        """Returns what goes into the holder's hash. In a task's closure each variable gets its own, to be named."""
        if self._task is None:
            return variables
        for name, value in variables.items():
            self._closures[variable := CLOSURE.format(f"the variable {name!r}", self._task)] = self._task
            self._queue.append((variable, id(holder), value))
        return [id(holder), *variables]

    def _state_of_object(self, thing: Any, kind: type) -> list[Any]:
        package = str(kind.__module__).partition(".")[0]
        if issubclass(kind, getattr(sys.modules.get("sqlite3"), "Connection", ())):  # it cannot be pickled
            with suppress(Exception):  # it may be closed
                return [id(thing), thing.total_changes]
        is_container = issubclass(kind, Collection) and package not in ("ray", "raft_actors")
        if is_container or package in sys.stdlib_module_names or is_users(kind):
            with suppress(Exception):
                return pickled_parts(thing)
        return [id(thing)]

    def _find_variables(self, thing: Any) -> None:
        self._queue.append(("", 0, getattr(thing, "__bases__", None) if isinstance(thing, type) else None))
        if isinstance(thing, FunctionType) and is_users(thing):
            names = dict.fromkeys([thing.__name__, *_names_in(thing.__code__, scope := thing.__globals__)])
            imports = (sys.modules.get(each) for x in names for each in (x, f"{scope.get('__package__')}.{x}"))
            modules = [sys.modules.get(scope.get("__name__", "")), *filter(None, imports)]
            for number, module in enumerate(modules):
                space = scope if not number else vars(module) if is_users(module) else {}
                for name in names if space else ():
                    if not isinstance(value := space.get(name), ModuleType):
                        self._add(module, space, name)
                    elif value not in modules:
                        modules.append(value)
        elif is_users(thing):
            # Python itself sets attributes such as `__slotnames__`.
            names = {name: None for name, each in vars(thing).items() if callable(each) or name[0] + name[-1] != "__"}
            self._queue.append((thing.__name__ if isinstance(thing, type) else "", id(thing), list(names)))
            for name in names:
                self._add(thing, vars(thing), name)

    def _add(self, owner: Any, space: Mapping[str, Any], name: str) -> None:
        if id(owner) not in self._outside and id(value := space.get(name)) not in self._outside:
            # A method of a local class may close over variables of the scenario.
            is_local = "<locals>" in getattr(owner, "__qualname__", "") and hasattr(type(value), "__get__")
            self._queue.append(("" if is_local else f"{getattr(owner, '__name__', '')}.{name}", id(owner), value))
            if type(value) is CACHE and getattr(owner, "__dict__", {}).get(name) is value:
                self.caches[owner, name] = value


def _variables_of(function: FunctionType) -> dict[str, object]:
    """Returns the variables of its closure and its defaults. A variable that is still unbound is an empty list."""
    code, defaults = function.__code__, function.__defaults__ or ()
    cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
    variables: dict[str, object] = {name: [] if cell == CellType() else [cell.cell_contents] for name, cell in cells}
    variables.update(zip(reversed(code.co_varnames[: code.co_argcount]), reversed(defaults), strict=False))
    return variables | (function.__kwdefaults__ or {})


def _arguments_of(call: functools.partial[Any]) -> dict[str, object]:
    """Returns the arguments by the names of their parameters, as far as the function has a signature."""
    with suppress(TypeError, ValueError):
        return dict(signature_of(call.func).bind_partial(*call.args, **call.keywords).arguments)
    return {"*args": call.args, **call.keywords}


def pickled_parts(thing: Any) -> list[Any]:
    """Returns what a pickle of the object would hold. Raises if it cannot be pickled."""
    parts = reduce(thing) if (reduce := copyreg.dispatch_table.get(type(thing))) else thing.__reduce_ex__(4)
    return [*parts[:3], *(list(each or ()) for each in parts[3:5])]


def swap(own: dict[tuple[Any, str], Any]) -> None:
    """Exchanges a process's own values with those of the modules and classes, before and after each of its turns."""
    for (owner, name), value in own.items():
        own[owner, name] = vars(owner).get(name)
        setattr(owner, name, value)


@functools.lru_cache(maxsize=4096)
def _imports_in(code: CodeType) -> list[Any]:
    """Disassembling is slow, and a search reads each function many times."""
    return list(cpython.imports_in(code))


def _names_in(code: CodeType, scope: dict[str, Any]) -> list[str]:
    """A search also imports the user's modules that the code imports, as a task might change one in the same turn."""
    for name, level, parts in _imports_in(code) if this_thread.note_misuse else ():
        with suppress(Exception):  # the task gets this error if it reaches the import
            if level or is_users(SimpleNamespace(__name__=name, __file__=find_spec(name.partition(".")[0]))):
                __import__(name, scope, None, parts, level)
    return [*code.co_names, *(x for each in code.co_consts if type(each) is CodeType for x in _names_in(each, scope))]
