"""The load of the campaign: one thread keeps calls open, and notes the outcome of each."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import ray

from raft_actors import kv
from raft_actors.errors import RaftActorsError
from tests.campaigns.addons.entities.accounts import BANK
from tests.campaigns.addons.entities.verdict import (
    ACKNOWLEDGED,
    DELETIONS,
    GIFTS,
    LAST_GIFTS,
    NOT_DONE,
    STREAMS,
    TIMERS,
    TRANSFERS,
    UNFLUSHED,
    UNKNOWN,
    Call,
)
from tests.support.cluster.three_nodes import NAME
from tests.support.cluster.world import PATIENCE_S

OPEN_CALLS: Final = 32
SHARES: Final = {TRANSFERS: 40, TIMERS: 25, STREAMS: 15, GIFTS: 12, LAST_GIFTS: 4, DELETIONS: 4}
GIVERS: Final = [f"giver {number}" for number in range(8)]
"""The entities that are deleted."""
DELAY_S_MAX: Final = 20.0
"""Long enough for a timer to outlast several kills."""
POLL_S: Final = 0.05


class Caller:
    """Makes calls only while one of its methods runs. An error that is not the product's ends the campaign."""

    def __init__(self, ids: Sequence[str], rng: random.Random) -> None:
        self.calls: list[Call] = []
        self.errors = Counter[str]()
        self._ids, self._rng = ids, rng
        self._accounts = kv.types.Entities(NAME, BANK)
        self._open: dict[Any, Call] = {}
        self._streams: dict[Any, Any] = {}
        """By the reference of their completion."""
        self._acknowledged: list[Call] = []
        self._flushed_count = 0
        """How many of the acknowledged calls are known to be in the archive."""

    def call_until_acknowledged(self, count: int) -> None:
        """Returns when so many further calls are acknowledged."""
        enough = len(self._acknowledged) + count
        self._call_until(lambda: len(self._acknowledged) >= enough)

    def call_during[T](self, job: Callable[[], T]) -> T:
        """Runs the job in another thread, and returns its result."""
        with ThreadPoolExecutor(1) as thread:
            self._call_until((future := thread.submit(job)).done)
        return future.result()

    def flush(self, store: kv.Client) -> None:
        count = len(self._acknowledged)
        self.call_during(lambda: store.flush(timeout_s=PATIENCE_S))
        self._flushed_count = count

    def note_lost_cluster(self) -> None:
        """The outcomes of the open calls stay unknown."""
        self._open.clear()
        self._streams.clear()
        for call in self._acknowledged[self._flushed_count :]:
            call.outcome = UNFLUSHED

    def finish(self) -> None:
        self._call_until(lambda: not self._open, open_count=0)

    def _call_until(self, is_done: Callable[[], bool], open_count: int = OPEN_CALLS) -> None:
        until_s = time.monotonic() + PATIENCE_S
        while not is_done():
            assert time.monotonic() < until_s, f"no progress: open are {list(self._open.values())}; {self.errors}"
            while len(self._open) < open_count:
                self._send()
            for reference in ray.wait(list(self._open), timeout=POLL_S)[0]:
                self._receive(reference)

    def _send(self) -> None:
        (sender, receiver), number, amount = self._rng.sample(self._ids, 2), len(self.calls), self._rng.randint(1, 99)
        [kind], giver = self._rng.choices(list(SHARES), list(SHARES.values())), self._rng.choice(GIVERS)
        if kind == TIMERS:
            receiver = sender
            reference = self._accounts[sender].hold.remote(number, amount, self._rng.uniform(0, DELAY_S_MAX))
        elif kind == STREAMS:
            stream = self._accounts[sender].transfer_in_stream.remote(number, amount, receiver)
            self._streams[reference := stream.completed()] = stream
        elif kind in (GIFTS, LAST_GIFTS):
            reference = self._accounts[giver].give.remote(number, receiver, giver if kind == LAST_GIFTS else None)
        elif kind == DELETIONS:
            reference = self._accounts[sender].delete.remote(giver)
        else:
            reference = self._accounts[sender].transfer.remote(number, amount, receiver)
        self._open[reference] = call = Call(sender, receiver, amount, kind=kind)
        self.calls.append(call)

    def _receive(self, reference: Any) -> None:
        call = self._open.pop(reference)
        try:
            for item in self._streams.pop(reference, ()):
                call.items = [*call.items, ray.get(item)]
            ray.get(reference)
        except RaftActorsError as failure:
            cause = getattr(failure, "cause", failure)
            call.outcome = NOT_DONE if getattr(cause, "outcome", None) == "not_done" else UNKNOWN
            self.errors[kind := f"errors: {type(cause).__name__}"] += 1
            if self.errors[kind] == 1:
                print(f"  the first {type(cause).__name__}: {cause}", flush=True)
        else:
            call.outcome = ACKNOWLEDGED
            self._acknowledged.append(call)
