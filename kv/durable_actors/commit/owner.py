"""The head key, which names an actor's current instance. Every write goes through here, and compares that key.

An *instance* is one process of a durable actor. When a restarted actor writes its own id to the head, every later
commit of the old process fails its comparison. So two processes never both change the state.
Each write also replaces the head's version, so a delayed duplicate of a commit can never apply after a later write.

The calls block, and one thread at a time makes them: the one that loads, and afterwards the one that commits.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from raft_actors.client.operation_rows import LAST_OP_ID
from raft_actors.errors import (
    ClientClosed,
    OperationError,
    ServiceUnavailable,
    Superseded,
    UnknownStore,
)
from raft_actors.kv import discovery
from raft_actors.kv.durable_actors.errors import ActorReplaced
from raft_actors.kv.durable_actors.hosts.host import Host
from raft_actors.kv.durable_actors.layout import SERIALS, ActorHead, ActorKeys
from raft_actors.kv.durable_actors.monitoring.measuring import ActorMeter
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.errors import AnswerMalformed, VersionMismatch
from raft_actors.kv.protocol.conditions import MISSING, Condition, version_of
from raft_actors.kv.protocol.encoded import Encoded, Versioned
from raft_actors.retry import Backoff

if TYPE_CHECKING:
    from raft_actors.kv.recipes.queue import AsyncQueue, Queue

LOG: Final = logging.getLogger("raft_actors.kv")

OUTAGES: Final = (ServiceUnavailable, ClientClosed, AnswerMalformed)
"""Failures that say nothing about what was asked. The last two pass only with a new client."""
WARN_EVERY_S: Final = 60.0


class HeadChanged(Exception):
    """The head is not what this instance wrote last: it has a successor, or its state was restored or deleted."""

    def __init__(self, *, is_in_doubt: bool = False) -> None:
        self.is_in_doubt = is_in_doubt
        """Whether the write that found this out may have been applied before."""


class OutgoingItem(NamedTuple):
    """An item that is enqueued with a commit."""

    queue: str | Queue | AsyncQueue
    value: Encoded
    key: str | None
    delay_s: float


class Expiring(NamedTuple):
    """A value that the store removes after `ttl_s` seconds."""

    value: bytes
    ttl_s: float


class OutageWait:
    """Pauses between attempts that continue without a time limit, with a warning in the log once a minute."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._backoff = Backoff(0.01, 1.0)
        self._warn_at_s = time.monotonic() + WARN_EVERY_S

    def pause(self, failure: Exception) -> None:
        if time.monotonic() >= self._warn_at_s:
            self._warn_at_s = time.monotonic() + WARN_EVERY_S
            LOG.warning("a durable actor is waiting for the store %r: %s", self._store, failure)
        time.sleep(self._backoff.next_pause())


