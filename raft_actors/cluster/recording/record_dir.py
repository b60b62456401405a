"""Checks a `record_dir`, and creates a run's directory in it.

Any user can create /tmp/runs before we do, so a path through another user's name in a world-writable folder is
rejected. A volume of user 1000 that is mounted into root's container was put there on purpose, so any other foreign
owner only gets a warning.

Who counts as another user depends on who writes. For example, a driver may run as root while Ray runs as a plain user.
So a start runs the check in a Ray task that runs as the recorder will: on the caller's node, and outside its job.
"""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Mapping
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final

from ray.exceptions import GetTimeoutError, RayError

from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.nodes import TASK, pin_here
from raft_actors.cluster.shipping.job_environment import call_outside_job
from raft_actors.cluster.shipping.packages import supply, with_packages
from raft_actors.common.failures import last_line
from raft_actors.errors import ConfigError, StartFailed, StartTimeout
from raft_actors.network.actors import IN_NO_GROUP, cancel_unfinished, get, this_node_id
from raft_actors.network.head import ask_head
from raft_actors.network.priority import with_priority_if_needed
from raft_actors.recording.writer import new_run_directory
from raft_actors.storage.files import Files
from raft_actors.storage.protection import foreign_part, make_directories, squatted_part

LOG: Final = logging.getLogger("raft_actors.cluster")

_RISK: Final = "who could read or replace the recorded run"


# -- in the process that writes ---------------------------------------------------------------------------------------


def make_record_dir(record_dir: str) -> None:
    """Creates the missing folders of the path, with mode 0700. Raises `ConfigError` and `OSError`."""
    make_directories(Files(), record_dir, lambda: _reject_squatters(record_dir))


def make_run_directory(record_dir: str, group: str) -> Path:
    """Creates a new run's directory, with mode 0700. Raises `ConfigError` and `OSError`."""
    directory = new_run_directory(Path(record_dir), group)
    make_record_dir(record_dir)
    try:
        Files().make_directory(str(directory))
    except FileExistsError:
        if (owner := directory.lstat().st_uid) != os.geteuid():
            raise ConfigError(f"{directory} belongs to user {owner}, {_RISK}: {_advice()}") from None
    return directory


def warn_of_foreign_owner(record_dir: str) -> None:
    """Warns once in each process, because a program may simulate thousands of runs."""
    if warning := _owner_warning(record_dir):
        _warn_once(warning)


@lru_cache(maxsize=64)
def _warn_once(warning: str) -> None:
    LOG.warning("%s", warning)


def _advice() -> str:
    """Names the writer and its home in full: to a driver that runs as another user, `~` means another folder."""
    home = os.path.expanduser("~")
    example = f", such as {os.path.join(home, 'runs')!r}" if os.path.isabs(home) and os.access(home, os.W_OK) else ""
    return f"give a record_dir (--record-dir) whose folders all belong to user {os.geteuid()} or to root{example}"


def _owner_warning(record_dir: str) -> str | None:
    foreign = foreign_part(Files(), record_dir)
    return foreign and f"{foreign}, {_RISK}: unless you trust that user, {_advice()}"


def _reject_squatters(record_dir: str) -> None:
    if squatted := squatted_part(Files(), record_dir):
        raise ConfigError(f"{squatted}, {_RISK}, and any user could have created it: {_advice()}")


def unwritable(record_dir: str, failure: OSError) -> ConfigError:
    return ConfigError(
        f"record_dir={record_dir!r} cannot be written ({failure.strerror}): give a directory that user {os.geteuid()}, "
        "who records the run, can write to"
    )


@TASK
def _try_record_dir(record_dir: str) -> ConfigError | str | None:
    """Returns a rejection, a warning or None. If the task raised, Ray would turn the message into a traceback."""
    try:
        _reject_squatters(record_dir)
        existing = next(each for each in (Path(record_dir), *Path(record_dir).parents) if os.path.exists(each))
        tempfile.TemporaryFile(dir=existing).close()
    except ConfigError as rejection:
        return rejection
    except OSError as failure:
        return unwritable(record_dir, failure)
    return _owner_warning(record_dir)


# -- in the caller of a start -----------------------------------------------------------------------------------------


def check_record_dir(group: str, record_dir: str, deadline: Deadline) -> None:
    """Raises `ConfigError` if a recorder on this node could not use `record_dir`, and warns of a foreign owner.

    Raises `StartTimeout` or `StartFailed` if Ray does not run the check.
    """
    node_id, pin = this_node_id(), pin_here()  # a helper process may join another node of this machine
    finding = call_outside_job(
        lambda deadline, _: _run_check(group, record_dir, node_id, pin, deadline),
        deadline,
        timed_out=lambda _: _check_timed_out(group, deadline),
        failed=partial(_check_failed, group),
    )
    if isinstance(finding, ConfigError):
        raise finding
    if finding is not None:
        LOG.warning("store=%s %s", group, finding)


def _run_check(
    group: str, record_dir: str, node_id: str, pin: Mapping[str, Any], deadline: Deadline
) -> ConfigError | str | None:
    supply([node_id], deadline.left_s)  # the driver may run in another environment than its node's workers
    if deadline.has_passed:  # the node may not have said which packages it lacks
        raise _check_timed_out(group, deadline)
    options = with_packages(with_priority_if_needed({**IN_NO_GROUP, **pin}))
    task = ask_head(lambda: _try_record_dir.options(**options).remote(record_dir))
    try:
        finding: ConfigError | str | None = get(task, deadline.left_s)
    except GetTimeoutError:
        cancel_unfinished([task])
        raise _check_timed_out(group, deadline) from None
    except RayError as failure:
        raise _check_failed(group, last_line(failure)) from failure
    return finding


def _check_timed_out(group: str, deadline: Deadline) -> StartTimeout:
    return StartTimeout(
        f"store {group!r} did not start: Ray has not run the task that checks record_dir {deadline.describe()}; see "
        "in `ray status` that this machine is a live node, then try again"
    )


def _check_failed(group: str, why: str) -> StartFailed:
    return StartFailed(
        f"store {group!r} did not start: the task that checks record_dir failed ({why}); try again", retryable=True
    )
