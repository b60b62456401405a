"""A Hypothesis strategy that generates one recorded call of any kind, for the tests of the history checkers."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import strategies as st

from raft_actors.analysis.checker.history import Call, Op, Outcome
from tests.support.analysis.calls import NOT_DONE, OK, UNKNOWN, put


@st.composite
def any_call(draw: st.DrawFn) -> Call:
    """Draws a call by one of two clients. The range of times is small, so that equal times are common."""
    begin = draw(st.integers(0, 12))
    end = draw(st.none() | st.integers(begin, 14))
    outcome: Outcome = draw(st.sampled_from([OK, NOT_DONE, UNKNOWN])) if end is not None else UNKNOWN
    made = put(begin, end, "a", 1) if outcome is OK else put(begin, end, "a", outcome=outcome)
    return replace(made, client=draw(st.sampled_from("AB")), op=draw(st.sampled_from([Op.PUT, Op.APPEND])))
