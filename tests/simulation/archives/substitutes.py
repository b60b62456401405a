"""Everything that is replaced so that the product's keeper and restorer run in a world: Ray, threads, time and chance.

Never:  a decision, or the order of two steps. `Keeper`, `ArchiveStart`, `Restorer` and `Reconciler` run unchanged, and
        so do the tasks that they send to the nodes. The data directories are real.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

import ray
from ray.exceptions import GetTimeoutError, RayError

from raft_actors.archive.bucket import complete
from raft_actors.archive.probes import on_node
from raft_actors.archive.reading import PointReader
from raft_actors.cluster import nodes
from raft_actors.cluster.keeper import actor, archive_start, reconciler, records
from raft_actors.cluster.nodes import RayNode
from raft_actors.cluster.restore import (
    attempt,
    decision,
    directory,
    other_archive,
    own_archive,
    probing,
    restorer,
    sources,
)
from raft_actors.core.types import MemberId
from raft_actors.errors import BucketError
from raft_actors.failures import Failures
from raft_actors.network import actors as network
from raft_actors.storage import inspection
from raft_actors.storage.files import Files
from tests.simulation.archives import processes
from tests.simulation.archives.bucket import URI
from tests.simulation.archives.processes import block_on, current_process, is_in_a_process
from tests.simulation.archives.ray_cluster import ListedActors, Machine, RayCluster

if TYPE_CHECKING:
    from tests.simulation.archives.world import World

RESTORE_MODULES: Final = (attempt, decision, directory, other_archive, own_archive, probing, restorer, sources)
MODULES: Final = (actor, archive_start, reconciler, records, nodes, network, inspection, *RESTORE_MODULES)
PROBE_TRIES: Final = 3
IDLE_S: Final = 60.0
"""Seconds between two checks of an idle keeper. The world wakes the keeper when a node comes or goes."""


@contextlib.contextmanager
def substituted(world: World) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for name, substitute in (_time_and_chance(world) | _ray_calls() | _bucket_calls(world)).items():
            users = [module for module in MODULES if hasattr(module, name)]
            assert users, f"the product no longer uses {name}"
            for module in users:
                stack.enter_context(mock.patch.object(module, name, substitute))
        for patch in (
            mock.patch.multiple(ray, wait=_wait, get=_get, kill=lambda handle: handle.process.kill(), cancel=_ignore),
            mock.patch.multiple(Files, sync=_ignore, sync_data=_ignore, allocate=_ignore, lock=_lock, close=_close),
            mock.patch.object(ray, "init", side_effect=AssertionError("a call to the real Ray has no substitute")),
            mock.patch.object(os, "urandom", world.rng.randbytes),
            # Fewer polls, which only cost time here.
            mock.patch.multiple(actor, START_INTERVAL_S=1.0, DRAIN_INTERVAL_S=IDLE_S),
            mock.patch.object(archive_start, "POLL_S", 1.0),
            mock.patch.object(reconciler, "PAUSE_S", (0.2, IDLE_S)),
        ):
            stack.enter_context(patch)
        yield


def _time_and_chance(world: World) -> dict[str, object]:
    clock = world.loop.time
    return {
        "time": SimpleNamespace(
            monotonic=clock, time=clock, time_ns=lambda: 1000 * _ray().cluster.now_us(), sleep=processes.sleep
        ),
        "threading": processes,
        "Random": lambda: world.rng,
        "DeadlineExtension": partial(archive_start.DeadlineExtension, clock),
        "Failures": partial(Failures, clock_s=clock),
    }


def _ray_calls() -> dict[str, object]:
    return {
        "ask_head": lambda question, once=False: question(),
        "slices": lambda timeout_s: [timeout_s],
        "read_from_head": lambda key: _ray().records.get(key, None),
        "write_to_head": lambda key, value: _ray().record(key, value),
        "runtime_context": lambda: SimpleNamespace(get_actor_id=lambda: _ray().keeper_id),
        "was_restarted": lambda: _ray().was_keeper_restarted,
        "about_this_cluster": lambda: {own_archive.SESSION: _ray().session},
        "live_nodes": lambda: _ray().nodes,
        "draining_nodes": dict,
        "this_node_id": lambda: getattr(current_process().machine, "node_id", None),
        "member_path": lambda data_dir, group, member_id: _machine().path_of(member_id),
        "run_on": lambda node, task, *arguments, once=False: _ray().run_on(node, task, arguments, changes=once),
        "there": lambda node_id: {"node_id": node_id},
        "RayRestorer": SimpleNamespace(
            options=lambda node_id: SimpleNamespace(remote=partial(_ray().create_restorer, node_id))
        ),
        "Actors": lambda options: ListedActors(_ray()),
        "members_with_actors": lambda group: sorted(_ray().actors),
        "ask_members": lambda group, members, timeout_s: _ray().ask_members(members),
        "ask_membership": _ask_membership,
        "peers_were_made_with": lambda group, timeout_s: next(iter(_ray().actors.values()), None),
        "preflight": lambda *_, **__: {},
        "MetricsExport": lambda *_: SimpleNamespace(is_read=bool, stop=_ignore),
        **dict.fromkeys(("ephemeral_scope", "kill_if_node_is_gone", "log_to_stderr", "end_forgotten"), _ignore),
    }


def _bucket_calls(world: World) -> dict[str, object]:
    return {
        "open_bucket": lambda *_, **__: _BlockingBucket(),
        "probe_from": _probe_from,
        "PointReader": partial(PointReader, limits=world.options.limits),
    }


def _ray() -> RayCluster:
    return current_process().ray


def _machine() -> Machine:
    machine = current_process().machine
    assert machine is not None, "the head has no data directory"
    return machine


def _ignore(*_: object, **__: object) -> None:
    """Does nothing."""


def _wait(references: Sequence[Any], *, timeout: float, num_returns: int = 1) -> tuple[list[Any], list[Any]]:
    assert num_returns == len(references), "the keeper waits for all of its calls"
    if not all(each.done() for each in references):
        block_on(partial(asyncio.wait, references, timeout=timeout))
    return [each for each in references if each.done()], [each for each in references if not each.done()]


def _get(reference: Any, timeout: float = 0) -> Any:
    if not _wait([reference], timeout=timeout)[0]:
        raise GetTimeoutError
    if isinstance(result := reference.result(), RayError):
        raise result
    return result


def _ask_membership(peers: Mapping[MemberId, Any]) -> object:
    processes.sleep(0.01)
    return next(filter(None, (handle.actor.membership() for handle in peers.values())), None)


class _BlockingBucket:
    """A bucket whose coroutines block their thread and never suspend, like those of a real bucket."""

    uri = URI

    def __getattr__(self, name: str) -> Callable[..., Any]:
        async def call(*arguments: Any, **keywords: Any) -> Any:
            return block_on(partial(getattr(_ray().cluster.connect(), name), *arguments, **keywords))

        return call


def _probe_from(here: RayNode, *_: object) -> None:
    """One read stands for the probe's dozen calls, because all nodes of a world see the same bucket."""
    for _attempt in range(PROBE_TRIES - 1):
        with contextlib.suppress(BucketError):
            complete(_BlockingBucket().get("probe"))
            return
    with on_node(probing.name_of(here)):
        complete(_BlockingBucket().get("probe"))


def _lock(files: Files, descriptor: int, lock: Callable[[Files, int], bool] = Files.lock) -> bool:
    """Notes the locks that the end of the current process must release. A member's files are of a subclass."""
    if is_in_a_process() and type(files) is Files:
        current_process().locked_files.add(descriptor)
    return lock(files, descriptor)


def _close(files: Files, descriptor: int) -> None:
    if is_in_a_process():
        current_process().locked_files.discard(descriptor)
    os.close(descriptor)
