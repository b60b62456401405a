"""Lists the states of a call of a durable actor (actor_call.py), as four small tables.

Each table is an enum whose values are rows of booleans, which the enum's `__init__` names. For example,
`CallStage.ENDED = False, True, False` means that `has_run` is true, and that `is_open` and `is_background` are false. A
table lists only the combinations that can occur, so no code can write a state such as "is background work, and has
ended".

The tables are separate because different threads write them, and share no lock:

- `CallStage`: the thread that runs the call.
- `CommitState`: the thread that makes a commit, of which there is one at a time. Before the call is part of any
  checkpoint, also the thread that runs the call.
- `Sharing`: the thread that runs the call, before it acquires the actor's mutex. Afterwards the holder of the mutex.
- `EarlierRuns`: never changes. A call that runs again is a new `ActorCall`.

Any thread may read the states.
"""

from __future__ import annotations

from enum import Enum


class CallStage(Enum):
    """How far the call has come. `OPEN` becomes `RUNNING` and then `ENDED`, or else `SKIPPED`."""

    # is_open, has_run, is_background
    OPEN = True, False, False
    """The *body*, which is the user's code of the method, has not begun, so the call's arguments are untouched."""
    RUNNING = True, True, False
    ENDED = False, True, False
    """The body has ended. Tasks that the call has started are now background work."""
    SKIPPED = False, False, False
    """Ended without a body, like a repeat that is answered from the record of its first run."""
    BACKGROUND = True, False, True
    """Stands for all work that belongs to no open call, and never ends."""

    def __init__(self, is_open: bool, has_run: bool, is_background: bool) -> None:
        self.is_open = is_open
        self.has_run = has_run
        self.is_background = is_background


class CommitState(Enum):
    """What the store holds of this *run*: one attempt of the call, on one object. An async call may be in several
    commits.

    - `has_part`: the store certainly holds a change or a record of the call.
    - `is_in_doubt`: one of the run's commits has an unknown outcome.
    - `may_have_change`: the store may hold more than the record with which a *stream*, a generator's call, begins.

    For example, an async call changes an attribute and awaits (`UNCOMMITTED`). Another call's commit saves that change
    too (`COMMITTED`). The first call then ends, and the outcome of its last commit stays unknown (`REST_IN_DOUBT`).

    After a commit whose outcome stays unknown, the object is discarded and commits nothing more. So `IN_DOUBT` and
    `REST_IN_DOUBT` are final."""

    # has_part, is_in_doubt, may_have_change
    UNCOMMITTED = False, False, False
    RECORDED = True, False, False
    """Only the partial record that precedes a stream's first item is committed, and none of the stream's changes."""
    COMMITTED = True, False, True
    """At least a part of the run is committed. For a repeat: the record of the first run is committed."""
    IN_DOUBT = False, True, True
    """The only commit that may hold a part of the run has an unknown outcome."""
    REST_IN_DOUBT = True, True, True
    """One part is committed, and the commit of a later part has an unknown outcome."""

    def __init__(self, has_part: bool, is_in_doubt: bool, may_have_change: bool) -> None:
        self.has_part = has_part
        self.is_in_doubt = is_in_doubt
        self.may_have_change = may_have_change


class Sharing(Enum):
    """Whether one dirty check covers the changes of both this call and other calls.

    A dirty check pickles the actor's attributes to find what has changed, and normally each call ends with one. With
    write-behind, several calls can answer first, and share one later dirty check (write_behind/deferring.py). If that
    dirty check or its commit fails, it is unknown which of the calls is at fault."""

    # is_allowed, has_happened
    FORBIDDEN = False, False
    """The call shares no dirty check. This holds for all calls without write-behind. It also holds for a call that runs
    again after a failed commit, so that a second failure shows whether this call is at fault."""
    ALLOWED = True, False
    """The call may share a dirty check, and has not done so."""
    SHARED = True, True
    """The call's changes cannot be told from those of another call, because no dirty check ran between the two."""

    def __init__(self, is_allowed: bool, has_happened: bool) -> None:
        self.is_allowed = is_allowed
        self.has_happened = has_happened


class EarlierRuns(Enum):
    """What the store holds of the call's earlier runs in this process, on objects that were then discarded."""

    # exist, may_have_part, have_part
    NONE = False, False, False
    """This is the first run."""
    UNDONE = True, False, False
    """The store holds nothing of the earlier runs."""
    IN_DOUBT = True, True, False
    """Nothing is known to be committed, but one commit has an unknown outcome."""
    COMMITTED = True, True, True
    """At least a part of an earlier run is committed."""

    def __init__(self, exist: bool, may_have_part: bool, have_part: bool) -> None:
        self.exist = exist
        self.may_have_part = may_have_part
        self.have_part = have_part
