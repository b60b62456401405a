"""The list of the parts that are built on the store and add to `raft-kv`, and what such a part can add.

A plugin is imported only when it is needed. So `raft-kv status` loads none, and `raft-kv actors`, `--help`, `doctor`,
`demo` and the `load` of a dump load them all.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, TypeVar

import click

from raft_actors.kv.cli.input_files import InputItem
from raft_actors.kv.client import Client

MODULES: Final[Sequence[str]] = [
    "raft_actors.kv.durable_actors.cli.plugin",
]
"""Each of these modules defines `PLUGIN`."""

T = TypeVar("T")


class DemoOutcome(Protocol):
    """The result of a step of the demo. Its `str` is a line of the demo's last words."""

    def faults(self) -> Iterable[str]:
        """Returns a sentence for each check that has failed."""


class Plugin(NamedTuple):
    section: str
    """The title of the commands in `raft-kv --help`."""
    commands: Sequence[click.Command]
    examine: Callable[[str, bool, float], tuple[list[str], list[str]]]
    """For `raft-kv doctor`: takes the store's name, whether its keys can be read, and a timeout in seconds. Returns the
    problems and the risks."""
    check_dump: Callable[[Client, Iterable[InputItem], float], set[str]]
    """For `raft-kv load`, before it writes: takes a trusted dump's keys, and a timeout in seconds for each read.
    Returns the keys to leave out, or raises to prevent the load."""
    demo_title: str
    """Completes the sentence "The demo failed while ..."."""
    demo_step: Callable[[Client], DemoOutcome]


def plugins() -> list[Plugin]:
    return [importlib.import_module(name).PLUGIN for name in MODULES]


class _Collected(Mapping[str, T]):
    """The items that `items_of` returns for all plugins. Imports the plugins only when it is read."""

    def __init__(self, items_of: Callable[[Plugin], Mapping[str, T]]) -> None:
        self._items_of = items_of

    def _items(self) -> dict[str, T]:
        return {name: item for plugin in plugins() for name, item in self._items_of(plugin).items()}

    def __getitem__(self, name: str) -> T:
        return self._items()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._items())

    def __len__(self) -> int:
        return len(self._items())


COMMANDS: Final = _Collected(lambda plugin: {str(command.name): command for command in plugin.commands})
SECTIONS: Final = _Collected(lambda plugin: {plugin.section: [str(command.name) for command in plugin.commands]})
