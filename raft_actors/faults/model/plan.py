"""Network fault injection: holds the active rules, and decides whether a message is delivered, delayed or lost.

A test calls methods such as `partition` or `drop` (class `RuleBuilder`), which add rules to a `Plan`. The real
transport (transit.py) and the simulator then ask `Plan.outcome` for each message, and pass in the random generator. A
*link* is a pair of sender and receiver; a *part*, or leg, is a call's request or its reply.

Faults combine. Only a rule of the same kind and scope replaces another. A message meets the rules that match it in this
order, and within each kind the oldest rule first:

1. Cuts unite: the message is lost if any cut, isolation or partition loses it.
2. Each drop draws independently. The first hit loses the message, and decides when the caller is told.
3. Delays add up.
4. Reorderings and duplications draw like drops: in each kind, the first hit counts.
5. A cut with `held` keeps what is left waiting.

A rule *reaches* a message if it gets to draw for it, and *touches* the message if the draw hits.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from random import Random
from typing import Final, TypeAlias, Unpack

from raft_actors.common.checks import SHARE, bounded, checked, require_types, typed
from raft_actors.faults.model.networks import NETWORK, RoundTripsMs, network_rules
from raft_actors.faults.model.rules import (
    SYNC_MS,
    Cut,
    Delay,
    Drop,
    Duplicate,
    FaultEffect,
    Isolate,
    Message,
    Node,
    Part,
    Partition,
    Range,
    Reorder,
    RoundTrips,
    Rule,
    SlowDisk,
    Unavailable,
    Where,
    check_combination,
    check_range,
    check_rule,
)

RuleCounts: TypeAlias = Mapping[str, tuple[int, int]]

RULES_MAX: Final = 256
"""Maximum rules in a plan. Rules with the same scope replace each other, so endless growth is the caller's mistake."""

LINKS_MAX: Final = 4096
"""Maximum rows of `counts()`. Further links and methods are counted together."""

_INTACT: Final = FaultEffect((0,))
_LOST: Final = FaultEffect(())


@dataclass(slots=True)
class _LinkCounts:
    """Counts of the messages of one link, method and part."""

    offered: int = 0
    size_bytes: int = 0
    untouched: int = 0
    cut: int = 0
    dropped: int = 0
    held: int = 0
    delayed: int = 0
    reordered: int = 0
    duplicated: int = 0


@dataclass(slots=True)
class _Tally:
    """The messages, or syncs, that one rule has reached and touched."""

    reached: int = 0
    touched: int = 0

    def count(self, is_touched: bool = True) -> None:
        self.reached += 1
        self.touched += is_touched


@dataclass(slots=True)
class _LinkRules:
    """The rules that match one link, method and part, oldest first and each with its counts."""

    cuts: list[_Tally] = field(default_factory=list)
    holds: list[_Tally] = field(default_factory=list)
    drops: list[tuple[Drop, _Tally]] = field(default_factory=list)
    delays: list[tuple[Range, _Tally]] = field(default_factory=list)
    reorders: list[tuple[Reorder, _Tally]] = field(default_factory=list)
    duplicates: list[tuple[Duplicate, _Tally]] = field(default_factory=list)
    unavailable: Unavailable | None = None


@dataclass(slots=True)
class _Link:
    """What a plan keeps for one link, method and part, so that a message without a fault costs one look-up."""

    counts: _LinkCounts
    known: bool = False
    """Whether `rules` reflects the current rules."""
    rules: _LinkRules | None = None
    """None if no rule matches."""


