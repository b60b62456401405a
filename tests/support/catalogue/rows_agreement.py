"""The log replication tests of MIT's Raft labs and of Ruaft. Each function is one test, which drives a `Lab` (lab.py).

`lab.one(by=3)` commits one command, and waits until three members have applied it.
"""

from __future__ import annotations

from typing import Final

from raft_actors.core.messages import PreVote, RequestVote
from raft_actors.faults.model.rules import Delay, Part
from tests.support.catalogue.lab import COMMIT_S, LEADER_S, Lab
from tests.support.catalogue.row import Row, rows

LATE_MS: Final = (50, 500)
"""The answers of a slow follower. Beyond a second they are taken for lost."""


def basic_agreement(lab: Lab) -> None:
    """Three commands have three indexes in a row, and nothing is there before; so an election adds no entry."""
    first = lab.one(by=lab.size)
    for index in (first + 1, first + 2):
        lab.nothing_at(index)
        assert lab.one(by=lab.size) == index


def rpc_bytes(lab: Lab) -> None:
    """Each follower is sent each command once: ten of 5,000 bytes take no more than one copy for each member, and as
    much again as one copy."""
    index = lab.one(by=3, retry=False)
    before = lab.rpc_bytes()
    for number in range(10):
        assert lab.one(bytes([65 + number]) * 5000, by=3, retry=False) == index + 1 + number
    sent = lab.rpc_bytes() - before
    assert sent <= 3 * 50_000 + 50_000, f"{sent} bytes for 50,000"


def bytes_beside_a_slow_follower(lab: Lab) -> None:
    """A hundred commands, one after the other, while one follower answers late, though in time: each goes to it once,
    and not with all after it again. The limit is that of `rpc_bytes`: a copy for each member, and one more."""
    lab.one(by=3)
    leader = lab.check_one_leader()
    slow = lab.others(leader)[0]
    answers = Delay(src=slow + lab.first_number, dst=leader + lab.first_number, part=Part.REPLY, ms=LATE_MS)
    lab.set_rules((*lab.rules(), answers))
    before = lab.rpc_bytes()
    for number in range(100):
        last = lab.start(leader, b"%04d" % number * 250)
        assert last is not None, "the leader went, and nothing was wrong with its majority"
        lab.sleep(0.005)
    lab.until(lambda: lab.committed(last) == 3, LEADER_S, "all have all")
    sent = lab.rpc_bytes() - before
    assert sent <= 3 * 100_000 + 100_000, f"{sent} bytes for 100,000"


def bytes_beside_a_follower_that_was_away(lab: Lab) -> None:
    """A hundred commands at once, one follower away and back: it is sent what it lacks, not everything again and again.
    Where messages overtake each other, the last commands go out once for each append that was under way, three at most
    to a follower."""
    lab.one(by=3)
    leader = lab.check_one_leader()
    lab.disconnect(lab.others(leader)[0])
    before = lab.rpc_bytes()
    indexes = [index for index in lab.start_all(leader, [b"%04d" % number * 250 for number in range(100)]) if index]
    assert len(indexes) == 100, "the leader went, and nothing was wrong with its majority"
    last = max(indexes)
    lab.until(lambda: lab.committed(last) >= 2, COMMIT_S, "two have all")
    lab.connect_all()
    lab.one(by=2, within_s=COMMIT_S)
    lab.until(lambda: lab.committed(last) == 3, LEADER_S, "the one that was away catches up")
    sent = lab.rpc_bytes() - before
    assert sent <= 6 * 100 * 1000 + 50_000, f"{sent} bytes for 100,000"


