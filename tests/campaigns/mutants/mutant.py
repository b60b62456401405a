"""Reads mutants: patch files that each insert one bug into the product.

A patch file is a unified diff below a header with these lines:

    Class:    the kind of bug in hazards.md (`B5`, `schedule 5`), or `own` if it is not listed.
              The file's name begins with the class: `b05-...`, `schedule05-...`, `own-...`
    Broken:   one sentence that says what the patched code does wrong
    In:       the functions that the patch changes; a test fails if the patch applies anywhere else
    Catcher:  what must find the bug: `sim`, `storage CAMPAIGN`, `archives KIND`, or `pytest FILE::TEST` with a test in
              tests/simulation or tests/campaigns. No simulation runs durable actors, the analysis, or the archive's
              calls on a peer, so their tests without Ray count too
    Note:     optional
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

PATCHES: Final = Path(__file__).resolve().parent / "patches"

_WORDS: Final = ("Class", "Broken", "In", "Catcher", "Note")
_CLASS: Final = re.compile(r"([A-G]|schedule )(\d{1,2})|own")
_CATCHER: Final = re.compile(
    r"sim|storage (crashes|damage|io-errors|fuzz)|archives \w+"
    r"|pytest tests/(simulation|campaigns|unit/addons/durable_actors|unit/analysis|unit/archive/member)/\S+"
)
_FILE: Final = re.compile(r"^--- a/(\S+)", re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """One patch file and the fields of its header."""

    name: str
    patch: Path
    bug: str
    """The header's `Class`."""
    broken: str
    places: tuple[str, ...]
    """The functions that the patch changes, such as `Log.append`."""
    catcher: str
    files: tuple[str, ...]
    """The files that the patch changes, relative to the repository."""


def read_mutant(patch: Path) -> Mutant:
    """Parses a patch file. Raises `ValueError` if its header is invalid."""
    text = patch.read_text()
    head, _, _ = text.partition("\n--- a/")
    fields: dict[str, str] = {}
    for line in filter(None, head.splitlines()):
        word, colon, rest = line.partition(": ")
        if not colon or word not in _WORDS or word in fields:
            raise ValueError(f"{patch.name}: {line!r} is none of {', '.join(_WORDS)}, or a second one")
        fields[word] = rest.strip()
    missing = [word for word in ("Class", "Broken", "In", "Catcher") if not fields.get(word)]
    if missing:
        raise ValueError(f"{patch.name}: the header lacks {', '.join(missing)}")
    if not (kind := _CLASS.fullmatch(fields["Class"])):
        raise ValueError(f"{patch.name}: {fields['Class']!r} is no class of bugs")
    begins = f"{kind[1].strip().lower()}{int(kind[2]):02}-" if kind[1] else "own-"
    if not patch.name.startswith(begins):
        raise ValueError(f"{patch.name}: a mutant of class {fields['Class']} is called {begins}...")
    if not _CATCHER.fullmatch(fields["Catcher"]):
        raise ValueError(
            f"{patch.name}: {fields['Catcher']!r} is no simulation or campaign. "
            "Name one as the catcher, or delete the patch if only a unit test finds the bug"
        )
    files = tuple(_FILE.findall(text))
    if not files:
        raise ValueError(f"{patch.name}: changes no file")
    return Mutant(
        name=patch.stem,
        patch=patch,
        bug=fields["Class"],
        broken=fields["Broken"],
        places=tuple(fields["In"].split(", ")),
        catcher=fields["Catcher"],
        files=files,
    )


def all_mutants(folder: Path = PATCHES) -> tuple[Mutant, ...]:
    """All mutants, sorted by name."""
    return tuple(read_mutant(patch) for patch in sorted(folder.glob("*.patch")))


def select(mutants: Sequence[Mutant], names: Sequence[str]) -> tuple[Mutant, ...]:
    """The mutants that match a name or pattern (`f*`), or all if `names` is empty. Raises `LookupError`."""
    for name in names:
        if not any(fnmatchcase(mutant.name, name) for mutant in mutants):
            raise LookupError(f"no mutant is called {name!r}: see `python -m tests.campaigns.mutants list`")
    return tuple(mutant for mutant in mutants if not names or any(fnmatchcase(mutant.name, name) for name in names))
