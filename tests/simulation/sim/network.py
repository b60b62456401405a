"""The simulated network: delays, drops, duplicates or holds each message, as the fault plan decides.

As in Ray, a call ends at most once for its caller: with the first reply, or with a failure. A request may arrive more
than once, and each duplicate is handled.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final, TypeAlias

from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import UNTOLD_MS, Message
from tests.simulation.sim.options import Range
from tests.simulation.sim.timeline import Process, Timeline

_UNTOLD_US: Final = (UNTOLD_MS[0] * 1000, UNTOLD_MS[1] * 1000)

Arrive: TypeAlias = Callable[[object], object]


class Network:
    """Carries messages as a plan says."""

    def __init__(self, timeline: Timeline, rng: random.Random, plan: Plan, latency_us: Range) -> None:
        self.plan = plan
        self._timeline = timeline
        self._rng = rng
        self._least_us, most_us = latency_us
        self._span_us = most_us - self._least_us
        self._held: list[tuple[Message, tuple[int, ...], Process | None, Arrive, object]] = []

    def send(
        self,
        message: Message,
        process: Process | None,
        arrive: Arrive,
        content: object,
        lost: Callable[[int], object] | None,
    ) -> None:
        """Sends a request or a reply: `arrive(content)` happens to `process` (None: whoever is there) once for each
        copy.

        `lost(delay_us)`: it never arrives, and the caller learns that so much later.
        """
        timeline = self._timeline
        size_bytes = len(content) if type(content) is bytes else 0
        outcome = self.plan.outcome(message, self._rng, size_bytes)
        delays_ms = outcome.delays_ms
        if outcome.held_until_healed:
            self._held.append((message, delays_ms, process, arrive, content))
        elif delays_ms:
            for delay_ms in delays_ms:
                timeline.after(delay_ms * 1000 + self.latency_us(), process, arrive, content)
        elif lost is not None:
            told_ms = outcome.fails_after_ms
            lost(self._rng.randint(*_UNTOLD_US) if told_ms is None else told_ms * 1000 + self.latency_us())

    def latency_us(self) -> int:
        """How long a message takes where nothing is wrong."""
        return self._least_us + int(self._rng.random() * self._span_us)

    def let_go(self) -> None:
        """Releases the held messages that the current rules no longer hold."""
        held, self._held = self._held, []
        for item in held:
            message, delays_ms, process, arrive, content = item
            if self.plan.holds(message):
                self._held.append(item)
            else:
                for delay_ms in delays_ms:
                    self._timeline.after(delay_ms * 1000 + self.latency_us(), process, arrive, content)
