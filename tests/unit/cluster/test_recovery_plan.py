"""The plan and the risks that a user is shown before a recovery. The contents of the directories are faked."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raft_actors.cluster.caller import disaster_recovery
from raft_actors.cluster.caller.disaster_recovery import Holding, RecoveryPlan, plan_recovery
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.core.types import MemberId
from raft_actors.errors import RecoveryRejected, UnknownStore

pytestmark = pytest.mark.quick

NODE = RayNode(node_id="n", address="10.0.0.1", labels={})


def holding(member: int, term: int | None = None, index: int | None = None, **more: object) -> Holding:
    return Holding(
        member=MemberId(member),
        node=NODE.address,
        last_term=term,
        last_index=index,
        **{"cluster": "aa", **more},  # type: ignore[arg-type]
    )


def risks(*holdings: Holding, member: int = 0) -> str:
    return "\n".join(
        RecoveryPlan(
            group="g", member=MemberId(member), node=NODE, holdings=holdings, problems=("a node is away",)
        ).risks()
    )


@pytest.mark.parametrize(
    ("other", "holds_more"),
    [
        (holding(1, 5, 3), True),  # §5.4.1: the later term, however short the log
        (holding(1, 4, 11), True),
        (holding(1, 4, 10), False),
        (holding(1, 3, 99), False),
        (holding(1), False),
        (holding(1, 9, 99, cluster="bb"), False),  # it is of another cluster, which this one superseded
    ],
)
def test_a_member_that_holds_more_is_named(other: Holding, holds_more: bool) -> None:
    assert ("Member 1 has a more recent log" in risks(holding(0, 4, 10), other)) is holds_more


def test_the_plan_always_states_the_possible_loss() -> None:
    said = risks(holding(0, 4, 10))
    assert "a node is away" in said
    assert "Acknowledged writes after log entry 10 will be lost permanently." in said
    assert "writes whose outcome was unknown may take effect" in said


def test_the_plan_states_the_chosen_members_problem() -> None:
    said = risks(holding(0, 4, 10, problem="it stopped before: this member's state differs"), holding(1))
    assert "member 0: it stopped before: this member's state differs" in said


def test_without_a_directory_there_an_earlier_attempt_was_cut_off() -> None:
    assert "An earlier recovery from member 0 was interrupted" in risks(holding(1, 4, 10))


def test_an_interrupted_recovery_is_the_only_thing_reported_for_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """So another member's data there is not called gone: the one that was begun has to come to its end."""
    report = NodeReport(node=NODE, found=(), problem="the recovery of member 0 was cut off", cut_off=(MemberId(0),))

    def no_rows(group: str) -> None:
        raise UnknownStore.of(group)

    for name, answer in {
        "require_ray": lambda: None,
        "confirmed_membership": lambda *_: None,
        "live_nodes": lambda: [NODE],
        "survey_from_job": lambda *_: [report],
        "member_rows": no_rows,
    }.items():
        monkeypatch.setattr(disaster_recovery, name, answer)
    plan = plan_recovery("g", MemberId(0), None)
    assert (plan.node, plan.chosen, plan.problems) == (NODE, None, ())
    with pytest.raises(RecoveryRejected, match="the recovery of member 0 was cut off"):
        plan_recovery("g", MemberId(1), None)


def test_a_group_with_a_quorum_is_stopped_only_if_its_doubt_lasts(monkeypatch: pytest.MonkeyPatch) -> None:
    views = (SimpleNamespace(leader=0, in_doubt=in_doubt) for in_doubt in (True, False, True, True))
    stopped = []
    monkeypatch.setattr(disaster_recovery, "TIE_BREAK_S", 0.0)
    monkeypatch.setattr(disaster_recovery, "confirmed_membership", lambda *_: next(views))
    monkeypatch.setattr(disaster_recovery, "stop_group", lambda group, **_: stopped.append(group))
    with pytest.raises(RecoveryRejected, match="has a quorum"):
        disaster_recovery.stop_without_quorum("tie-broken")
    disaster_recovery.stop_without_quorum("diverged")
    assert stopped == ["diverged"]
