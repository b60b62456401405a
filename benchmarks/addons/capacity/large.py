"""Two runs with gigabytes of sessions of the manual's service: a restart of one member, and a member's replacement.

A million real sessions would take days. So a few *originals* are replayed on a store in memory, and their keys are
copied under other ids. Hosts on Ray then serve the copies.

Starts, shutdowns and the replacement have their default timeouts. A rejected write or a wrong session ends the run.
"""

from __future__ import annotations

import importlib
import inspect
import math
import os
import random
import shutil
import signal
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Final, NamedTuple

import psutil
import ray

from benchmarks.addons.capacity.programs import (
    COLLECTION,
    DAY_S,
    PREFIX,
    STORE,
    Service,
    greeting_agent,
    load_service,
    request_id,
    user_id,
)
from benchmarks.addons.capacity.sessions import describe, load_conversations
from benchmarks.addons.capacity.tables import GIB, step_rows
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import REPOSITORY, Run, Size, conditions
from raft_actors import MemberStatus, kv
from raft_actors.addons.durable_actors.layout import MANIFESTS, MESSAGES
from raft_actors.addons.durable_actors.messages.stored import StoredMessage, timer_key
from raft_actors.addons.durable_actors.store import read_at_one_moment, unreserved
from raft_actors.kv.cli.demo_setup import StatusPoller, fresh_directory, ray_running
from raft_actors.kv.testing import ManualClock, memory_store
from tests.support.kv.waiters import until
from tests.support.measuring.load import Paced
from tests.support.measuring.stores import wait_until_whole

EXAMPLES: Final = REPOSITORY / "docs" / "examples"
BATCH_BYTES: Final = 1_000_000
BATCHES_IN_FLIGHT: Final = 3
CHECKED_COUNT: Final = 200
DUE_COUNT: Final = 8
"""The first sessions get a due timer. They are so many that each host has one."""
PAUSE_S: Final = 0.005
"""Seconds between two calls of a thread of the load."""
SAMPLES_PER_S: Final = 4
PROGRESS_S: Final = 10
PATIENCE_S: Final = 1800.0

Say = Callable[[str], object]


def run_restart(session_count: int, sessions_file: Path | None, say: Say) -> Run:
    """One member stores the sessions, restarts after a crash, and restarts after a shutdown."""
    originals = Originals(sessions_file, say)
    with _large_store(originals, session_count, 1, say) as store:
        store.fill()
        store.kill_only_member()  # now, because a shutdown leaves no log to apply
        store.make_timers_due()
        with store.meter.step("shut down"):
            kv.shutdown(STORE)
        with store.meter.step("start again"):
            store.start()
        store.start_hosts()
        store.check()
        return store.result()


def run_replacement(gib: float, sessions_file: Path | None, say: Say) -> Run:
    """Three members store `gib` GiB of sessions. A follower loses its disk, and is replaced under load."""
    originals = Originals(sessions_file, say)
    with _large_store(originals, math.ceil(gib * GIB / originals.session_bytes), 3, say) as store:
        store.fill()
        store.make_timers_due()
        store.start_hosts()
        store.replace_follower()
        store.check()
        return store.result()


class Original(NamedTuple):
    user: str
    keys: dict[str, kv.types.Encoded]
    turns: dict[str, object]
    """The session's attribute of that name."""
    last_request: str
    last_answer: str


class Originals:
    """The sessions that are copied, as they are stored after a day's sleep."""

    def __init__(self, file: Path | None, say: Say) -> None:
        self.description = describe(file)
        say(f"replaying {self.description}")
        conversations = load_conversations(file)
        self._all: list[Original] = []
        clock = ManualClock()
        with memory_store(STORE, clock=clock) as store:
            service = Service(EXAMPLES, conversations)
            before_bytes = store.quota().state_bytes
            for number, conversation in enumerate(conversations):
                service.replay(user_id(number), conversation.turns)
            clock.advance(DAY_S)
            service.sessions.stop()
            self.session_bytes = (store.quota().state_bytes - before_bytes) / len(conversations)
            with read_at_one_moment(store, ".durable/") as read:
                stored = read.encoded_after(read.write_number)
            for number, (_, turns) in enumerate(conversations):
                user = user_id(number)
                keys = {key: value for key, value in stored.items() if user in key}
                last_request = request_id(len(turns) - 1)
                self._all.append(Original(user, keys, _read_turns(store, user), last_request, turns[-1][-1]["content"]))

    def __len__(self) -> int:
        return len(self._all)

    def of(self, number: int) -> Original:
        return self._all[number % len(self._all)]

    def copies(self, numbers: range) -> dict[str, kv.types.Encoded]:
        """Returns the keys of these sessions."""
        keys = {}
        for number in numbers:
            original = self.of(number)
            user = user_id(number)
            keys.update({key.replace(original.user, user): value for key, value in original.keys.items()})
        return keys


