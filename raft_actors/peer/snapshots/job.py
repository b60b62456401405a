"""Moves one snapshot into a file: requests its slices in order, has each written, and has the complete file named.

A *slice* is a byte range of the state. The slices come from this member's server, or from the leader that has
offered its snapshot. The snapshot daemon writes them, and answers each order:

    ask -> accept (orders `StoreSlice`) -> slice_written    for each slice; the next is requested during the write
    name_if_ready (orders `NameSnapshot`)                   renames the temporary file, so that a restart finds it

A slice that does not come has one of two causes. If the network has lost a call, the same request helps. If the object
store is full, or the link is too narrow for a large slice, only small inline slices help. So a fetch first repeats an
unusually slow request, with a timeout that doubles, and turns to small slices when the longest timeout has passed.

manager.py decides when a job begins and what follows from its end, and has the safety argument.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from raft_actors.config import RaftConfig
from raft_actors.core.effects import FetchSnapshot
from raft_actors.core.snapshotting import snapshot_of
from raft_actors.core.state import State
from raft_actors.core.types import LogIndex, MemberId, WriteSeq
from raft_actors.peer.snapshots.files import AbandonSnapshot, FileOrder, NameSnapshot, StoreSlice
from raft_actors.protocol.application_messages import AskSlice, Provenance
from raft_actors.protocol.slices import Slice, SliceRequest, SliceTransferMode

STALL_TIMEOUT_MS: Final = 10_000
"""How long a fetch may make no progress. Our own server has no limit: `snapshot()` cannot be interrupted, and a
second attempt would take as long as the first."""
ASK_AGAIN_MS: Final = 200
"""Delay before a lost slice is requested again, and the shortest timeout of a request."""
TIMEOUT_FACTOR: Final = 4
"""A fetch repeats a request that takes this many times as long as the previous one."""
SLICES_AHEAD_MAX: Final = 2
"""Most slices received but not yet written: one is written while the next is in transit."""


class JobPorts(Protocol):
    """What a job sends. The answers arrive at the methods of `SnapshotManager` that are named here."""

    def ask_server(self, asked: AskSlice) -> None:
        """Request a slice of the server's state; `slice_arrived`, `slice_lost` or `slice_rejected` may follow."""

    def ask_peer(self, to: MemberId, job: int, request: SliceRequest) -> None:
        """Request a slice of a peer's snapshot file; the callbacks are those of `ask_server`, and `call_failed`."""

    def file(self, order: FileOrder) -> None:
        """Queue an order for the snapshot daemon; `filed` follows once."""


