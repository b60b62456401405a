"""Records when Ray considers which hosts dead. Such a host's member is gone even if its links work again."""

from __future__ import annotations

import threading
import time
from types import TracebackType
from typing import Final, Self

from ray.exceptions import RayError

from raft_actors.cluster.nodes import live_nodes
from tests.campaigns.chaos.members import rack_of
from tests.campaigns.netns.silence import Cuts, of_lost

POLL_S: Final = 0.5


class LostHosts:
    """A context manager that polls Ray's list of nodes."""

    def __init__(self, size: int) -> None:
        self._size = size
        self.history: list[tuple[float, Cuts]] = [(time.time(), frozenset())]
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._poll, name="lost hosts", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, failure: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._over.set()
        self._thread.join(10 * POLL_S)

    def _poll(self) -> None:
        while not self._over.wait(POLL_S):
            try:
                there = {node.labels.get("rack") for node in live_nodes()}
            except RayError:
                continue
            cuts = of_lost([host for host in range(self._size) if rack_of(host) not in there], self._size)
            if cuts != self.history[-1][1]:
                self.history.append((time.time(), cuts))
