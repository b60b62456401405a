"""`Several`: a group of Raft cores in which the test decides which messages are delivered.

The functions at the top build membership changes and leadership transfers, and pick their results out of the effects.
"""

from __future__ import annotations

from collections.abc import Iterable

from raft_actors.core.effects import ChangeRejected, ChangeStarted, Effect, SendReply, TransferEnded
from raft_actors.core.entries import Configuration, Entry, Member
from raft_actors.core.events import (
    AddMember,
    Change,
    ChangeRequested,
    Promote,
    RemoveMember,
    RemoveSlot,
    ReplyReceived,
    RequestReceived,
    TransferRequested,
)
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, LogIndex, Role
from tests.support.core.builders import SETTINGS, Peer, directory, only, restored, some


def add(member: int, *, wiped: int = 0) -> AddMember:
    return AddMember(member=Member(member_id=member, directory_id=directory(member, wiped=wiped), voter=False))


def promote(member: int) -> Promote:
    return Promote(directory_id=directory(member))


def add_empty_slot(member: int) -> AddMember:
    return AddMember(member=Member(member_id=member, directory_id=EMPTY_SLOT, voter=False))


def remove(member: int, *, keep_slot: bool = False) -> RemoveMember:
    return RemoveMember(directory_id=directory(member), keep_slot=keep_slot)


def remove_slot(member: int) -> RemoveSlot:
    return RemoveSlot(member_id=member)


def change(peer: Peer, wanted: Change, *, made_for: int | None = None) -> list[Effect]:
    """Requests a membership change, by default based on the peer's current configuration."""
    index = peer.state.configurations.in_force_index if made_for is None else LogIndex(made_for)
    return peer.do(ChangeRequested(now_ms=peer.now_ms, question_id=7, made_for=index, change=wanted))


def started(effects: Iterable[Effect]) -> ChangeStarted:
    return only(effects, ChangeStarted)


def rejected(effects: Iterable[Effect]) -> ChangeRejected:
    return only(effects, ChangeRejected)


def transfer(peer: Peer, to: DirectoryId | None = None) -> list[Effect]:
    """Requests a leadership transfer."""
    return peer.do(TransferRequested(now_ms=peer.now_ms, question_id=9, to=to))


def ended(effects: Iterable[Effect]) -> TransferEnded:
    return only(effects, TransferEnded)


class Several:
    """Peers by member id. A peer's writes become durable before its messages are delivered."""

    def __init__(
        self, members: Configuration, log: tuple[Entry, ...] = (), *, spare: Iterable[int] = (), term: int | None = None
    ) -> None:
        """Creates a peer with `log` for each member, and an empty peer outside the configuration for each `spare`."""
        listed = [member.member_id for member in members.members]
        self.peers = {
            member: restored(members=members, log=log if member in listed else (), member=member, term=term)
            for member in (*listed, *spare)
        }
        self._carried: dict[int, int] = dict.fromkeys(self.peers, 0)

    def __getitem__(self, member: int) -> Peer:
        return self.peers[member]

    def wait(self, ms: int) -> None:
        """Advances the clocks of all peers."""
        for peer in self.peers.values():
            peer.wait(ms)

    def carry(self, asker: int, *to: int) -> None:
        """Delivers the requests of `asker` to the members `to`, and the replies, until it is quiet. Others fail."""
        peer = self.peers[asker]
        for _ in range(100):
            peer.sync()
            requests, self._carried[asker] = peer.sent[self._carried[asker] :], len(peer.sent)
            if not requests:
                return
            for request in requests:
                if request.envelope.to not in to or request.envelope.to not in self.peers:
                    peer.fail(request)
                    continue
                target = self.peers[request.envelope.to]
                target.request_id += 1
                event = RequestReceived(now_ms=target.now_ms, request_id=target.request_id, envelope=request.envelope)
                answers = some(target.do(event), SendReply)
                target.sync()
                for answer in answers:
                    peer.do(ReplyReceived(now_ms=peer.now_ms, rpc_id=request.rpc_id, envelope=answer.envelope))
        raise AssertionError("a conversation without end")

    def beat(self, leader: int, *to: int) -> None:
        """Delivers two rounds of heartbeats. The second round announces what the first one committed."""
        for _ in range(2):
            self.peers[leader].beat()
            self.carry(leader, *to)

    def campaign(self, candidate: int, *voters: int) -> bool:
        """Lets any leader time out, then runs an election among the given members. Returns whether `candidate` won."""
        self.wait(SETTINGS.check_quorum_ms + 1)
        for member, peer in self.peers.items():
            if peer.state.role is Role.LEADER:
                peer.beat()
                self.carry(member)
        for _ in range(2):  # the first time it may only learn of a later term
            if not self.leads(candidate):
                self.peers[candidate].time_out()
                self.carry(candidate, *voters)
        return self.leads(candidate)

    def leads(self, member: int) -> bool:
        return self.peers[member].state.role is Role.LEADER

    def commit(self, member: int) -> int:
        return self.peers[member].state.commit_index
