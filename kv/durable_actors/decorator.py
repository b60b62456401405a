"""What the author of a durable class writes, and how its methods become calls.

See also: what a call does (instance.py).

Ray pickles a class with its methods, and takes only real functions as methods. So each wrapper is a function with its
method's signature, and refers to nothing but what can be imported.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
from collections.abc import Callable
from types import MethodType
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from raft_actors.client.timeouts import limit_s
from raft_actors.errors import ConfigError
from raft_actors.kv.calls import run
from raft_actors.kv.durable_actors import libraries, ray_host
from raft_actors.kv.durable_actors.errors import DurableActorError, FieldUnavailable
from raft_actors.kv.durable_actors.fields import INSTANCE, SETTINGS, PersistedField, as_value
from raft_actors.kv.durable_actors.host import Host, LocalHost
from raft_actors.kv.durable_actors.instance import Body, DurableInstance
from raft_actors.kv.durable_actors.settings import DurableSettings, Method, Migration
from raft_actors.kv.durable_actors.waiting import Blocking, Suspending, is_on_event_loop
from raft_actors.kv.errors import InvalidArgument, UseAio

if TYPE_CHECKING:
    from raft_actors.kv.recipes.queue import AsyncQueue, Queue

T = TypeVar("T")
C = TypeVar("C", bound=type)
F = TypeVar("F", bound=Callable[..., Any])

MARKS: Final = "_kv_durable_marks"
"""The attribute of a function that holds its marks, as fields of `Method`."""
WRAPPED: Final = "_kv_durable_method"
"""The attribute of a wrapper that holds its `Method`."""
FORWARDS: Final = "_kv_durable_forwards"
"""The attribute of an inherited method's wrapper that holds that method."""
PLAIN_METHODS: Final = "_kv_durable_plain_methods"
"""The attribute of Ray's subclass that holds the plain methods which it has replaced by coroutine functions."""


# -- the class --------------------------------------------------------------------------------------------------------


def durable(
    store: str = "default",
    *,
    key: str | Callable[..., str] | None = None,
    version: int = 1,
    migrate: Migration | None = None,
    timeout_s: float | None = 30.0,
    allow_pickle: bool = True,
    keep_calls: int = 10_000,
    keep_bytes: int = 16 * 1024 * 1024,
    keep_s: float = 300.0,
    keep_after_start_s: float = 3600.0,
) -> Callable[[C], C]:
    """Makes a class save its `persisted` fields in a store, so that they survive a restart of the actor.

    Write this decorator below `@ray.remote`. Each method call commits its changes to the store before the caller gets
    the result. If Ray retries a call that was already committed, the call returns the stored result and does not run
    again. If a method raises an exception, its changes to the fields are undone.

    Methods run one at a time. Subclasses of a durable class are durable too.

    Args:
        store: The store's name.
        key: The name under which the state is stored, or a function that computes this name from the constructor's
            arguments. The default is "namespace/name" of the Ray actor, or the actor's name alone in an anonymous
            namespace. For an object that is not a Ray actor, the default is the name of the class.
        version: The version of the class's fields. If the stored state has a higher version, calls raise
            `DurableActorError`.
        migrate: Called as `migrate(fields, version)` if the stored state has a lower version. It receives the stored
            fields as a dict and their version, and returns the fields for the current version. Without it, the stored
            fields are used unchanged.
        timeout_s: Seconds after which a call fails if the store is unavailable, or None for no limit. A call whose
            commit may already have been sent waits until its outcome is known.
        allow_pickle: Whether fields, results and queue items may be pickled and unpickled.
        keep_calls: The number of recent calls whose results are kept, so that a retry does not run them again. This
            covers calls that changed something, and calls of `once` methods.
        keep_bytes: Fewer than `keep_calls` results are kept if their ids and results together exceed this many bytes.
        keep_s: Each result is kept for at least this many seconds, regardless of `keep_calls` and `keep_bytes`.
        keep_after_start_s: After a restart, the stored results are kept for at least this many seconds.

    Raises:
        ConfigError: An argument is invalid, or the decorator is written above `@ray.remote`. Or the class has a public
            generator method, hides an inherited persisted field, or is a dataclass with a persisted field.

    Example:
        @ray.remote(max_restarts=-1, max_task_retries=-1)
        @kv.durable(store="jobs")
        class Tickets:
            issued: int = kv.persisted(0)

            def take(self) -> int:
                self.issued += 1
                return self.issued

        tickets = Tickets.options(name="tickets").remote()
    """
    settings = DurableSettings(
        store=store,
        key=key,
        version=version,
        migrate=migrate,
        timeout_s=limit_s(timeout_s),
        allow_pickle=allow_pickle,
        keep_calls=keep_calls,
        keep_bytes=keep_bytes,
        keep_s=keep_s,
        keep_after_start_s=keep_after_start_s,
    )

    def decorate(cls: C) -> C:
        if not isinstance(cls, type):
            raise ConfigError("kv.durable decorates a class: write it below @ray.remote, directly above `class`")
        if not hasattr(cls, SETTINGS):
            _extend_to_subclasses(cls)
        setattr(cls, SETTINGS, settings)
        _wrap_methods(cls)
        return cls

    return decorate


