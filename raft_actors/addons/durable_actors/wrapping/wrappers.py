"""Wraps the methods of a durable class, so that each use from outside becomes a call that ends with a commit.

For example, `counter.add.remote(1)` has to commit, whereas `self.add(1)` inside another method must not. Two objects
tell these cases apart. The object that Ray or a test creates is a *facade*. Its constructor builds an inner object of
the same class, whose `__dict__` it shares, and methods always get the inner object as `self`. So a method that is
invoked on the facade is a call (calls/instance.py), and a method that is invoked on `self` is part of one
(calls/nested.py).

Ray pickles a class with its methods, and takes only real functions as methods. So each wrapper is a function with its
method's signature, and refers to nothing but what can be imported.

The file has two halves:

- When the class is defined, `make_durable` replaces `__init__` and each method by a wrapper (calls/methods.py). A hook
  wraps the methods of each subclass too. `@ray.remote` also derives two classes from the user's class, which
  `_adapt_subclass` adapts.
- When an object is created, the wrapper of `__init__` (`_constructor`) starts a `DurableInstance` for the facade.
  This *instance* runs the calls, and builds a new inner object at each load. `_new_instance` gives the instance the
  features that calls/ must not import: `kv.send` and write-behind.

Each wrapper has the attribute `WRAPPED`, which holds its `Method`: the user's function with its decorators' options.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.calls.methods import (
    DEACTIVATED,
    INSTANCES,
    MARKS,
    WRAPPED,
    is_async_function,
    method_of,
    wrap,
)
from raft_actors.addons.durable_actors.commit.live import LiveObject, live_object_of
from raft_actors.addons.durable_actors.lists import List
from raft_actors.addons.durable_actors.messages.own_messages import OwnMessages
from raft_actors.addons.durable_actors.process import actor_internals, creation, libraries, probing, ray_process
from raft_actors.addons.durable_actors.process.interface import LocalProcess, Process
from raft_actors.addons.durable_actors.scheduling.scheduler import running_object
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter, Suspending
from raft_actors.addons.durable_actors.settings import DurableSettings, Method
from raft_actors.addons.durable_actors.start.crashes import CrashHistory
from raft_actors.addons.durable_actors.start.dependencies import Dependencies
from raft_actors.addons.durable_actors.start.starting import Construction
from raft_actors.addons.durable_actors.start.succession import ActorSuccession, chosen_key
from raft_actors.addons.durable_actors.store import attributes_of, run
from raft_actors.addons.durable_actors.table import Table
from raft_actors.addons.durable_actors.wrapping import ray_methods, slots
from raft_actors.addons.durable_actors.write_behind.answering_early import WriteBehindInstance
from raft_actors.addons.durable_actors.write_behind.deferring import WriteBehindObject
from raft_actors.addons.durable_actors.write_behind.records import WriteBehindCalls
from raft_actors.errors import ConfigError
from raft_actors.network import ray_internals

SETTINGS: Final = "_kv_durable_settings"
"""The attribute of a durable class that holds its `DurableSettings`."""
FORWARDS: Final = "_kv_durable_forwards"
"""The attribute of a forwarder (`_forwarder`), and of its wrapper, that holds the inherited method."""
FINALIZED: Final = "_kv_durable_finalized"
"""The attribute which says that `__del__` has run, in the `__dict__` that a facade and its inner object share."""
SPECIAL_METHODS: Final = frozenset(
    {"__call__", "__getitem__", "__setitem__", "__delitem__", "__next__", "__setstate__"}
)
"""The special methods that are wrapped like ordinary methods. Any other one, such as `__iadd__`, is a durable
call only if Ray invokes it by name (ray_methods.py)."""


def instance_of(facade: object) -> DurableInstance | None:
    return INSTANCES.get(id(facade))


# -- the class --------------------------------------------------------------------------------------------------------


def make_durable(cls: type, settings: DurableSettings) -> None:
    """Wraps the methods of the class, and of its future subclasses. Raises `ConfigError` if it cannot be saved."""
    if not hasattr(cls, SETTINGS):  # otherwise the class has the hook already, as from a durable base
        _extend_to_subclasses(cls)
    setattr(cls, SETTINGS, settings)
    _wrap_methods(cls)


def _extend_to_subclasses(cls: type[Any]) -> None:
    """Installs an `__init_subclass__` that adapts each subclass, after running the hook that the class had before."""
    own_hook = vars(cls).get("__init_subclass__")

    def hook(subclass: type, /, **options: Any) -> None:
        if own_hook is None:
            super(cls, subclass).__init_subclass__(**options)
        else:
            bound_hook = own_hook.__get__(None, subclass)  # the hook is a class method
            bound_hook(**options)
        _adapt_subclass(subclass)

    cls.__init_subclass__ = classmethod(hook)  # type: ignore[assignment]


def _adapt_subclass(cls: Any) -> None:
    """Adapts a new subclass of a durable class. There are three kinds, in the order of the branches:

    - The class of the object that `ray.remote` returns, whose `.remote()` creates actors.
    - A subclass that the user has written.
    - The subclass that Ray instantiates in the actor's process.

    From Ray's subclass, ray_methods.py derives one more class, for the facade. That class takes none of the branches.
    """
    if ray_process.is_actor_factory(cls):
        creation.adapt_factory(cls)  # routes `.remote()` through process/creation.py
        _copy_signatures(cls)
    elif not actor_internals.is_actor_class(cls):
        _wrap_methods(cls)
    elif actor_internals.users_class(cls) is not cls:
        ray_methods.adapt(cls, is_async=is_async_class(cls))
        creation.hook_default_retries(cls)


def _copy_signatures(cls: type) -> None:
    """Gives each wrapper the `__signature__` that `ray.remote` has just put on the user's function inside it.

    In a plain actor, the method itself has that attribute, and libraries such as python-statemachine rely on it."""
    for base in cls.__mro__:
        for member in vars(base).copy().values():
            if inspect.isfunction(member) and hasattr(member, WRAPPED):
                signature = getattr(inspect.unwrap(member), "__signature__", None)
                if signature is not None:
                    vars(member)["__signature__"] = signature


def _callable_methods(cls: type) -> dict[str, Any]:
    """Returns the methods that can be calls. That excludes static methods, class methods, and the special methods that
    are not in `SPECIAL_METHODS`."""
    functions = {}
    for name in dir(cls):
        is_special = name.startswith("__") and name.endswith("__")
        if is_special and name not in SPECIAL_METHODS:
            continue
        member = inspect.getattr_static(cls, name, None)
        if inspect.isfunction(member):
            functions[name] = member
    return functions


def methods_of(cls: type) -> dict[str, Method]:
    """Returns the methods of a durable class that can be calls, by name."""
    functions = _callable_methods(cls)
    return {name: getattr(function, WRAPPED) for name, function in functions.items() if hasattr(function, WRAPPED)}


def is_async_class(cls: type) -> bool:
    """Whether Ray runs the class on an event loop. Ray 2.61 does so for any coroutine method, even a private one."""
    members = [inspect.getattr_static(cls, name, None) for name in dir(cls)]
    functions = [getattr(member, "__func__", member) for member in members]  # unwraps static and class methods
    return any(map(is_async_function, functions))


def _wrap_methods(cls: type[Any]) -> None:
    """Replaces `__init__`, `__del__` and each method that can be a call, including inherited ones, by a wrapper."""
    _require_saveable(cls)
    _replace_descriptors(cls)
    creation.hook_default_retries(cls)  # by default, Ray then retries a call after any number of crashes
    finalizer = getattr(cls, "__del__", None)
    is_unwrapped = inspect.isfunction(finalizer) and not hasattr(finalizer, WRAPPED)
    if is_unwrapped and not inspect.iscoroutinefunction(finalizer):
        cls.__del__ = _finalizer(cls.__del__)
    functions = _callable_methods(cls)
    functions["__init__"] = cls.__init__
    for name, present in functions.items():
        _wrap_method(cls, name, present)


def _wrap_method(cls: type, name: str, present: Callable[..., Any]) -> None:
    """Replaces one method by its wrapper. `present`: what the class has under this name now.

    Suppose that the durable class `Counter` inherits `add` from a plain `Base`, which must stay unchanged. `Base.add`
    is the *definition*. `Counter` gets a wrapper around a *forwarder*: a function that only calls `super().add`."""
    definition = _definition(cls, name)
    # A forwarder's wrapper names its definition in `FORWARDS`. Any other wrapper is itself what `_definition` finds.
    if hasattr(present, WRAPPED) and getattr(present, FORWARDS, present) is definition:
        return  # the class has a wrapper of this very definition already
    is_inherited = vars(cls).get(name) is not definition
    function = _forwarder(cls, name, definition) if is_inherited else definition
    if name == "__init__":
        wrapper = _constructor(function, is_async=inspect.iscoroutinefunction(definition))
    else:
        method = method_of(name, definition, function)
        wrapper = wrap(method, is_async=method.is_async)
    setattr(cls, name, wrapper)


def _replace_descriptors(cls: type) -> None:
    """Replaces each descriptor that Ray would take as a method, such as a `functools.partialmethod`, by a real
    function, which can then be wrapped."""
    for name, member in ray_methods.reachable_members(cls).items():
        if inspect.isfunction(member) or isinstance(member, staticmethod | classmethod):
            continue
        is_static = isinstance(getattr(member, "func", None), staticmethod | classmethod)
        is_descriptor = hasattr(type(member), "__get__")
        if is_static or not is_descriptor:
            continue
        # A class does not return a function for a `singledispatchmethod`.
        seen_by_ray = member.func if isinstance(member, functools.singledispatchmethod) else getattr(cls, name, None)
        if inspect.isfunction(seen_by_ray):
            setattr(cls, name, _as_function(member, seen_by_ray, name))


def _as_function(descriptor: Any, seen_by_ray: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Returns a function that invokes the descriptor. It takes its docstring, and the options of decorators such as
    `kv.once` and `ray.method`, from `seen_by_ray`."""

    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return descriptor.__get__(self, type(self))(*args, **kwargs)

    async def async_method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return await method(self, *args, **kwargs)

    function = async_method if inspect.iscoroutinefunction(seen_by_ray) else method
    function.__name__ = name
    function.__doc__ = seen_by_ray.__doc__
    marks = {key: value for key, value in vars(seen_by_ray).items() if key.startswith(MARKS)}
    vars(function).update(marks)
    vars(function).update(ray_internals.method_options(seen_by_ray))
    return function


