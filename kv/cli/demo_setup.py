"""Building blocks of `raft-kv demo`, which demo_run.py puts together.

In order: a temporary Ray cluster and store, test data (word counts of Python's standard library), helpers that watch
and kill members, and clients that record their calls so that the demo can check for lost writes.
"""

from __future__ import annotations

import logging
import os
import random
import re
import secrets
import sysconfig
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, Self

import ray
from ray.exceptions import RayError

from raft_actors import kv
from raft_actors.analysis.checker.history import UNSEEN, Call, Found, Op, Outcome, Written
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.errors import PeerFailed, RaftActorsError, UnknownStore
from raft_actors.kv.cli.demo_kills import kill_process
from raft_actors.kv.cli.demo_steps import STALL_S, NotInTime
from raft_actors.kv.cli.ray_connection import connect_to_ray, create_token_quietly
from raft_actors.network.local_ray import local_ray

# -- a temporary cluster and store ------------------------------------------------------------------------------------


OBJECT_STORE_BYTES: Final = 100_000_000
"""Nothing here goes through the object store; Ray's own default is a third of the memory."""
RAY_CPUS: Final = 2
"""Ray keeps a worker process ready for each CPU; our actors request no CPUs."""
TEMPORARY: Final = "/var/tmp"
"""Unlike /tmp, /var/tmp survives a reboot, so it is not a tmpfs, which a store would reject."""


@contextmanager
def ray_running(address: str | None) -> Iterator[None]:
    """Uses this process's Ray connection, else connects to `address`, else starts a local Ray for the block.

    Raises `NoRay` when no Ray answers at `address`.
    """
    if ray.is_initialized():
        yield
        return
    with ExitStack() as stack:
        if address is not None:
            connect_to_ray(address)
            stack.callback(ray.shutdown)
        else:
            create_token_quietly()
            quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
            stack.enter_context(local_ray(num_cpus=RAY_CPUS, object_store_memory=OBJECT_STORE_BYTES, **quiet))
        yield


def fresh_directory(purpose: str) -> Path:
    """Creates a private directory on a real disk: under $TMPDIR, or /var/tmp."""
    return Path(tempfile.mkdtemp(prefix=f"raft-kv-{purpose}-", dir=os.environ.get("TMPDIR", TEMPORARY)))


def fresh_name(purpose: str) -> str:
    """Returns a random store name, which no other store on the cluster has."""
    return f"{purpose}-{secrets.token_hex(3)}"


@contextmanager
def ended_afterwards(name: str) -> Iterator[None]:
    """Shuts the store `name` down however the block ends. Its actors would otherwise outlive this process."""
    try:
        yield
    except BaseException:
        with suppress(RaftActorsError, RayError):  # the block's own failure is the one to report
            kv.shutdown(name, flush=False)
        raise
    with suppress(UnknownStore, PeerFailed):  # already shut down, or its failures were already reported
        kv.shutdown(name, flush=False)


# -- words ------------------------------------------------------------------------------------------------------------


WORD: Final = re.compile(r"\b[^\W\d]\w*")
"""Matches a word: an identifier, but not a number."""
NOT_STANDARD: Final = frozenset({"site-packages", "dist-packages", "__pycache__"})


def library_words(count_max: int, root: Path | None = None) -> dict[str, int]:
    """Maps `path:word` to how often the word occurs in that .py file, for the first `count_max` keys in sorted order.

    `root` is the library's directory, by default the running interpreter's. There may be fewer than `count_max` keys.
    Invalid UTF-8 becomes replacement characters: the library's own tests contain such files.
    """
    root = root or Path(sysconfig.get_path("stdlib"))
    # A path ends in ".py", so no `path:` is a prefix of another, and files in this order yield sorted keys. The files
    # after the last wanted key need not be read.
    paths = sorted((path.relative_to(root).as_posix() for path in _sources(root)), key=lambda path: f"{path}:")
    return dict(islice(chain.from_iterable(_words_of(root, path) for path in paths), count_max))


