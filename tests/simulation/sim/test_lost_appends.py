"""A lost append costs a lone caller a round trip, and the cure costs neither a healthy store nor its leader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import mean

import pytest

import raft_actors
from raft_actors import kv

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]


class LoneCaller:
    def __init__(self, sim: raft_actors.Simulation[kv.Client]) -> None:
        self.sim = sim
        self.store = sim.connect()
        self.put()

    def put(self) -> None:
        self.store.put("key", 1, timeout_s=30)

    def get(self) -> None:
        self.store.get("key")

    def lose(self, share: float) -> None:
        self.sim.faults.drop(request=share, reply=share, method="append_entries")

    def latencies_ms(self, call: Callable[[], None], count: int) -> list[float]:
        """In ascending order."""
        took_ms = []
        for _ in range(count):
            began_s = self.sim.now_s
            call()
            took_ms.append(1000 * (self.sim.now_s - began_s))
        return sorted(took_ms)

    def appends_for_each_put(self) -> float:
        """Heartbeats count too."""
        before = self._appends()
        self.latencies_ms(self.put, 100)
        return (self._appends() - before) / 100

    def _appends(self) -> int:
        rows = self.sim._world.plan.counts()
        return sum(int(row["offered"]) for row in rows if (row["method"], row["part"]) == ("append_entries", "request"))

    def term(self) -> int:
        return max(each.peer.engine.state.current_term for each in self.sim._world.members.values() if each.peer)


@contextmanager
def lone_caller() -> Iterator[LoneCaller]:
    with raft_actors.simulate(seed=1) as sim:
        yield LoneCaller(sim)


@pytest.mark.parametrize("operation", ["put", "get"])
def test_the_slowest_tenth_waits_for_no_timer(operation: str) -> None:
    with lone_caller() as caller:
        call = getattr(caller, operation)
        usual_ms = mean(caller.latencies_ms(call, 20))
        caller.lose(0.1)
        caller.latencies_ms(call, 50)  # until a loss is detected
        assert mean(caller.latencies_ms(call, 300)[-30:]) <= 3.5 * usual_ms


def test_all_followers_get_each_entry_at_once_only_while_calls_are_lost() -> None:
    with lone_caller() as caller:
        assert caller.appends_for_each_put() < 1.4
        caller.lose(0.05)
        caller.appends_for_each_put()
        caller.sim.faults.heal()
        caller.sim.sleep(0.4)  # a follower whose last append was lost gets no entries until a heartbeat finds it
        assert 2 <= caller.appends_for_each_put() < 2.2
        caller.sim.sleep(2)
        assert caller.appends_for_each_put() < 1.4


def test_a_reply_that_was_only_slow_leaves_the_standby_in_place() -> None:
    with lone_caller() as caller:
        caller.sim.faults.reorder(0.05, late_ms=(40, 50), method="append_entries", part="reply")
        caller.appends_for_each_put()
        caller.sim.faults.heal()
        caller.sim.sleep(0.1)
        assert caller.appends_for_each_put() < 1.4


def test_early_heartbeats_do_not_turn_a_short_outage_into_an_election() -> None:
    """The outage ends before the election timeout. Lost early heartbeats must not keep the next one from leaving."""
    with lone_caller() as caller:
        term = caller.term()
        for _ in range(5):
            caller.lose(0.05)
            caller.latencies_ms(caller.put, 40)
            caller.lose(1)
            waiting = caller.store.submit_put("key", 2, timeout_s=30)
            caller.sim.sleep(0.4)
            caller.sim.faults.heal()
            waiting.result()
        assert caller.term() == term
