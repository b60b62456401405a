"""The implementation of `start`: creates or finds a group's keeper, and polls it until the members run.

The *keeper* is the named actor that creates and supervises a group's members (keeper/actor.py). Ray gives a name to one
actor only, so concurrent starts of one group share one keeper. This code runs in any driver, task or actor. It also
lists the running groups and asks their members for their status.

`_start_or_attach` is the main loop. Each poll returns a `StartProgress` (cluster/settings/options.py). The loop ends
when the group has started, the keeper rejects the start, failures persist (`Blocked`), or the deadline passes. If the
keeper exits meanwhile, `start_group` begins again with a new keeper. first_write.py then completes the start.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, Final, TypeAlias

import ray
from ray.exceptions import RayActorError, RuntimeEnvSetupError

from raft_actors._version import __version__
from raft_actors.client.discovery import RunningOptions, check_version
from raft_actors.cluster.caller.keeper_creation import could_not_be_made, create_keeper
from raft_actors.cluster.caller.member_work import MemberWork
from raft_actors.cluster.caller.shutdown import end_keeper
from raft_actors.cluster.caller.unused_arguments import unused_code, unused_requests
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.keeper.admission import nothing_to_recover_from
from raft_actors.cluster.keeper.advice import machine_stopped_advice
from raft_actors.cluster.members.actors import (
    MemberAnswers,
    ask_members,
    members_with_actors,
    peers_of,
    peers_were_made_with,
)
from raft_actors.cluster.members.placement import members_named
from raft_actors.cluster.phases import (
    AWAITING_NODES,
    RECOVERING,
    STARTING_KEEPER,
    STARTING_MEMBERS,
    STOPPED,
    SUPERVISING,
    PhaseReporter,
)
from raft_actors.cluster.recording.record_dir import check_record_dir
from raft_actors.cluster.settings.options import (
    DYNAMIC_SETTINGS,
    IN_THE_LOG,
    Began,
    GroupOptions,
    StartProgress,
    differences,
)
from raft_actors.common.failures import last_line
from raft_actors.config import ARCHIVE_SETTINGS
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, StartFailed, StartTimeout
from raft_actors.network import ray_internals
from raft_actors.network.actors import (
    ACTOR_DOWN,
    find_actor,
    get,
    group_names,
    head_timeout,
    require_ray,
    unknown_store,
)
from raft_actors.network.head import check_head
from raft_actors.network.names import check_group, keeper_name, recorder_name, shell_command
from raft_actors.protocol.application_messages import MACHINE_STOPPED

LOG: Final = logging.getLogger("raft_actors.cluster")

ASK_TIMEOUT_S: Final = 5.0
KEEPER_TIMEOUT_S: Final = 1.0
BLOCKED_S: Final = 2.0
"""Seconds for which failures must persist before a start raises. A failed member may just have been restarted."""
POLL_S: Final = 0.05
REJECTION_KEPT_S: Final = 5 * POLL_S
"""Seconds for which a keeper that rejected a start stays alive, so that concurrent callers also read the rejection."""


Progress: TypeAlias = Callable[[str], None]
"""The type of `on_progress`: a callback that receives one line of text whenever the progress changes.

