"""Budgets for what a user has to learn: the public names, the options and the commands.

Each feature looks small by itself, and a reader meets their sum. So a change that exceeds a budget either removes
something else, or raises the budget in a commit that says why.
"""

from __future__ import annotations

import dataclasses
import importlib
import inspect
from collections.abc import Callable

import click
import pytest

import raft_actors
from raft_actors import kv
from tests.support.public_calls import PACKAGES


def public_names() -> int:
    """A name that several packages export counts once."""
    return len({name for each in PACKAGES for name in importlib.import_module(each).__all__})


def arguments(function: Callable[..., object]) -> int:
    return len(inspect.signature(function).parameters)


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


BUDGETS: dict[str, tuple[Callable[[], int], int]] = {
    "public names": (public_names, 291),
    "public names of kv": (lambda: len(kv.__all__), 60),
    "arguments of kv.start": (lambda: arguments(kv.start), 18),
    "options": (options, 77),
    "commands": (commands, 50),
}


@pytest.mark.parametrize("what", BUDGETS)
def test_the_budget_holds(what: str) -> None:
    measure, budget = BUDGETS[what]
    count = measure()
    assert count <= budget, f"{count:,} {what} exceed the budget: remove some, or raise it in a commit that says why"
