"""Builds the errors of a durable call that can neither be completed nor run again.

The error tells the caller what is left of the call:

    what is left                                      function                      error
    some of the call's changes are committed          `interrupted`                 `Interrupted`
    the caller may have some of a generator's items   `interrupted_stream`          `Interrupted`
    nothing                                           `undone(is_in_doubt=False)`   `Conflict`
    unknown                                           `undone(is_in_doubt=True)`    `Conflict`, with an unknown outcome
"""

from __future__ import annotations

import copy

from raft_actors.addons.durable_actors.process.advice import RESUME
from raft_actors.errors import OperationError
from raft_actors.kv.errors import Conflict, Interrupted, StoreFull


def interrupted(name: str, cause: Exception | None = None, *, advises: bool) -> Interrupted:
    """Returns the error of a call of which only a part is committed. `advises`: whether to recommend `kv.resumable`."""
    reason = f" ({cause})" if cause else ""
    advice = f". To prevent this error, {RESUME}" if advises else ""
    return Interrupted(
        f"{name} was interrupted after a part of its changes had been committed{reason}, and "
        f"was not run again: read the actor's state before you call again{advice}"
    )


def interrupted_stream(name: str, cause: Exception | None = None) -> Interrupted:
    """Returns the error of a stream whose caller may have received only some of the items."""
    if isinstance(cause, StoreFull):
        return Interrupted(
            f"the stream of {name} was interrupted by a full store, after a part of its changes had been committed "
            f"({cause}). Once the store has space, read the actor's state before you call again"
        )
    reason = cause or "as by a crash of the actor, or the loss of a large item with its node"
    return Interrupted(
        f"the stream of {name} was interrupted ({reason}), so its items may be incomplete, and it was not run again: "
        "read the actor's state, and call again. If the generator changes nothing, and a second run yields the same "
        "items, mark it with @kv.resumable, so that its stream continues after a crash"
    )


def own_copy(failure: Exception) -> Exception:
    """Returns a copy of an error, so that several calls that fail with the same error do not share one traceback. Only
    this library's `OperationError`s without a cause are copied. Any other error is returned as it is."""
    if isinstance(failure, OperationError) and not failure.__cause__:
        return copy.copy(failure)
    return failure


def undone(*, is_in_doubt: bool) -> Conflict:
    """Returns the error of a call or block that was undone, or may have been, through no fault of its own.

    `is_in_doubt`: whether the store may hold changes of the call or block nevertheless."""
    if is_in_doubt:
        return Conflict(
            "the actor's state was restored, deleted or taken over during this commit, which may have been applied "
            "before: read the state before you try again",
            outcome="unknown",
        )
    return Conflict(
        "the durable actor's state that this call or block has seen was not committed, or is no longer current, "
        "and nothing was done: try again"
    )
