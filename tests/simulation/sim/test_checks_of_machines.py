"""Tests that the simulator's checks detect faults of state machines, client histories, leases and the final state.

Each test starts from a valid state, forges one thing, and expects a violation of one rule with `breaks`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

import pytest

from raft_actors.analysis.checker.history import Found, Op, Outcome, Result, Written
from raft_actors.core.types import LogIndex, MemberId
from raft_actors.kv.errors import VERSION_MISMATCH
from raft_actors.kv.protocol.results import encode_number, encode_rejection
from raft_actors.server.applier import Applier
from raft_actors.server.sessions import AppliedBatch
from raft_actors.server.settings import HostLimits, SessionLimits, Ticket
from tests.simulation.group.checks import Checks, bounds, clients, machines
from tests.simulation.group.checks.clients import NOTHING
from tests.simulation.rig.rig import Group
from tests.simulation.sim.broken_worlds import breaks, group_at_rest, member, run_checks, run_final_checks, second_entry
from tests.simulation.sim.world import Simulation, WorldFailed
from tests.support.server.builders import apply, attached_applier, attempt, batch, entry, submit

pytestmark = pytest.mark.cpu_only


def applier_of(group: Group, number: int) -> Applier:
    applier = member(group, number).applier
    assert applier is not None
    return applier


# -- machines and clients ---------------------------------------------------------------------------------------------


class TestMachines:
    def test_detects_a_falling_applied_index(self) -> None:
        group = group_at_rest()
        applier_of(group, 2).applied_index = LogIndex(0)
        with breaks("monotonic applied"):
            run_checks(group, 2)

    def test_detects_an_uncommitted_entry_being_applied(self) -> None:
        group = group_at_rest()
        second_entry(group)
        applier_of(group, 1).applied_index = LogIndex(2)
        with breaks("applied is committed"):
            run_checks(group, 1)

    def test_detects_a_diverged_state(self) -> None:
        group = group_at_rest()
        application = member(group, 2).application
        assert application is not None
        application.machine.commands.append(b"never in the log")
        second_entry(group)
        group.deliver_all()
        with breaks("state machine safety"):
            group.beat(1)
            group.deliver_all()

    @pytest.mark.parametrize(("command", "result"), [(b"put", b"other"), (b"other", b"1")])
    def test_detects_a_different_command_or_result_at_one_index(self, command: bytes, result: bytes) -> None:
        checked = Checks()
        checked.ran(MemberId(1), "machine 1", 1, b"put", b"1")
        checked.ran(MemberId(2), "machine 2", 1, b"put", b"1")
        with breaks("state machine safety"):
            checked.ran(MemberId(3), "machine 3", 1, command, result)

    @pytest.mark.parametrize("index", [1, 2])
    def test_detects_a_command_applied_twice(self, index: int) -> None:
        checked = Checks()
        invoke(checked, 1, b"put")
        checked.ran(MemberId(1), "machine", 1, b"put", b"1")
        checked.ran(MemberId(1), "the next machine", 1, b"put", b"1")
        with breaks("exactly once"):
            checked.ran(MemberId(1), "the next machine", index, b"put", b"2")

    def test_detects_a_client_that_gets_a_wrong_result(self) -> None:
        checked = Checks()
        invoke(checked, 1, b"put")
        checked.ran(MemberId(1), "machine", 1, b"put", b"1")
        with breaks("exactly once"):
            checked.clients.ended(1, at=1, outcome=Outcome.OK, raw=b"2")

    def test_detects_an_acknowledged_write_that_was_never_applied(self) -> None:
        checked = Checks()
        invoke(checked, 1, b"put")
        with breaks("acknowledged writes stay"):
            checked.clients.ended(1, at=1, outcome=Outcome.OK, raw=b"1")

    def test_detects_an_applied_write_reported_as_not_done(self) -> None:
        checked = Checks()
        invoke(checked, 1, b"put")
        checked.ran(MemberId(1), "machine", 1, b"put", b"1")
        with breaks("not done is definite"):
            checked.clients.ended(1, at=1, outcome=Outcome.NOT_DONE)

    def test_detects_a_write_applied_after_it_was_reported_as_not_done(self) -> None:
        checked = Checks()
        invoke(checked, 1, b"put")
        checked.clients.ended(1, at=1, outcome=Outcome.NOT_DONE)
        with breaks("not done is definite"):
            checked.ran(MemberId(1), "machine", 1, b"put", b"1")


def invoke(
    checked: Checks,
    number: int,
    command: bytes | None = None,
    op: Op = Op.PUT,
    value: str = "a",
    if_version: int | None = None,
    key: str = "k",
    depends_on: Mapping[str, int] = NOTHING,
    also: str | None = None,
    at: int | None = None,
) -> None:
    checked.clients.invoked(
        number,
        client="c",
        op=op,
        key=key,
        at=2 * number if at is None else at,
        value=value,
        if_version=if_version,
        depends_on=depends_on,
        also=also,
        command=command,
    )


def complete(checked: Checks, number: int, result: Result | Mapping[str, Found] | None) -> None:
    outcome = Outcome.UNKNOWN if result is None else Outcome.OK
    checked.clients.ended(number, at=2 * number + 1, outcome=outcome, result=result)


class TestClients:
    @pytest.mark.parametrize(("found", "is_legal"), [(2, True), (1, False)])
    def test_detects_a_stale_read(self, found: int, is_legal: bool) -> None:
        checked = Checks()
        for number in (1, 2):
            invoke(checked, number)
            complete(checked, number, Written(version=number))
        invoke(checked, 3, op=Op.GET)
        complete(checked, 3, Found(value="a", version=found))
        assert_verdict(checked, is_legal)

    @pytest.mark.parametrize(("ran", "found", "is_legal"), [(4, 4, True), (4, 5, False), (None, 4, False)])
    def test_a_write_of_unknown_outcome_must_be_read_with_its_real_version(
        self, ran: int | None, found: int, is_legal: bool
    ) -> None:
        checked = Checks()
        invoke(checked, 1, b"put")
        if ran is not None:
            checked.ran(MemberId(1), "machine", 1, b"put", encode_number(ran))
        complete(checked, 1, None)
        invoke(checked, 2, op=Op.GET)
        complete(checked, 2, Found(value="a", version=found))
        assert_verdict(checked, is_legal)

    @pytest.mark.parametrize(("found", "is_legal"), [("a", True), ("b", False)])
    def test_a_rejected_put_of_unknown_outcome_must_not_be_read(self, found: str, is_legal: bool) -> None:
        checked = Checks()
        invoke(checked, 1)
        complete(checked, 1, Written(version=1))
        invoke(checked, 2, b"put", value="b", if_version=7)
        rejection = VERSION_MISMATCH.of(current=1, expected=7)
        checked.ran(MemberId(1), "machine", 1, b"put", encode_rejection(rejection))
        complete(checked, 2, None)
        invoke(checked, 3, op=Op.GET)
        complete(checked, 3, Found(value=found, version=1))
        assert_verdict(checked, is_legal)

    @pytest.mark.parametrize("changed", [False, True])
    def test_detects_a_commit_whose_condition_on_another_key_was_false(self, changed: bool) -> None:
        """Key by key nothing is wrong: the commit and the second write overlap."""
        checked = Checks()
        invoke(checked, 1)
        complete(checked, 1, Written(version=1))
        invoke(checked, 2)
        invoke(checked, 3, key="j", depends_on={"k": 1}, at=4)
        complete(checked, 2, Written(version=2 if changed else 3))
        complete(checked, 3, Written(version=3 if changed else 2))
        if not changed:
            assert len(checked.verdict()) == 2
        else:
            with breaks("one order of all writes"):
                checked.verdict()

    @pytest.mark.parametrize("sees_half", [False, True])
    def test_detects_a_scan_that_sees_half_of_a_commit(self, sees_half: bool) -> None:
        checked = Checks()
        for number in (1, 2):
            invoke(checked, number, key="j", also="k")
        invoke(checked, 3, op=Op.GET, key="j", at=4)
        complete(checked, 1, Written(version=1))
        complete(checked, 2, Written(version=3))
        versions = {"j": 3, "k": 2 if sees_half else 4, "l": 0}
        complete(checked, 3, {key: Found(value="a", version=version) for key, version in versions.items()})
        if not sees_half:
            assert len(checked.verdict()) == 3
        else:
            with breaks("one order of all writes"):
                checked.verdict()

    def test_an_undecided_linearizability_search_is_a_violation(self, monkeypatch: pytest.MonkeyPatch) -> None:
        checked = Checks()
        invoke(checked, 1)
        complete(checked, 1, Written(version=1))
        monkeypatch.setattr(clients, "STEPS_MAX", 0)
        with breaks("linearizability is decided"):
            checked.verdict()

    def test_detects_a_forged_read_in_a_full_simulation(self) -> None:
        world = Simulation(3)
        world.run(100)
        history = world.checks.clients.history
        place, read = next(
            (place, call)
            for place, call in enumerate(history)
            if isinstance(call.result, Found) and call.result.version
        )
        history[place] = replace(read, result=Found(value="nobody wrote this", version=1))
        with breaks("linearizability"):
            world.checks.verdict()


@dataclass(eq=False)
class Holder:
    is_sure: bool
    is_in: bool = False


class TestLeases:
    def test_detects_a_lease_granted_twice(self) -> None:
        checked = Checks()
        checked.leases.held(1, Holder(is_sure=True))
        with breaks("a lease has one holder"):
            checked.leases.held(1, Holder(is_sure=True))

    def test_detects_two_holders_of_one_permit(self) -> None:
        checked = Checks()
        for lease_id in (1, 2):
            checked.leases.held(lease_id, Holder(is_sure=True, is_in=True))
        checked.leases.entered(2)
        with breaks("no more holders than permits"):
            checked.leases.entered(1)

    def test_detects_an_expiry_that_the_holder_does_not_expect(self) -> None:
        checked, holder = Checks(), Holder(is_sure=False)
        checked.leases.held(1, holder)
        checked.leases.timed_out([1, 2], MemberId(1))
        holder.is_sure = True
        with breaks("a holder knows first"):
            checked.leases.timed_out([1], MemberId(1))


@dataclass(eq=False)
class Consumer:
    item: bytes
    is_sure: bool = True


class TestItemsOfQueues:
    def checked(self) -> Checks:
        checked = Checks()
        for item in (b"a", b"b"):
            checked.queues.putting(item)
            checked.queues.was_put(item)
        return checked

    def test_detects_an_item_acknowledged_twice(self) -> None:
        checked = self.checked()
        checked.queues.done(b"a")
        with breaks("an item is done once"):
            checked.queues.done(b"a")

    def test_detects_two_consumers_of_one_item(self) -> None:
        checked, first = self.checked(), Consumer(b"a")
        checked.queues.claimed(first, 0)
        checked.queues.claimed(Consumer(b"b"), 0)
        first.is_sure = False
        checked.queues.claimed(Consumer(b"a"), 0)
        with breaks("an item is with one consumer"):
            checked.queues.claimed(Consumer(b"a"), 0)

    def test_detects_the_return_of_an_acknowledged_item(self) -> None:
        checked = self.checked()
        checked.queues.done(b"a")
        checked.queues.claimed(Consumer(b"a"), 0)  # asked before
        with breaks("a done item is gone"):
            checked.queues.claimed(Consumer(b"a"), 1)
        with breaks("a done item is gone"):
            checked.queues.at_rest({b"a", b"b"})
        with breaks("items are what was put"):
            checked.queues.claimed(Consumer(b"c"), 1)

    def test_detects_a_lost_item(self) -> None:
        checked = self.checked()
        checked.queues.at_rest({b"a", b"b"})
        checked.queues.finishing(b"a")
        checked.queues.at_rest({b"b"})
        with breaks("no item is lost"):
            checked.queues.at_rest(set())
        checked.queues.not_done(b"a")
        with breaks("no item is lost"):
            checked.queues.at_rest({b"b"})


def assert_verdict(checked: Checks, is_legal: bool) -> None:
    if is_legal:
        assert len(checked.verdict()) == 1
    else:
        with breaks("linearizability"):
            checked.verdict()


# -- queues -----------------------------------------------------------------------------------------------------------

HOST_QUEUES: Final[dict[str, Callable[[Applier], object]]] = {
    "waiting callers, 1 wait": lambda applier: setattr(applier._proposals, "waiting_count", 2),
    "waiting attempts": lambda applier: wait_for(applier, tickets=3),
    "commands of waiting": lambda applier: setattr(first_waiting(applier), "attempt", attempt(2, b"", b"", b"")),
    "bytes of waiting": lambda applier: setattr(first_waiting(applier), "attempt", attempt(2, bytes(100))),
    "open proposals": lambda applier: applier._proposals._in_flight.update(
        dict.fromkeys(range(3), (first_waiting(applier),))
    ),
    "remembered attempts": lambda applier: applier._proposals._ended._keys.update(dict.fromkeys(range(3))),  # type: ignore[arg-type]
    "hash points": lambda applier: applier._state_hash._hash_points.update(dict.fromkeys(range(3), b"")),  # type: ignore[arg-type]
    "waiting reads": lambda applier: applier._reads._heap.extend([None] * 3),  # type: ignore[list-item]
    "sessions": lambda applier: applier._sessions._sessions.update(dict.fromkeys(range(3), first_session(applier))),  # type: ignore[arg-type]
    "results of a session": lambda applier: keep_results(applier, 4, b""),
    "bytes of a session": lambda applier: keep_results(applier, 3, bytes(500)),
    "counts 0 results, 1 are kept": lambda applier: setattr(first_session(applier), "command_count", 0),
}


def keep_results(applier: Applier, count: int, results: bytes) -> None:
    """Stores `count` results in the first session, without updating its counters."""
    first_session(applier).applied[:] = [AppliedBatch(number, 0, 1, results) for number in range(count)]


def first_waiting(applier: Applier) -> Any:
    return next(iter(applier._proposals._waiting.values()))


def first_session(applier: Applier) -> Any:
    return next(iter(applier._sessions._sessions.values()))


def wait_for(applier: Applier, tickets: int) -> None:
    first_waiting(applier).tickets.update({Ticket(number): 0 for number in range(tickets)})
    applier._proposals.waiting_count = tickets


class TestQueues:
    @pytest.mark.parametrize("what", HOST_QUEUES)
    def test_detects_an_overlong_queue_in_an_application(self, what: str) -> None:
        limits = HostLimits(
            proposals_in_flight_max=2,
            attempts_waiting_max=2,
            attempts_waiting_commands_max=2,
            attempts_waiting_bytes_max=100,
            attempts_remembered_max=2,
            reads_waiting_max=2,
            hash_points_max=2,
        )
        applier = attached_applier(
            limits=limits, sessions=SessionLimits(sessions_max=2, commands_max=3, result_bytes_max=1)
        )
        apply(applier, 1, entry(batch(1, by="d", opens=0)))
        submit(applier, 1, attempt(2))
        bounds.check_applier(applier, "application 1")
        HOST_QUEUES[what](applier)
        with breaks("bounded queues", what):
            bounds.check_applier(applier, "application 1")

    def test_an_applications_queues_are_checked_periodically(self) -> None:
        group = group_at_rest()
        applier_of(group, 1)._proposals.waiting_count = 1
        with breaks("bounded queues"):
            for _ in range(machines.CHECK_EVERY):
                group.propose(1, b"x")
                group.deliver_all()


# -- the end ----------------------------------------------------------------------------------------------------------


class TestFinalState:
    def test_detects_a_member_that_is_down(self) -> None:
        group = group_at_rest()
        group.crash(2)
        with breaks("rest"):
            run_final_checks(group)
        run_final_checks(group, 1, 3)

    def test_detects_a_missing_leader(self) -> None:
        with breaks("one leader"):
            run_final_checks(Group())

    def test_detects_a_leader_of_an_older_term(self) -> None:
        group = group_at_rest()
        group.isolate(3)
        group.crash(3)
        group.put_on_disk(3, term=2)
        group.restart(3)
        with breaks("one leader"):
            run_final_checks(group)

    def test_detects_logs_of_different_lengths(self) -> None:
        group = group_at_rest()
        second_entry(group)
        with breaks("equal logs"):
            run_final_checks(group)

    def test_detects_a_lagging_commit_index(self) -> None:
        group = group_at_rest()
        second_entry(group)
        group.deliver_all()
        with breaks("all is committed"):
            run_final_checks(group)

    @pytest.mark.parametrize(
        "tamper",
        [
            lambda application: setattr(application.applier, "applied_index", 0),
            lambda application: setattr(application.applier._state_hash, "value", bytes(16)),
            lambda application: application.machine.commands.append(b"never in the log"),
        ],
        ids=["applied", "a state hash", "a snapshot"],
    )
    def test_detects_different_state_machines(self, tamper: Callable[[Any], object]) -> None:
        group = group_at_rest()
        tamper(member(group, 2).application)
        with breaks("equal machines"):
            run_final_checks(group)

    def test_detects_an_application_that_is_down(self) -> None:
        group = group_at_rest()
        group.crash_application(2)
        with breaks("equal machines"):
            run_final_checks(group)

    def test_detects_a_stuck_simulation(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(Simulation, "play_until_halted", lambda *_: False)
        with pytest.raises(WorldFailed) as failed:
            Simulation(1).run(1)
        assert failed.value.rule == "the world goes on"