def _read_turns(store: kv.Client, user: str) -> dict[str, object]:
    return dict(kv.read_durable(store, PREFIX + user)["turns"])


class Meter:
    """Times the steps of a run, samples their memory and disk, and reports their progress."""

    def __init__(self, directory: Path, say: Say) -> None:
        self._directory = directory
        self._say = say
        self.steps: dict[str, list[Turn]] = {}
        self.progress = ""

    @contextmanager
    def step(self, title: str) -> Iterator[Turn]:
        """Yields the step's figures, to which the block may add."""
        figures: Turn = {}
        began_s = time.monotonic()
        self.progress = title

        def sample(number: int) -> None:
            for name, size_bytes in self._sizes().items():
                figures[name] = max(figures.get(name, 0), size_bytes)
            if number % (PROGRESS_S * SAMPLES_PER_S) == 0:
                free_gib = psutil.virtual_memory().available / GIB
                self._say(f"  {time.monotonic() - began_s:.0f} s: {self.progress}; {free_gib:.1f} GiB of memory free")

        with Paced(sample, SAMPLES_PER_S):
            yield figures
            figures["took_s"] = time.monotonic() - began_s
        self.steps[title] = [figures]
        (row,) = step_rows({title: [figures]})
        self._say("; ".join(f"{column}: {cell}" for column, cell in row.items()))

    def _sizes(self) -> dict[str, int]:
        """A member's memory is that of the largest peer and the largest server. Ray names a process after its actor's
        class, so the processes are found even while the store does not answer."""
        largest = dict.fromkeys(("RayPeer", "KVServer", "Host"), 0)
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                title = "".join(process.cmdline()[:1])
                for kind in largest:
                    if kind in title:
                        largest[kind] = max(largest[kind], process.memory_info().rss)
        disks: Counter[str] = Counter()
        for folder, _, names in os.walk(self._directory):
            for name in names:
                with suppress(FileNotFoundError):
                    disks[folder] += Path(folder, name).stat().st_size
        return {
            "member_bytes": largest["RayPeer"] + largest["KVServer"],
            "host_bytes": largest["Host"],
            "driver_bytes": psutil.Process().memory_info().rss,
            "disk_bytes": max(disks.values(), default=0),
        }


@contextmanager
def _large_store(originals: Originals, session_count: int, members: int, say: Say) -> Iterator[LargeStore]:
    # The hosts import chat_agent.py and programs.py.
    sys.path.append(str(EXAMPLES))
    os.environ["PYTHONPATH"] = os.pathsep.join([str(EXAMPLES), str(REPOSITORY)])
    directory = fresh_directory("large")
    try:
        store = LargeStore(originals, session_count, members, directory, say)
        with ray_running(None):  # its end also ends the store, without a last snapshot
            store.start()
            yield store
    finally:
        shutil.rmtree(directory, ignore_errors=True)


