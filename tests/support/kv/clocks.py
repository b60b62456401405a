"""Manual clocks for tests of leases: the test advances the holder's clock and the store's log time."""

from __future__ import annotations

import time

from raft_actors import kv
from raft_actors.common.clock import ClientRuntime, Step, Worker
from raft_actors.kv.calls import POLL_S
from raft_actors.kv.recipes import renewal
from tests.support.client.world import FakeServers


class Clocks:
    """The holder's clock and log time."""

    def __init__(self, servers: FakeServers) -> None:
        self.now_s = 1_000.0
        self.servers = servers
        self.store: kv.Client | None = None

    def pass_time(self, seconds: float, *, awake: bool = True) -> None:
        """Advances both clocks, and renews leases on the way.

        With `awake=False`, jumps as if the process were paused.
        """
        while seconds > 0:
            step_s = min(seconds, renewal.POLL_S) if awake else seconds
            seconds -= step_s
            self.now_s += step_s
            self.servers.group.stamp_ms += round(step_s * 1000)
            if awake:
                renewal._renewer._poll()
                if self.store is not None and self.servers.answering:
                    self.store.get("a")  # waits for the renewal, which is answered first

    def pass_outage(self, seconds: float) -> None:
        """Simulates an outage of the store, in which log time stops. Then waits until all leases are renewed."""
        self.servers.answering = False
        for _ in range(round(seconds / renewal.POLL_S)):
            self.now_s += renewal.POLL_S
            renewal._renewer._poll()
        time.sleep(1.1 * POLL_S)  # gives waiting callers time to poll
        self.servers.answering = True
        while any(lease.until_s < self.now_s for lease in renewal._renewer.held()):
            time.sleep(0.01)
            renewal._renewer._poll()


class ManualRenewer(renewal.ThreadedRenewer):
    """A lease renewer that polls only when the test calls it."""

    def __init__(self, clocks: Clocks) -> None:
        super().__init__(_HolderRuntime(clocks))

    def _step(self) -> None:
        pass


class _HolderRuntime(ClientRuntime):
    def __init__(self, clocks: Clocks) -> None:
        self._clocks = clocks

    def lease_clock_s(self) -> float:
        return self._clocks.now_s

    def start_polling(self, name: str, step: Step, delay_s: float) -> Worker:
        """Without the delay, so that no test waits for the thread's end."""
        return self.start(name, step)