@overload
def persisted(default: type[dict[Any, Any]]) -> dict[str, Any]: ...
@overload
def persisted(default: Callable[[], T]) -> T: ...
@overload
def persisted(default: T) -> T: ...
def persisted(default: Any) -> Any:
    """Declares a field of a `durable` class whose value is saved in the store.

    The field can hold any value that the store can hold, but not an actor handle.

    Args:
        default: The initial value, or a function without arguments that returns it. Pass `dict`, or a dict, to declare
            a mapping with str keys: its entries are saved individually and iterated in key order. Any other field is
            saved as a single value.
    """
    return PersistedField(default)


def _extend_to_subclasses(cls: type[Any]) -> None:
    own_hook = vars(cls).get("__init_subclass__")

    def hook(subclass: type, /, **options: Any) -> None:
        if own_hook is None:
            super(cls, subclass).__init_subclass__(**options)
        else:
            own_hook.__get__(None, subclass)(**options)
        _adapt_subclass(subclass)

    cls.__init_subclass__ = classmethod(hook)  # type: ignore[assignment]


def _adapt_subclass(cls: Any) -> None:
    if ray_host.is_actor_factory(cls):
        return
    if not ray_host.is_actor_class(cls):
        _wrap_methods(cls)
        return
    if cls.__repr__ is not object.__repr__:
        cls.__repr__ = _with_fallback(cls.__repr__, cls.__base__.__name__)
    if hasattr(cls, "__bool__") or hasattr(cls, "__len__"):
        cls.__bool__ = _with_fallback(getattr(cls, "__bool__", _has_length), True)
    if _is_async(cls):
        # Ray would run a plain method on the event loop, where it could wait neither for the mutex nor for its commit.
        methods = {name: each for name, each in _functions(cls).items() if hasattr(each, WRAPPED)}
        plain = {name: each for name, each in methods.items() if not inspect.iscoroutinefunction(each)}
        for name, wrapper in plain.items():
            setattr(cls, name, _suspending(getattr(wrapper, WRAPPED)))
        setattr(cls, PLAIN_METHODS, plain)


def _with_fallback(method: Callable[[Any], T], fallback: T) -> Callable[[Any], T]:
    """Ray takes the actor's `repr` after a start, and its truth after any exception. An error there ends the process.
    But fields are not available then, and the constructor may have been put off."""

    def guarded(self: Any) -> T:
        try:
            return method(self)
        except (AttributeError, FieldUnavailable):
            return fallback

    return guarded


def _has_length(actor: Any) -> bool:
    return len(actor) > 0


def _functions(cls: type) -> dict[str, Any]:
    """Returns the methods that can be calls: no static or class methods, and of the special ones only `__call__`."""
    names = [name for name in dir(cls) if name == "__call__" or not (name.startswith("__") and name.endswith("__"))]
    members = {name: inspect.getattr_static(cls, name, None) for name in names}
    return {name: member for name, member in members.items() if inspect.isfunction(member)}


def _is_async(cls: type) -> bool:
    """Whether Ray runs the class on an event loop."""
    members = [inspect.getattr_static(cls, name, None) for name in dir(cls)]
    functions = [getattr(member, "__func__", member) for member in members]
    return any(inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each) for each in functions)


def _wrap_methods(cls: type[Any]) -> None:
    _require_fields_usable(cls)
    for name, present in {**_functions(cls), "__init__": cls.__init__}.items():
        definition = _definition(cls, name)
        if hasattr(present, WRAPPED) and getattr(present, FORWARDS, present) is definition:
            continue
        function = definition if vars(cls).get(name) is definition else _forwarder(cls, name, definition)
        if name == "__init__":
            setattr(cls, name, _constructor(function))
        elif not (inspect.isgeneratorfunction(definition) or inspect.isasyncgenfunction(definition)):
            marks = getattr(definition, MARKS, {})
            method = Method(name=name, function=function, is_async=inspect.iscoroutinefunction(definition), **marks)
            setattr(cls, name, _suspending(method) if method.is_async else _blocking(method))
        elif name == "__call__" or not name.startswith(
            "_"
        ):  # a helper runs as a part of the call that iterates over it
            raise ConfigError(
                f"{cls.__name__}.{name} is a generator, whose items would reach the caller before the call is "
                "committed: return a list, or begin its name with _ if only other methods use it"
            )


