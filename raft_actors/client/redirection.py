"""Keeps code that runs in a simulation away from real stores. Outside `sim.task` and `explore`, it does nothing.

A worker finds its store by name, as in `kv.connect("jobs")`. In a simulated task, that means the simulated store.
While `explore` runs a scenario, a name means no store anywhere else: a run that used a real store, or a test's store in
memory, would pass without having met a fault, and might change real data.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NoReturn, Protocol, TypeVar

from raft_actors.errors import ConfigError

C = TypeVar("C")


class RedirectingTask(Protocol):
    """What `connect`, `start` and `shutdown` need of the task that calls them."""

    def connect(self, kind: type[C], **options: Any) -> C:
        """Returns a new client of the simulated store. `options` are those of `Simulation.connect`."""

    def use_store(self, name: str | None, *, delete_data: bool = False) -> None:
        """Raises `UnsupportedEnvironment` for a second store, and for one that was deleted."""


class _ThisThread(threading.local):
    task: RedirectingTask | None = None
    rejects_real_clients = False
    """True in a task, and in a scenario of `explore`. Other threads keep the clients that they have, for example to
    renew a real lease."""
    note_misuse: Callable[[Exception], object] | None = None
    """Set in the same threads, and in those that they start. Such a thread reaches no real Ray, and reports its
    rejected Ray calls here (simulation/ray_calls/gate.py)."""


this_thread: Final = _ThisThread()
_listeners: Final[list[Callable[[ConfigError], object]]] = []
"""One for each block of `without_real_stores`."""


def reject_real_store(call: str) -> None:
    """Raises `ConfigError` in a simulated task, and in every thread during `without_real_stores`."""
    if this_thread.task is not None:
        advice = "in a task, only connect, start and shutdown mean the simulated store"
    elif _listeners:
        advice = "while explore runs, use sim.connect, or run the code that makes this call with sim.task"
    else:
        return
    _reject(call, advice)


def reject_real_client() -> NoReturn:
    """Raises `ConfigError` for a client from before the simulation."""
    _reject("this client", "use sim.connect, or kv.connect in a task, and keep no client in a global or a cache")


def _reject(call: str, advice: str) -> NoReturn:
    rejection = ConfigError(f"{call} would reach a store that is not simulated, so nothing happened: {advice}")
    for listener in _listeners:
        listener(rejection)
    raise rejection


@contextmanager
def without_real_stores(on_rejection: Callable[[Exception], object]) -> Iterator[None]:
    """`on_rejection` gets each error of `reject_real_store` and of a Ray call, because the caller may swallow it."""
    before = this_thread.rejects_real_clients, this_thread.note_misuse
    _listeners.append(on_rejection)
    try:
        this_thread.rejects_real_clients, this_thread.note_misuse = True, on_rejection
        yield
    finally:
        this_thread.rejects_real_clients, this_thread.note_misuse = before
        _listeners.remove(on_rejection)
