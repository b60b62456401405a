"""The client process of the chaos campaign: runs random operations and a watch until its stdin closes.

drivers.py starts it. All clients share a few keys, so that operations on a key overlap. The keys change every
`WINDOW_S` seconds, which keeps each key's history short enough for the linearizability checker.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from random import Random
from typing import Final

import ray

from raft_actors import Consistency, kv
from raft_actors.errors import OperationError

WINDOW_S: Final = 20
KEYS: Final = 8
"""The number of keys in each window."""
TIMEOUT_S: Final = 3.0
PAUSE_S: Final = 0.03
"""The longest, between two operations of a client."""
LEASE_READS: Final = 0.6
"""Their share of the reads. The checker judges them like linearizable ones."""
LARGE_BYTES: Final = 4096
PAGE: Final = 50
END_S: Final = 30.0
FAREWELL: Final = "farewell"
"""The key that each client reads last. If the record has this read, the client's last rows were not lost."""
BALLAST: Final = "ballast"
"""A key that no client touches: with its value snapshots are so large that they pass Ray's object store."""


EXCLUSIVE: Final = "exclusive"
"""A number that only the holder of the one lock writes."""
TTL_S: Final = 5.0


def keys_since(began_s: float) -> list[str]:
    """Returns every key that can have been written since `began_s` (UTC)."""
    windows = range(_window_at(began_s), _window_at(time.time()) + 1)
    return [BALLAST, EXCLUSIVE, *(_key(window, number) for window in windows for number in range(KEYS))]


def _window_at(utc_s: float) -> int:
    return int(utc_s // WINDOW_S)


def _key(window: int, number: int) -> str:
    return f"{window}/{number}"


class ChaosClient:
    """One client, which runs random operations."""

    def __init__(self, store: kv.Client, label: str, seed: int) -> None:
        self._store = store
        self._label = label
        self._rng = Random(f"{seed} {label}")
        self._count = 0
        self._acts = (
            *(6 * [self._get]),
            *(5 * [self._append]),
            *(3 * [self._put]),
            *(2 * [self._race]),
            self._delete,
            self._put_many,
            self._transact,
            self._get_many,
            self._scan,
            self._lock,
            self._work,
        )

    def run_until(self, over: threading.Event) -> None:
        """Runs operations until `over` is set, and then reads `FAREWELL`. Raises any error but `OperationError`."""
        while not over.wait(self._rng.uniform(0, PAUSE_S)):
            with contextlib.suppress(OperationError):  # the run says how it ended
                self._rng.choice(self._acts)()
        with contextlib.suppress(OperationError):
            self._store.get(FAREWELL)

    def _keys(self, count: int = 1) -> list[str]:
        window = _window_at(time.time())
        return [_key(window, number) for number in self._rng.sample(range(KEYS), count)]

    def _value(self) -> str:
        """Returns a unique value."""
        self._count += 1
        value = f"({self._label} {self._count})"
        return value if self._rng.random() < 0.9 else value + "." * self._rng.randrange(LARGE_BYTES)

    def _consistency(self) -> Consistency:
        """Every third window has no lease reads, so that faults also meet a group without a read lease."""
        return "lease" if _window_at(time.time()) % 3 and self._rng.random() < LEASE_READS else "linearizable"

    def _get(self) -> None:
        self._store.get(*self._keys(), consistency=self._consistency())

    def _append(self) -> None:
        self._store.append(*self._keys(), self._value())

    def _put(self) -> None:
        self._store.put(*self._keys(), self._value())

    def _race(self) -> None:
        (key,) = self._keys()
        found = self._store.get_versioned(key, consistency=self._consistency())
        self._store.put(key, self._value(), if_version=0 if found is None else found.version)

    def _delete(self) -> None:
        self._store.delete(*self._keys())

    def _put_many(self) -> None:
        self._store.put_many({key: self._value() for key in self._keys(3)})

    def _transact(self) -> None:
        """Swap two keys, if a third one is as it was."""
        one, other, third = self._keys(3)

        def swap(t: kv.Transaction) -> None:
            t.get(third)
            found = t.get(one, ""), t.get(other, "")
            t.put(one, found[1] + self._value())
            t.put(other, found[0] + self._value())

        self._store.transact(swap)

    def _lock(self) -> None:
        """Increments a number under the lock, and checks that no other client did so meanwhile."""
        with self._store.lock("lock", ttl_s=TTL_S, timeout_s=TIMEOUT_S) as held:
            found = self._store.get_versioned(EXCLUSIVE)
            before, version = (0, 0) if found is None else (found.value, found.version)
            try:
                self._store.put(EXCLUSIVE, before + 1, if_version=version, fence=held)
            except kv.VersionMismatch as other:
                raise RuntimeError(f"two were in: {EXCLUSIVE!r} changed from {version} to {other.current}") from other

    def _work(self) -> None:
        """Enqueues a job, and processes the next one."""
        jobs = self._store.queue("jobs")
        jobs.put_nowait_batch([self._value()])
        if (job := jobs.claim(ttl_s=TTL_S)) is not None:
            with job:
                self._store.append(*self._keys(), job.value, fence=job)

    def _get_many(self) -> None:
        self._store.get_many(self._keys(3), consistency=self._consistency())

    def _scan(self) -> None:
        self._store.scan(f"{_window_at(time.time())}/", limit=PAGE, consistency=self._consistency())


class Follower(threading.Thread):
    """Maintains a copy of the store from a watch alone."""

    def __init__(self, store: kv.Client) -> None:
        super().__init__(name="follower", daemon=True)
        self._store = store
        self._told: dict[str, object] = {}

    def run(self) -> None:
        for change in self._store.watch(silence_s=3600):
            if change.kind == "put":
                self._told[change.key] = change.value
            else:
                del self._told[change.key]

    def differences(self) -> set[str]:
        """Returns the keys in which the copy still differs from the store, after the writes have stopped."""
        until_s = time.monotonic() + END_S
        while True:
            there = dict(self._store.scan_iter(timeout_s=END_S))
            copy = dict(self._told)
            keys = {key for key in there.keys() | copy.keys() if there.get(key) != copy.get(key)}
            if not keys or time.monotonic() > until_s or not self.is_alive():
                return keys
            time.sleep(0.1)


def main(address: str, group: str, seed: int, labels: list[str]) -> int:
    """Runs the clients from the first line of stdin until its end. Returns 0 unless one failed unexpectedly."""
    ray.init(address=address, log_to_driver=False, logging_level="ERROR")
    print("connected", flush=True)
    if not sys.stdin.readline():
        return 0
    over = threading.Event()
    failures: list[tuple[str, object]] = []

    def run(label: str) -> None:
        try:
            with kv.connect(group, label=label, timeout_s=TIMEOUT_S, connect_timeout_s=END_S) as store:
                ChaosClient(store, label, seed).run_until(over)
        except BaseException as failure:
            failures.append((label, failure))
            raise

    threads = [threading.Thread(target=run, args=(label,), name=label) for label in labels]
    for thread in threads:
        thread.start()
    follower = Follower(kv.connect(group, timeout_s=END_S, connect_timeout_s=END_S))
    follower.start()
    sys.stdin.read()
    over.set()
    for thread in threads:
        thread.join(END_S)
    if wrong := follower.differences():
        failures.append(("follower", f"it was told otherwise of {sorted(wrong)[:10]}"))
    hanging = [thread.name for thread in threads if thread.is_alive()]
    if hanging or failures:
        print(f"hanging: {hanging}; failed: {failures}", file=sys.stderr, flush=True)
    return 1 if hanging or failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4:]))
