"""The client batcher's sessions, which make a retried command apply exactly once.

A client first learns an applied log index from the leader (*first contact*). Its batches carry that index as `opens`
until the session is open, and `acked_below`, the sequence number below which it will retry nothing.

`Rig` connects one batcher to a group in this process, with a manual clock. `rig.effect` decides what the network does
to each call.
"""

from __future__ import annotations

from typing import cast

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind, ServerCall
from raft_actors.protocol.application_messages import Overloaded as ServerOverloaded
from raft_actors.server.settings import SessionLimits
from tests.support import error_cases
from tests.support.client.world import FakeGroup, Rig, applied, attempt_at, submits
from tests.support.server.builders import Journal


def sent(rig: Rig) -> list[tuple[int, int, int, int | None, int]]:
    """(attempt, sequence, acked_below, opens, number of commands) of each call with a batch of commands."""
    given = map(attempt_at, submits(rig))
    return [(number, each.sequence, each.acked_below, each.opens, len(each.commands)) for number, each in given]


class TestFirstContact:
    def test_the_client_learns_an_index_before_its_first_command(self) -> None:
        rig = Rig()
        number = rig.submit()
        rig.pass_time(500)
        assert rig.calls[0].kind is OperationKind.CONTACT
        assert sent(rig) == [(1, 0, 0, 0, 1)]
        assert rig.result(number) == b"1"

    def test_first_contact_finds_the_leader_so_the_first_command_is_sent_once(self) -> None:
        for seed in range(6):
            rig = Rig(seed=seed)
            number = rig.submit()
            rig.pass_time(500)
            assert rig.report(number).attempts == 1

    def test_first_contact_works_with_a_state_machine_that_rejects_the_query(self) -> None:
        class Strict(Journal):
            def query(self, request: bytes) -> bytes:
                raise ValueError("no such query")

        rig = Rig(FakeGroup(machine=Strict))
        number = rig.submit()
        rig.pass_time(500)
        assert rig.result(number) == b"1"

    @pytest.mark.parametrize("kind", [OperationKind.STALE, OperationKind.READ])
    def test_earlier_reads_do_not_replace_first_contact(self, kind: OperationKind) -> None:
        """The group may have evicted sessions since the read, and then rejects a session that opens with the old index.

        After a retry, the client could not tell that rejection from a lost answer.
        """
        for seed in range(6):
            group = FakeGroup(sessions=SessionLimits(sessions_max=1))
            rig = Rig(group, seed=seed)
            read = rig.stale() if kind is OperationKind.STALE else rig.read()
            rig.pass_time(500)
            assert isinstance(rig.result(read), bytes)
            for other in (100, 200):
                Rig(group, first_id=other).connected()
            group.elect(2)
            number = rig.submit()
            rig.pass_time(500)
            assert rig.result(number) == b"3"

    def test_the_leader_is_found_even_if_the_state_machine_rejects_the_query(self) -> None:
        class Strict(Journal):
            def query(self, request: bytes) -> bytes:
                raise ValueError("no such query")

        for seed in range(6):
            group = FakeGroup(machine=Strict, sessions=SessionLimits(sessions_max=1))
            for other in (100, 200):
                Rig(group, first_id=other).connected()
            rig = Rig(group, seed=seed)
            number = rig.submit()
            rig.pass_time(500)
            assert rig.result(number) == b"3"

    def test_without_a_leader_first_contact_stops_when_the_commands_time_out(self) -> None:
        rig = Rig()
        rig.group.elect(None)
        rig.submit(timeout_ms=1_000)
        rig.pass_time(1_500)
        calls = len(rig.calls)
        rig.pass_time(5_000)
        assert len(rig.calls) == calls
        assert rig.batcher.next_tick_ms(rig.now_ms) is None

    def test_an_idle_session_needs_first_contact_even_if_the_leader_is_known(self) -> None:
        rig = Rig(limits=ClientLimits(session_idle_ms=2_000)).connected()
        rig.pass_time(2_500)
        rig.read()
        rig.pump()
        rig.effect = lambda call: "hold" if call.kind is OperationKind.CONTACT else "deliver"
        number = rig.submit()
        rig.pump()
        assert not submits(rig)
        rig.effect = lambda call: "deliver"
        rig.deliver_held()
        rig.pass_time(500)
        assert rig.result(number) == b"2"


