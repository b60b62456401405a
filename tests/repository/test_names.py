"""Identifiers outside the core avoid a list of informal words, such as "look" for poll and "tell" for notify."""

from __future__ import annotations

import ast
import re
from functools import cache

import pytest

from tests.support.repository.sources import FOLDERS, ROOT

PRIVATE_WORDS = (
    "look|looks|looked|tell|tells|told|telling|said|sought|heard|forsake|anew|vain|spoilt|disowned|hasten|heirs|"
    "tidy|tidying|patience|story|wish|wishes|bell|bells|nobody|"
    "thinned|thinning|noted|noting|ambush|ambushes|seat|seats|seated|own question|words question|words command"
)
EXCEPTIONS = {
    "told_ms": "a field of fault rules, which a run stores under this name",
    "archive_thinned": "a field of `MemberStatus`, which scripts read in the output of `raft-kv status`",
    "ChangeRejection.NOT_HEARD_YET": "a name of the core",
    "self.tell": "a method of a file",
    "whole.tell": "a method of a file",
    "unpacker.tell": "a method of msgpack",
    "self._unpacker.tell": "a method of msgpack",
}


@cache
def is_private(name: str) -> bool:
    words = " ".join(re.findall("[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)).lower()
    return bool(re.search(rf"\b(?:{PRIVATE_WORDS})\b", words.replace("look up", "")))


def private_names(source: str) -> set[str]:
    """The identifiers that contain a private word. An attribute comes with its owner, as in `self.story`."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        for field in ("id", "attr", "name", "asname", "arg"):
            name = getattr(node, field, None)
            if isinstance(name, str) and is_private(name):
                found.add(ast.unparse(node) if field == "attr" and name not in EXCEPTIONS else name)
    return found


def test_no_identifier_of_the_product_has_a_private_word() -> None:
    paths = [path.relative_to(ROOT) for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    found = {
        (str(path), name)
        for path in paths
        if not path.is_relative_to("raft_actors/core")
        for name in private_names((ROOT / path).read_text())
    }
    assert sorted((path, name) for path, name in found if name not in EXCEPTIONS) == []
    assert {name for _, name in found} == set(EXCEPTIONS), "an exception is no longer needed"


def test_the_tests_name_a_fault_and_a_slot_by_the_standard_terms() -> None:
    word = re.compile(r"ambush|(?<![a-z])seat(?:s|ed)?(?![a-z])", re.IGNORECASE)
    paths = set((ROOT / "tests").rglob("*.py")) - {ROOT / "tests/repository/test_names.py"}
    assert sorted(str(path) for path in paths if word.search(path.read_text())) == []


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("LOOK_S = f(told_bytes=1)", {"LOOK_S", "told_bytes"}),
        ("class _KVStory:\n def tell(self, wish): self._bell", {"_KVStory", "tell", "wish", "self._bell"}),
        ("import json as said", {"said"}),
        ("OWN_QUESTION = own + question", {"OWN_QUESTION"}),
        ("look_up(lookups, history, 'said')", set()),
    ],
)
def test_the_rule_finds_whole_words_in_each_kind_of_identifier(source: str, names: set[str]) -> None:
    assert private_names(source) == names
