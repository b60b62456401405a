"""A client's session, from its first contact to its end, under a manual clock against real application hosts."""

from __future__ import annotations

from typing import cast

import pytest

from raft_actors.application.settings import SessionLimits
from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind, ServerCall
from raft_actors.protocol.application_messages import Overloaded as ServerOverloaded
from tests.support import error_cases
from tests.support.application.builders import Journal
from tests.support.client.world import FakeGroup, Rig, applied, attempt_at, submits


def sent(rig: Rig) -> list[tuple[int, int, int, int | None, int]]:
    """(attempt, sequence, acked_below, opens, number of commands) of each call with a batch of commands."""
    given = map(attempt_at, submits(rig))
    return [(number, each.sequence, each.acked_below, each.opens, len(each.commands)) for number, each in given]


class TestFirstContact:
    def test_learns_an_index_before_the_first_command(self) -> None:
        rig = Rig()
        number = rig.submit()
        rig.pass_time(500)
        assert rig.calls[0].kind is OperationKind.CONTACT
        assert sent(rig) == [(1, 0, 0, 0, 1)]
        assert rig.result(number) == b"1"

    def test_finds_the_leader_in_passing_so_the_first_command_is_sent_once(self) -> None:
        for seed in range(6):
            rig = Rig(seed=seed)
            number = rig.submit()
            rig.pass_time(500)
            assert rig.report(number).attempts == 1

    def test_a_machine_that_does_not_take_the_question_is_served_all_the_same(self) -> None:
        class Strict(Journal):
            def query(self, request: bytes) -> bytes:
                raise ValueError("no such query")

        rig = Rig(FakeGroup(machine=Strict))
        number = rig.submit()
        rig.pass_time(500)
        assert rig.result(number) == b"1"

    @pytest.mark.parametrize("kind", [OperationKind.STALE, OperationKind.READ])
    def test_is_recreated_however_much_was_read_before(self, kind: OperationKind) -> None:
        """Meanwhile others come and go, and the group forgets sessions. One opened with an index from before is
        rejected; and if another server was asked first, nobody can tell that from a lost answer."""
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

    def test_of_a_machine_that_does_not_take_it_finds_the_leader_all_the_same(self) -> None:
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

    def test_without_a_leader_it_ends_with_the_commands_that_wait(self) -> None:
        rig = Rig()
        rig.group.elect(None)
        rig.submit(timeout_ms=1_000)
        rig.pass_time(1_500)
        calls = len(rig.calls)
        rig.pass_time(5_000)
        assert len(rig.calls) == calls
        assert rig.engine.next_tick_ms(rig.now_ms) is None

    def test_no_command_is_sent_under_a_session_without_one_though_a_leader_is_known(self) -> None:
        """A session that was idle is opened again, whoever leads and however lately it was heard of."""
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

    def test_schedule_3_a_held_copy_of_what_was_given_up_is_not_applied_later(self) -> None:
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
    def test_schedule_3_nor_is_it_after_an_idle_time(self, was_answered: bool) -> None:
        """The group may not know the session any more, and so it is opened again; what was given up stays fenced."""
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

    def test_schedule_3_a_held_copy_of_what_was_done_and_acknowledged_is_not_applied_again(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if len(rig.calls) == 1 else "deliver"
        number = rig.submit(b"once")
        rig.pass_time(1_000)
        assert rig.result(number) == b"2"
        rig.submit(b"next")
        rig.pump()
        rig.deliver_held()
        assert applied(rig) == [b"first", b"once", b"next"]

    def test_schedule_3_unknown_ones_never_fill_the_window(self) -> None:
        rig = Rig(limits=ClientLimits(window_commands_max=4)).connected()
        rig.effect = lambda call: "fail" if call.kind is OperationKind.COMMAND else "deliver"
        for _ in range(12):
            rig.submit(timeout_ms=100)
            rig.pass_time(100)
        rig.effect = lambda call: "deliver"
        number = rig.submit()
        rig.pass_time(3_000)
        assert rig.result(number) == b"2"


class TestAFence:
    """Schedule 15: an empty batch tells the group what was given up, if nothing else is sent."""

    def test_keeps_a_late_copy_from_being_applied(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if call.kind is OperationKind.COMMAND and len(submits(rig)) == 1 else "deliver"
        rig.submit(b"given up", timeout_ms=300)
        rig.pass_time(5_000)
        assert sent(rig)[-1] == (1, 2, 2, None, 0)
        rig.deliver_held()
        assert applied(rig) == [b"first"]

    def test_is_sent_once_and_then_all_is_quiet(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if len(rig.calls) == 1 else "deliver"
        rig.submit(timeout_ms=300)
        rig.pass_time(5_000)
        assert len(submits(rig)) == 2
        assert rig.engine.next_tick_ms(rig.now_ms) is None

    def test_is_not_needed_where_every_attempt_was_rejected(self) -> None:
        rig = Rig().connected()
        rig.group.rejection = ServerOverloaded()
        rig.submit(timeout_ms=300)
        rig.pass_time(300)
        calls = len(rig.calls)
        rig.pass_time(5_000)
        assert len(rig.calls) == calls

    def test_travels_with_the_next_batch_if_there_is_one(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if len(rig.calls) == 1 else "deliver"
        rig.submit(timeout_ms=300)
        rig.pass_time(299)
        rig.submit()
        rig.pass_time(5_000)
        assert sent(rig)[1:] == [(1, 2, 1, None, 1), (1, 3, 3, None, 0)], "the second was cut too early to say it"
        rig.effect = lambda call: "deliver"
        rig.calls.clear()
        rig.submit()
        rig.pass_time(5_000)
        assert sent(rig) == [(1, 4, 4, None, 1)]

    def test_is_looked_for_a_leader_seldom_and_not_for_ever(self) -> None:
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
    """Schedule 16: commands count, not batches, and one batch that is stuck does not stop the others at once."""

    def test_is_kept_so_that_the_group_never_rejects_for_it(self) -> None:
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

    def test_of_bytes_is_made_free_by_an_empty_batch_and_the_rejected_one_goes_again_as_it_was(self) -> None:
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

    def test_may_be_smaller_than_what_a_client_sends_at_once(self) -> None:
        """The genesis of a group says how much it keeps, and its clients do not know."""
        rig = Rig(FakeGroup(sessions=SessionLimits(commands_max=4)))
        numbers = [rig.submit() for _ in range(10)]
        rig.pass_time(500)
        assert all(isinstance(rig.result(number), bytes) for number in numbers)


def expire_session(rig: Rig) -> None:
    """An hour passes in the log, and another client's command notices."""
    rig.group.stamp_ms += 3_600_000
    other = Rig(rig.group, first_id=1_000)
    other.submit(b"other")
    other.pass_time(500)
    rig.calls.clear()


class TestABatchThatHasLeft:
    """Schedule 14: its bytes and its sequence stay together, whatever the servers say."""

    def test_is_the_same_at_every_attempt(self) -> None:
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

    def test_is_applied_once_though_the_copy_that_was_rejected_comes_again_to_a_new_leader(self) -> None:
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

    def test_takes_an_attempt_number_that_did_not_leave_never_again(self) -> None:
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

    def test_pipelined_fresh_operations_all_are(self) -> None:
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

    def test_schedule_14_a_batch_with_two_attempts_is_not_cut_again_though_both_were_rejected(self) -> None:
        """A copy that the network made of the first may still be proposed."""
        rig = Rig().connected()
        expire_session(rig)
        rig.group.rejection = ServerOverloaded()
        number = rig.submit(b"rejected")
        rig.pump()
        rig.group.rejection = None
        rig.pass_time(500)
        assert error_cases.SESSION_LOST.matches(rig.result(number))
        assert applied(rig) == [b"first", b"other"]

    def test_its_id_is_never_used_again(self) -> None:
        rig = Rig().connected()
        expire_session(rig)
        for _ in range(3):
            rig.submit()
            rig.pass_time(50)
        old, *later = [attempt_at(call)[1].client_id for call in submits(rig)]
        assert len(later) == 3
        assert set(later) == {later[0]}
        assert old != later[0]

    def test_contract_2_a_late_copy_of_the_opening_command_does_not_open_it_again(self) -> None:
        """The first attempt is held by a stopped server; all are asked; the session is dropped; then it wakes."""
        rig = Rig()
        rig.effect = lambda call: "hold" if len(submits(rig)) == 1 and call.kind is OperationKind.COMMAND else "deliver"
        number = rig.submit(b"once")
        rig.pass_time(1_500)
        assert rig.result(number) == b"1"
        expire_session(rig)
        rig.deliver_held()
        assert applied(rig) == [b"once", b"other"]

    def test_contract_2_nor_do_many_short_lived_clients_under_loss_and_delay(self) -> None:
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


class TestAGroupThatGoesBackInTime:
    """Restored from a backup while the client lives on: its log is shorter than the client has seen it (ADR 16)."""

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

    def test_a_session_that_it_does_not_know_is_replaced(self) -> None:
        group = FakeGroup()
        Rig(group, first_id=100).connected()
        saved = group.save()
        rig = Rig(group).connected()
        group.restore_from(saved)
        number = rig.submit(b"later")
        rig.pass_time(500)
        assert rig.result(number) == b"2"
        assert applied(rig) == [b"first", b"later"]

    def test_what_was_under_way_happens_once_in_the_history_that_counts(self) -> None:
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
    def test_a_late_copy_opens_no_session_again_though_the_log_was_longer_once(self, was_rejected: bool) -> None:
        """Schedule 2: the client has learned an index that the log does not reach again for long."""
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
