"""Schedules an application's restore of a snapshot: each slice crosses the socket, and may be lost or late.

An interrupted restore starts over.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId
from raft_actors.protocol.application_messages import Restore
from raft_actors.protocol.slices import Slice
from tests.simulation.group.application import Download
from tests.simulation.group.steps import Step
from tests.simulation.sim.link import Link

if TYPE_CHECKING:
    from tests.simulation.sim.server import ServerProcess

SLICE_TIMEOUT_US = 2_000_000


class Restoring:
    """The restore of one server process."""

    def __init__(self, server: ServerProcess) -> None:
        self._server = server
        self._world = server.member.world
        self._asked = 0
        """The number of the latest slice request."""
        self._download: Download | None = None

    def begin(self, link: Link, news: Restore) -> None:
        """The peer says which snapshot to continue from."""
        asker = DirectoryId(self._world.rng.randbytes(DIRECTORY_ID_BYTES))
        self._download = Download(news, asker, self._world.options.config.snapshot_slice_bytes_max)
        self._ask(link, by_reference=True)

    def stop(self) -> None:
        """The link is gone; there will be another one, and perhaps another snapshot."""
        self._download = None
        self._asked += 1

    def _ask(self, link: Link, *, by_reference: bool) -> None:
        assert self._download is not None, "nothing is being read"
        self._asked += 1
        request = replace(self._download.request, by_reference=by_reference)
        link.to_peer(link.peer.application_reads_slice, link, self._asked, request)
        self._world.timeline.after(SLICE_TIMEOUT_US, self._server, self._is_late, link, self._asked)

    def _is_late(self, link: Link, asked: int) -> None:
        if asked == self._asked:
            link.close()

    def arrives(self, link: Link, asked: int, by_reference: bool, found: tuple[Slice, bytes] | None) -> None:
        """The slice that was asked for; None: that snapshot is gone."""
        if link is not self._server.link or asked != self._asked:
            return
        if found is None:
            self._world.count("snapshot gone while an application read it")
            link.close()
        elif by_reference and self._world.loses_a_reference():
            self._ask(link, by_reference=False)
        else:
            self._take(link, *found)

    def _take(self, link: Link, slice_: Slice, data: bytes) -> None:
        assert self._download is not None, "nothing is being read"
        is_last = self._download.take(slice_, data)
        self._world.snapshot_step(Step.RESTORING, self._server.member)
        if not is_last:
            self._ask(link, by_reference=True)
            return
        self._asked += 1
        self._world.timeline.after(self._world.socket_us(work=True), self._server, self._restore, link, self._asked)

    def _restore(self, link: Link, asked: int) -> None:
        if link is not self._server.link or asked != self._asked:
            return
        assert self._download is not None, "nothing was read"
        self._server.restore(self._download.settings, self._download.state)
        self.stop()
        self._server.attach(link)
