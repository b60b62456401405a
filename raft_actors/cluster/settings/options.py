"""Declares each option of `start` once, as a field of `GroupOptions`: its default, its check and its `Lifetime`.

For example, `replace_after_s` is declared `CHANGEABLE`. From that line alone, a start commits the value to the log, the
keeper reports it, and a recovery keeps it. CONTRIBUTING.md lists the steps for a new option. The archive's settings are
declared in raft_actors/config.py, because the members read them too.

This file also has the keeper's two answers to a caller: `GroupOptions.public` and `StartProgress`.
The keeper answers with plain dicts, not with instances of classes. A caller that runs another version of this package
must be able to read `version` to report the mismatch, and a pickled class from another version may not load at all.
"""

# ruff: noqa: RUF009 (`_option` and `_derived` return a `dataclasses.field`, not a shared default)

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import Enum, auto
from typing import Any, Final, Literal, TypeAlias, TypedDict, cast

import ray

from raft_actors._version import __version__
from raft_actors.client.discovery import RunningOptions
from raft_actors.client.limits import require_capacity_for_batches
from raft_actors.common.checks import Check
from raft_actors.config import (
    ARCHIVE_SETTINGS,
    MEMBERS_MAX,
    RECORD_BYTES_MAX,
    RECOVER_AFTER,
    REPLACE_AFTER,
    ArchiveOptions,
    RaftConfig,
    check_record_bytes_max,
)
from raft_actors.errors import ConfigError, RaftActorsError
from raft_actors.server.machine import MachineSource
from raft_actors.server.versions import versions_of
from raft_actors.storage.interface import OpenStorage
from raft_actors.storage.wal import is_file_storage

LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?")
"""Valid values of a node label; excludes Ray's operators, such as `!a` and `in(a,b)`."""
NEWEST: Final = "newest"
"""The `restore_point` that selects the newest state in the archive."""

Began: TypeAlias = Literal["created", "restored", "resumed", "recovered", "running"]
"""How a start obtained the group: "created" empty, "restored" from an archive, "resumed" from the data on the nodes,
"recovered" after the running group had lost its majority, so that its last unflushed writes may be lost, or "running"
if the group was already running or another start was resuming it."""


class StartProgress(TypedDict):
    """The progress of a group's start."""

    started: bool
    """Whether all members that can be reached belong to the group, and a majority of its voters runs."""
    phase: str
    """The phase that the keeper is in (phases.py)."""
    ready: tuple[int, int]
    """The number of members that are running, and the number of all members."""
    began: Began
    """What the keeper found; never "running" or "recovered"."""
    loss: str | None
    """What the latest recovery has continued from and may have lost; None if no recovery has replaced the data."""
    extension_s: float
    """Seconds so far that do not count towards the start's timeout, such as waiting for the archive's current owner and
    downloading the archive."""
    warnings: list[str]
    """One sentence for each failure that a new group would not survive, and for what the start did with the local data
    and the archive."""
    failed: list[int]
    """Members that the group needs in order to start, and that have failed or keep failing."""
    stopped: list[int]
    """Members that stay failed until they are restarted by hand."""
    crashes: dict[int, str]
    """By member: why one of its actors cannot be created, or that its process keeps exiting."""
    failure: str | None
    """Describes the exceptions that the keeper itself keeps raising, if any."""
    stuck: str | None
    """The exception in `failure` that prevents the keeper from creating members, if any."""
    failure_count: int
    """The number of exceptions so far, in the keeper and in the `failed` members."""
    advice: str | None
    """What a person can do about the voters that cannot run on their data."""
    demand: str | None
    """What a repair or a move needs in order to continue, such as another machine."""
    rounds: int
    """The number of times that the keeper has checked the members."""
    rejection: tuple[dict[str, Any], RaftActorsError] | None
    """The request (`GroupOptions.request`) that this keeper rejects, and why. Such a keeper creates no member."""
    problem: str | None
    """Why the keeper's last check could not be completed."""
    waiting_for: dict[int, str]
    """By member: the reason why the start waits for it."""


# -- the checks of single options. Each raises `ConfigError` ----------------------------------------------------------


def check_members(name: str, members: object) -> None:
    if type(members) is not int or not 1 <= members <= MEMBERS_MAX:
        raise ConfigError(f"{name}={members!r} must be a whole number from 1 to {MEMBERS_MAX}")


def _check_absolute(name: str, path: str) -> None:
    if not path.startswith(("/", "~", "$")):
        raise ConfigError(
            f"{name}={path!r} is a relative path, which may differ from node to node: begin it with /, ~ or a $VARIABLE"
        )


