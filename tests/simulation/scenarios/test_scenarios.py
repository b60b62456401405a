"""Runs each .txt file of this folder as a scenario on a Raft group (tests/simulation/rig), and compares the output.

A scenario is a list of blocks: an optional comment, a command, `----`, and the expected output. The commands are
defined in commands.py, disk_commands.py and change_commands.py. The notation:

    1, 2, 3       members
    3'            the new directory of member 3, after its disk was wiped
    c1, c1#2      the first command of client c, and its second attempt
    2/5           the entry of term 2 at index 5
    log=[1 1 2]   the terms of a log's entries

`RAFT_SCENARIOS_REWRITE=1 pytest tests/simulation/scenarios` rewrites the expected output. Review the diff.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.simulation.scenarios.commands import COMMANDS
from tests.simulation.scenarios.scene import Scene

pytestmark = pytest.mark.quick

HERE = Path(__file__).parent
REWRITE = "RAFT_SCENARIOS_REWRITE"
SEPARATOR = "----"


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One command of a scenario, with its expected output."""

    comment: str
    command: str
    expected: tuple[str, ...]


def steps_of(text: str) -> Iterator[Step]:
    """Parses a scenario. Empty lines separate its blocks."""
    for block in text.strip().split("\n\n"):
        lines = block.split("\n")
        comment = [line for line in lines if line.startswith("#")]
        rest = lines[len(comment) :]
        if not os.environ.get(REWRITE):
            assert rest[1:2] == [SEPARATOR], f"a command, then {SEPARATOR}: {block!r}"
        yield Step(comment="\n".join(comment), command=rest[0], expected=tuple(rest[2:]))


def run(scene: Scene, command: str) -> tuple[str, ...]:
    """Runs one command, and returns its output."""
    name, *words = command.split()
    if name == "group":
        scene.begin(words)
        return ()
    length_before = len(scene.group.event_log)
    scene.group.event_log += COMMANDS[name](scene, words) or []
    scene.log_ended()
    return tuple(scene.group.event_log[length_before:])


@pytest.mark.parametrize("path", sorted(HERE.glob("*.txt")), ids=lambda path: path.stem)
def test_a_scenario_gives_its_expected_output(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(monkeypatch=monkeypatch)
    blocks = []
    steps = list(steps_of(path.read_text()))
    assert steps, f"{path.name} tells nothing"
    for step in steps:
        happened = run(scene, step.command)
        if not os.environ.get(REWRITE):
            assert happened == step.expected, f"{path.name}: {step.command}"
        blocks.append("\n".join([*([step.comment] if step.comment else []), step.command, SEPARATOR, *happened]))
    if os.environ.get(REWRITE):
        path.write_text("\n\n".join(blocks) + "\n")
