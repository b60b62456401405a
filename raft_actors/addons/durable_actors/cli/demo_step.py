"""A step of the demo: a durable actor is killed in the middle of its calls, and each call takes effect exactly once.

kv/cli/demo_run.py calls `run_tickets`. A *durable actor* keeps its attributes in the store (`@kv.durable`). The store
is recording, so the demo's report shows the calls and the crash.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import ray
import ray.util

from raft_actors.addons.durable_actors.admin.inspection import read_durable
from raft_actors.addons.durable_actors.decorator import durable
from raft_actors.addons.durable_actors.store import Client
from raft_actors.kv.cli.demo_kills import kill_process
from raft_actors.kv.cli.demo_steps import STALL_S, results_of
from raft_actors.kv.cli.options import say
from raft_actors.network.actors import IN_NO_GROUP, head_timeout, was_restarted
from raft_actors.network.head import ask_head
from raft_actors.network.priority import with_priority

CALL_COUNT: Final = 200
KEY: Final = "demo/tickets"


class Tickets:
    """Issues consecutive numbers from 1. `run_tickets` makes the class durable, once the store's name is known."""

    def __init__(self) -> None:
        self.issued = 0

    def take(self) -> int:
        self.issued += 1
        if self.issued == CALL_COUNT and not _is_restarted():
            time.sleep(STALL_S)  # keeps a call in flight until the kill, however late the kill comes
        return self.issued

    def process(self) -> tuple[int, str]:
        return os.getpid(), ray.util.get_node_ip_address()

    # With retries, Ray would print that this call has failed.
    @ray.method(max_task_retries=0)  # type: ignore[untyped-decorator]
    def end(self) -> None:
        ray.actor.exit_actor()


def _is_restarted() -> bool:
    with head_timeout(STALL_S):
        return ask_head(was_restarted)


@dataclass(frozen=True, slots=True, kw_only=True)
class TicketsOutcome:
    """The results of the calls, and the counter in the store afterwards."""

    tickets: list[int]
    stored: int
    killed_after: int
    """Number of calls that had returned when the actor was killed."""

    def faults(self) -> Iterator[str]:
        count = len(self.tickets)
        if missing := set(range(1, count + 1)) - set(self.tickets):
            yield f"the durable actor answered {count} calls, but none returned ticket {min(missing)}"
        if self.stored != count:
            yield f"the durable actor counted {self.stored} of {count} calls"

    def __str__(self) -> str:
        count = len(self.tickets)
        if any(self.faults()):
            return f"CALLS MISCOUNTED: the durable actor counted {self.stored} of {count} calls."
        return (
            f"Each call took effect once: {count} of {count}, although the actor was killed after {self.killed_after}."
        )


def run_tickets(store: Client) -> TicketsOutcome:
    """Sends all calls at once, and kills the actor when a third is answered. Raises `RaftActorsError` or `RayError`."""
    say(f"Sending {CALL_COUNT} calls to a durable actor. Each call adds 1 to a counter.")
    durable_class = durable(store.group, key=KEY)(type(Tickets.__name__, (Tickets,), {}))
    actor_class: Any = ray.remote(num_cpus=0, **with_priority(IN_NO_GROUP))(durable_class)
    with head_timeout(STALL_S):
        actor = ask_head(actor_class.remote, once=True)
    try:
        [(pid, node)] = results_of([actor.process.remote()])
        calls = [actor.take.remote() for _ in range(CALL_COUNT)]
        results_of(calls[: CALL_COUNT // 3])
        kill_process(pid, node, tasks=["Tickets.take"])
        answered = len(ray.wait(calls, num_returns=CALL_COUNT, timeout=0)[0])
        say(f"Killed the actor (process {pid}) with {CALL_COUNT - answered} calls in flight. Ray restarts it.")
        tickets = results_of(calls)
        ray.wait([actor.end.remote()], timeout=STALL_S)  # a kill would lose the last recorded rows
    finally:
        ray.kill(actor)
    return TicketsOutcome(tickets=tickets, stored=read_durable(store, KEY)["issued"], killed_after=answered)
