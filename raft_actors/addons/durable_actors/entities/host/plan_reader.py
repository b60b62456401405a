"""Keeps what a host knows of its collection's plan (collection_keys.py): above all, whether the plan names it.

The hosts that one deployment starts are a *generation*, with a random name. The deployment then writes a plan with that
generation and a list of the earlier ones. The plan *names* the hosts of its own generation, which are the *successors*
of the earlier hosts. So a host is in one of four states:

                                               is_serving    is_replaced    has_served    was_deployed
    new, and its plan is not written yet       no            no             no            no
    named by the plan                          yes           no             yes           yes
    replaced by a later deployment             no            yes            yes           yes
    restarted by Ray after its replacement     no            yes            no            yes

A host in the last state has no entities, so host_actor.py ends it early if it holds resources.

A host that the plan does not name forwards its calls, but only by a plan that was just read. With cached plans, two
hosts could each take the other for the present one, and pass a call back and forth. In an outage, a host therefore
forwards only to its successors, and otherwise keeps its calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from raft_actors.addons.durable_actors.collection_keys import PLANS, CollectionPlan
from raft_actors.addons.durable_actors.entities.host.shared_services import SharedServices
from raft_actors.errors import RaftActorsError

PLAN_TIMEOUT_S: Final = 2.0


class PlanReader:
    """Only the host's event loop uses this object."""

    def __init__(
        self,
        name: str,
        own: CollectionPlan,
        shared: SharedServices,
        clock: Callable[[], float],
        on_read: Callable[[], None],
    ) -> None:
        """`own`: the plan of the host's own deployment. `on_read`: called after each read that succeeds."""
        self.own: Final = own
        self.present: CollectionPlan | None = own
        """The plan by which the host routes its calls. None: the store has none."""
        self.is_serving = False
        """Whether the last plan that was read names the host."""
        self.has_served = False
        """Whether this process has ever read a plan that names the host."""
        self.was_deployed = False
        """Whether any plan has named the host. Unlike `has_served`, also true if the host has restarted after its
        replacement, and finds itself among the plan's earlier generations."""
        self._key = PLANS + name
        self._shared = shared
        self._clock = clock
        self._on_read = on_read
        self._since_s = clock()
        """When `is_serving` has changed last."""
        self._begun_count = 0
        """How many reads have begun."""
        self._reading = asyncio.Lock()

    @property
    def is_replaced(self) -> bool:
        return self.was_deployed and not self.is_serving

    @property
    def is_grace_period_over(self) -> bool:
        """Whether `graceful_shutdown_timeout_s` has passed since the deployment that has named or replaced the host.

        A replaced host then gives up even its busy entities. A named host then restarts an earlier one that hangs."""
        timeout_s = 0 if self.present is None else self.present.graceful_shutdown_timeout_s
        return timeout_s is not None and self._clock() >= self._since_s + timeout_s

    async def read(self) -> None:
        """Returns after a read that has begun after this call. Calls that arrive together share one read. An outage
        raises nothing, because it reaches the user in other ways."""
        # Other calls may rely on this read, so a cancellation of this call must not end it.
        await asyncio.shield(self._read_unless_begun(self._begun_count))

    async def _read_unless_begun(self, begun_count_at_arrival: int) -> None:
        async with self._reading:
            if self._begun_count > begun_count_at_arrival:
                return  # another call has made a whole read while this one waited for the lock
            self._begun_count += 1
            try:
                self._adopt(await asyncio.to_thread(self._read_blocking))
            except RaftActorsError:
                knows_successor = self.present is not None and self._is_among(self.present.earlier)
                if not knows_successor:
                    self.present = self.own  # by its own plan, the host runs its calls itself

    def _read_blocking(self) -> CollectionPlan | None:
        value = self._shared.connection().store.get(self._key, None, timeout_s=PLAN_TIMEOUT_S)
        return None if value is None else CollectionPlan.decode(value)

    def _adopt(self, plan: CollectionPlan | None) -> None:
        is_serving = plan is not None and plan.generation == self.own.generation
        if is_serving != self.is_serving:
            self._since_s = self._clock()
        self.present = self.own if is_serving else plan
        self.is_serving = is_serving
        if is_serving:
            self.has_served = True
        if plan is not None and self._is_among(plan.generations):
            self.was_deployed = True
        self._on_read()

    def _is_among(self, generations: Iterable[tuple[str, int]]) -> bool:
        """Whether the host's generation is one of these, each of which comes with its number of hosts."""
        return any(generation == self.own.generation for generation, _ in generations)
