"""Helpers for the tests on real Ray: polling, killing processes, inspecting a group, and generating load.

`Load` records how each operation ended, and the state machine `Tally` counts how often each was applied. Together they
check exactly-once execution. Ray's workers import this module too, to unpickle its classes.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, Self

import psutil
import ray
import ray.util

import raft_actors
from raft_actors import kv
from raft_actors.cluster.caller.shutdown import stop_group
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.core.snapshotting import KEPT_SNAPSHOTS_MAX
from raft_actors.core.types import MemberId
from raft_actors.errors import OperationError, PeerFailed, UnknownStore
from raft_actors.network.names import NAMESPACE, keeper_name, peer_name, server_name
from raft_actors.network.priority import LOCAL_RAY_VARIABLE, NICENESS_VARIABLE
from raft_actors.protocol.client_messages import QUERY_ANSWER, Query, QueryDone, encode_query
from raft_actors.protocol.codec import split_fragments

REPOSITORY: Final = Path(__file__).resolve().parents[3]
FOR_WORKERS: Final = Path(__file__).with_name("workers")
"""The folder of `sitecustomize.py`, for the PYTHONPATH of Ray's workers only."""
FORKED_AGENTS: Final = {"RAFT_ACTORS_TEST_FORK_AGENTS": "1", "RAY_enable_pipe_based_agent_to_parent_health_check": "1"}
"""Makes a node's two agents forks, too. They must watch the raylet by a pipe, because it is not their parent."""
NO_FORKS: Final = {"env_vars": {"RAFT_ACTORS_TEST_FORKSERVERS": ""}}
"""The runtime environment of workers that must see `py_modules`. A fork keeps the import path of its server."""
FAST: Final = raft_actors.RaftConfig(
    heartbeat_interval_ms=100, election_timeout_ms_min=400, election_timeout_ms_max=800, check_quorum_ms=800
)
"""Elections take about a second. For tests that do not depend on the default timeouts."""
PATIENCE_S: Final = 240.0
"""The default timeout of waits, which is enough for two cores at a load average of 45."""
KILL_S: Final = 10.0
"""The timeout of a peer's `kill()`. Only a peer that cannot stop cleanly takes longer."""
POLL_INTERVALS_S: Final = 0.02, 0.2
"""The first and the longest pause between two polls. Polling backs off, because a poll may call every member."""


def eventually[T](poll: Callable[[], T], within_s: float = PATIENCE_S) -> T:
    """Calls `poll` until it returns a true value, and returns that. On timeout, fails with the last value or error."""
    deadline_s = time.monotonic() + within_s
    pause_s, pause_s_max = POLL_INTERVALS_S
    while True:
        last: object
        try:
            if found := poll():
                return found
            last = found
        except (ray.exceptions.RayError, raft_actors.RaftActorsError, ValueError) as failure:
            last = failure
        assert time.monotonic() < deadline_s, f"not within {within_s:.0f} s; the last poll gave {last!r}"
        time.sleep(pause_s)
        pause_s = min(1.5 * pause_s, pause_s_max)


@contextlib.contextmanager
def forkservers(count: int) -> Iterator[str]:
    """Starts fork servers (workers/forkserver.py), and yields their addresses.

    With several servers, the members have different hash seeds, as they do in production. A Mac gets no
    server, because its system libraries do not survive a fork.
    """
    count = 0 if sys.platform == "darwin" else count
    with contextlib.ExitStack() as all_of_them:
        directory = Path(all_of_them.enter_context(tempfile.TemporaryDirectory()))  # socket paths must be short
        addresses = [str(directory / str(number)) for number in range(count)]
        path = os.pathsep.join(filter(None, (str(FOR_WORKERS), str(REPOSITORY), os.environ.get("PYTHONPATH"))))
        around = {**os.environ, "PYTHONPATH": path}  # the same as in the workers
        for address in addresses:
            command = [sys.executable, str(FOR_WORKERS / "forkserver.py"), address]
            server = all_of_them.enter_context(subprocess.Popen(command, env=around, stdin=subprocess.PIPE))
            assert server.stdin is not None
            all_of_them.callback(server.stdin.close)  # this stops the server
        yield os.pathsep.join(addresses)


@contextlib.contextmanager
def forking_variables() -> Iterator[dict[str, str]]:
    """Yields the variables with which a program's own local Ray takes its workers from a fork server."""
    with forkservers(1) as address:
        yield {
            "RAFT_ACTORS_TEST_FORKSERVERS": address,
            "PYTHONPATH": f"{FOR_WORKERS}{os.pathsep}{REPOSITORY}",
            # Without these two, each worker would have a runtime environment, and so take longer to start.
            NICENESS_VARIABLE: "0",
            LOCAL_RAY_VARIABLE: "0",
            **FORKED_AGENTS,
        }


