"""A group's options, and the keeper's reports on those options and on the progress of a start.

See also: where members currently run (placement.py).

The keeper answers with plain dicts, not with instances of classes. A caller that runs another version of this package
must be able to read `version` to report the mismatch, and a pickled class from another version may not load at all.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, Literal, TypeAlias, TypedDict

import ray

from raft_actors import cluster
from raft_actors._version import __version__
from raft_actors.application.machine import MachineSource
from raft_actors.client.discovery import RunningOptions
from raft_actors.client.limits import require_capacity_for_batches
from raft_actors.config import ARCHIVE_SETTINGS, ArchiveOptions, RaftConfig, check_archive_settings
from raft_actors.errors import ConfigError, RaftActorsError
from raft_actors.network.actors import inherited_environment
from raft_actors.storage.inspection import root_without
from raft_actors.storage.interface import OpenStorage
from raft_actors.storage.wal import FileStorage

MEMBERS_MAX: Final = 15
"""More voters would slow every write and protect against no realistic failure."""
MEMBERS_DEFAULT: Final = 3
REPLACE_AFTER_S_MIN: Final = 5.0
RECOVER_AFTER_S_MIN: Final = 5.0
LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?")
"""Valid values of a node label; excludes Ray's operators, such as `!a` and `in(a, b)`."""
IN_THE_LOG: Final = frozenset({"members", "settings"})
"""Options that a resumed group takes from its members' logs."""
NEWEST: Final = "newest"
"""The `restore_point` that selects the newest state in the archive."""

