"""`QueueStore`: applies queue commands directly to a `KVMachine`, with Python values as arguments and results."""

from __future__ import annotations

from typing import Any

from raft_actors.kv.protocol import queues
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.leases import encode_for_lease
from raft_actors.kv.protocol.names import Declared
from raft_actors.kv.protocol.queues import Granted, NewItem, PurgeMode, QueueState, Release, Wait
from raft_actors.kv.protocol.results import decode_number
from raft_actors.kv.protocol.values import decode
from raft_actors.kv.protocol.watch import WAIT_QUEUE, reservation_news
from tests.support.kv.store import GENEROUS, Store, to_encoded

TTL_MS = 10_000
OVER_MS = 10_300


def enqueue_of(*values: Any, name: str = "q", key: str = "", delay_ms: int = 0, **settings: Any) -> queues.Enqueue:
    items = [NewItem(to_encoded(value).data, key.encode(), delay_ms) for value in values]
    return queues.Enqueue(name.encode(), Declared(settings, True), items)


def value_of(granted: Granted | None) -> Any:
    assert granted is not None
    (item,) = granted.items
    return decode(Encoded(item.value))


class QueueStore(Store):
    """A store with queues."""

    def enqueue(self, *values: Any, waiter: int = 0, **options: Any) -> int:
        command = queues.encode_enqueue(enqueue_of(*values, **options)._replace(waiter=waiter), limits=GENEROUS)
        return decode_number(self.apply(command))

    def claim(
        self, ack: int = 0, *, name: str = "q", most: int = 1, wait: Wait | None = None, **settings: Any
    ) -> Granted | None:
        command = queues.ClaimItems(
            name.encode(), Declared(settings, True), TTL_MS, 1, most, ack, b"me", wait or Wait()
        )
        return queues.decode_granted(self.apply(queues.encode_claim(command, limits=GENEROUS)))

    def claimed(self, **options: Any) -> int:
        """Claims an item, asserts that there was one, and returns the claim's lease id."""
        granted = self.claim(**options)
        assert granted is not None
        assert granted.item_count
        return granted.lease_id

    def wait(self, process: int = 0, waiter: int = 0, *, name: str = "q") -> int:
        """Adds a consumer, asserts that it has to wait, and returns its lease id."""
        granted = self.claim(name=name, wait=Wait(waiter, process.to_bytes(8), True))
        assert granted is not None
        assert not granted.item_count
        return granted.lease_id

    def await_capacity(self, process: int = 0, waiter: int = 0, *, goes_on: bool = True) -> Granted | None:
        asked = queues.AwaitCapacity(b"q", Declared({}, True), Wait(waiter, process.to_bytes(8), goes_on))
        return queues.decode_granted(self.apply(queues.encode_await_capacity(asked)))

    def take(self) -> Any:
        """Claims and acknowledges one item. Returns its value, or None if there is none."""
        claimed = self.claim()
        if claimed is None:
            return None
        self.acknowledge(claimed.lease_id)
        return value_of(claimed)

    def acknowledge(self, lease_id: int) -> None:
        assert decode_number(self.apply(encode_for_lease(Opcode.ACKNOWLEDGE, lease_id))) > 0

    def release(self, lease_id: int, release: Release) -> None:
        decode_number(self.apply(queues.encode_release(lease_id, release)))

    def purge(self, mode: PurgeMode, *numbers: int) -> queues.Purged:
        return queues.decode_purged(self.apply(queues.encode_purge(queues.Purge(b"q", mode, *numbers))))

    def state(self, name: str = "q") -> QueueState:
        return queues.decode_queue(self.machine.query(queues.encode_queue_query(name.encode())))

    def copy(self) -> QueueStore:
        """Returns a new store that was restored from this one's snapshot."""
        copy = QueueStore()
        copy.machine.restore(map(memoryview, self.snapshot()))
        copy.machine.now_ms = self.machine.now_ms
        return copy


class _Counting(QueueStore):
    command_bytes = 0

    def apply(self, command: bytes) -> bytes:
        self.command_bytes += len(command)
        return super().apply(command)


def log_bytes_per_item(consumer_count: int, item_count: int = 100) -> float:
    """Items come one at a time; each consumer that is notified claims, and then waits again."""
    store = _Counting()
    waiters = [store.wait(process) for process in range(consumer_count)]
    store.command_bytes = 0
    for item in range(item_count):
        since = store.machine.write_count
        store.enqueue(item)
        notified = store.machine.watched().changes.keys_after(since)
        for process, waiter in enumerate(waiters):
            if WAIT_QUEUE + reservation_news(waiter) in notified:
                granted = store.claim(wait=Wait(waiter, process.to_bytes(8), goes_on=True))
                if granted is not None and granted.item_count:
                    granted = store.claim(granted.lease_id, wait=Wait(0, process.to_bytes(8), goes_on=True))
                assert granted is not None
                waiters[process] = granted.lease_id
    assert store.state().unfinished == 0, "an item has reached no consumer"
    return store.command_bytes / item_count
