"""Creates and calls the restorer, the actor that writes a group's first data directory during a restore or a recovery.

backup.py and disaster_recovery.py use this. The *keeper* is the actor that starts and supervises a group's members.

The keeper's actor name is the mutex for starting a group (keeper/actor.py), and a caller's restorer takes that name. A
concurrent start therefore sees what looks like a keeper that is still starting, and waits. The restorer dies with its
driver, which releases the mutex.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from ray.exceptions import GetTimeoutError, RayError, RayTaskError

from raft_actors.cluster import restore
from raft_actors.cluster.caller.shutdown import NAME_WAIT_S, end_keeper
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.nodes import own_variables, supply_nodes
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.cluster.shipping.job_environment import environment_advice
from raft_actors.common.failures import last_line
from raft_actors.errors import AlreadyExists, RaftActorsError, RecoveryRejected
from raft_actors.network.actors import ACTOR_DOWN, IN_NO_GROUP, answer_of, begin, create_or_find, get
from raft_actors.network.names import NAMESPACE, keeper_name

NAME_POLL_S: Final = 0.05
LAUNCH_TIMEOUT_S: Final = 60.0
"""How long Ray may take to start a restorer."""
RESTORER_TIMEOUT_S: Final = 120.0
"""How long a restorer may take to write a chunk or to abandon its work, even on a slow disk."""
STEP_TIMEOUT_S: Final = 3600.0
"""Seconds allowed for acquiring ownership, and for writing the directory. A restorer's crash is reported at once."""


@contextmanager
def restorer_of(options: GroupOptions, where: dict[str, Any], *, rejection: str) -> Iterator[Any]:
    """Runs the group's restorer for the duration of the block, placed by the actor options in `where`.

    Raises `AlreadyExists` with the message `rejection` if the group has a keeper that is not shutting down. The group
    cannot be started during the block. Raises `RecoveryRejected` if Ray does not start the restorer.
    """
    supply_nodes()
    if options.has_user_class:
        # The restorer only reports the name of a user's class, and its node may lack the class's module.
        options = replace(options, machine=type(options.machine.__name__, (), {}))
    name = keeper_name(options.group)
    actor_options = {"name": name, "namespace": NAMESPACE, "max_restarts": 0, **IN_NO_GROUP}
    actor_class = restore.RayRestorer.options(**{**actor_options, **where, **own_variables()})
    for _ in Deadline(NAME_WAIT_S).polls(NAME_POLL_S):
        restorer, was_made = create_or_find(name, lambda: actor_class.remote(options))
        if was_made:
            break
    else:
        raise AlreadyExists(rejection)
    try:
        _await_launch(options.group, restorer)
        try:
            yield restorer
        except BaseException:
            answer_of(begin(restorer, "release"), RESTORER_TIMEOUT_S)
            raise
    finally:
        end_keeper(options.group, restorer)  # the group is started next, and its keeper needs the name


def _await_launch(group: str, restorer: Any) -> None:
    """The restorer's steps may take an hour, so a restorer that never starts must be noticed before them."""
    try:
        get(restorer.options.remote(), LAUNCH_TIMEOUT_S)
    except RayError as failure:
        is_late = isinstance(failure, GetTimeoutError)
        why = f"no answer within {LAUNCH_TIMEOUT_S:.0f} s" if is_late else last_line(failure)
        raise RecoveryRejected(
            f"the data of store {group!r} is unchanged, because Ray has not started its restorer ({why}): check the "
            f"nodes with `ray status`, then try again{environment_advice()}"
        ) from failure


def ask_restorer(call: Callable[[], Any], timeout_s: float, what: str) -> Any:
    """Returns the result of a call to the restorer. `what` names the operation in error messages.

    A `RaftActorsError` from the restorer is raised unchanged. Any other failure, including the restorer's death and a
    timeout, raises `RecoveryRejected`.
    """
    try:
        return get(call(), timeout_s)
    except RayTaskError as failure:
        if isinstance(failure.cause, RaftActorsError):
            raise failure.cause from None
        raise RecoveryRejected(
            f"{what} failed with {type(failure.cause).__name__}: {failure.cause}; fix the cause, then try again"
        ) from failure
    except ACTOR_DOWN as failure:
        raise RecoveryRejected(
            f"{what} failed: the restorer's process exited before it was done; check that its node is alive and has "
            "free memory, then try again"
        ) from failure
    except GetTimeoutError as failure:
        raise RecoveryRejected(
            f"{what} failed: no answer within {timeout_s:.0f} s from the restorer's process; check its node and disk, "
            "then try again"
        ) from failure
    except RayError as failure:
        raise RecoveryRejected(
            f"{what} failed: {failure}; check the nodes with `ray status`, then try again"
        ) from failure
