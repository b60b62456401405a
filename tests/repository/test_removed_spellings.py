"""Code, messages and documents use no spelling that 3.0 has removed. Other tests find only those in code that runs."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from raft_actors import kv
from raft_actors.cluster.caller.start_configs import FIELD_OF_OPTION
from tests.support.repository.sources import FOLDERS, ROOT

ABOUT_THE_PAST = ("docs/operations/upgrade.md", "tests/unit/kv/test_upgrading.py")
SUBMODULE_NAMES = {*kv.admin.__all__, *kv.errors.__all__, *kv.types.__all__, "UnknownGroup"} - {*kv.__all__}
OLD_NAME = re.compile(rf"\bkv\.(?:{'|'.join(SUBMODULE_NAMES)})\b")
OLD_CALL = re.compile(
    rf"\b(?:(?:kv|raft_actors)\.start|ray_store|admin\.recover)\((?:[^()]|\([^()]*\))*?\b({'|'.join(FIELD_OF_OPTION)})="
)
"""An old argument of such a call. It does not match inside a nested call, such as `ArchiveConfig(retain_s=60)`."""
OLD_WORD = re.compile(r"\brestore_(?:point|from|again)\b")
"""`GroupOptions` still has fields of these names, but users do not."""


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


def test_no_call_has_an_old_argument(texts: dict[str, str]) -> None:
    start = "kv." + "start"
    assert OLD_CALL.findall(f"{start}(str(1), retain_s=1) {start}(archive=kv.ArchiveConfig(take_over=True))") == [
        "retain_s"
    ]
    assert [(name, found) for name, text in texts.items() for found in OLD_CALL.findall(text)] == []


def messages_in(source: str) -> Iterator[str]:
    """Yields the strings with several words that are not docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and " " in str(node.value) and node not in docstrings:
            yield str(node.value)


def test_neither_a_message_nor_the_manual_names_an_old_argument(texts: dict[str, str]) -> None:
    suspects = {name: text for name, text in texts.items() if OLD_WORD.search(text)}
    shown = [(name, each) for name, text in suspects.items() if name.startswith(FOLDERS) for each in messages_in(text)]
    assert len(shown) > 20
    shown += [
        (name, text)
        for name, text in suspects.items()
        if name.startswith(("docs/", "README")) and not name.startswith("docs/internals/")
    ]
    assert [(name, found) for name, text in shown for found in OLD_WORD.findall(text)] == []
