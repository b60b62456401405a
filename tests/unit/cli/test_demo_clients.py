"""The check behind `raft-kv demo`: its clients record their calls, and `faults_of` finds lost or duplicated writes.

A demo client runs against in-memory servers, and each test then tampers with the store or the record.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from dataclasses import replace

import pytest

from raft_actors.analysis.checker.history import UNSEEN, Found, Op, Outcome, Written
from raft_actors.client import shared_client
from raft_actors.client.sender import GroupClient
from raft_actors.kv.cli.demo_jobs import JOB_COUNT, JobsOutcome
from raft_actors.kv.cli.demo_run import show_verdict
from raft_actors.kv.cli.demo_setup import DemoClient, faults_of, load
from raft_actors.kv.client import Client
from raft_actors.kv.config import Limits
from raft_actors.kv.server.machine import KVMachine
from tests.support.client.world import FakeGroup, FakeServers

WORDS = {f"a.py:{number}": number for number in range(2100)}
OPERATIONS = 40


class StopAfter(threading.Event):
    """An event that becomes set after a fixed number of waits, which take no time."""

    asked = 0

    def wait(self, timeout: float | None = None) -> bool:
        self.asked += 1
        return self.asked > OPERATIONS


@pytest.fixture
def store() -> Iterator[Client]:
    servers = FakeServers(FakeGroup(machine=lambda: KVMachine(Limits())))
    with Client("test", timeout_s=30.0, make_client=lambda: GroupClient("test", servers)) as client:
        yield client
    shared_client.close_all()


@pytest.fixture
def finished_client(store: Client) -> DemoClient:
    assert sum(load(store, WORDS)) == len(WORDS)
    client = DemoClient(number=3, store=store, words=WORDS, rng=random.Random(1), stop=StopAfter())
    client.run()
    return client


def test_an_intact_store_has_no_fault(store: Client, finished_client: DemoClient) -> None:
    assert {call.op for call in finished_client.calls} == {Op.GET, Op.PUT, Op.APPEND}
    assert len(finished_client.calls) == OPERATIONS
    assert {call.outcome for call in finished_client.calls} == {Outcome.OK}
    assert list(faults_of(store, WORDS, [finished_client])) == []


def faulty_keys(store: Client, finished_client: DemoClient) -> set[str]:
    return {fault.split(": ")[0] for fault in faults_of(store, WORDS, [finished_client])}


def test_each_kind_of_lost_write_is_detected(store: Client, finished_client: DemoClient) -> None:
    put, append = (next(call.key for call in finished_client.calls if call.op is op) for op in (Op.PUT, Op.APPEND))
    for key in ("a.py:2099", put, append):
        store.delete(key)
    assert faulty_keys(store, finished_client) == {"a.py:2099", put, append}


def test_a_write_that_happened_twice_or_that_nobody_asked_for_is_a_fault(
    store: Client, finished_client: DemoClient
) -> None:
    put, append = (next(call for call in finished_client.calls if call.op is op) for op in (Op.PUT, Op.APPEND))
    store.put(put.key, put.value)
    store.append(append.key, list(append.value))
    assert faulty_keys(store, finished_client) == {put.key, append.key}


def test_a_write_reported_as_not_done_must_be_absent(store: Client, finished_client: DemoClient) -> None:
    at, call = next((at, call) for at, call in enumerate(finished_client.calls) if call.op is Op.APPEND)
    finished_client.calls[at] = replace(call, outcome=Outcome.UNKNOWN, result=None)
    assert faulty_keys(store, finished_client) == set()
    finished_client.calls[at] = replace(call, outcome=Outcome.NOT_DONE, result=None)
    assert faulty_keys(store, finished_client) == {call.key}


def test_a_stale_read_is_a_fault(store: Client, finished_client: DemoClient) -> None:
    """Even if the final state is correct."""
    key, value = "demo/put/0", "the value"
    write = replace(
        finished_client.calls[0], op=Op.PUT, key=key, value=value, result=Written(version=store.put(key, value))
    )
    later = write.returned + 1
    read = replace(write, op=Op.GET, value=UNSEEN, invoked=later, returned=later, result=Found(value=UNSEEN, version=0))
    finished_client.calls[:] = [write, read]
    assert faulty_keys(store, finished_client) == {key}


@pytest.mark.parametrize(("faults", "code", "said"), [([], 0, "Nothing lost"), (["k: is lost"], 1, "ERROR k: is lost")])
def test_the_exit_code_is_0_only_if_nothing_was_lost(
    faults: list[str], code: int, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert show_verdict(WORDS, [], faults, "/data") == code
    assert said in capsys.readouterr().out


@pytest.mark.parametrize(
    ("first_done", "left_count", "fault"),
    [(1, 0, "job 0 was enqueued, but never done"), (0, 2, "2 jobs are still in the queue")],
)
def test_a_job_that_is_not_done_is_a_fault(first_done: int, left_count: int, fault: str) -> None:
    outcome = JobsOutcome(held=0, done_by=dict.fromkeys(range(first_done, JOB_COUNT), 1), left_count=left_count)
    assert list(outcome.faults()) == [fault]
    assert str(outcome).startswith("JOBS LOST")
