"""The fault injector's list of the faults that it has injected: when each began and ended, and whether it took effect.

injector.py keeps one `FaultLog`. A network fault is a set of *rules*, such as "drop 10 % of the messages from 0 to 1".
A rule's *scope* is the messages that it matches, and it *touches* those that it drops, delays or duplicates.

A fault that does nothing lets a test pass without testing anything. A network fault took effect if each of its rules
touched at least one message in its scope while in force; it definitely did not if a rule let `CALLS_ENOUGH` messages
pass and touched none, and chance cannot explain that. Nor did a fault that touched nothing and names a client that has
never sent a message. A rule that asks for nothing, such as a drop of 0 %, is not judged.

A process, disk or node fault is judged by what was observed afterwards.

The evidence is the message counts that each process reports, which `Totals` adds up. A *column* is one such count, for
example "offered" (all messages) or "dropped".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, TypeAlias

from raft_actors.errors import ConfigError
from raft_actors.faults.model.rules import Cut, Delay, Message, Node, Part, Reorder, Rule, member_of_node, nodes_of
from raft_actors.faults.model.transit import Report

CALLS_ENOUGH: Final = 200
"""A rule that touches none of this many messages in its scope is ineffective."""
EXPECTED_ENOUGH: Final = 20
"""A random rule must also have been expected to touch this many. Chance spares them all once in 500 million times."""
PROCESSES_MAX: Final = 4096
"""Maximum number of processes that are counted separately; the counts of older processes are merged."""
FAULTS_MAX: Final = 100_000
"""Maximum number of faults in one run."""

Counts: TypeAlias = Mapping[Message, Mapping[str, int]]
"""The columns of `Plan.counts`, per link, method and part."""


class Totals:
    """Counts of the messages of all nodes, also of processes that are gone."""

    def __init__(self) -> None:
        self._by_process: dict[str, Sequence[Mapping[str, int | str]]] = {}
        """Each process's latest counts. The process that has not reported for the longest time comes first."""
        self._gone: dict[Message, dict[str, int]] = {}
        """The summed counts of the processes that no longer fit in `_by_process`."""

    def take(self, report: Report) -> None:
        self._by_process.pop(report.process, None)
        self._by_process[report.process] = report.counts
        while len(self._by_process) > PROCESSES_MAX:
            _add(self._gone, self._by_process.pop(next(iter(self._by_process))))

    def counts(self) -> Counts:
        found = {message: dict(columns) for message, columns in self._gone.items()}
        for rows in self._by_process.values():
            _add(found, rows)
        return found

    def rows(self) -> list[dict[str, int | str]]:
        return [
            {"src": message.src, "dst": message.dst, "method": message.method, "part": str(message.part), **columns}
            for message, columns in self.counts().items()
        ]


def _add(found: dict[Message, dict[str, int]], rows: Sequence[Mapping[str, int | str]]) -> None:
    for row in rows:
        if row["src"] == "*":
            continue  # links beyond LINKS_MAX, which are not told apart
        message = Message(row["src"], row["dst"], str(row["method"]), Part(str(row["part"])))
        columns = found.setdefault(message, {})
        for name, value in row.items():
            if isinstance(value, int) and name not in ("src", "dst"):
                columns[name] = columns.get(name, 0) + value


@dataclass(slots=True, kw_only=True)
class Fault:
    """One fault of the run."""

    fault_id: str
    kind: str
    target: str
    params: dict[str, object]
    began_ns: int
    ended_ns: int | None = None
    rules: tuple[Rule, ...] = ()
    before: Counts = field(default_factory=dict)
    """The counts when the rules came into force; empty once the fault has ended."""
    offered: int = 0
    """Messages in the scope of the fault's rules, ignoring rules that do nothing to a message."""
    touched: int = 0
    """Messages that met an outcome which the fault's rules prescribe."""
    took_effect: bool | None = None
    """None if unknown: too few messages were in scope, or the fault does nothing to messages."""
    unseen_clients: frozenset[Node] = frozenset()
    """Labels, probably misspelt, that are the only reason why `took_effect` is False."""

    def row(self) -> dict[str, object]:
        params = {**self.params, "took_effect": self.took_effect}
        if self.rules:
            params |= {"offered": self.offered, "touched": self.touched}
        return {
            "fault_id": self.fault_id,
            "kind": self.kind,
            "target": self.target,
            "t_start": self.began_ns,
            "t_end": self.ended_ns,
            "params": params,
        }


