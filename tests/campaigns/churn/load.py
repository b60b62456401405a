"""The clients that use the store while nodes are lost: threads on the head, each with a client of default settings.

The clients keep their own record, because `record_dir` would be an option of the store, and would add an actor.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Final

import ray

from raft_actors import kv
from raft_actors.analysis import Call, Op, Outcome
from raft_actors.analysis.checker.history import UNSEEN, Found, Result, Written
from tests.campaigns.churn.counter import STORE, start_counter
from tests.campaigns.churn.verdict import Delivery, FinalState, Hold, Record
from tests.support.cluster.world import eventually

WRITE_EVERY_S: Final = 0.05
"""The resolution with which pauses of writes are measured."""
STEP_EVERY_S: Final = 0.2
"""The pause of the other clients. The load is light, because all machines share the computer's cores."""
HOLD_S: Final = 0.3
"""Longer than `STEP_EVERY_S`, so that the lock nearly always has a holder and a waiter."""
WAIT_S: Final = 5.0
"""The timeout for the lock, and for a queue to accept an item."""
FINISH_S: Final = 90.0
"""The timeout of each step of `finish`. It covers the restart of the durable actor, and the expiry of a claim."""
BACKLOG_MAX: Final = 50
"""On a busy computer the consumer is slower than the producer, and `finish` could not empty an unbounded queue."""
SHARED_KEYS: Final = ("shared/a", "shared/b", "shared/c")
GUARDED_KEY: Final = "guarded"
ONCE_PREFIX: Final = "once/"
RECENT_KEYS: Final = 1500
"""A steady load checks and deletes nine of ten keys once this many newer keys exist, which takes a few losses."""
BALLAST_BYTES: Final = 160 * 1024
STEADY_SLOWDOWN: Final = 5
"""A steady load runs for hours, so its pauses and its holds of the lock are so many times as long."""


