"""Lets a package list each public name once, and import the name's module only when the name is first used.

The list is the package's `from module import Name as Name` statements. That form is the standard way to mark a
re-export, so type checkers, editors and the manual's generator read it too. Statements under `if TYPE_CHECKING:` do
not run; `lazy_exports` finds them in the source and serves their names through a module `__getattr__` (PEP 562).

The library `lazy_loader` has the same design, but cannot export a name from outside the package, as `kv` does.
"""

from __future__ import annotations

import ast
import importlib.util
from collections.abc import Callable
from functools import cache
from typing import Any


def lazy_exports(namespace: dict[str, Any]) -> tuple[Callable[[str], object], Callable[[], list[str]], list[str]]:
    """Returns `__getattr__`, `__dir__` and `__all__` for the package whose `globals()` are `namespace`.

    Call it in the `else:` branch of `if TYPE_CHECKING:`. A type checker that saw `__getattr__` would accept any
    misspelled name, and one that saw a computed `__all__` would find no public names.
    """
    package = namespace["__name__"]
    modules = exports_of(package)
    module_of = cache(lambda name: __import__(modules[name], fromlist=(name,)))

    def find(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        if modules[name] == package:  # a subpackage
            return importlib.import_module(f"{package}.{name}")
        return getattr(module_of(name), name)

    return find, lambda: sorted(modules), sorted(modules)


@cache
def exports_of(package: str) -> dict[str, str]:
    """Maps each Name to its module, for every `from module import Name as Name` at the top level or directly in an
    `if`. Reads the package's source, and does not run it."""
    spec: Any = importlib.util.find_spec(package)
    return {
        alias.name: statement.module
        for outer in ast.parse(spec.loader.get_data(spec.origin)).body
        for statement in (outer.body if isinstance(outer, ast.If) else [outer])
        if isinstance(statement, ast.ImportFrom) and statement.module
        for alias in statement.names
        if alias.asname == alias.name or package == "raft_actors._stored_names"  # which has no other imports
    }
