"""The errors of Serve tasks. All but `UnknownTask` are the `result` of a failed task, and are not raised."""

from __future__ import annotations

from raft_actors.errors import RaftActorsError, RefusedError


class UnknownTask(RefusedError, LookupError):
    """The store has no task with this id: none was enqueued, or its result has expired."""


class ResultDropped(RaftActorsError):
    """The handler has returned, but the store had no room for its result within `room_timeout_s`."""


class TaskFailed(RaftActorsError):
    """Stands for a handler's exception that could not be stored, or cannot be unpickled here. It has that one's type
    and message as its text; only their beginning, if the store was full."""


class TaskInterrupted(RaftActorsError):
    """The task's last run did not end: its replica died, froze or was cut off from the store."""


class TaskUnprocessable(RaftActorsError):
    """The consumer has no handler of the task's name, or cannot unpickle its arguments. No handler has run."""
