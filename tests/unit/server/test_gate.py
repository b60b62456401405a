"""A round waits for the callers that the last round has answered: the gate alone, and in a simulated store."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from raft_actors import Durations, kv, simulate
from raft_actors.client.sender import LOOP_PAUSES
from raft_actors.core.types import WriteClass
from raft_actors.protocol.client_messages import decode_submit
from raft_actors.server import server
from raft_actors.server.applier import Applier
from raft_actors.server.gate import GAP_S_MIN, LATE_CLIENTS_MAX, TIMEOUT_MS_MIN, WAIT_S_MAX, Gate


def after_a_round(*clients: bytes, took_s: float = 0.008) -> Gate:
    """A gate whose round has answered these clients at the time 1."""
    gate = Gate()
    for client in clients:
        gate.answered(client, took_s, 1)
    return gate


def test_the_wait_ends_when_the_last_caller_is_back() -> None:
    gate = after_a_round(b"a", b"b")
    gate.arrived(b"a", 1.001)
    gate.arrived(b"a stranger", 1.002)
    assert gate.wait_s(1.002) == pytest.approx(0.003)
    gate.arrived(b"b", 1.003)
    assert gate.wait_s(1.003) == 0


def test_neither_returns_nor_further_answers_extend_a_wait_beyond_its_limit() -> None:
    gate = after_a_round(b"a", b"b", b"c", took_s=5)
    gate.arrived(b"a", 1.009)
    gate.answered(b"d", 5, 1.015)
    gate.arrived(b"b", 1.018)
    assert gate.wait_s(1.019) > 0
    assert gate.wait_s(1 + WAIT_S_MAX) == 0


def test_a_caller_that_has_missed_a_wait_is_not_expected_until_it_has_returned_promptly() -> None:
    gate = after_a_round(b"far")
    for answered_s, back_s in ((2, 1.05), (3, 2.05)):
        gate.arrived(b"far", back_s)
        gate.answered(b"far", 0.008, answered_s)
        assert gate.wait_s(answered_s) == 0
    gate.arrived(b"far", 3.001)
    gate.answered(b"far", 0.008, 4)
    assert gate.wait_s(4) > 0


def test_only_the_latest_late_callers_are_remembered() -> None:
    gate = after_a_round(b"first")
    assert gate.wait_s(2) == 0
    for number in range(LATE_CLIENTS_MAX):
        gate.answered(number.to_bytes(2), 0.008, 2)
    assert gate.wait_s(3) == 0
    gate.answered(b"first", 0.008, 3)
    assert gate.wait_s(3) > 0


@pytest.mark.parametrize(
    ("is_in_loop", "timeout_ms", "waits"),
    [(True, TIMEOUT_MS_MIN, True), (True, TIMEOUT_MS_MIN - 1, False), (False, 2000, False)],
)
def test_only_a_call_in_a_loop_that_has_time_waits(is_in_loop: bool, timeout_ms: int, waits: bool) -> None:
    gate = after_a_round(b"a")
    gate.queued(is_in_loop=is_in_loop, timeout_ms=timeout_ms)
    gate.queued(is_in_loop=True, timeout_ms=2000)
    assert (gate.wait_s(1) > 0) == waits
    gate.emptied()
    assert gate.wait_s(1) > 0


# -- in a simulated store ---------------------------------------------------------------------------------------------


async def repeat(call: Callable[[], Any], count: int, now_s: Callable[[], float]) -> list[float]:
    """Returns when each call ended."""
    ended_s = []
    for _ in range(count):
        await call()
        ended_s.append(now_s())
    return ended_s


def call_of(store: kv.Client, operation: str) -> Callable[[], Any]:
    return lambda: store.aio.put("key", 1) if operation == "put" else store.aio.get("key")


@pytest.mark.parametrize("operation", ["put", "get"])
def test_eight_callers_in_a_loop_share_each_round(operation: str) -> None:
    """Without the gate they take turns, and a call lasts two rounds."""
    with simulate(seed=1) as sim:
        calls = [call_of(sim.connect(), operation) for _ in range(8)]
        (alone_s,) = sim.gather(repeat(calls[0], 30, lambda: sim.now_s))
        together_s = sim.gather(*(repeat(call, 30, lambda: sim.now_s) for call in calls))
    assert max(each[-1] - each[10] for each in together_s) < 1.3 * (alone_s[-1] - alone_s[10])


@pytest.mark.parametrize("operation", ["put", "get"])
def test_a_caller_that_never_returns_holds_the_others_up_only_briefly(operation: str) -> None:
    with simulate(seed=1) as sim:
        first, second = (call_of(sim.connect(), operation) for _ in range(2))
        _, ended_s = sim.gather(repeat(first, 15, lambda: sim.now_s), repeat(second, 30, lambda: sim.now_s))
    assert max(ended_s[number + 1] - ended_s[number] for number in range(10, 29)) < 0.015


def test_a_crowd_holds_back_no_renewal_and_no_hurried_call_and_others_only_briefly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The crowd's callers return one after the other, so that waits reach their limit."""
    arrived: set[str] = set()
    held: set[str] = set()
    kinds: dict[object, str] = {}
    held_since_ms: dict[Applier, int] = {}
    waits_ms: list[int] = []
    next_proposal = Applier.next_proposal

    def decode(data: bytes) -> Any:
        attempt, timeout_ms = decode_submit(data)
        is_renewal = attempt.write_class is WriteClass.URGENT
        kinds[attempt.key] = kind = "renewal" if is_renewal else "hurried" if timeout_ms < TIMEOUT_MS_MIN else "other"
        arrived.add(kind)
        return attempt, timeout_ms

    def propose(applier: Applier, preface: list[bytes], *, now_ms: int, is_held: bool) -> Any:
        if is_held and applier.has_queued:
            held.update(kinds[key] for key in applier._proposals._queue)
            held_since_ms.setdefault(applier, now_ms)
        elif applier in held_since_ms:
            waits_ms.append(now_ms - held_since_ms.pop(applier))
        return next_proposal(applier, preface, now_ms=now_ms, is_held=is_held)

    async def hurry(store: kv.Client) -> None:
        await repeat(call_of(store, "put"), 6, float)  # so that only its timeout keeps it from waiting
        for _ in range(4):
            await asyncio.sleep(0.13)
            await store.aio.put("hurried", 1, timeout_s=(TIMEOUT_MS_MIN - 1) / 1000)

    with simulate(seed=1, durations=Durations(disk_ms=(20, 20))) as sim:
        hurried, *crowd = (sim.connect(f"caller-{number}") for number in range(7))
        for number, store in enumerate((hurried, *crowd)):
            store.put("key", 0)
            sim.faults.delay((max(0, number - 1) * 4,) * 2, src=f"caller-{number}")
        with ExitStack() as leases, monkeypatch.context() as patch:
            for store in crowd:
                leases.enter_context(store.lease(ttl_s=5))
            sim.sleep(0.7)  # so that the renewals are due while the crowd calls
            patch.setattr(server, "decode_submit", decode)
            patch.setattr(Applier, "next_proposal", propose)
            sim.gather(hurry(hurried), *(repeat(call_of(store, "put"), 25, float) for store in crowd))
    assert arrived == {"renewal", "hurried", "other"}
    assert held == {"other"}
    assert WAIT_S_MAX / 2 < max(waits_ms) / 1000 <= WAIT_S_MAX + GAP_S_MIN


