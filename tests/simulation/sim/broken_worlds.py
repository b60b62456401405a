"""Helpers for testing the simulator's checks: build a healthy group, corrupt it, and expect a specific violation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raft_actors.core.types import MemberId
from tests.simulation.group.checks import Violation
from tests.simulation.group.member import Member
from tests.simulation.rig.rig import Group
from tests.support.core.builders import directory

D1, D2, D3, D4 = (directory(number) for number in (1, 2, 3, 4))


@contextmanager
def breaks(rule: str, text: str = "") -> Iterator[None]:
    """Asserts that the first rule that the block violates is `rule`."""
    with pytest.raises(AssertionError) as failed:
        yield
    broken = failed.value if isinstance(failed.value, Violation) else failed.value.__cause__
    assert isinstance(broken, Violation), f"no rule of the checks: {failed.value}"
    assert broken.rule == rule, str(broken)
    assert text in broken.text


def group_at_rest(size: int = 3) -> Group:
    """Member 1 leads term 1; its one entry is committed and applied by all."""
    group = Group(size)
    group.elect(1)
    group.propose(1, b"x")
    group.deliver_all()
    group.beat(1)
    group.deliver_all()
    return group


def run_checks(group: Group, number: int, times: int = 1) -> None:
    for _ in range(times):
        group.checks.after_event(group.members[MemberId(number)])


def member(group: Group, number: int) -> Member:
    return group.members[MemberId(number)]


def run_final_checks(group: Group, *numbers: int) -> None:
    group.checks.at_rest([group.members[MemberId(number)] for number in numbers or group.members])


def second_entry(group: Group) -> None:
    """Has member 1 append a second entry, which no other member has received."""
    group.propose(1, b"y")
    run_checks(group, 1)
