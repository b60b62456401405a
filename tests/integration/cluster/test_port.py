"""A client on another node calls a server at its TCP port, and through Ray whenever that fails.

All nodes of a test share one machine, so this process claims to be on another node. The campaign `netns-firewall` has
real hosts. tests/unit/sockets tests the handshakes and the bounds.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest
import ray

from raft_actors import OperationError, analysis, faults, kv
from raft_actors.client import ray_servers, shared_client
from raft_actors.client.route import TimeoutEstimator
from raft_actors.common.process import start_daemon
from raft_actors.common.system import CAN_RESERVE_PORTS
from raft_actors.core.types import MemberId
from raft_actors.faults import Faults
from raft_actors.faults.model.rules import Part
from raft_actors.kv.cli import doctor
from raft_actors.network.actors import call_with_bytes, find_actor
from raft_actors.network.names import server_name
from raft_actors.sockets import server_link
from raft_actors.sockets.connections import connect_to_port
from raft_actors.sockets.handshakes import PortAddress, Secret, ServerAddress
from raft_actors.sockets.worker_ports import worker_ports
from tests.support.cluster.world import PATIENCE_S, eventually, kill_process, peer_of, row_of, shutting_down

pytestmark = [pytest.mark.cluster, pytest.mark.long]

NAME = "ported"


@pytest.fixture(scope="module")
def group(ray_cluster: None, module_data_dir: str) -> Iterator[None]:
    with shutting_down(NAME):
        kv.start(NAME, members=1, data_dir=module_data_dir, faults=True, start_timeout_s=PATIENCE_S).close()
        yield


@pytest.fixture
def ray_calls(monkeypatch: pytest.MonkeyPatch) -> Iterator[mock.Mock]:
    """Puts this process's new clients on another node. Yields the function with which they call a server by Ray."""
    shared_client.close_all()
    monkeypatch.setattr(ray_servers, "this_node_id", lambda: "another node")
    monkeypatch.setattr(ray_servers, "this_node_address", lambda: "another address")
    monkeypatch.setattr(ray_servers, "call_with_bytes", calls := mock.Mock(wraps=call_with_bytes))
    yield calls
    shared_client.close_all()


class Appender:
    """Appends numbers to a key of its own, so that a lost or repeated write shows."""

    def __init__(self, store: kv.Client, ray_calls: mock.Mock) -> None:
        self.store, self._ray_calls = store, ray_calls
        self.key, self._count = f"numbers {time.monotonic_ns()}", 0

    def append(self, times: int = 1) -> None:
        for _ in range(times):
            self.store.append(self.key, [self._count])
            self._count += 1

    def uses_the_port(self) -> bool:
        before = self._ray_calls.call_count
        self.append(3)
        return self._ray_calls.call_count == before

    def link(self) -> Any:
        return self.store._calls.shared.get().servers._servers[0].link

    def await_fast_path(self) -> None:
        eventually(lambda: self.uses_the_port() and self.link()._idle_connections)
        assert self.link().local is None

    def assert_each_once(self) -> None:
        assert self.store.get(self.key) == list(range(self._count))


@pytest.fixture
def far(group: None, ray_calls: mock.Mock) -> Iterator[Appender]:
    with kv.connect(NAME, label="far", timeout_s=PATIENCE_S) as store:
        yield (appender := Appender(store, ray_calls))
        appender.assert_each_once()


def address_of(group: str) -> ServerAddress:
    server = find_actor(server_name(group, MemberId(0)))
    return eventually(lambda: (address := ray.get(server.client_address.remote())).port and address)


def redirect(monkeypatch: pytest.MonkeyPatch, change: Callable[[PortAddress], PortAddress]) -> mock.Mock:
    """Makes links connect with a changed address. Returns their function for connecting."""
    connect = mock.Mock(side_effect=lambda port, timeout_s: connect_to_port(change(port), timeout_s))
    monkeypatch.setattr(server_link, "connect_to_port", connect)
    return connect


class Cable:
    """Forwards TCP connections to a port. After `cut`, the existing ones stay open, but carry nothing."""

    def __init__(self, port: PortAddress) -> None:
        self._port, self._listener = port, socket.create_server((port.host, 0), family=family_of(port))
        self.address = port._replace(number=self._listener.getsockname()[1])
        self._other_ends: dict[socket.socket, socket.socket] = {}
        self._sockets = [self._listener]
        self._is_closed = threading.Event()
        self._thread = start_daemon("cable", self._run)

    def cut(self) -> None:
        self._other_ends = {}

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()
        for each in self._sockets:
            each.close()

    def _run(self) -> None:
        while not self._is_closed.is_set():
            for ready in select.select([self._listener, *self._other_ends], [], [], 0.05)[0]:
                if ready is self._listener:
                    near, far = ready.accept()[0], socket.create_connection((self._port.host, self._port.number))
                    self._sockets += near, far
                    self._other_ends |= {near: far, far: near}
                elif (other := self._other_ends.get(ready)) is not None:
                    if data := ready.recv(65536):
                        other.sendall(data)
                    else:
                        self._other_ends.pop(ready, None)