def _check_labels(name: str, selectors: tuple[Mapping[str, str], ...]) -> None:
    for label, value in (pair for labels in selectors for pair in labels.items()):
        if type(value) is not str or LABEL_VALUE.fullmatch(value) is None:
            raise ConfigError(
                f"{name}: {label}={value!r} is not a plain label value: give the exact value that a node has; "
                "operators such as 'in(a,b)' and '!a' are not supported, because a member must restart where its "
                "data is"
            )


def _check_runtime_env(name: str, runtime_env: dict[str, Any]) -> None:
    try:
        ray.remote(lambda: None).options(runtime_env=runtime_env)
    except (ValueError, TypeError) as rejection:
        raise ConfigError(
            f"{name}=... is invalid, and Ray does not take it ({rejection}): correct it as described in "
            "Ray's documentation of runtime environments"
        ) from rejection


# -- the declarations -------------------------------------------------------------------------------------------------


class Lifetime(Enum):
    """How long an option's value holds, and so what happens if a later start passes another value."""

    ONE_START = auto()
    """A request to this start only. A recovery does not repeat the request."""
    CHANGEABLE = auto()
    """A later start changes the running group. The value is a `float` in the log's annotations (annotations.py)."""
    UNTIL_SHUTDOWN = auto()
    """Another value is a `ConfigError` while the group runs."""
    WITH_THE_DATA = auto()
    """Another value is a `ConfigError` even after a shutdown, because the members' logs hold the value."""


def _option(default: Any, lifetime: Lifetime, check: Check | None = None) -> Any:
    """Declares an option of both `start` functions: a parameter of this name, or a field in caller/start_configs.py."""
    return field(default=default, metadata={"is_parameter": True, "lifetime": lifetime, "check": check})


