"""Marks the threads of a simulation, in which a client from before the simulation must not reach its store."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Final

from raft_actors.common.clock import ClientRuntime
from raft_actors.errors import ConfigError


class _ThisThread(threading.local):
    task: Any = None
    """The `TaskProcess` whose thread this is."""
    note_misuse: Callable[[Exception], object] | None = None
    """Set in a task, in a scenario of `explore`, and in the threads that they start. Such a thread reaches no real Ray,
    and reports its rejected Ray calls here (ray_calls/gate.py)."""


this_thread: Final = _ThisThread()


def real_store_rejected(call: str, advice: str) -> ConfigError:
    return ConfigError(f"{call} would reach a store that is not simulated, so nothing happened: {advice}")


def reject_real_client(runtime: ClientRuntime) -> None:
    """Raises `ConfigError` for a client from before the simulation.

    It is the `thread_guard` of a task, of a scenario of `explore`, and of the threads that they start. Other threads
    keep the clients that they have, for example to renew a real lease.
    """
    if runtime.is_simulated:
        return
    advice = "use sim.connect, or kv.connect in a task, and keep no client in a global or a cache"
    rejection = real_store_rejected("this client", advice)
    if this_thread.note_misuse is not None:
        this_thread.note_misuse(rejection)
    raise rejection
