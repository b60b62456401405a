"""Dumb twins of all sessions together: the rules of sessions.py, read off the whole history at every batch.

Here:   several clients, sessions that come, go idle, are crowded out and come back; every outcome compared. One twin
        has the rules of today, one those from before clients sent batches, when each command was a unit.
Never:  what honest clients may rely on (test_sessions.py): here batches are any.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.application.sessions import Sessions
from raft_actors.application.settings import SessionLimits
from raft_actors.protocol.batches import (
    Batch,
    Computed,
    Outcome,
    Retired,
    SequenceTaken,
    SessionExpired,
    WindowExceeded,
)
from raft_actors.protocol.codec import join_fragments
from tests.support.application.builders import batch, clients_of, fence, result_count

LIMITS = SessionLimits(commands_max=4, result_bytes_max=12, sessions_max=3, idle_ms_max=20)
OLD_LIMITS = replace(LIMITS, result_bytes_max=1_000)
"""Bytes of results were not counted."""


@dataclass
class Life:
    """One session from its opening on: every batch that it was given, and when."""

    client_id: bytes
    batches: list[Batch] = field(default_factory=list)
    used_at: list[int] = field(default_factory=list)
    stamps_ms: list[int] = field(default_factory=list)
    applied: dict[int, tuple[list[bytes], bytes]] = field(default_factory=dict)
    """All that it ever applied: commands and results."""

    @property
    def age(self) -> tuple[int, bytes]:
        """Who is dropped first: lowest last used index, then lowest client id."""
        return self.used_at[-1], self.client_id

    @property
    def acked_below(self) -> int:
        return max(given.acked_below for given in self.batches)

    @property
    def kept(self) -> list[tuple[list[bytes], bytes]]:
        return [applied for sequence, applied in self.applied.items() if sequence >= self.acked_below]


class Twin:
    """Lists, searched from end to end."""

    def __init__(self) -> None:
        self.living: list[Life] = []
        self.dropped_to = -1
        self.command_count = 0

    def apply_entry(self, index: int, stamp_ms: int, batches: Sequence[Batch]) -> list[Outcome]:
        for life in [each for each in self.living if stamp_ms - each.stamps_ms[-1] >= LIMITS.idle_ms_max]:
            self._drop(life)
        outcomes = [self._apply(index, stamp_ms, given) for given in batches]
        while len(self.living) > LIMITS.sessions_max:
            self._drop(min(self.living, key=lambda each: each.age))
        return outcomes

    def _drop(self, life: Life) -> None:
        self.living.remove(life)
        self.dropped_to = max(self.dropped_to, life.used_at[-1])

    def _apply(self, index: int, stamp_ms: int, given: Batch) -> Outcome:
        known = [life for life in self.living if life.client_id == given.client_id]
        if not known:
            if given.opens is None or given.opens <= self.dropped_to:
                return SessionExpired(applied_index=index)
            known = [Life(given.client_id)]
            self.living += known
        (life,) = known
        life.batches.append(given)
        life.used_at.append(index)
        life.stamps_ms.append(stamp_ms)
        return Retired() if given.sequence < life.acked_below else self.outcome(life, given)

    def outcome(self, life: Life, given: Batch) -> Outcome:
        """Of a batch that is not fenced, in a session that is there."""
        if given.sequence in life.applied:
            commands, results = life.applied[given.sequence]
            return Computed(results=results) if commands == given.commands else SequenceTaken()
        if not given.commands:
            return Computed(results=join_fragments([]))
        is_full = (
            sum(len(commands) for commands, _ in life.kept) + len(given.commands) > LIMITS.commands_max
            or sum(len(results) for _, results in life.kept) >= LIMITS.result_bytes_max
        )
        return WindowExceeded() if is_full and given.sequence > life.acked_below else self.run(life, given)

    def run(self, life: Life, given: Batch) -> Computed:
        """The machine counts its commands."""
        first, self.command_count = self.command_count + 1, self.command_count + len(given.commands)
        results = join_fragments([b"%d" % number for number in range(first, self.command_count + 1)])
        life.applied[given.sequence] = (given.commands, results)
        return Computed(results=results)

    @property
    def clients(self) -> list[bytes]:
        return [life.client_id for life in sorted(self.living, key=lambda each: each.age)]

    @property
    def result_count(self) -> int:
        return sum(len(commands) for life in self.living for commands, _ in life.kept)


class TwinOfOldRules(Twin):
    """What a command of a session got when each had a sequence of its own, and a window was a range of sequences."""

    def outcome(self, life: Life, given: Batch) -> Outcome:
        if given.sequence - life.acked_below >= LIMITS.commands_max:
            return WindowExceeded()
        if given.sequence not in life.applied:
            return self.run(life, given)
        return Computed(results=life.applied[given.sequence][1])


def compare(log: Sequence[tuple[int, int, list[Batch]]], twin: Twin, limits: SessionLimits) -> None:
    """Both apply this log: steps of index and stamp, and the batches of an entry."""
    sessions = Sessions(limits)
    command_count = 0

    def run(commands: list[bytes]) -> bytes:
        nonlocal command_count
        first, command_count = command_count + 1, command_count + len(commands)
        return join_fragments([b"%d" % number for number in range(first, command_count + 1)])

    index = stamp_ms = 0
    for further, later_ms, batches in log:
        index, stamp_ms = index + further, stamp_ms + later_ms
        assert sessions.apply_entry(index, stamp_ms, batches, run) == twin.apply_entry(index, stamp_ms, batches)
        assert clients_of(sessions) == twin.clients
        assert (sessions.dropped_to, result_count(sessions)) == (twin.dropped_to, twin.result_count)
    assert command_count == twin.command_count


def logs(batches: st.SearchStrategy[Batch]) -> st.SearchStrategy[list[tuple[int, int, list[Batch]]]]:
    return st.lists(st.tuples(st.integers(1, 3), st.integers(0, 12), st.lists(batches, max_size=5)), max_size=25)


heads = {
    "sequence": st.integers(0, 9),
    "by": st.sampled_from("abcde"),
    "acked_below": st.integers(0, 6),
    "opens": st.none() | st.integers(0, 25),
}
any_batches = st.builds(
    lambda sequence, commands, **head: batch(sequence, *commands, **head) if commands else fence(sequence, **head),
    commands=st.lists(st.sampled_from([b"x", b"y"]), max_size=5),
    **heads,
)
single_commands = st.builds(batch, **heads)


@pytest.mark.long
@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(logs(any_batches))
def test_all_sessions_do_what_their_dumb_twin_does(log: list[tuple[int, int, list[Batch]]]) -> None:
    compare(log, Twin(), LIMITS)


class TestBatchesOfOneCommandGetWhatSingleCommandsGot:
    """But for where the window ends: a range of sequences then, what is kept now."""

    @pytest.mark.long
    @pytest.mark.slow
    @settings(max_examples=200, deadline=None)
    @given(logs(single_commands))
    def test_within_the_window(self, log: list[tuple[int, int, list[Batch]]]) -> None:
        within = [
            (further, later_ms, [each for each in batches if each.sequence < LIMITS.commands_max])
            for further, later_ms, batches in log
        ]
        compare(within, TwinOfOldRules(), OLD_LIMITS)

    @settings(max_examples=100, deadline=None)
    @given(st.lists(st.integers(0, 3), max_size=30))
    def test_at_its_end_too_for_who_sends_in_order(self, acknowledged: list[int]) -> None:
        """A sequence that is rejected is sent again until it is applied."""
        twin, log, sequence, acked_below = TwinOfOldRules(), list[tuple[int, int, list[Batch]]](), 0, 0
        for more in acknowledged:
            acked_below = min(sequence, acked_below + more)
            log.append((1, 0, [batch(sequence, acked_below=acked_below, opens=0)]))
            sequence += sequence - acked_below < LIMITS.commands_max
        compare(log, twin, OLD_LIMITS)
