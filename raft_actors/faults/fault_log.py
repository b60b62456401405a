"""The fault injector's list of the faults that it has injected: when each began and ended, and whether it took effect.

injector.py keeps one `FaultLog`, and changes its `Plan` through it. A network fault or a slow disk is a set of *rules*,
such as "drop 10 % of the requests from 0 to 1". The log's open faults list exactly the rules in force. For example:

    drop(request=0.3, reply=0.01)    f1 begins with both rules
    drop(request=0.6)                f1 ends; f2 *continues* f1 with the rule for replies; f3 begins
    remove("f1")                     f2 ends

A fault that a list began is *played*, and lasts for its entry's length. So if one played fault replaces a rule of
another, that rule is only *suspended*:

    (0, 20, "delay", (5, 5))         at 0 s, f1 begins
    (5, 1, "delay", (90, 90))        at 5 s, f1 ends and f2 begins; at 6 s, f2 ends and f3 continues f1

A fault that does nothing lets a test pass without testing anything. So each process reports how many messages each rule
has *reached* and *touched* (model/plan.py). A fault took effect if each of its rules touched a message; it definitely
did not if a rule reached `CALLS_ENOUGH` messages and touched none, and chance cannot explain that. Nor did a fault that
touched nothing and names a client that has never sent a message. A rule that asks for nothing, such as a drop of 0 %,
is not judged.

Any other fault of a process, disk or node is judged by what was observed afterwards.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, TypeAlias

from raft_actors.errors import ConfigError, FaultFailed
from raft_actors.faults.model.plan import RULES_MAX, Plan, RuleCounts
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
    without_member,
)
from raft_actors.faults.model.transit import Report
from raft_actors.faults.roster import Roster

LOG: Final = logging.getLogger("raft_actors.faults")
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

    def nodes(self) -> set[Node]:
        """Returns the nodes that have reported, or sent a message."""
        return {report.node for report in self._by_process.values()} | {message.src for message in self._gone}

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
    """The id of the original fault, if this is its rest after some of its rules were replaced, or its return."""
    offered: int = 0
    """Messages that the rules have reached, summed over the rules."""
    touched: int = 0
    """Messages that the rules have touched, summed over the rules."""
    took_effect: bool | None = None
    """None if unknown: the rules have reached too few messages, or ask for nothing."""
    unseen_clients: frozenset[Node] = frozenset()
    """Labels, probably misspelt, that are the only reason why `took_effect` is False."""
    length_s: float | None = None
    """The length of the list's entry that began the fault; None for a caller's own fault."""

    @property
    def is_played(self) -> bool:
        return self.length_s is not None

    @property
    def number(self) -> int:
        """The fault's position in its injector's log, from 1."""
        return int(self.fault_id.removeprefix("f").rpartition(".")[2])

    @property
    def first_id(self) -> str:
        """The id that adding the fault returned."""
        return self.continues or self.fault_id

    @property
    def member(self) -> Node:
        """The member whose processes a kill, a pause or a slow phase has hit. In a simulation it may be a task."""
        return int(self.target) if self.target.isdecimal() else member_of_node(self.target)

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


class _Playing(NamedTuple):
    length_s: float
    begun: list[Fault]


_playing: Final[ContextVar[_Playing | None]] = ContextVar("playing", default=None)


@contextmanager
def playing(length_s: float) -> Iterator[list[Fault]]:
    """Marks the faults that begin in the block as played, and collects them. Other tasks' faults are not affected."""
    begun: list[Fault] = []
    with _playing.set(_Playing(length_s, begun)):
        yield begun


