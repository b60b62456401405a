"""The fault log: message counts summed over all processes, and whether each injected fault took effect.

For example, a cut link took effect if at least one message was lost on it. The tests pass messages through a real fault
`Plan` (`Process.send`), and then update the log from the plan's counts (`Run.update_log`).
"""

from __future__ import annotations

from random import Random

import pytest

from raft_actors.errors import ConfigError
from raft_actors.faults.fault_log import CALLS_ENOUGH, FAULTS_MAX, PROCESSES_MAX, Counts, Fault, FaultLog, Totals
from raft_actors.faults.model.plan import LINKS_MAX, Plan
from raft_actors.faults.model.rules import (
    Cut,
    Delay,
    Drop,
    Duplicate,
    Isolate,
    Message,
    Node,
    Part,
    Partition,
    Reorder,
    Rule,
    Unavailable,
)
from raft_actors.faults.model.transit import Report
from raft_actors.recording.columns import columns_of, lines_of
from raft_actors.recording.open_faults import OpenFaults
from raft_actors.recording.schema import FRAMES

CUT_1 = Cut(src=0, dst=1)
MANY = CALLS_ENOUGH


def request(src: Node, dst: Node, method: str = "append_entries") -> Message:
    return Message(src, dst, method, Part.REQUEST)


class Process:
    """A process that applies a fault plan to its messages and reports the counts."""

    def __init__(self, name: str, node: Node = 0) -> None:
        self.name = name
        self.node = node
        self.plan = Plan()
        self._rng = Random(name)

    def send(self, message: Message, count: int = 1, size_bytes: int = 10) -> None:
        for _ in range(count):
            self.plan.outcome(message, self._rng, size_bytes)

    def report(self) -> Report:
        counts = tuple(self.plan.counts())
        return Report(node=self.node, process=self.name, pid=1, node_id="n", version=1, counts=counts)


class Run:
    """A fault log, and one process that applies the active rules."""

    def __init__(self) -> None:
        self.fault_log = FaultLog()
        self.process = Process("p")
        self._totals = Totals()
        self.now_ns = 1000

    def counts(self) -> Counts:
        self._totals.take(self.process.report())
        return self._totals.counts()

    def begin(self, *rules: Rule, beside: tuple[Rule, ...] = ()) -> Fault:
        """Begins a fault with `rules`. The rules in `beside` are active too, but not part of the fault."""
        self.now_ns += 1
        counts = self.counts()
        fault = self.fault_log.begin("word", "0->1", {"ms": "5"}, self.now_ns, rules=rules, counts=counts)
        self.process.plan.set_rules((*beside, *rules))
        return fault

    def update_log(self) -> list[Fault]:
        self.now_ns += 1
        open_before = [fault for fault in self.fault_log.faults if fault.ended_ns is None]
        self.fault_log.update(self.process.plan.rules, self.counts(), self.now_ns)
        return [fault for fault in open_before if fault.ended_ns is not None]


