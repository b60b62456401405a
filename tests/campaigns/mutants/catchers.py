"""Runs the simulation, campaign or test that must find an inserted bug (the *catcher*), and interprets the result.

- Caught: the catcher exited with code 1, and named a violated rule or a failed test.
- Not caught: the catcher passed, or reached its time limit.
- Anything else, such as a failed import, proves nothing and raises `CatcherBroken`.

The catcher `sim` has three steps: a few random seeds, then the handwritten scenarios, then the remaining seeds. Most
bugs show in the first seeds, and the scenarios find the bugs that need a rare order of events.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

END_S: Final = 15.0
"""The time between SIGTERM and SIGKILL."""

NEVER_SEEN: Final = "never seen"
"""A campaign reports this rule if a required case never occurred. That does not count as catching the mutant."""

WORLDS_BEFORE_SCENARIOS: Final = 20
SCENARIOS: Final = ("tests/simulation/scenarios", "tests/simulation/rig")

_FAILED: Final = re.compile(r"^FAILED ([^\s\[]+)", re.MULTILINE)
"""Matches a failed test's id, without the parameters."""
_COUNTS: Final = re.compile(r"(\d+) (?:passed|failed)")
_TEXT_MAX: Final = 2_000


class CatcherBroken(RuntimeError):
    """The catcher crashed, so its result says nothing about the mutant."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of running a catcher."""

    caught: bool
    by: str = ""
    """The rule that was broken, or the test that failed."""
    after: int = 0
    """Seeds, cases or tests that were run, the last one included."""
    text: str = ""
    again: tuple[str, ...] = ()
    """Arguments that repeat only the failed seed, case or test."""
    seconds: float = 0.0


def catch(catcher: str, tree: Path, *, seeds: int, seconds: float) -> Verdict:
    """Run a catcher in a tree until it finds something, has done its work, or its time is over."""
    kind, _, what = catcher.partition(" ")
    if kind == "pytest":
        return replace(_of_tests(_run(_pytest(what), tree, seconds)), again=_pytest(what))
    arguments = _campaign(kind, what)
    if kind != "sim":
        return _of_campaign(_run(arguments, tree, seconds), arguments, many="count")
    until_s = time.monotonic() + seconds
    verdict = _in_worlds(arguments, tree, 1, min(seeds, WORLDS_BEFORE_SCENARIOS), seconds)
    scenarios = [each for each in SCENARIOS if (tree / each).is_dir()]
    if not verdict.caught and scenarios:
        scripted = _of_tests(_run(_pytest(*scenarios), tree, seconds))
        if scripted.caught:
            return scripted
    if not verdict.caught and seeds > WORLDS_BEFORE_SCENARIOS and (left_s := until_s - time.monotonic()) > 0:
        verdict = _in_worlds(arguments, tree, WORLDS_BEFORE_SCENARIOS + 1, seeds - WORLDS_BEFORE_SCENARIOS, left_s)
    return verdict


def _in_worlds(arguments: tuple[str, ...], tree: Path, first: int, seeds: int, seconds: float) -> Verdict:
    ended = _run((*arguments, "--first", str(first), "--seeds", str(seeds)), tree, seconds)
    verdict = _of_campaign(ended, arguments, many="seeds")
    return replace(verdict, after=first - 1 + verdict.after)


def catch_again(again: tuple[str, ...], tree: Path, *, seconds: float) -> Verdict | None:
    """Repeats the seed, case or test of an earlier catch. Returns None if that catches nothing now, or is gone."""
    ended = _run(again, tree, seconds)
    try:
        verdict = _of_tests(ended) if again[0] == "pytest" else _of_campaign(ended, again, many="count")
    except CatcherBroken:
        return None
    return replace(verdict, again=again) if verdict.caught else None


def passes(verdict: Verdict, tree: Path, *, seconds: float) -> bool | None:
    """Whether the seed, case or test that caught the mutant passes in the unpatched `tree`. None after a timeout."""
    ended = _run(verdict.again, tree, seconds)
    return None if ended.code is None else ended.code == 0


# -- commands ---------------------------------------------------------------------------------------------------------


def _pytest(*what: str) -> tuple[str, ...]:
    return ("pytest", "-q", "-x", "--tb=line", "-p", "no:cacheprovider", *what)


def _campaign(kind: str, what: str) -> tuple[str, ...]:
    if kind == "archives":
        return ("tests.simulation.archives", "search", what, "--json")
    return ("tests.simulation.sim", "run", "--json") if kind == "sim" else ("tests.campaigns.storage", what, "--json")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Ended:
    code: int | None
    """None after a timeout."""
    out: str
    err: str
    seconds: float


def _run(arguments: tuple[str, ...], tree: Path, seconds: float) -> _Ended:
    """Runs `python -m ARGUMENTS` in `tree`, and terminates the process after `seconds`."""
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": "1"}
    environment["PYTHONHASHSEED"] = "0"  # a mutant that iterates over a set is caught on every run, or on none
    began_at = time.monotonic()
    with subprocess.Popen(
        [sys.executable, "-m", *arguments],
        cwd=tree,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            out, err = process.communicate(timeout=seconds)
            code: int | None = process.returncode
        except subprocess.TimeoutExpired:
            code = None
            process.terminate()
            try:
                out, err = process.communicate(timeout=END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                out, err = process.communicate()
    return _Ended(code=code, out=out, err=err, seconds=time.monotonic() - began_at)


# -- verdicts ---------------------------------------------------------------------------------------------------------


def _of_tests(ended: _Ended) -> Verdict:
    failed = _FAILED.search(ended.out)
    last_line = ended.out.rstrip().rpartition("\n")[2]
    after = sum(int(count) for count in _COUNTS.findall(last_line))
    if ended.code == 1 and failed is not None:
        return Verdict(
            caught=True,
            by=failed[1],
            after=after,
            text=ended.out[-_TEXT_MAX:],
            again=_pytest(failed[1]),
            seconds=ended.seconds,
        )
    if ended.code in (0, None):
        return Verdict(caught=False, after=after, seconds=ended.seconds)
    raise CatcherBroken(_output_tail(ended))


def _of_campaign(ended: _Ended, arguments: tuple[str, ...], *, many: str) -> Verdict:
    report = _last_json(ended.out)
    if ended.code == 1 and report is not None and report.get("rule") not in (None, "", NEVER_SEEN):
        return Verdict(
            caught=True,
            by=str(report["rule"]),
            after=int(report.get(f"{many}_run", 0)),
            text=str(report.get("text", ""))[:_TEXT_MAX],
            again=(*arguments, "--first", str(report.get("seed", report.get("case", 1))), f"--{many}", "1"),
            seconds=ended.seconds,
        )
    if ended.code in (0, None) or (report or {}).get("rule") == NEVER_SEEN:
        return Verdict(caught=False, after=int((report or {}).get(f"{many}_run", 0)), seconds=ended.seconds)
    raise CatcherBroken(_output_tail(ended))


def _last_json(out: str) -> dict[str, Any] | None:
    for line in reversed(out.splitlines()):
        if line.startswith("{"):
            try:
                report = json.loads(line)
            except ValueError:
                return None
            return report if isinstance(report, dict) else None
    return None


def _output_tail(ended: _Ended) -> str:
    return f"exit code {ended.code}\n{ended.out[-_TEXT_MAX:]}\n{ended.err[-_TEXT_MAX:]}"
