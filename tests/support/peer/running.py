"""Runs real peers in one process, with real threads and time, but with in-memory disks and without Ray."""

from __future__ import annotations

import os
import queue
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from raft_actors.config import RaftConfig
from raft_actors.core.entries import Genesis
from raft_actors.core.types import LogIndex, MemberId, Role
from raft_actors.peer.delivery.feed import ApplyCall
from raft_actors.peer.disk_faults import WriteWatch
from raft_actors.peer.engine import PeerEngine, restored_state
from raft_actors.peer.environment import ApplyDone, Done, Fetched, SliceLost, Transport
from raft_actors.peer.event_journal import EventJournal
from raft_actors.peer.runtime import Runtime
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import Attach, ClusterId, Epoch
from raft_actors.protocol.slices import SLICE, Slice, StateSlicer
from raft_actors.server.applier import Applier
from raft_actors.server.flushes import Flushes
from raft_actors.server.settings import SessionLimits
from raft_actors.simulation.member.memory_storage import MemoryDisk, MemoryStorage
from tests.support.server.builders import Journal
from tests.support.storage.disks import GROUP, directory_id

DAEMONS = {
    "engine",
    "disk",
    "snapshot",
    "election timer",
    "heartbeats",
    "sync log entries",
    "apply command",
    "verify authority",
}
QUICK = RaftConfig(
    heartbeat_interval_ms=20,
    election_timeout_ms_min=80,
    election_timeout_ms_max=240,
    check_quorum_ms=240,
    snapshot_slice_bytes_max=100,
)
LONG_S = 20.0


class InProcess:
    """A transport between the peers of one process. Each call runs in a thread pool."""

    def __init__(self, peers: dict[MemberId, Peer], workers: ThreadPoolExecutor) -> None:
        self._peers = peers
        self._workers = workers
        self.cut_off = False
        """If set, calls from and to this peer get no answer."""
        self.missed: set[str] = set()
        """The methods that were called on this peer while it was cut off."""

    def call(self, to: MemberId, method: str, data: bytes, done: Done) -> None:
        self._workers.submit(self._call, to, method, data, done)

    def set_others(self, others: tuple[MemberId, ...]) -> None: ...

    def fetch(self, to: MemberId, request: bytes, done: Callable[[Fetched], None]) -> None:
        self._workers.submit(self._fetch, to, request, done)

    def _fetch(self, to: MemberId, request: bytes, done: Callable[[Fetched], None]) -> None:
        found = self._peers[to].runtime.read_snapshot(request)
        done(SliceLost.GONE if found is None else (SLICE.encode(found[0]), memoryview(found[1])))

    def _call(self, to: MemberId, method: str, data: bytes, done: Done) -> None:
        runtime = self._peers[to].runtime
        if self.cut_off or self._peers[to].transport.cut_off:
            self._peers[to].transport.missed.add(method)
            done(None)
        elif method == "report_hashes":
            runtime.hashes_reported(data)
            done(None)
        else:
            done(runtime.receive(data))

    def close(self) -> None:
        """Does nothing: the test owns the pool."""