class CurrentInstance:
    """One instance, as the store knows it."""

    def __init__(self, settings: DurableSettings, host: Host, key: str, meter: ActorMeter) -> None:
        """Raises what `kv.connect` does."""
        self.key: Final = key
        self.meter: Final = meter
        self.keys: Final = ActorKeys(key)
        self._settings = settings
        self._host = host
        self.store: Final = discovery.connect(settings.store, timeout_s=settings.timeout_s, allow_pickle=False)
        """Leaves pickles unopened: only the call that takes a value opens it."""
        self._encoder = discovery.connect(settings.store, allow_pickle=settings.allow_pickle)
        self.instance_id: Final = os.urandom(8).hex()
        self.committed_s = 0
        """The time of the last commit, as the next write of the head gives it."""
        self._head = ActorHead(self.instance_id, host.actor_id, began=0, serial=0)
        """What this instance has sent last."""
        self._written = Versioned("", 0)
        """The head after this instance's last write that was applied."""
        self.last_op_id: str | None = None
        """In a recorded run, the operation that carried the changes of the last `write`."""
        self.has_gone_back = False
        """Whether a load has found that the store no longer holds that write."""
        self.has_unsaved_answers: Callable[[], object] = bool
        """Whether giving up in an outage would lose calls that write-behind has answered."""
        self._tried_at = 0
        """The argument of the first `note_attempt`; 0: there was none."""
        self._replaced: str | None = None
        """Why this instance has lost; None: it has not, as far as it knows."""

    @property
    def has_begun(self) -> bool:
        """Whether this instance has ever taken the head."""
        return bool(self._head.began)

    def encode_item(self, item: Any) -> Encoded:
        """Encodes an item for a queue. Any thread may call this."""
        return self._encoder.encode(item)

    def require_store(self) -> None:
        """Raises `UnknownStore` if the store is not merely down, but gone."""
        try:
            discovery.connect_again(self.store).close()
        except OUTAGES:
            return

    # -- taking the head ----------------------------------------------------------------------------------------------

    def require_latest(self) -> int | None:
        """Ends this instance if the head names a later one. Otherwise returns the head's version, for `take`; None at a
        start. Raises `ActorReplaced`."""
        if not (began := self._head.began or self._tried_at) and self._replaced is None:
            return None
        if self._replaced is None:
            found = self.store.get_versioned(self.keys.head)
            head = None if found is None else ActorHead.decode(found)
            if head is None or head.instance == self._head.instance or head.began < began:
                if self._head.began and not self._holds_last_write(head):
                    self.has_gone_back = True
                return _version(found) if self._head.began else None
            self.yield_to(head)
        raise ActorReplaced(str(self._replaced))

    def _holds_last_write(self, head: ActorHead | None) -> bool:
        last = ActorHead.decode(self._written)
        return (
            head is not None and head.instance == last.instance and (head.serial - last.serial) % SERIALS < SERIALS // 2
        )

    def note_attempt(self, version: int) -> None:
        """A start has failed in its trial, or has lost its answer. Its further tries must not supersede an actor that
        starts later, such as one with a corrected class. `version` divides the earlier beginnings from the later
        ones."""
        self._tried_at = self._tried_at or version

    def yield_to(self, successor: ActorHead) -> NoReturn:
        """Ends this instance, which has lost. Raises `ActorReplaced`."""
        if successor.actor == self._head.actor:
            LOG.warning(
                "another process of the durable actor %r has taken over its state, so this process exits and Ray "
                "retries its calls",
                self.key,
            )
            self._host.restart()
        self._replaced = (
            f"a later actor has taken over the durable state {self.key!r}, so this one has ended: call the later one, "
            "or give each actor a name or key of its own"
        )
        LOG.error("%s", self._replaced)
        self._host.end()
        raise ActorReplaced(self._replaced)

    def take(self, head_version: int | None, manifest: Versioned[Any] | None) -> None:
        """Names this instance in the head, provided that both keys are as they were read. Raises `HeadChanged`.

        It writes the manifest again, so a start that arrives late cannot supersede one that has come in between.
        Without a manifest no instance is busy, and the head's own version serves."""
        if manifest is None and head_version is None:
            head_version = _version(self.store.get_versioned(self.keys.head))
        conditions = [version_of(self.keys.manifest) == _version(manifest)]
        if head_version is not None:
            conditions.append(version_of(self.keys.head) == head_version)
        changes = {} if manifest is None else {self.keys.manifest: manifest.value}
        try:
            self._commit_if(conditions, self._next_head(), changes)
        except OperationError as failure:
            if failure.outcome == "unknown":
                self.note_attempt(_version(manifest) or (head_version or 0) + 1)
            raise
        self._head = self._head._replace(began=self._head.began or self._written.version)

    def _next_head(self) -> str:
        instance, actor, began, serial, _ = self._head
        self._head = ActorHead(instance, actor, began, (serial + 1) % SERIALS, self.committed_s)
        return self._head.encode()

    def _commit_if(self, conditions: list[Condition], head: str, changes: Mapping[str, Any]) -> None:
        committed = self.store.commit(compare=conditions, then={self.keys.head: head, **changes})
        if not committed.held:
            raise HeadChanged
        self._written = Versioned(head, committed.versions[self.keys.head])

    # -- holding it ---------------------------------------------------------------------------------------------------

    def compare(self, *, is_for_a_call: bool = False) -> None:
        """Raises `HeadChanged` unless the state is still this instance's, and the errors of a read.

        Only a call's answer may rest on the leader's lease. What is loaded or written never depends on clocks."""
        consistency = self._settings.consistency if is_for_a_call else "linearizable"
        outage = None
        while True:
            try:
                found = self.store.get_versioned(self.keys.head, consistency=consistency)
                break
            except OperationError as failure:
                outage = self._pause_or_raise(failure, outage)
        if found != self._written:
            raise HeadChanged

    def _pause_or_raise(self, failure: OperationError, outage: OutageWait | None) -> OutageWait:
        """Pauses before another attempt if answered calls depend on it. Otherwise raises the failure."""
        if not (isinstance(failure, ServiceUnavailable) and self.has_unsaved_answers()):
            raise failure
        self.require_store()
        (outage := outage or OutageWait(self._settings.store)).pause(failure)
        return outage

    def write(self, changes: Mapping[str, Any], items: Sequence[OutgoingItem] = ()) -> None:
        """Commits the changes and the items, provided that the state is still this instance's. Once they may have been
        sent, it waits through any outage. Raises `HeadChanged`, or an `OperationError` that is definite."""
        outage = None
        while True:
            head = self._next_head()
            try:
                if items or Expiring in map(type, changes.values()):
                    self._transact(head, changes, items)
                else:
                    self._commit_if(self._is_unchanged(), head, changes)
                self.last_op_id = LAST_OP_ID.get()
            except OperationError as failure:
                self.last_op_id = LAST_OP_ID.get()
                if failure.outcome == "not_done":
                    outage = self._pause_or_raise(failure, outage)
                    continue
                if not self._settle(head):
                    continue
            return

    def _is_unchanged(self) -> list[Condition]:
        return [version_of(self.keys.head) == self._written.version]

    def _transact(self, head: str, changes: Mapping[str, Any], items: Sequence[OutgoingItem]) -> None:
        try:
            with self.store.transaction() as transaction:
                transaction.put(self.keys.head, head, if_version=self._written.version)
                for key, value in changes.items():
                    if value is MISSING:
                        transaction.delete(key)
                    elif type(value) is Expiring:
                        transaction.put(key, value.value, ttl_s=value.ttl_s)
                    else:
                        transaction.put(key, value)
                for queue, value, item_key, delay_s in items:
                    handle = self.store.queue(queue) if isinstance(queue, str) else queue
                    transaction.enqueue(handle, value, key=item_key, delay_s=delay_s)
        except VersionMismatch:
            raise HeadChanged from None
        self._written = Versioned(head, transaction.versions[self.keys.head])

    def _settle(self, sent: str) -> bool:
        """Returns whether the commit that carried this head was applied. If not, a barrier write ensures that it never
        will be."""
        barrier, outage = self._next_head(), OutageWait(self._settings.store)
        while True:
            try:
                try:
                    self._commit_if(self._is_unchanged(), barrier, {})
                    return False
                except HeadChanged:
                    found = self.store.get_versioned(self.keys.head)
                    break
            except Superseded:  # this store will never answer, and its successor may have the commit
                raise HeadChanged(is_in_doubt=True) from None
            except (OperationError, UnknownStore) as failure:
                if self.store._scope is not None and self.store._scope.has_ended:  # a test's store never comes back
                    raise HeadChanged(is_in_doubt=True) from None
                outage.pause(failure)
        if found is None or found.value not in (sent, barrier):
            raise HeadChanged(is_in_doubt=True)
        self._written = found
        return bool(found.value == sent)


def _version(found: Versioned[Any] | None) -> int:
    return 0 if found is None else found.version