def _require_saveable(cls: type) -> None:
    if issubclass(cls, dict | list | set | deque | bytearray):
        raise ConfigError(
            f"{cls.__name__} is itself a container, whose items are no attributes and would not be saved: keep the "
            "container in an attribute"
        )
    for name in dir(cls):
        if type(inspect.getattr_static(cls, name, None)) in (Table, List):
            raise ConfigError(
                f"{cls.__name__}.{name} is an attribute of the class, and would not be saved: create it in __init__"
            )


def _definition(cls: type, name: str) -> Any:
    """Returns the method that the class would have without forwarders."""
    members = (vars(base)[name] for base in cls.__mro__ if name in vars(base))
    return next(member for member in members if not hasattr(member, FORWARDS))


def _forwarder(cls: type, name: str, definition: Any) -> Callable[..., Any]:
    """Returns a function that calls an inherited method, so that this class has something to wrap. The function goes
    through `super`, so a subclass with further bases keeps its method resolution order."""

    @functools.wraps(_no_constructor if definition is object.__init__ else definition)
    def forward(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(super(cls, self), name)(*args, **kwargs)

    setattr(forward, FORWARDS, definition)
    return forward


# Gives its signature and its docstring to the constructor of a class that has no `__init__`.
def _no_constructor(self: object) -> None:
    """Loads the saved attributes."""


# -- the facade -------------------------------------------------------------------------------------------------------


def _constructor(init: Callable[..., Any], *, is_async: bool) -> Callable[..., Any]:
    """Returns the wrapper of `__init__`. On a facade, the wrapper starts an instance, which builds the inner object. On
    any other object, such as that inner object, the wrapper runs the user's `init`."""

    @functools.wraps(init)
    def construct(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if _is_facade(self):
            run(_start(self, Blocking(), init, args, kwargs))
        else:
            init(self, *args, **kwargs)

    @functools.wraps(init)
    async def construct_async(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if _is_facade(self):
            await _start(self, Suspending(), init, args, kwargs)
        else:
            await init(self, *args, **kwargs)

    wrapper = construct_async if is_async else construct
    wrapper.__name__ = "__init__"
    setattr(wrapper, WRAPPED, None)  # marks it as a wrapper, although `__init__` has no `Method`
    return wrapper


def _is_facade(new: object) -> bool:
    """Whether the object whose `__init__` begins is a facade, and so gets a durable state.

    Three kinds of object are no facades:

    - An inner object.
    - Any object in the run of a crash test that uses the plain class for comparison (`is_plain`).
    - An object that a method creates with `type(self)(...)`. It would have the same key as its creator, and take the
      creator's state over. But if the class's `key=` is a function, the new object can have its own key, and is a
      facade."""
    if live_object_of(new) is not None or probing.probe.is_plain:
        return False
    creator = live_object_of(running_object())
    # `constructor.is_open`: the creator is still in its `__init__` or its load.
    is_made_by_own_method = creator is not None and type(creator.actor) is type(new) and not creator.constructor.is_open
    if is_made_by_own_method:
        return callable(getattr(type(new), SETTINGS).key)
    return True


async def _start(
    facade: object, waiter: CallWaiter, init: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    """Creates the facade's `DurableInstance`, and lets it build the first inner object."""
    # In a Ray actor, the facade has a class of its own (ray_methods.py). Use Ray's subclass, from which that one
    # derives.
    cls: type = vars(type(facade)).get(ray_methods.RAYS_CLASS, type(facade))
    settings = getattr(cls, SETTINGS)
    process = choose_process(facade, has_arguments=bool(args or kwargs))
    construction = Construction(
        cls=actor_internals.users_class(cls),
        is_async=is_async_class(cls),
        init=init,
        args=args,
        kwargs=kwargs,
        preset=attributes_of(facade),  # what the object has before `__init__`, as from `__new__`
        key=chosen_key(settings, process, args, kwargs),
    )
    reference = _track_facade(facade)
    facade_class = type(facade)

    def share_attributes(live: LiveObject) -> None:
        living_facade = reference()
        if living_facade is None:
            return
        with contextlib.suppress(AttributeError, TypeError):  # there is no `__dict__`
            object.__setattr__(living_facade, "__dict__", vars(live.actor))
        slots.share_slots(living_facade, facade_class, live.actor)

    instance = _new_instance(construction, settings, process, share_attributes)
    INSTANCES[id(facade)] = instance
    await instance.start(waiter)


_NEEDS_KEY: Final = (
    "this {name} has arguments, but no key=, so it would share one state with every other {name} outside Ray: pass "
    "key={name!r} to @kv.durable to keep that state. For a state of each user, pass a function of the constructor's "
    "arguments, as in key=lambda user, token: '{name}/' + user, and keep secrets out of the key. But if the class also "
    "runs as a Ray actor or an entity, leave its decorator alone, because key= would replace their keys. Give only the "
    "test a key: write @kv.durable(key={name!r}, ...), with the other options of {name}, above "
    "`class {name}InTest({name}): pass`"
)


def choose_process(facade: object, *, has_arguments: bool) -> Process:
    """Returns a `RayProcess` if the facade is this process's Ray actor, and otherwise a `LocalProcess`.

    Raises `ConfigError` where the object could not work as a durable one (process/libraries.py). For example, objects
    without a `key=` would share one state although they are created inside Ray tasks, or with different arguments."""
    cls = type(facade)
    if not actor_internals.is_actor_class(cls):  # an ordinary object, as from `Counter()`
        settings = getattr(cls, SETTINGS)
        if settings.key is None:
            libraries.require_driver(cls)
            if has_arguments and settings.across_jobs is not False:  # with False, the state is private
                raise ConfigError(_NEEDS_KEY.format(name=cls.__name__))
        return LocalProcess(key=cls.__name__)
    if not actor_internals.is_own_actor(facade):
        return LocalProcess(key=None)  # created directly from Ray's subclass, as by a test: it gets a key of its own
    libraries.require_no_deployment_actor(cls)  # a deployment of Ray Serve, and not of entities
    return ray_process.RayProcess()


def _track_facade(facade: object) -> Callable[[], object | None]:
    """Returns a weak reference to the facade, because the instance must not keep the facade alive. Also arranges that
    the facade's entry in `INSTANCES` is removed when the facade is freed."""
    try:
        reference = weakref.ref(facade)
    except TypeError:
        # Outside Ray, a class with `__slots__` may allow no weak reference. The entry in `INSTANCES` then stays, so the
        # facade has to stay alive too. Otherwise another object could get its `id()`.
        return lambda: facade
    removal = weakref.finalize(facade, INSTANCES.pop, id(facade), None)
    removal.atexit = False  # keep the entry while the program exits
    return reference


def _new_instance(
    construction: Construction,
    settings: DurableSettings,
    process: Process,
    share_attributes: Callable[[LiveObject], None],
) -> DurableInstance:
    """Creates the instance of a durable actor, with messages (`kv.send`) and, if the class asks for it, write-behind.

    `share_attributes`: gives the facade the `__dict__` and the slots of each new inner object."""
    class_name = construction.cls.__name__
    # Delivers the messages that the actor sends to itself. Its hooks below add the timers of `__init__`, and start the
    # dispatcher when one is needed.
    messages = OwnMessages(is_on_ray=process.has_own_process)
    history = CrashHistory(process, class_name, is_async=construction.is_async)

    def on_built(live: LiveObject) -> None:
        share_attributes(live)
        messages.follow(live)

    dependencies = Dependencies(
        process=process,
        history=history,
        succession=ActorSuccession(process, settings, class_name, history),
        before_start_commit=messages.before_start_commit,
        on_built=on_built,
        before_call=messages.resume,
    )
    if settings.write_behind_s is None or not probing.probe.allows_write_behind:
        instance = DurableInstance(construction, settings, dependencies)
    else:
        dependencies = replace(dependencies, records=WriteBehindCalls, new_object=WriteBehindObject)
        instance = WriteBehindInstance(construction, settings, dependencies)
    messages.serve(instance)
    return instance


def _finalizer(function: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wraps `__del__`. A facade and its inner object share their attributes, so the wrapper runs the user's `__del__`
    only for the first of the two that is freed."""

    @functools.wraps(function)
    def finalize(self: Any) -> None:
        attributes = getattr(self, "__dict__", {})
        # The methods of a deactivated entity's object raise. Allow them again: `__del__` may invoke `self.close()`.
        DEACTIVATED.pop(id(self), None)
        if not attributes.get(FINALIZED):
            function(self)
            attributes[FINALIZED] = True

    setattr(finalize, WRAPPED, None)
    return finalize
