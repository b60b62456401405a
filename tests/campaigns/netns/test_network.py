"""Tests the netns campaign's `Network` of namespaces: one-way cuts, killing a host's processes, and cleanup."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from raft_actors.common.system import boot_id
from tests.campaigns.netns.network import Network, missing

SENT = "import socket, sys; socket.socket(type=socket.SOCK_DGRAM).sendto(b'x', (sys.argv[1], 4711))"


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    """Two hosts."""
    if why := missing():
        pytest.skip(why)
    with Network(2, prefix=f"test{os.getpid()}") as network:
        yield network


def reaches(network: Network, src: int, dst: int) -> bool:
    """Whether a datagram from `src` reaches `dst` within half a second."""
    listen = (
        "import socket, sys; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 4711)); print('ready', flush=True);"
        "sys.stdin.read(); s.settimeout(0.5); print(s.recv(9))"
    )
    listening = subprocess.Popen(
        network.on(dst, sys.executable, "-c", listen),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    with listening:
        assert listening.stdin is not None
        assert listening.stdout is not None
        assert listening.stdout.readline() == "ready\n"
        subprocess.run(network.on(src, sys.executable, "-c", SENT, network.address(dst)), check=True)
        listening.stdin.close()
        return listening.wait() == 0


def test_a_link_drops_packets_until_each_of_its_cuts_is_repaired(network: Network) -> None:
    assert reaches(network, 0, 1)
    assert reaches(network, 1, 0)
    assert network.cut(0, 1)
    assert not network.cut(0, 1), "it was cut already"
    assert network.lost_packets(0, 1) == 0
    assert not reaches(network, 0, 1)
    assert network.lost_packets(0, 1) > 0
    network.repair(0, 1)
    assert not reaches(network, 0, 1), "it was cut twice"
    network.repair(0, 1)
    assert reaches(network, 0, 1)
    assert network.lost_packets(0, 1) == 0


def test_each_host_keeps_a_boot_id_of_its_own(network: Network) -> None:
    command = sys.executable, "-c", "from raft_actors.common.system import boot_id; print(boot_id(), end='')"
    first, second, again = (subprocess.check_output(network.on(host, *command), text=True) for host in (0, 1, 0))
    assert len({first, second, boot_id()}) == 3
    assert again == first


def test_kill_all_kills_a_hosts_processes(network: Network) -> None:
    with subprocess.Popen(network.on(0, "sleep", "60")) as sleeping:
        while network.kill_all(0) == 0:  # the process has not entered the namespace yet
            assert sleeping.poll() is None
        assert sleeping.wait() == -signal.SIGKILL
    assert network.kill_all(0) == 0


def test_closing_the_network_removes_its_namespaces(network: Network) -> None:
    prefix = f"gone{os.getpid()}"
    with Network(1, prefix=prefix):
        assert prefix in subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
    assert prefix not in subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