class Job:
    """One snapshot in progress. `offer` is None for a snapshot of our own server."""

    def __init__(
        self,
        number: int,
        offer: FetchSnapshot | None,
        now_ms: int,
        *,
        state: State,
        config: RaftConfig,
        ports: JobPorts,
        provenance: Callable[[], Provenance],
        read_back: bool = False,
    ) -> None:
        self._state, self._config, self._ports, self._provenance = state, config, ports, provenance
        self.number, self.began_ms = number, now_ms
        self.read_back = read_back
        """Whether the file is read back before it gets its name."""
        self.source = None if offer is None else offer.source
        """The leader from which the snapshot is fetched; None for our own server."""
        self.meta = None if offer is None else offer.snapshot
        """The snapshot's position in the log. For our own server, the first slice tells it."""
        self._name_after_seq = WriteSeq(0) if offer is None else offer.after
        """The write to the log that must be durable before the file gets its name."""
        self.received = 0
        """Bytes received so far."""
        self.unwritten = 0
        """Slices that were received and are not in the file."""
        self.is_complete = False
        """Whether the last slice has been received."""
        self.is_abandoned = False
        """An abandoned job remains until its file is reported ended."""
        self._is_naming = False
        """Whether `NameSnapshot` has been ordered."""
        self._progress_ms = now_ms
        """When a slice was last received or written."""
        self._asked_ms: int | None = None
        """When the slice in flight was requested; None if no slice is in flight."""
        self._lost_ms: int | None = None
        """When the last slice was lost, if no request was made since."""
        self._mode = SliceTransferMode()
        """Decides whether slices travel through Ray's object store or inline."""
        self._timeout_ms = self._timeout_ms_max = 2 * config.rpc_deadline_ms
        """How long a request may take before it is repeated."""
        self._request_count = 0
        """How often the next slice has been requested."""

    def describe(self) -> str:
        what = "taking one" if self.source is None else f"fetching one from member {self.source}"
        at = "" if self.meta is None else f" at {self.meta.last.index}"
        return f"{what}{at}, {self.received / 2**20:.1f} MiB"

    def ask(self, now_ms: int) -> None:
        """Request the next slice, if there is buffer space for it."""
        if self.is_abandoned or self.is_complete or self._asked_ms is not None or self.unwritten >= SLICES_AHEAD_MAX:
            return
        self._asked_ms, self._lost_ms = now_ms, None
        self._request_count += 1
        by_reference, bytes_max = self._mode.by_reference, self._mode.bytes_max(self._config.snapshot_slice_bytes_max)
        if self.source is None:
            self._ports.ask_server(
                AskSlice(
                    job=self.number,
                    offset=self.received,
                    bytes_max=bytes_max,
                    by_reference=by_reference,
                    provenance=self._provenance(),
                )
            )
        else:
            assert self.meta is not None, "an offer says what it is"
            request = SliceRequest(
                cluster_id=self._state.cluster_id,
                asker=self._state.directory_id,
                term=self.meta.last.term,
                index=self.meta.last.index,
                offset=self.received,
                bytes_max=bytes_max,
                by_reference=by_reference,
            )
            self._ports.ask_peer(self.source, self.number, request)

    def accept(self, slice_: Slice, data: memoryview, stored_index: LogIndex, now_ms: int) -> str | None:
        """Accept the requested slice, and ignore any other. Returns why the job must fail, if it must."""
        if self.is_abandoned or self.is_complete or slice_.offset != self.received:
            return None
        if self.meta is None and slice_.last.index > stored_index:  # the first slice of our own server
            self.meta, self._name_after_seq = snapshot_of(self._state, slice_.last), self._state.write_seq
        # The state is useless if our log cannot place it (`meta` is still None), if it is not the state that this job
        # began with, or if a stored snapshot covers it already.
        if self.meta is None or slice_.last != self.meta.last or slice_.last.index <= stored_index:
            return f"the state after {slice_.last} is of no use here"
        if len(data) != slice_.size or (slice_.size == 0 and not slice_.ends):
            return "a slice does not match its header"
        self.received, self.is_complete = slice_.end_offset, slice_.ends
        self._adapt_to_answer(slice_.size, now_ms)
        self._asked_ms, self._progress_ms, self._request_count = None, now_ms, 0
        self.unwritten += 1
        self._ports.file(StoreSlice(job=self.number, meta=self.meta, slice_=slice_, data=data))
        self.ask(now_ms)
        return None

    def _adapt_to_answer(self, size_bytes: int, now_ms: int) -> None:
        """Choose the mode and the timeout of the next request."""
        bytes_max = self._config.snapshot_slice_bytes_max
        self._mode.arrived(is_full_size=size_bytes == bytes_max)
        if self.source is None or size_bytes != self._mode.bytes_max(bytes_max):
            self._timeout_ms = self._timeout_ms_max  # only a slice of the same size says how long the next one takes
        elif self._request_count == 1 and self._asked_ms is not None:  # else the answer may be an earlier request's
            self._timeout_ms = min(max(ASK_AGAIN_MS, TIMEOUT_FACTOR * (now_ms - self._asked_ms)), self._timeout_ms_max)

    def call_failed(self, request: SliceRequest, now_ms: int) -> None:
        """A call may fail long after its timeout, when a later slice is in flight."""
        if request.by_reference and not self._mode.by_reference:  # the large slice was wrongly blamed
            self._mode, self._timeout_ms = SliceTransferMode(), self._timeout_ms_max
        if self._asked_ms is not None and request.offset == self.received:
            self._asked_ms, self._lost_ms = None, now_ms

    def slice_lost(self, now_ms: int) -> None:
        if self._asked_ms is not None:
            self._asked_ms, self._lost_ms = None, now_ms
            self._mode.lost()

    def slice_written(self, now_ms: int) -> None:
        self.unwritten -= 1
        self._progress_ms = now_ms
        self.ask(now_ms)
        self.name_if_ready()

    def name_if_ready(self) -> None:
        """Order the final name once all slices are in the file, and the log write that must precede it is durable."""
        if not self.is_complete or self.is_abandoned or self._is_naming or self.unwritten:
            return
        if self._state.durable_seq >= self._name_after_seq:
            self._is_naming = True
            self._ports.file(NameSnapshot(job=self.number, read_back=self.read_back))

    def abandon(self) -> None:
        self.is_abandoned = True
        self._ports.file(AbandonSnapshot(job=self.number))

    def supervise(self, now_ms: int) -> str | None:
        """Repeat a lost or overdue request, or abandon a needless fetch. Returns why the job must fail, if it must."""
        if self.is_abandoned or self.is_complete or self.unwritten >= SLICES_AHEAD_MAX:
            return None  # waiting for the disk, which has no timeout
        if self.source is not None and self.meta is not None and self.meta.last.index <= self._state.commit_index:
            self.abandon()  # log replication caught up first
        elif self.source is not None and now_ms - self._progress_ms >= STALL_TIMEOUT_MS:
            return f"nothing came for {STALL_TIMEOUT_MS // 1000} s"
        elif self._lost_ms is not None and now_ms - self._lost_ms >= ASK_AGAIN_MS:
            self.ask(now_ms)
        elif self._asked_ms is not None and now_ms - self._asked_ms >= self._answer_timeout_ms(self._asked_ms):
            self._asked_ms = None  # a late answer is still accepted
            if self._timeout_ms == self._timeout_ms_max:
                self._mode.lost()
            self._timeout_ms = min(2 * self._timeout_ms, self._timeout_ms_max)
            self.ask(now_ms)
        return None

    def _answer_timeout_ms(self, asked_ms: int) -> int:
        """Doubles while our own server is silent, so that few requests pile up in its socket."""
        silent_ms = asked_ms - self._progress_ms if self.source is None else 0
        return max(self._timeout_ms, silent_ms)

    def must_yield_to(self, leader: MemberId, now_ms: int) -> bool:
        """Whether to abandon this job for the snapshot that `leader` offers. A snapshot of our own lagging server
        yields at once, and a fetch from another member once that member is silent. A job with all slices never does."""
        if self.is_abandoned or self.is_complete or self.source == leader:
            return False
        silent_ms = now_ms - self._progress_ms
        return self.source is None or (self.unwritten == 0 and silent_ms >= 2 * self._config.rpc_deadline_ms)
