"""The fault injector's list of the faults that it has injected: when each began and ended, and whether it took effect.

injector.py keeps one `FaultLog`, and changes its `Plan` through it. A network fault or a slow disk is a set of *rules*,
such as "drop 10 % of the requests from 0 to 1". The log's open faults list exactly the rules in force. For example:

    drop(request=0.3, reply=0.01)    f1 begins with both rules
    drop(request=0.6)                f1 ends; f2 *continues* f1 with the rule for replies; f3 begins
    remove("f1")                     f2 ends

A fault that does nothing lets a test pass without testing anything. So each process reports how many messages each rule
has *reached* and *touched* (model/plan.py). A fault took effect if each of its rules touched a message; it definitely
did not if a rule reached `CALLS_ENOUGH` messages and touched none, and chance cannot explain that. Nor did a fault that
touched nothing and names a client that has never sent a message. A rule that asks for nothing, such as a drop of 0 %,
is not judged.

Any other fault of a process, disk or node is judged by what was observed afterwards.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from raft_actors.errors import ConfigError, FaultFailed
from raft_actors.faults.model.plan import Plan, RuleCounts
from raft_actors.faults.model.rules import (
    Message,
    Node,
    Part,
    Partition,
    RoundTrips,
    Rule,
    Topology,
    member_of_node,
    nodes_of,
    role_params,
)
from raft_actors.faults.model.transit import Report

CALLS_ENOUGH: Final = 200
"""A rule that touches none of this many messages that it has reached is ineffective."""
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
        self._by_process: dict[str, Report] = {}
        """Each process's latest report. The process that has not reported for the longest time comes first."""
        self._gone: dict[Message, dict[str, int]] = {}
        """The summed counts of the processes that no longer fit in `_by_process`."""

    def has_newer(self, report: Report) -> bool:
        """Whether a later report of the same process has overtaken this one."""
        return self._by_process.get(report.process, report).number > report.number

    def take(self, report: Report) -> Report | None:
        """Returns the process's previous report, if any."""
        previous = self._by_process.pop(report.process, None)
        self._by_process[report.process] = report
        while len(self._by_process) > PROCESSES_MAX:
            _add(self._gone, self._by_process.pop(next(iter(self._by_process))).counts)
        return previous

    def counts(self) -> Counts:
        found = {message: dict(columns) for message, columns in self._gone.items()}
        for report in self._by_process.values():
            _add(found, report.counts)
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
    continues: str | None = None
    """The id of the original fault, if this is its rest after some of its rules were replaced."""
    offered: int = 0
    """Messages that the rules have reached, summed over the rules."""
    touched: int = 0
    """Messages that the rules have touched, summed over the rules."""
    took_effect: bool | None = None
    """None if unknown: the rules have reached too few messages, or ask for nothing."""
    unseen_clients: frozenset[Node] = frozenset()
    """Labels, probably misspelt, that are the only reason why `took_effect` is False."""
    is_played: bool = False
    """Whether a list of `Faults.play` began the fault. A list is written blindly, so its faults may have no effect."""

    @property
    def first_id(self) -> str:
        """The id that adding the fault returned."""
        return self.continues or self.fault_id

    @property
    def member(self) -> int:
        """The member whose processes a kill, a pause or a slow phase has hit."""
        return int(self.target.removeprefix("s"))

    def row(self) -> dict[str, object]:
        params = {**self.params, "took_effect": self.took_effect}
        if self.continues:
            params["continues"] = self.continues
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


_played: Final[ContextVar[list[Fault] | None]] = ContextVar("played", default=None)


@contextmanager
def playing() -> Iterator[list[Fault]]:
    """Marks the faults that begin in the block as played, and collects them. Other tasks' faults are not affected."""
    begun: list[Fault] = []
    token = _played.set(begun)
    try:
        yield begun
    finally:
        _played.reset(token)
        begun[:] = [fault for fault in begun if fault.continues is None]  # the rest of another fault is not ours


@dataclass(slots=True)
class _Evidence:
    """What one rule has done since it was added."""

    chance: float
    fault: Fault
    """The newest fault that lists the rule."""
    reached: int = 0
    touched: int = 0

    @property
    def took_effect(self) -> bool | None:
        if self.touched:
            return True
        return False if self.reached >= max(CALLS_ENOUGH, EXPECTED_ENOUGH / self.chance) else None


