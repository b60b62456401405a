"""The result of one unit of a campaign: its counters and its findings, which are the failures that it found."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]

TEXT_LENGTH_MAX: Final = 24_000
"""Characters of a finding that are kept: a traceback and a trace fit, a whole log does not."""

_PLACES: Final = (
    (f"{ROOT}/", ""),
    (f"{Path(sys.prefix)}/", "<python>/"),
    (f"{tempfile.gettempdir().rstrip('/')}/", "<tmp>/"),
    (f"{Path.home()}/", "~/"),
    (f"{Path(sys.base_prefix)}/", "<python>/"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One failure that a campaign has found."""

    rule: str
    """In a word or two: the check that failed."""
    text: str
    """What was seen, for a person."""
    replay: str = ""
    """The command that shows it again."""

    def to_json(self) -> dict[str, str]:
        """For a line of the findings; without paths of this machine."""
        return {"rule": self.rule, "text": without_places(self.text[:TEXT_LENGTH_MAX]), "replay": self.replay}


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitResult:
    """The result of a unit. It is sent between processes, so it holds only plain data."""

    done: int = 1
    """How many things it tried, in the campaign's own word: seeds, cuts, images, mutants."""
    counters: Mapping[str, int] = field(default_factory=dict)
    """What happened how often; added up over the units."""
    findings: tuple[Finding, ...] = ()
    rows: tuple[Mapping[str, str | int | float], ...] = ()
    """Lines of a table that the campaign itself prints. All are kept: only for campaigns of few units."""


def without_places(text: str) -> str:
    """The text with this machine's paths made relative or general."""
    for place, instead in _PLACES:
        text = text.replace(place, instead)
    return text
