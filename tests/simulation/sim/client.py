"""A simulated client process: runs random operations through the real `Batcher`, and reports
them to the checks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raft_actors.analysis.checker.history import UNSEEN, Deleted, Found, Mismatch, Outcome, Result, Written
from raft_actors.client.batcher import Batcher
from raft_actors.client.operation import Operation, OperationKind, ServerCall
from raft_actors.client.operation import Result as Answer
from raft_actors.errors import OperationError
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.commands import (
    ConditionKind,
    encode_append,
    encode_commit,
    encode_delete,
    encode_get,
    encode_put,
    encode_scan,
)
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.protocol.results import Page, decode_found, decode_number, decode_page, range_of
from raft_actors.protocol.batches import ClientId
from raft_actors.simulation.timeline import SimulatedProcess
from tests.simulation.group.checks.clients import written
from tests.simulation.sim.clocks import skewed_clock
from tests.simulation.sim.concurrent_callers import ConcurrentCallers
from tests.simulation.sim.consumer import Consumer
from tests.simulation.sim.keys import PREFIX, before
from tests.simulation.sim.lease_holder import LeaseHolder

if TYPE_CHECKING:
    from tests.simulation.sim.world import Simulation

LIMITS: Final = Limits()
OPERATIONS: Final = (
    *("append",) * 9,
    *("get",) * 5,
    *("put",) * 4,
    *("commit",) * 4,
    *("scan",) * 3,
    "delete",
    "stale",
)
KINDS: Final = {"get": OperationKind.READ, "scan": OperationKind.READ, "stale": OperationKind.STALE}
"""The operations that are not commands."""
REFRESH_US: Final = (50_000, 2_000_000)
"""The interval at which a client refreshes its list of members."""
CONDITIONAL: Final = 0.3
"""The share of puts that require the version that this client saw last."""
MORE_GETS: Final = 0.6
"""Share of the operations that become gets in a world with lease reads, which take few of its events."""
SCANNED_MAX: Final = 2
"""Keys of one scan: more would hardly ever stay as they are until a commit."""
TWOFOLD: Final = 0.5
"""The share of commits that write a second key."""

Heard: TypeAlias = Result | Mapping[str, Found]
"""An operation's result. For a scan it maps each key, including missing ones."""