class FaultLog:
    """All faults of one injector."""

    def __init__(self, injector: int = 1) -> None:
        """`injector` numbers the injectors of a run. The first issues the ids f1, f2; the second f2.1, f2.2."""
        self._prefix = "f" if injector == 1 else f"f{injector}."
        self.faults: list[Fault] = []

    def begin(
        self,
        kind: str,
        target: str,
        params: Mapping[str, object],
        now_ns: int,
        *,
        rules: tuple[Rule, ...] = (),
        counts: Counts | None = None,
    ) -> Fault:
        if len(self.faults) >= FAULTS_MAX:
            raise ConfigError(
                f"the limit of {FAULTS_MAX} faults in one run is reached: start a new store to inject more"
            )
        fault = Fault(
            fault_id=f"{self._prefix}{len(self.faults) + 1}",
            kind=kind,
            target=target,
            params=dict(params),
            began_ns=now_ns,
            rules=rules,
            before=counts or {},
        )
        self.faults.append(fault)
        return fault

    def update(self, rules: Iterable[Rule], counts: Counts, now_ns: int) -> None:
        """Updates the open faults from `counts`, and ends each fault that has no rule left in `rules`."""
        self.measure(counts)
        in_force = set(rules)
        for fault in self.faults:
            if fault.rules and fault.ended_ns is None and not in_force.intersection(fault.rules):
                fault.ended_ns, fault.before = now_ns, {}

    def measure(self, counts: Counts) -> None:
        """Judges from `counts` whether the network faults have taken effect."""
        senders = {message.src for message in counts}
        for fault in self.faults:
            if fault.rules and fault.ended_ns is None:
                _measure(fault, counts)
                fault.unseen_clients = _clients_of(fault) if fault.took_effect is None else frozenset()
            if fault.unseen_clients:  # also after the fault's end: a client that was only late clears the suspicion
                fault.unseen_clients -= senders
                fault.took_effect = False if fault.unseen_clients else None

    def rows(self) -> list[dict[str, object]]:
        return [fault.row() for fault in self.faults]

    def ineffective(self) -> list[Fault]:
        """Faults that had no effect: a run with one of them shows nothing."""
        return [fault for fault in self.faults if fault.took_effect is False]


def _clients_of(fault: Fault) -> frozenset[Node]:
    named = (node for rule in fault.rules if _chance(rule) for node in nodes_of(rule))
    return frozenset(node for node in named if isinstance(member_of_node(node), str))


def _chance(rule: Rule) -> float:
    """Returns a lower bound on the probability that the rule touches a message. 0: the rule asks for nothing."""
    probability: float = getattr(rule, "probability", 1.0)
    match rule:
        case Delay(ms=(0, most_ms)) | Reorder(late_ms=(0, most_ms)):
            # A delay of 0 ms touches nothing. At worst, as in a reordering by (0, 1), three draws in four are 0.
            return probability / 4 if most_ms else 0.0
        case _:
            return probability


def _measure(fault: Fault, counts: Counts) -> None:
    """Counts the messages in the fault's scope since it began. A fault took effect if each of its rules did."""
    fault.offered = fault.touched = 0
    by_rule = {
        rule: _RuleCounts(column, chance)
        for rule in fault.rules
        if (column := touches(rule)) and (chance := _chance(rule))
    }
    for message, columns in counts.items():
        matching = [rule_counts for rule, rule_counts in by_rule.items() if rule.matches(message)]
        if matching:
            before = fault.before.get(message, {})
            since = {name: count - before.get(name, 0) for name, count in columns.items()}
            fault.offered += since["offered"]
            fault.touched += sum(since[column] for column in {rule_counts.column for rule_counts in matching})
            for rule_counts in matching:
                rule_counts.count(since)
    effects = {rule_counts.took_effect for rule_counts in by_rule.values()}
    # The worst result among the rules decides: False before None (unknown) before True.
    fault.took_effect = next((took_effect for took_effect in (False, None, True) if took_effect in effects), None)


@dataclass(slots=True)
class _RuleCounts:
    """Messages that one rule reached and touched."""

    column: str
    """The column that counts the messages which the rule touches."""
    chance: float
    reached: int = 0
    """Messages in the rule's scope that no other kind of rule dropped first."""
    touched: int = 0

    def count(self, since: Mapping[str, int]) -> None:
        """Adds the counts of one kind of message since the fault began."""
        # A plan applies cuts, then drops, then all other rules (model/plan.py). So a drop never sees the messages that
        # were cut, and a delay sees neither those nor the dropped ones.
        lost_before = takewhile(lambda loss: loss != self.column, ("cut", "dropped"))
        self.reached += since["offered"] - sum(since[loss] for loss in lost_before)
        self.touched += since[self.column]

    @property
    def took_effect(self) -> bool | None:
        if self.touched:
            return True
        return False if self.reached >= max(CALLS_ENOUGH, EXPECTED_ENOUGH / self.chance) else None


def touches(rule: Rule) -> str | None:
    """Returns the column of `Plan.counts` that this rule increments."""
    return "held" if isinstance(rule, Cut) and rule.held else rule.counted_as