def family_of(port: PortAddress) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in port.host else socket.AF_INET


def test_a_far_client_comes_to_use_the_port_for_all_kinds_of_calls(far: Appender) -> None:
    far.await_fast_path()
    large = os.urandom(900_000)
    with far.store.watch("watched") as changes, far.store.lock("lock"):
        far.store.put("watched", large)
        assert next(changes).value == far.store.get("watched") == large
    eventually(far.uses_the_port)


def test_with_a_wrong_key_all_calls_go_through_ray(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    connect = redirect(monkeypatch, lambda port: port._replace(key=Secret.draw()))
    far: Appender = request.getfixturevalue("far")
    while connect.call_count < 3:
        assert not far.uses_the_port()
    monkeypatch.setattr(server_link, "connect_to_port", connect_to_port)
    far.await_fast_path()


def test_a_restarted_server_has_a_new_key_and_the_client_returns_to_its_port(far: Appender) -> None:
    far.await_fast_path()
    before = address_of(NAME)
    kill_process(row_of(NAME, 0).server_pid)
    far.append()
    eventually(far.uses_the_port)
    after = address_of(NAME)
    assert before.local != after.local
    with pytest.raises(OSError, match="rejected"):
        connect_to_port(after.port._replace(key=before.port.key), PATIENCE_S).shake_hands(PATIENCE_S)


def test_a_restarted_peer_has_new_passwords_and_its_server_attaches(far: Appender) -> None:
    before = ray.get(peer_of(NAME, 0).socket_address.remote())
    kill_process(row_of(NAME, 0).pid)
    far.append()
    assert not set(before) & set(ray.get(peer_of(NAME, 0).socket_address.remote()))


def test_a_paused_server_keeps_its_connection_with_large_values_in_flight(far: Appender) -> None:
    far.await_fast_path()
    link, server, value = far.link(), psutil.Process(row_of(NAME, 0).server_pid), os.urandom(1_000_000)
    server.suspend()
    try:
        writes = [far.store.submit_append(f"{far.key}/{number}", [value]) for number in range(8)]
        eventually(lambda: link._is_in_doubt)
    finally:
        server.resume()
    for number, write in enumerate(writes):
        write.result()
        assert far.store.get(f"{far.key}/{number}") == [value]
    eventually(far.uses_the_port)
    assert far.link() is link


def test_a_quick_repeat_passes_a_half_open_connection(
    group: None, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    with contextlib.closing(Cable(address_of(NAME).port)) as cable:
        redirect(monkeypatch, lambda _: cable.address)
        far: Appender = request.getfixturevalue("far")
        far.await_fast_path()
        monkeypatch.setattr(TimeoutEstimator, "ms", round(PATIENCE_S * 1000))
        cable.cut()
        far.append(10)  # no attempt can time out, so only a quick repeat ends the first of these
        assert far.link()._is_in_doubt


@pytest.mark.slow
def test_a_writer_fails_at_a_deletion_and_its_client_finds_the_port_of_the_next_store(
    group_name: str, data_dir: str, ray_calls: mock.Mock
) -> None:
    with ThreadPoolExecutor(1) as thread, kv.start(group_name, members=1, data_dir=data_dir) as store:
        (old := Appender(store, ray_calls)).await_fast_path()
        writing = thread.submit(old.append, 1_000_000)
        kv.shutdown(group_name, delete_data=True)
        assert isinstance(writing.exception(PATIENCE_S), OperationError)

        kv.start(group_name, members=1, data_dir=data_dir).close()
        (far := Appender(store, ray_calls)).await_fast_path()
        far.assert_each_once()
        assert store.get(old.key) is None


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_is_rejected_and_leaves_its_parents_connection_intact(far: Appender) -> None:
    def call_in_child() -> None:
        with pytest.raises(kv.errors.UnsupportedEnvironment, match="forked"):
            far.append()

    far.await_fast_path()
    link, child = far.link(), multiprocessing.get_context("fork").Process(target=call_in_child)
    child.start()
    child.join(PATIENCE_S)
    far.await_fast_path()
    assert (child.exitcode, far.link()) == (0, link)


class TestInjectedFaults:
    @pytest.fixture
    def injector(self, far: Appender) -> Iterator[Faults]:
        far.await_fast_path()
        with contextlib.closing(faults.connect(NAME, seed=1)) as injector:
            yield injector

    @pytest.mark.parametrize(
        "rule",
        [
            lambda injector: injector.partition([0], ["far"]),
            lambda injector: injector.isolate("far"),
            lambda injector: injector.isolate("far", held=True),
            lambda injector: injector.cut("far", None, part=Part.REQUEST),
            lambda injector: injector.cut(None, "far", part=Part.REPLY),
            lambda injector: injector.drop(request=1.0, src="far"),
            lambda injector: injector.drop(reply=1.0, dst="far"),
        ],
        ids=["partition", "isolate", "hold", "cut requests", "cut replies", "drop requests", "drop replies"],
    )
    def test_no_call_passes_a_rule_that_stops_all(
        self, far: Appender, injector: Faults, rule: Callable[[Faults], object]
    ) -> None:
        rule(injector)
        with pytest.raises(OperationError):
            far.store.get(far.key, timeout_s=0.5)
        injector.heal()
        eventually(far.uses_the_port)

    @pytest.mark.parametrize(
        "rule",
        [
            lambda injector: injector.delay((100, 100), src="far"),
            lambda injector: injector.delay((100, 100), dst="far"),
            lambda injector: injector.reorder(1.0, late_ms=(100, 100), src="far"),
        ],
        ids=["delay requests", "delay replies", "reorder"],
    )
    def test_a_delay_holds_every_call_up(
        self, far: Appender, injector: Faults, rule: Callable[[Faults], object]
    ) -> None:
        rule(injector)
        began_s = time.monotonic()
        far.append(3)
        assert time.monotonic() - began_s > 3 * 0.099  # the wire's clock counts whole milliseconds
        eventually(far.uses_the_port)

    def test_duplicates_and_losses_apply_each_write_once(self, far: Appender, injector: Faults) -> None:
        def count(what: str) -> int:
            return sum(row[what] for row in injector.counts() if "far" in (row["src"], row["dst"]))

        dropped_count = count("dropped")
        injector.duplicate(1.0, src="far")
        injector.unreliable()
        eventually(lambda: far.uses_the_port() and count("duplicated") and count("dropped") > dropped_count)


def test_the_doctor_says_whether_it_reaches_a_port(group: None, monkeypatch: pytest.MonkeyPatch) -> None:
    def examined() -> tuple[object, object, list[str]]:
        found = doctor.Findings(group=NAME, members=[{"member": 0, "server_ms": 1.0}])
        doctor._examine_ports(found, PATIENCE_S)
        return found.members[0]["port"], found.members[0]["port_reached"], found.risks

    port = address_of(NAME).port
    assert examined() == (port.number, True, [])
    monkeypatch.setattr(doctor, "connect_to_port", mock.Mock(side_effect=TimeoutError("timed out")))
    assert examined() == (port.number, False, [mock.ANY])
    assert f"does not reach port {port.number} of member 0 at {port.host} (timed out)" in examined()[2][0]


def test_a_run_explains_the_latencies_and_nothing_holds_a_secret(
    group_name: str, data_dir: str, tmp_path: Path, ray_calls: mock.Mock
) -> None:
    options: dict[str, Any] = {"data_dir": data_dir, "record_dir": str(tmp_path / "runs")}
    kv.start(group_name, members=1, start_timeout_s=PATIENCE_S, **options).close()
    with kv.connect(group_name, timeout_s=PATIENCE_S) as store:
        far = Appender(store, ray_calls)
        far.await_fast_path()
        eventually(lambda: all(far.uses_the_port() for _ in range(3)))
        address, peers = address_of(group_name), ray.get(peer_of(group_name, 0).socket_address.remote())
        texts = [repr(each).encode() for each in (address, peers, kv.status(group_name), doctor.examine(group_name))]
        kv.shutdown(group_name)
    run = analysis.load_run(*(tmp_path / "runs").iterdir())
    parts = analysis.explain(run)[run.ops["op"] == "append"].tail(9)
    assert (parts["unexplained_ms"].sum(), (parts["disk_ms"] > 0).all()) == (0, True)
    assert (run.rpcs["method"] == "submit").sum() >= (run.ops["op"] == "append").sum()
    assert analysis.check_run(run).judgement is analysis.Judgement.OK

    logs = Path(ray._private.worker.global_worker.node.get_logs_dir_path())
    files = [path for folder in (tmp_path, Path(data_dir), logs) for path in folder.rglob("*") if path.is_file()]
    assert {logs, Path(data_dir)} <= {parent for path in files for parent in path.parents}
    everything = b"".join([*texts, *map(Path.read_bytes, files)])
    for secret in (address.port.key, *address.local[1:], *peers[1:]):
        forms = bytes(secret), secret.hex().encode(), repr(bytes(secret))[2:-1].encode()
        assert not any(form in everything for form in forms)


@pytest.mark.skipif(not CAN_RESERVE_PORTS, reason="on macOS, a server takes no port of Ray's worker range")
def test_ray_names_and_binds_its_worker_ports_as_the_choice_of_a_port_expects(ray_cluster: None) -> None:
    def listening_ports() -> dict[int, int]:
        """Maps this process's ports to their `SO_REUSEADDR`."""
        found = {}
        for each in psutil.Process().net_connections("tcp"):
            if each.status == psutil.CONN_LISTEN:
                with socket.socket(fileno=os.dup(each.fd)) as listener:
                    found[each.laddr.port] = listener.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)
        return found

    raylet = next(child for child in psutil.Process().children() if child.name() == "raylet")
    ports = worker_ports(raylet.cmdline())
    assert ports
    of_worker = ray.get(ray.remote(num_cpus=0)(listening_ports).remote(), timeout=PATIENCE_S)
    assert [is_shared for number, is_shared in of_worker.items() if number in ports] == [1]