@dataclass(frozen=True, slots=True)
class Seen:
    """What a client saw, for a commit to depend on."""

    condition: tuple[ConditionKind, str, Any]
    versions: Mapping[str, int]
    """The seen version of each key, or 0 if the key was missing."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """One operation of a user."""

    op: str
    key: str
    value: str | None
    if_version: int | None = None
    depends_on: Seen | None = None
    """The condition of a commit."""
    also: str | None = None
    """A second key to which a commit writes the value."""


class ClientProcess(SimulatedProcess):
    """One client process. Its successor has another client id."""

    def __init__(self, world: Simulation, label: str) -> None:
        super().__init__(label)
        self.world = world
        self.clock = skewed_clock(world.timeline, start_ms=5_000, rate=1000)
        self.batcher = Batcher(world.options.client, world.rng, lambda: ClientId(world.rng.randbytes(16)))
        self._known = tuple(member.member_id for member in world.genesis.configuration.members)
        self.batcher.set_members(self._known)
        self.under_way: dict[int, Wanted] = {}
        self._versions: dict[str, int] = {}
        """The last seen version of each key."""
        self._scanned: Seen | None = None
        """The result of the last scan, until a commit uses it."""
        self.resting = False
        """If set, the client starts no more random operations."""
        self._beginning = False
        self._number = 0
        self._wake_us: int | None = None
        self._timeline = world.timeline
        self._later()
        if world.options.administered:
            self._refresh_members_later()
        if world.options.leased:
            LeaseHolder(self)
            Consumer(self)
        if world.options.contended:
            ConcurrentCallers(self)

    # -- members ------------------------------------------------------------------------------------------------------

    def _refresh_members_later(self) -> None:
        self._timeline.after(self.world.rng.randint(*REFRESH_US), self, self._refresh_members)

    def _refresh_members(self) -> None:
        """Refreshes the list of members from a random running member."""
        states = [member.engine.state for member in self.world.members.values() if member.engine is not None]
        if states:
            configuration = self.world.rng.choice(states).configurations.in_force
            known = tuple(slot.member_id for slot in configuration.served())
            if known != self._known:
                self._known = known
                self.world.watch.count("clients learned other members")
            self.batcher.set_members(known)
        self._refresh_members_later()

    # -- users --------------------------------------------------------------------------------------------------------

    def _later(self) -> None:
        """Schedules another operation, unless the most allowed are in flight."""
        if not self._beginning and not self.resting and len(self.under_way) < self.world.options.in_parallel:
            self._beginning = True
            least, most = self.world.options.operation_gap_us
            self._timeline.after(self.world.rng.randint(least, most), self, self._maybe_begin)

    def _maybe_begin(self) -> None:
        self._beginning = False
        options, rng = self.world.options, self.world.rng
        if not self.resting and len(self.under_way) < options.in_parallel:
            key = self.world.keys.draw(rng)
            op = rng.choice(OPERATIONS) if self._scanned is None else "commit"
            if options.lease_reads and rng.random() < MORE_GETS:
                op = "get"
            is_conditional = op == "put" and rng.random() < CONDITIONAL
            if_version = self._versions.get(key, 0) if is_conditional else None
            others = [other for other in self.world.keys.in_use if other != key] if op == "commit" else []
            depends_on = self._depend(rng.choice(others) if others else None) if op == "commit" else None
            also = rng.choice(others) if others and rng.random() < TWOFOLD else None
            self.begin(op, key, rng.randint(*options.operation_timeouts_ms), if_version, depends_on, also)
        self._later()

    def _depend(self, other: str | None) -> Seen | None:
        """Returns a commit's condition: on the last scan, or else on another key."""
        seen, self._scanned = self._scanned, None
        if seen is None and other is not None:
            version = self._versions.get(other, 0)
            seen = Seen((ConditionKind.VERSION_IS, other, version), {other: version})
        return seen

    def begin(
        self,
        op: str,
        key: str,
        timeout_ms: int,
        if_version: int | None = None,
        depends_on: Seen | None = None,
        also: str | None = None,
    ) -> int:
        """Starts an operation, and returns its key in `under_way`."""
        number = self.world.next_operation()
        value = f"{self.name}.{number} " if op in ("append", "put", "commit") else None
        self.under_way[number] = wanted = Wanted(op, key, value, if_version, depends_on, also)
        self.world.operation_invoked(self, number, wanted)
        kind, share = KINDS.get(op, OperationKind.COMMAND), self.world.options.lease_reads
        if kind is OperationKind.READ and share and self.world.rng.random() < share:
            kind = OperationKind.LEASE_READ
        deadline_ms = self.clock.now_ms() + timeout_ms
        operation = Operation(kind, request_of(wanted), timeout_ms, deadline_ms, number, is_exempt=op == "delete")
        operation.is_in_loop = number % 4 > 0  # often untrue, so that the servers' gates also wait in vain
        self.begin_operation(operation)
        return number

    def begin_operation(self, operation: Operation) -> None:
        """Starts an operation whose waiter is a key of `under_way`, or a callback."""
        self.batcher.begin([operation])
        self._pump()

    def _report_ended(self) -> None:
        for ended in self.batcher.take_ended():
            for operation, answer in ended.results.items():
                if callable(operation.waiter):
                    operation.waiter(answer)
                    continue
                number = operation.waiter
                wanted = self.under_way.pop(number)
                outcome, result, raw = _outcome(wanted, answer)
                heard = self._see(wanted.key, result) if isinstance(result, Page) else result
                self._learn(wanted, heard)
                self.world.operation_ended(self, number, wanted, outcome, heard, raw)
                self._later()

    def _learn(self, wanted: Wanted, result: Heard | None) -> None:
        match result:
            case Found(version=version) | Written(version=version) | Mismatch(current=int(version)):
                self._versions[wanted.key] = version
                if wanted.also is not None:
                    self._versions[wanted.also] = version + 1

    def _see(self, key: str, page: Page) -> Mapping[str, Found]:
        """What a scan from this key on found."""
        until = list(page.items)[-1] if page.more else None
        found = dict.fromkeys(self.world.keys.within(key, until), Found(value=UNSEEN, version=0))
        for there, each in page.items.items():
            found[there] = Found(value=_text(each.value), version=each.version)
        condition = ConditionKind.RANGE_IS, PREFIX, range_of(page, before(key))
        self._scanned = Seen(condition, {there: each.version for there, each in found.items()})
        return found

    # -- the sender thread --------------------------------------------------------------------------------------------

    def _pump(self) -> None:
        batcher = self.batcher
        now_ms = self.clock.now_ms()
        batcher.tick(now_ms)
        for call in batcher.next_calls(now_ms):
            self._call(call, now_ms)
        self._report_ended()
        tick_ms = batcher.next_tick_ms(now_ms)
        if tick_ms is not None:
            delay_us = max(1000, self.clock.until_us(tick_ms))
            at_us = self._timeline.now_us + delay_us
            if self._wake_us is None or at_us < self._wake_us:
                self._wake_us = at_us
                self._timeline.after(delay_us, self, self._wake, at_us)

    def _wake(self, at_us: int) -> None:
        if at_us == self._wake_us:
            self._wake_us = None
            self._pump()

    def _call(self, call: ServerCall, now_ms: int) -> None:
        world, server = self.world, self.world.callee(self, call.member_id)
        if call.batch is not None:
            world.watch.batch_sent(call.batch)
        if server.application is None and world.rng.random() < 0.3:
            self.batcher.not_sent(call.number, now_ms)  # Ray knows already that it is gone
            return
        done = partial(self._answered, call.number)
        world.call(self.name, call.member_id, call.kind.method, call.data, done, process=self)

    def _answered(self, number: int, data: bytes | None) -> None:
        self.batcher.answered(number, data, self.clock.now_ms())
        self._pump()

    # -- its end ------------------------------------------------------------------------------------------------------

    def end(self) -> None:
        """The process ends; what was under way may happen or not."""
        self.alive = False
        for number, wanted in self.under_way.items():
            self.world.operation_ended(self, number, wanted, Outcome.UNKNOWN)
        self.under_way = {}


