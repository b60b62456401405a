"""Tests a store on three hosts whose Ray head is killed, frozen or cut off: `python -m tests.campaigns.netns head`.

Measures how long the store keeps working, checks the errors of calls and commands, and restarts with a new head.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeAlias

import psutil

from tests.campaigns.netns.head_user import ANSWER, acknowledged
from tests.campaigns.netns.network import Network
from tests.campaigns.netns.rays import ENVIRONMENT, Rays
from tests.support.campaigns.outcome import ROOT
from tests.support.cluster.without_head import LATE_S, NAME, complaints

SETTINGS: Final = {
    "killed-with-a-longer-limit": {"RAY_gcs_rpc_server_reconnect_timeout_s": "120"},
    "cut-with-default-keepalive": {
        "RAY_grpc_client_keepalive_time_ms": "300000",
        "RAY_grpc_client_keepalive_timeout_ms": "120000",
    },
}
"""The environment variables of each case, where they differ from `ENVIRONMENT`."""
LOSSES: Final = ("killed", "frozen", "cut", "cut-and-back", *SETTINGS)
OUTAGE_S: Final = 20.0
"""The length of the outage in "cut-and-back"."""
OBSERVED_S: Final = 150.0
COMMANDS: Final = (("status",), ("doctor",), ("get", "before"), ("start",), ("shutdown",))
COMMAND_TIMEOUT_S: Final = 2.0
LOAD_S: Final = 4.0
"""What Python may take to load a command."""

Ask: TypeAlias = Callable[[str | None], Any]
"""Sends a line to the user's program, if one is given, and returns its next answer."""


def lose_head(loss: str) -> list[str]:
    """Prints what the loss led to, and returns the violated checks. Keeps the files if there are any."""
    directory = Path(tempfile.mkdtemp(prefix="nh-", dir="/var/tmp"))  # short: Ray's sockets have names below it
    with Network(3, prefix=f"nh{os.getpid()}") as network:
        violations = [f"{each} (see {directory})" for each in _lose(loss, network, directory)]
    if not violations:
        shutil.rmtree(directory)
    return violations


def _lose(loss: str, network: Network, directory: Path) -> Iterator[str]:
    settings = SETTINGS.get(loss, {})
    links = [pair for host in (1, 2) for pair in ((0, host), (host, 0))] if loss.startswith("cut") else []
    with Rays(network, directory, settings) as rays, _user(network, rays, directory, settings) as (user, ask):
        ask(None)
        ask("write")
        members = [process for host in (1, 2) for process in _named(network, host, "ray::RayPeer")]
        assert len(members) == 2, members
        for link in links:
            network.cut(*link)
        if loss == "frozen":
            _named(network, 0, "gcs_server")[0].suspend()
        while loss.startswith("killed") and network.kill_all(0):
            pass
        lost_s = time.time()
        yield from _judge_calls(ask("call"))
        if loss == "cut-and-back":
            time.sleep(max(0.0, lost_s + OUTAGE_S - time.time()))
            for link in links:
                network.repair(*link)
        else:
            yield from _judge_commands(network, rays)
        ended_s = _ends({"the program": [psutil.Process(user.pid)], "the members": members}, lost_s)
        last_s = max(acknowledged(directory).values()) - lost_s
        print(f"  the last write was acknowledged {last_s:.0f} s after the loss")
        if last_s < min(*ended_s.values(), OBSERVED_S) - 10.0:
            yield "the connected client stopped before Ray ended anything"
        if loss == "cut-and-back":
            yield from _judge_writes(ask("check"), "with the same head")
            return
    for link in links:
        network.repair(*link)
    with Rays(network, directory) as rays, _user(network, rays, directory, {}) as (_, ask):
        if (began := ask(None)) != "resumed":
            yield f"the store was {began}"
        yield from _judge_writes(ask("check"), "with a new head")


@contextmanager
def _user(
    network: Network, rays: Rays, directory: Path, settings: Mapping[str, str]
) -> Iterator[tuple[subprocess.Popen[str], Ask]]:
    command = network.on(1, sys.executable, "-m", "tests.campaigns.netns.head_user", rays.address, str(directory))
    with (
        (directory / "user.log").open("a") as log,
        subprocess.Popen(
            command,
            cwd=ROOT,
            env={**os.environ, **ENVIRONMENT, **settings},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        ) as user,
    ):

        def ask(line: str | None) -> Any:
            assert user.stdout is not None
            if line is not None:
                print(line, file=user.stdin, flush=True)
            for answer in user.stdout:
                if answer.startswith(ANSWER):
                    return json.loads(answer.removeprefix(ANSWER))
            raise RuntimeError(f"the user's program has ended, see {log.name}")

        try:
            yield user, ask
        finally:
            user.kill()


def _named(network: Network, host: int, name: str) -> list[psutil.Process]:
    found = []
    for pid in network.pids(host):
        with suppress(psutil.Error):
            if name in "".join((process := psutil.Process(pid)).cmdline()[:1]):
                found.append(process)
    return found


def _ends(processes: Mapping[str, Sequence[psutil.Process]], lost_s: float) -> dict[str, float]:
    """Waits for Ray to end them. Returns when the first of each kind ended, in seconds after the loss."""

    def runs(process: psutil.Process) -> bool:
        with suppress(psutil.NoSuchProcess):
            return bool(process.status() != psutil.STATUS_ZOMBIE)
        return False

    ended_s = dict.fromkeys(processes, float("inf"))
    while max(ended_s.values()) > OBSERVED_S and (now_s := time.time() - lost_s) < OBSERVED_S:
        ended_s |= {kind: min(ended_s[kind], now_s) for kind, each in processes.items() if not all(map(runs, each))}
        time.sleep(0.5)
    for kind, at_s in ended_s.items():
        print(f"  {kind}: " + (f"ended after {at_s:.0f} s" if at_s < OBSERVED_S else f"alive after {OBSERVED_S:.0f} s"))
    return ended_s


def _judge_calls(endings: Mapping[str, Any]) -> Iterator[str]:
    seconds = [ending["seconds"] for ending in endings["newcomer"].values()]
    print(f"  {len(seconds)} calls of a process that was not connected ended after {min(seconds)} to {max(seconds)} s")
    yield from complaints(endings["newcomer"])
    yield from (f"{name}: {ending}" for name, ending in endings["connected"].items() if ending["kind"] != "returned")


def _judge_commands(network: Network, rays: Rays) -> Iterator[str]:
    program = [sys.executable, "-m", "raft_actors.kv", "--address", rays.address, "--name", NAME]
    for words in COMMANDS:
        began_s = time.monotonic()
        done = subprocess.run(
            network.on(1, *program, "--timeout", str(COMMAND_TIMEOUT_S), *words),
            env={**os.environ, **ENVIRONMENT},
            capture_output=True,
            text=True,
            timeout=OBSERVED_S,
            check=False,
        )
        seconds = time.monotonic() - began_s
        print(f"  raft-kv {words[0]}, {seconds:.1f} s: {done.stderr.strip()}", flush=True)
        names_the_head = "Ray's head" in done.stderr or "Ray head" in done.stderr
        if not done.returncode or not names_the_head or seconds > COMMAND_TIMEOUT_S + LOAD_S + LATE_S:
            yield f"raft-kv {words[0]}"


def _judge_writes(counts: Mapping[str, int], when: str) -> Iterator[str]:
    print(f"  {when}: {counts['lost']} of {counts['acknowledged']} acknowledged writes are lost", flush=True)
    if counts["lost"]:
        yield "acknowledged writes are lost"
