"""`Row`: one test of the catalogue, with the group size, network and limits that it needs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raft_actors.config import RaftConfig
from tests.support.catalogue.lab import Lab


def config_of(**knobs: int | None) -> RaftConfig:
    """Returns a config with these settings. None keeps a default."""
    return RaftConfig(**{name: value for name, value in knobs.items() if value is not None})


@dataclass(frozen=True, slots=True)
class Row:
    """A test function and its setup."""

    play: Callable[[Lab], None]
    size: int
    """Members of the group."""
    real_time: bool = False
    """Needs real time or real processes: runs on Ray in `make test-rest`. All rows run in worlds, and on Ray in
    `make campaign NAME=catalogue`."""
    unreliable: bool = False
    """labrpc's unreliable network, for all of the row. On every one calls over cut links fail late (`long_delays`)."""
    snapshot_log_bytes: int | None = None
    """Size at which logs are cut; None: the default, which these rows never reach."""
    append_entries_max: int | None = None
    """Entries in one message; None: the default, with which what these rows offer at once travels in one."""
    from_the_start: bool = False
    """Whether the row needs a new group. Other rows can reuse one."""

    @property
    def config(self) -> RaftConfig:
        """The config of the row's group."""
        return config_of(snapshot_log_bytes=self.snapshot_log_bytes, append_entries_max=self.append_entries_max)

    @property
    def name(self) -> str:
        """The name of the original test."""
        return self.play.__name__


def rows(*listed: Row) -> tuple[Row, ...]:
    """Returns the rows, and asserts that their names are unique."""
    names = [row.name for row in listed]
    assert len(names) == len(set(names)), f"a row is there twice: {sorted(names)}"
    return listed