class TestSessions:
    def test_opens_is_sent_until_the_first_answer(self) -> None:
        rig = Rig()
        rig.submit(b"a")
        rig.submit(b"b")
        rig.pass_time(500)
        rig.submit(b"c")
        rig.pass_time(1)
        assert sent(rig) == [(1, 0, 0, 0, 2), (1, 1, 1, None, 1)]

    def test_opens_is_sent_again_after_an_idle_time_though_an_answer_from_before_it_comes_late(self) -> None:
        """The group may have dropped the session since it gave that answer."""
        rig = Rig(limits=ClientLimits(session_idle_ms=10_000)).connected()
        rig.effect = lambda call: "hold" if call.kind is OperationKind.COMMAND else "deliver"
        rig.submit(timeout_ms=300)
        rig.pass_time(12_000)
        rig.effect = lambda call: "hold"
        rig.submit()
        rig.pump()
        rig.effect = lambda call: "deliver"
        rig.deliver_held()
        rig.pass_time(500)
        *_, opens, command_count = sent(rig)[-1]
        assert command_count == 1
        assert opens is not None

    def test_acked_below_passes_an_operation_that_was_given_up(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose"
        rig.submit(timeout_ms=300)
        rig.pass_time(300)
        rig.effect = lambda call: "deliver"
        rig.submit()
        rig.pass_time(1_000)
        assert sent(rig)[-1] == (1, 2, 2, None, 1)

    def test_a_delayed_call_with_an_abandoned_command_is_not_applied(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        rig.submit(b"given up", timeout_ms=300)
        rig.pass_time(300)
        rig.effect = lambda call: "deliver"
        rig.submit(b"later")
        rig.pass_time(1_000)
        rig.deliver_held()
        assert applied(rig) == [b"first", b"later"]

    @pytest.mark.parametrize("was_answered", [False, True])
    def test_an_abandoned_command_is_not_applied_after_an_idle_time_either(self, was_answered: bool) -> None:
        """The session is reopened in case the group has dropped it. The abandoned command must stay excluded."""
        rig = Rig(limits=ClientLimits(session_idle_ms=10_000))
        before = [b"first"] * was_answered
        if was_answered:
            rig.connected()
        rig.effect = lambda call: "hold" if call.kind is OperationKind.COMMAND else "deliver"
        rig.submit(b"given up", timeout_ms=300)
        rig.pass_time(12_000)
        rig.effect = lambda call: "deliver"
        rig.submit(b"later")
        rig.pass_time(1_000)
        assert applied(rig) == [*before, b"later"]
        rig.deliver_held()
        assert applied(rig) == [*before, b"later"]

    def test_a_delayed_duplicate_of_an_acknowledged_command_is_not_applied_again(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if len(rig.calls) == 1 else "deliver"
        number = rig.submit(b"once")
        rig.pass_time(1_000)
        assert rig.result(number) == b"2"
        rig.submit(b"next")
        rig.pump()
        rig.deliver_held()
        assert applied(rig) == [b"first", b"once", b"next"]

    def test_unknown_outcomes_never_fill_the_window(self) -> None:
        rig = Rig(limits=ClientLimits(window_commands_max=4)).connected()
        rig.effect = lambda call: "fail" if call.kind is OperationKind.COMMAND else "deliver"
        for _ in range(12):
            rig.submit(timeout_ms=100)
            rig.pass_time(100)
        rig.effect = lambda call: "deliver"
        number = rig.submit()
        rig.pass_time(3_000)
        assert rig.result(number) == b"2"


class TestBarrierWrite:
    """If the client has nothing else to send, an empty batch tells the group which commands were abandoned."""

    def test_the_barrier_keeps_a_delayed_call_from_being_applied(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if call.kind is OperationKind.COMMAND and len(submits(rig)) == 1 else "deliver"
        rig.submit(b"given up", timeout_ms=300)
        rig.pass_time(5_000)
        assert sent(rig)[-1] == (1, 2, 2, None, 0)
        rig.deliver_held()
        assert applied(rig) == [b"first"]

    def test_the_barrier_is_sent_only_once(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if len(rig.calls) == 1 else "deliver"
        rig.submit(timeout_ms=300)
        rig.pass_time(5_000)
        assert len(submits(rig)) == 2
        assert rig.batcher.next_tick_ms(rig.now_ms) is None

    def test_no_barrier_is_needed_if_every_attempt_was_rejected(self) -> None:
        rig = Rig().connected()
        rig.group.rejection = ServerOverloaded()
        rig.submit(timeout_ms=300)
        rig.pass_time(300)
        calls = len(rig.calls)
        rig.pass_time(5_000)
        assert len(rig.calls) == calls

    def test_the_next_batch_serves_as_the_barrier(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if call.batch is rig.calls[0].batch else "deliver"
        rig.submit(timeout_ms=300)
        rig.pass_time(299)
        rig.submit()
        rig.pass_time(5_000)
        assert sent(rig)[1:] == [(1, 2, 1, None, 1), (2, 1, 1, None, 1), (1, 3, 3, None, 0)], (
            "batch 2 was built too early"
        )
        rig.effect = lambda call: "deliver"
        rig.calls.clear()
        rig.submit()
        rig.pass_time(5_000)
        assert sent(rig) == [(1, 4, 4, None, 1)]

    @pytest.mark.long
    def test_without_a_leader_the_barrier_is_retried_slowly_and_then_dropped(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if call.kind is OperationKind.COMMAND else "deliver"
        rig.submit(timeout_ms=300)
        rig.pass_time(300)
        rig.group.elect(None)
        rig.calls.clear()
        rig.pass_time(60_000)
        assert 60 < len(rig.calls) < 600
        rig.pass_time(rig.limits.session_idle_ms)
        rig.calls.clear()
        rig.pass_time(60_000)
        assert rig.calls == []


class TestTheWindow:
    """The window limits a session's unacknowledged commands, whose results the group must keep."""

    def test_the_client_never_exceeds_the_window(self) -> None:
        limits = ClientLimits(window_commands_max=8, batch_count_max=3)
        rig = Rig(limits=limits, group=FakeGroup(sessions=SessionLimits(commands_max=8)))
        rig.submit(b"stuck")
        rig.effect = lambda call: "hold" if call.kind is OperationKind.COMMAND and len(submits(rig)) == 1 else "deliver"
        rig.pump()
        numbers = [rig.submit() for _ in range(20)]
        rig.pump()
        assert [count for *_, count in sent(rig)] == [1, 3, 3, 1]
        rig.deliver_held()
        assert all(isinstance(rig.result(number), bytes) for number in numbers)
        assert len({sequence for _, sequence, *_ in sent(rig)}) == len(sent(rig)), "no batch went twice"

    def test_an_empty_batch_frees_result_bytes_and_the_rejected_batch_is_resent(self) -> None:
        group = FakeGroup(sessions=SessionLimits(result_bytes_max=1))
        rig = Rig(limits=ClientLimits(batch_count_max=1), group=group).connected()
        rig.effect = lambda call: "hold"
        rig.submit(b"a")
        rig.submit(b"b")
        rig.pump()
        first, second = rig.held
        rig.held.clear()
        rig.effect = lambda call: "deliver"
        rig.carry(second, "deliver")  # one byte of results is kept
        number = rig.submit(b"c")
        rig.pump()
        assert number not in rig.outcomes
        rig.carry(first, "deliver")
        rig.pass_time(200)
        assert rig.result(number) == b"4"
        assert [count for *_, count in sent(rig)].count(0) == 1
        bytes_sent = {(each.sequence, tuple(each.commands)) for _, each in map(attempt_at, submits(rig))}
        assert len(bytes_sent) == len({sequence for sequence, _ in bytes_sent})

    def test_the_groups_window_may_be_smaller_than_the_clients_batches(self) -> None:
        """The window is a setting of the group, which its clients do not know."""
        rig = Rig(FakeGroup(sessions=SessionLimits(commands_max=4)))
        numbers = [rig.submit() for _ in range(10)]
        rig.pass_time(500)
        assert all(isinstance(rig.result(number), bytes) for number in numbers)


def expire_session(rig: Rig) -> None:
    """Advances log time by an hour. Another client's command then expires the session."""
    rig.group.stamp_ms += 3_600_000
    other = Rig(rig.group, first_id=1_000)
    other.submit(b"other")
    other.pass_time(500)
    rig.calls.clear()


class TestSentBatch:
    """Once a batch is sent, its commands and sequence number never change."""

    def test_every_attempt_sends_the_same_batch(self) -> None:
        rig = Rig().connected()
        rig.group.rejection = ServerOverloaded()
        for command in (b"a", b"b"):
            rig.submit(command)
        rig.pump()
        rig.submit(b"c")
        rig.pass_time(200)
        rig.group.elect(1)
        rig.pass_time(200)
        rig.group.rejection = None
        rig.pass_time(500)
        first = [attempt_at(call) for call in submits(rig) if attempt_at(call)[1].sequence == 1]
        assert len(first) > 3
        assert all(batch == first[0][1] for _, batch in first)
        assert [number for number, _ in first] == list(range(1, 1 + len(first)))
        assert applied(rig) == [b"first", b"a", b"b", b"c"]

    def test_a_duplicate_of_a_rejected_attempt_is_not_applied_again(self) -> None:
        rig = Rig().connected()
        rig.group.elect(1)
        rig.submit(b"once")
        rig.pump()
        rejected = submits(rig)[0]
        assert (rejected.member_id, applied(rig)) == (0, [b"first", b"once"])
        rig.group.elect(0)
        rig.group.submit(0, rejected.data)
        rig.submit(b"next")
        rig.pass_time(200)
        rig.group.submit(0, rejected.data)
        assert applied(rig) == [b"first", b"once", b"next"]

    def test_the_number_of_an_unsent_attempt_is_not_reused(self) -> None:
        rig = Rig().connected()
        effects = iter(["reject"])
        rig.effect = lambda call: next(effects, "deliver") if call.kind is OperationKind.COMMAND else "deliver"
        number = rig.submit()
        rig.pass_time(500)
        assert rig.report(number).attempts == 1
        assert [attempt for attempt, *_ in sent(rig)] == [1, 2]


class TestAnExpiredSession:
    def test_a_fresh_operation_is_issued_again_in_a_new_session(self) -> None:
        rig = Rig().connected()
        expire_session(rig)
        number = rig.submit(b"fresh")
        rig.pass_time(100)
        assert applied(rig) == [b"first", b"other", b"fresh"]
        assert rig.result(number) == b"3"
        ids = [attempt_at(call)[1].client_id for call in submits(rig)]
        assert len(ids) == len(set(ids)) == 2

    def test_all_pipelined_fresh_operations_are_issued_again(self) -> None:
        rig = Rig().connected()
        expire_session(rig)
        numbers = [rig.submit(b"%d" % i) for i in range(30)]
        rig.pass_time(100)
        assert all(isinstance(rig.result(number), bytes) for number in numbers)
        assert sorted(applied(rig)[2:]) == sorted(b"%d" % i for i in range(30))

    def test_a_retried_operation_ends_unknown(self) -> None:
        rig = Rig().connected()
        expire_session(rig)
        rig.effect = lambda call: "lose" if len(rig.calls) == 1 else "deliver"
        number = rig.submit(b"retried", timeout_ms=3_000)
        rig.pass_time(3_000)
        assert error_cases.SESSION_LOST.matches(rig.result(number))
        assert rig.result(number).outcome == "unknown"
        assert applied(rig) == [b"first", b"other"]

    def test_a_batch_with_two_rejected_attempts_is_not_issued_again(self) -> None:
        """A duplicate of the first attempt may still be proposed."""
        rig = Rig().connected()
        expire_session(rig)
        rig.group.rejection = ServerOverloaded()
        number = rig.submit(b"rejected")
        rig.pump()
        rig.group.rejection = None
        rig.pass_time(500)
        assert error_cases.SESSION_LOST.matches(rig.result(number))
        assert applied(rig) == [b"first", b"other"]

    def test_the_expired_client_id_is_never_reused(self) -> None:
        rig = Rig().connected()
        expire_session(rig)
        for _ in range(3):
            rig.submit()
            rig.pass_time(50)
        old, *later = [attempt_at(call)[1].client_id for call in submits(rig)]
        assert len(later) == 3
        assert set(later) == {later[0]}
        assert old != later[0]

    def test_a_delayed_opening_command_does_not_reopen_the_session(self) -> None:
        """A paused server holds the first attempt, a retry succeeds, the session expires, and the server resumes."""
        rig = Rig()
        rig.effect = lambda call: "hold" if len(submits(rig)) == 1 and call.kind is OperationKind.COMMAND else "deliver"
        number = rig.submit(b"once")
        rig.pass_time(1_500)
        assert rig.result(number) == b"1"
        expire_session(rig)
        rig.deliver_held()
        assert applied(rig) == [b"once", b"other"]

    def test_commands_of_many_short_lived_clients_apply_once_under_loss_and_delay(self) -> None:
        group = FakeGroup(sessions=SessionLimits(sessions_max=3))
        held: list[tuple[int, bytes]] = []
        done: list[bytes] = []
        for client in range(40):
            rig = Rig(group, seed=client, first_id=1 + client * 1_000)

            def effect(call: ServerCall, rig: Rig = rig) -> str:
                if call.kind is OperationKind.COMMAND and len(rig.calls) % 3 == 0:
                    held.append((call.member_id, call.data))
                    return "lose"
                return "deliver"

            rig.effect = effect
            for step in range(3):
                name = b"%d.%d" % (client, step)
                number = rig.submit(name)
                rig.pass_time(2_000)
                if isinstance(rig.result(number), bytes):
                    done.append(name)
            if client % 5 == 4:
                for member_id, data in held:
                    group.submit(member_id, data)
                held.clear()
        journal = cast(Journal, group.machines[0]).commands
        assert len(journal) == len(set(journal))
        assert set(done) <= set(journal)
        assert len(done) == 120

    def test_an_idle_session_is_opened_again_before_the_group_drops_it(self) -> None:
        rig = Rig().connected()
        rig.now_ms += 1_800_000
        number = rig.submit()
        rig.pass_time(100)
        assert rig.result(number) == b"2"
        assert [call.kind for call in rig.calls] == [OperationKind.CONTACT] * 3 + [OperationKind.COMMAND]


class TestRestoredGroup:
    """Restored from a backup while the client lives on: its log is shorter than the client has seen it."""

    def test_a_session_that_the_backup_knows_continues(self) -> None:
        rig = Rig().connected()
        saved = rig.group.save()
        rig.submit(b"after")
        rig.pass_time(500)
        rig.group.restore_from(saved)
        number = rig.submit(b"later")
        rig.pass_time(500)
        assert rig.result(number) == b"2"
        assert applied(rig) == [b"first", b"later"]

    def test_a_session_that_the_backup_lacks_is_replaced(self) -> None:
        group = FakeGroup()
        Rig(group, first_id=100).connected()
        saved = group.save()
        rig = Rig(group).connected()
        group.restore_from(saved)
        number = rig.submit(b"later")
        rig.pass_time(500)
        assert rig.result(number) == b"2"
        assert applied(rig) == [b"first", b"later"]

    def test_a_command_in_flight_is_applied_once_in_the_restored_history(self) -> None:
        rig = Rig().connected()
        saved = rig.group.save()
        rig.effect = lambda call: "mute"
        number = rig.submit(b"retried", timeout_ms=60_000)
        rig.pump()
        rig.group.restore_from(saved)
        rig.effect = lambda call: "deliver"
        rig.pass_time(3_000)
        assert rig.result(number) == b"2"
        assert applied(rig) == [b"first", b"retried"]

    @pytest.mark.parametrize("was_rejected", [False, True])
    def test_a_delayed_duplicate_does_not_reopen_a_session_after_the_log_shrank(self, was_rejected: bool) -> None:
        """The client has learned an index far beyond the end of the restored log."""
        group = FakeGroup()
        other = Rig(group, first_id=100).connected()
        saved = group.save()
        for _ in range(50):
            other.submit()
            other.pass_time(10)
        rig = Rig(
            group, effect=lambda call: "lose" if call.kind is OperationKind.COMMAND and not was_rejected else "deliver"
        )
        group.rejection = ServerOverloaded() if was_rejected else None
        rig.submit(b"not applied", timeout_ms=1_000)
        rig.pass_time(12_000)
        group.rejection = None
        group.restore_from(saved)

        def holds_one(call: ServerCall) -> str:
            has_commands = call.kind is OperationKind.COMMAND and attempt_at(call)[1].commands
            return "hold" if has_commands and not rig.held else "deliver"

        rig.effect = holds_one
        number = rig.submit(b"once", timeout_ms=60_000)
        rig.pass_time(20_000)
        assert rig.result(number) == b"2"
        expire_session(rig)
        rig.deliver_held()
        assert applied(rig) == [b"first", b"once", b"other"]
