"""The rules of rules.py hold for our sources. That each rule can fail is shown in test_rules.py."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import get_args

import pytest

from raft_actors.core.effects import Answer
from raft_actors.core.events import Question
from tests.architecture import rules
from tests.architecture.sources import Sources

RULES: tuple[Callable[[Sources], Iterator[str]], ...] = (
    rules.outside_of_core,
    rules.upward_imports,
    rules.analysis_reads_more_than_rows,
    rules.ray_off_the_rim,
    rules.pandas_outside_analysis,
    rules.hidden_imports,
    rules.import_cycles,
    rules.banned_uses,
    rules.unbounded_head_calls,
    rules.bare_excepts,
    rules.missing_docstrings,
    rules.vague_docstrings,
    rules.missing_inits,
    rules.disagreeing_facades,
)


def test_there_is_something_to_check(ours: Sources) -> None:
    assert {"raft_actors", "raft_actors.core.types", "raft_actors.kv", "raft_actors.analysis"} <= ours.modules


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_no_file_breaks(rule: Callable[[Sources], Iterator[str]], ours: Sources) -> None:
    complaints = list(rule(ours))
    assert not complaints, "\n" + "\n".join(complaints)


def test_what_carries_questions_to_the_leader_names_none_of_them(ours: Sources) -> None:
    """So a further one touches five files (ARCHITECTURE.md)."""
    kinds = {f"{kind.__module__}.{kind.__name__}" for kind in (*get_args(Question), *get_args(Answer))}
    carriers = {f"raft_actors.peer.{name}" for name in ("peer", "runtime", "engine", "environment", "effect_runner")}
    assert carriers <= ours.modules
    uses = [(file.path, line, name) for file in ours.files if file.module in carriers for name, line in file.uses]
    assert [use for use in uses if use[2] in kinds] == []


def test_no_two_classes_share_a_name(ours: Sources) -> None:
    """Except a refusal between processes and the error that a user gets for it: they mean the same."""
    names = Counter(name for file in ours.files for name in rules.public_classes(file))
    assert {name for name, count in names.items() if count > 1} == {"LogFull", "Overloaded"}
