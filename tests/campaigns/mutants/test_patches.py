"""Every mutant (a patch that inserts one bug) has a valid header, and still applies to the functions that it names."""

from __future__ import annotations

import builtins
import shutil
import symtable
from pathlib import Path

import pytest

from tests.campaigns.mutants.mutant import Mutant, all_mutants, read_mutant, select
from tests.campaigns.mutants.places import changed_places
from tests.campaigns.mutants.scratch import ROOT, PatchRejected, apply, copy_files

MUTANTS = all_mutants()

needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="patches are applied by git, and there is none")


def undefined_names(code: str, file: str) -> set[str]:
    """Global names that the code reads, and that neither the module nor Python defines. Raises `SyntaxError`."""
    module = symtable.symtable(code, file, "exec")
    defined = {each.get_name() for each in module.get_symbols() if each.is_local()}
    scopes, read = [module], set()
    while scopes:
        scope = scopes.pop()
        scopes += scope.get_children()
        read |= {each.get_name() for each in scope.get_symbols() if each.is_global() and each.is_referenced()}
    return read - defined - {*dir(builtins), "__file__", "__conditional_annotations__"}  # the compiler adds the last


def test_undefined_names_finds_an_undefined_global() -> None:
    assert undefined_names("import os\nclass A:\n    def b(self, c):\n        return os, len(c), A, d", "x") == {"d"}


@needs_git
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_patch_applies_to_the_named_functions_and_compiles(mutant: Mutant, tmp_path: Path) -> None:
    copy_files(mutant, tmp_path)
    apply(mutant, tmp_path)
    places: set[str] = set()
    for name in mutant.files:
        before, code = (ROOT / name).read_text(), (tmp_path / name).read_text()
        assert code != before, f"{mutant.name} leaves {name} as it is"
        assert not undefined_names(code, name), f"{mutant.name} would be caught for a NameError, not for its bug"
        places.update(changed_places(before, code))
    assert tuple(sorted(places)) == mutant.places, f"{mutant.name} breaks another place than it says"


@needs_git
def test_a_patch_that_does_not_fit_says_so(tmp_path: Path) -> None:
    mutant = MUTANTS[0]
    copy_files(mutant, tmp_path)
    apply(mutant, tmp_path)
    with pytest.raises(PatchRejected, match=rf"{mutant.name}\.patch does not fit any more: .*{mutant.files[0]}"):
        apply(mutant, tmp_path)


def test_patches_change_only_the_product() -> None:
    product = ("raft_actors/", "kv/", "analysis/")
    assert [mutant.name for mutant in MUTANTS if not all(file.startswith(product) for file in mutant.files)] == []


def test_the_tests_that_catch_exist() -> None:
    for mutant in MUTANTS:
        kind, _, target = mutant.catcher.partition(" ")
        if kind == "pytest":
            file, *names = target.split("::")
            text = (ROOT / file).read_text()
            assert names, f"{mutant.name}: name the test, not a whole file"
            for name in names:
                function = name.partition("[")[0]
                assert f"class {name}" in text or f"def {function}(" in text, f"{mutant.name}: no {name} in {file}"


HEAD = "Class: A1\nBroken: it is broken\nIn: f, g\nCatcher: sim\n\n--- a/kv/x.py\n+++ b/kv/x.py\n"


class TestHeads:
    def read(self, folder: Path, text: str) -> Mutant:
        (folder / "a01-x.patch").write_text(text)
        return read_mutant(folder / "a01-x.patch")

    def test_a_valid_header_is_parsed(self, tmp_path: Path) -> None:
        mutant = self.read(tmp_path, HEAD)
        assert (mutant.name, mutant.bug, mutant.broken, mutant.catcher) == ("a01-x", "A1", "it is broken", "sim")
        assert mutant.places == ("f", "g")
        assert mutant.files == ("kv/x.py",)

    @pytest.mark.parametrize(
        ("old", "new", "why"),
        [
            ("Class: A1", "Class: Z9", "no class of bugs"),
            ("Class: A1\n", "", "lacks Class"),
            ("In: f, g\n", "", "lacks In"),
            ("Catcher: sim", "Catcher: luck", "no simulation or campaign"),
            ("Catcher: sim", "Catcher: pytest tests/unit/test_x.py::test_y", "no simulation or campaign"),
            ("Broken:", "Brokn:", "none of"),
            ("Broken: it is broken", "Broken: ", "lacks Broken"),
            ("Catcher: sim\n", "Catcher: sim\nCatcher: sim\n", "a second one"),
            ("--- a/", "--- ", "none of"),
        ],
    )
    def test_an_invalid_header_is_rejected(self, old: str, new: str, why: str, tmp_path: Path) -> None:
        with pytest.raises(ValueError, match=rf"a01-x\.patch: .*{why}"):
            self.read(tmp_path, HEAD.replace(old, new))

    def test_select_matches_patterns_and_rejects_unknown_names(self) -> None:
        assert select(MUTANTS, []) == MUTANTS
        assert {mutant.name[0] for mutant in select(MUTANTS, ["f*", MUTANTS[0].name])} == {"a", "f"}
        with pytest.raises(LookupError, match="no mutant is called 'zz'"):
            select(MUTANTS, ["zz"])


class TestPlaces:
    BEFORE = (
        "import os\n\nA = 1\n\n\nclass B:\n    c = 2\n\n    def d(self):\n        return 3\n\n\n"  # as ruff formats it
        "def e():\n    return 4\n"
    )

    @pytest.mark.parametrize(
        ("old", "new", "places"),
        [
            ("import os", "import sys", ()),
            ("A = 1", "A = 5", ("module",)),
            ("c = 2", "c = 5", ("B",)),
            ("return 3", "pass\n        return 3", ("B.d",)),
            ("return 4", "return 3", ("e",)),
            ("    return 4\n", "    return 4\n\n\ndef f():\n    return 5\n", ("f",)),
        ],
    )
    def test_the_innermost_changed_definition_is_named(self, old: str, new: str, places: tuple[str, ...]) -> None:
        assert changed_places(self.BEFORE, self.BEFORE.replace(old, new)) == places
