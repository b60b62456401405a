"""Finds every function and method that the public packages export."""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import sys
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import pytest

PACKAGES: Final = (
    "raft_actors",
    "raft_actors.analysis",
    "raft_actors.faults",
    "raft_actors.optuna",
    "raft_actors.serve",
    "raft_actors.storage",
    "raft_actors.kv",
    "raft_actors.kv.admin",
    "raft_actors.kv.errors",
    "raft_actors.kv.testing",
    "raft_actors.kv.types",
)


class PublicCall(NamedTuple):
    name: str
    """For example "kv.shutdown", "Client.put" or "Config.__init__"."""
    function: Callable[..., Any]
    owner: type | None = None


def public_calls() -> Iterator[PublicCall]:
    for package in map(importlib.import_module, PACKAGES):
        for name in package.__all__:
            public = _serve_adapter() if name == "Adapter" else getattr(package, name)
            if inspect.isfunction(public):
                yield PublicCall(f"{package.__name__.removeprefix('raft_actors.')}.{name}", public)
            elif inspect.isclass(public) and not issubclass(public, BaseException):
                for attribute, method in inspect.getmembers(public, inspect.isroutine):
                    is_public = attribute in ("__init__", "__call__") or not attribute.startswith("_")
                    if is_public and (getattr(method, "__module__", None) or "").startswith("raft_actors"):
                        yield PublicCall(f"{name}.{attribute}", method, public)


def _serve_adapter() -> type:
    """Loads a copy of the adapter for its signatures, because the tests run without the packages of `ray[serve]`."""
    spec = importlib.util.find_spec("raft_actors.addons.serve.adapter")
    module = importlib.util.module_from_spec(spec)
    names = ("get_replica_context", "RayServeException", "TaskProcessorAdapter", "TaskProcessorConfig", "TaskResult")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("ray.serve", "ray.serve.exceptions", "ray.serve.schema"):
            patch.setitem(sys.modules, name, SimpleNamespace(**dict.fromkeys(names, object)))
        spec.loader.exec_module(module)
    return module.Adapter
