"""The list of the parts that are built on the store and add to `raft-kv`, and what such a part can add.

A plugin is imported only when it is needed. So `raft-kv status` and `--help` load none, and `doctor`, `demo --all` and
the `load` of a dump load them all.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

if TYPE_CHECKING:
    from raft_actors.kv.cli.input_files import InputItem
    from raft_actors.kv.client import Client


class Section(NamedTuple):
    """A plugin's commands in `raft-kv --help`."""

    title: str
    summaries: Mapping[str, str]
    """The first line of each command's docstring, by the command's name."""


PACKAGES: Final[Mapping[str, Section]] = {
    "raft_actors.addons.durable_actors.cli": Section(
        "Durable actors",
        {
            "actors": "List the durable actors.",
            "actor": "Show or delete the stored state of a durable actor or entity.",
            "messages": "List, repeat or remove the messages of kv.send.",
            "copy-actor": "Copy the stored state of a durable actor to another key, or from another store.",
        },
    ),
}
"""In each of these packages, commands.py defines the commands, and plugin.py defines `PLUGIN`."""


class DemoOutcome(Protocol):
    """The result of a step of the demo. Its `str` is a line of the demo's last words."""

    def faults(self) -> Iterable[str]:
        """Returns a sentence for each check that has failed."""


class Plugin(NamedTuple):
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
    return [importlib.import_module(f"{package}.plugin").PLUGIN for package in PACKAGES]
