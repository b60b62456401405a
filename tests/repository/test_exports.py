"""Every class of ours that a public signature or docstring names can be imported from a public package."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import raft_actors
from raft_actors import addons, analysis, faults, kv, serve
from raft_actors.addons.durable_actors import store
from raft_actors.errors import RaftActorsError
from tests.support.repository.blocks import DOCS

PACKAGES = [raft_actors, kv, kv.admin, kv.errors, kv.types, analysis, faults]
PUBLIC = {f"{package.__name__}.{name}": getattr(package, name) for package in PACKAGES for name in package.__all__}
INTERNAL = {"RaftConfig.core", "FaultInjector.subscribe", "FaultInjector.leave"}
"""Methods that only our own modules call."""


def is_exported(found: type) -> bool:
    return any(found is each for each in PUBLIC.values())


def members_of(name: str, public: Any) -> Iterator[tuple[str, Any]]:
    """The function, or the class with its public methods and properties, those of its bases too."""
    if not inspect.isclass(public):
        yield name, public
        return
    for base in public.__mro__:
        yield public.__name__, base
        for attribute, member in vars(base).items():
            if not attribute.startswith("_"):
                yield f"{public.__name__}.{attribute}", getattr(member, "fget", getattr(member, "__func__", member))


def our_members() -> Iterator[tuple[str, Any]]:
    for name, public in PUBLIC.items():
        for where, member in members_of(name, public):
            is_code = inspect.isclass(member) or inspect.isfunction(member)
            if is_code and member.__module__.startswith("raft_actors") and where not in INTERNAL:
                yield where, member


def classes_in_signature(member: Any) -> Iterator[type]:
    if inspect.isclass(member):
        annotations = [each for name, each in inspect.get_annotations(member).items() if not name.startswith("_")]
    else:
        signature = inspect.signature(member)
        annotations = [signature.return_annotation, *(each.annotation for each in signature.parameters.values())]
    for name in re.findall(r"\w+", " ".join(map(str, annotations))):
        found = getattr(sys.modules[member.__module__], name, None)
        if inspect.isclass(found) and found.__module__.startswith("raft_actors"):
            yield found


def subclasses(base: type) -> set[type]:
    return {base}.union(*map(subclasses, base.__subclasses__()))


ERRORS = {error.__name__: error for error in subclasses(RaftActorsError)}


def test_the_classes_in_signatures_are_exported() -> None:
    used = {(where, found) for where, member in our_members() for found in classes_in_signature(member)}
    assert len(used) > 100
    assert not {f"{where}: {found.__name__}" for where, found in used if not is_exported(found)}


def documented_errors(package: str) -> Iterator[tuple[str, str]]:
    """Reads the sources, because `serve.Adapter` cannot be imported without Ray Serve."""
    module = importlib.import_module(package)
    docstrings = [(package, module.__doc__)]
    for name in module.__all__:
        if name == "Adapter":
            source = ast.parse(Path(addons.__file__).parent.joinpath("serve", "adapter.py").read_text())
            nodes = (each for each in ast.walk(source) if isinstance(each, ast.ClassDef | ast.FunctionDef))
            docstrings += [(each.name, ast.get_docstring(each)) for each in nodes if not each.name.startswith("_")]
        elif not (inspect.ismodule(public := getattr(module, name)) or public in ERRORS.values()):
            docstrings += [(where, member.__doc__) for where, member in members_of(name, public)]
    for where, text in docstrings:
        for name in re.findall(r"(?<=`)\w+(?=`)|(?<= {4})\w+(?=: )", text or ""):
            if name in ERRORS:
                yield where, name


@pytest.mark.parametrize(
    "package", ["", ".kv", ".kv.admin", ".kv.types", ".kv.testing", ".analysis", ".faults", ".serve", ".optuna"]
)
def test_a_documented_error_can_be_imported_from_the_package_of_its_call(package: str) -> None:
    module = importlib.import_module(f"raft_actors{package}")
    documented = set(documented_errors(module.__name__))
    assert documented
    if module in (kv, kv.admin, kv.types):
        module = kv.errors
    assert not {f"{where}: {name}" for where, name in documented if name not in module.__all__}
    assert all(getattr(module, name) is ERRORS[name] for _, name in documented)


@pytest.fixture(scope="module")
def generate() -> dict[str, Any]:
    return runpy.run_path(str(DOCS / "site" / "generate.py"))


def test_each_generated_part_is_on_one_page(generate: dict[str, Any]) -> None:
    pages = "".join(page.read_text() for page in DOCS.rglob("*.md"))
    markers = re.findall(r"^<!-- generated: (\S+) -->$", pages, re.MULTILINE)
    assert sorted(markers) == sorted(generate["generated_parts"]())


def test_an_undocumented_public_name_fails_the_build(
    generate: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = re.findall(r"^::: (\S+)", "".join(generate["entries"]().values()), re.MULTILINE)
    (tmp_path / "reference").mkdir()
    (tmp_path / "reference" / "all.html").write_text("".join(f'<h2 id="{path}">' for path in paths))
    assert generate["faults_of"](tmp_path) == []
    monkeypatch.setattr(analysis, "__all__", [*analysis.__all__, "new"])
    monkeypatch.setattr(analysis, "new", lambda: None, raising=False)
    assert generate["faults_of"](tmp_path) == [
        f"raft_actors.analysis.new has no {what}" for what in ("entry", "docstring")
    ]


def test_the_generated_tables_have_every_column_and_metric(generate: dict[str, Any]) -> None:
    parts = generate["generated_parts"]()
    assert parts["columns"].count("\n| `") == sum(len(frame.columns) for frame in generate["FRAMES"].values())
    assert "| `status` | category | how it ended (ok, not_done, unknown) |" in parts["columns"]
    assert "| `ray_raft_term` | The member's current Raft term. |" in parts["store-metrics"]
    assert "| `ray_raft_entities_live` | Entities in a host's memory. | collection |" in parts["actor-metrics"]


def test_the_reference_shows_every_public_error_once_with_what_to_do(generate: dict[str, Any]) -> None:
    rows = generate["error_tree"]().splitlines()[2:]
    exported = {name for name in (*serve.__all__, *(path.rpartition(".")[2] for path in PUBLIC)) if name in ERRORS}
    assert sorted(row.split("`")[1] for row in rows) == sorted(exported)
    assert len(rows) <= 60, "merge a class before you add one"
    assert all("\n\nWhat to do: " in (inspect.getdoc(ERRORS[name]) or "") for name in exported)


def test_every_exported_exception_is_in_the_tree() -> None:
    errors = [each for each in PUBLIC.values() if inspect.isclass(each) and issubclass(each, BaseException)]
    assert all(issubclass(each, RaftActorsError) for each in errors)


def test_durable_actors_need_only_these_names_of_the_store_and_each_has_a_reason() -> None:
    """The number may only fall. `.importlinter` makes store.py the only way to the store's inner modules."""
    door = Path(store.__file__)
    imported = {
        alias.name
        for path in door.parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module == store.__name__
        for alias in node.names
    }
    assert sorted(imported) == sorted(store.__all__)
    private = [name for name in store.__all__ if name not in (*kv.__all__, *kv.types.__all__)]
    assert re.findall(r'^    "(\w+)",  # \S', door.read_text(), re.MULTILINE) == private
    assert not [name for name in imported if inspect.ismodule(getattr(store, name))]
    assert len(private) <= 81


def test_the_classes_of_aio_are_exported() -> None:
    for handle in (PUBLIC["raft_actors.kv.Client"]("test"), PUBLIC["raft_actors.Group"]("test")):
        assert is_exported(type(handle.aio))


@pytest.mark.parametrize("package", PACKAGES, ids=lambda package: package.__name__)
def test_dir_and_a_star_import_give_the_public_names(package: ModuleType) -> None:
    imported: dict[str, object] = {}
    exec(f"from {package.__name__} import *", imported)
    assert sorted(imported.keys() - {"__builtins__"}) == dir(package) == package.__all__
    assert len(package.__all__) > 10
    assert not hasattr(package, "no_such_name")