class FaultLog:
    """All faults of one injector. It reads no clock and does no I/O."""

    def __init__(self, injector: int = 1, began_ns: int = 0) -> None:
        """`injector` numbers the injectors of a run. The first issues the ids f1, f2; the second f2.1, f2.2.

        `began_ns` makes the ids of rules unique, because a process may still report the rules of an earlier injector.
        """
        self._rule_ids = (f"{began_ns}.{number}" for number in itertools.count(1))
        self._prefix = "f" if injector == 1 else f"f{injector}."
        self.faults: list[Fault] = []
        self._by_id: dict[str, Fault] = {}
        self._open: dict[str, Fault] = {}
        """By id: the faults whose rules are in force."""
        self.totals = Totals()
        self._evidence: dict[str, _Evidence] = {}
        """By rule id, for the rules that ask for something."""
        self._senders: set[Node] = set()
        self._networks: dict[str, list[tuple[Rule, ...]]] = {}
        """By name: the different networks that were given this name."""

    def begin(self, kind: str, target: str, params: Mapping[str, object], now_ns: int) -> Fault:
        self._require_capacity(1)
        fault_id = f"{self._prefix}{len(self.faults) + 1}"
        fault = Fault(fault_id=fault_id, kind=kind, target=target, params=dict(params), began_ns=now_ns)
        self.faults.append(fault)
        self._by_id[fault_id] = fault
        if (begun := _played.get()) is not None:
            fault.is_played = True
            begun.append(fault)
        return fault

    def rows(self) -> list[dict[str, object]]:
        return [fault.row() for fault in self.faults]

    def ineffective(self) -> list[Fault]:
        """Faults that had no effect: a run with one of them shows nothing. Played faults are left out."""
        return [each for each in self.faults if each.took_effect is False and not self._by_id[each.first_id].is_played]

    def _require_capacity(self, count: int) -> None:
        if len(self.faults) + count > FAULTS_MAX:
            raise ConfigError(
                f"the limit of {FAULTS_MAX} faults in one run is reached: start a new store to inject more"
            )

    # -- rules --------------------------------------------------------------------------------------------------------

    def add(self, plan: Plan, word: str, rules: Sequence[Rule], now_ns: int, *, instead: bool = False) -> Fault | None:
        """Adds the rules to the plan as one fault, as `Plan.add` does; with `instead`, in place of all other rules.

        Returns None if there are no rules. Raises `ConfigError`, and then changes nothing.
        """
        rules = [replace(rule, rule_id=next(self._rule_ids)) for rule in rules]
        kept = kept_rules(plan, word, rules, instead=instead)
        split_count = sum(bool(rest) for _, rest in self._outdated(kept))
        self._require_capacity(split_count + bool(rules))
        rules = self._with_unique_name(rules)
        plan.set_rules([*kept, *rules])
        self.update(kept, now_ns)
        return self._begin_rules(word, rules, now_ns) if rules else None

    def rules_of(self, fault_id: str) -> list[Rule]:
        """Returns the fault's rules that are still in force. Raises `FaultFailed` if there was no such fault."""
        if (named := self._by_id.get(str(fault_id))) is None:
            raise FaultFailed(
                f"there was no fault {fault_id!r}, so nothing was removed: pass an id that adding a fault returned"
            )
        return [rule for fault in self._open.values() if fault.first_id == named.first_id for rule in fault.rules]

    def update(self, in_force: Iterable[Rule], now_ns: int) -> None:
        """Ends each fault that has lost a rule. A new fault continues it with the rest of its rules, if any."""
        for fault, rest in list(self._outdated(in_force)):
            self._open.pop(fault.fault_id).ended_ns = now_ns
            if rest:
                self._begin_rules(fault.kind, rest, now_ns).continues = fault.first_id

    def _outdated(self, in_force: Iterable[Rule]) -> Iterator[tuple[Fault, list[Rule]]]:
        """Yields the open faults that have lost a rule, each with its remaining rules."""
        rule_ids = {rule.rule_id for rule in in_force}
        for fault in self._open.values():
            rest = [rule for rule in fault.rules if rule.rule_id in rule_ids]
            if len(rest) < len(fault.rules):
                yield fault, rest

    def _begin_rules(self, kind: str, rules: Sequence[Rule], now_ns: int) -> Fault:
        roles = role_params(node for rule in rules for node in nodes_of(rule))
        fault = self.begin(kind, _target_of(rules[0]), {"rules": [rule.row() for rule in rules], **roles}, now_ns)
        fault.rules = tuple(rules)
        self._open[fault.fault_id] = fault
        for rule in rules:
            if rule.chance:
                self._evidence.setdefault(rule.rule_id, _Evidence(rule.chance, fault)).fault = fault
        self._judge(fault)
        return fault

    def _with_unique_name(self, rules: Sequence[Rule]) -> Sequence[Rule]:
        """Renames a second, different network "wan" to "wan (2)". Tables would otherwise merge the two."""
        network = tuple(rule for rule in rules if isinstance(rule, RoundTrips | Topology))
        if not network:
            return rules
        namesakes = self._networks.setdefault(network[0].name, [])
        if network not in namesakes:
            namesakes.append(network)
        if (position := namesakes.index(network)) == 0:
            return rules
        name = f"{network[0].name} ({position + 1})"
        return [replace(rule, name=name) if isinstance(rule, RoundTrips | Topology) else rule for rule in rules]

    # -- effects ------------------------------------------------------------------------------------------------------

    def take(self, report: Report) -> None:
        """Adds what a process has counted since its previous report, and judges the faults that this concerns."""
        if self.totals.has_newer(report):
            return
        previous = self.totals.take(report)
        concerned: dict[str, Fault] = {}
        for rule_id, (reached, touched) in _since(previous.rule_counts if previous else {}, report.rule_counts):
            if (evidence := self._evidence.get(rule_id)) is not None:
                evidence.reached += reached
                evidence.touched += touched
                evidence.fault.offered += reached
                evidence.fault.touched += touched
                concerned[evidence.fault.fault_id] = evidence.fault
        if new_senders := {row["src"] for row in report.counts} - self._senders:
            self._senders |= new_senders
            # Also after a fault's end: a client that was only late clears the suspicion.
            concerned |= {fault.fault_id: fault for fault in self.faults if fault.unseen_clients}
        for fault in concerned.values():
            self._judge(fault)

    def _judge(self, fault: Fault) -> None:
        judged = [rule for rule in fault.rules if rule.chance]
        effects = {self._evidence[rule.rule_id].took_effect for rule in judged}
        # The worst result among the rules decides: False before None (unknown) before True.
        took_effect = next((effect for effect in (False, None, True) if effect in effects), None)
        clients = {node for rule in judged for node in nodes_of(rule) if isinstance(member_of_node(node), str)}
        fault.unseen_clients = frozenset(clients - self._senders if took_effect is None else ())
        fault.took_effect = False if fault.unseen_clients else took_effect


def kept_rules(plan: Plan, word: str, rules: Sequence[Rule], *, instead: bool) -> tuple[Rule, ...]:
    """Returns the plan's rules that `FaultLog.add` would keep. Raises `ConfigError` if it would reject the rules."""
    trial = Plan(() if instead else plan.rules)
    try:
        trial.add(word, *rules)
    except ValueError as invalid:  # the plan belongs to the pure core, which does not import the error tree
        raise ConfigError(str(invalid)) from None
    return trial.rules[: len(trial.rules) - len(rules)]


def _since(before: RuleCounts, now: RuleCounts) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yields the rules whose counts have grown, each with the growth."""
    for rule_id, (reached, touched) in now.items():
        reached_before, touched_before = before.get(rule_id, (0, 0))
        if reached > reached_before:
            yield rule_id, (reached - reached_before, touched - touched_before)


def _target_of(rule: Rule) -> str:
    """Returns the `target` column for a fault's first rule: "0,1|2" for a partition, "2", "0->*", or "wan"."""
    if isinstance(rule, Partition):
        return "|".join(",".join(map(str, side)) for side in rule.sides)
    row = rule.row()
    return str(row.get("name", row.get("node", f"{row.get('src', '*')}->{row.get('dst', '*')}")))
