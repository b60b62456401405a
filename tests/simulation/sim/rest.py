"""The liveness phase of a simulation: after all faults are healed, the group must converge and work again.

`Rest` requires a leader, equal logs, and successful writes, snapshots and reads, each within a time limit. Each
`_lacking_*` method returns a description of what is still missing, or None.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

from raft_actors.analysis.checker.history import Outcome
from raft_actors.core.entries import Configuration
from raft_actors.core.types import Role
from raft_actors.kv.protocol.queues import decode_queue, encode_queue_query
from raft_actors.simulation.timeline import SECOND_US
from tests.simulation.group.checks import Violation
from tests.simulation.sim.consumer import NAME
from tests.simulation.sim.member import FaultyMember

if TYPE_CHECKING:
    from tests.simulation.sim.world import Simulation

PROGRESS_US: Final = 300 * SECOND_US
"""The time limit of each step. It is generous: elections take seconds."""
QUIET_TIMEOUTS: Final = 4
ASK_US: Final = 50_000
"""The pause between two requested changes."""
POLL_US: Final = 10_000
"""How often a condition is polled."""
STILL_HAPPENINGS: Final = 200_000
"""After this many scheduled actions without an event at any peer, the simulation is stuck."""
WRITE_TIMEOUT_MS: Final = 20_000
"""The timeout of the final writes and reads."""
EMPTY_LOG_BYTES: Final = 300
"""A log without entries still has a file with a header and a mark."""
IDLE_MARK_BYTES: Final = 32
"""The mark of an idle log follows the last write, so the size that the peer knows does not include it."""
TERM_BYTES: Final = 450
"""A term and a vote, in two groups and perhaps two files. Only a later entry lets a snapshot cover them."""

Lack: TypeAlias = Callable[[], str | None]
"""Returns what is still missing, or None."""


class Rest:
    """The liveness checks of one simulation."""

    def __init__(self, world: Simulation) -> None:
        self._world = world
        self._asked_us = 0
        """When a change was asked for last."""
        self._configured: Configuration | None = None
        self._moved_before = 1 << 60
        """How often leadership had been handed over when that was asked for."""

    def demand(self) -> None:
        """All clients are answered and one member leads; a fresh write of every key; then equal logs, all
        applied; a snapshot at each member; and everything readable.

        Logs need not be equal before the write: a leader that knows its log to be committed appends nothing, and what a
        follower has beyond it is overwritten by the next entry.
        """
        self._until(self._lacking_leader)
        self._demand("put", self._world.keys.in_use)
        if self._world.options.administered:
            self._until(self._lacking_members)
            self._until(self._lacking_change)
            self._until(self._lacking_transfer)
            self._until(self._lacking_members)
        self.come()
        self._until(self._lacking_calm)
        # A leader may have gone for a good reason while the logs shrank; its successor's term is no disturbance.
        self._until(lambda: self._lacking_small_logs() or self._lacking_leader())
        led, reasons = self._world.checks.newest_led, self._reasons_to_go()
        self._demand_snapshots()
        self._demand("get", [*self._world.keys.in_use, *self._world.keys.given_up])
        self._until(self._lacking_end)
        self._until(self._lacking_end_of_leases)
        if self._world.options.leased:
            self._world.checks.queues.at_rest(self._items())
        self._be_quiet()
        if len(set(self._world.options.rates)) == 1 and self._reasons_to_go() == reasons:
            self._world.checks.undisturbed(led)

    def come(self) -> None:
        """All members follow one leader, and their logs and machines are equal."""
        self._until(self._lacking_rest)
        self._world.checks.at_rest(self._world.whole_members())

    def _until(self, lacking: Lack) -> None:
        """Let time pass until nothing is lacking."""
        until_us = self._world.timeline.now_us + PROGRESS_US
        while (what := lacking()) is not None:
            if self._world.timeline.now_us > until_us:
                raise Violation("progress", f"{what}, {PROGRESS_US // SECOND_US} s after all was healed")
            if not self._world.play_for(POLL_US, STILL_HAPPENINGS):
                raise Violation("progress", f"{what}, and time stands still")

    def _lacking_leader(self) -> str | None:
        """Reports a client that still waits, or a member that is down or does not follow the one leader."""
        for client in self._world.clients:
            if client.under_way:
                return f"{client.name} waits for operations {list(client.under_way)}"
        leaders, terms = [], set()
        for member in self._world.whole_members():
            engine = member.engine
            if engine is None or member.applier is None:
                return f"member {member.member_id} is down"
            terms.add(engine.state.current_term)
            if engine.state.role is Role.LEADER:
                leaders.append(member.member_id)
        if len(leaders) != 1:
            return f"{leaders or 'nobody'} lead"
        return None if len(terms) == 1 else f"terms differ: {sorted(terms)}"

    def _lacking_rest(self) -> str | None:
        """Why this world has not come to rest."""
        if (lacking := self._lacking_leader()) is not None:
            return lacking
        ends, committed = set(), self._world.checks.committed_count
        for member in self._world.whole_members():
            engine, applier = member.engine, member.applier
            assert engine is not None, "it has just been seen"
            assert applier is not None, "it has just been seen"
            state = engine.state
            ends.add(state.log.last)
            if (state.commit_index, applier.applied_index, state.log.last.index) != (committed,) * 3:
                return (
                    f"member {member.member_id} has {state.log.last.index} entries, committed {state.commit_index}, "
                    f"applied {applier.applied_index} of {committed}"
                )
        return None if len(ends) == 1 else f"logs differ: {sorted(ends)}"

    def _lacking_small_logs(self) -> str | None:
        """An idle log shrinks to `snapshot_log_bytes`, however the writes and snapshots before were timed."""
        for member in self._world.whole_members():
            target = self._world.config_of(member.number).snapshot_log_bytes
            limit = max(target, self._world.options.segment_bytes_max, EMPTY_LOG_BYTES)  # only whole files go
            if member.peer is None:
                return f"member {member.member_id} is down"
            state = member.peer.engine.state
            votes_bytes = TERM_BYTES * (state.current_term - state.log.last.term)
            if member.peer.storage.log_bytes > limit + IDLE_MARK_BYTES + votes_bytes:
                return f"member {member.member_id} has a log of {member.peer.storage.log_bytes} bytes, not {limit}"
        return None

    def _lacking_end(self) -> str | None:
        """Every transfer of leadership ends, one way or the other (dissertation §3.10)."""
        for member in self._world.everybody():
            if member.peer is not None and member.peer.questions:
                return f"member {member.name} still hands leadership over"
        return None

    def _lacking_end_of_leases(self) -> str | None:
        """Nobody renews any more, and nobody writes: all leases end by time alone."""
        for member in self._world.whole_members():
            watched = None if member.application is None else member.application.machine
            if watched is None:
                return f"member {member.name} has no state"
            due_ms = getattr(watched.machine, "next_due_ms", None)
            if due_ms is not None:
                return f"member {member.name} holds a lease until {due_ms}"
        return None

    def _items(self) -> set[bytes]:
        """What the queue has, as one member says: all have the same."""
        server = self._world.whole_members()[0].application
        assert server is not None, "it has just been seen"
        state = decode_queue(server.machine.query(encode_queue_query(NAME)))
        assert len(state.items) == state.waiting, "nobody claims any more, and there are no dead letters"
        return {item.value.data for item in state.items if item.value is not None}

    def _reasons_to_go(self) -> int:
        """Counts the legitimate causes of a leader change: transfers, even abandoned ones, slow applications and slow
        disks.
        """
        counts = self._world.watch.counts
        transfers = sum(count for what, count in counts.items() if what.startswith("transfer "))
        return transfers + counts["leader stepped down without application"] + counts["disk stalled for long"]

    def _lacking_calm(self) -> str | None:
        """Reports a peer that still waits for calls that were lost before the healing, or that is still a candidate.

        While lost calls fill the limit of calls to a member, that member gets only probes, and may start an election.

        The candidate may be the target of an abandoned transfer, which was removed while its disk held up its request
        for votes. That request still deposes the leader (dissertation §4.2.3).
        """
        for member in self._world.everybody():
            if member.engine is not None and member.engine.state.role is Role.CANDIDATE:
                return f"member {member.name} is a candidate"
        before_us = self._world.timeline.now_us - self._world.options.config.rpc_deadline_ms * 1000
        whole = {member.member_id: member.peer for member in self._world.whole_members()}
        for member_id, peer in whole.items():
            for callee, sent_us in () if peer is None else peer.open_rpcs.values():
                if callee in whole and sent_us < before_us:
                    return f"a call of member {member_id} to {callee} hangs"
        return self._lacking_rest()

    def _be_quiet(self) -> None:
        """If a removed member still runs, lets several election timeouts pass."""
        if any(member.peer is not None and not member.is_listed for member in self._world.everybody()):
            self._world.watch.count("removed directory beside a group at rest")
            quiet_us = QUIET_TIMEOUTS * self._world.options.config.election_timeout_ms_max * 1000
            self._world.play_for(quiet_us, STILL_HAPPENINGS)

    # -- members ------------------------------------------------------------------------------------------------------

    def _the_leader(self) -> FaultyMember | None:
        self._world.bury_zombies()
        return None if self._lacking_leader() is not None else self._leads()

    def _leads(self) -> FaultyMember:
        return next(
            member
            for member in self._world.whole_members()
            if member.engine is not None and member.engine.state.role is Role.LEADER
        )

    def _lacking_members(self) -> str | None:
        """Takes the keeper's steps until every slot has a voter."""
        lack = self._lacking_voter()
        if lack is not None and self._world.timeline.now_us >= self._asked_us + ASK_US:
            self._asked_us = self._world.timeline.now_us
            leader = self._the_leader()
            if leader is not None and leader.peer is not None:
                wish = self._world.administrator.next_keeper_change(leader)
                if wish is not None:
                    made_for = leader.peer.engine.state.configurations.in_force_index
                    self._world.administrator.change(leader.peer, made_for, wish)
        return lack

    def _lacking_voter(self) -> str | None:
        if (lacking := self._lacking_leader()) is not None:
            return lacking
        for member in self._world.checks.newest_configuration.members:
            here = self._world.members[member.member_id]
            if member.is_empty:
                return f"place {member.member_id} is empty"
            if here.directory_id != member.directory_id or here.damaged:
                return f"the directory of member {member.member_id} is gone"
            if not member.voter:
                return f"member {member.member_id} is no voter"
        state = self._leads().engine
        assert state is not None, "it has just been seen"
        if state.state.configurations.in_force != self._world.checks.newest_configuration:
            return "a change is not committed"
        return None

    def _lacking_change(self) -> str | None:
        """Another configuration becomes committed than the one that was when this was asked first."""
        newest, administrator = self._world.checks.newest_configuration, self._world.administrator
        if self._configured is None:
            self._configured = newest
        if newest != self._configured:
            return None
        changes = administrator.possible_changes(newest)
        if not changes:  # a lone voter in the only place there is
            return None
        if self._world.timeline.now_us >= self._asked_us + ASK_US:
            self._asked_us = self._world.timeline.now_us
            leader = self._the_leader()
            if leader is not None and leader.peer is not None:
                made_for = leader.peer.engine.state.configurations.in_force_index
                administrator.change(leader.peer, made_for, self._world.rng.choice(changes))
        return f"no change of {newest}"

    def _lacking_transfer(self) -> str | None:
        """Leadership goes to another voter, if there is one that is in its place with its disk."""
        if self._world.watch.counts["transfer moved"] > self._moved_before:
            return None
        leader = self._the_leader()
        if leader is None or leader.engine is None:
            return self._lacking_leader() or "the leader is down"
        mine = leader.directory_id
        able = [member for member in self._world.whole_members() if member.directory_id != mine and _votes(member)]
        if not able:
            return None
        if leader.peer is not None and not leader.peer.questions:
            self._moved_before = self._world.watch.counts["transfer moved"]
            self._world.administrator.transfer(leader.peer, self._world.rng.choice(able).directory_id)
        return "leadership is not handed over"

    def _demand(self, op: str, keys: Sequence[str]) -> None:
        """An operation on each of these keys has to succeed; a client's session may have been dropped meanwhile, so it
        may try again."""
        client = self._world.clients[0]
        asked = dict.fromkeys(keys, 0)

        def lacking() -> str | None:
            lack = None
            for key, number in asked.items():
                outcome = self._world.outcomes.get(number)
                if outcome is not Outcome.OK:
                    lack = f"{op} {key} of {client.name} is {outcome.value if outcome else 'under way'}"
                    if number == 0 or outcome is not None:
                        asked[key] = client.begin(op, key, WRITE_TIMEOUT_MS)
            return lack

        self._until(lacking)

    def _demand_snapshots(self) -> None:
        """Every member can take a snapshot, whatever became of those before."""
        for member in self._world.whole_members():
            if member.peer is not None:
                member.peer.has_saved = False

        def lacking() -> str | None:
            for member in self._world.whole_members():
                peer = member.peer
                if peer is None:
                    return f"member {member.member_id} is down"
                if not peer.has_saved:
                    if not peer.saves:
                        peer.save_snapshot()
                    return f"member {member.member_id} takes no snapshot: {peer.engine.snapshots.error}"
            return None

        self._until(lacking)


def _votes(member: FaultyMember) -> bool:
    configuration = member.world.checks.newest_configuration
    return member.directory_id is not None and configuration.is_voter(member.directory_id)
