"""The settings of a queue of tasks: those of Serve's `TaskProcessorConfig`, and the adapter's own."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Final, Self

from raft_actors.common.checks import Check, checked, number
from raft_actors.errors import ConfigError

DAY_S: Final = 86_400
YEAR_S: Final = 365 * DAY_S
RETRIES_MAX: Final = 100
"""The highest `max_retries`. The queue gives up on an item after 255 claims, and the consumer must give up sooner."""


def seconds_between(least_s: float, most_s: float) -> Check:
    """Returns the check of this range."""
    return number(f"seconds from {least_s:,} to {most_s:,}", lambda s: least_s <= s <= most_s)


def _check_backoff(name: str, backoff_s: object) -> tuple[float, float]:
    match backoff_s:
        case [first_s, longest_s]:
            first_s = seconds_between(0, YEAR_S)(f"{name}[0]", first_s)
            return first_s, seconds_between(first_s, YEAR_S)(f"{name}[1]", longest_s)
        case _:
            raise ConfigError(
                f"{name}={backoff_s!r} must be the first and the longest pause before a retry, in seconds, such as "
                "(1, 60)"
            )


@checked(
    result_ttl_s=seconds_between(0.001, YEAR_S),
    backoff_s=_check_backoff,
    ttl_s=seconds_between(5, DAY_S),
    time_limit=seconds_between(0.001, YEAR_S),
    timeout_s=seconds_between(0.001, DAY_S),
    store_full_timeout_s=seconds_between(0, YEAR_S),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterConfig:
    """The `adapter_config` of a `TaskProcessorConfig`. You can also pass a dict with these keys.

    Attributes:
        store: The name of a store that was started with `kv.start`. Default: "default".
        result_ttl_s: Seconds for which a finished task's status and result are kept. Default: a day.
        backoff_s: The first and the longest pause before a retry, in seconds. The pause doubles after each run that
            raises. Default: `(1, 60)`.
        ttl_s: Seconds after a replica's death until another replica gets its tasks, from 5 to a day. This does not
            limit a task's duration, but a handler that holds the GIL for this long loses its task. Default: 15.
        time_limit: Seconds that one run of a handler may take, unless the task has its own `time_limit`. A longer run
            fails with `TaskFailed`. The consumer's setting applies, not the producer's. Default: None, no limit.
        timeout_s: Seconds that enqueueing a task, reading its status or cancelling it may take. None is rejected,
            because a replica must notice that the store is down. Default: 10.
        store_full_timeout_s: Seconds that a replica waits for free space when the store is full. After that, results
            and dead letters that do not fit are dropped, so that the queue drains. None is rejected. Default: 60.
        allow_pickle: Whether arguments, results and exceptions may be pickled and unpickled. Default: True.

    Raises:
        ConfigError: A setting is out of its range.
    """

    store: str = "default"
    result_ttl_s: float = DAY_S
    backoff_s: tuple[float, float] = (1, 60)
    ttl_s: float = 15
    time_limit: float | None = None
    timeout_s: float = 10
    store_full_timeout_s: float = 60
    allow_pickle: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueConfig:
    """A validated `TaskProcessorConfig` that does not depend on Serve."""

    queue_name: str
    adapter_config: AdapterConfig
    max_retries: int = 3
    failed_task_queue_name: str | None = None
    unprocessable_task_queue_name: str | None = None

    @classmethod
    def of(cls, config: Any) -> Self:
        """Reads a `TaskProcessorConfig`. Raises `ConfigError`."""
        given = {field.name: getattr(config, field.name) for field in fields(cls)}
        given["adapter_config"] = _adapter_config(config.adapter_config)
        return cls(**given)

    def __post_init__(self) -> None:
        if type(self.max_retries) is not int or not 0 <= self.max_retries <= RETRIES_MAX:
            raise ConfigError(f"max_retries={self.max_retries!r} must be a whole number from 0 to {RETRIES_MAX}")
        if self.queue_name in (self.failed_task_queue_name, self.unprocessable_task_queue_name):
            raise ConfigError(
                f"the queue {self.queue_name!r} is its own dead-letter queue, so a failing task would be enqueued "
                "again forever: set failed_task_queue_name and unprocessable_task_queue_name to another queue, or None"
            )

    @property
    def runs_max(self) -> int:
        """The maximum number of times that a task's handler is called."""
        return 1 + self.max_retries

    def pause_s(self, run: int) -> float:
        """Returns the seconds between this run, counted from 1, and the next."""
        first_s, longest_s = self.adapter_config.backoff_s
        return min(first_s * 2.0 ** (run - 1), longest_s)


def _adapter_config(given: object) -> AdapterConfig:
    if isinstance(given, AdapterConfig):
        return given
    if not isinstance(given, Mapping):
        raise ConfigError(
            f"adapter_config is a {type(given).__name__}: pass an AdapterConfig or a dict, such as {{'store': 'jobs'}}"
        )
    known = [field.name for field in fields(AdapterConfig)]
    if unknown := [key for key in given if key not in known]:
        raise ConfigError(f"adapter_config has no setting {unknown[0]!r}: choose from {', '.join(known)}")
    return AdapterConfig(**given)
