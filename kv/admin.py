"""Starting, finding, inspecting and stopping a store: `kv.start`, `connect`, `status`, `membership`, `shutdown`.

Never:  what keeps a group alive (raft_actors/cluster), single operations (kv/client.py).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.application import settings as application_settings
from raft_actors.cluster.group import MemberStatus, group_status, recorder_of, start_and_write
from raft_actors.cluster.lifecycle import Progress, group_options, ignore_progress, may_have_faults
from raft_actors.cluster.membership import Members
from raft_actors.cluster.options import MEMBERS_DEFAULT, GroupOptions, data_root, run_root
from raft_actors.cluster.shutdown import stop_group
from raft_actors.kv.client import Client
from raft_actors.kv.config import Config, decode_settings
from raft_actors.kv.server.actor import KVServer
from raft_actors.kv.server.machine import KVMachine
from raft_actors.network.actors import head_timeout
from raft_actors.network.names import check_group
from raft_actors.storage.wal import FileStorage

LOG: Final = logging.getLogger("raft_actors.kv")

TIMEOUT_S: Final = 5.0

A_STORE: Final[dict[str, Any]] = {
    "machine": KVMachine.from_settings,
    "application": KVServer,
    "open_storage": FileStorage.open,
}
"""Options that make a group a store."""


def store_options(
    name: str,
    config: Config,
    *,
    data_dir: str | None,
    placement: Sequence[Mapping[str, str]] | None = None,
    record_dir: str | None = None,
    runtime_env: dict[str, Any] | None = None,
    **others: Any,
) -> GroupOptions:
    """Options of the group that is this store; the arguments are those of `start`."""
    return GroupOptions(
        **A_STORE,
        group=name,
        config=config.raft,
        data_dir=data_root(data_dir, runtime_env),
        placement=None if placement is None else tuple(placement),
        allow_unsafe_data_dir=config.allow_unsafe_data_dir,
        settings=config.settings(),
        record_dir=run_root(record_dir),
        runtime_env=runtime_env,
        **others,
    )


def start(
    name: str = "default",
    *,
    members: int | None = None,
    data_dir: str | None = None,
    placement: Sequence[Mapping[str, str]] | None = None,
    config: Config | None = None,
    record_dir: str | None = None,
    faults: bool = False,
    allow_pickle: bool = True,
    replace_after_s: float | None = None,
    must_exist: bool = False,
    runtime_env: dict[str, Any] | None = None,
    start_timeout_s: float = 60.0,
    on_progress: Progress = ignore_progress,
) -> Client:
    """Start the store `name` on the connected Ray cluster, or attach to it; returns after one committed write.

    members: 3 by default. data_dir: root of the data directories, expanded on each member's node; by default
    `$RAFT_ACTORS_HOME` or `~/.raft_actors`, with `<name>/<member>` below. Existing data is found and resumed.
    placement: one label selector per member; by default the members are spread over the machines and pinned to their
    addresses. record_dir: record this store's run there. replace_after_s: seconds of silence after which an empty
    directory automatically replaces a member, on its node or on one without a member; at most a minority is replaced,
    and by default none. faults: let `raft_actors.faults.connect` cut the store's links and kill its processes, which it
    cannot do otherwise. runtime_env: Ray's runtime environment for the members, which do not inherit this job's. An
    explicit option that differs from the running store's raises `OptionsDiffer`. must_exist: if neither the store nor
    its data is found, leave nothing behind and raise `NothingToResume`, which lists the places searched. on_progress:
    called with a sentence whenever the state of the start changes.

    The client's `began` is "created", "resumed" (data existed) or "running". Failures that a new store would not
    survive are logged as warnings. Also raises `RayNotInitialised`, `InvalidName`, `ConfigError`, `VersionDiffers`,
    `UnsupportedSystem`, `HeadUnreachable`, `StartTimeout` (says which member waits for what), and `StartFailed` within
    seconds if a node cannot hold a new member, or if the keeper or too many members fail. A start that is refused for
    its options or its `data_dir` leaves nothing running.
    """
    check_group(name)
    options = store_options(
        name,
        config or Config(),
        members=MEMBERS_DEFAULT if members is None else members,
        data_dir=data_dir,
        placement=placement,
        record_dir=record_dir,
        replace_after_s=replace_after_s,
        faults=faults,
        must_exist=must_exist,
        runtime_env=runtime_env,
    )
    passed = {
        "members": members,
        "data_dir": data_dir,
        "placement": placement,
        "record_dir": record_dir,
        "replace_after_s": replace_after_s,
        "faults": faults or None,
        "runtime_env": runtime_env,
        "config": config,
        "settings": None if config is None or config.settings() == Config().settings() else config,
        "allow_unsafe_data_dir": config,
    }
    with head_timeout(start_timeout_s):
        began = start_and_write(options, passed, start_timeout_s, on_progress)
        client = connect(name, allow_pickle=allow_pickle, connect_timeout_s=start_timeout_s)
    client.began = began
    return client


def connect(
    name: str = "default",
    *,
    connect_timeout_s: float = 5.0,
    timeout_s: float = TIMEOUT_S,
    allow_pickle: bool = True,
    label: str | None = None,
) -> Client:
    """A client of the running store `name`, from any driver, task or actor.

    timeout_s: the default timeout of an operation. label: this client's name in a recorded run and to a fault injector.
    Raises `UnknownGroup`, `RayNotInitialised`, `HeadUnreachable`, and `RecorderSilent` if a recorded run would miss
    this client's operations.
    """
    check_group(name)
    with head_timeout(connect_timeout_s):
        running = group_options(name, connect_timeout_s)
        settings = bytes.fromhex(running.get("settings") or "")
        return Client(
            name,
            timeout_s=timeout_s,
            connect_timeout_s=connect_timeout_s,
            allow_pickle=allow_pickle,
            limits=decode_settings(application_settings.decode_settings(settings).machine) if settings else None,
            label=label,
            faults=may_have_faults(name, running),
            record=recorder_of(name, running, connect_timeout_s),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The members of a store, as each of them described itself a moment ago."""

    name: str
    members: tuple[MemberStatus, ...]

    @property
    def leader(self) -> int | None:
        """The member that leads the highest term, or None."""
        leaders = [member for member in self.members if member.role == "leader" and member.state == "running"]
        return max(leaders, key=lambda member: member.term).id if leaders else None

    @property
    def has_quorum(self) -> bool:
        """Whether there is a leader, and a majority of its voters are running in its term."""
        leads = next((member for member in self.members if member.id == self.leader), None)
        if leads is None or not leads.voters:
            return False
        following = {each.id for each in self.members if each.state == "running" and each.term == leads.term}
        return len(following.intersection(leads.voters)) > len(leads.voters) // 2

    @property
    def keeper_failure(self) -> str | None:
        """The exception that keeps repeating in the keeper, which brings members back and replaces them; or None."""
        return next((member.keeper_failure for member in self.members), None)

    def rows(self) -> list[dict[str, Any]]:
        """One dict for each member, for a table or a dataframe."""
        return [member.row() for member in self.members]


def status(name: str = "default") -> Status:
    """Asks every member for its status. Raises `UnknownGroup`, `RayNotInitialised`, `HeadUnreachable`."""
    return Status(name=name, members=group_status(name))


def membership(name: str = "default") -> Members:
    """The members of the running store, for changing them: `kv.membership().replace(2)`.

    Raises `InvalidName`, `RayNotInitialised`; its calls raise `MembershipError`s and `HeadUnreachable`.
    """
    return Members(name)


def shutdown(name: str = "default", *, delete_data: bool = False) -> None:
    """Stops every member and the keeper cleanly. The data stays, unless `delete_data` is set.

    Raises `UnknownGroup`, and `PeerFailed` with the failures that members had recorded; they are stopped regardless.
    After `HeadUnreachable` with the outcome "unknown" the store may be partly stopped: call again.
    """
    stop_group(name, delete_data=delete_data)
