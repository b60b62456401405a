"""Code, messages and documents use no deprecated spelling. A warning would reveal only those in code that runs."""

from __future__ import annotations

import re

import pytest

from raft_actors import kv
from tests.support.repository.sources import FOLDERS, ROOT

ABOUT_THE_PAST = ("docs/internals/adr/", "docs/operations/upgrade.md", "tests/unit/kv/test_deprecations.py")
OLD_NAME = re.compile(rf"\bkv\.(?:{'|'.join(' '.join(kv._MOVED.values()).split())})\b")


@pytest.fixture(scope="module")
def texts() -> dict[str, str]:
    paths = [ROOT / "README.md", ROOT / "CONTRIBUTING.md"]
    for folder in (*FOLDERS, "docs", "tests"):
        paths += [path for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".md", ".ipynb", ".yaml")]
    by_name = {path.relative_to(ROOT).as_posix(): path for path in paths}
    return {name: path.read_text() for name, path in by_name.items() if not name.startswith(ABOUT_THE_PAST)}


def test_no_file_has_an_old_name_of_kv(texts: dict[str, str]) -> None:
    assert OLD_NAME.search("kv." + "Lock")
    assert [(name, found) for name, text in texts.items() for found in OLD_NAME.findall(text)] == []
