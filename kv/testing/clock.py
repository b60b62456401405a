"""A manual clock for tests with in-memory stores: `clock.advance(60)` expires keys and leases without a real wait.

It drives both the store's replicated clock (*log time*) and the clock by which clients check their leases. Timeouts
stay in real seconds, so that a call that cannot succeed still ends.

The clock advances in steps. A step ends when the next event is due in a store, and never later than the next renewal.
So events happen in the order of their times, and the lease of a live holder never expires.

For example, a test holds a lock that is renewed every 4 s, has a key that expires after 7 s, and calls `advance(12)`.
The clock stops at 4, 7, 11 and 12 s, and renews the lock at each stop.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import wait
from typing import Final

from raft_actors.client.operation import OperationKind, RawRequest
from raft_actors.common.checks import checked, number
from raft_actors.common.clock import TimeLimit
from raft_actors.common.process import repeating
from raft_actors.errors import RaftActorsError, Timeout
from raft_actors.kv.protocol.leases import encode_renew
from raft_actors.kv.recipes.lease import HeldLease, Phase, unsettled_leases
from raft_actors.kv.recipes.renewal import Renewer, interval_s
from raft_actors.kv.stand_ins import Alarm
from raft_actors.kv.testing.group import MemoryServers

ADVANCE_S_MAX: Final = 10 * 366 * 86_400
ANSWER_S: Final = 30.0
"""Real seconds that a step waits for a client's sender thread, or for due messages. Only a bug lets them run out."""
TICK_S: Final = 0.01
"""Real seconds between two moves of a running clock."""
POLL_S: Final = 0.001
_ADVANCE: Final = number(f"a number from 0 to {ADVANCE_S_MAX}", lambda s: 0 <= s <= ADVANCE_S_MAX)
_SPEED: Final = number("a number above 0, at most a million", lambda speed: 0 < speed <= 1e6)


