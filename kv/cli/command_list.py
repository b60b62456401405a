"""The commands of `raft-kv`, and where each is defined.

Importing Ray takes many times as long as printing a help text. So `raft-kv --help` reads only this list, and
`raft-kv get --help` also imports the module of `get`. Such a module imports whatever needs Ray inside its functions.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import click

from raft_actors.kv.cli.plugins import PACKAGES

SECTIONS: Final[Mapping[str, Sequence[tuple[str, str, str]]]] = {
    "Start and stop": [
        ("demo", ".demo", "Run a demonstration of fault tolerance."),
        ("start", ".stores", "Start a store, or connect to it if it is running."),
        ("list", ".stores", "List the stores on the Ray cluster."),
        ("shutdown", ".stores", "Stop a store and keep its data."),
    ],
    "Keys and values": [
        ("get", ".keys", "Print the value of a key."),
        ("put", ".keys", "Set the value of a key."),
        ("append", ".keys", "Append to the value of a key."),
        ("delete", ".keys", "Delete a key."),
        ("scan", ".keys", "List keys and their values."),
        ("count", ".keys", "Count the keys that start with a prefix."),
        ("delete-prefix", ".keys", "Delete all keys that start with a prefix."),
        ("watch", ".keys", "Print changes to keys as they happen."),
        ("quota", ".keys", "Show or set the store's size limit."),
    ],
    "Locks and queues": [
        ("names", ".keys", "List locks, queues and other named objects."),
        ("locks", ".keys", "Show who holds and who waits for each lock."),
        ("unlock", ".keys", "Release a lock by force."),
        ("queue", ".keys", "Show a queue's items, or retry or delete failed ones."),
    ],
    "Monitoring": [
        ("status", ".stores", "Show the status of each member."),
        ("top", ".top", "Show live request rates, latencies and member load."),
        ("doctor", ".stores", "Check nodes, members, data and security for problems."),
        ("bench", ".bench", "Measure the store's throughput and latency, also under faults."),
    ],
    "Members": [
        ("member", ".members", "List, add, remove or replace members."),
        ("move-leader", ".members", "Transfer leadership to another member."),
        ("restart-member", ".stores", "Restart members that stopped after a failure."),
    ],
    "Import and export": [
        ("load", ".load", "Import keys and values from a file."),
        ("dump", ".backup", "Export keys, values and queue items as text."),
    ],
    "Backup and recovery": [
        ("snapshot", ".backup", "Save a store to a backup file, or restore one."),
        ("archive", ".archives", "Inspect, verify or delete a store's archive."),
        ("flush", ".stores", "Upload all acknowledged writes to the archive now."),
        ("recover", ".backup", "Rebuild a store that has lost most of its members."),
    ],
    **{
        section.title: [(name, f"{package}.commands", summary) for name, summary in section.summaries.items()]
        for package, section in PACKAGES.items()
    },
}
"""The sections of `raft-kv --help`. A row has a command's name, its module, and the first line of its docstring."""

_MODULES: Final = {name: module for rows in SECTIONS.values() for name, module, _ in rows}


class ListedCommands(Mapping[str, click.Command]):
    """The commands by name. Looking one up imports its module."""

    def __getitem__(self, name: str) -> click.Command:
        module = importlib.import_module(_MODULES[name], __package__)
        [command] = (each for each in vars(module).values() if isinstance(each, click.Command) and each.name == name)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(_MODULES)

    def __len__(self) -> int:
        return len(_MODULES)
