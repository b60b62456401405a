"""Finds a running group, and reads the options that a client needs in order to call it.

`connect` calls this. The options come from the group's *keeper*, the named actor that supervises the members. The
*recorder* is the actor that logs all operations of a group that was started with `record_dir`.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any, Final, TypedDict

from ray.exceptions import RayError

from raft_actors._version import __version__
from raft_actors.client.remote_recorder import RemoteRecorder, find_recorder
from raft_actors.common.clock import TimeLimit
from raft_actors.errors import IncompatibleVersion, RecorderUnreachable
from raft_actors.network.actors import connection, find_actor, members_with, require_ray, result_of, unknown_store
from raft_actors.network.names import faults_name, keeper_name, shell_command

CONNECT_TIMEOUT_S: Final = 5.0
KEEPERS_MAX: Final = 64
POLL_S: Final = 0.05
RECORDER_WAIT_S: Final = 10.0
"""Seconds to wait for the recorder of a group that is still starting."""


class RunningOptions(TypedDict, total=False):
    """The options of a running group, as plain values that can be compared. Empty if no keeper answered.

    The dict has every key of `GroupOptions.public`. Only the keys that some code reads by name are listed here.
    """

    members: int
    """Number of member slots in the newest configuration. Until one exists, the number passed to `start`."""
    config: dict[str, int]
    """`RaftConfig.to_dict()`."""
    data_dir: str | None
    placement: list[dict[str, str]] | None
    allow_unsafe_data_dir: bool
    record_dir: str | None
    faults: bool
    has_user_class: bool
    runtime_env: dict[str, Any] | None
    storage_path: str | None
    storage_options: dict[str, str] | None
    """`storage_path` and `storage_options` are None for a group without an archive."""
    settings: str | None
    """Settings of the state machine in hexadecimal; None until a member reports them."""
    state_machine: str
    storage: str
    """`state_machine` and `storage` are the names of the class or function."""
    origin: str | None
    """The source and point of the `restore_from` that created the group, or None. Only a keeper that knows the
    group's configuration sets this key."""
    version: str
    recorded: bool
    """Whether the group's recorder has appeared or is no longer expected. Only the keeper sets this key."""
    likely_leader: int | None
    """The member that was the leader at the keeper's last check. Only the keeper sets this key."""
    keeper_niceness: int
    """The niceness of the keeper's process. Only the keeper sets this key."""


_answers: Final[dict[tuple[str | None, Any], RunningOptions]] = {}
"""Caches each keeper's first complete answer, by Ray connection and actor handle. Has at most `KEEPERS_MAX` entries."""


def group_options(group: str, timeout_s: float, *, may_be_old: bool = False) -> RunningOptions:
    """Returns the running group's options; empty if members run but the keeper does not answer in time. `settings` is
    None if no member reported them in time.

    may_be_old: allows a cached answer from the same keeper. That is safe because the options that a client relies on do
    not change while a keeper runs, and a group that is started again has a new keeper. A cache hit contacts no other
    process: once this process has called an actor, Ray resolves the actor's name locally until the actor exits.

    Raises `UnknownStore`, `IncompatibleVersion`.
    """
    require_ray()
    deadline = TimeLimit(timeout_s)
    while True:
        keeper = find_actor(keeper_name(group))
        if keeper is None and not members_with(group, "peer", "server"):
            raise unknown_store(group)
        if may_be_old and (earlier := _answers.get((connection(), keeper))) is not None:
            return earlier
        left_s = deadline.left_s
        options: RunningOptions = {}
        if keeper is not None:
            with suppress(RayError):
                options = result_of(keeper.options.remote(), max(0.1, left_s))
        if (options and options["settings"] is not None) or left_s <= 0:
            if options:
                check_version(group, options["version"])
                _remember(keeper, options)
            return options
        time.sleep(POLL_S)  # the keeper is restarting


def _remember(keeper: Any, options: RunningOptions) -> None:
    """Caches the options, unless they are incomplete: the settings are unknown, or a recorder is still expected."""
    if options["settings"] is not None and (options.get("recorded") or not options["record_dir"]):
        if len(_answers) >= KEEPERS_MAX:
            _answers.clear()
        _answers[connection(), keeper] = options


def may_have_faults(group: str, running: RunningOptions) -> bool:
    """Whether calls to the group pass through its fault injector. `running` is the result of `group_options`; if it is
    empty, the existence of an injector decides."""
    return bool(running["faults"]) if running else find_actor(faults_name(group)) is not None


def check_version(group: str, version: str) -> None:
    """Raises `IncompatibleVersion` unless the group's `version` of raft-actors equals the version in this process."""
    if version != __version__:
        raise IncompatibleVersion(
            f"store {group!r} runs raft-actors {version}, this process has {__version__}: install {version} for this "
            f"process, or upgrade the store. If {__version__} is the next release, the steps are: (1) stop the "
            "programs that use the store, and end its durable actors with ray.kill and its collections of entities "
            "with stop(), because they keep their release; "
            f"(2) with {version}, run {shell_command(group, 'shutdown')}; (3) install {__version__} for all programs "
            "that use the store; (4) repeat the store's usual start, with the same name, data_dir, storage_path and "
            "other options, but without a restore point, and add must_exist=True (--must-exist); (5) create the "
            "durable actors again, with the same namespace and name or the same key=; an actor with neither begins "
            "empty. To skip releases or to go back, see the page Upgrade in the manual"
        )


def check_running_version(group: str) -> None:
    """Calls `check_version` if the keeper answers one call. Does not wait for a keeper that is missing or dead."""
    with suppress(RayError):
        if (keeper := find_actor(keeper_name(group))) is not None:
            check_version(group, result_of(keeper.options.remote(), CONNECT_TIMEOUT_S)["version"])


def recorder_of(
    name: str, running: RunningOptions, timeout_s: float, label: str | None = None
) -> RemoteRecorder | None:
    """Returns the group's recorder, or None if the group is not recorded. Raises `RecorderUnreachable`.

    The process that starts a group creates the recorder shortly after the group itself. A client that connects in
    between must not go unrecorded, because the consistency check would misjudge a run that lacks that client's writes.
    So this function waits until the recorder has appeared.
    """
    deadline = TimeLimit(min(timeout_s, RECORDER_WAIT_S))
    while running.get("record_dir", True):  # True: the keeper could not be asked
        # Waiting is pointless if the keeper expects no recorder any more, or could not be asked.
        is_late = running.get("recorded", True) or deadline.has_passed
        try:
            recorder = find_recorder(name, timeout_s, label=label)
        except RecorderUnreachable:  # the actor may be registered by name, but not be running yet
            if is_late:
                raise
            recorder = None
        if recorder is not None or is_late:
            return recorder
        time.sleep(POLL_S)
        running = group_options(name, timeout_s)
    return None
