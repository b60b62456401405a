"""The `list` case of the durable actor campaign: through kills, a `kv.List` stays equal to a plain list."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator
from typing import Any, Final

import ray

from raft_actors import kv
from tests.campaigns.addons.durable_actors.subjects import STORE, TIMEOUT_S
from tests.support.cluster.world import kill_process

CALLS_BETWEEN_KILLS: Final = 20


class History:
    """`sequence` is `list` in the plain object, and `kv.List` in the actor."""

    def __init__(self, sequence: type) -> None:
        self.items = sequence({"id": number, "parts": []} for number in range(200))
        self.parts: list[int] = []
        """A part of some item, which may have left the list."""

    def pid(self) -> int:
        return os.getpid()

    def change(self, seed: int) -> list[Any]:
        """Makes a few random changes, and returns what they have removed."""
        rng, items, removed = random.Random(seed), self.items, []
        for _ in range(rng.randint(1, 6)):
            at, new = rng.randrange(len(items)), {"id": rng.getrandbits(30), "parts": []}
            match rng.choice(["append", "append", "insert", "pop", "pop", "change", "replace", "share", "rare"]):
                case "append":
                    items.append(new)
                case "insert":
                    items.insert(rng.choice([0, at]), new)
                case "pop" if len(items) > 20:
                    removed.append(items.pop(rng.choice([0, -1, at]))["id"])
                case "change":
                    items[at]["parts"].append(seed)
                    self.parts.append(-seed)
                case "replace":
                    items[at] = new
                case "share":
                    self.parts = items[at]["parts"]
                case _ if rng.random() < 0.1:
                    items.sort(key=lambda item: item["id"])
                case _:  # reads all items, and changes a few
                    for item in items:
                        item["parts"] += [seed] * (item["id"] % 50 == seed % 50)
        return removed

    def state(self) -> tuple[Any, list[int]]:
        return self.items, self.parts


def run_list(kills: int, rng: random.Random) -> Iterator[str]:
    """Kills the actor at a random moment of a call, and yields the first difference from the plain object."""
    durable = kv.durable(STORE)(type("History", (History,), {}))
    actor: Any = ray.remote(num_cpus=0)(durable).remote(kv.List)
    plain, began_s, call_s, open_count = History(list), time.monotonic(), 0.0, 0
    for kill in range(1, kills + 1):
        pid = ray.get(actor.pid.remote(), timeout=TIMEOUT_S)
        for number in reversed(range(CALLS_BETWEEN_KILLS)):
            sent_s, call = time.monotonic(), actor.change.remote(seed := rng.getrandbits(30))
            if number == 0:
                open_count += not ray.wait([call], timeout=rng.uniform(0, call_s))[0]
                kill_process(pid)
            if (removed := ray.get(call, timeout=TIMEOUT_S)) != (expected := plain.change(seed)):
                yield f"around kill {kill}, a call has removed {removed} instead of {expected}"
                return
            call_s = time.monotonic() - sent_s
        items, parts = ray.get(actor.state.remote(), timeout=TIMEOUT_S)
        if type(items) is not list or (items, parts) != plain.state():
            yield f"after kill {kill}, the {type(items).__name__} of {len(items)} items differs from the plain list"
            return
        if kill % 10 == 0:
            print(f"  {kill} of {kills} kills", flush=True)
    ray.kill(actor)
    assert open_count or kills < 10, "no kill has met an open call"
    calls, took_s = kills * CALLS_BETWEEN_KILLS, time.monotonic() - began_s
    print(f"  equal through {calls:,} calls and {kills} kills, {open_count} in a call ({took_s:.0f} s)", flush=True)
