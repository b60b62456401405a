"""`Scene`: the state of a running scenario, which is its Raft group and the requests that wait for answers.

test_scenarios.py explains the scenario files.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import pytest

from raft_actors.config import RaftConfig
from raft_actors.core.effects import TransferEnded
from raft_actors.core.types import MemberId
from raft_actors.protocol.application_messages import ReadAnswer, ReadAt
from raft_actors.protocol.client_messages import Attempt, Done, QueryDone
from raft_actors.protocol.codec import split_fragments
from raft_actors.server import applier
from raft_actors.server.applier import Applier
from raft_actors.server.settings import SessionLimits
from raft_actors.storage.log_state import LogState
from tests.simulation.group.administration import AdministeredPeer
from tests.simulation.group.application import SteppedApplication
from tests.simulation.group.member import Member
from tests.simulation.rig.network import Flight
from tests.simulation.rig.rig import NEVER_MS, Group, Pending
from tests.support.storage.disks import Disks, FaultyDisks, MemoryDisks
from tests.support.storage.faulty_files import FaultyFiles

HEARTBEAT_MS = 120
"""The expected outputs assume this interval, whatever the product's default is."""


@dataclass(slots=True, kw_only=True)
class Asked:
    """A client's attempt, or a read, that waits at a member."""

    label: str
    member: Member
    applier: Applier | None
    """The state at which the request waits. If the application dies or drops it, there is no answer."""
    peer: AdministeredPeer | None
    """A read ends with the peer that it was sent to."""
    at_applier: Pending[Any] | None = None
    """None: a read that the peer has not confirmed."""
    read: Pending[ReadAnswer] | None = None


