"""The cases `take-overs` and `no-wait` of the durable actor campaign: no read under an actor's lease is stale.

A living actor is read without a pause, while its state is taken over, deleted, or replaced by a copy. A read is stale
if it was sent after that change had returned, and shows the old value. `no-wait` removes the wait for the lease, and
must find stale reads for each of the three changes, which shows that the check works.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

import ray
from ray.exceptions import RayActorError

from raft_actors import kv
from raft_actors.addons.durable_actors.commit.live import live_object_of
from raft_actors.backends import RAY
from raft_actors.common.clock import ACTOR_LEASE_WAIT_S
from tests.campaigns.addons.durable_actors.subjects import STORE, TIMEOUT_S

KEY: Final = "register"
OLD: Final = "old"


def set_wait(*, waits: bool) -> None:
    """Affects this process, also an actor that has connected already. With a wait of 0, no mark would be written."""
    type(RAY).lease_timing = RAY.lease_timing._replace(wait_s=ACTOR_LEASE_WAIT_S if waits else 1e-9)


@kv.durable(store=STORE, key=KEY)
class Register:
    def __init__(self, *, waits: bool) -> None:
        set_wait(waits=waits)
        self.value = "initial"

    def set(self, value: str) -> None:
        self.value = value

    def get(self) -> tuple[str, bool]:
        """Also returns whether the actor has a lease."""
        return self.value, (live := live_object_of(self)) is not None and live.current.has_lease


def get(actor: Any) -> tuple[str, bool]:
    result: tuple[str, bool] = ray.get(actor.get.remote(), timeout=TIMEOUT_S)
    return result


def read_through(actor: Any, change: Future[Any], reads: Counter[str]) -> None:
    """Reads until the actor shows the change or has ended, and counts the reads."""
    while True:
        has_returned = change.done() and change.exception() is None
        try:
            value, has_lease = get(actor)
        except kv.errors.ActorReplaced, RayActorError:
            return
        if value != OLD or (change.done() and change.exception()):
            return
        reads.update(all=1, leased=has_lease, stale=has_returned)


def run_take_overs(rounds: int, *, waits: bool) -> Iterator[str]:
    """Makes each of the three changes so many times. Without the wait, a change ends with its first stale read."""

    def take_over() -> None:
        actors.append(remote.remote(waits=waits))
        ray.get(actors[-1].set.remote("new"), timeout=TIMEOUT_S)

    set_wait(waits=waits)
    remote: Any = ray.remote(num_cpus=0)(Register)
    actors: list[Any] = []
    with kv.connect(STORE, timeout_s=TIMEOUT_S) as store, ThreadPoolExecutor(1) as changer:
        take_over()
        kv.admin.copy_durable(store, KEY, "source")
        changes: dict[str, Callable[[], object]] = {
            "take-overs": take_over,
            "deletions": lambda: kv.delete_durable(store, KEY),
            "copies": lambda: kv.admin.copy_durable(store, "source", KEY),
        }
        for name, change in changes.items():
            began_s, reads, count = time.monotonic(), Counter[str](), 0
            while count < rounds and (waits or not reads["stale"]):
                del actors[:-1]
                ray.get((actor := actors[0]).set.remote(OLD), timeout=TIMEOUT_S)  # fails if a change has ended it
                read_through(actor, changed := changer.submit(change), reads)
                changed.result()
                if (count := count + 1) % 20 == 0:
                    print(f"  {count} {name} so far", flush=True)
            summary = f"{count} {name}: {reads['all']:,} reads, {reads['leased']:,} leased, {reads['stale']} stale"
            print(f"  {summary} ({time.monotonic() - began_s:.0f} s)", flush=True)
            if waits and reads["stale"]:
                yield summary
            elif not reads["leased" if waits else "stale"]:
                yield f"the check proves nothing: {summary}"
    set_wait(waits=True)