def follower_failure(lab: Lab) -> None:
    """Agreement continues without one follower, and stops without both."""
    index = lab.one(by=3, retry=False)
    leader = lab.check_one_leader()
    first = lab.others(leader)[0]
    lab.disconnect(first)
    assert lab.one(by=2, retry=False) == index + 1
    lab.sleep(1.0)
    assert lab.one(by=2, retry=False) == index + 2
    leader = lab.check_one_leader()
    lab.disconnect(*(set(lab.others(leader)) - {first}))
    assert lab.start(leader, lab.next_command()) == index + 3
    lab.sleep(2.0)
    lab.nothing_at(index + 3)


def leader_failure(lab: Lab) -> None:
    """Agreement continues without the first leader, and stops without the second one too."""
    index = lab.one(by=3, retry=False)
    lab.disconnect(lab.check_one_leader())
    lab.one(by=2)
    lab.sleep(1.0)
    last = lab.one(by=2)
    lab.disconnect(lab.check_one_leader())
    for member in lab.members:
        lab.start(member, lab.next_command())
    lab.sleep(2.0)
    lab.nothing_at(last + 1)
    assert last >= index + 2


def fail_agree(lab: Lab) -> None:
    """A follower that was away has everything when it is back."""
    lab.one(by=3, retry=False)
    away = lab.others(lab.check_one_leader())[0]
    lab.disconnect(away)
    for _ in range(2):
        lab.one(by=2, retry=False)
    lab.sleep(1.0)
    for _ in range(2):
        lab.one(by=2, retry=False)
    lab.heal()
    lab.sleep(1.0)
    lab.one(by=3)


def fail_no_agree(lab: Lab) -> None:
    """What a leader takes without a quorum is not committed; healed, the group agrees again. Whether the entry stays
    depends on who leads then, so the next index is one of three (Ruaft: 2 to 4)."""
    base = lab.one(by=5, retry=False)
    leader = lab.check_one_leader()
    lab.disconnect(*lab.others(leader)[:3])
    index = lab.start(leader, lab.next_command())
    assert index == base + 1
    lab.sleep(2.0)
    lab.nothing_at(index)
    found = lab.heal()
    assert base + 1 <= found <= base + 3, f"index {found} behind {base}"


def concurrent_starts(lab: Lab) -> None:
    """Five commands that are offered at once are all committed, in one term."""
    for _ in range(5):
        lab.one(by=3)
        leader = lab.check_one_leader()
        term = lab.check_terms(within_s=LEADER_S)
        commands = lab.next_commands(5)
        indexes = lab.start_all(leader, commands)
        if None in indexes:
            continue
        found = [lab.wait(index, by=3, term=term) for index in indexes if index is not None]
        if None not in found:
            assert found == commands
            return
    raise AssertionError("the term changed five times, and nothing was wrong")


def rejoin(lab: Lab) -> None:
    """What a leader took while it was cut off gives way to what the others agreed on."""
    lab.one(by=3)
    first = lab.check_one_leader()
    lab.disconnect(first)
    for _ in range(3):
        lab.start(first, lab.next_command())
    lab.one(by=2)
    lab.disconnect(lab.check_one_leader())
    lab.connect(first)
    lab.one(by=2)
    lab.heal()


def backup(lab: Lab) -> None:
    """Fifty pending entries on the wrong side, twice (Ruaft: five): logs that differ much agree fast."""
    lab.one(by=5)
    leader = lab.check_one_leader()
    near, *far = lab.others(leader)
    lab.disconnect(*far)
    lab.start_all(leader, lab.next_commands(50))
    lab.sleep(0.5)
    lab.disconnect(leader, near)
    lab.connect(*far)
    lab.agree(lab.next_commands(50), by=3)
    second = lab.check_one_leader()
    away = next(member for member in far if member != second)
    lab.disconnect(away)
    lab.start_all(second, lab.next_commands(50))
    lab.sleep(0.5)
    lab.disconnect(*lab.members)
    lab.connect(leader, near, away)
    lab.agree(lab.next_commands(50), by=3)
    lab.heal()