class RuleBuilder[Added]:
    """The methods that add rules, shared by `Plan` and `Faults`. Each returns the result of `add`.

    Faults combine: chances are independent, delays add up, and cuts unite. A new rule replaces only an earlier rule of
    the same kind and scope. So a zero exempts no link from a wider fault, and raises. Nodes are named as in rules.py.
    """

    __slots__ = ()

    def add(self, word: str, *rules: Rule) -> Added:
        """Adds these rules, replacing rules of the same kind and scope and the rules of the profile named `word`.

        Args:
            word: The fault's name, such as "cut".
            *rules: The rules.
        """
        raise NotImplementedError

    @checked()
    def partition(self, *sides: Sequence[Node], held: bool = False, method: str | None = None) -> Added:
        """Cuts all links between the sides, e.g. `partition([0, 1, "c1"], [2, "c2"])`.

        It replaces an earlier partition of the same nodes, and unites with any other.

        Args:
            *sides: The nodes of each side. An unlisted node reaches all.
            held: Whether messages wait for the heal, as Ray's calls do, rather than being lost.
            method: Only calls of this method.

        Raises:
            ValueError: A node is on two sides, or a side is not a list.
        """
        if any(isinstance(side, str | int) for side in sides):  # a string would become a side of single letters
            raise ValueError(f"a side of the partition {sides} is not a list: write partition([0], [1, 2])")
        listed = tuple(bounded("a side of the partition", side) for side in sides)
        return self.add("partition", Partition(sides=listed, held=held, method=method))

    @checked()
    def isolate(self, node: Node, *, held: bool = False, method: str | None = None) -> Added:
        """Nothing passes between this node and all others.

        Args:
            node: A member's number, its server as in "s0", or a client's label. `Faults` also takes "leader" and
                "follower".
            held: Whether messages wait for the heal, as Ray's calls do, rather than being lost.
            method: Only calls of this method.
        """
        return self.add("isolate", Isolate(node=node, held=held, method=method))

    @checked()
    def cut(
        self,
        src: Node | None,
        dst: Node | None,
        *,
        part: Part | None = None,
        held: bool = False,
        method: str | None = None,
    ) -> Added:
        """Cuts a link in one direction.

        `Faults.held` lists the held messages, which can then be delivered and dropped one by one.

        Args:
            src: The sending node; None: all nodes.
            dst: The receiving node; None: all nodes.
            part: Only requests, or only replies; by default both.
            held: Whether messages wait for the heal, as Ray's calls do, rather than being lost.
            method: Only calls of this method.
        """
        return self.add("cut", Cut(src=src, dst=dst, part=part, held=held, method=method))

    @checked(request=SHARE, reply=SHARE, told_ms=check_range)
    def drop(
        self,
        *,
        request: float | None = None,
        reply: float | None = None,
        told_ms: Range | None = None,
        **where: Unpack[Where],
    ) -> Added:
        """Drops the given fractions of requests and of replies. An omitted leg keeps its current rule.

        Args:
            request: The fraction of requests to drop, 0 to 1.
            reply: The fraction of replies to drop, 0 to 1.
            told_ms: Least and most milliseconds until the caller learns of the loss; None: only by a timeout.
            **where: `src`, `dst` and `method` select the messages; by default all.
        """
        shares = ((Part.REQUEST, request), (Part.REPLY, reply))
        return self.add(
            "drop",
            *(
                Drop(part=part, probability=share, told_ms=told_ms, **where)
                for part, share in shares
                if share is not None
            ),
        )

    @checked(ms=check_range)
    def delay(self, ms: Range, *, part: Part | None = None, **where: Unpack[Where]) -> Added:
        """Delays each message by a random number of milliseconds in the range `ms`, which may reorder messages.

        Args:
            ms: Least and most milliseconds of delay.
            part: Only requests, or only replies; by default both.
            **where: `src`, `dst` and `method` select the messages; by default all.
        """
        return self.add("delay", Delay(part=part, ms=ms, **where))

    @checked(probability=SHARE, late_ms=check_range)
    def reorder(
        self, probability: float, *, late_ms: Range = (1, 100), part: Part | None = None, **where: Unpack[Where]
    ) -> Added:
        """Delays this fraction of the messages, so that later messages overtake them.

        Args:
            probability: The fraction of the messages, 0 to 1.
            late_ms: Least and most milliseconds of delay.
            part: Only requests, or only replies; by default both.
            **where: `src`, `dst` and `method` select the messages; by default all.
        """
        return self.add("reorder", Reorder(part=part, probability=probability, late_ms=late_ms, **where))

    @checked(probability=SHARE, late_ms=check_range)
    def duplicate(
        self, probability: float, *, late_ms: Range = (0, 0), part: Part | None = None, **where: Unpack[Where]
    ) -> Added:
        """Delivers this fraction of the messages twice.

        Args:
            probability: The fraction of the messages, 0 to 1.
            late_ms: Least and most milliseconds by which the duplicate is late.
            part: Only requests, or only replies; by default both.
            **where: `src`, `dst` and `method` select the messages; by default all.
        """
        return self.add("duplicate", Duplicate(part=part, probability=probability, late_ms=late_ms, **where))

    @checked()
    def network(
        self, name: str, *, round_trip_ms: RoundTripsMs | None = None, links: Iterable[Sequence[Node]] | None = None
    ) -> Added:
        """Sets a whole network as one fault, which replaces the previous network and combines with other faults.

        A network may name members that will join, and it also applies to a member's replacement. Every member needs a
        row in a matrix. If one has none, `Faults` raises `FaultFailed` at once, or in `check` if it joins later.

        Args:
            name: A short name for tables and figures, such as "wan".
            round_trip_ms: Milliseconds that each call takes longer, rounded to whole numbers; the request and the reply
                take half each. Either a square matrix (lists, an array or a dataframe), whose row `i` has the calls of
                member `i`, and whose diagonal is ignored. Or a dict by pair, such as `{(0, 1): 30, ("c1", 0): 80}`,
                which can name clients too. A pair applies to both directions, unless its reverse is given. Other pairs
                get no delay.
            links: The pairs of members that reach each other, such as `[(0, 1), (1, 2)]`. All other links between
                members are cut, and clients still reach every member. By default all links work.

        Raises:
            ValueError: The name is not a word, the matrix is not square, or a time or a pair is invalid.
        """
        return self.add(NETWORK, *network_rules(name, round_trip_ms, links))

    @checked(sync_ms=SYNC_MS)
    def slow_disk(self, node: Node, sync_ms: int) -> Added:
        """Makes each sync of a member's log and snapshots take this long, also after the member restarts.

        Args:
            node: A member's number. `Faults` also takes "leader" and "follower".
            sync_ms: Milliseconds of each sync. A sync that takes longer by itself is not delayed.
        """
        return self.add("slow_disk", SlowDisk(node=node, sync_ms=sync_ms))

    # -- the profiles of labrpc, the network of MIT's labs ------------------------------------------------------------

    @checked()
    def unreliable(self, on: bool = True) -> Added:
        """Delays requests by up to 26 ms and drops one request and one reply in ten: 81 % of the calls succeed.

        Args:
            on: False switches the profile off.
        """
        rules = (
            Delay(part=Part.REQUEST, ms=(0, 26), profile="unreliable"),
            Drop(part=Part.REQUEST, probability=0.1, told_ms=(27, 27), profile="unreliable"),
            Drop(part=Part.REPLY, probability=0.1, told_ms=(0, 0), profile="unreliable"),
        )
        return self.add("unreliable", *(rules if on else ()))

    @checked()
    def long_reordering(self, on: bool = True) -> Added:
        """Delays two replies in three by 200 to 2,199 ms, 700 on average.

        Args:
            on: False switches the profile off.
        """
        late = Reorder(part=Part.REPLY, probability=2 / 3, late_ms=(200, 2199), profile="long_reordering")
        return self.add("long_reordering", *((late,) if on else ()))

    @checked()
    def long_delays(self, on: bool = True) -> Added:
        """Makes calls over a cut link fail after up to 7 s, or with `on=False` after up to 0.1 s. By default, and after
        a heal, their callers are not notified.

        Args:
            on: True: up to 7 s. False: up to 0.1 s.
        """
        return self.add("long_delays", Unavailable(told_ms=(0, 6999) if on else (0, 99), profile="long_delays"))


