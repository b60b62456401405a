"""Runs a user's `Rules`, and judges whether Raft has stayed safe with them.

The core trusts its rules, so each answer is checked here first. The core also asserts what only safe rules guarantee.
With a user's rules, a failed assertion is therefore a finding, and not a bug of the library. It still ends the
simulation, because the member's state must not be used again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from raft_actors.common.checks import plain
from raft_actors.core.rules import Rules
from raft_actors.core.types import EntryId
from raft_actors.errors import ConfigError, SafetyViolation, WrongArgumentType
from raft_actors.simulation.timeline import SECOND_US, EventTimeline

if TYPE_CHECKING:
    from raft_actors.analysis.run import Run

TO_WATCH: Final = 'To watch it, catch this error, and call error.run.replay("violation.html", at_s={})'


class OwnRules(Rules):
    """What the members ask in place of a user's rules. Raises what `simulate` documents, if those are invalid."""

    def __init__(self, rules: object, members: int) -> None:
        from raft_actors import analysis  # noqa: PLC0415 - it needs pandas, whose absence must show before the run

        if not isinstance(rules, Rules):
            call = f"{rules.__name__}()" if isinstance(rules, type) and issubclass(rules, Rules) else "MyRules()"
            raise WrongArgumentType(f"rules={rules!r:.80} is not an instance of raft_actors.Rules: write rules={call}")
        self._rules = rules
        self._check_raft, self._check_run = analysis.check_raft, analysis.check_run
        self._error: Exception | None = None
        """The first exception of a rule, or for its answer. A member's or the user's code may have swallowed it."""
        self._stop: SafetyViolation | None = None
        """What a member's failed assertion has become."""
        self.election_quorum(members)
        self.commit_quorum(members)

    def __repr__(self) -> str:
        return repr(self._rules)

    # -- the rules ----------------------------------------------------------------------------------------------------

    def election_quorum(self, voters: int) -> int:
        return self._quorum("election_quorum", voters)

    def commit_quorum(self, voters: int) -> int:
        return self._quorum("commit_quorum", voters)

    def is_up_to_date(self, candidate: EntryId, voter: EntryId) -> bool:
        return self._decision("is_up_to_date", candidate, voter)

    def may_commit(self, entry: EntryId, current_term: int) -> bool:
        return self._decision("may_commit", entry, current_term)

    def election_timeout_ms(
        self, role: Literal["follower", "candidate"], failed_campaigns: int, configured: tuple[int, int]
    ) -> tuple[int, int]:
        answer = self._ask("election_timeout_ms", role, failed_campaigns, configured)
        match tuple(map(plain, answer)) if isinstance(answer, tuple | list) else None:
            case (int(least_ms), int(most_ms)) if 0 < least_ms <= most_ms:
                return least_ms, most_ms
        wanted = "the least and the most whole milliseconds above 0, such as (150, 300)"
        self._reject("election_timeout_ms", (role, failed_campaigns, configured), answer, wanted)

    def _quorum(self, name: str, voters: int) -> int:
        answer = self._ask(name, voters)
        if type(answer) is int and 1 <= answer <= voters:
            return answer
        self._reject(name, (voters,), answer, f"a whole number from 1 to {voters}, the number of voters")

    def _decision(self, name: str, *arguments: object) -> bool:
        answer = self._ask(name, *arguments)
        if type(answer) is bool:
            return answer
        self._reject(name, arguments, answer, "True or False")

    def _ask(self, name: str, *arguments: object) -> Any:
        try:
            return plain(getattr(self._rules, name)(*arguments))
        except Exception as error:
            self._error = self._error or error
            raise

    def _reject(self, name: str, arguments: tuple[object, ...], answer: object, wanted: str) -> NoReturn:
        call = f"{type(self._rules).__name__}.{name}({', '.join(map(repr, arguments))})"
        rejection = ConfigError(f"{call} has returned {answer!r:.80}: return {wanted}")
        self._error = self._error or rejection
        raise rejection

    # -- the verdict --------------------------------------------------------------------------------------------------

    @contextmanager
    def watching(self, timeline: EventTimeline) -> Iterator[None]:
        """Surrounds the events, and turns a member's failed assertion into a `SafetyViolation`."""
        try:
            yield
        except AssertionError as broken:
            if self._error is not None:  # the user's own assertion, or a consequence of the half-done step
                raise
            at_s = timeline.now_us / SECOND_US
            text = f"at {at_s:,.3f} s, a member reached a state that safe rules exclude, so the run ended: {broken}"
            stop = self._violation(text, at_s, None, None)
            self._stop = self._stop or stop
            raise stop from broken

    def finding(self, load_run: Callable[[], Run]) -> Exception | None:
        """Returns a rule's own error, or else the violation that the ended run shows, or else None."""
        if self._error is not None:
            return self._error
        violation = self._judge(load_run())
        if violation is not None:
            violation.add_note(TO_WATCH.format(violation.at_s))
        return violation

    def _judge(self, run: Run) -> SafetyViolation | None:
        """The nearer to the rules, the better a finding explains: Raft's properties, then what the clients saw."""
        if (raft := self._check_raft(run)).violations:
            return self._violation(raft.violations[0].text, raft.violations[0].at_ns / 1e9, raft, run)
        if (history := self._check_run(run)).judgement.value == "illegal":
            at_s = float(history.failing_rows()["t_return"].max()) / 1e9
            text = f"the clients' calls up to {at_s:,.3f} s are not linearizable: {'; '.join(history.reasons)}"
            return self._violation(text, at_s, history, run)
        if self._stop is None:
            return None
        violation = SafetyViolation(self._stop.message, at_s=self._stop.at_s, verdict=None, run=run)
        violation.__cause__ = self._stop.__cause__
        return violation

    def _violation(self, text: str, at_s: float, verdict: object, run: Run | None) -> SafetyViolation:
        return SafetyViolation(f"with the rules {self!r:.200}, {text}", at_s=at_s, verdict=verdict, run=run)
