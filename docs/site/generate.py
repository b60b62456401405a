"""Writes the generated parts of the reference, and checks the built site. Runs where the package is installed.

python docs/site/generate.py write FOLDER    one file for each `<!-- generated: NAME -->` of a page
python docs/site/generate.py check SITE      every public name has an entry, and no internal wrapper shows
python docs/site/generate.py index PAGES     renews the indexes of the pages in this folder (`make fix`)

In a clone, a page has no entries. So an *index* follows each marker, which lists the names and their source files. The
site shows the entries in its place (hooks.py).
"""

from __future__ import annotations

import ast
import functools
import html
import inspect
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import click

import raft_actors
from raft_actors import analysis, faults, kv, optuna, serve, storage
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.kv import testing
from raft_actors.kv.cli.main import cli as raft_kv

ROOT = Path(__file__).resolve().parents[2]
MARKER = re.compile(r"^<!-- generated: (\S+) -->\n(?:In a clone, .*?<!-- end -->\n)?", re.MULTILINE | re.DOTALL)
PART_OF_PACKAGE = {
    kv: "store",
    kv.admin: "admin",
    kv.errors: "exceptions",
    kv.types: "types",
    raft_actors: "groups",
    faults: "faults",
    analysis: "analysis",
    testing: "testing",
    optuna: "optuna",
}
"""A *part* is what one `<!-- generated: NAME -->` stands for."""
WHOLE_PAGES = ("configuration", "exceptions", "groups")
"""The other parts are sections of a page, so their entries are one level deeper."""
SETTINGS = (kv.Config, kv.Limits, kv.ArchiveConfig, kv.RestoreConfig, raft_actors.RaftConfig, raft_actors.SessionLimits)
FIRST = (kv.durable, kv.entities, kv.send, kv.start, kv.connect)
"""The names that open their parts, in this order."""
OVERLOADED = (kv.durable, kv.admin.restore_snapshot, kv.admin.recover, kv.admin.recover_from_archive)
WRAPPERS = ("TimedRequest[", "Steps[", "-> Arguments", "awaited(", "submitted(")


def public_names() -> dict[str, object]:
    """What `kv` shares with another package has one entry, under `kv`."""
    return {
        f"{package.__name__}.{name}": getattr(package, name)
        for package in PART_OF_PACKAGE
        for name in package.__all__
        if package is kv or name not in kv.__all__ or getattr(package, name) is not getattr(kv, name)
    }


def is_error(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Exception)


def part_of(path: str, value: object) -> str:
    if is_error(value):
        return "exceptions"
    if any(value is each for each in SETTINGS):
        return "configuration"
    if value is kv.Client or value is kv.AsyncClient:
        return "client"
    if ".simulation." in getattr(value, "__module__", ""):
        return "simulation"
    if ".kv.recipes." in getattr(value, "__module__", ""):
        return "recipes"
    if ".addons.durable_actors." in getattr(value, "__module__", "") and ".survival." not in value.__module__:
        return "durable-actors"
    return PART_OF_PACKAGE[sys.modules[path.rpartition(".")[0]]]


def directive(part: str, path: str, options: str = "") -> str:
    level = 2 if part in WHOLE_PAGES else 3
    return f"::: {path}\n    options: {{heading_level: {level}, {options}}}\n\n"


def entries() -> dict[str, str]:
    """The mkdocstrings directives of each part: `FIRST`, functions, then classes, each before its coroutine twin."""

    def order(item: tuple[str, object]) -> tuple[int, bool, str, bool]:
        name = item[0].rpartition(".")[2]
        rank = next((at for at, each in enumerate(FIRST) if each is item[1]), len(FIRST))
        return rank, not inspect.isfunction(item[1]), name.removeprefix("Async"), name.startswith("Async")

    parts: dict[str, str] = defaultdict(str)
    for package, part in PART_OF_PACKAGE.items():
        parts[part] += directive(part, package.__name__, "members: false")
    for path, value in sorted(public_names().items(), key=order):
        if not inspect.ismodule(value):
            options = "inherited_members: false" if is_error(value) else ""
            if any(value is each for each in SETTINGS):
                options = "members: false"  # their docstrings list every setting
            if any(value is each for each in OVERLOADED):
                options = "show_overloads: false"  # they would repeat the arguments before the text
            part = part_of(path, value)
            parts[part] += directive(part, path, options)
    # A persister's names follow the others, with its errors, which it raises and no caller has to handle.
    parts["groups"] += directive("groups", storage.__name__, "members: false")
    for name in storage.__all__:
        parts["groups"] += directive("groups", f"{storage.__name__}.{name}", "inherited_members: false")
    return parts


