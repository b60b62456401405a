"""A simulator check: locks, barriers, queues, limiters and transactions agree with tests/support/model."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tests.simulation.group.checks.violation import Violation
from tests.support.model.store import Disagreement, Model

Query = Callable[[bytes], bytes]


class Primitives:
    """Follows whichever machine applies an entry first, so also machines that were restored from a snapshot."""

    def __init__(self) -> None:
        self.model = Model()
        self._index = 0
        self._first: Disagreement | None = None

    def begin_entry(self, index: int, stamp_ms: int, query: Query) -> bool:
        """Returns whether no machine has begun this entry before."""
        if index <= self._index:
            return False
        self._index = index
        self.model.begin_entry(stamp_ms)
        self.ran((), (), query)
        return True

    def ran(self, commands: Sequence[bytes], results: Sequence[bytes], query: Query) -> None:
        try:
            for command, result in zip(commands, results, strict=True):
                self.model.judge(command, result)
            self.model.compare(query)
        except Disagreement as disagreement:  # raised here, the applier would take it for a fault of the machine
            self._first = self._first or disagreement

    def require_agreement(self) -> None:
        if self._first is not None:
            raise Violation(self._first.rule, self._first.text)