class TestTotals:
    """`Totals` sums the counts of all processes, including those that have exited."""

    def test_a_new_report_replaces_the_earlier_report_of_its_process(self) -> None:
        totals, process = Totals(), Process("p")
        for sent in (1, 2, 3):
            process.send(request(0, 1))
            totals.take(process.report())
            assert totals.counts()[request(0, 1)]["offered"] == sent

    def test_counts_of_all_processes_are_summed_per_link(self) -> None:
        totals = Totals()
        for name, node, message in (
            ("first life", 0, request(0, 1)),
            ("second life", 0, request(0, 1)),
            ("other", 1, request(1, 0)),
            ("other leg", 1, request(0, 1)._replace(part=Part.REPLY)),
        ):
            process = Process(name, node)
            process.plan.cut(0, 1)
            process.send(message, 3)
            totals.take(process.report())
        counts = totals.counts()
        assert {message: (columns["offered"], columns["cut"]) for message, columns in counts.items()} == {
            request(0, 1): (6, 6),
            request(1, 0): (3, 0),
            request(0, 1)._replace(part=Part.REPLY): (3, 3),
        }
        assert counts[request(0, 1)]["size_bytes"] == 60

    def test_beyond_the_process_limit_the_least_recent_reports_are_merged(self) -> None:
        totals, talker, silent = Totals(), Process("talker"), Process("silent")
        for process in (silent, talker):
            process.send(request(0, 1), 5)
            totals.take(process.report())
        for number in range(PROCESSES_MAX):
            if number == PROCESSES_MAX // 2:
                talker.send(request(0, 1))
                totals.take(talker.report())
            totals.take(Report(node=2, process=f"p{number}", pid=1, node_id="n", version=1))
        talker.send(request(0, 1))
        totals.take(talker.report())
        assert totals.counts()[request(0, 1)]["offered"] == 5 + 7

    def test_counts_of_more_processes_than_the_limit_add_up(self) -> None:
        totals = Totals()
        process = Process("p")
        process.plan.cut(0, 1)
        process.send(request(0, 1), 2)
        rows = process.report().counts
        for number in range(PROCESSES_MAX + 500):
            totals.take(Report(node=0, process=f"life {number}", pid=1, node_id="n", version=1, counts=rows))
        columns = totals.counts()[request(0, 1)]
        assert (columns["offered"], columns["cut"]) == (2 * (PROCESSES_MAX + 500),) * 2

    def test_reading_the_totals_does_not_change_them(self) -> None:
        totals = Totals()
        for name in ("a", "b"):
            process = Process(name)
            process.send(request(0, 1))
            totals.take(process.report())
        assert totals.counts() == totals.counts()
        assert totals.rows() == totals.rows()

    def test_links_beyond_the_bound_of_a_plan_are_left_out(self) -> None:
        totals, process = Totals(), Process("p")
        for number in range(LINKS_MAX + 1):
            process.send(request(f"c{number}", 0))
        totals.take(process.report())
        assert process.plan.counts()[-1]["src"] == "*"
        assert set(totals.counts()) == {request(f"c{number}", 0) for number in range(LINKS_MAX)}

    def test_totals_have_the_row_format_of_a_plan(self) -> None:
        totals, process = Totals(), Process("p")
        process.plan.delay((5, 5), dst=1)
        process.send(request(0, 1), 2)
        process.send(Message("c1", "s0", "submit", Part.REPLY))
        totals.take(process.report())
        assert totals.rows() == process.plan.counts()


