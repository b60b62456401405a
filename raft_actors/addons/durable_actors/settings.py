"""Holds what the decorators of a durable class have declared, in two frozen dataclasses that every call consults.

`DurableSettings` holds and validates the arguments of `@kv.durable`. `Method` describes one method, and which of the
decorators `kv.once`, `kv.stale`, `kv.exclusive` and `kv.resumable` the method has. decorator.py documents both for
users.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from raft_actors.addons.durable_actors.store import TypeRule
from raft_actors.common.checks import DAY_S, number, rejection
from raft_actors.errors import ConfigError
from raft_actors.network.names import check_group

Migration: TypeAlias = Callable[[dict[str, Any], int], dict[str, Any]]
ActorConsistency: TypeAlias = Literal["linearizable", "lease"]

WRITE_BEHIND: Final = number(
    "seconds, above 0 and at most a day, or None to commit each call before its answer", lambda s: 0 < s <= DAY_S
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DurableSettings:
    """The settings of a durable class. `kv.durable` describes them. Raises `ConfigError`.

    Add a new field last, and with a default. A durable class may be pickled together with its settings, and such a
    pickle lists the fields' values by position."""

    store: str
    key: str | Callable[..., str] | None
    transient: frozenset[str]
    version: int
    migrate: Migration | None
    timeout_s: float
    allow_pickle: bool
    consistency: ActorConsistency
    keep_calls: int
    keep_bytes: int
    keep_after_start_s: float
    types: tuple[TypeRule, ...] = ()
    keep_large_calls: int = 100_000
    write_behind_s: float | None = None
    across_jobs: bool | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.store, str):
            raise ConfigError(f'store= is a {type(self.store).__name__}: give the store\'s name, as in store="jobs"')
        check_group(self.store)  # a store's name must be valid as the name of a Raft group
        if self.across_jobs is False and self.key is not None:
            raise ConfigError(
                "kv.durable: key= lets the next actor continue from the state, and across_jobs=False forbids that: "
                "remove one of the two"
            )
        if self.consistency not in ("linearizable", "lease"):
            raise ConfigError(
                f'kv.durable: consistency={self.consistency!r:.80} must be "linearizable" or "lease"; mark a method '
                "with @kv.stale if it may answer from old state"
            )
        for name in ("version", "keep_calls", "keep_large_calls", "keep_bytes"):
            value = getattr(self, name)
            if type(value) is not int or not 1 <= value < 2**63:
                raise ConfigError(f"kv.durable: {name}={value!r:.80} must be a whole number above 0")


def check_key(name: str, key: object) -> object:
    """The check of `key=`. Raises `ConfigError`."""
    if key == "" or not (isinstance(key, str) or callable(key)):
        raise ConfigError(rejection(name, key, "a str that is not empty, or a function that returns one"))
    return key


def checked_names(transient: Any) -> frozenset[str]:
    """Returns the attribute names of `transient=` as a set. Raises `ConfigError` if they are no collection of
    strings."""
    is_collection = isinstance(transient, tuple | list | set | frozenset)
    if not is_collection or not all(isinstance(name, str) for name in transient):
        raise ConfigError(
            f'kv.durable: transient={transient!r:.80} must be a tuple of attribute names, as in transient=("model",)'
        )
    return frozenset(transient)


@dataclass(frozen=True, slots=True, kw_only=True)
class Method:
    """A method of a durable class, with the options of its decorators. A method has at most one of them:

        decorator                          field set         runs_alone       may_commit_midway
        none                                                 if it is sync    if it is a generator
        `kv.stale`                         is_stale          if it is sync    if it is a generator
        `kv.exclusive`                     is_exclusive      yes              no
        `kv.once`                          once_by           yes              no
        `kv.resumable`                     is_resumable      if it is sync    yes
        `kv.resumable` on a generator      repeats_items     if it is sync    yes

    Add a new field last, because the pickle of a durable class lists the fields' values by position."""

    name: str
    function: Callable[..., Any]
    is_async: bool
    may_suspend: bool = False
    """False for a sync method, and for an async method without an `await`."""
    is_stale: bool = False
    is_exclusive: bool = False
    once_by: str | None = None
    """With `kv.once`, the name of the argument whose value is the call's id. None: the id is Ray's task id."""
    is_resumable: bool = False
    """Whether the method has `kv.resumable`, and is no generator (see `repeats_items`)."""
    is_generator: bool = False
    names_atomic: bool = False
    """Whether the method's own code uses the name `atomic`, and so probably has a `kv.atomic` block. Only warnings
    depend on this."""
    is_delivery: bool = False
    """Whether this is no method of the user's, but the library's delivery of messages (messages/delivery.py). Such a
    call has no caller and no call id."""
    repeats_items: bool = False
    """Whether this is a generator with `kv.resumable`: the user's promise that a second run yields the same items.
    `is_resumable` stays false, because it lets a call run again after some of its changes were committed, which a
    generator never does."""

    @property
    def may_run_again_after_items(self) -> bool:
        """Whether this generator may run again after a crash, although the caller has already got some of its items.
        That applies only to a call that has changed nothing."""
        return self.repeats_items or self.is_stale

    @property
    def runs_alone(self) -> bool:
        """Whether the method keeps the actor's mutex from its beginning to its end, so that no other call runs in
        between. If the method commits midway (`may_commit_midway`), this holds from one commit to the next."""
        return not self.is_async or self.is_all_or_nothing

    @property
    def is_all_or_nothing(self) -> bool:
        """Whether the method has `kv.exclusive` or `kv.once`. All changes of such a call are committed together."""
        return self.is_exclusive or self.once_by is not None

    @property
    def can_be_resumable(self) -> bool:
        """Whether a warning may advise `kv.resumable` for this method."""
        return not (self.is_all_or_nothing or self.is_generator)

    @property
    def may_commit_midway(self) -> bool:
        """Whether the method can commit, and let other calls run, without an `await`."""
        return self.is_resumable or self.is_generator
