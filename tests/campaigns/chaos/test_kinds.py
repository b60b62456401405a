"""Tests the chaos faults (kinds.py) on a fake injector: their rules match real messages, and their
effect is detected.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations
from random import Random
from typing import Any, cast

import pytest

from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.faults import Faults
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import Message, Node, Part, Unavailable
from tests.campaigns.chaos import kinds
from tests.campaigns.chaos.disturbance import Kind
from tests.campaigns.chaos.members import NotNow
from tests.campaigns.chaos.scene import Scene
from tests.support.cluster.three_nodes import Nodes

CLIENTS = ("c0", "c1")
CALLS: list[tuple[Node, Node]] = [
    *permutations(range(3), 2),
    *((client, f"s{member}") for client in CLIENTS for member in range(3)),
]
MESSAGES = [
    message
    for src, dst in CALLS
    for message in (Message(src, dst, "called", Part.REQUEST), Message(dst, src, "called", Part.REPLY))
]
"""The request and the reply of every call that crosses the network."""

CUTS: list[Kind[Scene]] = [
    *(kinds.partition, kinds.partition_held, kinds.isolate_leader, kinds.isolate_follower, kinds.one_way),
    *(kinds.clients_cut_off, kinds.answers_lost, kinds.long_delays),
]
OTHERS: list[Kind[Scene]] = [
    *(kinds.drop, kinds.delay, kinds.reorder, kinds.duplicate, kinds.unreliable, kinds.long_reordering),
]


class Injector:
    """A fake injector that applies network faults to a local plan, and ignores disk faults."""

    def __init__(self) -> None:
        self.plan = Plan()
        self._said: list[tuple[str, Any]] = []

    def __getattr__(self, word: str) -> Callable[..., str]:
        def say(*arguments: Any, **options: Any) -> str:
            self._said.append((word, getattr(self.plan, word)(*arguments, **options)))
            return f"f{len(self._said) - 1}"

        return say

    def remove(self, fault: str) -> None:
        self.plan.remove(*self._said[int(fault[1:])][1])

    def faults(self) -> list[dict[str, Any]]:
        in_force = set(self.plan.rules)
        return [{"kind": word, "t_end": None if in_force & {*rules} else 1} for word, rules in self._said]

    def fail_disk(self, member: int) -> None: ...

    def repair_disk(self, member: int) -> None: ...

    def fill_object_store(self, member: int) -> None: ...

    def free_object_store(self, member: int) -> None: ...


class Calm(Scene):
    """Three members, of which the first leads."""

    def __init__(self) -> None:
        self.injector = Injector()
        self.pids: list[int | None] = [10, 11, 12]
        self.snapshots: list[int | None] = [5, 5, 5]
        faults, nodes = cast(Faults, self.injector), cast(Nodes, None)
        super().__init__("nobody", 3, Random(1), clients=CLIENTS, faults=faults, nodes=nodes)

    def _statuses(self) -> tuple[MemberStatus, ...]:
        roles = ("leader", "follower", "follower")
        return tuple(
            MemberStatus(
                id=member,
                state="running",
                role=role,
                pid=self.pids[member],
                server_pid=1,
                snapshot_index=self.snapshots[member],
            )
            for member, role in enumerate(roles)
        )


@pytest.mark.parametrize("kind", [*CUTS, *OTHERS])
def test_every_rule_of_a_fault_matches_some_message(kind: Kind[Scene]) -> None:
    scene = Calm()
    kind(scene)
    rules = [rule for rule in scene.injector.plan.rules if not isinstance(rule, Unavailable)]
    assert rules
    assert [rule for rule in rules if not any(map(rule.matches, MESSAGES))] == []


@pytest.mark.parametrize("kind", CUTS)
def test_a_cut_waits_for_the_end_of_another_one(kind: Kind[Scene]) -> None:
    """Otherwise the messages that the first cut drops would count as the second one's effect."""
    scene = Calm()
    lasting = kinds.partition(scene)
    with pytest.raises(NotNow, match="cut already"):
        kind(scene)
    assert lasting.end is not None
    lasting.end()
    kind(scene)


@pytest.mark.parametrize("is_gone", [None, True], ids=["never wrote", "ended"])
def test_a_disk_failure_took_effect_if_the_peer_died(is_gone: bool | None, monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Calm()
    rows = [{"fault_id": f"f{at}", "params": {"took_effect": effect}} for at, effect in enumerate([True, is_gone])]
    monkeypatch.setattr(scene.injector, "faults", lambda: rows)
    begun = kinds.fail_disk(scene)
    scene.pids = [None] * 3
    assert begun.end is not None
    begun.end()
    assert begun.took_effect() is bool(is_gone)


@pytest.mark.parametrize(
    ("afterwards", "took_effect"), [(5, False), (None, False), (6, True)], ids=["took none", "does not say", "took one"]
)
def test_a_full_object_store_took_effect_if_a_snapshot_was_taken(afterwards: int | None, took_effect: bool) -> None:
    scene = Calm()
    begun = kinds.fill_object_store(scene)
    scene.snapshots = [afterwards] * 3
    assert begun.end is not None
    begun.end()
    assert begun.took_effect() is took_effect