The line is "PHASE" or "PHASE: DETAIL", such as "starting members: 2 of 3 ready". The phases of a start are, in this
order: "starting the keeper", "checking the archive", "restoring from the archive", "waiting for lost nodes",
"recovering from a lost majority", "starting members", "waiting for a leader" and "starting the recorder". A start skips
the phases that it does not need. The detail is meant for people, and its wording may change.
"""


def start_group(options: GroupOptions, given: Mapping[str, Any], deadline: Deadline, phases: PhaseReporter) -> Began:
    """Creates the group or attaches to it. The group may have no leader yet when this returns.

    Logs the placement risks of a new group. `given` holds the options that the caller passed explicitly. Raises
    `ConfigError`, `IncompatibleVersion`, `StartTimeout`, `StartFailed`, `NotFound` or `UnsupportedEnvironment`.
    """
    require_ray()
    ray_internals.require_essential_apis()
    if options.record_dir is not None and find_actor(recorder_name(options.group)) is None:
        check_record_dir(options.group, options.record_dir, deadline)  # the recorder starts only after the members
    given = {option: value for option, value in given.items() if option not in DYNAMIC_SETTINGS}
    options = replace(options, expected={option: value for option, value in given.items() if option in IN_THE_LOG})
    while True:
        try:
            return _start_or_attach(options, given, deadline, phases)
        except _KeeperEnded as ended:
            # The keeper's creator was killed before Ray finished creating it, or a shutdown is under way: retry.
            if deadline.has_passed:
                raise StartFailed(
                    f"store {options.group!r} did not start: its keeper (the actor that supervises the members) "
                    f"exited during the start ({ended}); another process may be shutting the store down, so try again",
                    retryable=True,
                ) from ended
            time.sleep(POLL_S)


class _KeeperEnded(Exception):
    """The keeper's actor has exited. The message gives the reason."""


def _start_or_attach(
    options: GroupOptions, given: Mapping[str, Any], deadline: Deadline, phases: PhaseReporter
) -> Began:
    """Polls one keeper until the group has started. Each answer is handled in this order:

    1. The keeper has rejected a start: kill the keeper, and raise its error. If the keeper was created with another
       caller's options, raise `_KeeperEnded` instead, so that this start gets a keeper of its own.
    2. The keeper runs with other options than the caller has `given`: raise `ConfigError`.
    3. The group has lost its majority with its nodes: ask the keeper for a recovery, and continue.
    4. The group has started: compare the options once more, log the warnings, and return.
    5. Failures persist, or the deadline has passed: raise `StartFailed` or `StartTimeout`.
    """
    if options.archive is None and given.keys() & ARCHIVE_SETTINGS and find_actor(keeper_name(options.group)) is None:
        raise _no_archive(given, f"store {options.group!r} is not running", "give its storage_path too")
    keeper, existed = _find_or_create_keeper(options, deadline, phases)
    running = _within(keeper.options.remote(), deadline, options.group, made_here=not existed)
    check_version(options.group, running["version"])
    first: StartProgress | None = None  # the keeper's first answer to this caller
    progress: StartProgress | None = None
    blocked, saw_recovery = Blocked(), False
    work = MemberWork(options.group)

    def ask(method: str) -> Any:
        return _within(getattr(keeper, method).remote(), deadline, options.group)

    while True:
        progress = _next_progress(keeper, options.group, deadline, progress)
        deadline.extend(progress["extension_s"])
        if progress["rejection"] is not None:
            request, rejection = progress["rejection"]
            time.sleep(REJECTION_KEPT_S)
            end_keeper(options.group, keeper)
            raise rejection if request == options.request() else _KeeperEnded(f"it rejected another start: {rejection}")
        # A keeper that has only just begun may still reject the start, and then creates no member.
        may_reject = progress["rounds"] <= 1 and not progress["problem"]
        # Fail early on other options. Those `IN_THE_LOG` are compared below, once the members have reported them.
        if not may_reject and differences(
            {name: given[name] for name in given.keys() - IN_THE_LOG}, running, options.application
        ):
            _check_options(options, given, running)
        first = first or progress
        saw_recovery = saw_recovery or progress["phase"] == RECOVERING
        if progress["phase"] == AWAITING_NODES and not may_reject:
            # Called only for its `ConfigError`. A recovery can lose writes, so a start that will fail must cause none.
            unused_requests(options, ask("options"), lambda: ask("rollbacks"), was_running=existed)
            keeper.request_recovery.remote()
        if progress["started"]:
            running = ask("options")
            if running["settings"] is not None:  # otherwise the keeper just restarted and has heard from no member
                _check_options(options, given, running)
                began, warnings = _outcome(first, progress, existed=existed, saw_recovery=saw_recovery)
                was_running = began == "running" or (existed and saw_recovery)
                unused = unused_requests(options, running, lambda: ask("rollbacks"), was_running=was_running)
                for warning in dict.fromkeys((*warnings, *unused, *unused_code(options, running))):
                    LOG.warning("store=%s %s", options.group, warning)
                return began
        # `Blocked` raises only after `evidence` has changed. While the keeper or a failed member retries, wait for the
        # next failure. Members that have stopped or crashed count no failures, so wait for the keeper's next check.
        is_retrying = progress["stuck"] or set(progress["failed"]) - {*progress["stopped"], *progress["crashes"]}
        evidence = progress["failure_count"] if is_retrying else progress["rounds"]
        blocked.raise_if_lasting(_why_blocked(options.group, progress), evidence)
        _report(phases, progress, work.poll(deadline))
        if deadline.has_passed:
            raise _timed_out(options.group, deadline, progress)
        time.sleep(POLL_S)


