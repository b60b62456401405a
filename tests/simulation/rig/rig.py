"""The rig: a Raft group that a test drives step by step, with the real code but without Ray, threads or real time.

    group = Group(3)  # members 1, 2 and 3
    group.elect(1)
    group.propose(1, b"x")
    group.deliver_all()

The checks of tests/simulation/group/checks run after every event. Disk writes and apply calls complete at once, unless
the test holds them. Messages always wait for `deliver_all`, `deliver` or `drop`. These select messages by `src`, `dst`,
`method` (such as "append_entries") and `part` ("request", "reply" or "notice").
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import product

from raft_actors.core.effects import Append, ChangeRejected, ChangeStarted, HardState, Record, TransferEnded
from raft_actors.core.entries import Entry
from raft_actors.core.events import Change
from raft_actors.core.types import LogIndex, MemberId, Role, Term
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.snapshots import SaveAnswer
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import ProposeAnswer, ReadAnswer
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.client_messages import Answer, Attempt
from raft_actors.server.pipeline import LATE_MS
from tests.simulation.rig.network import place
from tests.simulation.rig.world import SteppedGroup

NEVER_MS = 10**12
"""The deadline of a caller that waits for ever."""


@dataclass(slots=True)
class Pending[T]:
    """A request, and its answer once there is one."""

    answer: T | None = None

    def end(self, answer: T) -> None:
        self.answer = answer


class Group(SteppedGroup):
    """The actions of a test. `deliver_all`, `beat`, `crash` and `run_until` are inherited."""

    # -- elections ----------------------------------------------------------------------------------------------------

    def timeout(self, number: int) -> None:
        """Advances the clock to this member's election deadline, and fires only that timer."""
        member = self._member(number)
        deadline = member.running().election_timer.deadline
        assert deadline is not None, f"member {number} leads, it has no election timer"
        self.clock.time_ms = max(self.clock.time_ms, deadline.at_ms)
        self._event(member, PeerEngine.election_due)

    def elect(self, number: int) -> None:
        """Makes this member the leader: lets an election timeout pass, fires its timer, and delivers all messages."""
        self.clock.time_ms += self.config.election_timeout_ms_max
        self.timeout(number)
        self.deliver_all()
        assert self.role(number) is Role.LEADER, self._failure(f"member {number} did not win")

    # -- clients ------------------------------------------------------------------------------------------------------

    def propose(self, number: int, command: bytes) -> ProposeAnswer:
        """Ask this member to put a command into the log, without a session."""
        return self.propose_all(number, [command])

    def propose_all(self, number: int, commands: Sequence[bytes]) -> ProposeAnswer:
        """Like `propose`, for several commands in one entry."""
        answers: list[ProposeAnswer] = []
        data = join_batches([raw_batch(commands)])
        self._event(self._member(number), lambda _: self.peer(number).propose(data, answers.append))
        return answers[0]

    def submit(self, number: int, *attempts: Attempt) -> list[Pending[Answer]]:
        """Submits clients' attempts to this member's application."""
        member, submitted = self._member(number), [Pending[Answer]() for _ in attempts]
        application, applier = member.application, member.applier
        assert application is not None, f"member {number} has no application"
        assert applier is not None, f"member {number} has no state"
        for attempt, pending in zip(attempts, submitted, strict=True):
            applier.submit(ticket := application.ticket(pending.end), attempt, NEVER_MS)
        now_ms = ticket * LATE_MS  # every earlier round is late, so these attempts wait for none
        while (proposal := applier.next_proposal(now_ms=now_ms)) is not None:
            self._event(member, lambda _: self.peer(number).server_proposes(self._links[number], proposal))
        application.deliver()
        return submitted

    def expire(self, number: int) -> None:
        """The deadlines of all callers that wait at this member's application pass."""
        member = self._member(number)
        assert member.application is not None, f"member {number} has no application"
        assert member.applier is not None, f"member {number} has no state"
        member.applier.expire(NEVER_MS)
        member.application.deliver()

    def read(self, number: int) -> Pending[ReadAnswer]:
        """Verify authority at this member (dissertation §6.4)."""
        read = Pending[ReadAnswer]()
        self._event(self._member(number), lambda _: self.peer(number).read(application_messages.Read(), read.end))
        return read

    # -- administration -----------------------------------------------------------------------------------------------

    def change(self, number: int, wanted: Change, made_for: int | None = None) -> ChangeStarted | ChangeRejected:
        """Requests a membership change, based on the current configuration or the one at index `made_for`."""
        index = self.state(number).configurations.in_force_index if made_for is None else LogIndex(made_for)
        answers: list[ChangeStarted | ChangeRejected] = []
        self._event(self._member(number), lambda _: self.peer(number).ask_change(index, wanted, answers.append))
        return answers[0]

    def transfer(self, number: int, to: int | None) -> Pending[TransferEnded]:
        """Requests a leadership transfer."""
        transfer, target = Pending[TransferEnded](), None if to is None else self._member(to).directory_id
        self._event(self._member(number), lambda _: self.peer(number).ask_transfer(target, transfer.end))
        return transfer

    # -- network ------------------------------------------------------------------------------------------------------

    def deliver(
        self, *, src: int | None = None, dst: int | None = None, method: str | None = None, part: str | None = None
    ) -> None:
        """The oldest message that matches arrives; there must be one."""
        for flight in self.network.select(src=src, dst=dst, method=method, part=part):
            self._arrive(flight)
            return
        raise AssertionError(self._failure(f"no message src={src} dst={dst} method={method} part={part}"))

    def drop(
        self, *, src: int | None = None, dst: int | None = None, method: str | None = None, part: str | None = None
    ) -> None:
        """Messages under way that match are lost, those on cut links too."""
        for flight in list(self.network.select(src=src, dst=dst, method=method, part=part, over_cuts=True)):
            self.trace_flight(flight, "lost: ")
            self.network.take(flight)

    def duplicate(
        self, *, src: int | None = None, dst: int | None = None, method: str | None = None, part: str | None = None
    ) -> None:
        """Messages under way that match will arrive once more, last of all."""
        for flight in list(self.network.select(src=src, dst=dst, method=method, part=part, over_cuts=True)):
            self.network.copy(flight)

    def reverse(self) -> None:
        """Messages under way change their order."""
        self.network.flights.reverse()

    def under_way(
        self, *, src: int | None = None, dst: int | None = None, method: str | None = None, part: str | None = None
    ) -> int:
        """How many messages match, on cut links too."""
        return len(list(self.network.select(src=src, dst=dst, method=method, part=part, over_cuts=True)))

    def cut(self, src: int, dst: int) -> None:
        """What src sends to dst waits until `heal`."""
        self.network.cut(MemberId(src), MemberId(dst))

    def partition(self, *sides: Iterable[int]) -> None:
        """Cut all links between members of different sides."""
        named = [list(side) for side in sides]
        for position, side in enumerate(named):
            for other in named[:position] + named[position + 1 :]:
                for src, dst in product(side, other):
                    self.cut(src, dst)

    def isolate(self, number: int) -> None:
        """Cut this member off from all others."""
        self.partition([number], [other for other in self.members if other != number])

    def heal(self) -> None:
        """All links work. What waited on them arrives late, as Ray delivers a call that was made in a partition."""
        self.network.heal()

    # -- disks --------------------------------------------------------------------------------------------------------

    def hold_disk(self, number: int) -> None:
        """Writes of this member wait for `sync`."""
        self._held_disks.add(number)

    def sync(self, number: int, count: int | None = None) -> None:
        """The oldest writes that wait, all unless said otherwise, become durable as one group."""
        assert self.peer(number).log_writer.waiting, self._failure(f"member {number} writes nothing")
        self._sync(self._member(number), count)

    def sync_snapshot(self, number: int) -> None:
        """The snapshot that waits at a held disk becomes durable. The writes to the log still wait."""
        self._write_snapshot_files(self._member(number))

    def mark(self, number: int) -> None:
        """This member is idle for long enough to mark its last write as synced."""
        self.peer(number).storage.mark_synced()

    def release_disk(self, number: int) -> None:
        """Writes are durable at once again, those that wait too."""
        self._held_disks.discard(number)
        self._work()

    # -- processes ----------------------------------------------------------------------------------------------------

    def power_cut(self, number: int) -> None:
        """The whole machine: what was not synced is lost, and the application with it."""
        self._end(number, "loses power")
        self.disks.power_cut(MemberId(number))
        self._member(number).application = None

    def wipe(self, number: int) -> None:
        """The machine and its disk are gone; `restart` gives it an empty one and the genesis, as `join` does."""
        self._end(number, "is wiped")
        self.disks.wipe(MemberId(number))
        member = self._member(number)
        self.checks.wiped(member)
        member.application = None

    def restart(self, number: int) -> None:
        """A new process on the disk. It says hello to all others, and its application attaches."""
        member = self._member(number)
        assert member.engine is None, f"member {number} runs"
        self._held_disks.discard(number)
        self._held_applications.discard(number)
        self._begin(member, self.disks.open(MemberId(number)))

    def empty(self, number: int) -> None:
        """A process starts on an empty directory of this place: new, or wiped before. It waits to be invited."""
        member = self._member(number)
        assert member.engine is None, f"member {number} runs"
        assert member.empty is None, f"member {number} waits already"
        self._held_disks.discard(number)
        self._held_applications.discard(number)
        member.start_on(self.disks.open(MemberId(number)), None)
        assert member.empty is not None, f"the directory of member {number} is not empty"
        self.log_event(f"{number} is empty")

    def put_on_disk(self, number: int, *entries: Entry, term: int | None = None) -> None:
        """Appends entries and a term to the disk of a member that is down, to set up a history without running it."""
        member = self._member(number)
        assert member.engine is None, f"member {number} runs"
        storage = self.disks.open(member.member_id)
        storage.write_genesis(self.genesis)
        term = entries[-1].term if term is None else term
        records: list[Record] = [HardState(term=Term(term), voted_for=None)]
        if entries:
            records.append(Append(entries=entries))
        storage.write(records)
        directory_id = storage.recovered.incarnation.directory_id
        image = self.checks.image_of(directory_id)
        for record in records:
            image.apply(record)
        self.checks.put_on_disk(directory_id, image)
        self.disks.kill(member.member_id)

    def crash_application(self, number: int) -> None:
        """Kills the application, which loses its state."""
        self._member(number).application = None
        self.release_application(number)

    def reverse_application_calls(self, number: int) -> None:
        """The calls that wait at a held application change their order."""
        self._links[MemberId(number)].waiting.reverse()

    def hold_application(self, number: int) -> None:
        """Calls to the application wait."""
        self._held_applications.add(number)

    def release_application(self, number: int) -> None:
        """Lets the application handle its calls again."""
        self._held_applications.discard(number)
        self._work()

    # -- snapshots ----------------------------------------------------------------------------------------------------

    def save(self, number: int) -> SaveAnswer | None:
        """Requests a snapshot. Returns the answer, or None while a held disk or application delays it."""
        member, save = self._member(number), Pending[SaveAnswer]()
        self._event(member, lambda _: self.peer(number).save_snapshot(save.end))
        self._event(member, PeerEngine.tick)
        return save.answer

    def hold_restore(self, number: int) -> None:
        """An application that continues from a snapshot does not attach again until `release_restore`."""
        self._held_restores.add(number)

    def release_restore(self, number: int) -> None:
        """Lets the restored application attach."""
        self._held_restores.discard(number)
        self.start_application(number)

    def snapshots(self, number: int) -> str:
        """Where the log of this member begins, and its newest snapshot."""
        state = self.state(number)
        return f"base={place(state.log.base)} snapshot={place(state.snapshot.last) if state.snapshot else '-'}"

    # -- looking ------------------------------------------------------------------------------------------------------

    def log(self, number: int) -> str:
        """Returns the terms of the member's log entries, as in "1 1 2"."""
        state = self.state(number)
        first = state.log.base.index + 1
        return " ".join(str(state.log.term_at(LogIndex(index))) for index in range(first, state.log.last.index + 1))

    def commit(self, number: int) -> int:
        """Returns the member's commit index."""
        return self.state(number).commit_index

    def applied(self, number: int) -> list[bytes]:
        """The commands that its application has applied."""
        application = self._member(number).application
        return [] if application is None else list(application.machine.commands)

    def failure(self, number: int) -> str | None:
        """Returns why the member stopped itself, if it did."""
        return self._failures.get(MemberId(number))

    def leader(self) -> int | None:
        """Returns the running leader with the highest term."""
        leading = [
            (self.state(number).current_term, number)
            for number, member in self.members.items()
            if member.engine is not None and self.role(number) is Role.LEADER
        ]
        return max(leading)[1] if leading else None
