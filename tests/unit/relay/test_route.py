"""When a client process sends its calls through its node's relay, and when directly through Ray.

The relay is used while at least `BUSY_PROCESSES_MIN` processes on the node are busy. They count each other by holding
socket names, which are real here. The clock and the relay are fakes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.protocol.frames import IpcKind
from raft_actors.relay.bundles import CALL_BYTES_MAX
from raft_actors.relay.route import BUSY_PROCESSES_MIN, BUSY_S_MAX, PING_S_MAX, POLL_S, RELAY_VARIABLE, RelayRoute
from raft_actors.sockets.server_link import NoAnswer, NotSent
from tests.support.client.links import Link
from tests.support.server.fake_peer import fresh_address

CALL_S = 0.01


class Node:
    """Simulated client processes on one node, each with a route to the same server."""

    def __init__(self, stack: ExitStack) -> None:
        self.now_s = 0.0
        self.address = fresh_address()
        self.has_relay = True
        self.relay_is_stopped = False
        self.links: list[Link] = []
        self.requests: list[RelayRoute] = []
        self.due_s: dict[RelayRoute, float] = {}
        self._stack = stack

    def connect(self, address: str) -> Link:
        if not self.has_relay:
            raise ConnectionRefusedError(address)
        self.links.append(Link(address))
        return self.links[-1]

    def processes(self, count: int) -> list[RelayRoute]:
        return [self._process() for _ in range(count)]

    def _process(self) -> RelayRoute:
        route = RelayRoute(lambda: self.due_s.update({route: self.now_s}), lambda: self.now_s)
        self._stack.callback(route.close)
        return route

    def run(self, seconds: float, callers: list[RelayRoute], every: int = 1) -> None:
        """Lets time pass. Each of the callers spends one step of `every` in a call."""
        for step in range(round(seconds / CALL_S)):
            through_ray = Future[bytes]()
            for route in callers if step % every == 0 else ():
                route.call(IpcKind.SUBMIT, b"", lambda future=through_ray: future)  # type: ignore[misc]
            self.now_s += CALL_S
            through_ray.set_result(b"")
            for route in [route for route, due_s in self.due_s.items() if due_s <= self.now_s]:
                self.due_s[route] = route.poll(self.address, partial(self.requests.append, route))
            for link in () if self.relay_is_stopped else self.links:
                while link.calls and not link.ended.done():
                    if not (answer := link.calls.pop()[2]).done():
                        answer.set_result(b"")


def is_relayed(route: RelayRoute, kind: IpcKind = IpcKind.SUBMIT, data: bytes = b"") -> bool:
    through_ray = Future[bytes]()
    return route.call(kind, data, lambda: through_ray) is not through_ray


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(Link, "made", [], raising=False)
    with ExitStack() as stack:
        node = Node(stack)
        monkeypatch.setattr("raft_actors.relay.route.ServerLink", node.connect)
        yield node


@pytest.fixture
def busy_routes(node: Node) -> list[RelayRoute]:
    """Busy processes that use the relay."""
    routes = node.processes(BUSY_PROCESSES_MIN)
    node.run(2.0, routes)
    assert all(map(is_relayed, routes))
    node.run(CALL_S, routes)
    return routes


class TestWhenTheRelayIsUsed:
    def test_a_few_busy_processes_do_not_use_the_relay(self, node: Node) -> None:
        node.run(10.0, node.processes(BUSY_PROCESSES_MIN - 1))
        assert (node.links, node.requests) == ([], [])

    def test_occasional_callers_never_poll_for_the_relay(self, node: Node) -> None:
        node.run(10.0, node.processes(2 * BUSY_PROCESSES_MIN), every=10)
        assert not node.due_s

    def test_one_long_call_does_not_make_a_process_busy(self, node: Node) -> None:
        (route,) = node.processes(1)
        answer = route.call(IpcKind.SUBMIT, b"", Future)
        node.now_s += 10.0
        answer.set_result(b"")
        assert not node.due_s

    def test_the_environment_variable_disables_the_relay(self, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv(RELAY_VARIABLE, "0")
        node.run(3.0, node.processes(BUSY_PROCESSES_MIN))
        assert not node.due_s

    def test_watches_and_large_calls_bypass_the_relay(self, busy_routes: list[RelayRoute]) -> None:
        assert not is_relayed(busy_routes[0], IpcKind.WATCH)
        assert not is_relayed(busy_routes[0], data=bytes(CALL_BYTES_MAX + 1))

    def test_the_last_busy_process_leaves_the_relay(self, node: Node, busy_routes: list[RelayRoute]) -> None:
        node.run(BUSY_S_MAX + 3 * POLL_S, busy_routes[:1])
        assert not is_relayed(busy_routes[0])
        assert [node.due_s[route] for route in busy_routes[1:]] == [math.inf] * (BUSY_PROCESSES_MIN - 1)

    def test_other_busy_processes_take_over_freed_socket_names(self, node: Node, busy_routes: list[RelayRoute]) -> None:
        later = node.processes(BUSY_PROCESSES_MIN)
        node.run(2.0, busy_routes + later)
        for route in busy_routes:
            route.close()
        node.run(3 * POLL_S, later)
        assert all(map(is_relayed, later))

    def test_a_missing_relay_is_reported_with_growing_pauses(self, node: Node) -> None:
        node.has_relay = False
        routes = node.processes(BUSY_PROCESSES_MIN)
        node.run(10.0, routes)
        assert [node.requests.count(route) for route in routes] == [4] * BUSY_PROCESSES_MIN


class TestARelayThatFails:
    def test_the_retry_of_a_silent_call_goes_through_ray(self, node: Node, busy_routes: list[RelayRoute]) -> None:
        node.relay_is_stopped = True
        assert is_relayed(busy_routes[0])
        node.run(ClientLimits().attempt_ms / 1000, [])
        assert not is_relayed(busy_routes[0])

    def test_the_retry_of_a_failed_call_goes_through_ray(self, busy_routes: list[RelayRoute]) -> None:
        busy_routes[0].call(IpcKind.SUBMIT, b"", Future).set_exception(NoAnswer())
        assert not is_relayed(busy_routes[0])

    def test_a_blocking_caller_stays_while_it_is_answered_and_leaves_after_a_timeout(
        self, node: Node, busy_routes: list[RelayRoute], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        answers = iter([b"yes"] * 100 + [None])

        def exchange(*_: object) -> bytes | None:
            node.now_s += CALL_S
            return next(answers)

        monkeypatch.setattr(Link, "exchange", exchange)
        assert [busy_routes[0].exchange(IpcKind.SUBMIT, b"", 1.0) for _ in range(101)] == [b"yes"] * 100 + [None]
        with pytest.raises(NotSent):
            busy_routes[0].exchange(IpcKind.SUBMIT, b"", 1.0)

    def test_a_stopped_relay_loses_its_calls_and_gets_none_until_it_answers(
        self, node: Node, busy_routes: list[RelayRoute]
    ) -> None:
        node.relay_is_stopped = True
        held = busy_routes[0].call(IpcKind.SUBMIT, b"", Future)
        node.run(PING_S_MAX + 3 * POLL_S, busy_routes)
        assert held.done()
        node.links.clear()
        node.run(3.0, busy_routes)
        assert {kind for link in node.links for kind, _, _ in link.calls} == {IpcKind.PING}
        node.relay_is_stopped = False
        node.run(3 * POLL_S, busy_routes)
        assert all(map(is_relayed, busy_routes))

    def test_a_slow_server_is_no_reason_to_leave_the_relay(self, node: Node, busy_routes: list[RelayRoute]) -> None:
        slow = busy_routes[0].call(IpcKind.SUBMIT, b"", Future)
        for link in node.links:
            link.calls.clear()
        node.run(ClientLimits().call_ms / 1000, [])
        assert not slow.done()
        assert not any(link.ended.done() for link in node.links)