RestorePoint: TypeAlias = str | datetime | float
"""The name of a restore point, or a time given as a `datetime`, an ISO 8601 string, or seconds since 1970."""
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
    excused_s: float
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
    rounds: int
    """The number of times that the keeper has checked the members."""
    rejection: tuple[dict[str, Any], RaftActorsError] | None
    """The request (`GroupOptions.request`) that this keeper rejects, and why. Such a keeper creates no member."""
    problem: str | None
    """Why the keeper's last check could not be completed."""
    waiting_for: dict[int, str]
    """By member: the reason why the start waits for it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupOptions:
    """The options that a group is started with."""

    group: str
    members: int
    config: RaftConfig
    data_dir: str | None
    """Root of the data directories, expanded on each node (`~`, `$VARIABLES`); None: the default."""
    placement: tuple[Mapping[str, str], ...] | None
    """One label selector for each member; None: spread over the nodes, pinned by address."""
    allow_unsafe_data_dir: bool
    machine: MachineSource
    """Creates the state machine from its settings."""
    application: type[Any]
    """Plain class of the application actor (raft_actors.application.actor.ApplicationActor or a subclass)."""
    settings: bytes
    """The value of `Genesis.settings` if the start creates a new group."""
    open_storage: OpenStorage
    """The persister: opens a member's directory (raft_actors.storage)."""
    record_dir: str | None
    replace_after_s: float | None = None
    """Seconds that a voter may be silent before the keeper replaces it; None: only if its node is gone (repairs.py)."""
    recover_after_s: float | None = None
    """Seconds after the loss of a majority's nodes at which the keeper recovers the group; None: only for a start."""
    faults: bool = False
    """Whether a fault injector may intercept the group's calls."""
    must_exist: bool = False
    """Whether the start must resume existing data and may not create a new group."""
    runtime_env: dict[str, Any] | None = None
    """Ray's runtime environment of the keeper, and so of all members; None: what is installed on the nodes."""
    archive: ArchiveOptions | None = None
    """Where and how the group is archived, so that it outlives its Ray cluster; None: the group has no archive."""
    take_over: bool = False
    """Whether the start acquires the archive even if its owner is still running, or it holds another group's data."""
    restore_point: str | None = None
    """The name or the time (ISO 8601, UTC) of the restore point; None: the newest.

    If `restore_from` is set, this is a restore point in that archive. Otherwise it is a restore point in `archive`, and
    it replaces any local data.
    """
    restore_from: ArchiveOptions | None = None
    """Another group's archive, which is only read. It is restored if the start would otherwise create an empty
    group."""
    expected: Mapping[str, Any] = field(default_factory=dict)
    """The `IN_THE_LOG` options that the caller passed explicitly. Existing data with other values is not resumed."""
    version: str = __version__

    def __post_init__(self) -> None:
        if type(self.members) is not int or not 1 <= self.members <= MEMBERS_MAX:
            raise ConfigError(f"members={self.members!r} must be a whole number from 1 to {MEMBERS_MAX}")
        require_capacity_for_batches(self.config)
        if self.data_dir is not None and not self.data_dir.startswith(("/", "~", "$")):
            raise ConfigError(
                f"data_dir={self.data_dir!r} is a relative path, which may differ from node to node: begin it with /, "
                "~ or a $VARIABLE"
            )
        if self.replace_after_s is not None and not self.replace_after_s >= REPLACE_AFTER_S_MIN:
            raise ConfigError(
                f"replace_after_s={self.replace_after_s!r} must be at least {REPLACE_AFTER_S_MIN:g} seconds, or the "
                "group would replace members that are only restarting"
            )
        if self.recover_after_s is not None and not self.recover_after_s >= RECOVER_AFTER_S_MIN:
            raise ConfigError(
                f"recover_after_s={self.recover_after_s!r} must be at least {RECOVER_AFTER_S_MIN:g} seconds, or the "
                "group would give up writes although its nodes are only restarting"
            )
        if self.placement is not None and len(self.placement) != self.members:
            raise ConfigError(
                f"placement has {len(self.placement)} label selectors, but the group has {self.members} members: "
                "give one for each"
            )
        for label, value in (pair for labels in self.placement or () for pair in labels.items()):
            if type(value) is not str or LABEL_VALUE.fullmatch(value) is None:
                raise ConfigError(
                    f"placement: {label}={value!r} is not a plain label value: give the exact value that a node has; "
                    "operators such as 'in(a, b)' and '!a' are not supported, because a member must restart where its "
                    "data is"
                )
        self._check_archive()
        if self.runtime_env is not None:
            try:
                ray.remote(lambda: None).options(runtime_env=self.runtime_env)
            except (ValueError, TypeError) as rejection:
                raise ConfigError(
                    f"runtime_env=... is invalid, and Ray does not take it ({rejection}): correct it as described in "
                    "Ray's documentation of runtime environments"
                ) from rejection

    def _check_archive(self) -> None:
        archive, source = self.archive, self.restore_from
        if archive is None and self.take_over:
            raise ConfigError("take_over applies only to an archive: give its storage_path too, or leave take_over out")
        if archive is None and source is None and self.restore_point is not None:
            raise ConfigError("restore_point applies only to an archive: give its storage_path, or restore_from")
        self.reject_restore_from_own_archive()
        if (archive or source) and not self.uses_files:
            raise ConfigError(
                "storage_path and restore_from work only with the default file storage, because a restore writes the "
                "members' own files: leave storage out"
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
                f"restore_from and storage_path name the same place ({source.storage_path}), so this store would "
                "write to the archive that it should only read: give it a storage_path of its own, or none"
            )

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
        """Whether members keep their logs in `data_dir`. Compares the class, because pickling copies a bound method."""
        return getattr(self.open_storage, "__self__", None) is FileStorage

    def public(self) -> RunningOptions:
        """Returns the options that can be compared and displayed, which excludes classes and functions."""
        return {
            "members": self.members,
            "config": self.config.to_dict(),
            "data_dir": self.data_dir,
            "placement": [dict(labels) for labels in self.placement] if self.placement is not None else None,
            "allow_unsafe_data_dir": self.allow_unsafe_data_dir,
            "record_dir": self.record_dir,
            "replace_after_s": self.replace_after_s,
            "recover_after_s": self.recover_after_s,
            "faults": self.faults,
            "runtime_env": self.runtime_env,
            "storage_path": None if self.archive is None else self.archive.storage_path,
            "storage_options": None if self.archive is None else dict(self.archive.storage_options),
            "upload_every_s": None if self.archive is None else self.archive.upload_every_s,
            "retain_s": None if self.archive is None else self.archive.retain_s,
            "retain_bytes_max": None if self.archive is None else self.archive.retain_bytes_max,
            "restore_point": self.restore_point,
            "settings": self.settings.hex(),
            "version": self.version,
        }

    def request(self) -> dict[str, Any]:
        """Returns all options that determine whether a keeper rejects a start."""
        return {
            **self.public(),
            "must_exist": self.must_exist,
            "take_over": self.take_over,
            "restore_from": None if self.restore_from is None else self.restore_from.storage_path,
            "expected": dict(self.expected),
        }


