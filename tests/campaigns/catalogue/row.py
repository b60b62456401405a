"""A row of the catalogue as data: what it does, to which group, on which network.

Here:   `Row`; the configuration of its group.
Never:  what rows do (rows_*.py), how groups are made (ray_lab.py, sim_lab.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raft_actors.config import RaftConfig
from tests.campaigns.catalogue.lab import Lab


def config_of(**knobs: int | None) -> RaftConfig:
    """Of a group with these knobs; None: the default."""
    return RaftConfig(**{name: value for name, value in knobs.items() if value is not None})


@dataclass(frozen=True, slots=True)
class Row:
    """One row, by the name that the reference gives it."""

    play: Callable[[Lab], None]
    size: int
    """Members of the group."""
    real_time: bool = False
    """Needs real time or real processes: runs on Ray in `make test-all`. All rows run in worlds, and on Ray in
    `make campaign NAME=catalogue`."""
    unreliable: bool = False
    """labrpc's unreliable network, for all of the row. On every one calls over cut links fail late (`long_delays`)."""
    snapshot_log_bytes: int | None = None
    """Size at which logs are cut; None: the default, which these rows never reach."""
    append_entries_max: int | None = None
    """Entries in one message; None: the default, with which what these rows offer at once travels in one."""
    from_the_start: bool = False
    """Means the first things that happen to a group. Others may play with one that has been through some rows."""

    @property
    def config(self) -> RaftConfig:
        """Of its group."""
        return config_of(snapshot_log_bytes=self.snapshot_log_bytes, append_entries_max=self.append_entries_max)

    @property
    def name(self) -> str:
        """As in the reference."""
        return self.play.__name__


def rows(*listed: Row) -> tuple[Row, ...]:
    """These, each name once."""
    names = [row.name for row in listed]
    assert len(names) == len(set(names)), f"a row is there twice: {sorted(names)}"
    return listed
