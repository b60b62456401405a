"""Writes the generated parts of the reference, and checks the built site. Runs where the package is installed.

python docs/site/generate.py write FOLDER    one file for each `<!-- generated: NAME -->` of a page
python docs/site/generate.py check SITE      every public name is documented, and no internal wrapper shows
"""

from __future__ import annotations

import html
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import click

import raft_actors
from raft_actors import analysis, faults, kv, optuna, serve, storage
from raft_actors.addons.durable_actors.monitoring.metrics import ACTOR_METRICS, COLLECTION_METRICS
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.cluster.keeper.metrics import METRICS
from raft_actors.kv import testing
from raft_actors.kv.cli.main import cli as raft_kv
from raft_actors.recording.schema import FRAMES, Column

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
FIRST = (kv.durable, kv.entities, kv.send, kv.start, kv.connect, kv.Config)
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


def serve_names() -> list[str]:
    """The names that only `serve` has. They are not imported, because `Adapter` needs `ray[serve]`."""
    return [f"{serve.__name__}.{name}" for name in serve.__all__ if name not in kv.errors.__all__]


def is_error(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Exception)


def part_of(path: str, value: object) -> str:
    if is_error(value):
        return "exceptions"
    if any(value is each for each in SETTINGS):
        return "configuration"
    if value is kv.Client or value is kv.AsyncClient:
        return "client"
    if ".simulation." in getattr(value, "__module__", "") or value is raft_actors.Rules:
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
                options = "members: false, docstring_section_style: table"  # their docstrings list every setting
            if any(value is each for each in OVERLOADED):
                options = "show_overloads: false"  # they would repeat the arguments before the text
            part = part_of(path, value)
            parts[part] += directive(part, path, options)
    # A persister's names follow the others, with its errors, which it raises and no caller has to handle.
    parts["groups"] += directive("groups", storage.__name__, "members: false")
    for name in storage.__all__:
        parts["groups"] += directive("groups", f"{storage.__name__}.{name}", "inherited_members: false")
    for path in serve_names():
        options = "members: false" if path.endswith("Config") else "inherited_members: false"
        parts["serve"] += directive("serve", path, options)
    return parts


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


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, ("---",) * len(head), *rows))


def error_tree() -> str:
    """A table with each class below its base class. The texts are the first two paragraphs of the docstrings."""
    paths = public_errors()

    def rows(error: type[raft_actors.RaftActorsError], depth: int) -> Iterator[tuple[str, ...]]:
        when, advice = (" ".join(each.split()) for each in (error.__doc__ or "").split("\n\n")[:2])
        name = f"{'&emsp;' * depth}[`{error.__name__}`][{paths[error]}]"
        retryable = "yes" if error.default_retryable else "no"
        yield name, when, error.default_outcome, retryable, advice.removeprefix("What to do: ")
        for child in sorted((each for each in paths if each.__bases__[0] is error), key=lambda each: each.__name__):
            yield from rows(child, depth + 1)

    head = ("error", "when it is raised", "outcome", "retryable", "what to do")
    return table(head, rows(raft_actors.RaftActorsError, 0))


def column_tables() -> str:
    """A heading and a table for each frame of a recorded run."""

    def row(column: Column) -> tuple[str, ...]:
        kind = ("Int64" if column.is_member else column.kind.value) + (f", {column.unit}" if column.unit else "")
        values = f" ({', '.join(column.values)})" if column.values else ""
        return f"`{column.name}`", kind, column.meaning + values

    return "\n".join(
        f"### `run.{frame.name}`\n\n{frame.meaning.capitalize()}.\n\n"
        + table(("column", "type, unit", "meaning"), map(row, frame.columns))
        for frame in FRAMES.values()
    )


def metric_tables() -> dict[str, str]:
    """Ray adds the prefix `ray_` to each name."""
    of_store = [(f"`ray_{name}`", meaning) for name, meaning in METRICS.items()]
    of_actors = [(name, meaning, ("class_name", *labels)) for name, (meaning, labels) in ACTOR_METRICS.items()]
    of_actors += [(name, meaning, ("collection",)) for name, meaning in COLLECTION_METRICS.values()]
    return {
        "store-metrics": table(("metric", "meaning"), of_store),
        "actor-metrics": table(
            ("metric", "meaning", "labels beside `group`"),
            ((f"`ray_{name}`", meaning, ", ".join(labels)) for name, meaning, labels in of_actors),
        ),
    }


def help_texts(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[str]:
    context = click.Context(command, parent, name, terminal_width=88, **command.context_settings)
    yield f"{'###' if parent else '##'} {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    for child_name, child in sorted(getattr(command, "commands", {}).items()):
        if not child.hidden:
            yield from help_texts(child, child_name, context)


def generated_parts() -> dict[str, str]:
    commands = [*help_texts(raft_kv, "raft-kv"), *help_texts(raft_analysis, "raft-analysis")]
    tables = {"errors": error_tree(), "columns": column_tables(), **metric_tables()}
    return entries() | tables | {"command-line": "\n".join(commands)}


def write(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in generated_parts().items():
        (folder / f"{name}.md").write_text(text)


def lacks_docstring(value: object) -> bool:
    """Whether this is a function or a class without a docstring. A constant's docstring is not kept at run time."""
    return (inspect.isfunction(value) or inspect.isclass(value)) and not value.__doc__


def faults_of(site: Path) -> list[str]:
    pages = "".join(page.read_text() for page in (site / "reference").rglob("*.html"))
    anchors = set(re.findall(r'<h\d id="([^"]+)"', pages))
    text = html.unescape(re.sub(r"<[^>]*>", "", pages))
    return [
        *(f"{path} has no entry" for path in (*public_names(), *serve_names()) if path not in anchors),
        *(f"{path} has no docstring" for path, value in public_names().items() if lacks_docstring(value)),
        *(f"the reference shows {wrapper}" for wrapper in WRAPPERS if wrapper in text),
    ]


if __name__ == "__main__":
    action, folder = sys.argv[1:]
    if action == "write":
        write(Path(folder))
    else:
        sys.exit("\n".join(faults_of(Path(folder))) or 0)
