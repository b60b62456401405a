"""Runs a campaign that consists of named cases on real Ray, such as the ways in which a disk can fill up."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TypeAlias

from tests.support.campaigns.campaign import Campaign, Options
from tests.support.campaigns.outcome import Finding, UnitResult
from tests.support.campaigns.state import Parameter

RunCase: TypeAlias = Callable[[str], Iterable[str] | None]
"""Starts Ray, plays the named case, and stops Ray. A case fails if it raises, or yields a violated check."""


def run_cases(
    name: str,
    cases: Sequence[str],
    run_case: RunCase,
    *,
    replay: str,
    deadline_s: float,
    options: Options,
    parameters: Mapping[str, Parameter] | None = None,
) -> int:
    """Runs each case as one unit, and returns the exit code. `replay`, followed by a case's name, repeats that case."""
    campaign = Campaign(
        name,
        units=len(cases),
        items=len(cases),
        noun="cases",
        run_unit=partial(_run_unit, cases=tuple(cases), run_case=run_case, replay=replay),
        parameters={"cases": " ".join(cases), **(parameters or {})},
        unit_deadline_s=deadline_s,
        units_per_process=1,  # a case changes its process: Ray's connection, the environment, the mounts
        options=options,
    )
    return campaign.run().exit_code


def _run_unit(unit: int, *, cases: Sequence[str], run_case: RunCase, replay: str) -> UnitResult:
    case, violations = cases[unit], list[str]()
    print(f"\n{case}:", flush=True)
    try:
        violations.extend(run_case(case) or ())
    except Exception:
        violations.append(traceback.format_exc())
    return UnitResult(findings=tuple(Finding(rule=case, text=text, replay=f"{replay} {case}") for text in violations))
