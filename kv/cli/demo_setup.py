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
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import batched, chain, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import ray
from ray.exceptions import RayError

from raft_actors import faults, kv
from raft_actors.analysis.checker.history import UNSEEN, Call, Found, Op, Outcome, Written
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.cluster.phases import STARTED
from raft_actors.common.clock import TimeLimit
from raft_actors.common.process import repeating
from raft_actors.errors import PeerFailed, RaftActorsError, UnknownStore
from raft_actors.kv.cli.demo_kills import kill_process
from raft_actors.kv.cli.demo_steps import STALL_S, NotInTime
from raft_actors.kv.cli.options import say
from raft_actors.kv.cli.progress import showing_progress, unlogged
from raft_actors.kv.cli.ray_connection import connect_to_ray, create_token_quietly
from raft_actors.kv.protocol.history_rows import PARTS_MAX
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


def start_store(name: str, *, members: int, data_dir: str, **options: Any) -> None:
    """Like `kv.start`. Shows what the start is waiting for, and then prints its result."""
    began_s = time.monotonic()
    with showing_progress() as on_progress, unlogged(STARTED):
        store = kv.start(
            name, members=members, data_dir=data_dir, start_timeout_s=STALL_S, on_progress=on_progress, **options
        )
    store.close()
    say(f"Store {name!r} {store.began} with {members} members in {time.monotonic() - began_s:.1f} s, in {data_dir}")


def connect_injector(name: str) -> faults.Faults:
    """Like `faults.connect`, but gives an overloaded machine `STALL_S` to start the injector and its agents."""
    limit = TimeLimit(STALL_S)
    while True:
        try:
            return faults.connect(name, timeout_s=STALL_S)
        except faults.FaultFailed:
            if limit.has_passed:
                raise
            time.sleep(1.0)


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


class StatusPoller(ExitStack):
    """Polls a store's status until the end of a `with` block. It has a thread, because a call to a dead member may take
    seconds."""

    def __init__(self, name: str) -> None:
        """Reads the status once before it returns. Raises `UnknownStore`."""
        super().__init__()
        self._name = name
        self._latest = kv.status(name)
        self._failure: Exception | None = None
        """The first exception of a poll."""
        self._changed = threading.Condition()
        """Notified after each change of `_latest` or `_failure`."""
        self.enter_context(repeating(self._poll, every_s=POLL_S, thread_name=f"watch-{name}"))

    @property
    def latest(self) -> kv.types.Status:
        """The newest status. Raises the exception of a poll, if one has failed."""
        if self._failure is not None:
            raise self._failure
        return self._latest

    def wait_for(self, is_so: Callable[[kv.types.Status], bool], what: str, timeout_s: float) -> kv.types.Status:
        """Returns the latest status once it satisfies `is_so`. Raises `NotInTime`, naming `what`, on timeout."""
        with self._changed:
            if self._changed.wait_for(lambda: is_so(self.latest), timeout_s):
                return self.latest
        states = "; ".join(
            f"member {each.id} {each.state}, {each.role or 'no role'} in term {each.term}"
            for each in self.latest.members
        )
        raise NotInTime(f"waited in vain for {what} ({states})")

    def _poll(self) -> None:
        latest = self._latest
        try:
            latest = kv.status(self._name)
        except Exception as failure:  # raised by `latest`
            self._failure = self._failure or failure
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

BATCH_KEYS: Final = PARTS_MAX
"""Keys in one call. A run lists no more keys of a call, so its check would not cover a larger batch."""

CLIENT_RATE: Final = 10.0
"""Operations per second of each client: few enough that the latencies show the faults, and not a busy processor."""


def load(store: kv.Client, words: Mapping[str, int]) -> Iterator[int]:
    """Puts all words, and yields the size of each acknowledged batch. Raises `OperationError`."""
    remaining = iter(words.items())
    while batch := dict(islice(remaining, BATCH_KEYS)):
        store.put_many(batch, timeout_s=STALL_S)
        yield len(batch)


class _OpenCall(NamedTuple):
    op_id: str
    op: Op
    key: str
    invoked_ns: int
    answer: Future[Any]
    returned_ns: Future[int]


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
    """The recorded calls, in the order of their beginning. No two writes have the same value."""
    _open: deque[_OpenCall] = field(default_factory=deque)
    """The other calls, oldest first. Their timeout bounds their number."""

    def run(self) -> None:
        """Sends operations at random times until `stop` is set: 50% gets, 25% puts and 25% appends.

        It does not wait for an answer before the next operation. Otherwise a whole outage would delay only one.
        """
        words = list(self.words)
        work = (
            lambda: self._send(Op.GET, self.rng.choice(words)),
            lambda: self._send(Op.GET, self._key("append")),
            lambda: self._send(Op.PUT, self._key("put")),
            lambda: self._send(Op.APPEND, self._key("append")),
        )
        while not self.stop.wait(self.rng.expovariate(CLIENT_RATE)):
            self.rng.choice(work)()
            while self._open and self._open[0].returned_ns.done():
                self._record_oldest()
        while self._open:
            self._record_oldest()

    def _key(self, kind: str) -> str:
        return f"demo/{kind}/{self.rng.randrange(KEYS)}"

    def _send(self, op: Op, key: str) -> None:
        op_id, invoked_ns = f"{self.number}-{len(self.calls) + len(self._open)}", time.monotonic_ns()
        answer: Future[Any]
        match op:
            case Op.PUT:
                answer = self.store.submit_put(key, op_id)
            case Op.APPEND:
                answer = self.store.submit_append(key, [op_id])
            case _:
                answer = self.store.submit_get_versioned(key)
        sent = _OpenCall(op_id, op, key, invoked_ns, answer, returned_ns=Future())
        answer.add_done_callback(lambda _: sent.returned_ns.set_result(time.monotonic_ns()))
        self._open.append(sent)

    def _record_oldest(self) -> None:
        """Waits for the end of the oldest open call."""
        op_id, op, key, invoked_ns, answer, returned_ns = self._open.popleft()
        value: Hashable = {Op.PUT: op_id, Op.APPEND: (op_id,)}.get(op, UNSEEN)
        result: Found | Written | None
        try:
            outcome, result = Outcome.OK, seen(answer.result()) if op is Op.GET else Written(version=answer.result())
        except kv.OperationError as failure:
            outcome, result = Outcome(failure.outcome), None
        self.calls.append(
            Call(
                op_id=op_id,
                client=f"client-{self.number}",
                op=op,
                key=key,
                invoked=invoked_ns,
                returned=returned_ns.result(STALL_S),
                outcome=outcome,
                value=value,
                result=result,
            )
        )


def seen(found: kv.types.Versioned[Any] | None) -> Found:
    """Converts the result of a get for the linearizability checker."""
    if found is None:
        return Found(value=UNSEEN, version=0)
    return Found(value=tuple(found.value) if type(found.value) is list else found.value, version=found.version)


def faults_of(store: kv.Client, words: Mapping[str, int], clients: Sequence[DemoClient]) -> Iterator[str]:
    """Reads all data, and describes each key whose writes are not present exactly once. Raises `OperationError`."""
    keys = list(words)
    for batch in batched(keys, BATCH_KEYS, strict=False):
        found = store.get_many(batch, timeout_s=STALL_S)
        for key in batch:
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