def _sources(root: Path) -> Iterator[Path]:
    for folder, folders, names in os.walk(root):
        folders[:] = [name for name in folders if name not in NOT_STANDARD]
        yield from (Path(folder, name) for name in names if name.endswith(".py"))


def _words_of(root: Path, path: str) -> list[tuple[str, int]]:
    counts = Counter(WORD.findall((root / path).read_text("utf-8", errors="replace")))
    return sorted((f"{path}:{word}", count) for word, count in counts.items())


# -- watching and killing members -------------------------------------------------------------------------------------

POLL_S: Final = 0.2


class StatusPoller:
    """Polls a store's status on a separate thread, because a call to a dead member may take seconds."""

    def __init__(self, name: str) -> None:
        """Reads the status once before it returns. Raises `UnknownStore`."""
        self._name = name
        self._latest = kv.status(name)
        self._failure: Exception | None = None
        """The exception that ended the polling thread."""
        self._changed = threading.Condition()
        """Notified after each change of `_latest` or `_failure`."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"watch-{name}", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    @property
    def latest(self) -> kv.types.Status:
        """The newest status. Raises the polling thread's exception, if it failed."""
        if self._failure is not None:
            raise self._failure
        return self._latest

    def wait_for(self, is_so: Callable[[kv.types.Status], bool], what: str, timeout_s: float) -> kv.types.Status:
        """Returns the latest status once it satisfies `is_so`. Raises `NotInTime`, naming `what`, on timeout."""
        deadline_s = time.monotonic() + timeout_s
        with self._changed:
            while not is_so(self.latest):
                if not self._changed.wait(deadline_s - time.monotonic()):
                    states = "; ".join(
                        f"member {each.id} {each.state}, {each.role or 'no role'} in term {each.term}"
                        for each in self.latest.members
                    )
                    raise NotInTime(f"waited in vain for {what} ({states})")
            return self.latest

    def _run(self) -> None:
        while not self._stop.wait(POLL_S):
            try:
                latest = kv.status(self._name)
            except Exception as failure:  # raised by `latest`
                with self._changed:
                    self._failure = failure
                    self._changed.notify_all()
                return
            with self._changed:
                self._latest = latest
                self._changed.notify_all()


@dataclass(frozen=True, slots=True, kw_only=True)
class Killed:
    """A leader's process that was killed."""

    member: int
    pid: int
    term: int
    """The term in which the member led."""
    at_ns: int
    """Time of the kill, by this process's `time.monotonic_ns`."""

    def is_back(self, status: kv.types.Status) -> bool:
        """Whether the killed member runs again, in a new process."""
        return any(
            each.id == self.member and each.state == "running" and each.pid != self.pid for each in status.members
        )

    def is_replaced(self, status: kv.types.Status) -> bool:
        """Whether a later term has a leader."""
        return status.leader is not None and max(member.term for member in status.members) > self.term


def kill_leader(status: kv.types.Status) -> Killed:
    """Sends SIGKILL to the leader's peer process.

    Raises `NotInTime` when there is no leader, ProcessLookupError when its process has just ended by itself.
    """
    leader = next((member for member in status.members if member.id == status.leader), None)
    if leader is None or leader.pid is None or leader.node is None:
        raise NotInTime("Cannot kill the leader, because the store has no leader at the moment. Try again.")
    at_ns = time.monotonic_ns()
    kill_process(leader.pid, leader.node)
    return Killed(member=leader.id, pid=leader.pid, term=leader.term, at_ns=at_ns)


# -- clients ----------------------------------------------------------------------------------------------------------


KEYS: Final = 64
"""Number of keys for puts, and again for appends: few enough to be shared, enough to keep the lists short."""

LOAD_BATCH: Final = 1000

READ_BATCH: Final = 2000
"""Keys in one call; 2,000 paths and counts are some 100 KB."""

REJECTED_PAUSE_S: Final = 0.05