class LargeStore:
    """The steps of the two runs."""

    _client: kv.Client
    _sessions: kv.types.Entities

    def __init__(self, originals: Originals, session_count: int, members: int, directory: Path, say: Say) -> None:
        self._originals = originals
        self._session_count = session_count
        self._members = members
        self._directory = directory
        self._say = say
        self._conditions = conditions(Size(turns=1))
        self._due_users = [user_id(number) for number in range(min(DUE_COUNT, len(originals)))]
        self._put_count = 0
        self._new_turns: list[tuple[str, str]] = []
        """The user and the request id of each turn that the load has added."""
        self.meter = Meter(directory, say)

    def start(self) -> None:
        kv.start(STORE, members=self._members, data_dir=str(self._directory), on_progress=self._note_progress).close()
        self._client = kv.connect(STORE, timeout_s=PATIENCE_S)

    def _note_progress(self, line: str) -> None:
        self.meter.progress = line

    def fill(self) -> None:
        self._client.set_quota(round(self._session_count * self._originals.session_bytes) + GIB)
        numbers = range(self._session_count)
        batch_size = math.ceil(BATCH_BYTES / self._originals.session_bytes)
        writes: deque[Future[object]] = deque()
        with self.meter.step("fill") as figures, self._puts(figures), ThreadPoolExecutor(BATCHES_IN_FLIGHT) as pool:
            for first in numbers[::batch_size]:
                keys = self._originals.copies(numbers[first : first + batch_size])
                writes.append(pool.submit(unreserved(self._client).put_many, keys))
                if len(writes) == BATCHES_IN_FLIGHT:
                    writes.popleft().result()
                self.meter.progress = f"{first:,} of {self._session_count:,} sessions"
            for write in writes:
                write.result()
        figures["quota_bytes"] = self._client.quota().state_bytes
        figures["timers"] = self._client.count(MESSAGES)

    def make_timers_due(self) -> None:
        """Lets some sessions expire now. They have their originals' ids, under which they will delete themselves."""
        for user in self._due_users:
            key = timer_key(PREFIX + user, "idle")
            timer = StoredMessage.decode(self._client.get(key))
            unreserved(self._client).put(key, timer._replace(due_ms=time.time_ns() // 1_000_000).encode())

    def start_hosts(self) -> None:
        functions = dict(inspect.getmembers(importlib.import_module("chat_agent"), inspect.isfunction))
        functions["agent"] = greeting_agent
        names = load_service(EXAMPLES, SimpleNamespace(**functions))
        with self.meter.step("start two hosts, until due timers have fired") as figures, self._puts(figures):
            self._sessions = kv.entities(names["Session"], COLLECTION, hosts=2)
            with self._turns():
                until(lambda: not any(user in self._sessions for user in self._due_users), PATIENCE_S, poll_s=0.5)

    def kill_only_member(self) -> None:
        (member,) = kv.status(STORE, timeout_s=PATIENCE_S).members
        with self.meter.step("kill the member, until the next write"):
            _kill(member)
            self._client.put("after the crash", 0)

    def replace_follower(self) -> None:
        with StatusPoller(STORE) as poller:
            status = wait_until_whole(poller, self._members, PATIENCE_S)
            follower = next(member for member in status.members if member.id != status.leader)
            with (
                self.meter.step("replace a member that has lost its disk") as figures,
                self._puts(figures),
                self._turns(),
            ):
                # A running member would add files to a directory that is being deleted.
                lost = (self._directory / STORE / str(follower.id)).rename(self._directory / "lost")
                _kill(follower)
                shutil.rmtree(lost)
                kv.membership(STORE).replace(follower.id, on_progress=self._note_progress)
                wait_until_whole(poller, self._members, PATIENCE_S)
        kv.membership(STORE).move_leader(follower.id)  # so that `check` reads the new member's state

    def check(self) -> None:
        """Compares sessions that are drawn at random with their originals, and looks for all writes of the load."""
        assert self._client.count(MANIFESTS + PREFIX) == self._session_count - len(self._due_users)
        assert self._client.count("load/") == self._put_count
        for user, request in self._new_turns:
            assert request in _read_turns(self._client, user), f"{user} has lost a turn"
        changed_users = {user for user, _ in self._new_turns}
        drawn = random.choices(range(DUE_COUNT, self._session_count), k=CHECKED_COUNT)
        unchanged = {number for number in drawn if user_id(number) not in changed_users}
        for number in unchanged:
            user = user_id(number)
            original = self._originals.of(number)
            assert _read_turns(self._client, user) == original.turns, f"{user} differs from its original"
            assert self._ask(user, original.last_request) == original.last_answer, f"{user} gives a wrong answer"
        self._say(f"right: {len(unchanged)} sessions, {len(self._new_turns)} new turns and {self._put_count:,} puts")

    def result(self) -> Run:
        (fill,) = self.meter.steps["fill"]
        size = f"{self._session_count:,} sessions with {fill['timers']:,} timers"
        sentence = f"{size} use {fill['quota_bytes'] / GIB:.2f} GiB of quota. They are copies of"
        return Run({"steps": self.meter.steps}, f"{sentence} {self._originals.description}. {self._conditions}.")

    def _ask(self, user: str, request: str) -> str:
        """Returns the stored answer to a request. If the request is new, the model says "hello"."""
        items = [ray.get(item) for item in self._sessions[user].say.remote(request, "hello")]
        return str(items[-1]["answer"])

    def _puts(self, figures: Turn) -> AbstractContextManager[None]:
        def put() -> None:
            began_s = time.monotonic()
            self._client.put(f"load/{self._put_count}", 0)
            self._put_count += 1
            figures["slowest_s"] = max(figures.get("slowest_s", 0), time.monotonic() - began_s)

        return _repeating(put)

    def _turns(self) -> AbstractContextManager[None]:
        """Each turn wakes a session, and replaces its timer."""

        def take_turn() -> None:
            user = user_id(random.randrange(DUE_COUNT, self._session_count))
            request = f"load-{len(self._new_turns)}"
            assert self._ask(user, request) == "hello"
            self._new_turns.append((user, request))

        return _repeating(take_turn)


@contextmanager
def _repeating(call: Callable[[], None]) -> Iterator[None]:
    """Repeats a call in a thread during the block. The block's end raises the call's exception."""
    stop = threading.Event()
    ending: Future[None] = Future()

    def repeat() -> None:
        try:
            while not stop.wait(PAUSE_S):
                call()
            ending.set_result(None)
        except Exception as failure:
            ending.set_exception(failure)

    threading.Thread(target=repeat, daemon=True).start()
    try:
        yield
    finally:
        stop.set()
    ending.result(PATIENCE_S)


def _kill(member: MemberStatus) -> None:
    for pid in (member.pid, member.server_pid):
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
