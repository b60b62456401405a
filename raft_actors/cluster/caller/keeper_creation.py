"""Creates a group's keeper with the packages that it needs, and without the runtime environment of the caller's job.

The *keeper* is the actor that creates and supervises the members. lifecycle.py calls `create_keeper`, then polls it.
"""

from __future__ import annotations

import logging
import sys
import sysconfig
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import cache, partial
from importlib.metadata import packages_distributions
from typing import Any, Final

import ray

from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.keeper.actor import Keeper, keeper_actor_options
from raft_actors.cluster.members.actors import from_fragments, launch, packed
from raft_actors.cluster.nodes import preferably_on_the_head, prepare_probes, usable_node_ids
from raft_actors.cluster.phases import STARTING_KEEPER, PhaseReporter
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.cluster.shipping import release
from raft_actors.cluster.shipping.job_environment import call_outside_job
from raft_actors.cluster.shipping.packages import Package, all_nodes_have, environment_for_keeper, packages_of
from raft_actors.common.clock import TimeLimit
from raft_actors.common.failures import last_line
from raft_actors.errors import StartFailed, StartTimeout
from raft_actors.network.actors import create_or_find, find_actor, get, inherited_environment
from raft_actors.network.names import keeper_name
from raft_actors.network.priority import ask_nodes, with_priority_if_needed

LOG: Final = logging.getLogger("raft_actors.cluster")

PROCESS_S_MIN: Final = 10.0
"""The minimum timeout of the helper process in seconds, however little time its caller has left."""
READY_WORKERS_S: Final = 5.0
"""Seconds that a start waits for the answers of Ray's ready workers, before it takes the slower way."""
_installed: Final = cache(packages_distributions)
"""Installed distributions by import name. Cached, because it reads a file of each package."""
RAY_KEEPER: Final[Any] = ray.remote(from_fragments(Keeper))


def create_keeper(options: GroupOptions, deadline: Deadline, phases: PhaseReporter) -> tuple[Any, bool]:
    """Returns the keeper (None if it exited at once) and whether this call created it. Raises `StartTimeout`.

    A group belongs to the cluster, not to the job that starts it. Members inherit from the keeper, so only the keeper
    must be created without the job's environment. If a helper process does that (job_environment.py), the helper needs
    none of the user's packages, because it never unpickles the options.

    The keeper does get the packages that a node lacks, as this process has them, because many nodes have only Ray.
    """
    archives = [each.storage_path for each in (options.archive, options.restore_from) if each is not None]
    for_buckets = any("://" in path and not path.startswith("file:") for path in archives)
    packages = packages_of(options.machine, options.open_storage, for_buckets=for_buckets)
    key = release.upload()
    arguments = packed(replace(options, release_key=key))
    create = partial(_created, options.group, key, arguments, options.runtime_env, packages)
    report = partial(phases.report, STARTING_KEEPER)
    if inherited_environment():
        was_made, sent = _create_in_helper_process(options.group, create, deadline, report)
        keeper = find_actor(keeper_name(options.group))
    else:
        keeper, was_made, sent = create(deadline, report)
        warn_of_loose_code(options.machine, sent)
    if sent:
        LOG.info("store=%s sent %s to the members, because a node lacks them", options.group, ", ".join(sent))
    return keeper, was_made


def warn_of_loose_code(machine: object, sent: Collection[str] = ()) -> None:
    """Warns if the state machine's module is neither installed nor among the packages that were `sent`.

    Even without a runtime environment, Ray puts the script's folder and the current folder on each actor's import path.
    A module in one of those folders can be imported only while the actor's node has that folder.
    """
    module = sys.modules.get(getattr(machine, "__module__", "__main__"))
    top = "__main__" if module is None else module.__name__.partition(".")[0]
    file = getattr(module, "__file__", None) or ""
    if top in ("__main__", "raft_actors", *sent) or file.startswith(sysconfig.get_path("purelib")):
        return
    if top not in _installed():
        LOG.warning(
            "the state machine's module %s is not installed: a member can restart only on a node that has this file "
            "at the same path; install the module on every node, or define the state machine in the script itself",
            file or top,
        )


def could_not_be_made(group: str, why: str) -> StartFailed:
    """Returns the error for a keeper that could not be created, typically because its node lacks a package."""
    return StartFailed(
        f"store {group!r}: its keeper actor could not be created ({why}); a store does not inherit the environment of "
        "the job that starts it, and gets only raft-actors and the state machine's own package: install what these "
        "import on every node of the cluster, or pass it in runtime_env="
    )


def _created(
    group: str,
    release_key: str,
    options: bytes,
    runtime_env: dict[str, Any] | None,
    packages: list[Package],
    deadline: Deadline,
    report: Callable[[str], None],
) -> tuple[Any, bool, list[str]]:
    """Returns the keeper, whether this call created it, and the names of the packages that were sent with it."""
    node_ids = usable_node_ids()
    sent: list[str] = []
    if not runtime_env and _ask_ready_workers(packages, node_ids, deadline):
        prepare_probes(node_ids)
    else:
        runtime_env, sent = environment_for_keeper(packages, node_ids, runtime_env or {}, deadline, report)
    actor_options = keeper_actor_options(group) | preferably_on_the_head()  # anywhere else it keeps a node from idling
    actor_options |= {"runtime_env": runtime_env} if runtime_env else {}
    actor_options = with_priority_if_needed(actor_options)
    made = RAY_KEEPER.options(**actor_options)
    keeper, was_made = create_or_find(keeper_name(group), lambda: launch(made, release_key, options))
    return keeper, was_made, sent if was_made else []


def _ask_ready_workers(packages: list[Package], node_ids: list[str], deadline: Deadline) -> bool:
    """Asks a worker without a runtime environment on each node for its niceness and its packages. Returns whether
    all nodes have answered that they lack nothing.

    Ray keeps such workers ready, but by default at a low priority. So they get little time, in case they starve.
    """
    timeout_s = min(READY_WORKERS_S, deadline.left_s / 2)
    limit = TimeLimit(timeout_s)
    ask_nodes(node_ids, timeout_s)
    return all_nodes_have(packages, node_ids, limit.left_s)


def _create_in_helper_process(
    group: str, create: Callable[..., tuple[Any, bool, list[str]]], deadline: Deadline, report: Callable[[str], None]
) -> tuple[bool, list[str]]:
    """Creates the keeper from a short-lived helper process. Returns whether the helper created it, and the names of
    the packages that were sent with it."""

    def create_and_wait(deadline: Deadline, report: Callable[[str], None]) -> tuple[bool, list[str]]:
        """Runs in the helper process."""
        keeper, was_made, sent = create(deadline, report)
        if was_made:  # until the keeper answers, Ray would discard it when its creator exits
            try:
                get(keeper.options.remote(), deadline.left_s + PROCESS_S_MIN)  # the caller's timeout comes first
            except ray.exceptions.RayError as failure:
                raise could_not_be_made(group, last_line(failure)) from failure
        return was_made, sent

    def timed_out(installing: str) -> StartTimeout:
        return StartTimeout(
            f"store {group!r} did not start: its keeper actor was not created within {deadline.timeout_s:.0f} s "
            f"({installing or 'check `ray status`'}); try again"
        )

    return call_outside_job(
        create_and_wait,
        deadline,
        timed_out=timed_out,
        failed=partial(could_not_be_made, group),
        report=report,
        timeout_s_min=PROCESS_S_MIN,
    )
