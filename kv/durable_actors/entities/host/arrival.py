"""Follows a call that has reached a host, and decides whether the call may be tried again."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from raft_actors.kv.durable_actors.entities.envelopes import CallEnvelope
from raft_actors.kv.durable_actors.entities.host.activation import Deactivated
from raft_actors.kv.durable_actors.entities.host.activations import ReleaseRequest
from raft_actors.kv.durable_actors.entities.host.context import Cause
from raft_actors.kv.durable_actors.entities.present_call import EntityCall
from raft_actors.kv.durable_actors.errors import Interrupted
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments, copy_arguments


class Arrival:
    """A call that has reached a host, with what its tries there have shown."""

    def __init__(self, envelope: CallEnvelope, arguments: Arguments, *, is_stream: bool, may_be_retry: bool) -> None:
        self.envelope, self.arguments = envelope, arguments
        self.request = ReleaseRequest(envelope.entity_id, envelope.method, is_stream, envelope.callers)
        self._may_be_retry = may_be_retry
        self.ended: tuple[Cause, Exception | None] | None = None
        """The attributes of the last try's `Deactivated`."""

    @contextlib.contextmanager
    def trying(self) -> Iterator[EntityCall]:
        """Wraps one try. If the entity is deactivated meanwhile, the block ends without an exception, unless the call
        must not be tried again."""
        entity_id, method, sent_s, _, call_id, callers, _ = self.envelope
        call = EntityCall(method, call_id, sent_s if self._may_be_retry else None, callers)
        spare = copy_arguments(self.arguments, may_pickle=True)  # the method may change the originals
        try:
            yield call
        except Deactivated as ended:
            if call.has_begun and (ended.cause is Cause.DELETED or spare is None):
                what = "was deleted" if ended.cause is Cause.DELETED else "has left its host"
                raise Interrupted(
                    f"the entity {entity_id!r} {what} during this call of {method}, which may have taken effect, and "
                    "was not run again: read the entity's state before you call again"
                ) from None
            self.arguments = spare or self.arguments
            self._may_be_retry |= call.has_begun
            self.ended = ended.cause, ended.rejection
