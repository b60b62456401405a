"""The power-cut campaign's check: tracks the acknowledged writes, and compares them with what each start recovers.

After a crash, the log must hold exactly the acknowledged write groups, with or without the one in progress. Whichever a
start recovers must stay. A message is *late* if it was sent after the power cut began. A real machine could not have
sent it, so its write may or may not be durable.
"""

from __future__ import annotations

import random
from collections import Counter

from raft_actors.storage.interface import Recovered
from raft_actors.storage.log_state import LogRecord, LogState
from tests.campaigns.power_cuts.workload import Pause, Step, Write, next_step


class BrokenPromise(Exception):
    """Something acknowledged is not there, or something else is."""


class Oracle:
    """The promises of one data directory, over all its starts."""

    def __init__(self) -> None:
        """Starts with a directory that does not exist yet."""
        self.counters: Counter[str] = Counter()
        self._may_be = [LogState()]
        """The logs that the next start may find, apart from the group in progress.

        Only late messages add more than one.
        """
        self._now = self._may_be[0]
        """What the process that lives holds, or the one that died last did."""
        self._under_way: tuple[LogRecord, ...] = ()
        self._start_count_told = 0
        self._directory_id_told: bytes | None = None
        self._rng = random.Random(0)
        self._step: Step | None = None
        self._closed_in_order = False

    def process_begins(self, seed: str) -> None:
        """A new process will open the directory, with these random numbers."""
        self._rng = random.Random(seed)
        self._step = None

    def opened(self, found: Recovered, *, late: bool = False) -> None:
        """Checks what a start has recovered, which is binding from now on. Raises `BrokenPromise`."""
        self._judge_start(found, late)
        may_be = self._candidates()
        self._now = self._judge_log(found, may_be)
        self._may_be = may_be if late else [self._now]
        if found.torn_bytes:
            self.counters["torn tails dropped"] += 1
            if self._closed_in_order:
                raise BrokenPromise(f"{found.torn_bytes} torn bytes after a clean close")
        if not late:
            self._closed_in_order = False
            self.counters["starts told"] += 1
        self._plan()

    def done(self, *, late: bool = False) -> None:
        """The step returned."""
        step = self._step
        if isinstance(step, Write):
            self._now = _after(self._now, step.records)
            self.counters["groups acknowledged"] += not late
        else:
            assert step is Pause.MARK, f"a step that cannot be done: {step}"
            self.counters["marks"] += not late
        self._may_be = [*self._may_be, self._now] if late else [self._now]
        self._closed_in_order = False
        self._plan()

    def closed(self, *, late: bool = False) -> None:
        """The storage was closed in order."""
        self._under_way = ()
        self._closed_in_order = not late
        self.counters["closed in order"] += not late

    def _plan(self) -> None:
        self._step = next_step(self._rng, self._now)
        self._under_way = self._step.records if isinstance(self._step, Write) else ()

    def _candidates(self) -> list[LogState]:
        return [*self._may_be, _after(self._now, self._under_way)] if self._under_way else list(self._may_be)

    def _judge_start(self, found: Recovered, late: bool) -> None:
        incarnation = found.incarnation
        if incarnation.start_count <= self._start_count_told:
            raise BrokenPromise(f"start {incarnation.start_count} was told after start {self._start_count_told}")
        if self._directory_id_told not in (None, incarnation.directory_id):
            raise BrokenPromise("the directory has another id than it told before")
        if not late:
            self._start_count_told, self._directory_id_told = incarnation.start_count, incarnation.directory_id

    def _judge_log(self, found: Recovered, may_be: list[LogState]) -> LogState:
        for image in may_be:
            if _is(found, image):
                if self._under_way:
                    self.counters[f"group under way {'kept' if image is may_be[-1] else 'lost'}"] += 1
                return image
        allowed = "\nor ".join(map(_describe, may_be))
        raise BrokenPromise(f"acknowledged, the last perhaps under way: {allowed}\nfound: {_found(found)}")


def _after(image: LogState, records: tuple[LogRecord, ...]) -> LogState:
    """The log with these records behind it."""
    after = LogState(image.genesis, image.hard_state, image.base, list(image.entries))
    for record in records:
        after.apply(record)
    return after


def _is(found: Recovered, image: LogState) -> bool:
    """Whether exactly this was found."""
    return (
        found.genesis == image.genesis
        and found.hard_state == image.hard_state
        and len(found.entries) == len(image.entries)
        and all(mine == theirs for mine, theirs in zip(image.entries, found.entries, strict=True))
    )


def _describe(image: LogState) -> str:
    vote = image.hard_state.voted_for
    return f"term {image.hard_state.term}, vote {vote!r}, last entry {image.last}, genesis {image.genesis is not None}"


def _found(found: Recovered) -> str:
    return (
        _describe(LogState(found.genesis, found.hard_state, found.base, list(found.entries)))
        + f", {found.torn_bytes} torn bytes"
    )