class Load:
    """Starts the clients. `finish` stops them, and completes `record`."""

    def __init__(self, seed: int, *, is_steady: bool) -> None:
        """`is_steady`: the state hardly grows, and the log is compacted every few minutes. Otherwise both grow for
        hours, and the members' memory with them."""
        self._checked: dict[str, object] = {}
        """The values that the deleted keys had."""
        self.record = Record()
        self._numbers = itertools.count(1)
        self._oldest = 0
        self._slowdown = STEADY_SLOWDOWN if is_steady else 1
        self._stopping = threading.Event()
        self._counter = start_counter()
        steps: dict[str, tuple[Callable[[kv.Client], object], float]] = {
            "writer": (self._write_new_key, WRITE_EVERY_S),
            "sharer-1": (partial(self._use_shared_key, Random(f"{seed} 1")), STEP_EVERY_S),
            "sharer-2": (partial(self._use_shared_key, Random(f"{seed} 2")), STEP_EVERY_S),
            "contender-1": (self._hold_lock, STEP_EVERY_S),
            "contender-2": (self._hold_lock, STEP_EVERY_S),
            "producer": (self._produce, STEP_EVERY_S),
            "consumer": (self._consume, 0.0),
            "counter": (self._count, STEP_EVERY_S),
        }
        if is_steady:
            ballast = Random(seed).randbytes(BALLAST_BYTES)
            steps["ballast"] = (lambda store: store.put("ballast", ballast), STEP_EVERY_S)
            steps["cleaner"] = (self._delete_old_keys, STEP_EVERY_S)
        self._threads = [
            threading.Thread(target=self._repeat, args=step, name=name, daemon=True) for name, step in steps.items()
        ]
        for thread in self._threads:
            thread.start()

    def wait_for_progress(self) -> None:
        """Waits until each part of the load has completed another step. Raises `AssertionError` if one does not."""
        before = self.record.amounts()

        def all_advanced() -> bool:
            assert not self.record.failures, "a client failed"
            if stalled := [name for name, amount in self.record.amounts().items() if amount == before[name]]:
                raise ValueError(f"no more {', '.join(stalled)}")  # `eventually` retries, and reports the last error
            return True

        eventually(all_advanced, FINISH_S)

    def finish(self) -> None:
        """Stops the clients, empties the queue, and reads the final state with a new client."""
        self._stopping.set()
        deadline_s = time.monotonic() + FINISH_S
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))
            if thread.is_alive():
                self.record.failures.append(f"{thread.name}: a call did not return within {FINISH_S:.0f} s")
        with self._recording_failure("the final reads"), kv.connect(STORE, timeout_s=FINISH_S) as store:
            values = self._checked | dict(store.scan_iter(ONCE_PREFIX))
            for key in (*SHARED_KEYS, GUARDED_KEY):
                self._get(store, key)
            deadline_s = time.monotonic() + FINISH_S
            while self.record.undelivered() and time.monotonic() < deadline_s:
                self._consume(store)
            ray.kill(self._counter)  # a new actor has only what the store has
            self._counter = start_counter()
            count = ray.get(self._counter.add.remote(0), timeout=FINISH_S)
            self.record.final = FinalState(values=values, count=count)
        ray.kill(self._counter)  # the actor would keep its node from being scaled down

    def _repeat(self, step: Callable[[kv.Client], object], every_s: float) -> None:
        with self._recording_failure(threading.current_thread().name), kv.connect(STORE) as store:
            while not self._stopping.wait(every_s * self._slowdown):
                try:
                    step(store)
                except (kv.errors.ServiceUnavailable, kv.Timeout, kv.LeaseEnded, kv.NotHeld) as error:
                    if isinstance(error, ray.exceptions.RayError):  # the durable actor must outlast a lost node
                        raise
                    self.record.errors.append(type(error).__name__)

    @contextmanager
    def _recording_failure(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as failure:
            self.record.failures.append(f"{name}: {type(failure).__name__}: {failure}")

    def _write_new_key(self, store: kv.Client) -> None:
        self._put(store, f"{ONCE_PREFIX}{len(self.record.writes)}", self.record.writes)

    def _delete_old_keys(self, store: kv.Client) -> None:
        while self._oldest < len(self.record.writes) - RECENT_KEYS and not self._stopping.is_set():
            if self._oldest % 10:
                key = self.record.writes[self._oldest].key
                self._checked.setdefault(key, store.get(key))  # a repeat may find the key deleted
                store.delete(key)
            self._oldest += 1

    def _use_shared_key(self, rng: Random, store: kv.Client) -> None:
        self._put(store, rng.choice(SHARED_KEYS), self.record.calls)
        self._get(store, rng.choice(SHARED_KEYS))

    def _hold_lock(self, store: kv.Client) -> None:
        with store.lock("lock", timeout_s=WAIT_S) as permit:
            began = time.monotonic_ns()
            try:
                self._put(store, GUARDED_KEY, self.record.calls, fence=permit)
                self._stopping.wait(HOLD_S * self._slowdown)
            finally:
                ended = time.monotonic_ns()
                if permit.alive:  # checked after the clock was read, so the permit was valid for the whole interval
                    self.record.holds.append(Hold(fence=permit.fence, began=began, ended=ended))

    def _produce(self, store: kv.Client) -> None:
        if len(self.record.enqueued) - len(self.record.deliveries) > BACKLOG_MAX:
            return
        item = next(self._numbers)
        store.queue("jobs").put(item, timeout=WAIT_S)
        self.record.enqueued.append(item)

    def _consume(self, store: kv.Client) -> None:
        if (claim := store.queue("jobs").claim(timeout_s=1.0)) is not None:
            item, acknowledged = claim.value, False
            try:
                claim.ack()
                acknowledged = True
            finally:
                self.record.deliveries.append(Delivery(item=item, acknowledged=acknowledged))

    def _count(self, _: kv.Client) -> None:
        self.record.counts.append(ray.get(self._counter.add.remote(1)))

    def _put(self, store: kv.Client, key: str, calls: list[Call], fence: kv.types.Permit | None = None) -> None:
        value = next(self._numbers)
        self._record(calls, Op.PUT, key, value, lambda: Written(version=store.put(key, value, fence=fence)))

    def _get(self, store: kv.Client, key: str) -> None:
        def get() -> Found:
            found = store.get_versioned(key)
            return Found(value=None, version=0) if found is None else Found(value=found.value, version=found.version)

        self._record(self.record.calls, Op.GET, key, UNSEEN, get)

    def _record(self, calls: list[Call], op: Op, key: str, value: object, call: Callable[[], Result]) -> None:
        outcome, result, invoked = Outcome.UNKNOWN, None, time.monotonic_ns()
        try:
            result, outcome = call(), Outcome.OK
        except kv.OperationError as error:
            outcome = Outcome(error.outcome)
            raise
        finally:
            calls.append(
                Call(
                    op_id=str(next(self._numbers)),
                    client=threading.current_thread().name,
                    op=op,
                    key=key,
                    value=value,
                    invoked=invoked,
                    returned=time.monotonic_ns(),
                    outcome=outcome,
                    result=result,
                )
            )