def kill_process(*pids: int | None) -> None:
    """Sends SIGKILL to all the processes, and waits until they are gone."""
    assert None not in pids, f"a process without a pid in {pids}"
    processes = [psutil.Process(pid) for pid in pids]
    for process in processes:
        process.kill()
    _, alive = psutil.wait_procs(processes, timeout=10)
    assert not alive, f"{alive} survive SIGKILL"


def has_ended(pid: int) -> bool:
    """Whether the process is gone, or a zombie."""
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def actors_of(group: str) -> list[str]:
    """Names of the group's actors that Ray knows."""
    names = [row["name"] for row in ray.util.list_named_actors(all_namespaces=True)]
    return sorted(name for name in names if name.startswith(f"raft:{group}:"))


def peer_of(group: str, member: int) -> Any:
    return ray.get_actor(peer_name(group, MemberId(member)), namespace=NAMESPACE)


def checks_every_event(group: str, member_id: int) -> bool:
    """Whether the member's running peer checks its whole state after every event."""
    peer = peer_of(group, member_id)
    asked = peer.__ray_call__.remote(lambda self: self.runtime is not None and self.runtime.engine._check_every_event)
    return bool(ray.get(asked, timeout=PATIENCE_S))


def keeper_of(group: str) -> object:
    """The keeper's handle."""
    return ray.get_actor(keeper_name(group), namespace=NAMESPACE)


@contextlib.contextmanager
def shutting_down(group: str) -> Iterator[str]:
    """Shuts the group down after the block, in any state, and asserts that none of its actors remains."""
    try:
        yield group
    finally:
        with contextlib.suppress(UnknownStore, PeerFailed):
            stop_group(group, delete_data=False, flush=False)
        eventually(lambda: not actors_of(group), within_s=10.0)


def all_running(group: str) -> tuple[MemberStatus, ...]:
    """Returns the members' statuses if all peers and applications run and there is a leader, and otherwise ()."""
    members = kv.status(group).members
    leads = [member for member in members if member.role == "leader"]
    well = all(member.state == "running" and member.server_pid is not None for member in members)
    return members if well and leads else ()


def query_member(group: str, member: int, request: bytes) -> bytes | None:
    """Makes a stale read at one member. Returns None if the member has no state or cannot be reached."""
    query = encode_query(Query(requests=[request], consistency="stale", timeout_ms=1000))
    try:
        server = ray.get_actor(server_name(group, MemberId(member)), namespace=NAMESPACE)
        answer = QUERY_ANSWER.decode(ray.get(server.query.remote(query), timeout=5.0))
    except ray.exceptions.RayError, ValueError:
        return None
    return split_fragments(answer.results)[0] if isinstance(answer, QueryDone) else None


def row_of(group: str, member: int) -> MemberStatus:
    """Returns the member's current status."""
    return next(row for row in kv.status(group).members if row.id == member)


def leader_of(group: str) -> int:
    """Waits until all members run and one leads, and returns the leader's id."""
    return eventually(lambda: [row for row in all_running(group) if row.role == "leader"])[0].id


def save_snapshot(peer: Any) -> None:
    """Takes a snapshot. Retries while the member's application is still starting."""
    eventually(lambda: ray.get(peer.save_snapshot.remote(20.0), timeout=30.0) is not None)


def compact_logs(store: kv.Client, *members: int) -> None:
    """Compacts the logs of these members past all earlier writes, so that a member that is down needs a snapshot.

    One snapshot is not enough: a log begins at the snapshot before the newest, and earlier while a member catches up.
    """
    for _ in range(2 + KEPT_SNAPSHOTS_MAX):
        store.put("compacted", 1, timeout_s=PATIENCE_S)  # `Load.check` expects 1 under every key
        for member in members:
            save_snapshot(peer_of(store.group, member))


def others_of_three(member: int) -> list[int]:
    """Returns the other two members of a group of three."""
    return [each for each in range(3) if each != member]


