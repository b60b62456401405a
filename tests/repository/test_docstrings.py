"""The docstring of a public function or method describes exactly its arguments, and names errors that exist."""

from __future__ import annotations

import builtins
import inspect
import re
from collections.abc import Iterator
from typing import Any

import raft_actors
from raft_actors import analysis, faults, kv, optuna
from raft_actors.kv import testing

PUBLIC = [
    (name, getattr(package, name))
    for package in (raft_actors, kv, kv.admin, kv.errors, kv.types, faults, analysis, testing, optuna)
    for name in package.__all__
]


def public_functions() -> Iterator[Any]:
    for _, public in PUBLIC:
        members = [public]
        if inspect.isclass(public):
            members = [each for base in public.__mro__ for name, each in vars(base).items() if name[0] != "_"]
        for member in members:
            function = getattr(member, "__func__", member)
            if inspect.isfunction(function) and function.__module__.startswith("raft_actors"):
                yield function


def parameters_of(function: Any) -> list[str]:
    implicit = ("self", "cls", "_ray_trace_ctx")  # Ray adds the last to the methods of an actor
    return [name for name in inspect.signature(function).parameters if name not in implicit]


def names_in(section: str, function: Any) -> list[str]:
    """The names that a section lists. A coroutine's docstring may refer to its blocking twin instead."""
    text = inspect.cleandoc(function.__doc__ or "")
    twin = re.search(r"(?:Like|as) `(\w+)\.(\w+)`", text)
    if twin and function.__qualname__.startswith("Async") and "\nArgs:\n" not in text:
        return names_in(section, getattr(dict(PUBLIC)[twin[1]], twin[2]))
    body = text.partition(f"\n{section}:\n")[2].partition("\n\n")[0]
    return re.findall(r"^    \**(\w+): ", body, re.MULTILINE)


def test_args_lists_every_parameter_and_no_other_name() -> None:
    functions = set(public_functions())
    assert len(functions) > 200
    wrong = [each for each in functions if sorted(names_in("Args", each)) != sorted(parameters_of(each))]
    assert not {f"{each.__module__}.{each.__qualname__}" for each in wrong}


def test_raises_lists_errors_that_a_user_can_import() -> None:
    named = {name for function in public_functions() for name in names_in("Raises", function)}
    assert len(named) > 40
    assert not named - {name for name, _ in PUBLIC} - set(dir(builtins))
