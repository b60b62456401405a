"""An application that a test steps by hand: it calls the real `Applier`, without a server's timers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, cast

from raft_actors.core.types import LogIndex
from raft_actors.peer.delivery.feed import ApplyCall
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import AskSlice, Attached, ClusterId, Epoch, Restore, SliceRejected
from raft_actors.server.applier import ApplicationStopped, Applier
from raft_actors.server.settings import HostLimits, Ticket, decode_settings
from raft_actors.server.snapshot_sender import SnapshotSender
from raft_actors.simulation.member.surroundings import BaseMember
from raft_actors.simulation.member.transfers import FoundSlice


class SteppedApplication:
    """One run of an application's process. It has no state before its first attachment."""

    def __init__(
        self, member: BaseMember, make_machine: Callable[[bytes], Any], limits: HostLimits | None = None
    ) -> None:
        """`make_machine` makes an empty state machine from the machine's settings."""
        self.member = member
        self.machine: Any = None
        self.applier: Applier | None = None
        self._world = member.world
        self._make_machine = make_machine
        self._limits = limits or HostLimits()
        self._cluster_id: ClusterId | None = None
        self._epoch: Epoch | None = None
        self._tickets = 0
        self._waiting: dict[Ticket, Callable[[Any], object]] = {}
        self._snapshots = SnapshotSender("", lambda: 0.0)

    # -- attaching ----------------------------------------------------------------------------------------------------

    def attach_request(self, epoch: Epoch) -> application_messages.Attach:
        """Returns the request with which this application attaches under a new epoch."""
        self._epoch = epoch
        self._snapshots.peer_gone()  # each process of the peer numbers its jobs again
        applier = self.applier
        request = application_messages.Attach(
            epoch=epoch,
            cluster_id=self._cluster_id,
            applied_index=applier.applied_index if applier is not None else LogIndex(0),
            hash_points=applier.hash_points() if applier is not None else (),
            provenance=applier.provenance if applier is not None else None,
        )
        return self._world.carried(application_messages.ATTACH, request)

    def attached(self, answer: Attached | Restore) -> None:
        """Takes up the new epoch, or drops the state if the peer demands a restore."""
        answer = cast("Attached | Restore", self._world.carried(application_messages.ATTACH_ANSWER, answer))
        self._cluster_id = answer.cluster_id
        if isinstance(answer, Restore):
            self.detach()
            self.machine = self.applier = None
            return
        assert self._epoch is not None, "attached without having asked"
        applier = self.applier or self._new_applier(answer.settings)
        assert answer.first_index == applier.applied_index + 1, (
            f"applied {applier.applied_index}, and was told {answer}"
        )
        applier.attach(self._epoch)
        self.deliver()

    def detach(self) -> None:
        """Ends the attachment, and answers the callers that depended on it."""
        if self.applier is not None:
            self.applier.detach()
            self.deliver()

    def restore(self, settings: bytes, state: Iterable[memoryview]) -> None:
        """Continues from a snapshot. The application must then attach again."""
        self._new_applier(settings).restore(state)
        self._world.observer.restored(self.member.member_id)

    def _new_applier(self, settings: bytes) -> Applier:
        decoded = decode_settings(settings)
        self.machine = self._make_machine(decoded.machine)
        self.applier = Applier(self.machine, decoded.sessions, self._limits)
        return self.applier

    # -- the peer's messages ------------------------------------------------------------------------------------------

    def apply(self, call: ApplyCall) -> application_messages.ApplyAnswer:
        """Applies committed entries."""
        frames = application_messages.encode_apply(call.epoch, call.first_index, call.entries, call.proposals)
        answer: application_messages.ApplyAnswer = application_messages.WrongEpoch()
        if (applier := self.applier) is not None:
            try:
                applied = applier.apply(application_messages.decode_apply(b"".join(frames)))
                assert applied is not None, "an apply call without a time limit was interrupted"
                answer = applied
            except ApplicationStopped:
                assert applier.stopped is not None, "stopped without saying why"
                answer = applier.stopped
            self.deliver()
        return self._world.carried(application_messages.APPLY_ANSWER, answer)

    def leadership_lost(self, news: application_messages.LeadershipLost) -> None:
        """The peer no longer leads."""
        if self.applier is not None:
            self.applier.leadership_lost(self._world.carried(application_messages.LEADERSHIP_LOST, news))
            self.deliver()

    def give_slice(self, asked: AskSlice) -> FoundSlice | SliceRejected:
        """Returns a slice of the state."""
        given: list[FoundSlice | SliceRejected] = []
        link = SimpleNamespace(slice=lambda _job, *found: given.append(found), reject_slice=given.append)
        with contextlib.suppress(StopIteration):  # the coroutine waits for nothing
            self._snapshots.give(self.applier, self._world.carried(application_messages.ASK_SLICE, asked), link).send(
                None
            )
        return given[0]

    # -- callers ------------------------------------------------------------------------------------------------------

    def ticket(self, known: Callable[[Any], object]) -> Ticket:
        """Returns a new ticket for a call to the applier. `known` gets its answer."""
        self._tickets += 1
        ticket = Ticket(self._tickets)
        self._waiting[ticket] = known
        return ticket

    def deliver(self) -> None:
        """Hands the applier's new answers to the callers. A second answer raises `KeyError`."""
        if self.applier is not None:
            for answers in self.applier.take_answers():
                for ticket, answer in answers:
                    self._waiting.pop(ticket)(answer)