class ManualClock:
    """The clock of in-memory stores. It advances only when the test advances it. Thread-safe.

    Key expiry, delays, back-off, rate limits, leases, a claim's `max_s` and the messages of `kv.send` follow this
    clock. Timeouts and `time.time` use real time.

    Example:
        def test_a_result_expires(kv_store, kv_clock):
            kv_store.put("result", 1, ttl_s=3600)
            kv_clock.advance(3600)
            assert "result" not in kv_store
    """

    def __init__(self) -> None:
        self._now_ms = 0
        self._began_ms = time.time_ns() // 1_000_000
        """The time of day at which `_now_ms` was 0."""
        self._alarms: set[Alarm] = set()
        self._lock = threading.RLock()
        """Held while a step is chosen and made, and while the time is read. So if a new lease has read the time before
        a step, the step sees that lease, and does not jump past its renewal."""
        self._advancing = threading.RLock()
        """Held for a whole `advance`, so that two threads advance the clock one after the other."""
        self._stores: list[MemoryServers] = []
        self._renewer = Renewer(lambda: self.now_s)
        """Renews the leases of these stores' clients. It reads this clock instead of the real one."""

    @property
    def now_s(self) -> float:
        """The total number of seconds by which the clock has advanced."""
        with self._lock:
            return self._now_ms / 1000

    @checked(seconds=_ADVANCE)
    def advance(self, seconds: float) -> None:
        """Advances the clock, and returns when the stores have processed everything that became due.

        The leases of live holders and waiters are renewed along the way, and at the end. If this wakes a thread or
        task, that thread or task continues at its own pace, so the test has to wait for it. If another thread is
        calling `store.lease()`, let that call return first, or the thread may get an expired lease.

        The due messages of `kv.send` are applied too, and so are those that they send. So `advance(0)` waits for all
        messages without a delay. The exception is an async object on the event loop that this call blocks.

        To make a lock expire, call `kv.testing.crash(permit)`, and advance by more than its `ttl_s` plus 3 %.

        Args:
            seconds: How far to advance, from 0 to ten years. Rounded to milliseconds.

        Raises:
            ConfigError: `seconds` is not a number in that range.
            Timeout: Messages were still being applied after 30 real seconds at one time of this clock.
        """
        with self._advancing:
            until_ms = self._now_ms + round(seconds * 1000)
            self._renew()
            self._settle()
            while self._now_ms < until_ms:
                self._step(until_ms)
                self._renew()
                self._settle()

    @checked(speed=_SPEED)
    @contextlib.contextmanager
    def running(self, speed: float = 1.0) -> Iterator[None]:
        """Advances the clock automatically during a block: `with kv_clock.running(speed=100):`.

        Use it for code that blocks the test's own thread until the store's time has passed, such as a rate limiter's
        `take`.

        Args:
            speed: How many seconds the clock advances per real second. Above 0, and at most a million.

        Raises:
            ConfigError: `speed` is not a number in that range.
        """
        tick_s = max(TICK_S, 0.001 / speed)
        with repeating(lambda: self.advance(tick_s * speed), every_s=tick_s, thread_name="raft-test-clock"):
            yield

    @contextlib.contextmanager
    def _driving(self, store: MemoryServers) -> Iterator[None]:
        """Makes this clock the store's log time during the block."""
        with self._lock:
            store.group.stamp_ms = self._now_ms
            self._stores.append(store)
        try:
            yield
        finally:
            with self._lock:
                self._stores.remove(store)

    def _leases(self) -> list[HeldLease]:
        """Returns the leases on this clock that are held, or asked for."""
        return [each for each in unsettled_leases() if each.renewer is self._renewer and each.phase is not Phase.ENDED]

    def _step(self, until_ms: int) -> None:
        """Moves to the next moment at which a store or a holder has something to do."""
        with self._lock, contextlib.ExitStack() as locks:
            alarms_ms = [alarm.next_event_ms() for alarm in self._alarms.copy()]
            stops_ms = [until_ms, *(each - self._began_ms for each in alarms_ms if each is not None)]
            for store in self._stores:
                locks.enter_context(store.lock)
                stops_ms.append(store.group.appliers[0].next_due_ms() or until_ms)
            for lease in self._leases():
                stops_ms.append(self._now_ms + math.floor(interval_s(lease.ttl_s) * 1000))
                if lease.until_s > self.now_s:  # a claim with `max_s` ends although it is renewed
                    stops_ms.append(math.ceil(lease.until_s * 1000))
            self._now_ms = max(self._now_ms + 1, min(stops_ms))
            for store in self._stores:
                store.group.stamp_ms = self._now_ms
                store.applied()

    def _settle(self) -> None:
        """Waits for the due messages. One may send a message to any other alarm, so the rounds end when one has found
        no work."""
        deadline, before = TimeLimit(ANSWER_S), dict[Alarm, int]()
        while not deadline.has_passed:
            done = {alarm: alarm.settle(deadline.at_s) for alarm in self._alarms.copy()}
            if done == before and not deadline.has_passed:
                return
            before = done
        raise Timeout(
            f"the messages of kv.send have not ended within {ANSWER_S:g} s: look for a method that waits for the test, "
            "and give delay_s to a message that always sends another one"
        )

    def _renew(self) -> None:
        """Renews all leases, and waits until the stores have applied that and the releases that it causes."""
        senders = set()
        for lease in unsettled_leases():
            if lease.renewer is self._renewer:
                with contextlib.suppress(RaftActorsError):  # its client is closed, so it is left to expire
                    senders.add(lease.shared.get())
                    _adopt_grant(lease)
        self._renewer.renew_soon()
        self._renewer.renew_due()
        # Renewals and releases are urgent commands, which each sender keeps in order. So once one more urgent command
        # has ended, they have all ended. That command changes nothing, because no lease has the id 0.
        barrier = RawRequest(encode_renew([0]), OperationKind.URGENT)
        wait([sender.begin(barrier, ANSWER_S) for sender in senders])


def _adopt_grant(lease: HeldLease) -> None:
    """Waits for the store's answer to a requested lease, and marks a granted lease as held, so that it is renewed.

    The holder normally does that, and in real time has seconds for it. But this clock may advance an hour before the
    holder runs, for example because `advance` blocks the holder's event loop.
    """
    deadline = TimeLimit(ANSWER_S)
    while lease.phase is Phase.REQUESTED and lease in unsettled_leases() and not deadline.has_passed:
        if (granting := lease.granting) is not None and granting.done():
            if granting.exception() is None and (granted := granting.result()) is not None:
                lease.mark_granted(granted.lease_id)
            return
        time.sleep(POLL_S)