def _derived(lifetime: Lifetime) -> Any:
    """Declares an option that each of the two `start` functions computes from parameters of its own."""
    return field(metadata={"lifetime": lifetime})


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupOptions:
    """The options that a group is started with. The docstring of `kv.start` describes them for users."""

    group: str
    machine: MachineSource
    """Creates the state machine from its settings."""
    application: type[Any]
    """Plain class of the application actor (raft_actors.server.actor.ApplicationActor or a subclass)."""
    open_storage: OpenStorage
    """The persister: opens a member's directory (raft_actors.storage)."""
    spread_before_recovery: int = 0
    """If a person has recovered the group: the number of machines that its members were on, and should return to."""

    config: RaftConfig = _derived(Lifetime.UNTIL_SHUTDOWN)
    allow_unsafe_data_dir: bool = _derived(Lifetime.UNTIL_SHUTDOWN)
    settings: bytes = _derived(Lifetime.WITH_THE_DATA)
    """The value of `Genesis.settings` if the start creates a new group."""

    members: int = _option(3, Lifetime.WITH_THE_DATA, check_members)
    data_dir: str | None = _option(None, Lifetime.UNTIL_SHUTDOWN, _check_absolute)
    """Root of the data directories, expanded on each node (`~`, `$VARIABLES`); None: the default."""
    placement: tuple[Mapping[str, str], ...] | None = _option(None, Lifetime.UNTIL_SHUTDOWN, _check_labels)
    """One label selector for each member; None: spread over the nodes, pinned by address."""
    record_dir: str | None = _option(None, Lifetime.UNTIL_SHUTDOWN)
    record_values: bool = _option(False, Lifetime.UNTIL_SHUTDOWN)
    """Whether the run's fingerprints have the form that reveals values (recording/fingerprints.py)."""
    record_bytes_max: int = field(
        default=RECORD_BYTES_MAX, metadata={"lifetime": Lifetime.UNTIL_SHUTDOWN, "check": check_record_bytes_max}
    )
    faults: bool = _option(False, Lifetime.UNTIL_SHUTDOWN)
    """Whether a fault injector may intercept the group's calls."""
    runtime_env: dict[str, Any] | None = _option(None, Lifetime.UNTIL_SHUTDOWN, _check_runtime_env)
    """Ray's runtime environment of the keeper, and so of all members; None: what is installed on the nodes."""
    replace_after_s: float | None = _option(None, Lifetime.CHANGEABLE, REPLACE_AFTER)
    """Seconds that a voter may be silent before the keeper replaces it; None: only if its node is gone (repairs.py)."""
    recover_after_s: float | None = _option(None, Lifetime.CHANGEABLE, RECOVER_AFTER)
    """Seconds after the loss of a majority's nodes at which the keeper recovers the group; None: only for a start."""
    must_exist: bool = _option(False, Lifetime.ONE_START)
    """Whether the start must resume existing data and may not create a new group."""
    take_over: bool = _option(False, Lifetime.ONE_START)
    """Whether the start acquires the archive even if its owner is still running, or it holds another group's data."""
    detach: bool = _option(False, Lifetime.ONE_START)
    """Whether the start may leave the archive of the last start, for another archive or for none (attachment.py)."""
    restore_point: str | None = _option(None, Lifetime.ONE_START)
    """The name or the time (ISO 8601, UTC) of the restore point; None: the newest.

    If `restore_from` is set, this is a restore point in that archive. Otherwise it is a restore point in `archive`, and
    it replaces any local data.
    """
    restore_again: bool = _option(False, Lifetime.ONE_START)
    """Whether the group goes back to `restore_point` even if an earlier start has done so."""
    restore_from: ArchiveOptions | None = _option(None, Lifetime.ONE_START)
    """Another group's archive, which is only read. It is restored if the start would otherwise create an empty
    group."""

    archive: ArchiveOptions | None = None
    """The `ARCHIVE_PARAMETERS`: where and how the group is archived. None: the group has no archive."""
    expected: Mapping[str, Any] = field(default_factory=dict)
    """The `IN_THE_LOG` options that the caller passed explicitly. Existing data with other values is not resumed."""
    start_id: int = field(default_factory=lambda: 1 + int.from_bytes(os.urandom(7)), compare=False)
    """Tells the servers of this start from those of the last one. A restart of an actor keeps it, and so does the
    recovery of a running group."""
    version: str = __version__
    release_key: str = ""
    """Names the files of this version on Ray's head (release.py). Set when the keeper is created."""

    def __post_init__(self) -> None:
        for option in fields(self):
            if (check := option.metadata.get("check")) and (value := getattr(self, option.name)) is not None:
                check(option.name, value)
        require_capacity_for_batches(self.config)
        versions_of(self.machine)  # for its `ConfigError`
        if self.placement is not None and len(self.placement) != self.members:
            raise ConfigError(
                f"placement has {len(self.placement)} label selectors, but the store has {self.members} members: "
                "give one for each"
            )
        if self.record_values and self.record_dir is None:
            raise ConfigError("record_values applies only to a recorded run: give a record_dir too, or leave it out")
        self._check_archive()

    def _check_archive(self) -> None:
        archive, source = self.archive, self.restore_from
        if archive is None and self.take_over:
            raise ConfigError("take_over applies only to an archive: give its storage_path too, or leave take_over out")
        if archive is None and source is None and self.restore_point is not None:
            raise ConfigError("a restore point needs an archive: give its storage_path, or RestoreConfig.source")
        if self.restore_again and self.own_point is None:
            raise ConfigError(
                "RestoreConfig.again (--again) applies only to a restore point of the store's own storage_path: give "
                "such a point without a source, or leave again out"
            )
        self.reject_restore_from_own_archive()
        if (archive or source) and not self.uses_files:
            raise ConfigError(
                "storage_path and RestoreConfig.source work only with the default file storage, because a restore "
                "writes the members' own files: leave storage out"
            )

    def reject_restore_from_own_archive(self, resolve: Callable[[str], str] = str) -> None:
        """Raises `ConfigError` if `restore_from` names the group's own archive. `resolve` normalizes a path."""
        archive, source = self.archive, self.restore_from
        if (
            archive
            and source
            and resolve(source.storage_path) in map(resolve, (archive.storage_path, archive.uri(self.group)))
        ):
            raise ConfigError(
                f"RestoreConfig.source and storage_path name the same place ({source.storage_path}), so this store "
                "would write to the archive that it should only read: give it a storage_path of its own, or none"
            )

    @property
    def has_user_class(self) -> bool:
        """Whether the state machine is a user's class. The store's comes from a factory."""
        return isinstance(self.machine, type)

    @property
    def recovers_by_itself(self) -> bool:
        """Whether `recover_after_s` is set, and has not been turned off again with `math.inf`."""
        return self.recover_after_s not in (None, math.inf)

    @property
    def own_point(self) -> str | None:
        """The restore point in the group's own archive that replaces the local data, if one was requested."""
        return self.restore_point if self.restore_from is None else None

    @property
    def uses_files(self) -> bool:
        """Whether members use the default file storage."""
        return is_file_storage(self.open_storage)

    def public(self) -> RunningOptions:
        """Returns the options of the running group, as plain values that can be compared and displayed."""
        values = {name: getattr(self, name) for name in (*LASTING, *ONE_START, "version")}
        values |= {name: self.archive and getattr(self.archive, name) for name in ARCHIVE_PARAMETERS}
        values |= {
            "config": self.config.to_dict(),
            "settings": self.settings.hex(),
            "placement": None if self.placement is None else [dict(labels) for labels in self.placement],
            "storage_options": self.archive and dict(self.archive.storage_options),
            "restore_from": self.restore_from and self.restore_from.storage_path,
            "has_user_class": self.has_user_class,
            "state_machine": name_of_code(self.machine),
            "storage": name_of_code(self.open_storage),
        }
        return cast(RunningOptions, values)

    def request(self) -> dict[str, Any]:
        """Returns all options that determine whether a keeper rejects a start."""
        return {**self.public(), "expected": dict(self.expected)}

    def without_requests(self) -> GroupOptions:
        """Returns the options for a recovery: each `ONE_START` option has its default."""
        defaults: dict[str, Any] = {option.name: option.default for option in fields(self) if option.name in ONE_START}
        return replace(self, **defaults, expected={})