class Tally:
    """A state machine that counts how often each command was applied, and returns that count as text."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    def apply(self, index: int, command: bytes) -> bytes:
        label = command.decode()
        self._counts[label] += 1
        return str(self._counts[label]).encode()

    def query(self, request: bytes) -> bytes:
        return json.dumps(self._counts).encode()

    def snapshot(self) -> Iterator[bytes]:
        yield json.dumps(self._counts).encode()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        self._counts = Counter(json.loads(b"".join(chunks)))


class Load:
    """Threads that run operations in a loop, and record the outcome of each.

    The threads pause between operations, to leave CPU time for processes that are restarting.
    """

    _names = itertools.count()
    _BREATH_S: Final = 0.02

    def __init__(self, *operations: Callable[[str], object], threads: int = 2) -> None:
        """One operation for all threads, or several, each with a thread of its own."""
        self.acknowledged: list[str] = []
        self.not_done: list[str] = []
        self.unknown: list[str] = []
        own = operations if len(operations) > 1 else operations * threads
        self._acknowledged_by = [0] * len(own)
        self._stop = threading.Event()
        self._failures: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._run, args=(number, operation), name=f"load-{number}")
            for number, operation in enumerate(own)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        try:
            self.wait_for_more()
        except BaseException:
            self._stop.set()  # nobody calls __exit__, and the process would wait for its threads
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(PATIENCE_S)
            assert not thread.is_alive(), f"an operation of {thread.name} never ended"
        assert not self._failures, self._failures

    def wait_for_more(self, count: int = 10, within_s: float = PATIENCE_S) -> None:
        """Waits until `count` more operations are acknowledged."""
        enough = len(self.acknowledged) + count
        eventually(lambda: self._failures or len(self.acknowledged) >= enough, within_s)
        assert not self._failures, self._failures

    def wait_for_more_of_each(self, count: int, within_s: float = PATIENCE_S) -> None:
        """Waits until each thread has had `count` more operations acknowledged."""
        enough = [done + count for done in self._acknowledged_by]
        eventually(
            lambda: (
                self._failures or all(done >= least for done, least in zip(self._acknowledged_by, enough, strict=True))
            ),
            within_s,
        )
        assert not self._failures, self._failures

    def check(self, counts: dict[str, int]) -> None:
        """Asserts that each acknowledged operation was applied, none twice, and none that was reported as not done."""
        assert [label for label in self.acknowledged if counts.get(label) != 1] == []
        assert [label for label, count in counts.items() if count != 1] == []
        assert [label for label in self.not_done if label in counts] == []

    def _run(self, number: int, operation: Callable[[str], object]) -> None:
        while not self._stop.is_set():
            label = f"{next(self._names):06}"
            try:
                operation(label)
            except OperationError as failure:
                (self.unknown if failure.outcome == "unknown" else self.not_done).append(label)
            except BaseException as failure:
                self._failures.append(failure)
                raise
            else:
                self.acknowledged.append(label)
                self._acknowledged_by[number] += 1
            self._stop.wait(self._BREATH_S)


def killed_in_time(peer: Any, *, may_be_gone: bool = False) -> bool:
    """Asserts that the peer's `kill()` returns in time, or raises the peer's recorded failure.

    With `may_be_gone`, an actor that is dead already is accepted too.
    """
    refs, _ = ray.wait([peer.kill.remote(KILL_S)], timeout=KILL_S)
    assert refs, f"kill() did not return within {KILL_S:.0f} s"
    try:
        ray.get(refs)
    except PeerFailed:
        pass
    except ray.exceptions.ActorDiedError:
        if not may_be_gone:
            raise
    return True


def run_script(path: Path, *arguments: str, environment: dict[str, str] | None = None, timeout_s: float = 90) -> str:
    """Runs a Python file in a new process, asserts that it succeeds, and returns its output.

    The output lacks the progress of a store's start, which is printed only if the machine is slow.
    """
    done = subprocess.run(
        [sys.executable, str(path), *arguments],
        env={**os.environ, **(environment or {})},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert done.returncode == 0, "\n".join(
        [each for each in done.stdout.splitlines() if not re.search(r"\(raylet\)|state-dump", each)][-40:]
    )
    return re.sub(r"(?m)^store '.*' after \d+ s: .*\n", "", done.stdout)


def run_scenario(program: str, directory: str, *, timeout_s: float = 280) -> dict[str, Any]:
    """Runs a scenario script of this folder, and returns the JSON that it prints after the word SAW."""
    printed = run_script(
        Path(__file__).with_name(program), directory, environment={"PYTHONPATH": str(REPOSITORY)}, timeout_s=timeout_s
    )
    found: dict[str, Any] = json.loads(printed.split("SAW ")[1].splitlines()[0])
    return found


def take_away(directory: Path) -> None:
    """Takes a running member's directory away, as if its disk were lost. Only a quarantined one is not made again."""
    directory.rename(Path(tempfile.mkdtemp(dir=directory.parents[2], prefix="lost-"), f"{directory.name}.aside"))


def lose_member_1(group: raft_actors.Group, data_dir: str) -> None:
    actors = group.peers[1], group.servers[1]
    take_away(Path(data_dir, group.name, "1"))
    for actor in actors:
        ray.kill(actor)
    eventually(lambda: not kv.status(group.name).has_quorum)
