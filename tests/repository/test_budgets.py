"""Budgets for the size of the product, of its manual and of its internal documents.

Each feature looks small by itself, and a reader meets their sum. So a change that exceeds a budget either removes
something else, or raises the budget in a commit that says why. A change that saves much lowers the budget.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
from collections.abc import Callable

import click
import pytest

import raft_actors
from raft_actors import kv
from tests.support.repository.sources import FOLDERS, ROOT

PACKAGES = (
    "",
    ".analysis",
    ".faults",
    ".optuna",
    ".serve",
    ".kv",
    ".kv.admin",
    ".kv.errors",
    ".kv.testing",
    ".kv.types",
)
MANUAL = ("programs", "guide", "reference", "operations")


def lines_of_code(text: str) -> int:
    """Counts the lines that are not blank, a comment or a docstring. So an explanation costs nothing."""
    lines = text.splitlines()
    waiting: list[ast.AST] = [ast.parse(text)]
    while waiting:
        match node := waiting.pop():
            case ast.Expr(value=ast.Constant(value=str())):
                lines[node.lineno - 1 : node.end_lineno] = [""] * (node.end_lineno - node.lineno + 1)
            case _:
                waiting += (child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr))
    return sum(line.strip()[:1] not in ("", "#") for line in lines)


def product_lines() -> int:
    return sum(lines_of_code(path.read_text("utf-8")) for name in FOLDERS for path in (ROOT / name).rglob("*.py"))


def public_names() -> int:
    """A name that several packages export counts once."""
    return len({name for each in PACKAGES for name in importlib.import_module("raft_actors" + each).__all__})


def arguments(function: Callable[..., object]) -> int:
    """Deprecated arguments arrive through `**`, and do not count."""
    return sum(each.kind is not each.VAR_KEYWORD for each in inspect.signature(function).parameters.values())


def options() -> int:
    """Every setting of a store or a durable class, also those that are grouped in a class."""
    groups = (
        kv.ArchiveConfig,
        kv.RestoreConfig,
        kv.Config,
        kv.Limits,
        raft_actors.RaftConfig,
        raft_actors.SessionLimits,
    )
    return arguments(kv.start) + arguments(kv.durable) + sum(len(dataclasses.fields(each)) for each in groups)


def commands() -> int:
    from raft_actors.analysis.__main__ import main as raft_analysis
    from raft_actors.kv.cli.main import cli as raft_kv

    def count(command: click.Command) -> int:
        return sum(map(count, command.commands.values())) if isinstance(command, click.Group) else 1

    return count(raft_kv) + count(raft_analysis)


def words(*patterns: str) -> int:
    """Counts as `wc -w` does, with code and tables."""
    return sum(len(path.read_text("utf-8").split()) for each in patterns for path in (ROOT / "docs").glob(each))


BUDGETS: dict[str, tuple[Callable[[], int], int]] = {
    "lines of code in the product": (product_lines, 74_500),
    "public names": (public_names, 252),
    "public names of kv": (lambda: len(kv.__all__), 59),
    "arguments of kv.start": (lambda: arguments(kv.start), 17),
    "options": (options, 75),
    "commands": (commands, 47),
    "words in the internal documents": (lambda: words("internals/**/*.md"), 61_900),
    "words in the testing guide": (lambda: words("internals/testing.md"), 3_000),
    "words in the manual": (lambda: words(*(f"{folder}/**/*.md" for folder in MANUAL)), 75_000),
}


@pytest.mark.parametrize("what", BUDGETS)
def test_the_budget_holds(what: str) -> None:
    measure, budget = BUDGETS[what]
    count = measure()
    assert count <= budget, f"{count:,} {what} exceed the budget: remove some, or raise it in a commit that says why"
    assert count >= 0.9 * budget, f"only {count:,} {what} are left: lower the budget"


def test_only_code_counts_as_a_line_of_code() -> None:
    head = '"""Head.\n\nMore."""\n\n# why\n'
    assert lines_of_code(head + 'A = """one\ntwo"""\n"""Of A."""\n\ndef f():\n    """Of f."""\n    f()  # why\n') == 4
