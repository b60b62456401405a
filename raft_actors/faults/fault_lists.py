"""Reads the list of faults that `Faults.play` takes, so that an injector can play it without its caller.

The list is plain data. For example, `(0.5, 7, "isolate", "ann", {"held": True})` stands for the call
`isolate("ann", held=True)`, half a second after `play`, and for the end of that fault seven seconds later.

An injector skips an entry that it cannot begin, such as a kill of the leader during an election. `PlayedLists` keeps
that from going unnoticed: it warns of each skipped entry, and tells `Faults.check` which lists prove nothing.

Of the running entries with one scope, the one that began last is in force. So of two entries with the same start, the
longer begins first: it returns when the shorter ends. An entry that is still never in force is *hidden*.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from raft_actors.common.checks import DURATION, MILLISECONDS, bounded, checked
from raft_actors.errors import ConfigError, FaultFailed
from raft_actors.faults.fault_log import FAULTS_MAX
from raft_actors.faults.model.plan import RuleBuilder
from raft_actors.faults.model.rules import (
    ROLES,
    Node,
    Rule,
    check_node,
    check_rule,
    member_of_node,
    nodes_of,
    plain,
    with_members,
)
from raft_actors.faults.validation import CLOCK_JUMP, CLOCK_RATE, REAL_CLOCK, check_kill, check_scope, process_names
from raft_actors.recording.schema import SKEW_CLOCK

LOG: Final = logging.getLogger("raft_actors.faults")
WAITING_MAX: Final = 10_000
"""The maximum number of faults from `Faults.play` that may be scheduled or active at a time."""
EXAMPLE: Final = '(0.5, 7, "isolate", "leader", {"held": True})'
_ANY_MEMBERS: Final[Mapping[Node, int]] = {"leader": -1, "follower": -2}
"""Stands in for the roles while a list is checked."""


class NamedEntry(NamedTuple):
    """An entry of a list, with its parts named."""

    start_s: float
    length_s: float
    method: str
    arguments: Sequence[Any]
    keywords: Mapping[str, Any]

    @classmethod
    def of(cls, entry: Sequence[Any]) -> NamedEntry:
        match entry:
            case [start_s, length_s, str(method), *arguments, dict(keywords)]:
                return cls(start_s, length_s, method, arguments, keywords)
            case [start_s, length_s, str(method), *arguments]:
                return cls(start_s, length_s, method, arguments, {})
            case _:
                raise ValueError(f"write a start, a length, a method and its arguments, as in {EXAMPLE}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedFault:
    """What an injector has to do for one entry: `add(method, rules)`, or `do(action, node, *arguments)` for each of
    the `nodes`. Rules and nodes may still name roles."""

    start_s: float
    length_s: float
    method: str
    rules: tuple[Rule, ...] = ()
    nodes: tuple[Node, ...] = ()
    action: str = ""
    arguments: tuple[Any, ...] = ()

    @property
    def targets(self) -> list[Node]:
        return [*self.nodes, *(node for rule in self.rules for node in nodes_of(rule))]

    @property
    def tie(self) -> tuple[int, str]:
        """Is equal for entries that begin together and may have the same scope, whichever members their roles mean."""
        return _us(self.start_s), self.action or self.method

    def effects(self) -> dict[object, object]:
        """Returns what a fault without roles does in each of its scopes. A kill has no scope."""
        if self.action == "last":
            kind, _, only, *others = self.arguments
            names = [name for node in self.nodes for name in process_names(node, only, has_tasks=True)]
            return dict.fromkeys(names, (kind, *others))
        if self.action == SKEW_CLOCK:
            return {(SKEW_CLOCK, member_of_node(self.nodes[0])): self.arguments[:2]}
        if self.rules and self.rules[0].profile:  # a profile is replaced whole
            return {(Rule, self.rules[0].profile): self.rules}
        return {(type(rule), rule._scope()): rule for rule in self.rules}

    @property
    def roles(self) -> list[str]:
        return [role for role in ROLES if role in self.targets]

    def resolved(self, members: Mapping[Node, int]) -> ListedFault:
        """Returns the fault with members in place of its roles. Raises `FaultFailed` if a role is vacant."""
        for role in self.roles:
            if role not in members:
                raise FaultFailed(f"the store has no {role} now: start the entry later, or name a member by its number")
        rules = tuple(with_members(rule, members) for rule in self.rules)
        return replace(self, rules=rules, nodes=tuple(dict.fromkeys(members.get(node, node) for node in self.nodes)))


class _Translator(RuleBuilder[ListedFault]):
    """Has the methods of `Faults` that a list may name. Each returns what its namesake would ask of the injector."""

    def __init__(self, call: NamedEntry, has_tasks: bool) -> None:
        self._has_tasks = has_tasks
        start_s, length_s = DURATION("start", call.start_s), DURATION("length", call.length_s)
        self._fault = ListedFault(start_s=start_s, length_s=length_s, method=call.method)

    def add(self, word: str, *rules: Rule) -> ListedFault:
        for rule in rules:
            check_rule(with_members(rule, _ANY_MEMBERS))
            check_scope(rule)
        return replace(self._fault, rules=rules)

    @checked()
    def kill(self, *nodes: Node, only: str | None = None, stay_down: bool = False) -> ListedFault:
        for node in nodes:
            check_kill(_ANY_MEMBERS.get(node, node), only, stay_down)
        return self._do("kill", nodes, only, (only, stay_down))

    def pause(self, node: Node, *, only: str | None = None) -> ListedFault:
        return self._do("last", [node], only, ("pause", self._fault.length_s, only))

    @checked(stop_ms=MILLISECONDS, run_ms=MILLISECONDS)
    def slow(self, node: Node, *, stop_ms: float = 50, run_ms: float = 50, only: str | None = None) -> ListedFault:
        return self._do("last", [node], only, ("slow", self._fault.length_s, only, stop_ms, run_ms))

    @checked(rate=CLOCK_RATE, jump_s=CLOCK_JUMP)
    def skew_clock(self, node: Node, rate: float, jump_s: float = 0) -> ListedFault:
        if not self._has_tasks:
            raise ValueError(REAL_CLOCK)
        return self._do(SKEW_CLOCK, [node], None, (rate, jump_s, self._fault.length_s))

    def _do(self, action: str, nodes: Sequence[Node], only: str | None, arguments: tuple[Any, ...]) -> ListedFault:
        targets: Any = plain(nodes)
        for node in targets:
            if node not in ROLES:
                check_node(node)
            process_names(_ANY_MEMBERS.get(node, node), only, has_tasks=self._has_tasks)
        return replace(self._fault, action=action, nodes=targets, arguments=arguments)


METHODS: Final = tuple(name for name in dir(_Translator) if not name.startswith("_") and name != "add")
"""The faults that a simulation has too, and that can end by themselves."""


def read_list(entries: Iterable[Sequence[Any]], *, has_tasks: bool = False) -> list[ListedFault]:
    """Raises `ConfigError` for an entry that no store would accept. `has_tasks`: the list is for a simulation."""
    if isinstance(entries, str | Mapping) or not isinstance(entries, Iterable):
        raise ConfigError(f"faults must be a list: write [{EXAMPLE}]")
    faults = []
    for position, entry in enumerate(bounded("faults", entries, WAITING_MAX)):
        try:
            faults.append(_read_entry(entry, has_tasks))
        except (TypeError, ValueError, FaultFailed) as invalid:
            cause = str(invalid).removeprefix(f"{_Translator.__name__}.").removeprefix(f"{RuleBuilder.__name__}.")
            raise ConfigError(f"faults[{position}] is invalid, so nothing is played: {cause}") from None
    return _longest_first(faults)


def _longest_first(faults: Sequence[ListedFault]) -> list[ListedFault]:
    """Sorts the entries of each tie among themselves. The others keep their places, because a kill that comes after a
    pause ends the pause."""
    ties = defaultdict[object, deque[ListedFault]](deque)
    for fault in sorted(faults, key=lambda each: -each.length_s):
        if fault.action != "kill":
            ties[fault.tie].append(fault)
    return [ties[fault.tie].popleft() if fault.tie in ties else fault for fault in faults]


def ordered_ties(faults: Sequence[ListedFault]) -> set[object]:
    """Returns the ties whose entries must begin one after another, because their lengths differ."""
    last_lengths_s = {fault.tie: fault.length_s for fault in faults}
    return {fault.tie for fault in faults if fault.action != "kill" and fault.length_s != last_lengths_s[fault.tie]}


def _us(seconds: float) -> int:
    return round(seconds * 1e6)


def _read_entry(entry: Sequence[Any], has_tasks: bool) -> ListedFault:
    call = NamedEntry.of(entry)
    if call.method not in METHODS:
        raise ValueError(f"a list cannot have {call.method!r}: use one of {', '.join(METHODS)}")
    fault: ListedFault = getattr(_Translator(call, has_tasks), call.method)(*call.arguments, **call.keywords)
    if not (fault.rules or fault.nodes):
        raise ValueError(f"{call.method} injects nothing with these arguments: pass others, or leave the entry out")
    return fault


@dataclass(slots=True, kw_only=True)
class PlayedList:
    """What has come of one call of `play`."""

    group: str
    name: str
    nodes: tuple[Node, ...]
    """The members, servers and labels that the entries name."""
    is_random: bool
    """Whether `explore` or `bench --chaos` drew the list. Such a list is expected to miss at times."""
    began_us: int
    """When `play` was called."""
    has_begun: bool = False
    first_rejection: str | None = None

    @contextmanager
    def skipping(self, entry: ListedFault) -> Iterator[None]:
        """Reports a rejection in the block, instead of raising it."""
        try:
            yield
        except (FaultFailed, ConfigError) as rejection:
            self.first_rejection = self.first_rejection or str(rejection)
            level = logging.INFO if self.is_random else logging.WARNING
            LOG.log(
                level, "store=%s skipped the listed %s at %g s: %s", self.group, entry.method, entry.start_s, rejection
            )


class _Begun(NamedTuple):
    """An entry that has begun, with the times that its list gives it."""

    start_us: int
    end_us: int
    played: PlayedList
    fault: ListedFault


class PlayedLists:
    """The lists of one injector that `Faults.check` judges."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._judged: list[PlayedList] = []
        self._begun: list[_Begun] = []
        """The entries of those lists that have a scope, in the order in which they began."""

    def add(self, faults: Sequence[ListedFault], is_random: bool, now_ns: int) -> PlayedList:
        """Raises `ConfigError` if there are too many lists."""
        if len(self._judged) >= FAULTS_MAX:
            raise ConfigError(f"the limit of {FAULTS_MAX} lists in one run is reached: start a new store to play more")
        nodes = dict.fromkeys(node for fault in faults for node in fault.targets if node not in ROLES)
        name = f"played list {len(self._judged) + 1}"
        played = PlayedList(
            group=self._group, name=name, nodes=tuple(nodes), is_random=is_random, began_us=now_ns // 1000
        )
        if faults and not is_random:
            self._judged.append(played)
        return played

    def note_begun(self, played: PlayedList, fault: ListedFault) -> None:
        """`fault` has members in place of its roles."""
        played.has_begun = True
        if not played.is_random and fault.action != "kill" and len(self._begun) < FAULTS_MAX:
            start_us = played.began_us + _us(fault.start_s)
            self._begun.append(_Begun(start_us, start_us + _us(fault.length_s), played, fault))

    def nodes(self) -> set[Node]:
        return {node for played in self._judged for node in played.nodes}

    def flaws(self, unknown: Collection[Node]) -> list[str]:
        """Returns a sentence for each reason why a list proves nothing. The `unknown` nodes have never existed."""
        found = []
        for played in self._judged:
            if missing := [node for node in played.nodes if node in unknown]:
                found += [_never_existed(played, node) for node in missing]
            elif not played.has_begun:
                cause = played.first_rejection or "let its first start pass before you call heal() or check()"
                found.append(f"no fault of {played.name} has begun, so the run proves nothing: {cause}")
        return found + [
            f"the {fault.method} at {fault.start_s:g} s of {played.name} was never in force, because different entries "
            f"with its scope hide it for all of its {fault.length_s:g} s: give it a time of its own, or leave it out"
            for _, _, played, fault in self._hidden()
        ]

    def _hidden(self) -> list[_Begun]:
        """Returns the entries that are hidden in each of their scopes. An entry without a length asks for nothing."""
        entries = sorted((each for each in self._begun if each.start_us < each.end_us), key=lambda each: each.start_us)
        later = defaultdict[object, list[tuple[_Begun, object]]](list)
        hidden = []
        for entry in reversed(entries):
            effects = entry.fault.effects()
            if all(_is_covered(entry, effect, reversed(later[scope])) for scope, effect in effects.items()):
                hidden.append(entry)
            for scope, effect in effects.items():
                later[scope].append((entry, effect))
        return hidden[::-1]


def _is_covered(entry: _Begun, effect: object, later: Iterable[tuple[_Begun, object]]) -> bool:
    """Whether the later entries of one scope, oldest first, leave no gap in which the entry's effect is in force."""
    covered_us = entry.start_us
    for other, other_effect in later:
        if other.start_us > covered_us or other_effect == effect:
            return False
        covered_us = max(covered_us, other.end_us)
        if covered_us >= entry.end_us:
            return True
    return False


def _never_existed(played: PlayedList, node: Node) -> str:
    if isinstance(member := member_of_node(node), int):
        return f"{played.name} names member {member}, which never existed: pass a member's number; the first is 0"
    return f"{played.name} names {node!r}, and no client had that label: correct it, or connect with label={node!r}"


def require_capacity(waiting: int) -> None:
    """Raises `ConfigError` if an injector would have too many listed faults that have not ended."""
    if waiting > WAITING_MAX:
        raise ConfigError(
            f"{waiting:,} faults would wait to be played, and at most {WAITING_MAX:,} may, so this list is not played: "
            "play it in parts, one after another"
        )