def request_of(wanted: Wanted) -> bytes:
    """Encodes the operation. Each written value is unique, and so is its command."""
    value = Encoded(bytes([ValueKind.STR]) + (wanted.value or "").encode())
    match wanted.op:
        case "append":
            return encode_append(wanted.key, value, limits=LIMITS)
        case "put":
            return encode_put(wanted.key, value, if_version=wanted.if_version, limits=LIMITS)
        case "commit":
            conditions = [] if wanted.depends_on is None else [wanted.depends_on.condition]
            also = {} if wanted.also is None else {wanted.also: value}
            return encode_commit(conditions, {wanted.key: value, **also}, {}, limits=LIMITS)
        case "delete":
            return encode_delete(wanted.key, limits=LIMITS)
        case "scan":
            return encode_scan(PREFIX, start_after=before(wanted.key), limit=SCANNED_MAX, limits=LIMITS)
        case _:
            return encode_get(wanted.key, limits=LIMITS)


def _outcome(wanted: Wanted, answer: Answer) -> tuple[Outcome, Result | Page | None, bytes | None]:
    """The outcome; of an operation that the store computed its result, and the machine's own bytes."""
    if isinstance(answer, OperationError):
        return Outcome(answer.outcome), None, None
    return Outcome.OK, result_of(wanted, answer), answer


def result_of(wanted: Wanted, answer: bytes) -> Result | Page:
    """Decodes the state machine's answer."""
    match wanted.op:
        case "append" | "put" | "commit":
            return written(request_of(wanted), answer)
        case "delete":
            version = decode_number(answer)
            return Deleted(found=version > 0, version=version or None)
        case "scan":
            return decode_page(answer)
        case _:
            found = decode_found(answer)
            if found is None:
                return Found(value=UNSEEN, version=0)
            return Found(value=_text(found.value), version=found.version)


def _text(value: Encoded) -> str:
    return value.data[1:].decode()
