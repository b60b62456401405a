"""The types of the fault model: a message, what can happen to it, and the rules that decide. One rule slows a disk.

This module only describes rules. plan.py combines the matching rules and draws the random numbers, and wire.py delivers
the messages.

A call consists of two messages, called its legs: the request and the reply. The `src` of a reply is the node that was
called. Rules apply to each leg separately. For example, `Cut(src=0, dst=1)` stops the requests from member 0 to member
1, and also the replies of member 0 to requests from member 1.

A rule names a member by its number, the member's server by `"s<number>"`, and a client by its label. A rule for a
member also covers that member's server, so `Isolate(node=2)` cuts clients off from member 2 too.

Messages between a member and its own server never cross the network. A rule affects them only if it names the server.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias, TypedDict

from raft_actors.common.checks import SHARE, number

Node: TypeAlias = int | str
"""A member's number, `"s0"` for the server of member 0, or a client's label. `Faults` also takes "leader" and
"follower"."""

ROLES: Final = ("leader", "follower")
"""The names that `Faults` replaces with a member's number."""

Range: TypeAlias = tuple[int, int]
"""Minimum and maximum, both inclusive."""

RANGES: Final = ("ms", "late_ms", "told_ms")
"""The fields of rules that hold a `Range`."""

SYNC_MS: Final = number("a whole number of milliseconds, at least 0", lambda ms: ms >= 0 and ms % 1 == 0)

LOST_CALL_TIMEOUT_MS: Final[Range] = (1000, 4000)
"""Milliseconds until a lost call fails with a connection timeout, if no rule sets another time (`told_ms`)."""


class Part(StrEnum):
    """Which leg of a call a message is: the request or the reply."""

    REQUEST = "request"
    REPLY = "reply"


class Message(NamedTuple):
    """One leg of a call. `src` is the sender of this leg, so for a reply it is the node that was called."""

    src: Node
    dst: Node
    method: str
    part: Part


@dataclass(frozen=True, slots=True)
class FaultEffect:
    """What the rules do to one message: it is delivered once or several times, delayed, held or lost."""

    delays_ms: tuple[int, ...]
    """The delay of each delivery, in milliseconds: two values for a duplicated message, and none if the message is
    lost."""
    held_until_healed: bool = False
    """Whether the message is held for as long as `Plan.holds` is true; the delays start afterwards. Ray behaves like
    this: a call that is sent during a partition runs after the partition heals."""
    fails_after_ms: int | None = None
    """For a lost message, the milliseconds until the call fails. None: `LOST_CALL_TIMEOUT_MS`."""


# -- rules -----------------------------------------------------------------------------------------------------------


def plain(value: object) -> object:
    """Returns an argument in Python's own types. A sweep often takes its numbers from NumPy, and JSON lacks those."""
    value = value.tolist() if hasattr(value, "tolist") else value
    return tuple(map(plain, value)) if isinstance(value, list | tuple) else value


def _whole(ms: object) -> object:
    """`numpy.linspace` gives whole numbers as floats."""
    if isinstance(ms, tuple):
        return tuple(map(_whole, ms))
    return int(ms) if isinstance(ms, float) and ms.is_integer() else ms


