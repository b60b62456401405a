"""Parses the product's source files for the repository tests: syntax trees, imports and uses of imported names.

Names are absolute and dotted. Paths are relative to the repository.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = ("raft_actors", "kv", "analysis")


@dataclass(frozen=True, slots=True, kw_only=True)
class Import:
    """One imported module, or name out of a module: which of the two, only `Sources.target` knows."""

    name: str
    """Dotted; `a.b.c` for `from a.b import c`."""
    source: str
    """What stands after `from` or `import`."""
    line: int
    for_types: bool
    """Under `if TYPE_CHECKING`."""


@dataclass(frozen=True, kw_only=True)
class Source:
    """One file. It is parsed only as far as a test needs."""

    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        """The syntax tree."""
        return ast.parse(self.text, filename=self.path)

    @cached_property
    def imports(self) -> tuple[Import, ...]:
        """Every import, also those inside functions."""
        return tuple(_imports(self.tree, False))

    @cached_property
    def uses(self) -> tuple[tuple[str, int], ...]:
        """Every mention of an imported or built-in name, as (absolute dotted name, line): `t.time` after
        `import time as t`, and `now` after `from time import time as now`, are both `time.time`."""
        return tuple(_uses(self.tree))

    @property
    def module(self) -> str:
        """The dotted name under which the file is imported."""
        return module_name(self.path)

    @property
    def is_lazy_facade(self) -> bool:
        """Whether its imports for types stand for names that are found later."""
        return any(found.name == "raft_actors._exports.lazy_exports" for found in self.imports)


@dataclass(frozen=True, slots=True)
class Sources:
    """Some files that belong together."""

    files: tuple[Source, ...]
    modules: frozenset[str] = field(init=False)
    """Their names."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "modules", frozenset(file.module for file in self.files))

    def target(self, found: Import) -> str:
        """The module that an import leads to: `a.b` for `from a.b import c`, unless `a.b.c` is one of the files."""
        return found.name if found.name in self.modules else found.source


def module_name(path: str) -> str:
    """The dotted name of a file or folder. Links within `raft_actors` lead to the two folders beside it."""
    name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return name if path.startswith("raft_actors") else f"raft_actors.{name}"


def parse(path: str, text: str) -> Source:
    """One file from its text; also how tests plant a violation."""
    return Source(path=path, text=text)


def read_tree(root: Path = ROOT) -> Sources:
    """All files of our packages, sorted."""
    paths = sorted(path for folder in FOLDERS for path in (root / folder).rglob("*.py"))
    return Sources(tuple(parse(str(path.relative_to(root)), path.read_text("utf-8")) for path in paths))


def _imports(node: ast.AST, for_types: bool) -> Iterator[Import]:
    for child in ast.iter_child_nodes(node):
        match child:
            case ast.expr():
                pass  # most nodes are in expressions, and no import is
            case ast.Import(names=names, lineno=line):
                for alias in names:
                    name = alias.name
                    yield Import(name=name, source=name, line=line, for_types=for_types)
            case ast.ImportFrom(module=module, names=names, level=level, lineno=line):
                source = "." * level + (module or "")
                for alias in names:
                    name = f"{source}.{alias.name}"
                    yield Import(name=name, source=source, line=line, for_types=for_types)
            case ast.If(test=test) if _dotted(test) in {"TYPE_CHECKING", "typing.TYPE_CHECKING"}:
                for statement in child.body:
                    yield from _imports(ast.Module([statement], []), True)
                for statement in child.orelse:
                    yield from _imports(ast.Module([statement], []), for_types)
            case _:
                yield from _imports(child, for_types)


def _uses(tree: ast.Module) -> Iterator[tuple[str, int]]:
    nodes = list(ast.walk(tree))
    known: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                first = alias.name.split(".")[0]
                known[alias.asname or first] = alias.name if alias.asname else first
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                known[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    for node in nodes:
        if isinstance(node, (ast.Name, ast.Attribute)) and (name := _dotted(node)) is not None:
            first, dot, rest = name.partition(".")
            if first in known or not dot:  # `random.random` of a parameter named random is none of ours
                yield known.get(first, first) + dot + rest, node.lineno


def _dotted(node: ast.AST) -> str | None:
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=attr):
            owner = _dotted(value)
            return None if owner is None else f"{owner}.{attr}"
        case _:
            return None