class Application:
    """A real `Applier` with a `Journal`, which the peer's daemon thread calls directly."""

    def __init__(self) -> None:
        self.journal = Journal()
        self.applier = Applier(self.journal, SessionLimits())
        self.flushes = Flushes()
        self.ready = threading.Event()
        self.answers: dict[int, object] = {}
        self.restores: queue.SimpleQueue[application_messages.Restore] = queue.SimpleQueue()
        self.gives: Callable[[int, Slice, memoryview], None] | None = None
        """The callback that receives the slices of a snapshot."""
        self.closed = False
        self._slicer: StateSlicer | None = None

    def attached(self, answer: application_messages.Attached | application_messages.Restore) -> None:
        if isinstance(answer, application_messages.Restore):
            self.restores.put(answer)
        else:
            self.ready.set()

    def apply(self, call: ApplyCall, done: ApplyDone) -> None:
        request = b"".join(
            application_messages.encode_apply(call.epoch, call.first_index, call.entries, call.proposals)
        )
        done(self.applier.apply(application_messages.decode_apply(request)))

    def leadership_lost(self, news: application_messages.LeadershipLost) -> None:
        self.applier.leadership_lost(news)

    def caught_up(self, index: LogIndex) -> None:
        self.applier.peer_caught_up(index)

    def report_archive(self, archive: application_messages.ArchiveState) -> None:
        self.flushes.update(archive)

    def ask_slice(self, asked: application_messages.AskSlice) -> None:
        if asked.offset == 0:
            self._slicer = StateSlicer(self.applier.applied, self.applier.snapshot(asked.provenance))
        if self.gives is not None and self._slicer is not None:
            slice_, data = self._slicer.again(asked.offset, asked.bytes_max) or self._slicer.read(asked.bytes_max)
            self.gives(asked.job, slice_, memoryview(data))

    def proposal_rejected(self, number: int, rejection: application_messages.ProposeRejection) -> None:
        self.answers[number] = rejection

    def read_answered(self, number: int, answer: application_messages.ReadAnswer | None) -> None:
        self.answers[number] = answer

    def close(self) -> None:
        self.closed = True


class Peer:
    """A peer's runtime with its disk, transport and application."""

    def __init__(self, number: int, genesis: Genesis, transport: InProcess, config: RaftConfig) -> None:
        self.disk = MemoryDisk(directory_id=directory_id(number))
        self.cluster_id = ClusterId(genesis.cluster_id)
        self.transport = transport
        self.runtime, self.failures = runtime_of(number, genesis, self.disk, transport, config, self._failed)
        self.failed = threading.Event()
        self.application = Application()

    def _failed(self) -> None:
        self.failed.set()

    def attach(self, application: Application | None = None, *, cluster_id: ClusterId | None = None) -> None:
        """Attaches the application to the peer, with the state that the application has, if any."""
        self.application = application or self.application
        self.application.gives = self.runtime.slice_arrived
        applier, epoch = self.application.applier, Epoch(os.urandom(16))
        applier.attach(epoch)
        request = Attach(
            epoch=epoch,
            cluster_id=cluster_id,
            applied_index=applier.applied_index,
            hash_points=applier.hash_points(),
            provenance=applier.provenance,
        )
        self.runtime.server_attaches(request, self.application)

    @property
    def leads(self) -> bool:
        return self.runtime.engine.state.role is Role.LEADER


def runtime_of(
    number: int,
    genesis: Genesis,
    disk: MemoryDisk,
    transport: Transport,
    config: RaftConfig,
    failed: Callable[[], None] = lambda: None,
) -> tuple[Runtime, list[str]]:
    """Returns a member's runtime, not yet started, and the list that collects its failures."""
    failures: list[str] = []
    storage = MemoryStorage.open(disk, group=GROUP, member_id=MemberId(number))
    storage.write_genesis(genesis)
    state = restored_state(storage.recovered, genesis, MemberId(number), config.core())

    def fail(why: str, failure: BaseException | None) -> None:
        failures.append(why)
        failed()

    runtime = Runtime(
        lambda clock, ports: PeerEngine(
            state=state,
            genesis=genesis,
            config=config,
            clock=clock,
            rng=random.Random(number),
            ports=ports,
            log_bytes=storage.log_bytes,
        ),
        genesis=genesis,
        config=config,
        storage=storage,
        transport=transport,
        write_watch=WriteWatch(),
        finish_sync=lambda began_s: None,
        journal=EventJournal(GROUP, MemberId(number)),
        failed=fail,
    )
    return runtime, failures


def wait_for(reached: Callable[[], object]) -> None:
    """Polls until `reached()` is true. The timeout is long enough for a busy machine."""
    deadline_s = time.monotonic() + LONG_S
    pause = threading.Event()
    while not reached():
        assert time.monotonic() < deadline_s, "not reached"
        pause.wait(0.002)
