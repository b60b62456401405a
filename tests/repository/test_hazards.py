"""Comments refer to a hazard by a name that is an anchor of docs/internals/hazards.md, never by a schedule's number."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCUMENT = (ROOT / "docs" / "internals" / "hazards.md").read_text()
ANCHORS = re.findall(r'^<a id="([a-z-]+)"></a>\n\n### \d+\. ', DOCUMENT, re.MULTILINE)
SOURCES = {path: path.read_text() for top in ("raft_actors", "kv", "analysis") for path in (ROOT / top).rglob("*.py")}


def test_each_schedule_has_an_anchor_of_its_own() -> None:
    assert len(set(ANCHORS)) == len(re.findall(r"^### \d+\. ", DOCUMENT, re.MULTILINE))


def test_every_anchor_that_the_code_names_exists() -> None:
    named = {name for source in SOURCES.values() for name in re.findall(r"hazards\.md#([\w-]*)", source)}
    assert len(named) > 20
    assert not named - set(ANCHORS)


def test_the_code_names_no_schedule_by_its_number() -> None:
    assert not [path for path, source in SOURCES.items() if re.search(r"(?i)schedules?[\s#]+\d", source)]
