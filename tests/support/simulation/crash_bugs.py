"""Bugs that one crash shows, each in a scenario with up to 20 crash points, and each beside its correction."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import ray

from raft_actors import kv
from tests.support.simulation.planted_bugs import Bug, Program, Sim


def pay(is_fixed: bool) -> None:
    """A double payment."""
    store = kv.connect("bank", timeout_s=None)
    if is_fixed:
        store.transact(lambda t: t.get("paid") or (t.add(store.counter("payments")), t.put("paid", 1)))
    elif not store.get("paid"):
        store.counter("payments").add(1)
        store.put("paid", 1)


def pay_late(is_fixed: bool) -> None:
    """Has 20 crash points."""
    for order in range(4):
        store = kv.connect("bank", timeout_s=None)
        store.put(f"seen/{order}", True)
        store.put("latest", order)
    pay(is_fixed)


class Teller:
    def run(self, work: Callable[[bool], None], is_fixed: bool) -> None:
        work(is_fixed)


def in_an_actor(work: Callable[[bool], None], is_fixed: bool, **options: int) -> None:
    teller: Any = ray.remote(num_cpus=0, **options)(Teller).remote()
    ray.get(teller.run.remote(work, is_fixed))


def paid_once(main: Callable[[bool], None], is_fixed: bool, sim: Sim) -> None:
    sim.gather(sim.task(main, is_fixed))
    sim.faults.heal()
    assert sim.connect().get("payments") == 1, "the bill is paid twice"


def _bug(main: Callable[[bool], None]) -> Bug:
    return Bug(Program(partial(paid_once, main, False)), Program(partial(paid_once, main, True)), 1)


DOUBLE_PAYMENTS: Final = {
    "a double payment in a task": _bug(pay),
    "a double payment in an actor": _bug(partial(in_an_actor, pay, max_restarts=-1, max_task_retries=-1)),
    "a double payment in an actor without restarts": _bug(partial(in_an_actor, pay)),
}
CRASH_BUGS: Final = DOUBLE_PAYMENTS | {"a double payment after eight other writes": _bug(pay_late)}
