"""The part of `assert_survives_crashes` that runs inside the actor under test, and kills that actor's process.

The *probe* reports each call, commit and warning to the monitor actor (monitor.py). Before and after a commit, and at
the end of a call, it waits for the monitor's answer, and sends its own process SIGKILL if the run has to crash there.

`attach_probe` wraps the methods of the subclass that Ray has made for one run. The user's class stays as it is.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import logging
import os
import reprlib
import signal
from collections.abc import Iterator
from typing import Any

from raft_actors.addons.durable_actors.calls.methods import WRAPPED, is_generator, within
from raft_actors.addons.durable_actors.process import actor_internals, probing
from raft_actors.addons.durable_actors.process.ray_process import StreamFailed
from raft_actors.addons.durable_actors.state.changes.attributes import saved_attributes
from raft_actors.addons.durable_actors.state.warnings.losses import find_losses
from raft_actors.addons.durable_actors.survival.monitor import CONSTRUCTOR, LISTED_MAX
from raft_actors.addons.durable_actors.wrapping.wrappers import SETTINGS, instance_of
from raft_actors.backends import MONITOR_TIMEOUT_S, crash_test_store, monitor_name
from raft_actors.kv.errors import Interrupted
from raft_actors.network.actors import find_actor, result_of, runtime_context


@functools.cache
def monitor_of_job() -> Any:
    return find_actor(monitor_name(str(crash_test_store())))


def _send_event(event: str, *details: object) -> Any:
    """Sends an event of `CrashMonitor`, and returns the reference to its answer. Ray keeps the events in order."""
    return monitor_of_job().hear.remote(runtime_context().namespace, event, *details)


def ask_monitor(event: str, *details: object) -> bool:
    """Sends an event, and returns whether this process has to crash."""
    return bool(result_of(_send_event(event, *details), MONITOR_TIMEOUT_S))


class _Probe(logging.Handler, probing.CrashProbe):
    """The `CrashProbe` of this process."""

    allows_write_behind = False

    def __init__(self, *, is_plain: bool) -> None:
        super().__init__(logging.WARNING)
        self.is_plain = is_plain
        self.call_numbers = itertools.count()
        self.facade: object = None
        """The object that Ray has created for the actor."""

    def pass_point(self, event: str, *details: object) -> None:
        """Returns only if this is not the run's crash point."""
        if ask_monitor(event, *details):
            try:
                self._report_losses()
            finally:
                os.kill(os.getpid(), signal.SIGKILL)

    def _report_losses(self) -> None:
        """This is the last moment at which the live attributes can be compared with their pickles."""
        if (instance := instance_of(self.facade)) is not None and instance.live is not None:
            actor = instance.live.actor
            saved = saved_attributes(actor, getattr(actor, SETTINGS).transient)
            losses = find_losses([(f"self.{name}", value) for name, value in saved.items()], actor)
            ask_monitor("losses", [str(loss) for loss in itertools.islice(losses, LISTED_MAX) if loss.cause])

    def before_commit(self) -> None:
        self.pass_point("before_commit")

    def after_commit(self) -> None:
        self.pass_point("after_commit")

    def note_needs_decorator(self) -> None:
        ask_monitor("needs_decorator")

    def emit(self, record: logging.LogRecord) -> None:
        _send_event("warning", record.getMessage())


@functools.cache
def _installed_probe(is_plain: bool) -> _Probe:
    probing.probe = probe = _Probe(is_plain=is_plain)
    logging.getLogger("raft_actors.kv").addHandler(probe)
    return probe


@contextlib.contextmanager
def _reporting(is_plain: bool, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[None]:
    """Reports the start and the end of one call to the monitor. The process may be killed at the end."""
    probe = _installed_probe(is_plain)
    probe.facade, args = args[0], args[1:]
    number, is_interrupted = next(probe.call_numbers), False
    _send_event("call", number, _call_text(name, args, kwargs))
    try:
        yield
    except (Interrupted, StreamFailed) as failure:
        is_interrupted = isinstance(failure, Interrupted) or isinstance(failure.__cause__, Interrupted)
        raise
    finally:
        probe.pass_point("answer", number, is_interrupted)


def _call_text(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    if name == "__init__":  # its arguments may be secrets
        return CONSTRUCTOR
    arguments = [*map(reprlib.repr, args), *(f"{key}={reprlib.repr(value)}" for key, value in kwargs.items())]
    return f"{name}({', '.join(arguments)})"


def attach_probe(rays_class: type, *, is_plain: bool) -> None:
    """Makes the actors of Ray's subclass report to the monitor. `is_plain`: they also ignore `kv.durable`."""
    for name, entry in inspect.getmembers(rays_class, inspect.isfunction):
        if hasattr(entry, WRAPPED) and name != "__del__":
            # Ray's subclass of a durable class may have an async form of a sync method, which a plain object lacks.
            method = getattr(actor_internals.users_class(rays_class), name) if is_plain else entry
            reported = within(functools.partial(_reporting, is_plain, name), method)
            setattr(rays_class, name, method if is_plain and is_generator(method) else reported)
