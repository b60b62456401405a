"""Builds hosts from Linux network namespaces, joined by a bridge, and cuts the links between them with nftables.

The receiving host drops the packets, so a cut has a direction. Packets are
dropped in the kernel, below TCP: what is on its way is sent again by the sender's kernel, later and later, so a
connection stays silent for some time after the cut is healed, as on real hosts. The machine's own network is not
touched: the switch is in a namespace of its own.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Final, Self

TABLE: Final = ("inet", "chaos")
SUBNET: Final = "10.213.77"
TOOLS: Final = ("ip", "nft")
COMMAND_S: Final = 10.0


def missing() -> str | None:
    """Why this machine cannot have such hosts; None: it can."""
    if os.geteuid() != 0:
        return "it needs root, for network namespaces"
    if lacking := [tool for tool in TOOLS if shutil.which(tool) is None]:
        return f"it needs {' and '.join(lacking)}: install Debian's packages iproute2 and nftables"
    try:
        with Network(1, prefix=f"probe{os.getpid()}"):
            return None
    except subprocess.CalledProcessError as failure:
        return f"this kernel permits no such network: {failure.stderr.strip()}"


class Network:
    """Hosts numbered from 0, each with an address and a boot id. A context manager: everything is gone in the end."""

    def __init__(self, size: int, *, prefix: str) -> None:
        self.hosts = range(size)
        self._prefix = prefix
        self._cuts: Counter[tuple[int, int]] = Counter()
        self.history: list[tuple[float, frozenset[tuple[int, int]]]] = [(time.time(), frozenset())]
        """Since when which directions are cut: UTC in seconds, (from, to)."""

    def __enter__(self) -> Self:
        try:
            self._add_switch()
            for host in self.hosts:
                self._add_host(host)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, failure: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def address(self, host: int) -> str:
        """Returns the host's IP address."""
        return f"{SUBNET}.{host + 1}"

    def on(self, host: int, *command: str) -> list[str]:
        """This command as it runs on the host."""
        # `ip netns exec` gives each command a mount namespace of its own, so no other process sees this mount.
        script = f'mount --bind {self._boot_id_file(host)} /proc/sys/kernel/random/boot_id && exec "$@"'
        return ["ip", "netns", "exec", self._name(host), "sh", "-c", script, "-", *command]

    def cut(self, src: int, dst: int) -> bool:
        """What `src` sends to `dst` is lost from now on, until it was repaired as often as it was cut.

        Returns whether it arrived until now.
        """
        self._cuts[src, dst] += 1
        if self._cuts[src, dst] > 1:
            return False
        self._nft(dst, "add", "element", *TABLE, "lost", f"{{ {self.address(src)} }}")
        self._remember()
        return True

    def repair(self, src: int, dst: int) -> None:
        """The end of one `cut`."""
        self._cuts[src, dst] -= 1
        if self._cuts[src, dst] == 0:
            self._nft(dst, "delete", "element", *TABLE, "lost", f"{{ {self.address(src)} }}")
            self._remember()

    @contextmanager
    def narrowed(self, host: int, mbit_s: int) -> Iterator[None]:
        """Limits what the host receives to this many megabits a second."""
        tc, port = ("tc", "-n", self._switch, "qdisc"), ("dev", f"port{host}", "root")
        _run(*tc, "add", *port, "tbf", "rate", f"{mbit_s}mbit", "burst", "64kb", "latency", "100ms")
        try:
            yield
        finally:
            _run(*tc, "del", *port)

    def close_ports(self, host: int, *, but: Sequence[str]) -> None:
        """Drops all new TCP connections from other hosts, except to these ports or ranges, such as "10002-10999"."""
        is_new = ("iifname", "eth0", "tcp", "flags", "&", "(syn|ack)", "==", "syn")
        self._nft(
            host, "add", "rule", *TABLE, "arriving", *is_new, "tcp", "dport", "!=", f"{{ {', '.join(but)} }}", "drop"
        )

    def block_port(self, host: int, port: int) -> None:
        """Drops all packets from other hosts to this port, also those of open connections."""
        self._nft(host, "add", "rule", *TABLE, "arriving", "iifname", "eth0", "tcp", "dport", str(port), "drop")

    def lost_packets(self, src: int, dst: int) -> int:
        """Returns the number of packets that were dropped since this link was cut."""
        listing = json.loads(self._nft(dst, "-j", "list", "set", *TABLE, "lost"))
        (found,) = [item["set"] for item in listing["nftables"] if "set" in item]
        elements = [each["elem"] for each in found.get("elem", ())]
        return sum(each["counter"]["packets"] for each in elements if each["val"] == self.address(src))

    def pids(self, host: int) -> list[int]:
        """The processes that run on it."""
        return [int(pid) for pid in _run("ip", "netns", "pids", self._name(host)).split()]

    def kill_all(self, host: int) -> int:
        """SIGKILL for whatever runs on it; how many that were. To be repeated until it is none."""
        pids = self.pids(host)
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return len(pids)

    def close(self) -> None:
        """With a namespace go its addresses, its rules and its ends of cables, and so the other ends."""
        for name in (*map(self._name, self.hosts), self._switch):
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True, timeout=COMMAND_S)
        for host in self.hosts:
            self._boot_id_file(host).unlink(missing_ok=True)

    # -- inside -------------------------------------------------------------------------------------------------------

    def _remember(self) -> None:
        self.history.append((time.time(), frozenset(pair for pair, count in self._cuts.items() if count)))

    @property
    def _switch(self) -> str:
        return f"{self._prefix}-switch"

    def _name(self, host: int) -> str:
        return f"{self._prefix}-{host}"

    def _boot_id_file(self, host: int) -> Path:
        """With the machine's boot id, a recording would take all hosts for one, and never compare their clocks."""
        return Path(f"/run/{self._name(host)}.boot_id")

    def _add_switch(self) -> None:
        _run("ip", "netns", "add", self._switch)
        _run("ip", "-n", self._switch, "link", "add", "switch", "type", "bridge")
        _run("ip", "-n", self._switch, "link", "set", "switch", "up")

    def _add_host(self, host: int) -> None:
        name, port = self._name(host), f"port{host}"
        self._boot_id_file(host).write_text(f"{uuid.uuid4()}\n")
        _run("ip", "netns", "add", name)
        _run("ip", "-n", name, "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", self._switch)
        _run("ip", "-n", self._switch, "link", "set", port, "master", "switch")
        _run("ip", "-n", self._switch, "link", "set", port, "up")
        _run("ip", "-n", name, "address", "add", f"{self.address(host)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            _run("ip", "-n", name, "link", "set", device, "up")
        # Ray finds its own address by the default route
        _run("ip", "-n", name, "route", "add", "default", "dev", "eth0")
        self._nft(host, "add", "table", *TABLE)
        self._nft(host, "add", "set", *TABLE, "lost", "{ type ipv4_addr; counter; }")
        self._nft(host, "add", "chain", *TABLE, "arriving", "{ type filter hook input priority 0; }")
        self._nft(host, "add", "rule", *TABLE, "arriving", "ip", "saddr", "@lost", "drop")

    def _nft(self, host: int, *words: str) -> str:
        return _run(*self.on(host, "nft", *words))


def _run(*command: str) -> str:
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=COMMAND_S)
    return done.stdout
