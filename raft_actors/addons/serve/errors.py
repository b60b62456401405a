"""The errors that are the `result` of a failed Serve task.

Task records store these errors as pickles. A reader that cannot import the class gets a `TaskFailed` with the stored
text instead.
"""

from __future__ import annotations

from typing import ClassVar

from raft_actors.errors import Outcome, RaftActorsError


class TaskFailed(RaftActorsError):
    """The result of a Serve task whose last run exceeded its `time_limit`, lost its replica, or raised an exception
    that cannot be stored or unpickled.

    What to do: Read the message and the replica's log, then enqueue the task again.
    """


class TaskUnprocessable(TaskFailed):
    """The result of a Serve task that no handler has run: the consumer has no handler of that name, or cannot unpickle
    the arguments.

    What to do: Add the handler, or install the code that the arguments need on the replicas.
    """

    default_outcome: ClassVar[Outcome] = "not_done"


class ResultDropped(RaftActorsError):
    """The result of a Serve task whose handler returned, but whose result did not fit in the store.

    What to do: Raise the store's quota. The handler has run, so enqueueing the task again repeats its work.
    """