def test_a_lone_caller_never_waits_although_its_repeats_are_answered_too(monkeypatch: pytest.MonkeyPatch) -> None:
    held: list[bool] = []
    next_proposal = Applier.next_proposal

    def propose(applier: Applier, preface: list[bytes], *, now_ms: int, is_held: bool) -> Any:
        held.append(is_held and applier.has_queued)
        return next_proposal(applier, preface, now_ms=now_ms, is_held=is_held)

    monkeypatch.setattr(Applier, "next_proposal", propose)
    with simulate(seed=1) as sim:
        store = sim.connect()
        store.put("key", 0)
        sim.faults.drop(request=0.2)
        for number in range(100):
            store.put("key", number)
    assert set(held) == {False}


def test_a_loop_begins_after_four_prompt_operations_and_outlasts_some_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    flags: list[bool] = []

    def decode(data: bytes) -> Any:
        flags.append((decoded := decode_submit(data))[0].is_in_loop)
        return decoded

    with simulate(seed=1) as sim:
        store = sim.connect()
        store.put("key", 0)
        monkeypatch.setattr(server, "decode_submit", decode)
        for pause_s in (0.005, *[0, 0, 0.005] * 3, *[0] * 4, *[0.005] * LOOP_PAUSES):
            sim.sleep(pause_s)
            store.put("key", 0)
    assert flags == [False] * 12 + [True] * (1 + LOOP_PAUSES) + [False]
