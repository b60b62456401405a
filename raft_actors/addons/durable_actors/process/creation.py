"""What `Actor.remote(...)` does for a durable class, so that Ray can restart the actor.

This runs in the creator's process. It supplies Ray's options for restarts and retries, keeps the constructor's
arguments alive (kept_arguments.py), and sends raft-actors along with the class (package_files.py).

`adapt_factory` makes `Actor.remote(...)` run `_create`. `hook_default_retries` chooses each call's number of retries.
wrapping/wrappers.py calls both while the decorators `@kv.durable` and `@ray.remote` build their classes.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from raft_actors.addons.durable_actors.process import (
    actor_internals,
    class_pickle,
    kept_arguments,
    package_files,
    ray_process,
)
from raft_actors.addons.durable_actors.process.advice import LOG
from raft_actors.network import ray_internals

DEFAULT_RETRIES: Final = 2_000_000_057
"""A marker: an arbitrary value of `max_task_retries` which means that the user has not set that option. The marker is a
number so that Ray passes it on with every copy of the handle. Each call replaces it by -1 (no limit) or 0
(`hook_default_retries`)."""
DEFAULT_OPTIONS: Final = {"max_restarts": -1, "max_task_retries": DEFAULT_RETRIES}


def adapt_factory(factory_class: Any) -> None:
    """Makes the factory create its actors through `_create`, and keeps the user's special methods away from the
    factory.

    The factory is the object that `ray.remote(UserClass)` returns. Ray 2.61 makes its class, `factory_class`, a
    subclass of the user's class. So the factory has the user's methods, but none of the attributes that they need. Ray
    pickles the factory for each task that refers to it, which must not run the user's `__getstate__` or `__setstate__`.
    Nor must `bool(factory)` and `repr(factory)` run the user's methods."""
    actor_internals.wrap_creation(factory_class, _create)
    # Pickle the factory as a plain object: an empty object of its class, which then gets the `__dict__`.
    factory_class.__reduce_ex__ = lambda self, _: (object.__new__, (type(self),), dict(vars(self)))
    factory_class.__setstate__ = lambda self, state: object.__setattr__(self, "__dict__", state)
    factory_class.__bool__ = lambda _: True
    factory_class.__repr__ = object.__repr__


def hook_default_retries(cls: type) -> None:
    """Gives a call unlimited retries by default, but none if it has `retry_exceptions`: a method that always raises
    would run for ever. A generator that is a static method or a class method gets no retries either. Its calls leave no
    record in the store, so after a crash the caller would get the first items from one run and the rest from
    another."""
    for name in dir(cls):
        member = inspect.getattr_static(cls, name, None)
        function = member.__func__ if isinstance(member, staticmethod | classmethod) else member
        if inspect.isfunction(function):
            is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
            is_static = function is not member
            is_static_generator = is_static and is_generator
            actor_internals.resolve_default_retries(function, DEFAULT_RETRIES, may_retry=not is_static_generator)


def _checked_with_installer(cls: type) -> object:
    """Returns what Ray pickles in place of the class. Raises `ConfigError` if the class cannot be pickled."""
    class_pickle.pickled_class(cls)  # only for its errors, which name a cure where Ray's do not
    return package_files.with_installer(cls)


def _create(
    factory: Any, create: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
) -> Any:
    """Returns the handle of the new actor. `create` is Ray's own function."""
    for name, default in DEFAULT_OPTIONS.items():
        if options.get(name) is None:
            options[name] = default
    if options.get("name"):
        ray_process.free_name(options["name"], options.get("namespace"))
    # In these two cases Ray calls this function a second time if it really creates the actor. That call does the rest.
    if options.get("get_if_exists") or ray_internals.is_ray_client():
        return create(args, kwargs, **options)
    actor_internals.export_class(factory, _checked_with_installer)
    if options["max_restarts"] == 0:  # no restart will need the arguments again
        return create(args, kwargs, **options)
    values, references = kept_arguments.put_large([*args, *kwargs.values()])
    passed_args = values[: len(args)]
    passed_kwargs = dict(zip(kwargs, values[len(args) :], strict=True))
    handle = create(passed_args, passed_kwargs, **options)
    if references:
        kept_arguments.keep(handle, references)
    if options.get("lifetime") == "detached" and kept_arguments.has_reference(values):
        LOG.warning(
            "the detached durable %r has a constructor argument that is large or an ObjectRef. Ray loses that argument "
            "when this process ends, and can then no longer restart the actor: pass a path or a key instead, and load "
            "the data in __init__",
            handle,
        )
    return handle
