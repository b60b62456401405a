"""The node losses: which nodes each loss takes, and the wait until the store is whole again.

The head is never lost, but the leader and the keeper may be on it. A loss that aims at such a leader first transfers
leadership to a worker node. The keeper cannot be moved, so its process is killed during the loss instead. Apart from
that transfer, which only makes a loss worse, the campaign changes nothing in the store's membership.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Final

import psutil

from raft_actors import kv
from tests.campaigns.churn.counter import STORE
from tests.campaigns.churn.verdict import why_not_whole
from tests.support.cluster.isolated_cluster import Cluster
from tests.support.cluster.machines import HEAD
from tests.support.cluster.world import eventually

DRAINS: Final = ("drain", "drain-pair")
KILLS: Final = ("kill", "silent-kill")
DEFAULT_KINDS: Final = ("drain", "kill", "drain-pair")
TARGETS: Final = ("leader", "keeper", "any member")
NOTICE_S: Final = 30.0
POLL_S: Final = 0.5
KEEPER_KILL_S_MAX: Final = 4.0
"""The keeper is killed at a random time up to this long into the loss, so that it may be in the middle of a move."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Loss:
    """A loss that has been played. Times are those of `time.monotonic_ns`."""

    kind: str
    nodes: Sequence[str]
    victims: Sequence[str]
    """What was lost besides members: "leader", "keeper's node", "keeper's process", "durable actor"."""
    began: int
    ended: int
    """When the nodes were gone and the store was whole, or when the wait for that ran out."""
    whole_after_s: float
    """From the notice or the kill. After a drain, the store may be whole before the nodes are gone."""
    problem: str | None
    """Why the store was not whole when the wait ran out."""


def schedule(kinds: Sequence[str], targets: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yields the kind and the target of each loss, without end. Each combination comes up before any is repeated."""
    rounds_and_places = (divmod(number, len(kinds)) for number in itertools.count())
    return ((kinds[place], targets[(round_ + place) % len(targets)]) for round_, place in rounds_and_places)


class Losses:
    """Plays losses on a store that is whole."""

    def __init__(self, cluster: Cluster, rng: Random, whole_within_s: float) -> None:
        self._cluster, self._rng, self._whole_within_s = cluster, rng, whole_within_s
        self._lost: set[str] = set()
        self._machines = 1
        eventually(lambda: self._problem() is None, whole_within_s)
        self._machines = len({member.node for member in kv.status(STORE).members})

    def aim_at_leader(self) -> None:
        """Makes a member on a worker node the leader, unless one is the leader already."""

        def leader_is_on_a_worker() -> bool:
            status = kv.status(STORE)
            on_workers = [member.id for member in status.members if member.node != HEAD]
            if status.leader not in on_workers:
                kv.membership(STORE).move_leader(self._rng.choice(on_workers))
            return status.leader in on_workers

        eventually(leader_is_on_a_worker, self._whole_within_s)

    def play(self, kind: str, target: str) -> Loss:
        """Plays one loss, and waits until its nodes are gone and the store is whole."""
        status = kv.status(STORE)
        leader_node = next((member.node for member in status.members if member.id == status.leader), None)
        keeper_node, keeper = eventually(lambda: next(self._cluster.actor_processes("Keeper"), None))
        candidates = sorted({str(member.node) for member in status.members} - {HEAD})
        self._rng.shuffle(candidates)
        candidates.sort(key=lambda node: node != {"leader": leader_node, "keeper": keeper_node}.get(target))
        count = 2 if kind == "drain-pair" else 1
        assert len(candidates) >= count, f"a {kind} needs members on {count} worker nodes: {status.members}"
        nodes = candidates[:count]
        victims = {
            "leader": leader_node in nodes,
            "keeper's node": keeper_node in nodes,
            "keeper's process": target == "keeper" and keeper_node not in nodes,
            "durable actor": any(node in nodes for node, _ in self._cluster.actor_processes("DurableCounter")),
        }
        self._lost.update(nodes)
        began = time.monotonic_ns()
        with ThreadPoolExecutor() as pool:  # a slow answer of `status` must not extend the notice
            faults = [pool.submit(self._take_nodes, kind, nodes)]
            if victims["keeper's process"]:
                faults.append(pool.submit(_kill_later, keeper, self._rng.uniform(0, KEEPER_KILL_S_MAX)))
            whole_at, problem = self._wait_until_whole(faults)
        return Loss(
            kind=kind,
            nodes=nodes,
            victims=[name for name, is_lost in victims.items() if is_lost],
            began=began,
            ended=time.monotonic_ns(),
            whole_after_s=(whole_at - began) / 1e9,
            problem=problem,
        )

    def _take_nodes(self, kind: str, nodes: Sequence[str]) -> None:
        if kind in DRAINS:
            self._cluster.drain(*nodes, notice_s=NOTICE_S)
        else:
            self._cluster.kill(*nodes, silently=kind == "silent-kill")

    def _wait_until_whole(self, faults: Sequence[Future[None]]) -> tuple[int, str | None]:
        """Returns since when the store has been whole, or else the present time and why the store is not whole."""
        deadline_s = time.monotonic() + self._whole_within_s
        whole_at: int | None = None
        while True:
            faults_are_over = all(fault.done() for fault in faults)
            problem = self._problem()
            whole_at = None if problem else whole_at or time.monotonic_ns()
            if faults_are_over and (problem is None or time.monotonic() > deadline_s):
                for fault in faults:
                    fault.result()  # raises what the fault has raised
                return whole_at or time.monotonic_ns(), problem
            time.sleep(POLL_S)  # `eventually` polls so often that it would load the members

    def _problem(self) -> str | None:
        try:
            status = kv.status(STORE)
            slots = kv.membership(STORE).list() if status.has_quorum else []
        except kv.RaftActorsError as error:
            return f"{type(error).__name__}: {error}"
        return why_not_whole(status, slots, self._machines, self._lost)


def _kill_later(process: psutil.Process, delay_s: float) -> None:
    time.sleep(delay_s)  # part of the fault
    with suppress(psutil.NoSuchProcess):
        process.kill()
