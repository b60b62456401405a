"""A lost call holds up few other operations, and a slow disk is not mistaken for lost calls.

One client begins 50 operations a second, half gets and half puts, however slowly the store answers.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from statistics import median, quantiles
from typing import Any

import pytest

from raft_actors import simulate
from raft_actors.analysis.checker.history import Outcome
from raft_actors.client.batcher import Batcher
from raft_actors.faults.model.rules import Part
from raft_actors.peer.replication.window import CallWindow
from raft_actors.simulation.timeline import SECOND_US
from tests.simulation.sim.client import ClientProcess
from tests.simulation.sim.options import CALM, RATE_ONE, draw
from tests.simulation.sim.world import Simulation

GAP_US = 20_000
TIMEOUT_MS = 30_000
HAPPENINGS_MAX = 100_000

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]


class OpenLoop:
    """A finished run. `drop` is the share of the requests, and of the replies, that every link loses."""

    def __init__(self, members: int, *, seed: int = 1, drop: float = 0.0, seconds: int = 10, **changed: Any) -> None:
        size = {"members": members, "places": members, "rates": (RATE_ONE,) * members}
        options = replace(draw(random.Random(1)), **{**CALM, **size, "inbox_us": (0, 0), "codec": False, **changed})
        self.world = world = Simulation(seed, options=options)
        (client,), timeline, rng = world.clients, world.timeline, random.Random(seed)
        client.begin("put", world.keys.draw(rng), TIMEOUT_MS)
        while client.under_way:
            world.play_for(GAP_US, HAPPENINGS_MAX)
        if drop:
            world.plan.drop(request=drop, reply=drop)
        self.latencies_ms: list[float] = []
        operation_ended = world.operation_ended
        began_us: dict[int, int] = {}

        def time_operation(client: ClientProcess, number: int, *outcome: Any) -> None:
            self.latencies_ms.append((timeline.now_us - began_us[number]) / 1000)
            operation_ended(client, number, *outcome)

        world.operation_ended = time_operation  # type: ignore[assignment]
        for _ in range(seconds * SECOND_US // GAP_US):
            number = client.begin(rng.choice(("get", "put")), world.keys.draw(rng), TIMEOUT_MS)
            began_us[number] = timeline.now_us
            world.play_for(GAP_US, HAPPENINGS_MAX)
        while client.under_way:
            world.play_for(GAP_US, HAPPENINGS_MAX)
        del world.operation_ended
        assert set(world.outcomes.values()) == {Outcome.OK}
        world.checks.verdict()
        self.calls: Counter[str] = Counter()
        """The number of calls, by method."""
        for row in world.plan.counts():
            if row["part"] == Part.REQUEST:
                self.calls[str(row["method"])] += int(row["offered"])


@pytest.mark.parametrize("members", [3, 5])
def test_most_operations_are_as_quick_as_without_loss(members: int) -> None:
    without_ms = OpenLoop(members, seconds=2).latencies_ms
    assert median(OpenLoop(members, drop=0.05).latencies_ms) <= 1.5 * median(without_ms)
    assert quantiles(OpenLoop(members, drop=0.01).latencies_ms, n=10)[-1] <= 1.5 * quantiles(without_ms, n=10)[-1]


def test_appends_that_all_followers_missed_are_repeated_after_the_next_heartbeat() -> None:
    world = OpenLoop(3, seconds=0).world
    (client,) = world.clients
    world.plan.drop(request=1.0, method="append_entries")
    client.begin("put", world.keys.draw(world.rng), TIMEOUT_MS)
    world.play_for(50_000, HAPPENINGS_MAX)
    assert client.under_way
    world.plan.heal()
    world.play_for(200_000, HAPPENINGS_MAX)
    assert not client.under_way


@pytest.mark.parametrize(("members", "disk_us"), [(1, (700_000, 800_000)), (3, (100_000, 150_000))])
def test_slow_disks_cause_few_repeats(members: int, disk_us: tuple[int, int], monkeypatch: pytest.MonkeyPatch) -> None:
    """A single member answers reads at once, so they overtake every write."""
    calls = OpenLoop(members, disk_us=disk_us).calls
    # For comparison, neither the client nor a peer ever presumes a call lost.
    monkeypatch.setattr(Batcher, "_overtake", lambda *_: None)
    monkeypatch.setattr(CallWindow, "take_lost", lambda *_: [])
    for method, count in OpenLoop(members, disk_us=disk_us).calls.items():
        assert calls[method] <= 1.2 * count, method


@pytest.mark.parametrize("is_reply_lost", [False, True], ids=["the attempt is in flight", "it has been answered"])
def test_the_repeats_of_a_slow_put_take_no_log_entry(is_reply_lost: bool) -> None:
    with simulate() as sim:
        store = sim.connect()
        for number in range(20):
            store.put("quick", number)
        for member in range(3):
            sim.faults.slow_disk(member, 300)
        lossy = sim.faults.drop(reply=float(is_reply_lost), method="submit")
        put = store.submit_put("slow", 0)
        sim.sleep(0.35)
        sim.faults.remove(lossy)
        put.result()
        sim.sleep(1)
    assert sim.run.ops["attempts"].iloc[-1] > 1
    assert sim.run.logs["last_index"].max() == sim.run.ops["log_index"].iloc[-2] + 1
