"""Machines that are Linux namespaces: each has its own address, host name, boot id, `/tmp` and home directory.

The process that `isolated_cluster.run_isolated` starts is the head's machine. The list of machines is kept in files,
because two processes add and remove machines: the script, and Ray's autoscaler.

A machine's disk is the directory `<root>/machines/<address>`, which the machine sees as `/tmp`. `$HOME` is `/tmp/home`,
so a store's default data directory is `/tmp/home/.raft_actors`. The store takes that directory for a lasting disk,
unless the machine was created with `container=True`, which puts the home directory on an overlay file system.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from tests.support.cluster.world import eventually

ADDRESSES: Final = tuple(f"10.213.78.{number}" for number in range(100, 250))
"""An address is used only once. All have three digits at the end, so that they sort in the order of creation."""
HEAD: Final = ADDRESSES[0]
HOME: Final = "/tmp/home"
COMMAND_S: Final = 60.0


class Machines:
    """The machines whose disks are below `root`."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def disk(self, address: str) -> Path:
        """Returns the directory that the machine sees as `/tmp`. Ray's logs stay there after the machine has ended."""
        return self._root / "machines" / address

    def become_head(self, *, container: bool = False) -> None:
        """Creates the switch, and turns the namespaces of this process into the head's machine."""
        self.disk(HEAD).mkdir(parents=True)
        names = "".join(f"{address} {_host_name(address)}\n" for address in ADDRESSES)
        (self._root / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        (self._root / "resolv.conf").write_text("nameserver 127.0.0.1\n")  # so that other lookups fail at once
        _shell(
            *(f"mount --bind {shlex.quote(str(self._root / name))} /etc/{name}" for name in ("hosts", "resolv.conf")),
            # Without an address of its own, a bridge takes that of a port, and changes it when that machine ends.
            "ip link add switch address 02:00:00:00:00:01 type bridge",
            *_network_setup(HEAD, "switch"),
            *self._disk_setup(HEAD, container),
        )
        self._pid_file(HEAD).write_text(str(os.getpid()))

    def create(self, *, container: bool = False) -> str:
        """Creates a machine with an empty disk, on which nothing runs yet. Returns its address."""
        address = self._reserve_address()
        script = " && ".join([*self._disk_setup(address, container), "echo ready", "exec sleep infinity"])
        holder = subprocess.Popen(["unshare", "--net", "--mount", "--uts", "sh", "-c", script], stdout=subprocess.PIPE)
        assert holder.stdout is not None
        with holder.stdout:
            if not holder.stdout.readline():
                raise RuntimeError(f"the namespaces of {address} could not be set up: see the error above")
        port = _host_name(address)
        _shell(
            f"ip link add {port} type veth peer name eth0 netns {holder.pid}",
            f"ip link set {port} master switch up",
            *(f"nsenter --target {holder.pid} --net {command}" for command in _network_setup(address, "eth0")),
        )
        written = self.disk(address) / "pid.new"
        written.write_text(str(holder.pid))
        written.rename(self._pid_file(address))
        return address

    def exists(self, address: str) -> bool:
        """Whether the machine has been created, and has not ended."""
        return self._pid_file(address).exists()

    def on(self, address: str, *command: str) -> list[str]:
        """Returns a command line that runs `command` on the machine."""
        return ["nsenter", "--target", self._pid_file(address).read_text(), "--net", "--mount", "--uts", *command]

    def processes(self, address: str) -> list[psutil.Process]:
        """Returns the processes of the machine; none if the machine has ended."""
        try:
            return _processes_in(_network_of(int(self._pid_file(address).read_text())))
        except FileNotFoundError:
            return []

    def disconnect(self, address: str) -> None:
        """Drops all packets from and to the machine, so that other machines get no reset when its processes end."""
        _shell(f"ip link set {_host_name(address)} down")

    def end(self, address: str) -> None:
        """Kills all processes of a worker machine, and deletes its home directory. Does nothing the second time."""
        assert address != HEAD, "the head's machine runs this script"
        try:
            holder = int(self._pid_file(address).read_text())
            self._pid_file(address).unlink()
        except FileNotFoundError:
            return
        network = _network_of(holder)

        def kill_all() -> bool:
            """All are stopped first, so that no process reacts to the end of another."""
            processes = _processes_in(network)
            for send_signal in (psutil.Process.suspend, psutil.Process.kill):
                for process in processes:
                    with suppress(psutil.NoSuchProcess):
                        send_signal(process)
            return not processes

        # The kernel reuses a namespace's number. The open file keeps a new machine from getting it during the kills.
        with open(f"/proc/{holder}/ns/net"):
            eventually(kill_all, COMMAND_S)
        for name in ("home", "upper"):
            shutil.rmtree(self.disk(address) / name, ignore_errors=True)

    def _pid_file(self, address: str) -> Path:
        """The file names a process that keeps the machine's namespaces alive."""
        return self.disk(address) / "pid"

    def _reserve_address(self) -> str:
        for address in ADDRESSES:
            with suppress(FileExistsError):
                self.disk(address).mkdir()
                return address
        raise RuntimeError(f"all {len(ADDRESSES)} addresses have been used: create fewer machines in one run")

    def _disk_setup(self, address: str, container: bool) -> list[str]:
        overlay = [
            "mkdir /tmp/lower /tmp/upper /tmp/work",
            f"mount -t overlay -o lowerdir=/tmp/lower,upperdir=/tmp/upper,workdir=/tmp/work overlay {HOME}",
        ]
        return [
            f"hostname {_host_name(address)}",
            f"mount --bind {shlex.quote(str(self.disk(address)))} /tmp",
            "cat /proc/sys/kernel/random/uuid > /tmp/boot_id",
            "mount --bind /tmp/boot_id /proc/sys/kernel/random/boot_id",
            f"mkdir {HOME}",
            *(overlay if container else ()),
        ]


def _network_setup(address: str, device: str) -> list[str]:
    return [
        "ip link set lo up",
        f"ip address add {address}/24 dev {device}",
        f"ip link set {device} up",
        f"ip route add default dev {device}",  # Ray finds its own address by the default route
    ]


def _host_name(address: str) -> str:
    return f"node{address.rpartition('.')[2]}"


def _network_of(pid: int) -> str:
    return os.readlink(f"/proc/{pid}/ns/net")


def _processes_in(network: str) -> list[psutil.Process]:
    found = []
    for pid in psutil.pids():
        with suppress(OSError, psutil.NoSuchProcess):
            if _network_of(pid) == network:
                found.append(psutil.Process(pid))
    return found


def _shell(*commands: str) -> None:
    subprocess.run(["sh", "-c", " && ".join(commands)], check=True, timeout=COMMAND_S)
