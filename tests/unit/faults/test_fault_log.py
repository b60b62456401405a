"""The fault log: message counts summed over all processes, and whether each injected fault took effect.

For example, a cut link took effect if at least one message was lost on it. The tests pass messages through a real fault
`Plan` (`Process.send`), whose counts are then reported to the log (`Run.send`).
"""

from __future__ import annotations

from itertools import permutations
from operator import methodcaller
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.errors import ConfigError
from raft_actors.faults.fault_log import CALLS_ENOUGH, FAULTS_MAX, PROCESSES_MAX, Fault, FaultLog, Totals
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
        self.rng = Random(name)

    def send(self, message: Message, count: int = 1, size_bytes: int = 10) -> None:
        for _ in range(count):
            self.plan.outcome(message, self.rng, size_bytes)

    def report(self) -> Report:
        counts, by_rule = tuple(self.plan.counts()), self.plan.rule_counts()
        return Report(
            node=self.node, process=self.name, pid=1, node_id="n", version=1, counts=counts, rule_counts=by_rule
        )


class NeverHits(Random):
    """Stands for a broken injector: no chance hits, and every delay is the shortest."""

    def random(self) -> float:
        return 1.0

    def randint(self, a: int, b: int) -> int:
        return a


class Run:
    """A fault log, and one process that applies its rules."""

    def __init__(self, *, is_broken: bool = False) -> None:
        self.fault_log = FaultLog()
        self.process = Process("p")
        self.plan = self.process.plan
        self.now_ns = 1000
        if is_broken:
            self.process.rng = NeverHits()

    def begin(self, *rules: Rule, word: str = "word") -> Fault:
        self.now_ns += 1
        fault = self.fault_log.add(self.plan, word, rules, self.now_ns)
        assert fault is not None
        return fault

    def remove(self, fault: Fault) -> None:
        self.now_ns += 1
        self.fault_log.remove(self.plan, fault.fault_id)
        self.fault_log.update(self.plan.rules, self.now_ns)

    def send(self, message: Message, count: int = 1) -> None:
        self.process.send(message, count)
        self.fault_log.take(self.process.report())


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
        run.send(request(0, 2), MANY)
        run.send(request(0, 1))
        assert (fault.offered, fault.touched, fault.took_effect) == (1, 1, True)

    @pytest.mark.parametrize(
        ("rule", "count", "took_effect"),
        [
            (Drop(probability=0.5), MANY - 1, None),
            (Drop(probability=0.5), MANY, False),
            (Delay(ms=(0, 5)), MANY, False),
            (Drop(probability=0.0), 20_000, None),
            (Delay(ms=(0, 0)), MANY, None),
            (Unavailable(told_ms=(0, 6999)), MANY, None),
            (Drop(probability=0.001), MANY, None),
            (Drop(probability=0.001), 20_000, False),
        ],
    )
    def test_a_rule_is_ineffective_only_if_it_should_have_touched_many_messages(
        self, rule: Rule, count: int, took_effect: bool | None
    ) -> None:
        run = Run(is_broken=True)
        fault = run.begin(rule)
        run.send(request(0, 1), count)
        assert fault.took_effect is took_effect

    def test_a_fault_for_a_label_that_no_client_has_used_is_ineffective(self) -> None:
        run = Run()
        misspelt, late = run.begin(Isolate(node="cl")), run.begin(Isolate(node="c1"))
        run.remove(misspelt)
        run.remove(late)
        run.send(request("c1", "s0"))
        assert run.fault_log.ineffective() == [misspelt]

    def test_an_ineffective_fault_can_take_effect_later(self) -> None:
        run = Run(is_broken=True)
        fault = run.begin(Drop(probability=0.5))
        run.send(request(0, 1), MANY)
        assert run.fault_log.ineffective() == [fault]
        run.process.rng = Random(0)
        run.send(request(0, 1), MANY)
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
            *Plan().network("wan", round_trip_ms=[[9] * 3] * 3, links=[(0, 2)]),
        ],
        ids=lambda rule: f"{rule.row()['kind']}{' held' * getattr(rule, 'held', False)}",
    )
    def test_each_kind_of_rule_counts_its_effect(self, rule: Rule) -> None:
        run = Run()
        fault = run.begin(rule)
        run.send(request(0, 1))
        assert (fault.offered, fault.touched, fault.took_effect) == (1, 1, True)

    def test_a_slow_disk_takes_effect_with_its_members_first_sync(self) -> None:
        run = Run()
        synced, idle = (run.begin(*Plan().slow_disk(member, 5)) for member in (0, 1))
        run.plan.count_sync(0)
        run.send(request(0, 1))
        assert [(fault.target, fault.took_effect) for fault in (synced, idle)] == [("0", True), ("1", None)]

    def test_a_rule_is_judged_only_by_the_messages_that_reached_it(self) -> None:
        run = Run()
        cut, isolated = run.begin(CUT_1), run.begin(Isolate(node=1))
        older, newer = run.begin(Drop(probability=1.0)), run.begin(Drop(probability=1.0, dst=1))
        late = run.begin(Delay(ms=(5, 5)))
        faults = (cut, isolated, older, newer, late)
        run.send(request(0, 1), MANY)
        assert [fault.took_effect for fault in faults] == [True, True, None, None, None], "cuts unite"
        run.remove(cut)
        run.remove(isolated)
        run.send(request(0, 1), MANY)
        assert [fault.offered for fault in faults] == [MANY, MANY, MANY, 0, 0]
        assert [fault.took_effect for fault in faults] == [True, True, True, None, None]

    @pytest.mark.parametrize(("count", "took_effect"), [(MANY - 1, None), (MANY, False)])
    def test_a_rule_that_did_nothing_is_not_hidden_by_the_others(self, count: int, took_effect: bool | None) -> None:
        run = Run(is_broken=True)
        other = run.begin(Delay(ms=(5, 5), dst=1))
        fault = run.begin(Delay(ms=(5, 5), src=0), Delay(ms=(0, 5)))
        run.send(request(0, 1), count)
        assert (fault.touched, fault.took_effect, other.took_effect) == (count, took_effect, True)

    def test_an_equal_rule_of_an_earlier_fault_does_not_count(self) -> None:
        run = Run()
        first = run.begin(CUT_1)
        run.process.send(request(0, 1), MANY)
        second = run.begin(CUT_1)
        run.send(request(0, 2))
        assert (first.touched, second.touched, second.took_effect) == (MANY, 0, None), "a late report finds its fault"

    def test_the_counts_of_all_processes_add_up_and_a_repeated_report_adds_nothing(self) -> None:
        run = Run()
        fault = run.begin(CUT_1)
        for name in ("first life", "second life"):
            process = Process(name)
            process.plan.set_rules(run.plan.rules)
            process.send(request(0, 1), 3)
            run.fault_log.take(process.report())
            run.fault_log.take(process.report())
        assert fault.touched == 6

    def test_a_process_forgets_the_counts_of_old_rules(self) -> None:
        run = Run()
        for _ in range(10):
            run.begin(CUT_1)
            run.send(request(0, 1))
        assert len(run.plan.rule_counts()) == 2

    def test_the_labrpc_profiles_are_never_reported_as_ineffective(self) -> None:
        for word, took_effect in (("unreliable", True), ("long_reordering", True), ("long_delays", None)):
            run = Run()
            fault = run.begin(*getattr(Plan(), word)())
            for part in Part:
                run.send(Message(0, 1, "append_entries", part), MANY)
            assert fault.took_effect is took_effect, word


