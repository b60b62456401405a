"""Alternates the turns of the working tree and of a base commit, on the same sessions."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.addons.capacity.sessions import Conversation, describe, load_conversations
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import Results, Run, SideProcess, Size, conditions, in_turn, running_side, until_a_failure
from tests.support.checkouts import BASE, commit_of, compared_trees

SIDE: Final = (sys.executable, "-m", f"{__package__}.side")


def run_capacity(
    base: str | None, parts: Sequence[str], sessions_file: Path | None, turns: int, say: Callable[[str], object]
) -> Run:
    """`base` is a commit, or a folder with a checkout. Each turn replays another share of the sessions."""
    conversations = load_conversations(sessions_file)
    size = Size(turns=min(turns, len(conversations)))
    shares = [conversations[number :: size.turns] for number in range(size.turns)]
    facts = [conditions(size), describe(sessions_file)]
    results: Results = {}
    began_s = time.monotonic()
    with until_a_failure(say), compared_trees(base) as trees, ExitStack() as stack:
        if BASE in trees:
            facts.append(f"the base is {commit_of(trees[BASE])}")
        sides = {name: stack.enter_context(running_side(name, tree, size.cpus, SIDE)) for name, tree in trees.items()}
        examples = {name: tree.resolve() / "docs" / "examples" for name, tree in trees.items()}
        for part in parts:
            measured: dict[str, list[Turn]] = {name: [] for name in sides}
            for number in range(1 if part == "snapshots" else size.turns):  # that part is long, and counts only bytes
                for name in in_turn(list(sides), number):
                    measured[name].append(_measure(part, sides[name], examples, shares[number]))
            results[part] = measured
            say(f"{len(results)} of {len(parts)} after {time.monotonic() - began_s:.0f} s: {part}")
    return Run(results, "; ".join(facts) + ".")


def _measure(part: str, side: SideProcess, examples: Mapping[str, Path], conversations: list[Conversation]) -> Turn:
    if part in ("service", "answer"):
        return side.call(part, examples[side.name], conversations)
    if part == "base-service":
        return side.call("service", examples[BASE], conversations)
    if part in ("kv-list", "list"):
        return side.call("dicts", part == "kv-list", conversations)
    return side.call(part)