def archive_options(
    storage_path: str | os.PathLike[str] | None,
    storage_options: Mapping[str, str] | None = None,
    upload_every_s: float | None = None,
    runtime_env: Mapping[str, Any] | None = None,
) -> ArchiveOptions | None:
    """Builds `ArchiveOptions` from these arguments of `start`; None without a `storage_path`.

    A folder's path is expanded by `data_root`. Raises `ConfigError`.
    """
    if storage_path is None:
        if storage_options is not None or upload_every_s is not None:
            raise ConfigError(
                "storage_options and upload_every_s apply only to an archive: give its storage_path too, or leave "
                "them out"
            )
        return None
    if not isinstance(storage_path, str | os.PathLike):
        raise ConfigError(
            "an archive's path (storage_path or restore_from) must be a URI or a folder's path, not "
            f"{type(storage_path).__name__}: pass a str or os.PathLike"
        )
    location = cluster.parse_location(data_root(os.fspath(storage_path), runtime_env) or "", storage_options)
    return ArchiveOptions(
        storage_path=location.uri.rstrip("/") or "/",
        storage_options=location.options,
        upload_every_s=upload_every_s,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveArguments:
    """The arguments of `start` that concern an archive, as the caller gave them."""

    storage_path: str | os.PathLike[str] | None
    storage_options: Mapping[str, str] | None
    upload_every_s: float | None
    retain_s: float | None
    retain_bytes_max: int | None
    take_over: bool
    restore_point: RestorePoint | None
    restore_from: str | os.PathLike[str] | None

    def group_options(self, runtime_env: Mapping[str, Any] | None) -> dict[str, Any]:
        """Returns the fields of `GroupOptions` that these arguments determine. Raises `ConfigError`."""
        own_options, source_options = self._options_of_each()
        check_archive_settings(self.retain_s, self.retain_bytes_max, self.upload_every_s)
        # Without a `storage_path`, the settings may be meant for the archive of a running group.
        archive = archive_options(self.storage_path, own_options, None, runtime_env)
        settings = {name: getattr(self, name) for name in ARCHIVE_SETTINGS}
        return {
            "archive": None if archive is None else replace(archive, **settings),
            "restore_from": archive_options(self.restore_from, source_options, None, runtime_env),
            "take_over": self.take_over,
            "restore_point": _point_text(self.restore_point),
        }

    def passed(self) -> dict[str, object]:
        """Returns the arguments that must match a running group, or that change its settings.

        `restore_from` is not among them, because it applies only to a group that does not exist yet.
        """
        return {
            "storage_path": self.storage_path,
            "storage_options": self._options_of_each()[0],
            "upload_every_s": self.upload_every_s,
            "retain_s": self.retain_s,
            "retain_bytes_max": self.retain_bytes_max,
            "restore_point": self.restore_point if self.restore_from is None else None,
        }

    def _options_of_each(self) -> tuple[Mapping[str, str] | None, Mapping[str, str] | None]:
        """Returns the `storage_options` for `storage_path` and for `restore_from`. If one path is a bucket and the
        other a folder, only the bucket gets them."""
        own, source = (
            isinstance(path, str) and "://" in path and not path.lower().startswith("file:")
            for path in (self.storage_path, self.restore_from)
        )
        return self.storage_options if own or not source else None, self.storage_options if source else None


def _point_text(point: RestorePoint | None) -> str | None:
    """Returns a restore point's name unchanged, or its time in UTC: the nodes may not be in the caller's time zone."""
    try:
        if isinstance(point, str):
            with suppress(ValueError):
                point = datetime.fromisoformat(point)
        elif isinstance(point, int | float) and not isinstance(point, bool):
            point = datetime.fromtimestamp(point, UTC)
        if isinstance(point, datetime):
            return point.astimezone(UTC).isoformat()
    except (ValueError, OverflowError, OSError) as failure:
        raise ConfigError(
            f"restore_point={point!r} is not a valid time ({failure}): give a datetime, or seconds since 1970"
        ) from None
    if point is None or isinstance(point, str):
        return point
    raise ConfigError(f"restore_point must be a restore point's name, a datetime or seconds since 1970, not {point!r}")


def data_root(data_dir: str | None, runtime_env: Mapping[str, Any] | None = None) -> str | None:
    """Expands the variables in `data_dir` that come from a runtime environment, so that every job gets the same path.

    Members do not inherit this job's variables, and other jobs do not have the members' variables.
    """
    variables = {
        name: value
        for environment in (inherited_environment(), runtime_env or {})
        for name, value in (environment.get("env_vars") or {}).items()
    }
    return root_without(variables, data_dir)


def run_root(record_dir: str | None) -> str | None:
    """Returns `record_dir` as an absolute path, valid in any process on this machine."""
    return None if record_dir is None else os.path.abspath(os.path.expanduser(os.path.expandvars(record_dir)))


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
                lines.append("settings: the size and session limits differ from those which the group was created with")
        elif name == "runtime_env" and value != running[name]:
            names = ", ".join(_differing_names(value or {}, running[name] or {})) or "form"
            lines.append(f"runtime_env: the given and the {found_as} one differ in {names}")
        elif name not in ARCHIVE_SETTINGS and value != running[name]:
            lines.append(f"{name}: given {value!r}, {found_as} {running[name]!r}")
    return lines


def _differing_names(given: Mapping[str, Any], running: Mapping[str, Any]) -> list[str]:
    """Returns the names of the fields and variables that differ. Omits the values, which may be credentials."""
    one, other = ({**each, "env_vars": None, **(each.get("env_vars") or {})} for each in (given, running))
    return sorted(name for name in one.keys() | other.keys() if one.get(name) != other.get(name))