def played_length_s() -> float | None:
    """Returns the length of the entry that is beginning; None outside `playing`."""
    entry = _playing.get()
    return None if entry is None else entry.length_s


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
        self._suspended: list[tuple[Rule, Fault]] = []
        """The suspended rules, each with its original fault. The newest fault comes last."""
        self.totals = Totals()
        self.roster = Roster()
        self._evidence: dict[str, _Evidence] = {}
        """By rule id, for the rules that ask for something."""
        self._senders: set[Node] = set()
        self._networks: dict[str, list[tuple[Rule, ...]]] = {}
        """By name: the different networks that were given this name."""

    def begin(
        self, kind: str, target: str, params: Mapping[str, object], now_ns: int, *, continues: Fault | None = None
    ) -> Fault:
        self._require_capacity(1)
        fault_id = f"{self._prefix}{len(self.faults) + 1}"
        fault = Fault(fault_id=fault_id, kind=kind, target=target, params=dict(params), began_ns=now_ns)
        self.faults.append(fault)
        self._by_id[fault_id] = fault
        if continues is not None:
            fault.continues, fault.length_s = continues.first_id, continues.length_s
        elif (entry := _playing.get()) is not None:
            fault.length_s = entry.length_s
            entry.begun.append(fault)
        return fault

    def rows(self) -> list[dict[str, object]]:
        return [fault.row() for fault in self.faults]

    def ineffective(self) -> list[Fault]:
        """Faults that had no effect: a run with one of them shows nothing. Played faults are left out, because a
        list cannot know which clients are busy at its times. `PlayedLists` judges the lists."""
        return [each for each in self.faults if each.took_effect is False and not each.is_played]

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
        before = plan.rules
        plan.set_rules([*kept, *rules])
        if played_length_s() is not None:
            self._suspend([rule for rule in before if rule not in kept])
        else:
            self._suspended = [] if instead else [each for each in self._suspended if each[0].profile != word]
            self._forget_suspended(rules)
        self.update(kept, now_ns)
        return self._begin_rules(word, rules, now_ns) if rules else None

    def remove(self, plan: Plan, fault_id: str) -> None:
        """Removes the fault's rules from the plan, and nothing returns in their place. `update` must follow.

        Raises `FaultFailed` if there was no such fault.
        """
        self._forget_suspended(self._withdraw(plan, fault_id))

    def end_played(self, plan: Plan, fault: Fault, now_ns: int) -> None:
        """Removes the rules of an entry that is over. In the same step, the newest suspended rules of their scopes
        return. `update` must follow."""
        removed = self._withdraw(plan, fault.fault_id)
        waiting = [each for each in self._suspended if any(_replaces(rule, each[0]) for rule in removed)]
        while waiting:
            newest = waiting[-1][1]
            rules = [rule for rule, owner in waiting if owner is newest]
            self._reinstate(plan, newest, rules, now_ns)
            waiting = [each for each in waiting if not any(_replaces(rule, each[0]) for rule in rules)]

    def forget_member(self, plan: Plan, member: int, now_ns: int) -> None:
        """Ends the faults that name a member whose machine is gone. What remains of each continues as a new fault."""

        def remaining(rules: Iterable[Rule]) -> tuple[Rule, ...]:
            return tuple(rest for rule in rules if (rest := without_member(rule, member)))

        self.roster.members.discard(member)
        plan.set_rules(remaining(plan.rules))
        self._suspended = [(rest, fault) for rule, fault in self._suspended for rest in remaining([rule])]
        for fault in [each for each in self._open.values() if remaining(each.rules) != each.rules]:
            self._open.pop(fault.fault_id).ended_ns = now_ns
            if rules := remaining(fault.rules):
                self._begin_rules(fault.kind, rules, now_ns, continues=fault)

    def _withdraw(self, plan: Plan, fault_id: str) -> list[Rule]:
        """Removes the fault's rules, suspended or in force. Returns those that were in force."""
        if (named := self._by_id.get(str(fault_id))) is None:
            raise FaultFailed(
                f"there was no fault {fault_id!r}, so nothing was removed: pass an id that adding a fault returned"
            )
        self._suspended = [each for each in self._suspended if each[1].fault_id != named.first_id]
        removed = self._rules_in_force(plan, named)
        plan.remove(*removed)
        return removed

    def _rules_in_force(self, plan: Plan, fault: Fault) -> list[Rule]:
        rows = [each for each in self._open.values() if each.first_id == fault.first_id]
        rule_ids = {rule.rule_id for each in rows for rule in each.rules}
        return [rule for rule in plan.rules if rule.rule_id in rule_ids]

    def _suspend(self, replaced: Sequence[Rule]) -> None:
        played = [fault for fault in self._open.values() if fault.is_played]
        owners = {rule.rule_id: self._by_id[fault.first_id] for fault in played for rule in fault.rules}
        self._suspended += [(rule, owners[rule.rule_id]) for rule in replaced if rule.rule_id in owners]
        self._suspended.sort(key=lambda each: each[1].number)

    def _forget_suspended(self, rules: Sequence[Rule]) -> None:
        """Forgets the suspended rules with the scopes of these."""
        self._suspended = [each for each in self._suspended if not any(_replaces(rule, each[0]) for rule in rules)]

    def _reinstate(self, plan: Plan, fault: Fault, rules: Sequence[Rule], now_ns: int) -> None:
        """Puts the fault's suspended rules in force. One new row has them, and any rules that the fault has kept."""
        if len(plan.rules) + len(rules) > RULES_MAX or len(self.faults) >= FAULTS_MAX:
            LOG.warning("the played fault %s does not return, because there are too many faults", fault.fault_id)
            return
        self._suspended = [(rule, owner) for rule, owner in self._suspended if not (owner is fault and rule in rules)]
        # A process drops its counts of a rule that is gone, so a rule that returns needs a new id.
        renewed = [replace(rule, rule_id=next(self._rule_ids)) for rule in rules]
        kept = self._rules_in_force(plan, fault)
        self.update([rule for rule in plan.rules if rule not in kept], now_ns)
        plan.set_rules([*plan.rules, *renewed])
        order = {rule: position for position, rule in enumerate(fault.rules)}
        self._begin_rules(
            fault.kind, sorted([*kept, *renewed], key=lambda rule: order.get(rule, 0)), now_ns, continues=fault
        )

    def update(self, in_force: Iterable[Rule], now_ns: int) -> None:
        """Ends each fault that has lost a rule. A new fault continues it with the rest of its rules, if any."""
        for fault, rest in list(self._outdated(in_force)):
            self._open.pop(fault.fault_id).ended_ns = now_ns
            if rest:
                self._begin_rules(fault.kind, rest, now_ns, continues=fault)

    def _outdated(self, in_force: Iterable[Rule]) -> Iterator[tuple[Fault, list[Rule]]]:
        """Yields the open faults that have lost a rule, each with its remaining rules."""
        rule_ids = {rule.rule_id for rule in in_force}
        for fault in self._open.values():
            rest = [rule for rule in fault.rules if rule.rule_id in rule_ids]
            if len(rest) < len(fault.rules):
                yield fault, rest

    def _begin_rules(self, kind: str, rules: Sequence[Rule], now_ns: int, *, continues: Fault | None = None) -> Fault:
        roles = role_params(node for rule in rules for node in nodes_of(rule))
        params = {"rules": [rule.row() for rule in rules], **roles}
        fault = self.begin(kind, _target_of(rules[0]), params, now_ns, continues=continues)
        fault.rules = tuple(rules)
        self._open[fault.fault_id] = fault
        self.roster.note_in_force(rules)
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


def _replaces(new: Rule, old: Rule) -> bool:
    """Whether both rules cannot be in force for different faults. A profile, such as a network, is replaced whole."""
    return new.same_scope(old) or (new.profile != "" and new.profile == old.profile)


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
