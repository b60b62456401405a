"""Builds `GroupOptions` for tests that start no Ray actor."""

from __future__ import annotations

from typing import Any

from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.config import RaftConfig
from raft_actors.server.actor import ApplicationActor
from tests.support.server.builders import Journal


def options_of(members: int, **others: Any) -> GroupOptions:
    """Of group "g"; nothing is ever opened."""
    options: dict[str, Any] = {
        "config": RaftConfig(),
        "data_dir": "/data",
        "placement": None,
        "allow_unsafe_data_dir": False,
        "machine": lambda settings: Journal(),
        "application": ApplicationActor,
        "settings": b"",
        "open_storage": _no_storage,
        "record_dir": None,
    }
    return GroupOptions(group="g", members=members, **{**options, **others})


def _no_storage(*_: Any, **__: Any) -> Any:
    raise AssertionError("no member is opened here")
