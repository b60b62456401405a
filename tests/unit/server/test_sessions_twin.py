"""A differential test: on random logs, `Sessions` must give the same outcomes as `Twin`, a naive reference model.

The batches are arbitrary, including those that no correct client sends. A second model, `SingleCommandTwin`, has the
simpler rules for batches of one command.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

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
from raft_actors.server.sessions import Sessions
from raft_actors.server.settings import SessionLimits
from tests.support.server.builders import batch, clients_of, fence, result_count

LIMITS = SessionLimits(commands_max=4, result_bytes_max=12, sessions_max=3, idle_ms_max=20)
SINGLE_COMMAND_LIMITS = replace(LIMITS, result_bytes_max=1_000)
"""The single-command model does not count the bytes of results."""


@dataclass
class SessionHistory:
    """One session from its opening on: every batch that it was given, and when."""

    client_id: bytes
    batches: list[Batch] = field(default_factory=list)
    used_at: list[int] = field(default_factory=list)
    stamps_ms: list[int] = field(default_factory=list)
    applied: dict[int, tuple[list[bytes], bytes]] = field(default_factory=dict)
    """All that it ever applied: commands and results."""

    @property
    def age(self) -> tuple[int, bytes]:
        """The eviction order: lowest last used index, then lowest client id."""
        return self.used_at[-1], self.client_id

    @property
    def acked_below(self) -> int:
        return max(given.acked_below for given in self.batches)

    @property
    def kept(self) -> list[tuple[list[bytes], bytes]]:
        return [applied for sequence, applied in self.applied.items() if sequence >= self.acked_below]


class Twin:
    """The reference model, which keeps the whole history in lists."""

    def __init__(self) -> None:
        self.living: list[SessionHistory] = []
        self.dropped_to = -1
        self.command_count = 0

    def apply_entry(self, index: int, stamp_ms: int, batches: Sequence[Batch]) -> list[Outcome]:
        for history in [each for each in self.living if stamp_ms - each.stamps_ms[-1] >= LIMITS.idle_ms_max]:
            self._drop(history)
        outcomes = [self._apply(index, stamp_ms, given) for given in batches]
        while len(self.living) > LIMITS.sessions_max:
            self._drop(min(self.living, key=lambda each: each.age))
        return outcomes

    def _drop(self, history: SessionHistory) -> None:
        self.living.remove(history)
        self.dropped_to = max(self.dropped_to, history.used_at[-1])

    def _apply(self, index: int, stamp_ms: int, given: Batch) -> Outcome:
        known = [history for history in self.living if history.client_id == given.client_id]
        if not known:
            if given.opens is None or given.opens <= self.dropped_to:
                return SessionExpired(applied_index=index)
            known = [SessionHistory(given.client_id)]
            self.living += known
        (history,) = known
        history.batches.append(given)
        history.used_at.append(index)
        history.stamps_ms.append(stamp_ms)
        return Retired() if given.sequence < history.acked_below else self.outcome(history, given)

    def outcome(self, history: SessionHistory, given: Batch) -> Outcome:
        """Returns the outcome of a batch that is not retired, in an open session."""
        if given.sequence in history.applied:
            commands, results = history.applied[given.sequence]
            return Computed(results=results) if commands == given.commands else SequenceTaken()
        if not given.commands:
            return Computed(results=join_fragments([]))
        is_full = (
            sum(len(commands) for commands, _ in history.kept) + len(given.commands) > LIMITS.commands_max
            or sum(len(results) for _, results in history.kept) >= LIMITS.result_bytes_max
        )
        return WindowExceeded() if is_full and given.sequence > history.acked_below else self.run(history, given)

    def run(self, history: SessionHistory, given: Batch) -> Computed:
        """The machine counts its commands."""
        first, self.command_count = self.command_count + 1, self.command_count + len(given.commands)
        results = join_fragments([b"%d" % number for number in range(first, self.command_count + 1)])
        history.applied[given.sequence] = (given.commands, results)
        return Computed(results=results)

    @property
    def clients(self) -> list[bytes]:
        return [history.client_id for history in sorted(self.living, key=lambda each: each.age)]

    @property
    def result_count(self) -> int:
        return sum(len(commands) for history in self.living for commands, _ in history.kept)


class SingleCommandTwin(Twin):
    """A model in which each command has its own sequence number, and the window is a range of those numbers."""

    def outcome(self, history: SessionHistory, given: Batch) -> Outcome:
        if given.sequence - history.acked_below >= LIMITS.commands_max:
            return WindowExceeded()
        if given.sequence not in history.applied:
            return self.run(history, given)
        return Computed(results=history.applied[given.sequence][1])


def compare(log: Sequence[tuple[int, int, list[Batch]]], twin: Twin, limits: SessionLimits) -> None:
    """Applies the log to `Sessions` and to the twin. An item is (index step, time step, batches)."""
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
@settings(max_examples=300, deadline=None)
@given(logs(any_batches))
def test_sessions_agree_with_the_twin(log: list[tuple[int, int, list[Batch]]]) -> None:
    compare(log, Twin(), LIMITS)


class TestBatchesOfOneCommand:
    """The models differ only at the window's end: `Sessions` limits kept results, and not a range of numbers."""

    @pytest.mark.long
    @settings(max_examples=200, deadline=None)
    @given(logs(single_commands))
    def test_the_models_agree_within_the_window(self, log: list[tuple[int, int, list[Batch]]]) -> None:
        within = [
            (further, later_ms, [each for each in batches if each.sequence < LIMITS.commands_max])
            for further, later_ms, batches in log
        ]
        compare(within, SingleCommandTwin(), SINGLE_COMMAND_LIMITS)

    @pytest.mark.long
    @settings(max_examples=100, deadline=None)
    @given(st.lists(st.integers(0, 3), max_size=30))
    def test_the_models_agree_at_the_windows_end_for_a_client_that_sends_in_order(
        self, acknowledged: list[int]
    ) -> None:
        """A sequence that is rejected is sent again until it is applied."""
        twin, log, sequence, acked_below = SingleCommandTwin(), list[tuple[int, int, list[Batch]]](), 0, 0
        for more in acknowledged:
            acked_below = min(sequence, acked_below + more)
            log.append((1, 0, [batch(sequence, acked_below=acked_below, opens=0)]))
            sequence += sequence - acked_below < LIMITS.commands_max
        compare(log, twin, SINGLE_COMMAND_LIMITS)