def _require_fields_usable(cls: type) -> None:
    for name in {name for base in cls.__mro__ for name, each in vars(base).items() if isinstance(each, PersistedField)}:
        if not isinstance(inspect.getattr_static(cls, name), PersistedField):
            raise ConfigError(
                f"{cls.__name__}.{name} hides a persisted field of a base class: declare it with kv.persisted too"
            )
        if name in getattr(cls, "__dataclass_fields__", ()):
            raise ConfigError(
                f"{cls.__name__} is a dataclass, whose constructor would reset the field {name} at each start: "
                "leave out @dataclass"
            )


def _definition(cls: type, name: str) -> Any:
    """Returns the method that the class would have without forwarders."""
    members = (vars(base)[name] for base in cls.__mro__ if name in vars(base))
    return next(member for member in members if not hasattr(member, FORWARDS))


def _forwarder(cls: type, name: str, definition: Any) -> Callable[..., Any]:
    """Stands for an inherited method. It goes through `super`, so that a subclass with further bases keeps its
    order."""

    @functools.wraps(_no_constructor if definition is object.__init__ else definition)
    def forward(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(super(cls, self), name)(*args, **kwargs)

    setattr(forward, FORWARDS, definition)
    return forward


def _no_constructor(self: object) -> None:
    """Loads the persisted fields."""


def _constructor(init: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(init)
    def construct(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if INSTANCE in vars(self):  # called by a subclass's constructor
            init(self, *args, **kwargs)
        else:
            _start(self, init, args, kwargs)

    construct.__name__ = "__init__"
    setattr(construct, WRAPPED, None)
    return construct


def _start(actor: object, init: Callable[..., None], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    cls = type(actor)
    key = getattr(cls, SETTINGS).key
    instance = vars(actor)[INSTANCE] = DurableInstance(
        cls,
        choose_host(cls),
        key(*args, **kwargs) if callable(key) else key,
        functools.partial(init, actor, *args, **kwargs),
        is_async=_is_async(cls),
    )
    for name, method in getattr(cls, PLAIN_METHODS, {}).items():  # Ray calls the class's, and the actor calls these
        vars(actor)[name] = MethodType(method, actor)
    run(instance.start(Blocking()))


def choose_host(cls: type) -> Host:
    libraries.require_own_process(cls)
    return ray_host.RayHost() if ray_host.is_actor_class(cls) else LocalHost(cls.__name__)


def _instance_of(actor: object) -> DurableInstance:
    instance = getattr(actor, INSTANCE, None)
    if not isinstance(instance, DurableInstance):
        raise InvalidArgument(
            f"a {type(actor).__name__} is not an object of a durable class: decorate the class with @kv.durable, "
            "and pass `self` from one of its methods"
        )
    return instance


def _blocking(method: Method) -> Callable[..., Any]:
    @functools.wraps(method.function)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        instance = _instance_of(self)
        if not instance.is_new_call():
            return method.function(self, *args, **kwargs)
        return run(instance.call(Blocking(), method, self, args, kwargs)).unwrap()

    setattr(call, WRAPPED, method)
    return call


def _suspending(method: Method) -> Callable[..., Any]:
    @functools.wraps(method.function)
    async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        instance = _instance_of(self)
        if not instance.is_new_call():
            result = method.function(self, *args, **kwargs)
            return await result if method.is_async else result
        return (await instance.call(Suspending(), method, self, args, kwargs)).unwrap()

    setattr(call, WRAPPED, method)
    return call


# -- marks of a method ------------------------------------------------------------------------------------------------


def once(*, by: str) -> Callable[[F], F]:
    """Makes a method identify its calls by one of its arguments, instead of by Ray's task id.

    Use this if the caller can itself be restarted: a restarted caller repeats its call with a new task id, so the
    method would run twice. With `once`, a second call with the same value returns the result of the first call, as long
    as that result is kept (see `keep_calls` of `durable`).

    Args:
        by: The argument's name. Its value is a str, an int or a UUID. Different methods may use the same value
            independently.

    Raises:
        ConfigError: The method has no such argument, or already has `once`, `stale` or `interleaved`.
    """

    def mark(method: F) -> F:
        _require_unmarked(method)
        parameters = list(inspect.signature(method).parameters.values())[1:]
        if not any(each.name == by and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in parameters):
            raise ConfigError(
                f"{method.__name__} has no argument {by!r:.80}: pass the name of one of its arguments to "
                "kv.once(by=...)"
            )
        setattr(method, MARKS, {"once_by": by})
        return method

    return mark


def stale(method: F) -> F:
    """Marks a read-only method that answers from memory, without a request to the store.

    The method sees only committed changes. However, if another instance has taken over the actor's state, the replaced
    instance may still answer with outdated values.

    Args:
        method: A method of a `durable` class.

    Raises:
        ConfigError: The method already has `once`, `stale` or `interleaved`.
    """
    return _mark(method, is_stale=True)


def interleaved(method: F) -> F:
    """Marks a method that runs concurrently with other calls, for example to wait for them or for slow I/O.

    The method may use persisted fields only inside `atomic` blocks. Each block is a separate commit. If Ray retries the
    call, all of its blocks run again.

    Args:
        method: A method of a `durable` class.

    Raises:
        ConfigError: The method already has `once`, `stale` or `interleaved`.
    """
    return _mark(method, is_interleaved=True)


def _mark(method: F, **marks: bool) -> F:
    _require_unmarked(method)
    setattr(method, MARKS, marks)
    return method


def _require_unmarked(method: object) -> None:
    if not inspect.isfunction(method) or hasattr(method, MARKS):
        raise ConfigError(
            "kv.once, kv.stale and kv.interleaved each mark an ordinary method, and cannot be combined: use only "
            "one of them, directly above `def`"
        )


# -- inside a method --------------------------------------------------------------------------------------------------


def enqueue(
    actor: object, queue: str | Queue | AsyncQueue, item: Any, *, key: str | None = None, delay_s: float = 0
) -> None:
    """Adds an item to a queue, in the same commit as the changes of the running call or `atomic` block.

    This function returns at once and is not awaited. If the queue is full at the commit, the actor's call raises `Full`
    and its changes are undone.

    Args:
        actor: The durable object, usually `self`.
        queue: The name of a queue in the actor's store, or a result of `store.queue`.
        item: The item, any value that the store can hold. It is encoded now.
        key: A deduplication key. The item is not added if an item with this key is waiting, delayed or claimed.
        delay_s: Seconds from the commit until the item can be claimed.

    Raises:
        DurableActorError: No call or `atomic` block is running, or the running method is `__init__` or a `stale`
            method.
    """
    _instance_of(actor).workspace().enqueue(queue, as_value(item), key, delay_s)


class atomic:
    """A `with` or `async with` block that may use the persisted fields, and commits its changes when it exits.

    Use it in `interleaved` methods, background tasks and tests. The code in the block must not await. Inside an
    ordinary call or another block, the block becomes part of that call or block.

    If the block has read state that was then undone or replaced, leaving the block raises `Conflict`.

    Example:
        @kv.interleaved
        async def fetch(self, url):
            page = await download(url)
            async with kv.atomic(self):
                self.sizes[url] = len(page)
    """

    def __init__(self, actor: object) -> None:
        """Creates a block that can be used once.

        Args:
            actor: An object of a `durable` class, usually `self`.
        """
        self._instance = _instance_of(actor)
        self._function = sys._getframe(1).f_code.co_name
        self._body: Body | None = None
        """None: the block is part of a call."""
        self._has_awaited = False

    def __enter__(self) -> None:
        if not self._instance.holds_mutex():
            if self._instance.is_async and is_on_event_loop():
                raise UseAio(
                    "`with kv.atomic(...)` would block the event loop, so nothing was done: write `async with`"
                )
            self._body = run(self._instance.begin_block(Blocking(), self._function))

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        body, self._body = self._body, None
        if body is not None:
            run(self._instance.end_block(Blocking(), body, failure))

    async def __aenter__(self) -> None:
        if not self._instance.holds_mutex():
            self._body = await self._instance.begin_block(Suspending(), self._function)
            self._has_awaited = False
            self._probe = asyncio.get_running_loop().call_soon(setattr, self, "_has_awaited", True)

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        body, self._body = self._body, None
        if body is None:
            return
        self._probe.cancel()
        if failure is None and self._has_awaited:
            rejection = DurableActorError(
                "a kv.atomic block awaited, which keeps all other calls waiting, so its changes were undone: await "
                "before it or after it"
            )
            await self._instance.end_block(Suspending(), body, rejection)
            raise rejection
        await self._instance.end_block(Suspending(), body, failure)