def name_of_code(code: object) -> str:
    """Omits the module, because one program may import a class that another defines in its `__main__`.

    Also omits what encloses a class, such as `main.<locals>.`, because a class that is pickled by value loses that.
    """
    return code.__name__ if isinstance(code, type) else getattr(code, "__qualname__", type(code).__name__)


def _names_with(*lifetimes: Lifetime) -> tuple[str, ...]:
    return tuple(option.name for option in fields(GroupOptions) if option.metadata.get("lifetime") in lifetimes)


ONE_START: Final = _names_with(Lifetime.ONE_START)
DYNAMIC_SETTINGS: Final = _names_with(Lifetime.CHANGEABLE)
IN_THE_LOG: Final = _names_with(Lifetime.WITH_THE_DATA)
LASTING: Final = _names_with(Lifetime.CHANGEABLE, Lifetime.UNTIL_SHUTDOWN, Lifetime.WITH_THE_DATA)
"""The options that a running group keeps after the start that gave them."""
ARCHIVE_PARAMETERS: Final = ("storage_path", "storage_options", *ARCHIVE_SETTINGS)
"""The parameters of `start` that together become `GroupOptions.archive`."""
PARAMETERS: Final = (
    *(each.name for each in fields(GroupOptions) if "is_parameter" in each.metadata),
    *ARCHIVE_PARAMETERS,
)
"""The options that `kv.start` and `raft_actors.start` share. Callers pass some inside `archive=` and `restore=`."""


# -- comparing a start's options with those of an existing group ------------------------------------------------------


def differences(
    given: Mapping[str, Any], options: RunningOptions, application: type[Any], found_as: str = "running"
) -> list[str]:
    """Returns one line for each option in `given` that has another value in `options`, and cannot be changed.

    `found_as` says in each line where `options` came from: "running" or "stored". `application` determines which part
    of the settings is compared.
    """
    running: Mapping[str, Any] = options
    lines: list[str] = []
    for name, value in given.items():
        if name == "config":
            lines.extend(
                f"config.{knob}: given {value[knob]!r}, running {running['config'].get(knob)!r}"
                for knob in sorted(value)
                if value[knob] != running["config"].get(knob)
            )
        elif name == "settings":
            wanted, found = (application.fixed_settings(bytes.fromhex(each or "")) for each in (value, running[name]))
            if wanted != found:
                lines.append("settings: the size and session limits differ from those which the store was created with")
        elif name == "runtime_env" and value != running[name]:
            names = ", ".join(_differing_names(value or {}, running[name] or {})) or "form"
            lines.append(f"runtime_env: the given and the {found_as} one differ in {names}")
        elif name not in ARCHIVE_SETTINGS and value != running[name]:
            lines.append(f"{name}: given {value!r}, {found_as} {running[name]!r}")
    return lines


def _differing_names(given: Mapping[str, Any], running: Mapping[str, Any]) -> list[str]:
    """Returns the names of the fields and variables that differ. Omits the values, which may be credentials."""
    # Flatten each environment, so that a variable in `env_vars` is compared like a field.
    one, other = ({**each, "env_vars": None, **(each.get("env_vars") or {})} for each in (given, running))
    return sorted(name for name in one.keys() | other.keys() if one.get(name) != other.get(name))
