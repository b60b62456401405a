"""Re-creates the key-value tests of MIT's Raft labs and of Ruaft on real Ray actors.

Clients work under partitions, crashes and message loss, and each recorded history is checked for linearizability. The
tests keep the names of the originals. A "row" is one test in the catalogue (tests/support/catalogue).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

import pytest

from raft_actors import faults, kv
from raft_actors.storage.directory import SNAPSHOT_SUFFIX
from tests.integration.cluster.judging import checking_linearizability
from tests.support.catalogue.lab import COMMIT_S
from tests.support.catalogue.row import config_of
from tests.support.catalogue.service import OPERATION_S, PROGRESS_S, Service, ServiceClient, ServiceRow
from tests.support.catalogue.service_rows import SERVICE_ROWS
from tests.support.cluster.world import Load, eventually, leader_of, row_of

pytestmark = [pytest.mark.cluster, pytest.mark.long]

PATIENT_S = 20.0
DELAYED_S = 7.0
"""Within this time after a partition heals, all blocked calls must end, as in Ruaft's test."""
SNAPSHOT_BYTES = 750
"""The limit for a snapshot of one small key: the labs' 500 bytes, plus the configuration."""
SMALLEST = 1
"""The `snapshot_log_bytes` that causes a snapshot after every write."""


Begin = Callable[..., kv.Client]


@pytest.fixture
def begin(group_name: str, data_dir: str, tmp_path: Path) -> Iterator[Begin]:
    """A function that starts a store with faults. The store's history is checked after the test."""
    with checking_linearizability(tmp_path / "runs"), ExitStack() as ended_first:

        def start(size: int = 3, snapshot_log_bytes: int | None = None) -> kv.Client:
            store = kv.start(
                group_name,
                members=size,
                data_dir=data_dir,
                config=kv.Config(raft=config_of(snapshot_log_bytes=snapshot_log_bytes)),
                record_dir=str(tmp_path / "runs"),
                record_values=True,
                faults=True,
            )
            ended_first.callback(kv.shutdown, group_name)
            return ended_first.enter_context(store)

        yield start


@pytest.mark.catalogue
@pytest.mark.parametrize("row", SERVICE_ROWS, ids=lambda row: row.name)
def test_row_timing_sensitive(row: ServiceRow, begin: Begin) -> None:
    """No acknowledged write is lost, the clients make progress, and the history is linearizable."""
    store = begin(row.size, row.snapshot_log_bytes)
    injector = faults.connect(store.group)
    with ExitStack() as clients:

        def connect(label: str) -> kv.Client:
            return clients.enter_context(kv.connect(store.group, label=label, timeout_s=OPERATION_S))

        Service(row, injector, connect).play(store)
    injector.heal()
    injector.check()
    if row.snapshot_log_bytes is not None:
        await_small_logs(store.group, row.snapshot_log_bytes, times=8)
    snapshots = [member.snapshot_index or 0 for member in kv.status(store.group).members]
    assert (max(snapshots) > 0) is (row.snapshot_log_bytes is not None)


def all_took_snapshots(group: str) -> None:
    eventually(lambda: all(member.snapshot_index for member in kv.status(group).members))


@pytest.mark.catalogue
def test_unreliable_one_key_many_clients(begin: Begin) -> None:
    """Five clients append to one key over a lossy network. Each append appears once, in its client's order."""
    store = begin(5, SMALLEST)
    injector = faults.connect(store.group)
    injector.unreliable()
    with ExitStack() as stack, ThreadPoolExecutor(5) as pool:
        clients = [stack.enter_context(kv.connect(store.group, label=f"c{number}")) for number in range(5)]

        def append_all(number: int) -> None:
            for count in range(10):
                clients[number].append("k", [(number, count)], timeout_s=PATIENT_S)

        list(pool.map(append_all, range(5)))
        found = store.get("k", timeout_s=PATIENT_S)
    assert sorted(found) == [(number, count) for number in range(5) for count in range(10)]
    assert all([c for n, c in found if n == number] == list(range(10)) for number in range(5))
    injector.check()
    all_took_snapshots(store.group)


@pytest.mark.catalogue
def test_one_partition(begin: Begin) -> None:
    """On a lossy network, the majority serves and the old leader's minority does not, until the partition heals."""
    store = begin(5, SMALLEST)
    injector = faults.connect(store.group)
    injector.unreliable()
    store.put("k", "13")
    old = leader_of(store.group)
    minority = [old, (old + 1) % 5]
    with kv.connect(store.group, label="few") as few, kv.connect(store.group, label="many") as many:
        cut = injector.partition([*minority, "few"], [*({*range(5)} - {*minority}), "many"])
        assert many.put("k", "14", timeout_s=PATIENT_S)
        assert many.get("k") == "14"
        waiting = [few.submit_put("k", "15", timeout_s=PATIENT_S), few.submit_get("k", timeout_s=PATIENT_S)]
        assert not wait(waiting, timeout=1.0).done
        many.put("k", "16")
        assert many.get("k") == "16"
        injector.remove(cut)
        assert not wait(waiting, timeout=DELAYED_S).not_done, "what waited for the healing did not end in time"
        for future in waiting:
            future.result()
        assert many.get("k") == "15"
    injector.check()
    all_took_snapshots(store.group)