class TestEnd:
    """A fault ends when one of its rules does. A new fault lists the rest."""

    def test_a_fault_ends_once_when_its_rules_are_removed(self) -> None:
        run = Run()
        fault = run.begin(CUT_1)
        run.send(request(0, 1), 4)
        run.remove(fault)
        run.remove(fault)
        run.send(request(0, 1), 4)
        assert (fault.ended_ns, fault.offered, fault.touched) == (run.now_ns - 1, 4, 4)

    def test_the_rest_of_a_fault_begins_without_a_gap_and_keeps_its_evidence(self) -> None:
        run = Run()
        first = run.begin(CUT_1, Cut(src=0, dst=2), Cut(src=0, dst=3))
        run.send(request(0, 3))
        run.begin(CUT_1)
        run.begin(Cut(src=0, dst=2))
        rests = [fault for fault in run.fault_log.faults if fault.continues == first.fault_id]
        assert [(fault.target, fault.took_effect) for fault in rests] == [("0->2", None), ("0->3", True)]
        assert [first.ended_ns, rests[0].ended_ns] == [fault.began_ns for fault in rests]
        run.remove(first)
        assert run.plan.rules == (CUT_1, Cut(src=0, dst=2))

    def test_a_change_beyond_the_limit_of_faults_changes_nothing(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("raft_actors.faults.fault_log.FAULTS_MAX", 2)
        run = Run()
        first = run.begin(*Plan().drop(request=0.3, reply=0.01))
        with pytest.raises(ConfigError, match="faults in one run"):
            run.begin(*Plan().drop(request=0.6))
        assert (run.plan.rules, first.ended_ns, len(run.fault_log.faults)) == (first.rules, None, 1)

    def test_a_fault_without_rules_is_not_ended_by_an_update(self) -> None:
        run = Run()
        kill = run.fault_log.begin("kill", "2", {"only": "peer"}, 7)
        run.remove(run.begin(CUT_1))
        assert (kill.ended_ns, kill.took_effect, kill.offered) == (None, None, 0)


WHERE = st.fixed_dictionaries({}, optional={"src": st.sampled_from([0, 1]), "dst": st.just(2)})
SHARES = st.sampled_from([{"request": 1.0}, {"reply": 1.0}, {"request": 1.0, "reply": 1.0}])
CALLS = st.one_of(
    st.builds(lambda shares, where: methodcaller("drop", **shares, **where), SHARES, WHERE),
    st.builds(lambda ms, where: methodcaller("delay", (ms, ms), **where), st.integers(1, 9), WHERE),
    st.permutations([0, 1, 2]).map(lambda nodes: methodcaller("partition", nodes[:1], nodes[1:2])),
    st.integers(1, 9).map(lambda ms: methodcaller("network", "wan", round_trip_ms={(0, 2): 2 * ms})),
)
MESSAGES = [Message(src, dst, "hello", part) for src, dst in permutations(range(3), 2) for part in Part]


def outcome_by_rows(rows: list[Any], message: Message) -> tuple[int, ...]:
    """Predicts a message's deliveries from the run's open rows alone."""
    delay_ms, link = 0, {message.src, message.dst}
    for rule in (rule for row in rows if row["t_end"] is None for rule in row["params"]["rules"]):
        if any(rule.get(name, value) != value for name, value in message._asdict().items()):
            continue
        if rule["kind"] == "drop" or link == {node for (node,) in rule.get("sides", ())}:
            return ()
        delay_ms += rule.get("ms", [0])[0]
        delay_ms += sum(ms // 2 for *pair, ms in rule.get("calls", ())[:1] if set(pair) == link)
    return (delay_ms,)


@settings(max_examples=60, deadline=None)
@given(st.lists(CALLS | st.integers(0, 20), max_size=10))
def test_the_recorded_faults_say_what_happened_to_the_messages(steps: list[Any]) -> None:
    """A step adds a fault, or removes the fault with this number."""
    run, added = Run(), list[Fault]()
    for step in steps:
        if callable(step):
            rules = step(Plan())
            added.append(run.begin(*rules, word=rules[0].profile or "word"))
        elif added:
            run.remove(added[step % len(added)])
        rows: list[Any] = run.fault_log.rows()
        assert len({row["fault_id"] for row in rows}) == len(rows)
        for message in MESSAGES:
            assert run.plan.outcome(message, Random(0)).delays_ms == outcome_by_rows(rows, message)
        run.fault_log.take(run.process.report())
    dropped = sum(int(row["dropped"]) for row in run.plan.counts())
    assert dropped == sum(fault.touched for fault in run.fault_log.faults if isinstance(fault.rules[0], Drop))
    for fault in added:
        run.remove(fault)
    assert run.plan.rules == ()


class TestRows:
    """Faults as rows of a recorded run."""

    def test_rows_fit_the_frame_of_a_run(self) -> None:
        run = Run()
        cut = run.begin(CUT_1)
        run.send(request(0, 1), 3)
        run.remove(cut)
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
            "params": {"rules": [{"kind": "cut", "src": 0, "dst": 1}], "took_effect": True, "offered": 3, "touched": 3},
        }
        assert rows[1]["params"] == {"only": "peer", "took_effect": False}, "no message counts"
        assert [row["t_end"] for row in rows[1:]] == [None, None]

    def test_a_network_is_one_row_and_different_networks_get_different_names(self) -> None:
        run = Run()
        for ms in (10, 20, 10):
            run.begin(*Plan().network("wan", round_trip_ms=[[ms] * 5] * 5, links=[(0, 1)]), word="network")
        rows = [(row["target"], row["t_end"] is None) for row in run.fault_log.rows()]
        assert rows == [("wan", False), ("wan (2)", False), ("wan", True)]

    def test_the_log_keeps_its_own_copy_of_the_parameters(self) -> None:
        fault_log, params = FaultLog(), {"ms": "5"}
        fault_log.begin("delay", "*", params, 1)
        params["ms"] = "9"
        fault_log.rows()[0]["params"] = None
        assert fault_log.rows()[0]["params"] == {"ms": "5", "took_effect": None}

    def test_ineffective_lists_only_faults_that_certainly_had_no_effect(self) -> None:
        run = Run(is_broken=True)
        never = Drop(dst=2, probability=0.5)
        ineffective, unknown, took_effect = run.begin(never), run.begin(Delay(ms=(5, 5), dst=3)), run.begin(CUT_1)
        seen = run.fault_log.begin("kill", "2", {}, 7)
        seen.took_effect = True
        unseen = run.fault_log.begin("fail_disk", "2", {}, 8)
        unseen.took_effect = False
        run.send(request(0, 2), MANY)
        run.send(request(0, 1))
        assert (ineffective.took_effect, unknown.took_effect, took_effect.took_effect) == (False, None, True)
        assert run.fault_log.ineffective() == [ineffective, unseen]

    def test_the_number_of_faults_is_bounded(self) -> None:
        fault_log = FaultLog()
        fault = fault_log.begin("kill", "1", {}, 1)
        fault_log.faults = [fault] * FAULTS_MAX
        with pytest.raises(ConfigError, match="faults in one run"):
            fault_log.begin("kill", "1", {}, 1)
        assert len(fault_log.faults) == FAULTS_MAX


def test_the_faults_of_a_dead_injector_end_at_once_but_a_pause_ends_at_its_time() -> None:
    fault_log, open_faults = FaultLog(), OpenFaults()
    healed, *_ = (fault_log.begin(kind, "0", {"for_s": 1}, 0) for kind in ("cut", "drop", "pause"))
    open_faults.note(lines_of("faults", fault_log.rows()))
    healed.ended_ns = 3
    open_faults.note(lines_of("faults", [healed.row()]))
    open_faults.note_injector_dead(5)
    ends = [[(row["kind"], row["t_end"]) for row in open_faults.take_ended(now_ns)] for now_ns in (6, 10**10)]
    assert ends == [[("drop", 5)], [("pause", 10**9)]]