def _outcome(
    first: StartProgress, last: StartProgress, *, existed: bool, saw_recovery: bool
) -> tuple[Began, list[str]]:
    """Returns what the start has done, and the keeper's warnings for this caller.

    `first` and `last` are the keeper's first and last answers. `existed` says whether the keeper was already there.
    """
    if saw_recovery and last["loss"] is not None:
        return "recovered", [last["loss"], *last["warnings"]]
    if existed and (first["started"] or last["began"] == "resumed"):
        return "running", []
    if last["began"] == "created" and last["warnings"]:  # the risks of its placement: a healthy start logs one line
        return "created", [". Also, ".join(last["warnings"])]
    return last["began"], last["warnings"]


def _next_progress(keeper: Any, group: str, deadline: Deadline, last: StartProgress | None) -> StartProgress:
    """Polls the keeper. If the deadline passes during the call, the `last` answer says what the start waits for."""
    try:
        progress: StartProgress = _within(keeper.progress.remote(), deadline, group)
    except StartTimeout:
        if last is None:
            raise
        raise _timed_out(group, deadline, last) from None
    return progress


def _timed_out(group: str, deadline: Deadline, progress: StartProgress) -> StartTimeout:
    return StartTimeout(
        f"store {group!r} did not start {deadline.describe()} ({how_far(progress)}); it keeps "
        "trying: fix the cause, or shut it down",
        waiting_for=dict(progress["waiting_for"]),
    )


def _check_options(options: GroupOptions, given: Mapping[str, Any], running: RunningOptions) -> None:
    """Raises `ConfigError` if the options that the caller has `given` do not fit the `running` group."""
    if options.recovers_by_itself and running["storage_path"] is None:
        raise nothing_to_recover_from(options)
    if given.keys() & ARCHIVE_SETTINGS and running["storage_path"] is None:
        cure = "shut it down and start it with a storage_path"
        raise _no_archive(given, f"store {options.group!r} runs without one", cure)
    lines = differences(given, running, options.application)
    if not lines:
        return
    cure = "leave them out to attach to it"
    if any(not line.startswith("settings") for line in lines):
        cure += ", or shut it down first"
    if "members" in given and given["members"] != running["members"]:
        cure += (
            f"; {shell_command(options.group, 'member add')} and {shell_command(options.group, 'member remove')} "
            "change its members while it runs"
        )
    raise ConfigError(
        f"store {options.group!r} runs with other options ({'; '.join(lines)}): {cure}",
        differences=lines,
    )


def _no_archive(given: Mapping[str, Any], fact: str, cure: str) -> ConfigError:
    names = " and ".join(name for name in ARCHIVE_SETTINGS if name in given)
    return ConfigError(f"{names} can apply only to an archive, and {fact}: {cure}, or leave {names} out")


def _find_or_create_keeper(options: GroupOptions, deadline: Deadline, phases: PhaseReporter) -> tuple[Any, bool]:
    """Returns the group's keeper and whether it already existed. The first caller creates it."""
    for _ in range(100):
        if (found := find_actor(keeper_name(options.group))) is not None:
            return found, True
        phases.report(STARTING_KEEPER)
        found, was_made = create_keeper(_with_running_members_options(options, deadline), deadline, phases)
        if found is not None:
            return found, not was_made
        time.sleep(POLL_S)
    raise StartFailed(
        f"store {options.group!r} did not start: its keeper (the actor that supervises the members) can neither be "
        "created nor found; another process may be shutting the store down, so try again",
        retryable=True,
    )


