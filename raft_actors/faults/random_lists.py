"""Draws random lists of faults for `Faults.play`: for `explore`, and for `raft-kv bench --chaos`.

A list has two *lanes*, in each of which one fault follows another. The lanes overlap, and some lists have only one:

    clients    ..[ann cut off, 7 s].....[bob cut off, 12 s]...[ann gets no replies, 2 s]..
    members    .....[kill]......[kill]..........[pause, 2 s].......[kill].......

Raft hides most faults of members from a caller, so the cuts of clients find most bugs in a caller's code. The second
lane has only one or two kinds of faults in each list, because a bug often needs one kind several times, and other kinds
get in the way (Groce and others, "Swarm Testing", 2012).

`explore` also needs faults that outlast a lease, faults of a simulation's tasks, and faults at the moment of a write.
`draw_long_list` and `draw_aimed` give those. `draw_succession` tests Raft's rules themselves.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias

Entry: TypeAlias = tuple[Any, ...]
"""An entry of a list: the start, the length, the method and its arguments."""

CUT_LENGTHS_S: Final = (2, 7, 7, 12)
"""Mostly longer than a call's default timeout of 5 s."""
LONG_S: Final = 22
"""Even four fifths of it outlast a lease with the default TTL."""
PAUSE_LEADS_US: Final = (1, 300, 3_000, 15_000, 50_000)
"""How long before a write a pause begins. The window may be a single line, or a call to another service."""
MEMBER_LENGTHS_S: Final = (0.3, 2, 2, 7)
"""Too short for an election, long enough for one, and longer than a call's timeout."""
RESTART_S: Final = 3.0
"""The length of a kill: the lane waits that long, so that the member is usually back before its next fault."""
ELECTION_S: Final = 2.5
"""Long enough for an election, and for the old leader to step down."""
MEMBER_GAP_S_MAX: Final = 3.0
CUT_GAP_S_MAX: Final = 60.0
MEMBER_KINDS: Final = ("kill",) * 4 + ("pause", "slow_disk", "isolate", "partition", "drop", "duplicate", "reorder")
"""Only a kill makes a member restore a snapshot for certain, so kills are the likeliest."""


class Write(NamedTuple):
    """A request that a client has sent, this long after the start of a list."""

    at_us: int
    client: str


def draw_list(rng: Random, clients: Sequence[str], members: int, length_s: float) -> list[Entry]:
    """Returns faults for a scenario that takes `length_s` without faults, in the order of their starts.

    A fault may hold the scenario up for as long as it lasts. So only the gaps between faults count towards `length_s`.
    """
    has_cuts, has_others = rng.choice([(True, False)] * 2 + [(True, True)] * 3 + [(False, True)])
    cuts = _lane(rng, length_s, partial(_cut, rng, clients)) if has_cuts and clients else []
    if cuts and not has_others:
        return cuts
    kinds = rng.sample([kind for kind in MEMBER_KINDS if members > 1 or kind != "partition"], rng.randint(1, 2))
    span_s = length_s + sum(cut[1] for cut in cuts)
    others = _lane(rng, span_s, lambda: _member_fault(rng, rng.choice(kinds), members))
    return sorted(cuts + others, key=lambda entry: entry[0])


def draw_long_list(
    rng: Random, clients: Sequence[str], tasks: Sequence[str], length_s: float, may_kill: Callable[[str], bool]
) -> list[Entry]:
    """Like `draw_list`, with one lane: cuts that may outlast a lease, and kills and pauses of tasks.

    `may_kill` is asked before each kill. If it says no, the task is paused instead.
    """

    def draw() -> Entry:
        kind = rng.choice(("cut", "kill", "kill", "down", "pause")) if tasks else "cut"
        if kind == "cut":
            return _cut(rng, clients, (7, LONG_S, LONG_S))
        task, long_s = rng.choice(tasks), _about(rng, (7, LONG_S))
        kind = kind if kind == "pause" or may_kill(task) else "pause"
        if kind == "down":
            return long_s, "kill", task, {"stay_down": True}
        return RESTART_S if kind == "kill" else long_s, kind, task

    return _lane(rng, length_s, draw) if clients else []


