"""The rig's link between a peer and its application: the peer's messages wait in a list, and answers arrive at once."""

from __future__ import annotations

from dataclasses import replace

from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId, LogIndex
from raft_actors.peer.delivery.feed import ApplyCall
from raft_actors.peer.environment import ApplyDone
from raft_actors.protocol.application_messages import AskSlice, LeadershipLost, ProposeRejection, Restore
from raft_actors.server.snapshot_download import SnapshotDownload
from tests.simulation.group.administration import AdministeredPeer

RESTORE_BYTES = 100
"""The slice size for a restore, small enough that a snapshot has several slices."""


class DirectLink:
    """Implements `LinkToServer` for one peer process. A message goes to the application that runs at its turn."""

    def __init__(self, peer: AdministeredPeer) -> None:
        self.waiting: list[tuple[ApplyCall, ApplyDone] | LeadershipLost | AskSlice] = []
        self.leadership_lost = self.ask_slice = self.waiting.append
        self._peer = peer
        self._member = peer.member

    def apply(self, call: ApplyCall, done: ApplyDone) -> None:
        self.waiting.append((call, done))

    def caught_up(self, index: LogIndex) -> None:
        if self._member.applier is not None:
            self._member.applier.peer_caught_up(index)

    def proposal_rejected(self, number: int, rejection: ProposeRejection) -> None:
        if self._member.applier is not None:
            self._member.applier.proposal_rejected(number, rejection)

    def close(self) -> None:
        if self._member.application is not None:
            self._member.application.detach()

    def deliver(self) -> None:
        """Has the application handle the oldest message, and the peer its answer."""
        application = self._member.application
        match self.waiting.pop(0):
            case call, done:
                done(None if application is None else application.apply(call))
            case LeadershipLost() as news if application is not None:
                application.leadership_lost(news)
            case AskSlice() as asked if application is not None:
                self._peer.transfers.given(asked, application.give_slice(asked))

    def download(self, news: Restore) -> list[memoryview]:
        """Reads the whole snapshot that the peer has named."""
        download, chunks = SnapshotDownload(news, DirectoryId(bytes(DIRECTORY_ID_BYTES)), 0.0), []
        while not download.is_complete:
            found = self._peer.slices.read(replace(download.request(), bytes_max=RESTORE_BYTES))
            assert found is not None, f"the peer lacks the snapshot that it named: {news}"
            chunks += download.arrived(found[0], memoryview(found[1]))
            download.advance(found[0], 0.0)
        return chunks