def _with_running_members_options(options: GroupOptions, deadline: Deadline) -> GroupOptions:
    """Returns `options`, updated with the options of any members that are still running without a keeper.

    An interrupted shutdown can leave such members. With this caller's defaults, a new keeper would look for their data,
    and delete data, in the wrong directory.
    """
    while (made_with := peers_were_made_with(options.group, ASK_TIMEOUT_S)) is None:
        if not peers_of(options.group):
            return options
        if deadline.has_passed:
            raise StartFailed(
                f"store {options.group!r} has members without a keeper, probably from an interrupted shutdown, and "
                "none of them reports its data_dir: shut the store down first, then start it again"
            )
        time.sleep(POLL_S)
    member_rows(options.group)  # raises if the members run another release
    if options.has_user_class:
        LOG.warning(
            "store=%s its members are still running, and keep their class: if it has changed, shut the store down, "
            "and repeat this start",
            options.group,
        )
    if options.runtime_env is not None:
        LOG.warning("store=%s runtime_env does not apply to the members that are already running", options.group)
    return replace(
        options.without_requests(),  # a keeper restores nothing while members run
        must_exist=options.must_exist,
        expected=options.expected,
        config=made_with.config,
        faults=made_with.faults,
        data_dir=made_with.data_dir,
        allow_unsafe_data_dir=made_with.allow_unsafe_data_dir,
        open_storage=made_with.open_storage,
        archive=made_with.archive,
    )


def _within(ref: Any, deadline: Deadline, group: str, *, made_here: bool = False) -> Any:
    """Returns the result of a call to the keeper, and translates Ray's errors. `made_here` says whether this caller
    created the keeper."""
    check_head()  # the keeper may keep answering while it is itself waiting for Ray's head
    try:
        return get(ref, max(0.5, deadline.left_s))
    except ray.exceptions.GetTimeoutError:
        raise StartTimeout(
            f"store {group!r} did not start: Ray has not started its keeper actor in time; see `ray status` for "
            "missing nodes or resources, then try again"
        ) from None
    except RuntimeEnvSetupError as failure:  # the runtime_env given for the members
        raise could_not_be_made(group, last_line(failure)) from failure
    except ACTOR_DOWN as failure:
        has_raised = isinstance(failure, RayActorError) and failure.actor_init_failed
        if made_here and has_raised:  # another caller's keeper may fail where ours would not
            raise could_not_be_made(group, last_line(failure)) from failure
        raise _KeeperEnded(last_line(failure)) from failure


def _report(phases: PhaseReporter, progress: StartProgress, work: str = "") -> None:
    # This caller is still waiting: for the members' settings, or for the keeper that follows a stopped one.
    phase = {SUPERVISING: STARTING_MEMBERS, STOPPED: STARTING_KEEPER}.get(progress["phase"], progress["phase"])
    ready = "{} of {} ready".format(*progress["ready"]) if phase == STARTING_MEMBERS else None
    detail = "; ".join(filter(None, (ready, progress["problem"], work)))
    phases.report(phase, detail, reasons=each_reason_once(progress["waiting_for"]))


def how_far(progress: StartProgress) -> str:
    """Describes in one sentence what a start waits for."""
    waits = [each_reason_once(progress["waiting_for"]), progress["problem"], progress["advice"]]
    return "; ".join(filter(None, waits)) or "looking for its members"


def each_reason_once(reasons: Mapping[int, str]) -> str:
    """Groups members by reason. Two reasons are equal if they differ only in the member id in a path or actor name."""
    alike: dict[str, list[MemberId]] = {}
    for member_id, why in sorted(reasons.items()):
        alike.setdefault(re.sub(rf"(?<=[/:]){member_id}(?![\w.])", "<member>", why), []).append(MemberId(member_id))
    return "; ".join(
        f"each of {members_named(members)}: {why}" if members[1:] else f"member {members[0]}: {reasons[members[0]]}"
        for why, members in alike.items()
    )


