"""Decides whether a new actor may continue from the state that is saved under its name.

Suppose that two jobs each create an actor named "progress". The second job may be a retry of the first, and need its
state. Or it may be unrelated, and would skip all its work with that state. Only the user knows, and says so with
`across_jobs=`. Without that argument, the second actor ends with an error that *asks* for the argument.

The *manifest*, the key that describes the state, names the job of the actor that has last started with the state.
"""

from __future__ import annotations

from typing import Any, Final

from raft_actors.errors import ConfigError
from raft_actors.kv import stand_ins
from raft_actors.kv.durable_actors.advice import warn_once
from raft_actors.kv.durable_actors.errors import StateRejected
from raft_actors.kv.durable_actors.hosts.host import Host
from raft_actors.kv.durable_actors.layout import DELETE_IF_UNUSED, UNNAMED
from raft_actors.kv.durable_actors.settings import DurableSettings

CHOICES: Final = (
    "pass across_jobs=True to @kv.durable to continue from the state of an earlier job, or across_jobs=False to give "
    "each new actor a state of its own"
)


def chosen_key(settings: DurableSettings, host: Host, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str | None:
    """Returns the key that the class's arguments give this actor; None: the host's default. Raises `ConfigError`."""
    if settings.across_jobs and settings.key is None and not host.is_named:
        raise ConfigError(
            "this actor has across_jobs=True, but no name by which the next job could find its state: create the actor "
            "with .options(name=...), or pass key= to @kv.durable"
        )
    if settings.across_jobs is False:
        return host.private_key
    return settings.key(*args, **kwargs) if callable(settings.key) else settings.key


def has_to_ask(settings: DurableSettings, host: Host, key: str) -> bool:
    """Whether nothing shows that this actor is meant to continue in another job. Raises `HeadUnreachable`."""
    is_undecided = settings.across_jobs is None and settings.key is None
    return is_undecided and not key.startswith(UNNAMED) and not host.is_detached_in_namespace()


def question(class_name: str, key: str, *, is_in_use: bool) -> StateRejected:
    """`is_in_use`: whether the state's actor is alive. That actor would suffer from a deletion or a take-over."""
    if is_in_use:
        return StateRejected(
            f"a running actor of another job is using the durable state {key!r}, so this {class_name} has not started: "
            "give this actor a state of its own, by another name, or by across_jobs=False or key= in @kv.durable",
            outcome="not_done",
        )
    return StateRejected(
        f"another job has left a durable state under the name {key!r}, so this {class_name} has not started, and the "
        f"state is untouched: {CHOICES}, or {DELETE_IF_UNUSED}(store, {key!r})",
        outcome="not_done",
    )


def announce_question(settings: DurableSettings, class_name: str, key: str) -> None:
    """Warns now, because the next job may be an unattended retry. A test's store has no next job."""
    if not stand_ins.is_replaced(settings.store):
        warn_once(
            "%s keeps its state under the name %r, so in a later job it will not start unless you choose: " + CHOICES,
            class_name,
            key,
        )
