"""`Subscribers` is the fault injector's list of the processes that poll it for network rules.

After a rule change the injector waits only for the *awake* subscribers: those that polled within `AWAKE_TICKS` and are
not paused. `record(report(...))` is one poll, and `tick()` advances time.
"""

from __future__ import annotations

import pytest

from raft_actors.faults.model.rules import Message, Node, Part
from raft_actors.faults.model.transit import HeldCall, Report
from raft_actors.faults.subscribers import AWAKE_TICKS, KNOWN_TICKS, Subscribers

pytestmark = pytest.mark.quick

HELD = HeldCall(7, Message(0, 1, "append_entries", Part.REQUEST), 0)


def report(node: Node = 0, process: str = "a", pid: int = 1, *, held: tuple[HeldCall, ...] = ()) -> Report:
    return Report(node=node, process=process, pid=pid, node_id="n", version=1, held=held)


def awake_nodes(subscribers: Subscribers) -> list[Node]:
    return [each.report.node for each in subscribers.awake()]


def make_subscribers(*stopped: tuple[Node, int]) -> Subscribers:
    """`stopped` lists the paused processes as (node, pid)."""
    return Subscribers(lambda node, pid: (node, pid) in stopped)


def test_a_subscriber_is_awake_until_it_stops_polling() -> None:
    subscribers = make_subscribers()
    subscribers.record(report(0, "a"))
    for _ in range(AWAKE_TICKS - 1):
        subscribers.tick()
    subscribers.record(report("c1", "b"))
    assert awake_nodes(subscribers) == [0, "c1"]
    subscribers.tick()
    assert awake_nodes(subscribers) == ["c1"]


def test_waiting_for_the_injectors_answer_does_not_count_as_silence() -> None:
    subscribers = make_subscribers()
    subscriber = subscribers.record(report(0))
    for _ in range(AWAKE_TICKS - 1):
        subscribers.tick()
    subscribers.answered(subscriber)
    subscribers.tick()
    assert awake_nodes(subscribers) == [0]


def test_a_pause_of_the_injector_itself_does_not_count_as_silence() -> None:
    """Silence is measured in ticks. With wall time, the injector would wait for no subscriber after its own pause."""
    subscribers = make_subscribers()
    subscribers.record(report(0))
    assert awake_nodes(subscribers) == [0]


def test_a_paused_subscriber_keeps_its_held_messages_and_is_awake_when_resumed() -> None:
    stopped = {(0, 1)}
    subscribers = Subscribers(lambda node, pid: (node, pid) in stopped)
    subscribers.record(report(0, pid=1, held=(HELD,)))
    for _ in range(2 * KNOWN_TICKS):
        subscribers.tick()
    assert awake_nodes(subscribers) == []
    assert [each.report.held for each in subscribers.alive()] == [(HELD,)]
    stopped.clear()
    assert awake_nodes(subscribers) == [0]


def test_a_new_process_does_not_inherit_the_pause_of_its_predecessor() -> None:
    subscribers = make_subscribers((0, 1))
    subscribers.record(report(0, "a", 1))
    subscribers.record(report(0, "b", 2))
    assert [each.report.process for each in subscribers.awake()] == ["b"]


def test_the_held_messages_of_a_killed_process_are_forgotten() -> None:
    subscribers = make_subscribers()
    subscribers.record(report(0, "a", 11, held=(HELD,)))
    subscribers.forget_pid("n", 11)
    assert subscribers.alive() == []
    assert subscribers.of("a") is None


def test_forget_pid_matches_both_machine_and_pid() -> None:
    subscribers = make_subscribers()
    subscribers.record(report(0, "a", 11))
    subscribers.forget_pid("n", 12)
    subscribers.forget_pid("another machine", 11)
    assert awake_nodes(subscribers) == [0]


def test_a_silent_client_is_eventually_forgotten() -> None:
    subscribers = make_subscribers()
    subscribers.record(report("c1", "a"))
    for _ in range(KNOWN_TICKS - 1):
        subscribers.tick()
    assert subscribers.of("a") is not None, "it may only be slow, and have a message to let go"
    subscribers.tick()
    assert subscribers.of("a") is None


def test_a_new_process_replaces_the_silent_process_of_its_node() -> None:
    subscribers = make_subscribers()
    subscribers.record(report(0, "a", 11))
    for _ in range(AWAKE_TICKS):
        subscribers.tick()
    subscribers.record(report(0, "b", 12))
    assert subscribers.of("a") is None
    assert awake_nodes(subscribers) == [0]


def test_orders_about_a_held_message_are_repeated_until_it_is_gone() -> None:
    """An answer with orders may be lost, and releasing a message twice is harmless."""
    subscribers = make_subscribers()
    subscriber = subscribers.record(report(held=(HELD,)))
    subscriber.ended[7] = True
    assert subscribers.record(report(held=(HELD,))).ended == {7: True}
    assert subscribers.record(report()).ended == {}


def test_a_subscriber_that_leaves_is_forgotten() -> None:
    subscribers = make_subscribers()
    subscribers.record(report("c1", "b"))
    subscribers.forget("b")
    subscribers.forget("b")
    assert awake_nodes(subscribers) == []
