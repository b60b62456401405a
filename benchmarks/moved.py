"""Imports a module of the product in a side's process, whose tree may be an older commit with other package names."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Final

import raft_actors

NAMES_UNTIL_3_2: Final = {"addons.durable_actors": "kv.durable_actors", "server": "application"}


def product_module(package: str, module: str) -> ModuleType:
    """Imports `raft_actors.PACKAGE.MODULE`, from the package's earlier name if this tree lacks the current one."""
    # Trying the import would not do: the hook of an editable install finds a missing package in the working tree.
    is_current = Path(raft_actors.__file__).parent.joinpath(*package.split("."), "__init__.py").exists()
    return import_module(f"raft_actors.{package if is_current else NAMES_UNTIL_3_2[package]}.{module}")