class Blocked:
    """Fails a start once failures have blocked it for `BLOCKED_S` without a break, and then occur once more.

    The keeper reports a failure until the next attempt succeeds, so a reported failure may have a cause that is already
    fixed. Only a new occurrence shows that the cause remains.
    """

    def __init__(self) -> None:
        self._since_s: float | None = None
        """Since when the start has been blocked; None while it is not."""
        self._evidence: float | None = None

    def raise_if_lasting(self, error: StartFailed | None, evidence: float) -> None:
        """Raises `error` if the failure has lasted long enough.

        `error` is what blocks the start now, if anything. `evidence` changes each time the failure is observed again.
        """
        before, self._evidence = self._evidence, evidence
        if error is None:
            self._since_s = None
        elif self._since_s is None:
            self._since_s = time.monotonic()
        elif time.monotonic() - self._since_s >= BLOCKED_S and evidence != before:
            raise error


def _why_blocked(group: str, progress: StartProgress) -> StartFailed | None:
    if progress["stuck"]:
        return StartFailed(
            f"store {group!r} cannot start ({progress['stuck']}): it keeps trying, so fix the cause and start it "
            f"again, or run {shell_command(group, 'shutdown')}",
            waiting_for=dict(progress["waiting_for"]),
        )
    if not progress["failed"]:
        return None
    reasons = progress["waiting_for"] | progress["crashes"]
    return members_failed(
        group,
        {each: reasons.get(each, "it failed") for each in progress["failed"]},
        progress["stopped"],
        progress["advice"],
    )


def members_failed(group: str, reasons: Mapping[int, str], stopped: Collection[int], advice: str | None) -> StartFailed:
    """Returns the error for a start that these failed members block. Members in `stopped` need a manual restart."""
    by_hand = [member_id for member_id in sorted(reasons) if member_id in stopped]
    then = f"run {shell_command(group, 'restart-member', *by_hand)}" if by_hand else "start it again"
    shutdown = shell_command(group, "shutdown")
    if any(MACHINE_STOPPED in why for why in reasons.values()):
        # A restarted member would run the same code. The keeper's advice may date from before the members stopped.
        cure = machine_stopped_advice(group, [each for each, why in reasons.items() if MACHINE_STOPPED in why])
    else:
        cure = f"fix the cause, then {then}; to start it with other options or code, run {shutdown} first"
        cure += f"; {advice}" if advice else ""
    return StartFailed(
        f"store {group!r} cannot start without members that fail ({each_reason_once(reasons)}): {cure}",
        waiting_for=dict(reasons),
    )


def members_of(group: str) -> list[MemberId]:
    """Returns the members that currently have an actor, alive or restarting."""
    require_ray()
    check_group(group)
    return members_with_actors(group)


@head_timeout()
def groups() -> list[str]:
    """Names of all groups that run on this Ray cluster."""
    require_ray()
    return group_names()


def member_rows(group: str, timeout_s: float = ASK_TIMEOUT_S) -> list[MemberAnswers]:
    """Asks all members for their status in parallel. The list is empty if the keeper has created no member yet.

    Raises `UnknownStore` if the group has neither members nor a keeper, and `IncompatibleVersion` if peers answer but
    none of them runs this version.
    """
    members = members_of(group)
    if not members and find_actor(keeper_name(group)) is None:
        raise unknown_store(group)
    rows = ask_members(group, members, timeout_s)
    versions = [row.peer["version"] for row in rows if row.peer is not None]
    if versions and __version__ not in versions:
        check_version(group, versions[0])
    return rows


def waited_for(progress: StartProgress) -> dict[int, str]:
    """The members that the keeper waits for, and why."""
    problem = f"; {progress['problem']}" if progress["problem"] else ""
    return {member_id: why + problem for member_id, why in progress["waiting_for"].items()}