def count(lab: Lab) -> None:
    """An election, ten commands and an idle second each stay within a limit of RPCs.

    The election's are counted until somebody leads. The labs look up to half a second later; how many heartbeats a
    leader has sent by then depends on when it was elected, and is limited by the idle second. On Ray an election is
    over when all run, as a rule: what counts there is the limit on calls for votes, counted from the first one.
    """
    election, batch, idle = lab.rpc_limits
    running = lab.rpc_count()
    lab.check_one_leader()
    votes, calls = lab.rpc_count(PreVote, RequestVote), lab.rpc_count() - running
    assert 1 <= votes <= election, f"{votes} calls for votes"
    assert calls <= election, f"{calls} calls for an election"
    for _ in range(5):
        if _few_calls_for_a_batch(lab, batch):
            break
        lab.sleep(3.0)
    else:
        raise AssertionError("the term changed five times, and nothing was wrong")
    before = lab.rpc_count()
    lab.sleep(1.0)
    calls = lab.rpc_count() - before
    assert calls < idle, f"{calls} calls in a second without commands"


def _few_calls_for_a_batch(lab: Lab, limit: int) -> bool:
    """Checks the RPCs until all members have applied a batch. Returns False if the leader changed meanwhile.

    The commands are offered at once. One by one they could take over a second on Ray, and heartbeats would add up.
    """
    leader = lab.check_one_leader()
    before = lab.rpc_count()
    state = lab.state_of(leader)
    first = lab.start(leader, lab.next_command())
    if first is None or state is None:
        return False
    commands = lab.next_commands(10)
    indexes = [index for index in lab.start_all(leader, commands) if index is not None]
    if sorted(indexes) != list(range(first + 1, first + 11)):
        return False
    lab.wait(first + 10, by=lab.size, term=state[0])
    calls = lab.rpc_count() - before
    found = [lab.wait(index, by=lab.size, term=state[0]) for index in indexes]
    if lab.state_of(leader) != state or None in found:
        return False
    assert found == commands
    assert calls <= limit, f"{calls} calls for ten commands"
    return True


def unreliable_agree(lab: Lab) -> None:
    """Commands of five clients at a time, on a network that loses and delays; then all have them."""
    for _ in range(lab.rounds(49)):
        lab.agree(lab.next_commands(5), by=1)
    lab.set_network(unreliable=False, long_reordering=False)
    lab.one(by=5)


def even_group(lab: Lab) -> None:
    """Four agree without one of them, and not without two."""
    lab.one(by=4)
    leader = lab.check_one_leader()
    first, second, _ = lab.others(leader)
    lab.disconnect(first)
    index = lab.one(by=3)
    lab.disconnect(second)
    for member in lab.connected:
        lab.start(member, lab.next_command())
    lab.sleep(2.0)
    lab.nothing_at(index + 1)
    lab.heal()


def alone(lab: Lab) -> None:
    """One member is a group: it leads, agrees with itself, and has everything after a crash."""
    index = lab.one(by=1)
    lab.crash(0)
    lab.restart(0)
    assert lab.one(by=1) > index
    assert index in lab.checked_commands(0), "what was committed is gone"


ROWS: Final[tuple[Row, ...]] = rows(
    Row(basic_agreement, size=5, real_time=True),
    Row(rpc_bytes, size=3, real_time=True),
    Row(bytes_beside_a_slow_follower, size=3, real_time=True),
    Row(bytes_beside_a_follower_that_was_away, size=3, real_time=True),
    Row(follower_failure, size=3),
    Row(leader_failure, size=3),
    Row(fail_agree, size=3, real_time=True),
    Row(fail_no_agree, size=5),
    Row(concurrent_starts, size=3, real_time=True),
    Row(rejoin, size=3, real_time=True),
    Row(backup, size=5),
    Row(count, size=3, real_time=True, from_the_start=True),
    Row(unreliable_agree, size=5, unreliable=True),
    Row(even_group, size=4),
    Row(alone, size=1, real_time=True),
)