@dataclass(slots=True)
class Plan(RuleBuilder[tuple[Rule, ...]]):
    """The active rules, and counts of their effects. Each fault method returns the rules that it adds, for `remove`.

    Some invalid rules, such as a partition with one node on both sides, raise a plain `ValueError`.
    """

    rules: tuple[Rule, ...] = ()
    """The rules, oldest first. They are immutable, and can be sent to another process and passed to `set_rules`
    there."""
    _links: dict[Message, _Link] = field(default_factory=dict)
    _others: _LinkCounts = field(default_factory=_LinkCounts)
    """Counts of links beyond LINKS_MAX."""
    _by_rule: dict[str, _Tally] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.set_rules(self.rules)

    def outcome(self, message: Message, rng: Random, size_bytes: int = 0) -> FaultEffect:
        """Decides a message's outcome, and counts the message and its size. The same rules, messages and random numbers
        give the same outcomes.

        Args:
            message: One leg of a call.
            rng: The source of random numbers.
            size_bytes: The message's size, for `counts`.
        """
        if type(message) is not Message or type(rng) is not Random or type(size_bytes) is not int:
            require_types(Plan.outcome, self, message, rng, size_bytes)
        link = self._links.get(message)
        if link is None:
            link = self._new_link(message)
        if not link.known:
            link.rules, link.known = self._match_rules(message), True
        link.counts.offered += 1
        link.counts.size_bytes += size_bytes
        if link.rules is None:
            link.counts.untouched += 1
            return _INTACT
        return _draw(link.rules, link.counts, rng)

    def holds(self, message: Message) -> bool:
        """Returns whether a cut with `held` keeps this message waiting.

        Args:
            message: One leg of a call.
        """
        if type(message) is not Message:
            require_types(Plan.holds, self, message)
        return any(isinstance(rule, Cut) and rule.held and rule.matches(message) for rule in self.rules)

    def sync_ms(self, member: Node) -> int:
        """Returns how many milliseconds a sync of this member takes at least.

        Args:
            member: The member's number.
        """
        return sum(rule.sync_ms for rule in self._slow_disks(member))

    def count_sync(self, member: Node) -> None:
        """Counts one sync of this member for the rules that slow its disk.

        Args:
            member: The member's number.
        """
        for rule in self._slow_disks(member):
            self._counts_of(rule).count(rule.sync_ms > 0)

    def _slow_disks(self, member: Node) -> list[SlowDisk]:
        if type(member) is not int:
            require_types(Plan.sync_ms, self, member)
        return [rule for rule in self.rules if isinstance(rule, SlowDisk) and rule.node == member]

    # -- rules in and out ---------------------------------------------------------------------------------------------

    @checked()
    def add(self, word: str, *rules: Rule) -> tuple[Rule, ...]:
        """Adds rules as `RuleBuilder.add` describes, and returns them.

        Args:
            word: The fault's name, such as "cut".
            *rules: The rules.

        Raises:
            ValueError: A rule is invalid, or is a zero inside a wider rule. Or there are too many rules.
        """
        stay = [old for old in self.rules if old.profile != word and not any(new.same_scope(old) for new in rules)]
        for rule in rules:
            check_rule(rule)
            check_combination(rule, stay)
            stay.append(rule)
        self.set_rules(stay)
        return rules

    def heal(self) -> None:
        """Removes all rules, so that no message is held any more. Keeps the counts."""
        self.set_rules(())

    @typed
    def remove(self, *rules: Rule) -> None:
        """Removes these rules, ignoring any that are no longer in force.

        Args:
            *rules: The rules.
        """
        self.set_rules(rule for rule in self.rules if rule not in rules)

    @checked()
    def set_rules(self, rules: Iterable[Rule]) -> None:
        """Replaces all rules with these, given oldest first.

        Args:
            rules: The rules.

        Raises:
            ValueError: There are too many rules, or one is invalid.
        """
        rules = tuple(rules)
        if len(rules) > RULES_MAX:
            raise ValueError(
                f"the fault plan would have {len(rules)} rules, but a plan has at most {RULES_MAX}: "
                "call heal(), or remove some rules"
            )
        for rule in rules:
            check_rule(rule)
        kept_ids = {rule.rule_id for rule in (*self.rules, *rules)}
        self._by_rule = {rule_id: counts for rule_id, counts in self._by_rule.items() if rule_id in kept_ids}
        self.rules = rules
        for link in self._links.values():
            link.known = False

    # -- counts --------------------------------------------------------------------------------------------------------

    def counts(self) -> list[dict[str, int | str]]:
        """The outcomes of all messages, a row for each link (`src` to `dst`), method and part that had any. `offered`
        counts all, `size_bytes` their bytes; each was `untouched`, or at least one of the others. `delayed` and
        `reordered` count deliveries, so a duplicated message can count twice."""
        links = self._links.copy().items()  # the fast path adds links without a lock (wire.py)
        rows = [_row(src, dst, method, part.value, link.counts) for (src, dst, method, part), link in links]
        return [*rows, _row("*", "*", "*", "*", self._others)] if self._others.offered else rows

    def rule_counts(self) -> RuleCounts:
        """By `Rule.rule_id`, how many messages or syncs a rule has reached and touched. A removed rule stays until the
        next change, so that its final counts can be reported."""
        return {rule_id: (counts.reached, counts.touched) for rule_id, counts in self._by_rule.items()}

    # -- matching rules to a message -----------------------------------------------------------------------------------

    def _new_link(self, message: Message) -> _Link:
        if len(self._links) >= LINKS_MAX:
            return _Link(counts=self._others)
        link = _Link(counts=_LinkCounts())
        self._links[message] = link
        return link

    def _counts_of(self, rule: Rule) -> _Tally:
        return self._by_rule.setdefault(rule.rule_id, _Tally())

    def _match_rules(self, message: Message) -> _LinkRules | None:
        matching = [rule for rule in self.rules if rule.matches(message)]
        if not matching:
            return None
        found = _LinkRules()
        for rule in matching:
            counts = self._counts_of(rule)
            match rule:
                case Cut(held=True):
                    found.holds.append(counts)
                case Cut():
                    found.cuts.append(counts)
                case Drop():
                    found.drops.append((rule, counts))
                case Delay():
                    found.delays.append((rule.ms, counts))
                case RoundTrips():
                    delay_ms = rule.delay_ms(message)
                    found.delays.append(((delay_ms, delay_ms), counts))
                case Reorder():
                    found.reorders.append((rule, counts))
                case Duplicate():
                    found.duplicates.append((rule, counts))
                case Unavailable():
                    found.unavailable = found.unavailable or rule
                case _:
                    raise AssertionError(
                        f"{rule} is an unknown kind of rule: "
                        "use one of the rule classes in raft_actors.faults.model.rules"
                    )
        return found


