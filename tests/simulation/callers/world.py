"""One run ("world") of the caller simulation: client processes with many coroutines, random faults, and a call log.

Everything random comes from one seed. users.py defines what the coroutines do.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raft_actors import kv
from raft_actors.client.sender import NOT_SENT
from raft_actors.errors import OperationError
from raft_actors.kv.calls import GIVEN_BACK
from tests.simulation.callers.stepped import CALL, PROCESS, LoopRuntime, SteppedClient, VirtualLoop, tagged_calls
from tests.simulation.callers.store import Link, Store
from tests.support.model.base import Event
from tests.support.model.store import Disagreement

PLAY_S: Final = 25
REST_S: Final = 45
"""After the last call: enough for a late grant to arrive and to expire."""
TIMEOUTS_S: Final = (0, 0, 0.001, 0.004, 0.02, 0.2, 1, 3, 8, 20)
CANCEL_AFTER_MS: Final = (*range(12), 20, 50, 200, 1_000, 3_000)
DELAYS_MS: Final = ((1, 1, 2, 3), (1, 2, 5, 40), (1, 2, 2, 2, 300, 1_200))
CALM_PROMPT_MS: Final = 100
PROMPT_MS: Final = 12_000
"""A caller learns of its grant within this time after the last fault."""
OVERRUN_S: Final = 24.5
"""After its deadline a call may wait for two answers, 5 s each, and 2 s for a barrier's confirmations. It does that
twice if its lease is lost meanwhile, for it then enters again with a try."""
WAITED_OUT: Final = (kv.Timeout, kv.NoQuorum, kv.errors.Overloaded, kv.Full, kv.Empty)
"""Errors that a call raises only at its deadline."""
FAULTS: Final = ("outage", "cut", "mute", "lossy", "restart", "recover")


@dataclass
class Call:
    """The record of one call and its outcome."""

    tag: bytes
    began_ms: int
    """Log time, as is `ended_ms`."""
    ended_ms: int = 0
    took_s: float = 0
    result: Any = None
    failure: BaseException | None = None

    @property
    def outcome(self) -> str:
        """One of "done", "not_done" and "unknown". A cancellation says in its note which it is."""
        if self.failure is None:
            return "done"
        if isinstance(self.failure, OperationError):
            return self.failure.outcome
        return "not_done" if {NOT_SENT, GIVEN_BACK} & set(getattr(self.failure, "__notes__", ())) else "unknown"

    def __str__(self) -> str:
        answer = self.result if self.failure is None else self.failure
        return f"call {self.tag!r} from {self.began_ms} to {self.ended_ms} ms ({self.outcome}: {answer!r})"


User = Callable[["World", kv.AsyncClient], Awaitable[None]]


class World:
    """One simulated run. In a calm run no message is lost or slow, so stricter time limits apply."""

    def __init__(self, seed: int, *, is_scripted: bool = False) -> None:
        """`is_scripted`: two processes on quick links, and no faults or cancellations but the script's."""
        self.rng = rng = random.Random(seed)
        self.seed = seed
        self.is_calm = rng.random() < 0.35 and not is_scripted
        self.loop = VirtualLoop()
        self.loop.set_exception_handler(lambda _, context: self.fail(context.get("exception") or Exception(context)))
        self.store = Store(self.loop, self.fail)
        self.store.group.election_ms = (600, 20, 150)[seed % 3]  # a short one ends a blocking call's own wait early
        self.model = self.store.model
        self.counts: Counter[str] = self.model.shared.counts
        self.calls: list[Call] = []
        self.received: Counter[tuple[str, object]] = Counter()
        """What callers have got: claims by id, items by value, and tokens by the outcome of their call."""
        self.at_end: list[Callable[[], None]] = []
        """Checks to run at the end, when the whole history is known."""
        self.recovered_ms = -1
        self._healed_ms: float = 0
        self._failures: list[BaseException] = []
        delays_ms = DELAYS_MS[0] if self.is_calm or is_scripted else rng.choice(DELAYS_MS)
        self.links = [Link(self.store, rng, delays_ms) for _ in range(2 if is_scripted else rng.randint(1, 3))]
        self._cancelled_share = 0 if is_scripted else rng.choice((0, 0.2, 0.5))
        self._until_s = self.loop.time() + PLAY_S

    def fail(self, failure: BaseException) -> None:
        self._failures.append(failure)

    def require(self, holds: object, rule: str, *details: object) -> None:
        if not holds:
            self.fail(Disagreement(rule, "; ".join(map(str, (f"seed {self.seed}", *details)))))

    def events(self, subject: bytes, *cases: str) -> list[Event]:
        """What the model has recorded about a call or an item; all of it if no case is named."""
        return [each for each in self.model.shared.events.get(subject, ()) if each.case in cases or not cases]

    def require_prompt(self, call: Call, grants: list[Event]) -> None:
        """Requires that the call, which has just ended, returned soon after its grants."""
        for grant in grants:
            late_ms = call.ended_ms - max(grant.at_ms, self._healed_ms)
            is_prompt = late_ms < (CALM_PROMPT_MS if self.is_calm else PROMPT_MS)
            self.require(is_prompt, "a waiter learns of its turn", call, grant)

    # -- calls --------------------------------------------------------------------------------------------------------

    def timeout_s(self) -> float:
        return self.rng.choice(TIMEOUTS_S)

    async def pause(self) -> None:
        await asyncio.sleep(self.rng.choice((0, 0.001, 0.005, 0.05, 0.2, 0.5, 1, 3)))

    async def call(
        self, begin: Callable[[], Awaitable[Any]], *verdicts: type[OperationError], timeout_s: float | None = None
    ) -> Call:
        """Makes a call, and may cancel it at any of its steps. `verdicts`: the errors that need no fault.
        `timeout_s`: how long the call was asked to wait."""
        self.calls.append(call := Call(b"%d" % len(self.calls), self.store.now_ms))
        CALL.set(call.tag)
        task, began_s, is_open = asyncio.current_task(), self.loop.time(), True
        assert task is not None

        def cancel(steps: int) -> None:
            if steps:
                self.loop.call_soon(cancel, steps - 1)
            elif is_open:
                task.cancel()

        if self.rng.random() < self._cancelled_share:
            self.loop.call_later(self.rng.choice(CANCEL_AFTER_MS) / 1000, cancel, self.rng.randrange(6))
        try:
            call.result = await begin()
        except asyncio.CancelledError as cancelled:
            task.uncancel()
            call.failure = cancelled
        except OperationError as failure:
            call.failure = failure
        is_open, call.ended_ms, call.took_s = False, self.store.now_ms, round(self.loop.time() - began_s, 3)
        if call.failure is not None:
            call.failure.__traceback__ = call.failure.__context__ = None  # they would keep a claim alive
            self.counts[f"caller: {type(call.failure).__name__}, {call.outcome}"] += 1
        if self.is_calm and isinstance(call.failure, OperationError):
            self.require(
                isinstance(call.failure, verdicts) and call.outcome == "not_done", "an error has a cause", call
            )
        if timeout_s is not None:
            is_early = isinstance(call.failure, WAITED_OUT) and call.took_s < timeout_s - 0.002
            self.require(not is_early, "a caller waits as long as it was asked to", call, timeout_s)
            self.require(call.took_s <= timeout_s + OVERRUN_S, "a caller waits no longer", call, call.took_s, timeout_s)
        return call

    # -- the course ---------------------------------------------------------------------------------------------------

    def run(self, user: User) -> None:
        """Runs `user` repeatedly in many concurrent coroutines. Raises the first failure."""
        self.play(partial(self._play_concurrent_callers, user))

    def play(self, script: Callable[[list[kv.AsyncClient]], Coroutine[Any, Any, None]]) -> None:
        """Runs a script with one client for each link, lets the world come to rest, and checks it."""
        clients = [
            kv.Client(name, make_client=partial(SteppedClient, name, link, runtime, self.loop), runtime=runtime)
            for number, link in enumerate(self.links)
            for name, runtime in [(f"process-{number}", LoopRuntime(self.loop, self.rng))]
        ]
        try:
            with tagged_calls():
                self.loop.run_until_complete(script([client.aio for client in clients]))
                self.loop.run_until_complete(asyncio.sleep(REST_S))
        finally:
            for client in clients:
                client.close()
            self.loop.close()
        self.require(not self.model.shared.leases, "no lease outlives its call", self.model.shared.leases)
        if self.is_calm:
            self.require(
                not self.counts["lease expired"], "a caller ends its own leases", self._subjects("lease expired")
            )
            self.require(
                not self.counts["turn was late"], "a waiter learns of its turn", self._subjects("turn was late")
            )
        for check in self.at_end:
            check()
        if self._failures:
            raise self._failures[0]

    def _subjects(self, case: str) -> list[str]:
        return [f"{call}: {self.events(call.tag)}" for call in self.calls if self.events(call.tag, case)]

    async def _play_concurrent_callers(self, user: User, clients: list[kv.AsyncClient]) -> None:
        async def repeat(process: int) -> None:
            PROCESS.set(process)
            while self.loop.time() < self._until_s and not self._failures:
                await self.pause()
                await user(self, clients[process])

        callers_at_once = [repeat(self.rng.randrange(len(clients))) for _ in range(self.rng.choice((2, 4, 8)))]
        playing = asyncio.gather(self._disturb(), *callers_at_once)
        await asyncio.wait([playing], timeout=20 * PLAY_S)
        self.require(playing.done(), "every call ends", *(call for call in self.calls if not call.ended_ms))
        if playing.done():
            playing.result()

    async def _disturb(self) -> None:
        rng = self.rng
        faults = () if self.is_calm else rng.sample(FAULTS, 3)
        while faults and self.loop.time() < self._until_s:
            await asyncio.sleep(rng.uniform(0, 4))
            fault, link, lasts_s = rng.choice(faults), rng.choice(self.links), rng.choice((0.05, 1.2, 3, 6, 12, 17))
            self.counts[f"fault: {fault}"] += 1
            self._healed_ms = math.inf
            match fault:
                case "restart":
                    self.store.restart()
                case "recover":
                    self.store.recover()
                    self.recovered_ms = self.store.now_ms
                    faults = [each for each in faults if each != fault]
                case "outage":
                    self.store.set_up(is_up=False)
                    await asyncio.sleep(lasts_s)
                    self.store.set_up(is_up=True)
                case _:
                    link.request_loss, link.answer_loss = {"cut": (1, 1), "mute": (0, 1), "lossy": (0.3, 0.3)}[fault]
                    await asyncio.sleep(lasts_s)
                    link.request_loss = link.answer_loss = 0
            self._healed_ms = self.store.now_ms
