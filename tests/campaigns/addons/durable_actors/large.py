"""The `large` case of the durable actor campaign: kills the actor during calls that exceed the store's size limits."""

from __future__ import annotations

import os
import random
import time
import zlib
from collections.abc import Iterator
from typing import Any, Final

import ray

from raft_actors import kv
from tests.campaigns.addons.durable_actors.subjects import STORE, TIMEOUT_S

MB: Final = 10**6
ENTRIES: Final = 200_000


class Depot:
    def __init__(self) -> None:
        self.blobs: list[bytes] = []
        self.entries = kv.Table[int, int]()
        self.calls = 0

    def pid(self) -> int:
        return os.getpid()

    def add_blobs(self, count: int) -> int:
        self.blobs += [random.Random(len(self.blobs) + number).randbytes(MB) for number in range(count)]
        return self._counted(len(self.blobs))

    def take_blobs(self, count: int) -> Any:
        return self._counted([self.blobs.pop() for _ in range(count)])

    def fill(self) -> int:
        self.entries.update((number, number) for number in range(ENTRIES))
        return self._counted(len(self.entries))

    def clear(self) -> int:
        count = len(self.entries)
        self.entries.clear()
        return self._counted(count)

    def summary(self) -> tuple[int, int, list[int]]:
        return self.calls, len(self.entries), [zlib.crc32(blob) for blob in self.blobs]

    def _counted[T](self, result: T) -> T:
        self.calls += 1
        return result


def run_large(rng: random.Random) -> Iterator[str]:
    """Yields a violation for each result of the durable actor that differs from the plain object's."""
    durable = kv.durable(STORE)(type("Depot", (Depot,), {}))
    actor: Any = ray.remote(num_cpus=0)(durable).remote()
    plain = Depot()
    for name, *args in (("fill",), ("clear",), ("add_blobs", 80), ("add_blobs", 20), ("take_blobs", 5), ("summary",)):
        ray.get(actor.pid.remote(), timeout=TIMEOUT_S)
        began_s, call = time.monotonic(), getattr(actor, name).remote(*args)
        is_open = not ray.wait([call], timeout=rng.uniform(0.3, 3))[0]
        ray.kill(actor, no_restart=False)
        killed = f"{name}, killed {'during' if is_open else 'after'} the call"
        if ray.get(call, timeout=TIMEOUT_S) != getattr(plain, name)(*args):
            yield f"{killed}: the result differs from the plain object's"
        print(f"  {killed} ({time.monotonic() - began_s:.0f} s)", flush=True)
    ray.kill(actor)
