"""Runs the catalogue's tests on Ray in batches, each in a pytest process, and turns failures into campaign findings."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from tests.support.campaigns import Finding, UnitResult
from tests.support.campaigns.outcome import ROOT

MODULES: Final = (
    "tests/integration/cluster/test_catalogue.py",
    "tests/integration/cluster/test_state_machine_rows.py",
    "tests/integration/cluster/test_service_rows.py",
    "tests/integration/cluster/test_interception.py",
    "tests/integration/cluster/test_faults.py",
)
BATCH: Final = 30
"""The tests in one batch. They share a Ray and a group, whose start takes as long as several tests."""
TEST_DEADLINE_S: Final = 870
"""The longest row is a thousand rounds of figure 8, each with a process killed."""
BATCH_DEADLINE_S: Final = 3 * TEST_DEADLINE_S
TAIL_CHARS: Final = 6_000
"""How much of a failed test's output is kept."""


def tests(marked: str) -> tuple[str, ...]:
    """Ids of the tests that this expression of markers selects, in their order."""
    found = subprocess.run(
        [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", marked, *MODULES],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return tuple(line for line in found.stdout.splitlines() if "::" in line)


def batches(ids: Iterable[str]) -> tuple[tuple[str, ...], ...]:
    """Splits the tests into batches, in order. A batch stays within one module, so that it can share fixtures."""
    found = []
    for _, each in groupby(ids, key=lambda test: test.partition("::")[0]):
        module = tuple(each)
        found += [module[at : at + BATCH] for at in range(0, len(module), BATCH)]
    return tuple(found)


def run_batch(unit: int, *, of: Sequence[Sequence[str]]) -> UnitResult:
    """Runs the batch for this unit. The units cycle through the batches."""
    chosen = of[unit % len(of)]
    with tempfile.TemporaryDirectory(prefix="catalogue-") as scratch:
        report = Path(scratch, "report.xml")
        options = ["-q", "-o", f"timeout={TEST_DEADLINE_S}", f"--junitxml={report}"]
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *options, *chosen],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if not report.exists():
            text = f"pytest ended with {done.returncode}\n{done.stdout[-TAIL_CHARS:]}"
            return UnitResult(done=0, findings=(Finding(rule="no report", text=text, replay=replay_command(*chosen)),))
        return outcome_of(report.read_text(), chosen)


def outcome_of(report: str, ids: Sequence[str]) -> UnitResult:
    """Converts pytest's JUnit report into a result. A test that is missing from the report is a finding."""
    ran, findings = Counter[str](), []
    by_name = {name_of(test): test for test in ids}
    assert len(by_name) == len(ids), f"two tests of a module have one name: {ids}"
    for case in ElementTree.fromstring(report).iter("testcase"):
        name = case.attrib["name"]
        ran[name] = 1  # a test whose teardown fails, too, is there twice
        findings += [
            Finding(
                rule=name,
                text=(each.text or each.get("message", ""))[-TAIL_CHARS:],
                replay=replay_command(by_name[name]),
            )
            for each in case
            if each.tag in ("failure", "error", "skipped")
        ]
    findings += [
        Finding(rule=name, text="it did not run", replay=replay_command(test))
        for name, test in by_name.items()
        if name not in ran
    ]
    return UnitResult(done=len(ran), counters=ran, findings=tuple(findings))


def name_of(test: str) -> str:
    """Returns a test's name without its module and class, as in the report."""
    return test.rpartition("::")[2]


def replay_command(*ids: str) -> str:
    """The command that runs these."""
    return " ".join(["python -m pytest", *(f"'{test}'" for test in ids)])