def load(store: kv.Client, words: Mapping[str, int]) -> Iterator[int]:
    """Puts all words, and yields the size of each acknowledged batch. Raises `OperationError`."""
    remaining = iter(words.items())
    while batch := dict(islice(remaining, LOAD_BATCH)):
        store.put_many(batch, timeout_s=STALL_S)
        yield len(batch)


@dataclass(slots=True, kw_only=True)
class DemoClient:
    """A client that records its calls. One thread runs it, and `calls` is checked after that thread has finished."""

    number: int
    store: kv.Client
    words: Mapping[str, int]
    """The loaded keys and values, which are never written again."""
    rng: random.Random
    stop: threading.Event = field(default_factory=threading.Event)
    calls: list[Call] = field(default_factory=list)
    """The recorded calls. No two writes have the same value."""

    def run(self) -> None:
        """Sends one operation at a time until `stop` is set: 50% gets, 25% puts and 25% appends."""
        words = list(self.words)
        work = (
            lambda: self._do(Op.GET, self.rng.choice(words)),
            lambda: self._do(Op.GET, self._key("append")),
            lambda: self._do(Op.PUT, self._key("put")),
            lambda: self._do(Op.APPEND, self._key("append")),
        )
        while not self.stop.is_set():
            self.rng.choice(work)()

    def _key(self, kind: str) -> str:
        return f"demo/{kind}/{self.rng.randrange(KEYS)}"

    def _do(self, op: Op, key: str) -> None:
        op_id = f"{self.number}-{len(self.calls)}"
        value: Hashable = {Op.PUT: op_id, Op.APPEND: (op_id,)}.get(op, UNSEEN)
        invoked, outcome = time.monotonic_ns(), Outcome.OK
        result: Found | Written | None = None
        try:
            match op:
                case Op.PUT:
                    result = Written(version=self.store.put(key, op_id))
                case Op.APPEND:
                    result = Written(version=self.store.append(key, [op_id]))
                case _:
                    result = seen(self.store.get_versioned(key))
        except kv.OperationError as failure:
            outcome = Outcome(failure.outcome)
        self.calls.append(
            Call(
                op_id=op_id,
                client=f"client-{self.number}",
                op=op,
                key=key,
                invoked=invoked,
                returned=time.monotonic_ns(),
                outcome=outcome,
                value=value,
                result=result,
            )
        )
        if outcome is not Outcome.OK:
            self.stop.wait(REJECTED_PAUSE_S)


def seen(found: kv.types.Versioned[Any] | None) -> Found:
    """Converts the result of a get for the linearizability checker."""
    if found is None:
        return Found(value=UNSEEN, version=0)
    return Found(value=tuple(found.value) if type(found.value) is list else found.value, version=found.version)


def faults_of(store: kv.Client, words: Mapping[str, int], clients: Sequence[DemoClient]) -> Iterator[str]:
    """Reads all data, and describes each key whose writes are not present exactly once. Raises `OperationError`."""
    keys = list(words)
    for first in range(0, len(keys), READ_BATCH):
        found = store.get_many(keys[first : first + READ_BATCH], timeout_s=STALL_S)
        for key in keys[first : first + READ_BATCH]:
            if found.get(key) != words[key]:
                yield f"{key}: loaded with {words[key]}, found {found.get(key, 'nothing')}"
    calls: list[Call] = []
    for call in (call for client in clients for call in client.calls):
        if call.key not in words:
            calls.append(call)
        elif isinstance(call.result, Found) and call.result.value != words[call.key]:
            yield f"{call.key}: loaded with {words[call.key]}, read as {call.result.value}"
    # End each key's history with a read of its final value, which the recorded writes must then explain.
    for key in sorted({call.key for call in calls}):
        now_ns = time.monotonic_ns()
        final = seen(store.get_versioned(key, timeout_s=STALL_S))
        times = {"invoked": now_ns, "returned": now_ns}
        calls.append(Call(op_id=key, client="last", op=Op.GET, key=key, outcome=Outcome.OK, result=final, **times))
    for verdict in judge(calls):
        if verdict.judgement is not Judgement.OK:
            yield f"{verdict.key}: no order of the writes to this key explains the values that were read\n{verdict}"