@pytest.mark.catalogue
def test_install_snapshot_rpc(begin: Begin) -> None:
    """A member that missed fifty puts gets them by a snapshot, and then serves as part of the majority."""
    store = begin(3, 1_000)
    injector = faults.connect(store.group)
    leader = leader_of(store.group)
    late, other = [member for member in range(3) if member != leader]
    store.put("a", "A")
    cut = injector.isolate(late)
    for number in range(50):
        store.put(f"{number}", f"{number}")
    store.put("b", "B")
    await_small_logs(store.group, 1_000)
    injector.remove(cut)
    cut = injector.isolate(other)
    store.put("c", "C", timeout_s=PATIENT_S)
    found = store.get_many(["a", "b", "1", "49"], timeout_s=PATIENT_S)
    assert found == {"a": "A", "b": "B", "1": "1", "49": "49"}
    eventually(lambda: (row_of(store.group, late).snapshot_index or 0) > 0)
    injector.remove(cut)
    store.put("d", "D", timeout_s=COMMIT_S)
    assert store.get_many(["c", "d", "1", "49"]) == {"c": "C", "d": "D", "1": "1", "49": "49"}
    injector.check()


@pytest.mark.catalogue
def test_snapshot_size_timing_sensitive(begin: Begin, data_dir: str) -> None:
    """Eight hundred operations on one small key in less than twenty seconds: logs stay small, and so do snapshots."""
    store = begin(3, 1_000)
    began_s = time.monotonic()
    for number in range(200):
        store.put("x", "0")
        assert store.get("x") == "0"
        store.put("x", f"{number}")
        assert store.get("x") == f"{number}"
    took_s = time.monotonic() - began_s
    await_small_logs(store.group, 1_000)
    sizes = [path.stat().st_size for path in Path(data_dir).rglob(f"*{SNAPSHOT_SUFFIX}")]
    assert sizes
    assert max(sizes) <= SNAPSHOT_BYTES
    assert took_s < 20.0


@pytest.mark.catalogue
@pytest.mark.parametrize("write", [kv.Client.put, kv.Client.append], ids=["put", "append"])
@pytest.mark.parametrize("snapshot_log_bytes", [None, 1_000], ids=["never", "1000"])
def test_speed_timing_sensitive(
    begin: Begin, snapshot_log_bytes: int | None, write: Callable[[kv.Client, str, str], int]
) -> None:
    """A thousand writes of one client, one after the other, in less than 33.3 seconds."""
    store = begin(3, snapshot_log_bytes)
    began_s = time.monotonic()
    for number in range(1_000):
        write(store, "x", f"{number},")
    assert time.monotonic() - began_s < 33.3
    written = range(1_000) if write is kv.Client.append else [999]
    assert store.get("x") == "".join(f"{number}," for number in written)


@pytest.mark.catalogue
def test_pauses_longer_than_an_election(begin: Begin) -> None:
    """The leader is paused until another is elected, and then resumed, three times. No client gets a stale answer."""
    store = begin(3, 10_000)
    injector = faults.connect(store.group)
    with ExitStack() as stack:
        labels = [f"c{number}" for number in range(5)]
        clients = [stack.enter_context(kv.connect(store.group, label=label, timeout_s=OPERATION_S)) for label in labels]
        asking = [ServiceClient(client, number, 5) for number, client in enumerate(clients)]
        load = stack.enter_context(Load(*(client.step for client in asking)))
        for _ in range(3):
            leads = leader_of(store.group)
            injector.pause(leads)
            eventually(lambda paused=leads: kv.status(store.group).leader not in (None, paused))
            load.wait_for_more_of_each(3, PROGRESS_S)
            injector.resume(leads)
            load.wait_for_more_of_each(3, PROGRESS_S)
    injector.check()


def await_small_logs(group: str, snapshot_log_bytes: int, times: int = 2) -> None:
    """Waits until no log exceeds `times` the limit. Ruaft's tests allow twice the limit, and MIT's eight times."""

    def small() -> bool:
        logs = [row.log_bytes for row in kv.status(group).members]
        return all(log_bytes is not None and log_bytes <= times * snapshot_log_bytes for log_bytes in logs)

    eventually(small, COMMIT_S)
