"""docs/internals/hazards.md and the mutants name the same bugs.

Here:   every number that a mutant has is explained there, and what has no mutant says there what stands for one.
Never:  whether a mutant is caught (`make mutants`).
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.campaigns.mutants.mutant import PATCHES, read_mutant

DOCUMENT = (Path(__file__).resolve().parents[2] / "docs" / "internals" / "hazards.md").read_text()
BUGS = dict(re.findall(r"^\| ([A-G]\d+) \| (.*) \| .* \|$", DOCUMENT, re.MULTILINE))
SCHEDULES = re.findall(r"^### (\d+)\. ", DOCUMENT, re.MULTILINE)
BROKEN = {read_mutant(patch).bug for patch in PATCHES.glob("*.patch")}


def test_there_are_as_many_as_it_says() -> None:
    assert len(BUGS) == 111
    numbers = list(map(int, SCHEDULES))
    assert numbers == sorted(set(numbers))
    assert numbers[:13] == list(range(1, 14))


def test_what_a_mutant_breaks_is_explained() -> None:
    assert {*BUGS, *(f"schedule {number}" for number in SCHEDULES), "own"} >= BROKEN


@pytest.mark.parametrize("bug", BUGS)
def test_a_bug_has_a_mutant_or_a_remark(bug: str) -> None:
    assert (bug in BROKEN) != BUGS[bug].endswith(")"), f"{BUGS[bug]!r}: a mutant, or what stands for one in parentheses"
