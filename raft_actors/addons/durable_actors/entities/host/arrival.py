"""Follows a call that has reached a host, and decides whether the call may be tried again.

For example, a deployment moves Ann while her method runs. The host then tries the call again, with the same id and with
a copy of the original arguments. If Ann was deleted instead, or the arguments cannot be copied, the call raises.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope
from raft_actors.addons.durable_actors.entities.host.activation import Deactivated
from raft_actors.addons.durable_actors.entities.host.activations import ReleaseRequest
from raft_actors.addons.durable_actors.entities.host.context import Cause
from raft_actors.addons.durable_actors.entities.present_call import EntityCall
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments, copy_arguments
from raft_actors.kv.errors import Interrupted


class _Deactivation(NamedTuple):
    """The fields of a `Deactivated` exception, without its traceback."""

    cause: Cause
    rejection: Exception | None


class Arrival:
    """A call that has reached a host, with what its tries there have shown."""

    def __init__(self, envelope: CallEnvelope, arguments: Arguments, *, is_stream: bool, may_be_retry: bool) -> None:
        self.envelope = envelope
        self.arguments = arguments
        self.request = ReleaseRequest(envelope.entity_id, envelope.method, is_stream, envelope.callers)
        """What the host sends to the hosts of earlier deployments, to ask them for the entity."""
        self._may_be_retry = may_be_retry
        """Whether the method may have run before, in any host. If not, the call has no record that could expire."""
        self.deactivation: _Deactivation | None = None
        """Why the entity was deactivated during the last try, with the error if its state is newer than the class. The
        host reads this before the next try. None: no try has ended that way."""

    @contextlib.contextmanager
    def trying(self) -> Iterator[EntityCall]:
        """Wraps one try. If the entity is deactivated meanwhile, the block ends without an exception, unless the call
        must not be tried again."""
        envelope = self.envelope
        entity_id = envelope.entity_id
        method = envelope.method
        sent_s = envelope.sent_s if self._may_be_retry else None
        call = EntityCall(method, envelope.call_id, sent_s, envelope.callers)
        # For the next try, because the method may change the originals. None: the arguments cannot be copied.
        spare = copy_arguments(self.arguments, may_pickle=True)
        try:
            yield call
        except Deactivated as ended:
            # `has_begun`: the user's method has begun in this try. Otherwise another try is always safe.
            if call.has_begun and (ended.cause is Cause.DELETED or spare is None):
                what = "was deleted" if ended.cause is Cause.DELETED else "has left its host"
                raise Interrupted(
                    f"the entity {entity_id!r} {what} during this call of {method}, which may have taken effect, and "
                    "was not run again: read the entity's state before you call again"
                ) from None
            if spare is not None:
                self.arguments = spare
            if call.has_begun:
                self._may_be_retry = True
            self.deactivation = _Deactivation(ended.cause, ended.rejection)