class TestTookEffect:
    """`took_effect` is True if the fault's rules affected a message, False if many passed unaffected, else None."""

    def test_one_affected_message_is_enough(self) -> None:
        run = Run()
        fault = run.begin(CUT_1)
        run.process.send(request(0, 2), MANY)
        run.process.send(request(0, 1))
        run.update_log()
        assert (fault.offered, fault.touched, fault.took_effect) == (1, 1, True)

    @pytest.mark.parametrize(("count", "took_effect"), [(MANY - 1, None), (MANY, False)])
    def test_a_fault_is_ineffective_only_after_many_unaffected_messages(
        self, count: int, took_effect: bool | None
    ) -> None:
        run = Run()
        fault = run.begin(Drop(dst=1, probability=0.5))
        run.process.plan.heal()  # the process does not apply the rule
        run.process.send(request(0, 1), count)
        run.process.send(request(0, 2), MANY)
        run.update_log()
        assert (fault.offered, fault.touched, fault.took_effect) == (count, 0, took_effect)

    @pytest.mark.parametrize(
        ("rule", "count", "took_effect"),
        [
            (Drop(probability=0.0), 20_000, None),
            (Delay(ms=(0, 0)), MANY, None),
            (Drop(probability=0.001), MANY, None),
            (Drop(probability=0.001), 20_000, False),
        ],
    )
    def test_a_rule_is_ineffective_only_if_it_should_have_touched_many_messages(
        self, rule: Rule, count: int, took_effect: bool | None
    ) -> None:
        run = Run()
        fault = run.begin(rule)
        run.process.plan.heal()
        run.process.send(request(0, 1), count)
        run.update_log()
        assert fault.took_effect is took_effect

    def test_a_fault_for_a_label_that_no_client_has_used_is_ineffective(self) -> None:
        run = Run()
        misspelt, _late = run.begin(Isolate(node="cl")), run.begin(Isolate(node="c1"))
        run.process.plan.heal()
        run.update_log()
        run.process.send(request("c1", "s0"))
        run.update_log()
        assert run.fault_log.ineffective() == [misspelt]

    def test_the_effect_is_unknown_until_the_log_is_updated(self) -> None:
        run = Run()
        fault = run.begin(CUT_1)
        run.process.send(request(0, 1), MANY)
        assert fault.took_effect is None

    def test_an_ineffective_fault_can_take_effect_later(self) -> None:
        run = Run()
        fault = run.begin(Delay(ms=(5, 5)), CUT_1)
        run.process.plan.set_rules(fault.rules[:1])
        run.process.send(request(0, 1), MANY)
        run.update_log()
        assert fault.took_effect is False
        run.process.plan.set_rules(fault.rules)
        run.process.send(request(0, 1))
        run.update_log()
        assert fault.took_effect is True

    @pytest.mark.parametrize(
        "rule",
        [
            CUT_1,
            Cut(src=0, dst=1, held=True),
            Isolate(node=1),
            Isolate(node=1, held=True),
            Partition(sides=((0,), (1,))),
            Drop(probability=1.0),
            Delay(ms=(5, 5)),
            Reorder(probability=1.0, late_ms=(5, 5)),
            Duplicate(probability=1.0, late_ms=(5, 5)),
        ],
        ids=lambda rule: f"{rule.row()['kind']}{' held' * getattr(rule, 'held', False)}",
    )
    def test_only_the_effect_of_a_rules_own_kind_counts(self, rule: Rule) -> None:
        run = Run()
        fault = run.begin(rule)
        run.process.send(request(0, 1))
        run.update_log()
        assert fault.took_effect is True
        others = Run()
        fault = others.begin(rule)
        others.process.plan.set_rules([_of_another_kind(rule)])
        others.process.send(request(0, 1), MANY)
        others.update_log()
        assert (fault.took_effect, fault.offered) == (False, MANY), "another kind's effect does not count"

    def test_a_message_that_matches_two_rules_counts_once(self) -> None:
        run = Run()
        fault = run.begin(CUT_1, Isolate(node=1))
        run.process.send(request(0, 1), 3)
        run.update_log()
        assert (fault.offered, fault.touched) == (3, 3)

    def test_messages_from_before_the_fault_are_not_counted(self) -> None:
        run = Run()
        run.process.plan.set_rules([CUT_1])
        run.process.send(request(0, 1), MANY)
        fault = run.begin(CUT_1)
        run.update_log()
        assert (fault.offered, fault.touched, fault.took_effect) == (0, 0, None)
        run.process.send(request(0, 1), 2)
        run.process.send(request("c1", "s1", "submit"), 2)
        run.update_log()
        assert (fault.offered, fault.touched, fault.took_effect) == (2, 2, True)

    def test_an_unavailable_rule_is_never_reported_as_ineffective(self) -> None:
        run = Run()
        fault = run.begin(Unavailable(told_ms=(0, 6999)))
        run.process.send(request(0, 1), MANY)
        run.update_log()
        assert (fault.offered, fault.took_effect) == (0, None)
        assert run.fault_log.ineffective() == []

    def test_a_cut_of_an_idle_link_is_not_judged_by_traffic_on_other_links(self) -> None:
        """One fault may combine a rule for one link with a rule that matches all messages."""
        run = Run()
        fault = run.begin(CUT_1, Unavailable(told_ms=(0, 6999)))
        run.process.send(request(3, 2), MANY)
        run.update_log()
        assert (fault.offered, fault.took_effect) == (0, None)

    @pytest.mark.parametrize(("count", "took_effect"), [(MANY - 1, None), (MANY, False)])
    def test_a_rule_that_did_nothing_is_not_hidden_by_the_others(self, count: int, took_effect: bool | None) -> None:
        run = Run()
        fault = run.begin(Delay(ms=(5, 5)), Duplicate(dst=1, probability=0.5, late_ms=(0, 0)))
        run.process.plan.set_rules(fault.rules[:1])
        run.process.send(request(0, 1), count)
        run.update_log()
        assert (fault.touched, fault.took_effect) == (count, took_effect)

    def test_a_message_lost_to_another_rule_does_not_make_a_rule_ineffective(self) -> None:
        """For example, a drop rule has nothing to drop while all links are cut."""
        run = Run()
        fault = run.begin(Delay(ms=(5, 5)), Drop(probability=1.0))
        run.process.plan.set_rules((*fault.rules, Cut()))
        run.process.send(request(0, 1), MANY)
        run.update_log()
        assert fault.took_effect is None
        run.process.plan.set_rules(fault.rules)
        run.process.send(request(0, 1), MANY)
        run.update_log()
        assert fault.took_effect is None, "dropped before it could be late"
        run.process.plan.set_rules(fault.rules[:1])
        run.process.send(request(0, 1))
        run.update_log()
        assert fault.took_effect is True

    def test_the_labrpc_profiles_are_never_reported_as_ineffective(self) -> None:
        for word, took_effect in (("unreliable", True), ("long_reordering", True), ("long_delays", None)):
            rules = getattr(Plan(), word)()
            run = Run()
            fault = run.begin(*rules)
            for part in Part:
                run.process.send(Message(0, 1, "append_entries", part), MANY)
            run.update_log()
            assert fault.took_effect is took_effect, word