class Where(TypedDict, total=False):
    """Selects the messages that a rule applies to. An omitted field matches all."""

    src: Node | None
    dst: Node | None
    method: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """The base class of all fault rules. Its fields select messages, and each subclass says what happens to them.

    `src`, `dst`, `method` and `part` are the rule's scope. A field that is None matches every message.
    """

    src: Node | None = None
    dst: Node | None = None
    method: str | None = None
    part: Part | None = None
    profile: str = ""
    """The name of the profile (a predefined set of rules, such as "unreliable") that added this rule, if any."""
    rule_id: str = field(default="", compare=False, repr=False)
    """The key of `Plan.rule_counts`, which tells equal rules of different faults apart. The fault log assigns it."""

    def __post_init__(self) -> None:
        for item in fields(self):
            value = plain(getattr(self, item.name))
            if item.name in (*RANGES, "sync_ms"):
                value = _whole(value)
            object.__setattr__(self, item.name, value)

    @property
    def chance(self) -> float:
        """The probability that the rule touches a message that it reaches. 0: the rule asks for nothing."""
        return 1.0

    def matches(self, message: Message) -> bool:
        """Returns whether the message is in this rule's scope.

        Args:
            message: One leg of a call.
        """
        return (
            self.method in (None, message.method)
            and self.part in (None, message.part)
            and self._is_on(message.src, message.dst)
        )

    def same_scope(self, other: Rule) -> bool:
        """Returns whether both rules have the same class, scope and profile. If so, the newer rule replaces the older.

        Args:
            other: The rule to compare with.
        """
        return type(other) is type(self) and other._scope() == self._scope()

    def row(self) -> dict[str, object]:
        """Returns the rule's kind and the fields that are set, for display or as a row of a table."""
        words = "".join(f"_{letter}" if letter.isupper() else letter for letter in type(self).__name__)
        row: dict[str, object] = {"kind": words.lower().lstrip("_")}
        for item in fields(self):
            value = getattr(self, item.name)
            if item.compare and value is not None and value is not False and value != "":
                row[item.name] = value.value if isinstance(value, Part) else _without_roles(value)
        return row

    def _scope(self) -> object:
        return self.src, self.dst, self.method, self.part, self.profile

    def _is_on(self, src: Node, dst: Node) -> bool:
        """Whether the rule applies to the link from `src` to `dst`."""
        if not (_covers(self.src, src) and _covers(self.dst, dst)):
            return False
        return (
            member_of_node(src) != member_of_node(dst) or _names_server(self.src, src) or _names_server(self.dst, dst)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut(Rule):
    """Blocks all messages from `src` to `dst`. The opposite direction is not affected."""

    held: bool = False
    """If true, blocked messages are delivered when the cut heals. If false, they are lost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Isolate(Cut):
    """Blocks all messages between `node` and every other node, in both directions."""

    node: Node

    def _scope(self) -> object:
        return Rule._scope(self), self.node

    def _is_on(self, src: Node, dst: Node) -> bool:
        return _covers(self.node, src) != _covers(self.node, dst)


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition(Cut):
    """Blocks all messages between nodes on different `sides`.

    A node that is on no side can still reach every node, which makes the partition partial. The scope of a partition
    is the set of its nodes, so it replaces another split of the same nodes.
    """

    sides: tuple[tuple[Node, ...], ...]

    def _scope(self) -> object:
        return Rule._scope(self), frozenset(nodes_of(self))

    def _is_on(self, src: Node, dst: Node) -> bool:
        from_side, to_side = self._side(src), self._side(dst)
        return from_side != to_side and from_side is not None and to_side is not None

    def _side(self, node: Node) -> int | None:
        for wanted in (node, member_of_node(node)):
            for position, side in enumerate(self.sides):
                if wanted in side:
                    return position
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology(Cut):
    """Blocks all messages between two members, unless the pair is in `links`. Clients are not affected."""

    name: str
    """The network's name."""
    links: tuple[tuple[Node, Node], ...]
    """Pairs of members."""

    def _is_on(self, src: Node, dst: Node) -> bool:
        pair = {member_of_node(src), member_of_node(dst)}
        is_between_members = len(pair) == 2 and all(isinstance(node, int) for node in pair)
        return is_between_members and pair not in map(set, self.links)


@dataclass(frozen=True, slots=True, kw_only=True)
class Drop(Rule):
    """Drops each message with the given `probability`."""

    probability: float
    told_ms: Range | None = None
    """The range of milliseconds until the call fails after a loss; see `FaultEffect.fails_after_ms`."""

    @property
    def chance(self) -> float:
        return self.probability


@dataclass(frozen=True, slots=True, kw_only=True)
class Delay(Rule):
    """Delays each delivery of a message by a time drawn uniformly from the range `ms`, in milliseconds."""

    ms: Range

    @property
    def chance(self) -> float:
        least_ms, most_ms = self.ms
        return 1.0 if least_ms else most_ms / (most_ms + 1)  # a draw of 0 ms affects nothing


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundTrips(Rule):
    """Delays the calls between pairs of nodes. The request and the reply each take half of the round trip."""

    name: str
    """The network's name."""
    calls: tuple[tuple[Node, Node, int], ...]
    """The caller, the called node, and the milliseconds of the round trip."""
    row_count: int | None = field(default=None, compare=False)
    """The size of the matrix, in which every member needs a row. None if the calls were given by pair."""

    @property
    def chance(self) -> float:
        return float(any(ms for _, _, ms in self.calls))

    def matches(self, message: Message) -> bool:
        return Rule.matches(self, message) and self.delay_ms(message) > 0

    def delay_ms(self, message: Message) -> int:
        """Returns this leg's share of its call's round trip. The request gets the odd millisecond."""
        is_request = message.part == Part.REQUEST
        caller, callee = (message.src, message.dst) if is_request else (message.dst, message.src)
        times_ms = (ms for src, dst, ms in self.calls if _covers(src, caller) and _covers(dst, callee))
        return (next(times_ms, 0) + is_request) // 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Reorder(Rule):
    """Delays random messages so that later ones overtake them. Within `late_ms`, short delays are likelier."""

    probability: float
    late_ms: Range

    @property
    def chance(self) -> float:
        return self.probability if self.late_ms[1] else 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Duplicate(Rule):
    """Delivers random messages twice."""

    probability: float
    late_ms: Range
    """The range of the duplicate's extra delay, in milliseconds."""

    @property
    def chance(self) -> float:
        return self.probability


@dataclass(frozen=True, slots=True, kw_only=True)
class Unavailable(Rule):
    """Sets how soon a call fails after a `Cut` has dropped one of its messages; see `FaultEffect.fails_after_ms`."""

    told_ms: Range

    @property
    def chance(self) -> float:
        return 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowDisk(Rule):
    """Makes each sync of the member `node` take `sync_ms` milliseconds. It matches no message."""

    node: Node
    sync_ms: int

    @property
    def chance(self) -> float:
        return float(self.sync_ms > 0)

    def _scope(self) -> object:
        return self.node

    def _is_on(self, src: Node, dst: Node) -> bool:
        return False


def nodes_of(rule: Rule) -> list[Node]:
    """Returns the nodes that the rule names."""
    named = [node for node in (rule.src, rule.dst) if node is not None]
    if isinstance(rule, Isolate | SlowDisk):
        named.append(rule.node)
    if isinstance(rule, Partition):
        named += [node for side in rule.sides for node in side]
    if isinstance(rule, Topology):
        named += [node for link in rule.links for node in link]
    if isinstance(rule, RoundTrips):
        named += [node for src, dst, _ in rule.calls for node in (src, dst)]
    return named


def machines_of(rule: Rule) -> list[Node]:
    """Returns the nodes that the rule hits. A network names only sites, whose members may come and go."""
    return [] if isinstance(rule, Topology | RoundTrips) else nodes_of(rule)


class PickedMember(int):
    """The number of the member that a role meant. It remembers the role, so that the fault's row can name it."""

    role: str


def picked(role: str, member: int) -> PickedMember:
    found = PickedMember(member)
    found.role = role
    return found


def _without_roles(value: object) -> object:
    if isinstance(value, tuple):
        return tuple(map(_without_roles, value))
    return int(value) if isinstance(value, PickedMember) else value


def role_params(nodes: Iterable[Node]) -> dict[str, object]:
    """Returns the entry of a fault's `params` for the roles among its nodes, such as `{"roles": {"leader": 2}}`."""
    roles = {node.role: int(node) for node in nodes if isinstance(node, PickedMember)}
    return {"roles": roles} if roles else {}


def with_members(rule: Rule, members: Mapping[Node, int]) -> Rule:
    """Returns the rule with each role replaced by its number in `members`."""

    def resolve(node: Node) -> Node:
        return members.get(node, node)

    if isinstance(rule, Isolate | SlowDisk):
        rule = replace(rule, node=resolve(rule.node))
    if isinstance(rule, Partition):
        rule = replace(rule, sides=tuple(tuple(map(resolve, side)) for side in rule.sides))
    if isinstance(rule, Topology):
        rule = replace(rule, links=tuple((resolve(one), resolve(other)) for one, other in rule.links))
    if isinstance(rule, RoundTrips):
        rule = replace(rule, calls=tuple((resolve(src), resolve(dst), ms) for src, dst, ms in rule.calls))
    src, dst = (None if node is None else resolve(node) for node in (rule.src, rule.dst))
    return replace(rule, src=src, dst=dst)


def without_member(rule: Rule, member: int) -> Rule | None:
    """Returns what remains of the rule when this member's machine is gone."""
    if member not in map(member_of_node, machines_of(rule)):
        return rule
    if not isinstance(rule, Partition):
        return None
    sides = tuple(filter(None, (tuple(each for each in side if member_of_node(each) != member) for side in rule.sides)))
    return replace(rule, sides=sides) if len(sides) > 1 else None


def check_node(node: object) -> None:
    """Raises `ValueError` for a name that was meant for a member, but would match none of its messages."""
    if not isinstance(node, int | str) or (isinstance(node, str) and node.isdecimal()):
        raise ValueError(
            f"{node!r} names no node: pass a member's number as an int, its server as in 's0', or a client's label "
            "that is not a number"
        )
    if isinstance(node, str) and node.lower().removesuffix("s") in ROLES:
        raise ValueError(
            f"{node!r} names no member here: pass the member's number. Only the calls of `Faults` that begin a fault "
            "take a role, which is spelt 'leader' or 'follower'"
        )


def check_rule(rule: Rule) -> None:
    """Raises `ValueError` if the rule has an invalid node, range or probability."""
    for node in nodes_of(rule):
        check_node(node)
    if not isinstance(rule.method, str | None):
        raise ValueError("a rule's method must be a name, such as 'submit'")
    if isinstance(rule, Partition) and sum(map(len, rule.sides)) != len(set().union(*rule.sides)):
        raise ValueError(
            f"in the partition {rule.sides}, a node is on two sides, or twice on one: list each node at most once; "
            "'follower' means one member in the whole call, and a node that is on no side reaches all sides"
        )
    if isinstance(rule, Topology | SlowDisk) and (others := [each for each in nodes_of(rule) if isinstance(each, str)]):
        raise ValueError(
            f"{others[0]!r} is not a member, and a slow disk and a network's links apply only to members: pass a "
            "member's number"
        )
    SYNC_MS("sync_ms", getattr(rule, "sync_ms", 0))
    for name in (name for name in RANGES if hasattr(rule, name)):
        if not (isinstance(rule, Drop) and rule.told_ms is None):
            check_range(name, getattr(rule, name))
    if rule.part not in (None, *Part):
        raise ValueError(f"part={rule.part!r} is not a part of a call: pass 'request' or 'reply'")
    SHARE("probability", getattr(rule, "probability", 0.0))


def check_range(name: str, value: object) -> Range:
    """Returns a range of milliseconds in Python's own types. Raises `ValueError`."""
    match _whole(plain(value)):
        case (int(low), int(high)) if 0 <= low <= high:
            return low, high
        case invalid:
            raise ValueError(
                f"{name}={invalid!r} is not a valid range for a fault rule: "
                "give two non-negative whole numbers of milliseconds, the smaller one first, as in (5, 20)"
            )


def check_combination(rule: Rule, older: Iterable[Rule]) -> None:
    """Raises `ValueError` for a rule of zero inside an older rule of its kind: it reads like an exemption."""
    if rule.chance or not isinstance(rule, Drop | Delay | Reorder | Duplicate):
        return
    for wider in older:
        if type(wider) is type(rule) and wider.chance and _contains(wider, rule):
            raise ValueError(
                f"{_in_words(rule)} would not exempt its messages from {_in_words(wider)}, because faults combine: "
                "remove the wider fault and add it only for the links that it should affect, or leave out the zero"
            )


def _contains(wider: Rule, rule: Rule) -> bool:
    """Whether the scope of `wider` includes the scope of `rule`."""
    return (
        wider.method in (None, rule.method)
        and wider.part in (None, rule.part)
        and all(
            named is None or (node is not None and _covers(named, node))
            for named, node in ((wider.src, rule.src), (wider.dst, rule.dst))
        )
    )


def _in_words(rule: Rule) -> str:
    row = rule.row()
    return f"the {row.pop('kind')} with " + ", ".join(f"{name}={value!r}" for name, value in row.items())


def member_of_node(node: Node) -> Node:
    """Returns the member's number for a server, and any other node unchanged."""
    return int(node[1:]) if isinstance(node, str) and node[:1] == "s" and node[1:].isdecimal() else node


def _covers(named: Node | None, node: Node) -> bool:
    """Whether a rule's `src` or `dst` selects this node. None selects all nodes, and a member its server too."""
    return named is None or named in (node, member_of_node(node))


def _names_server(named: Node | None, node: Node) -> bool:
    return named == node and isinstance(named, str)