@dataclass(slots=True, kw_only=True)
class Scene:
    """The state on which a scenario's commands act."""

    monkeypatch: pytest.MonkeyPatch
    asked: list[Asked] = field(default_factory=list)
    held: list[Flight] = field(default_factory=list)
    """Messages that wait somewhere in the network."""
    read_count: int = 0
    copies: dict[MemberId, tuple[FaultyFiles, LogState]] = field(default_factory=dict)
    """Disks that were copied, and what was known to be durable there."""
    transfers: list[tuple[int, Pending[TransferEnded]]] = field(default_factory=list)
    """The leadership transfers in progress."""
    _group: Group | None = None

    @property
    def group(self) -> Group:
        """The members."""
        assert self._group is not None, "a story begins with `group SIZE`"
        return self._group

    def begin(self, words: list[str]) -> None:
        """`group SIZE`, then any of learners=4,5 spare=1 disks=faulty compare=INDEXES, limits of config, sessions."""
        options = dict(word.split("=") for word in words[1:])
        learners = [int(number) for number in options.pop("learners", "").split(",") if number]
        disks: Disks = {"memory": MemoryDisks, "faulty": FaultyDisks}[options.pop("disks", "memory")]()
        if "compare" in options:
            self.monkeypatch.setattr(applier, "HASH_POINT_INTERVAL", int(options.pop("compare")))
            self.monkeypatch.setattr(applier, "HASH_POINT_PERIOD_MS", 10**12)
        numbers = {option: int(value) for option, value in options.items()}
        of_sessions = {option: numbers.pop(option) for option in list(numbers) if option in SESSION_LIMITS}
        self._group = Group(
            int(words[0]),
            learners=learners,
            spare=numbers.pop("spare", 0),
            disks=disks,
            config=RaftConfig(**{"heartbeat_interval_ms": HEARTBEAT_MS, **numbers}),
            sessions=SessionLimits(**of_sessions),
        )

    def member(self, word: str) -> Member:
        """Returns the member with this id."""
        return self.group.members[MemberId(int(word))]

    def application(self, word: str) -> SteppedApplication:
        """The application of this member, which must be there."""
        application = self.member(word).application
        assert application is not None, f"member {word} has no application"
        return application

    def files(self, word: str) -> FaultyFiles:
        """The file system of this member; the scenario must begin with `disks=faulty`."""
        assert isinstance(self.group.disks, FaultyDisks), "a story with files begins with `group SIZE disks=faulty`"
        return self.group.disks.files(MemberId(int(word)))

    # -- who waits ----------------------------------------------------------------------------------------------------

    def submit(self, number: int, labels: list[str], attempts: list[Attempt]) -> None:
        """These attempts reach the application of a member at once."""
        member = self.group.members[MemberId(number)]
        applier = member.applier
        for label, pending in zip(labels, self.group.submit(number, *attempts), strict=True):
            self.asked.append(Asked(label=label, member=member, applier=applier, peer=member.peer, at_applier=pending))

    def read(self, number: int) -> None:
        """Starts a linearizable read of all applied commands at this member."""
        member = self.group.members[MemberId(number)]
        self.read_count += 1
        label = f"read {self.read_count}"
        asked = Asked(label=label, member=member, applier=member.applier, peer=member.peer)
        asked.read = self.group.read(number)
        self.asked.append(asked)

    def transfer(self, number: int, to: int | None) -> None:
        """Somebody asks a member to hand leadership over."""
        self.transfers.append((number, self.group.transfer(number, to)))

    def log_ended(self) -> None:
        """Adds a trace line for each request that has ended."""
        for number, transfer in self.transfers:
            if transfer.answer is not None:
                self.group.log_event(f"transfer at {number}: {transfer.answer.why.value}")
        self.transfers = [(number, transfer) for number, transfer in self.transfers if transfer.answer is None]
        waiting, self.asked = self.asked, []
        for asked in waiting:
            news = self._ended(asked)
            if news is None:
                self.asked.append(asked)
            else:
                self.group.log_event(f"{asked.label} at {asked.member.member_id}: {news}")

    def _ended(self, asked: Asked) -> str | None:
        application, applier = asked.member.application, asked.member.applier
        if asked.at_applier is None:
            assert asked.read is not None
            answer = asked.read.answer
            if answer is None:
                return None if asked.member.peer is asked.peer else "no answer, its peer is gone"
            if not isinstance(answer, ReadAt) or application is None or applier is None:
                return str(answer)
            asked.applier, asked.at_applier = applier, Pending()
            applier.read(application.ticket(asked.at_applier.end), [b""], answer.index, NEVER_MS)
            application.deliver()
        if applier is None or applier is not asked.applier:
            return "no answer, its application is gone"
        ended = asked.at_applier.answer
        if isinstance(ended, Done):
            return f"{_plain(ended.results)}, entry {ended.index} of term {ended.term}"
        if isinstance(ended, QueryDone):
            return f"{_plain(ended.results).removeprefix(':') or 'nothing'}, as of {ended.applied_index}"
        return None if ended is None else str(ended)

    # -- disks that are copied ----------------------------------------------------------------------------------------

    def copy_disk(self, word: str) -> None:
        """Saves a copy of the member's data directory."""
        directory_id = self.member(word).directory_id
        assert directory_id is not None
        image = self.group.checks.image_of(directory_id)
        self.copies[MemberId(int(word))] = (self.files(word).copy(), image)

    def put_back(self, word: str) -> None:
        """Replaces the directory of a member that is down by the saved copy."""
        files, image = self.copies[MemberId(int(word))]
        present = self.files(word)
        vars(present).update(vars(copy.deepcopy(files)))
        present.kill()
        directory_id = self.member(word).directory_id
        assert directory_id is not None
        self.group.checks.put_on_disk(directory_id, image)


SESSION_LIMITS = frozenset({"commands_max", "sessions_max", "idle_ms_max"})


def _plain(results: bytes) -> str:
    return " ".join(result.decode() for result in split_fragments(results))


Handler: TypeAlias = Callable[[Scene, list[str]], list[str] | None]
"""A command's handler. It gets the arguments, and may return extra lines of output."""


def each(act: Callable[[Group, int], object]) -> Handler:
    """Returns a command that applies `act` to each member in its arguments."""

    def word(scene: Scene, words: list[str]) -> None:
        for number in words:
            act(scene.group, int(number))

    return word


def options_of(words: list[str]) -> tuple[list[str], dict[str, str]]:
    """Plain words, and those of the form name=value."""
    plain = [word for word in words if "=" not in word]
    return plain, dict(word.split("=") for word in words if "=" in word)