class TestEnd:
    """A network fault ends when none of its rules is active any more."""

    def test_a_fault_ends_when_its_rules_are_removed(self) -> None:
        run = Run()
        run.process.send(request(0, 1))
        fault = run.begin(CUT_1)
        assert run.update_log() == []
        assert fault.before != {}
        run.process.plan.heal()
        assert run.update_log() == [fault]
        assert fault.ended_ns == run.now_ns
        assert fault.before == {}, "the baseline counts are freed"
        assert run.update_log() == [], "once"
        assert fault.ended_ns == run.now_ns - 1

    def test_a_fault_lasts_while_one_of_its_rules_is_active(self) -> None:
        run = Run()
        fault = run.begin(CUT_1, Delay(ms=(5, 5)))
        run.process.plan.remove(CUT_1)
        assert run.update_log() == []
        run.process.plan.heal()
        assert run.update_log() == [fault]

    def test_replacing_a_rule_ends_its_fault(self) -> None:
        run = Run()
        first = run.begin(*run.process.plan.delay((5, 5), dst=1))
        second = run.fault_log.begin("delay", "*->1", {}, 5, rules=run.process.plan.delay((9, 9), dst=1), counts={})
        assert run.update_log() == [first]
        assert second.ended_ns is None

    def test_messages_after_the_end_are_not_counted(self) -> None:
        run = Run()
        fault = run.begin(CUT_1)
        run.process.send(request(0, 1), 4)
        run.process.plan.heal()
        run.update_log()
        assert (fault.offered, fault.touched, fault.took_effect) == (4, 4, True)
        run.begin(CUT_1)
        run.process.send(request(0, 1), 4)
        run.update_log()
        assert (fault.offered, fault.touched) == (4, 4)

    def test_faults_that_overlap_are_measured_each_in_its_own_scope_and_time(self) -> None:
        run = Run()
        isolated = run.begin(Isolate(node=1))
        run.process.send(request(0, 1), 3)
        late = run.begin(Delay(ms=(5, 5), dst=2), beside=isolated.rules)
        run.process.send(request(0, 1), 4)
        run.process.send(request(0, 2), 5)
        run.process.plan.remove(*isolated.rules)
        assert run.update_log() == [isolated]
        run.process.send(request(0, 1), 7)
        run.process.send(request(0, 2), 6)
        run.update_log()
        assert (isolated.offered, isolated.touched, isolated.took_effect) == (7, 7, True)
        assert (late.offered, late.touched, late.took_effect) == (11, 11, True)

    def test_a_fault_without_rules_is_not_ended_by_an_update(self) -> None:
        run = Run()
        kill = run.fault_log.begin("kill", "2", {"only": "peer"}, 7)
        run.process.send(request(0, 2), MANY)
        assert run.update_log() == []
        assert (kill.ended_ns, kill.took_effect, kill.offered) == (None, None, 0)


