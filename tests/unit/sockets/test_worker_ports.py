"""A server takes a port from Ray's worker range, and no worker loses the port that the raylet has given it.

The sockets are real. `raylet_would_assign` and `SLOW_WORKER` bind as Ray's processes do.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from unittest import mock

import psutil
import pytest

from raft_actors.common.process import in_thread
from raft_actors.common.system import CAN_RESERVE_PORTS
from raft_actors.sockets import worker_ports
from raft_actors.sockets.worker_ports import listen_at_worker_port, reserve
from tests.support.peer.running import LONG_S, wait_for

pytestmark = pytest.mark.skipif(not CAN_RESERVE_PORTS, reason="on macOS, a server takes no port of Ray's worker range")

HOST = "127.0.0.1"
SLOW_WORKER = """
import socket, sys
listener = socket.create_server(("127.0.0.1", int(input())))
print("listens", flush=True)
sys.stdin.read()
"""


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


def raylet_would_assign(number: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((HOST, number))
        except OSError:
            return False
    return True


def fake_raylet(monkeypatch: pytest.MonkeyPatch, ports: Sequence[int], *children: int) -> None:
    raylet = mock.Mock(children=lambda: [psutil.Process(pid) for pid in children])
    monkeypatch.setattr(worker_ports, "_find_raylet", lambda: (raylet, ports))
    monkeypatch.setattr(worker_ports, "DRIVER_S", 0)
    monkeypatch.setattr(worker_ports, "SPARE_PORTS", 2)


@pytest.mark.parametrize(
    ("options", "ports"),
    [
        ("--min_worker_port=10002 --max_worker_port=10999", range(10002, 11000)),
        ("--min_worker_port=60000 --max_worker_port=0", range(60000, 65536)),
        ("--min_worker_port=10002 --max_worker_port=19999 --worker_port_list=2000,3000", [2000, 3000]),
        ("--min_worker_port=0 --max_worker_port=0", ()),
    ],
)
def test_the_ports_are_read_from_a_raylets_command_line(options: str, ports: Sequence[int]) -> None:
    assert worker_ports.worker_ports(["raylet", "--raylet_socket_name=/s", *options.split()]) == ports
    assert worker_ports.worker_ports(["another", *options.split()]) is None


def test_the_raylet_skips_a_reserved_port() -> None:
    with reserve(HOST, 0) as reserved:
        assert not raylet_would_assign(reserved.getsockname()[1])


@pytest.mark.parametrize(("used_count", "is_in_range"), [(0, True), (8, False)])
def test_a_port_of_the_range_is_taken_only_if_enough_stay_free(
    monkeypatch: pytest.MonkeyPatch, used_count: int, is_in_range: bool
) -> None:
    fake_raylet(monkeypatch, ports := free_ports(10))
    with ExitStack() as stack, mock.patch.object(worker_ports, "reserve", wraps=reserve) as reserving:
        for number in ports[:used_count]:
            stack.enter_context(socket.create_server((HOST, number)))
        listen_at_worker_port(HOST, 1).close()
    assert reserving.call_args.args[1] in (ports if is_in_range else [0])


@pytest.mark.parametrize(
    ("word", "is_starting"),
    [("ray::DashboardAgent", False), ("/ray/dashboard/agent.py", False), ("/agent/default_worker.py", True)],
)
def test_a_server_does_not_wait_for_rays_agent_to_listen(word: str, is_starting: bool) -> None:
    with subprocess.Popen(
        ["sh", "-c", "echo; read line", word], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        assert worker_ports._is_starting(psutil.Process(child.pid), listening=set()) == is_starting


@pytest.mark.long
def test_a_slow_worker_keeps_the_port_that_a_server_has_reserved_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    assigned, other = free_ports(2)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", SLOW_WORKER], **pipes) as worker:
        fake_raylet(monkeypatch, [assigned, other], worker.pid)
        monkeypatch.setattr(worker_ports, "_choose", mock.Mock(side_effect=[assigned, other]))
        monkeypatch.setattr(worker_ports, "_is_starting", is_starting := mock.Mock(wraps=worker_ports._is_starting))
        opening = in_thread("server", lambda: listen_at_worker_port(HOST, 1))
        wait_for(lambda: is_starting.call_count > 1)
        print(assigned, file=worker.stdin, flush=True)
        assert worker.stdout.readline() == "listens\n"
        with opening.result(LONG_S) as listener:
            assert listener.getsockname()[1] == other
