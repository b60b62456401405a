"""The rules of rules.py hold for our sources. That each rule can fail is shown in test_rules.py."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain
from typing import get_args

import pytest

from raft_actors.core.effects import Answer
from raft_actors.core.events import Question
from tests.repository import rules
from tests.support.repository.sources import Sources

RULES: tuple[Callable[[Sources], Iterator[str]], ...] = (
    rules.import_cycles,
    rules.banned_uses,
    rules.private_uses_of_the_client,
    rules.harnesses_in_add_ons,
    rules.add_ons_through_exports,
    rules.unbounded_head_calls,
    rules.missing_docstrings,
    rules.missing_inits,
    rules.faulty_exports,
)


def test_the_sources_include_all_three_packages(ours: Sources) -> None:
    assert {"raft_actors", "raft_actors.core.types", "raft_actors.kv", "raft_actors.analysis"} <= ours.modules


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_the_product_obeys_the_rule(rule: Callable[[Sources], Iterator[str]], ours: Sources) -> None:
    complaints = list(rule(ours))
    assert not complaints, "\n" + "\n".join(complaints)


def test_every_pattern_of_the_rules_matches_a_file(ours: Sources) -> None:
    """A file that has moved would otherwise escape its rule in silence."""
    allowed = chain.from_iterable(ban.allowed_in for ban in rules.BANS)
    paths = (*rules.IMPURE, *rules.PURE, *rules.WAITS_FOR_THE_HEAD, *rules.CLIENT_FILES, rules.STORE_BOUNDARY, *allowed)
    assert [each for each in paths if not any(rules.matches(file.path, (each,)) for file in ours.files)] == []


def test_the_peer_forwards_questions_without_naming_their_types(ours: Sources) -> None:
    """So a new kind of question touches only five files (docs/internals/architecture.md)."""
    kinds = {f"{kind.__module__}.{kind.__name__}" for kind in (*get_args(Question), *get_args(Answer))}
    carriers = {f"raft_actors.peer.{name}" for name in ("peer", "runtime", "engine", "environment", "effect_runner")}
    assert carriers <= ours.modules
    uses = [(file.path, line, name) for file in ours.files if file.module in carriers for name, line in file.uses]
    assert [use for use in uses if use[2] in kinds] == []


def test_no_two_classes_share_a_name(ours: Sources) -> None:
    """Except a rejection between processes and the error that a user gets for it: they mean the same."""
    names = Counter(name for file in ours.files for name in rules.public_classes(file))
    assert {name for name, count in names.items() if count > 1} == {"Superseded", "LogFull", "Overloaded"}