class TestRows:
    """Faults as rows of a recorded run."""

    def test_rows_fit_the_frame_of_a_run(self) -> None:
        run = Run()
        run.begin(CUT_1)
        run.process.send(request(0, 1), 3)
        run.process.plan.heal()
        run.update_log()
        kill = run.fault_log.begin("kill", "2", {"only": "peer"}, 7)
        kill.took_effect = False
        run.begin(Delay(ms=(5, 5)))
        rows = run.fault_log.rows()
        frame = FRAMES["faults"]
        for row in rows:
            assert columns_of(frame, [row])
            assert set(row) == {column.key for column in frame.columns}
        assert [row["fault_id"] for row in rows] == ["f1", "f2", "f3"]
        assert rows[0] == {
            "fault_id": "f1",
            "kind": "word",
            "target": "0->1",
            "t_start": 1001,
            "t_end": 1002,
            "params": {"ms": "5", "took_effect": True, "offered": 3, "touched": 3},
        }
        assert rows[1]["params"] == {"only": "peer", "took_effect": False}, "no message counts"
        assert [row["t_end"] for row in rows[1:]] == [None, None]

    def test_the_log_keeps_its_own_copy_of_the_parameters(self) -> None:
        fault_log, params = FaultLog(), {"ms": "5"}
        fault_log.begin("delay", "*", params, 1)
        params["ms"] = "9"
        fault_log.rows()[0]["params"] = None
        assert fault_log.rows()[0]["params"] == {"ms": "5", "took_effect": None}

    def test_ineffective_lists_only_faults_that_certainly_had_no_effect(self) -> None:
        run = Run()
        never = Drop(dst=1, probability=0.5)
        ineffective, unknown, took_effect = run.begin(never), run.begin(Delay(ms=(5, 5), dst=3)), run.begin(CUT_1)
        seen = run.fault_log.begin("kill", "2", {}, 7)
        seen.took_effect = True
        unseen = run.fault_log.begin("fail_disk", "2", {}, 8)
        unseen.took_effect = False
        run.process.plan.set_rules(unknown.rules)
        run.process.send(request(0, 1), MANY)
        run.process.plan.set_rules([*ineffective.rules, *unknown.rules, *took_effect.rules])
        run.process.send(request(0, 1))
        run.update_log()
        assert (ineffective.took_effect, unknown.took_effect, took_effect.took_effect) == (False, None, True)
        assert run.fault_log.ineffective() == [ineffective, unseen]

    def test_the_number_of_faults_is_bounded(self) -> None:
        fault_log = FaultLog()
        fault = fault_log.begin("kill", "1", {}, 1)
        fault_log.faults = [fault] * FAULTS_MAX
        with pytest.raises(ConfigError, match="faults in one run"):
            fault_log.begin("kill", "1", {}, 1)
        assert len(fault_log.faults) == FAULTS_MAX


def _of_another_kind(rule: Rule) -> Rule:
    """Returns a rule that has a different effect on the same message."""
    return Delay(ms=(5, 5)) if not isinstance(rule, Delay) else Duplicate(probability=1.0, late_ms=(5, 5))


def test_the_faults_of_a_dead_injector_end_at_once_but_a_pause_ends_at_its_time() -> None:
    fault_log, open_faults = FaultLog(), OpenFaults()
    healed, *_ = (fault_log.begin(kind, "0", {"for_s": 1}, 0) for kind in ("cut", "drop", "pause"))
    open_faults.note(lines_of("faults", fault_log.rows()))
    healed.ended_ns = 3
    open_faults.note(lines_of("faults", [healed.row()]))
    open_faults.note_injector_dead(5)
    ends = [[(row["kind"], row["t_end"]) for row in open_faults.take_ended(now_ns)] for now_ns in (6, 10**10)]
    assert ends == [[("drop", 5)], [("pause", 10**9)]]
