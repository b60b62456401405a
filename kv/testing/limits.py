"""Lets a test's store adopt the limits that the code under test passes to `start`.

On Ray the first start creates the store with its limits. A test's store is older than that call, and may hold the
test's data, so its limits have to change while it runs. One rule decides: limits that are all at their defaults take
the start's values, and two different sets of limits, of which neither is the default, are an error.

Limits decide what a command does, so all members must change them at one index of the log, also when they replay it.
That index is the highest that any member has applied: no member has yet applied a later entry under the old limits, and
every write that follows the start gets a later one.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import fields, replace
from typing import Any, Final
from weakref import WeakSet

from raft_actors.config import RaftConfig
from raft_actors.core.entries import Entry
from raft_actors.errors import ConfigError
from raft_actors.kv.config import Config, Limits, without_quota
from raft_actors.kv.server.machine import KVMachine
from raft_actors.server.applier import Applier
from raft_actors.server.machine import StateMachine
from raft_actors.server.settings import HostLimits, SessionLimits

LOG: Final = logging.getLogger("raft_actors.kv")

DEFAULT_QUOTA: Final = Limits().state_bytes_max
RAFT_LIMITS: Final = ("proposal_bytes_max", "uncommitted_bytes_max")
"""The settings of `RaftConfig` that bound a command's size. The others are about timing, which the test decides."""


def adopted_config(in_force: Config, given: Config) -> Config:
    """Returns the config of a test's store after a start with `given`. Raises `ConfigError` if their limits differ."""
    return replace(
        in_force,
        limits=_adopted_limits(in_force.limits, given.limits),
        sessions=_adopted(in_force.sessions, given.sessions, SessionLimits()),
        raft=_adopted_raft(in_force.raft, given.raft),
    )


def _adopted_limits(in_force: Limits, given: Limits) -> Limits:
    """As on Ray, another quota gets only a warning. So a test can fill a small store, whatever the code asks for."""
    limits = _adopted(without_quota(in_force), without_quota(given), Limits())
    quota = given.state_bytes_max if in_force.state_bytes_max == DEFAULT_QUOTA else in_force.state_bytes_max
    if given.state_bytes_max not in (quota, DEFAULT_QUOTA):
        LOG.warning(
            "the test's store keeps its quota of %d bytes, not state_bytes_max=%d", quota, given.state_bytes_max
        )
    return replace(limits, state_bytes_max=quota)


def _adopted_raft(in_force: RaftConfig, given: RaftConfig) -> RaftConfig:
    def only_limits(config: RaftConfig) -> RaftConfig:
        return RaftConfig(**{name: getattr(config, name) for name in RAFT_LIMITS})

    adopted = _adopted(only_limits(in_force), only_limits(given), RaftConfig())
    return replace(in_force, **{name: getattr(adopted, name) for name in RAFT_LIMITS})


def _adopted[T: (Limits, SessionLimits, RaftConfig)](in_force: T, given: T, default: T) -> T:
    if given == default:
        return in_force
    if in_force not in (default, given):
        values = [(each.name, getattr(given, each.name), getattr(in_force, each.name)) for each in fields(given)]
        lines = [f"{name}: given {new!r}, running {old!r}" for name, new, old in values if new != old]
        raise ConfigError(
            f"the test's store has other limits than this start ({'; '.join(lines)}): pass the same limits to the "
            "test's store and to every start, or leave them out of the test's config",
            differences=lines,
        )
    return given


class AdoptedLimits:
    """The limits of a store in this process, and its members' appliers. Not thread-safe.

    `raft`, `limits` and `host` are changed in place, because the running members and the clients hold them. So `raft`
    must belong to this store alone. `limits` is None for a user's state machine.
    """

    def __init__(self, raft: RaftConfig, sessions: SessionLimits, limits: Limits | None) -> None:
        self.raft, self._sessions, self.limits = raft, sessions, limits and replace(limits)
        self.host = HostLimits(proposal_bytes_max=raft.proposal_bytes_max)
        self.changes: dict[int, tuple[SessionLimits, Limits | None]] = {}
        """By the index of the last entry before the change, oldest first."""
        self.applied_index_max = 0
        self._appliers = WeakSet[_AdoptingApplier]()

    def make_applier(self, machine: StateMachine, sessions: SessionLimits, _: object = None, *others: Any) -> Applier:
        """Takes the arguments of `Applier`, and replaces its `HostLimits`."""
        self._appliers.add(applier := _AdoptingApplier(self, machine, sessions, self.host, *others))
        return applier

    def adopt(self, raft: RaftConfig, sessions: SessionLimits, limits: Limits | None) -> None:
        """Takes the settings of a start. Raises `ConfigError`, and then changes nothing."""
        limits = self.limits and _adopted_limits(self.limits, limits or Limits())
        sessions, raft = _adopted(self._sessions, sessions, SessionLimits()), _adopted_raft(self.raft, raft)
        _overwrite(self.raft, raft)
        _overwrite(self.host, HostLimits(proposal_bytes_max=raft.proposal_bytes_max))
        if (sessions, limits) != (self._sessions, self.limits):
            self._sessions, self.changes[self.applied_index_max] = sessions, (sessions, limits)
            if limits is not None:
                _overwrite(self.limits, limits)
            for applier in self._appliers:
                applier.follow_changes()


def _overwrite(frozen: Any, values: Any) -> None:
    for each in fields(values):
        object.__setattr__(frozen, each.name, getattr(values, each.name))


class _AdoptingApplier(Applier):
    def __init__(self, adopted: AdoptedLimits, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._adopted = adopted

    def restore(self, chunks: Iterable[memoryview]) -> None:
        super().restore(chunks)
        self.follow_changes()

    def _apply_entry(self, entry: Entry, proposal: int | None) -> None:
        super()._apply_entry(entry, proposal)
        self.follow_changes()

    def follow_changes(self) -> None:
        """A snapshot holds the machine's limits, but not those of the sessions. A second call changes nothing."""
        self._adopted.applied_index_max = max(self._adopted.applied_index_max, self.applied_index)
        for index, (sessions, limits) in self._adopted.changes.items():
            if index <= self.applied_index:
                self._sessions.limits = sessions
            if index == self.applied_index and limits is not None and isinstance(self.machine, KVMachine):
                if (quota := self.machine.size_bytes_max) == DEFAULT_QUOTA:  # otherwise `set_quota` may have set it
                    quota = limits.state_bytes_max
                self.machine.set_limits(replace(limits, state_bytes_max=quota))