def _row(src: Node, dst: Node, method: str, part: str, counts: _LinkCounts) -> dict[str, int | str]:
    counted = {item.name: getattr(counts, item.name) for item in fields(counts)}
    return {"src": src, "dst": dst, "method": method, "part": part} | counted


def _draw(rules: _LinkRules, counts: _LinkCounts, rng: Random) -> FaultEffect:
    """Draws the outcome of a message that some rule matches."""
    if rules.cuts:  # a partition loses every message
        counts.cut += 1
        for tally in rules.cuts:
            tally.count()
        return _lost(rules.unavailable.told_ms if rules.unavailable else None, rng)
    if drop := _first_hit(rules.drops, rng):  # each rule hits with its probability
        counts.dropped += 1
        return _lost(drop.told_ms, rng)
    return _draw_deliveries(rules, counts, rng)


def _draw_deliveries(rules: _LinkRules, counts: _LinkCounts, rng: Random) -> FaultEffect:
    """Draws when, and how often, a message arrives that is not lost."""
    delays = [_draw_delay_ms(rules, counts, rng)]
    if duplicate := _first_hit(rules.duplicates, rng):
        counts.duplicated += 1
        delays.append(_draw_delay_ms(rules, counts, rng) + rng.randint(*duplicate.late_ms))
    if rules.holds:
        counts.held += 1
        for tally in rules.holds:
            tally.count()
    elif delays == [0]:
        counts.untouched += 1
        return _INTACT
    return FaultEffect(tuple(delays), held_until_healed=bool(rules.holds))


def _first_hit[RandomRule: (Drop, Reorder, Duplicate)](
    rules: Sequence[tuple[RandomRule, _Tally]], rng: Random
) -> RandomRule | None:
    """Draws for each rule in turn, and returns the first that hits."""
    for rule, tally in rules:
        is_hit = rng.random() < rule.probability
        tally.count(is_hit)
        if is_hit:
            return rule
    return None


def _draw_delay_ms(rules: _LinkRules, counts: _LinkCounts, rng: Random) -> int:
    """Draws the delay of one delivery, in milliseconds."""
    late_ms = 0
    for ms, tally in rules.delays:
        by_ms = rng.randint(*ms)
        tally.count(by_ms > 0)
        late_ms += by_ms
    counts.delayed += late_ms > 0
    if reorder := _first_hit(rules.reorders, rng):
        least, most = reorder.late_ms
        by_ms = least + rng.randint(0, rng.randint(0, most - least))  # two draws make short delays likelier
        counts.reordered += by_ms > 0
        late_ms += by_ms
    return late_ms


def _lost(told_ms: Range | None, rng: Random) -> FaultEffect:
    return _LOST if told_ms is None else FaultEffect((), fails_after_ms=rng.randint(*told_ms))