@functools.cache
def imports_of(path: Path) -> dict[str, tuple[str, str]]:
    """Maps each name that the file imports from raft-actors to its module, and its name there."""
    return {
        alias.asname or alias.name: (node.module, alias.name)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("raft_actors")
        for alias in node.names
    }


def source_of(module: str, name: str) -> Path:
    """The file that defines a name of this module. Follows the imports, because a constant has no `__module__`."""
    path = (ROOT / module.replace(".", "/")).resolve()  # raft_actors/kv is a link to kv
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return source_of(*imports_of(path)[name]) if name in imports_of(path) else path


def indexed(page: Path) -> str:
    """The page's text, with a current index after the marker of each part that has entries."""
    parts = entries()

    def index(marker: re.Match[str]) -> str:
        paths = re.findall(r"^::: (\S+)", parts.get(marker[1], ""), re.MULTILINE)
        paths = [path for path in paths if path not in sys.modules]  # without the packages' own entries
        if not paths:
            return marker[0]
        names: dict[Path, list[str]] = defaultdict(list)
        for package, _, name in (path.rpartition(".") for path in paths):
            names[source_of(package, name)].append(f"`{name}`")
        rows = "".join(
            f"- [{file.relative_to(ROOT)}]({os.path.relpath(file, page.parent)}): {', '.join(dict.fromkeys(each))}\n"
            for file, each in names.items()
        )
        advice = f'In a clone, call `help("{paths[0]}")` and so on, or read the docstrings in these files:'
        return f"<!-- generated: {marker[1]} -->\n{advice}\n\n{rows}\n<!-- end -->\n"

    return MARKER.sub(index, page.read_text())


def public_errors() -> dict[type[raft_actors.RaftActorsError], str]:
    """Each public error with the path of its entry in the reference."""
    names = public_names() | {
        f"{serve.__name__}.{name}": value for name, value in vars(serve).items() if name in serve.__all__
    }
    paths: dict[type[raft_actors.RaftActorsError], str] = {}
    for path, value in names.items():
        if isinstance(value, type) and issubclass(value, raft_actors.RaftActorsError):
            paths.setdefault(value, path)
    return paths


def error_tree() -> str:
    """A table with each class below its base class. The texts are the first two paragraphs of the docstrings."""
    paths = public_errors()

    def rows(error: type[raft_actors.RaftActorsError], depth: int) -> Iterator[str]:
        when, advice = (" ".join(each.split()) for each in (error.__doc__ or "").split("\n\n")[:2])
        name = f"{'&emsp;' * depth}[`{error.__name__}`][{paths[error]}]"
        retryable = "yes" if error.default_retryable else "no"
        yield f"| {name} | {when} | {error.default_outcome} | {retryable} | {advice.removeprefix('What to do: ')} |"
        for child in sorted((each for each in paths if each.__bases__[0] is error), key=lambda each: each.__name__):
            yield from rows(child, depth + 1)

    head = ["| error | when it is raised | outcome | retryable | what to do |", "|---|---|---|---|---|"]
    return "\n".join([*head, *rows(raft_actors.RaftActorsError, 0)])


def help_texts(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[str]:
    context = click.Context(command, parent, name, terminal_width=88, **command.context_settings)
    yield f"{'###' if parent else '##'} {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    for child_name, child in sorted(getattr(command, "commands", {}).items()):
        if not child.hidden:
            yield from help_texts(child, child_name, context)


def write(folder: Path) -> None:
    commands = [*help_texts(raft_kv, "raft-kv"), *help_texts(raft_analysis, "raft-analysis")]
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in (entries() | {"errors": error_tree(), "command-line": "\n".join(commands)}).items():
        (folder / f"{name}.md").write_text(text)


def faults_of(site: Path) -> list[str]:
    pages = "".join(page.read_text() for page in (site / "reference").rglob("*.html"))
    anchors = set(re.findall(r'<h\d id="([^"]+)"', pages))
    text = html.unescape(re.sub(r"<[^>]*>", "", pages))
    return [
        *(f"{path} has no entry" for path in public_names() if path not in anchors),
        *(f"the reference shows {wrapper}" for wrapper in WRAPPERS if wrapper in text),
    ]


if __name__ == "__main__":
    action, folder = sys.argv[1:]
    if action == "write":
        write(Path(folder))
    elif action == "index":
        for each in Path(folder).resolve().rglob("*.md"):
            each.write_text(indexed(each))
    else:
        sys.exit("\n".join(faults_of(Path(folder))) or 0)