def draw_aimed(rng: Random, writes: Sequence[Write], tasks: Collection[str], partitioned: int) -> Iterator[Entry]:
    """Yields one fault of each kind for each write, in a random order.

    `partitioned` is the number of members if partitions are wanted, and else 0. Only a stale read notices them.
    """
    kinds = ["isolate", "drop", *(["partition"] * 2 if partitioned > 1 else [])]
    aims = [(write, kind) for write in writes for kind in kinds + ["pause"] * (write.client in tasks)]
    rng.shuffle(aims)
    for (at_us, client), kind in aims:
        lead_us, long_s = 1, _about(rng, (LONG_S,))
        match kind:
            case "isolate":  # the write arrives when its caller has long given up
                fault: Entry = long_s, kind, client, {"held": True}
            case "drop":  # it takes effect, and its caller does not learn that
                fault = long_s, kind, {"reply": 1, "dst": client}
            case "pause":
                lead_us, fault = rng.choice(PAUSE_LEADS_US), (long_s, kind, client)
            case _:  # some members miss the write
                minority = sorted(rng.sample(range(partitioned), partitioned // 2))
                fault = _partition(_about(rng, (7,)), minority, partitioned)
        yield max(0, at_us - lead_us) / 1e6, *fault


def draw_succession(rng: Random, writes: Sequence[Write], members: int, length_s: float) -> list[Entry]:
    """Returns a partition that begins at one of the writes, and then a fault that stops the leader.

    A rule of Raft matters when a leader must be replaced while the logs differ. A random list seldom brings both
    about, because a short scenario ends before most of its faults.
    """
    split_s = max(0, rng.choice(writes).at_us - 1) / 1e6
    apart_s = round(rng.uniform(0, min(length_s - split_s, ELECTION_S)), 6)
    minority = sorted(rng.sample(range(members), rng.randint(1, members // 2)))
    partition = _partition(round(apart_s + rng.choice((0.001, ELECTION_S)), 6), minority, members)
    stops: list[Entry] = [
        (RESTART_S, "kill", "leader"),
        (ELECTION_S, "pause", "leader"),
        (ELECTION_S, "isolate", "leader", {"held": False}),
    ]
    return [(split_s, *partition), (round(split_s + apart_s, 6), *rng.choice(stops))]


def draw_series(rng: Random, clients: Sequence[str], members: int, seconds: float) -> list[Entry]:
    """Returns faults for a load that takes `seconds` whatever happens, in the order of their starts.

    Here the store is under test, in one long run. So cuts of clients are rare, and the second lane has every kind.
    """
    cuts = (_cut(rng, clients) for _ in itertools.count())
    series: list[Entry] = []
    for faults, gap_s_max in ((_rounds(rng, members), MEMBER_GAP_S_MAX), (cuts, CUT_GAP_S_MAX)):
        start_s = 0.0
        while (start_s := round(start_s + rng.uniform(0, gap_s_max), 3)) < seconds:
            series.append((start_s, *next(faults)))
            start_s += series[-1][1]
    return sorted(series, key=lambda entry: entry[0])


def _rounds(rng: Random, members: int) -> Iterator[Entry]:
    """Yields every kind in each round. A partition needs numbers, so it finds the leader by trying each member."""
    kinds = [*dict.fromkeys(MEMBER_KINDS), "kill", "partition"]
    while True:
        for kind in rng.sample(kinds, len(kinds)):
            if kind != "partition":
                yield _member_fault(rng, kind, members)
            elif members > 1:
                yield from (_partition(ELECTION_S, [alone], members) for alone in rng.sample(range(members), members))


def _lane(rng: Random, gaps_s: float, draw: Callable[[], Entry]) -> list[Entry]:
    """Returns faults that follow each other, until the gaps before them add up to `gaps_s`."""
    lane: list[Entry] = []
    calm_s = held_up_s = 0.0
    while (calm_s := calm_s + rng.uniform(0, gaps_s / 2)) < gaps_s:
        length_s, *call = draw()
        lane.append((round(calm_s + held_up_s, 3), length_s, *call))
        held_up_s += length_s
    return lane


def _cut(rng: Random, clients: Sequence[str], lengths_s: Sequence[float] = CUT_LENGTHS_S) -> Entry:
    """A held request arrives after its caller has given up. A request whose reply is lost takes effect at once."""
    client, length_s = rng.choice(clients), _about(rng, lengths_s)
    if rng.random() < 2 / 3:
        return length_s, "isolate", client, {"held": True}
    return length_s, "drop", {"reply": 1, "dst": client}


def _member_fault(rng: Random, kind: str, members: int) -> Entry:
    role = rng.choice(("leader", "follower")) if members > 1 else "leader"
    length_s = _about(rng, MEMBER_LENGTHS_S)
    match kind:
        case "kill":
            return RESTART_S, kind, role
        case "pause":
            return length_s, kind, role
        case "slow_disk":
            return length_s, kind, role, rng.choice((20, 100, 500))
        case "isolate":
            return length_s, kind, role, {"held": rng.random() < 0.5}
        case "partition":
            return _partition(length_s, sorted(rng.sample(range(members), rng.randint(1, members // 2))), members)
        case "drop":
            return length_s, kind, {"request": 0.2, "reply": 0.2}
        case _:  # duplicate or reorder
            return length_s, kind, 0.3, {"late_ms": (1, 300)}


def _partition(length_s: float, minority: list[int], members: int) -> Entry:
    """The clients are on no side, so they still reach every member."""
    return length_s, "partition", minority, [member for member in range(members) if member not in minority]


def _about(rng: Random, lengths_s: Sequence[float]) -> float:
    return round(rng.choice(lengths_s) * rng.uniform(0.8, 1.2), 1)
