"""Re-creates the replicated state machine tests of MIT's lab 4A on real Ray, under their original names.

Clients increment a counter during crashes and partitions. Where the lab requires a submit at an isolated leader to
block, these tests only require that it does not succeed, because our leader reports a lost majority. The tests that
need no clients are in tests/support/catalogue/rows_state_machine.py.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import ray

import raft_actors
from raft_actors import faults
from raft_actors.cluster.caller.group import Group
from raft_actors.errors import OperationError
from tests.support.cluster.world import (
    FAST,
    PATIENCE_S,
    Tally,
    all_running,
    eventually,
    leader_of,
    query_member,
    shutting_down,
)

pytestmark = pytest.mark.cluster

PATIENT_S = 20.0
ELECTED_S = 5.0
"""Within this time after the leader is cut off, a new leader must apply a command."""
HEALED_S = 1.0
"""Within this time after a partition heals, blocked calls must end."""
LEARNED_S = 2.0
"""Within this time, all connected members must have applied an acknowledged command."""
STARTED_S = 10.0
"""Like LEARNED_S, but including a restart of the processes."""
UNDER_WAY_S = 0.02
"""How long submits run before all members are killed."""
ALL = (0, 1, 2)


class Counter:
    """One test's counter in the shared group: how often the test's own command was applied."""

    def __init__(self, group: Group, command: str) -> None:
        self.group = group
        self.command = command

    def add(self, client: Group | None = None, timeout_s: float = PATIENT_S) -> int:
        """Increments the counter, and returns the new count."""
        return int((client or self.group).submit(self.command.encode(), timeout_s=timeout_s))

    def counts(self, command: str | None = None) -> list[int | None]:
        """Returns each member's local count, or None for a member that does not answer."""
        answers = [query_member(self.group.name, member, b"") for member in ALL]
        command = command or self.command
        return [None if answer is None else int(json.loads(answer).get(command, 0)) for answer in answers]

    def all_have(self, count: int, within_s: float = LEARNED_S) -> None:
        """Waits until every member has this count."""
        eventually(lambda: self.counts() == [count] * 3, within_s)


@pytest.fixture(scope="module")
def group(ray_cluster: None, module_data_dir: str) -> Iterator[Group]:
    """A group of three members that the tests share."""
    with shutting_down("counters") as name:
        yield raft_actors.start(
            name, Tally, data_dir=module_data_dir, config=FAST, faults=True, start_timeout_s=PATIENCE_S
        )


@pytest.fixture
def counter(group: Group, request: pytest.FixtureRequest) -> Counter:
    """A new counter, once all members run."""
    eventually(lambda: all_running(group.name))
    return Counter(group, request.node.name)


@pytest.fixture
def injector(group: Group) -> Iterator[faults.Faults]:
    """The group's injector. As in the labs, a call over a cut link fails within 0.1 s. Each fault must take effect."""
    injector = faults.connect(group.name)
    injector.long_delays(False)
    others = {fault["fault_id"] for fault in injector.faults()}
    yield injector
    injector.heal()
    ours = [fault for fault in injector.faults() if fault["fault_id"] not in others]
    assert [fault for fault in ours if fault["params"]["took_effect"] is not True] == []


def test_basic_4a(counter: Counter) -> None:
    """Ten increments return 1 to 10, and after each all members have it."""
    for count in range(1, 11):
        assert counter.add() == count
        counter.all_have(count)


def test_concurrent_4a(counter: Counter) -> None:
    """Fifty at once: each of 1 to 50 is returned once."""
    with ThreadPoolExecutor(50) as pool:
        assert sorted(pool.map(lambda _: counter.add(), range(50))) == list(range(1, 51))
    counter.all_have(50)


def test_leader_failure_4a(counter: Counter, injector: faults.Faults) -> None:
    """Increments continue while the leader is cut off, and it has them all when it is back."""
    assert counter.add() == 1
    injector.isolate(leader_of(injector.group))
    assert [counter.add(timeout_s=ELECTED_S) for _ in range(3)] == [2, 3, 4]
    injector.heal()
    counter.all_have(4)


def test_leader_partition_4a(counter: Counter, injector: faults.Faults) -> None:
    """No command succeeds at an isolated leader, while the majority serves.

    After the partition heals, the client's blocked submits all end, and none is applied twice. Entries that only the
    old leader had are never applied.
    """
    with raft_actors.connect(injector.group, label="near") as near, ThreadPoolExecutor(100) as pool:
        before = counter.add(near)
        leads = leader_of(injector.group)
        injector.partition([leads, "near"], [each for each in ALL if each != leads])
        peer = counter.group.peers[leads]
        taken = ray.get([peer.start.remote(b"dec") for _ in range(100)], timeout=PATIENT_S)
        assert any(isinstance(each, raft_actors.Started) for each in taken), "the leader had given up already"
        stuck = [pool.submit(counter.add, near) for _ in range(100)]
        ended = wait(stuck, 1.0).done  # waits at most a second
        assert [each for each in ended if each.exception() is None] == []
        assert counter.add(timeout_s=ELECTED_S) == before + 1
        injector.heal()
        late = wait(stuck, HEALED_S).not_done
        assert not late, f"{len(late)} of 100 are under way still"
    succeeded = [each.result() for each in stuck if each.exception() is None]
    assert len(set(succeeded)) == len(succeeded)
    unknown = [each for each in stuck if isinstance(each.exception(), OperationError)]
    assert len(succeeded) + len(unknown) == 100
    total = counter.add()
    assert before + 2 + len(succeeded) <= total <= before + 2 + 100
    counter.all_have(total)
    assert counter.counts("dec") == [0, 0, 0]


@pytest.mark.catalogue
@pytest.mark.real_time
def test_shutdown_4a(counter: Counter, injector: faults.Faults) -> None:
    """Submits in flight when all members are killed succeed or raise within eleven seconds."""
    with ThreadPoolExecutor(100) as pool:
        began = [pool.submit(counter.add, timeout_s=10.0) for _ in range(100)]
        wait(began, UNDER_WAY_S)
        injector.kill(*ALL, stay_down=True)
        done = wait(began, 11.0)
    injector.restart(*ALL)
    assert not done.not_done
    assert {type(each.exception()) for each in began if each.exception() is not None} <= {
        raft_actors.Timeout,
        raft_actors.NoQuorum,
    }


@pytest.mark.catalogue
def test_restart_submit_4a(counter: Counter, injector: faults.Faults) -> None:
    """Submits in flight across a restart of all members end within eleven seconds, and are applied at most once."""
    with ThreadPoolExecutor(100) as pool:
        assert max(pool.map(lambda _: counter.add(), range(100))) == 100
        began = [pool.submit(counter.add, timeout_s=10.0) for _ in range(100)]
        wait(began, UNDER_WAY_S)
        injector.kill(*ALL, stay_down=True)
        injector.restart(*ALL)
        late = wait(began, 11.0).not_done
        assert not late, f"{len(late)} of 100 are under way still"
    succeeded = [each.result() for each in began if each.exception() is None]
    assert len(set(succeeded)) == len(succeeded)
    total = counter.add()
    assert 100 + len(succeeded) < total <= 201
    counter.all_have(total, STARTED_S)
