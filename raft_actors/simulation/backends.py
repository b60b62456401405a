"""Keeps code that runs in a simulation away from real stores. Outside `sim.task` and `explore`, it does nothing.

A worker finds its store by name, as in `kv.connect("jobs")`. In a simulated task, that means the simulated store.
While `explore` runs a scenario, a name means no store anywhere else: a run that used a real store, or a test's store in
memory, would pass without having met a fault, and might change real data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NoReturn

from raft_actors.backends import Precedence, ProvidedBackend, StoreBackend, install, installed_backends, uninstall
from raft_actors.client.shared_client import thread_guard
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.network.names import SIMULATED
from raft_actors.simulation.threads import real_store_rejected, reject_real_client, this_thread


class _InTasks(ProvidedBackend):
    """Claims every name in a task's thread. It stays installed, because such a thread can outlive its simulation."""

    precedence = Precedence.SIMULATED_TASK

    def claims(self, store: str | None) -> bool:
        return this_thread.task is not None

    def admit(self, call: str) -> None:
        if call not in _SIMULATED_CALLS:
            _reject(call, "in a task, only connect, start, shutdown and membership mean the simulated store")

    def connect[T](self, kind: Callable[..., T], name: str, *_: Any, label: object, **options: Any) -> T:  # type: ignore[override]
        this_thread.task.use_store(name)
        return this_thread.task.connect(kind, **options)  # type: ignore[no-any-return]  # with the task's label

    def adopt(self, options: GroupOptions, config: object) -> None:
        this_thread.task.use_store(options.group)
        this_thread.task.adopt_start(options)

    def membership(self, name: str) -> Any:
        this_thread.task.use_store(name)
        return this_thread.task.membership

    def stop(self, name: str, **options: Any) -> None:
        this_thread.task.use_store(None if name == SIMULATED else name, delete_data=options["delete_data"])


IN_TASKS: Final = _InTasks()
_SIMULATED_CALLS: Final = {
    f"{api}.{call}" for api in ("kv", "raft_actors") for call in ("start", "connect", "shutdown", "membership")
}


class _NoStores(StoreBackend):
    """Claims every name in every thread, and rejects every call."""

    precedence = Precedence.EXPLORE

    def __init__(self, on_rejection: Callable[[Exception], object]) -> None:
        self.on_rejection = on_rejection

    def admit(self, call: str) -> None:
        _reject(call, "while explore runs, use sim.connect, or run the code that makes this call with sim.task")


def _reject(call: str, advice: str) -> NoReturn:
    rejection = real_store_rejected(call, advice)
    for backend in installed_backends():
        if isinstance(backend, _NoStores):
            backend.on_rejection(rejection)
    raise rejection


@contextmanager
def without_real_stores(on_rejection: Callable[[Exception], object]) -> Iterator[None]:
    """`on_rejection` gets the error of each rejected call, also of a Ray call, because the caller may swallow it."""
    before = thread_guard.reject, this_thread.note_misuse
    install(backend := _NoStores(on_rejection))
    try:
        thread_guard.reject, this_thread.note_misuse = reject_real_client, on_rejection
        yield
    finally:
        thread_guard.reject, this_thread.note_misuse = before
        uninstall(backend)
