"""Measures how long `kv.list_durable` and the doctor's check of durable actors take for 1,111 states.

So many processes would not fit on one machine. So one real actor's keys are copied, and each copy names a Ray actor
that waits for a resource which no node has.
"""

from __future__ import annotations

import time
from typing import Any, Final

import ray

from benchmarks.addons.reserved import unreserved
from raft_actors import kv
from raft_actors.kv.cli import doctor

STATES: Final = 1111
KEY: Final = "original"


def fill(name: str) -> None:
    class Counter:
        def __init__(self) -> None:
            self.count = 0

        def add(self) -> None:
            self.count += 1

    class Waiting:
        pass

    durable: Any = ray.remote(num_cpus=0)(kv.durable(name, key=KEY)(Counter))
    original, waiting = durable.remote(), ray.remote(num_cpus=0, resources={"missing": 1})(Waiting)
    ray.get(original.add.remote())
    with kv.connect(name, timeout_s=None) as store:
        stored = store.scan(".durable/")
        copies = {}
        for number in range(1, STATES):
            actor = waiting.remote()
            head = stored[f".durable/heads/{KEY}"].replace(original._actor_id.hex(), actor._actor_id.hex())
            copy = stored | {f".durable/heads/{KEY}": head}
            copies |= {key.replace(KEY, f"copy-{number}"): value for key, value in copy.items()}
            if number % 100 == 0 or number == STATES - 1:
                unreserved(store).put_many(copies)
                copies.clear()


def turn(name: str) -> dict[str, float]:
    added = doctor.plugins() if hasattr(doctor, "plugins") else None
    with kv.connect(name, timeout_s=None) as store:
        began_s = time.perf_counter()
        states = kv.list_durable(store)
        listed_s = time.perf_counter()
        found = doctor.Findings(group=name, members=[{"role": "leader"}])
        if added is not None:
            doctor._examine_plugins(found, added, 60)
        else:  # a base before release 2.3
            doctor._examine_durable_actors(found, 60)
        examined_s = time.perf_counter()
    assert sum(state.restarts == 0 for state in states) == STATES, "Ray must know every actor"
    assert not found.problems + found.risks, found
    return {"list_ms": (listed_s - began_s) * 1000, "doctor_ms": (examined_s - listed_s) * 1000}
