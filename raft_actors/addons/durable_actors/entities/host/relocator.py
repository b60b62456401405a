"""Relocates a collection's hosts away from nodes on which they must not stay. Runs in a thread of host 0.

For example, a cloud gives 30 s of notice for the node of host 1, and Ray marks that node as draining. Host 0 sees the
mark within a second, and deploys new hosts with its own class and options. Ray starts none of them on a draining node.
The entities then pass to the new hosts as after `kv.entities(..., replace=True)` (host.py). That is a *relocation*.

Hosts that ask for no resource also relocate if one is *misplaced*: it runs on a node without a member of the store
(entities/placement.py), as after a restart.

The thread has a second duty. Suppose that a host of an earlier generation dies, and Ray finds no node for its restart.
After `GRACE_S`, the thread ends that host, so that no call keeps waiting for it.

A relocation is never needed for safety: without it, Ray restarts a host whose node has died. Only host 0 relocates the
hosts, so that two draining nodes do not start two sets of them.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Final

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, HostId, hosts_in
from raft_actors.addons.durable_actors.entities.placement import node_of, preferred_nodes, waits_for_process
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute, HostSpec
from raft_actors.addons.durable_actors.process.advice import LOG, logging_errors, warn_of_event
from raft_actors.client.timeouts import limit_s
from raft_actors.cluster.nodes import draining_nodes
from raft_actors.kv.errors import DurableActorError
from raft_actors.network.actors import head_timeout

POLL_S: Final = 1.0
"""Seconds between two questions to Ray's head about draining nodes."""
SURVEY_S: Final = 10.0
"""Seconds between two checks of all hosts, unless the draining nodes change."""
GRACE_S: Final = 30.0
"""Seconds for which a host may be in the wrong place, or a replaced host may restart. A member that restarts must not
cause a relocation."""
MARGIN_S: Final = 2.0
"""A relocation gives up this long before the node's deadline. Otherwise its new hosts could outlive it, and hold the
resources that Ray needs to restart the lost host."""


class Relocator:
    """Watches the hosts of one generation, for as long as the plan names them."""

    def __init__(
        self, route: CollectionRoute, plan: CollectionPlan, spec: HostSpec, is_serving: Callable[[], bool]
    ) -> None:
        """`plan` and `spec` (the class and the actor options): those of this host's own generation. `is_serving`:
        whether the stored plan still names that generation."""
        self._route = route
        self._plan = plan
        self._spec = spec
        self._is_serving = is_serving
        self._since_s: dict[HostId, float] = {}
        """For each host that was misplaced or restarting at the last survey: since when."""
        self._lock = threading.Lock()
        """Held during a survey and its relocation, so that `close` can wait for them."""
        self._closed = threading.Event()

    def close(self) -> None:
        """Ends `run`, and waits for a relocation under way. If the plan has changed, that relocation gives up within a
        second, and ends the hosts that it has started."""
        self._closed.set()
        with self._lock:
            pass

    def run(self) -> None:
        """Surveys the hosts every `SURVEY_S`, and whenever another node begins to drain. Returns after `close`."""
        known_draining: set[str] = set()
        due_s = -math.inf
        while not self._closed.wait(POLL_S):
            with logging_errors("check the nodes of the hosts", "a host of entities"), self._lock, head_timeout():
                # A relocation gives way while another process is starting hosts for a deployment.
                if not self._is_serving() or self._closed.is_set() or self._route.is_giving_way():
                    continue
                draining = draining_nodes()
                newly_draining = draining.keys() - known_draining
                if newly_draining or time.monotonic() >= due_s:
                    self.survey(draining)
                    known_draining = set(draining)
                    due_s = time.monotonic() + SURVEY_S

    def survey(self, draining: dict[str, float]) -> None:
        """Relocates the hosts if that is needed, and ends the replaced hosts that cannot restart. `draining`: the
        seconds that each draining node has left, by its id."""
        now_s = time.monotonic()
        *earlier, own = self._plan.generations
        nodes = {host: node_of(self._route.find(host)) for host in hosts_in(own)}
        misplaced = self._misplaced(nodes)
        restarting = [host for host in hosts_in(*earlier) if waits_for_process(self._route.find(host))]
        self._since_s = {host: self._since_s.get(host, now_s) for host in misplaced + restarting}
        overdue = {host for host, since_s in self._since_s.items() if now_s >= since_s + GRACE_S}
        # The calls and entities of a replaced host would wait for ever for a GPU that the cluster no longer has.
        self._route.end_hosts(overdue.intersection(restarting))
        notices_s = [draining[node] for node in nodes.values() if node in draining]
        if notices_s or overdue.intersection(misplaced):
            timeout_s = limit_s(self._spec.start_timeout_s)
            for notice_s in notices_s:
                if notice_s > 0:  # a node may outlast its deadline, as while Ray waits for its actors to end
                    timeout_s = min(timeout_s, notice_s - MARGIN_S)
            self._relocate(now_s + timeout_s)

    def _misplaced(self, nodes: dict[HostId, str | None]) -> list[HostId]:
        """Returns the hosts that run outside their preferred nodes. `nodes`: each host's node, if the host is alive."""
        preferred = preferred_nodes(self._route.store.group, self._spec.actor_options)
        if not preferred:
            return []
        return [host for host, node in nodes.items() if node is not None and node not in preferred]

    def _relocate(self, until_s: float) -> None:
        """Deploys new hosts, and gives up at the monotonic time `until_s`. After a failure, the next survey retries."""
        present, version = self._route.read_plan()
        if present is None or present.generation != self._plan.generation:  # this host has just been replaced
            return
        try:
            if self._route.deploy(self._plan, self._spec, present, version, until_s):
                LOG.info("the hosts of the entities %r have relocated to other nodes", self._route.name)
        except DurableActorError as failure:
            warn_of_event("the hosts could not relocate to other nodes, and try again: %s", str(failure))
