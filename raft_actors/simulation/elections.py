"""The rules and timeouts of elections that only a simulation accepts.

`RaftConfig` rejects timeouts with which a real group would often have no leader, and has no way to switch off pre-vote
or check quorum. An experiment wants exactly these cases. None of them endangers safety (core/election.py).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from raft_actors.common.checks import each, number
from raft_actors.config import RaftConfig
from raft_actors.core.settings import CoreSettings
from raft_actors.errors import ConfigError

WHOLE_MS: Final = number("a whole number of milliseconds above 0", lambda ms: type(ms) is int and ms > 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedRaftConfig(RaftConfig):
    """The settings of a simulation's members. Only `with_elections` creates them, and no user receives them."""

    pre_vote: bool
    check_quorum: bool

    def __post_init__(self) -> None:
        """Replaces the checks of `RaftConfig`, which all settings but the timeouts have passed already."""
        if self.heartbeat_interval_ms > self.election_timeout_ms_min:  # core/log_time.py would take it for a pause
            raise ConfigError(
                f"heartbeat_interval_ms={self.heartbeat_interval_ms} is above the shortest election timeout, "
                f"{self.election_timeout_ms_min} ms, so TTLs and leases would last too long: pass a "
                f"heartbeat_interval_ms of at most {self.election_timeout_ms_min}, best a quarter of that"
            )

    def core(self) -> CoreSettings:
        return replace(RaftConfig.core(self), pre_vote=self.pre_vote, check_quorum=self.check_quorum)


def check_timeout_range(name: str, value: object) -> tuple[int, ...]:
    bounds = each(WHOLE_MS)(name, value)
    if len(bounds) != 2 or bounds[0] > bounds[1]:
        raise ConfigError(f"{name} must be the least and the most milliseconds, in this order: write {name}=(150, 300)")
    return tuple(bounds)


def with_elections(
    config: RaftConfig,
    *,
    pre_vote: bool,
    check_quorum: bool,
    election_timeout_ms: tuple[int, int] | None,
    heartbeat_interval_ms: int | None,
) -> RaftConfig:
    """Returns the config with these arguments of `simulate` applied."""
    settings = config.to_dict()
    if election_timeout_ms is not None:
        least_ms, most_ms = election_timeout_ms
        settings.update(election_timeout_ms_min=least_ms, election_timeout_ms_max=most_ms, check_quorum_ms=most_ms)
    if heartbeat_interval_ms is not None:
        settings.update(heartbeat_interval_ms=heartbeat_interval_ms)
    return SimulatedRaftConfig(**settings, pre_vote=pre_vote, check_quorum=check_quorum)
