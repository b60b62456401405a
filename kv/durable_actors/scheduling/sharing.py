"""Which overlapping calls share one snapshot.

A *snapshot* pickles the actor's state to find what has changed; it is unrelated to Raft's snapshots.

A snapshot of 2,000 dataclasses takes longer than all the rest of a call. But a call that ends while a commit is in
flight has to wait for the next commit anyway. So such a call leaves its snapshot for later, and one snapshot serves all
calls that have ended by then.

commit/shared.py does the sharing. Whichever calls share, it commits each call's changes together with the call's
record, so no call takes effect twice. The rules here exclude the calls for which sharing has a price: a slower answer,
or a record that the call would not otherwise get. calls/instance.py asks `SharingPolicy` before a call's *body* (the
user's method) runs, and reports to it afterwards.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raft_actors.kv.durable_actors.layout import RecordedEnding
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall, BodyEnding
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments
from raft_actors.kv.durable_actors.scheduling.waiting import Latch
from raft_actors.kv.durable_actors.settings import Method
from raft_actors.kv.durable_actors.state.kinds import is_plain_data

STATE_BYTES_MIN: Final = 16 * 1024
"""commit/shared.py shares no snapshot of a smaller state, which is pickled about as fast as a thread is woken."""
BODY_S_MAX: Final = 0.02
"""`SharingPolicy` excludes a method whose last body took longer. No snapshot is taken inside a body, so a long body
would delay the answers of the calls before it."""
RESULT_BYTES_MAX: Final = 1024
"""The limit of `is_cheap_to_record`, in bytes of memory. A shared snapshot does not show which calls have only read, so
every result is stored."""
ARGUMENTS_BYTES_MAX: Final = 64 * 1024
"""`SharingPolicy` excludes a call with larger arguments, which bounds the work of inspecting them."""
DELAY_S_MAX: Final = 0.05
"""commit/shared.py waits at most this many seconds for the commit in flight, and then takes the snapshot anyway. The
limit helps in an outage: the sharing calls are queued behind the stuck commit, and get its error when it fails. Without
the limit, they would only then begin a commit of their own, and wait for a second timeout."""


@dataclass(slots=True, eq=False)
class SharedSnapshot:
    """A snapshot that calls have left for later. Only the holder of the mutex uses `endings`."""

    endings: dict[ActorCall, RecordedEnding] = field(default_factory=dict)
    """The calls that have ended since the last snapshot."""
    ids: set[str] = field(default_factory=set)
    """The ids of those calls, which have no record yet."""
    is_due: bool = False
    """Whether the next call that ends has to take the snapshot."""
    queued: Latch = field(default_factory=Latch)
    """Opens when a checkpoint with this snapshot has gone to the committer."""


class SharingPolicy:
    """Predicts from the last call of each method whether its next call should share a snapshot."""

    def __init__(self) -> None:
        self._suitable: set[str] = set()
        """The names of the methods whose last call was short, returned a small result, and may have changed the
        state."""

    def allows(self, method: Method, arguments: Arguments) -> bool:
        # A shared snapshot counts each of its calls as having changed the state, even a call that has only read. That
        # would harm three kinds of calls:
        # - A call that lets others run in its middle would get a *partial record*, which says that some of its changes
        #   are saved although it has not ended. After a crash, it would raise `Interrupted` instead of running again.
        # - A `once` call that raises would get a record, and could not run again.
        # - A `kv.stale` call would wait for a commit.
        needs_own_snapshot = (
            method.may_suspend or method.may_commit_midway or method.once_by is not None or method.is_stale
        )
        # The arguments must be plain data, to rule out an `ObjectRef`. Suppose that call A has left its snapshot for
        # later, and call B's body calls `ray.get` on A's result. A is answered only after the snapshot, and the
        # snapshot is taken only after B's body: a deadlock.
        return not needs_own_snapshot and self._is_suitable(method) and is_plain_data(arguments, ARGUMENTS_BYTES_MAX)

    def _is_suitable(self, method: Method) -> bool:
        return method.name in self._suitable

    def note_call(self, method: Method, took_s: float, ending: BodyEnding, *, writes: bool) -> None:
        if writes and took_s <= BODY_S_MAX and is_cheap_to_record(ending):
            self._suitable.add(method.name)
        else:
            self._suitable.discard(method.name)


def is_cheap_to_record(ending: BodyEnding) -> bool:
    """Whether the body has returned a small value of built-in types."""
    return ending.failure is None and is_plain_data(ending.result, RESULT_BYTES_MAX)
