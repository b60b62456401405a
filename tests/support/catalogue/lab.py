"""`Lab`: the operations with which the catalogue's tests drive a Raft group, modelled on the harness of MIT's labs.

ray_lab.py and tests/simulation/catalogue/sim_lab.py implement the abstract methods.

The time limits are those of the labs, measured on the group's own clock, real or simulated. Where the labs check a
condition once, we poll until the limit.
"""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from raft_actors.core.messages import Message
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import Part, Rule
from raft_actors.peer.environment import METHODS

LEADER_S: Final = 5.0
"""The time limit for an election. The labs poll ten times, half a second apart."""
AGREE_S: Final = 10.0
"""The time limit of `one`."""
COMMIT_S: Final = 2.0
"""The time limit for a commit before the command is offered again, and for a commit after the network heals."""
POLL_S: Final = 0.02
PAUSE_S: Final = 0.05
"""The pause after no member has accepted a command."""
COUNTED: Final = frozenset(METHODS.values())
"""The RPCs of the Raft paper. Snapshot slices and hellos are not counted."""


class Lab(ABC):
    """A group of `size` members, numbered from 0, that agree on commands of bytes."""

    first_number: int
    """The id of the first member in the group's fault plan."""
    rpc_limits: tuple[int, int, int]
    """Most calls for an election, for ten commands, and for a second without any."""
    hop_s: float
    """The time within which one message takes effect."""

    def __init__(self, size: int, *, unreliable: bool) -> None:
        self.size = size
        self.cut_off: set[int] = set()
        """Members that are disconnected."""
        self.down: set[int] = set()
        """Members that were crashed and not restarted."""
        self._commands = itertools.count(1)
        self._applied: dict[int, bytes] = {}
        """What some member applied, by index: no other one may apply anything else there."""
        self._cut: set[tuple[int, int]] = set()
        self._unreliable = unreliable
        self._long_reordering = False

    # -- what a kind of group does ------------------------------------------------------------------------------------

    @abstractmethod
    def now_s(self) -> float:
        """The group's clock."""

    @abstractmethod
    def sleep(self, seconds: float) -> None:
        """Let time pass."""

    @abstractmethod
    def start_all(self, member: int, commands: Sequence[bytes]) -> list[int | None]:
        """Offer commands to one member, all at once: the index of each, if it is committed; None: not the leader.

        Ruaft's `start`. Reaches the member itself, cut off or not; None for one that is down.
        """

    @abstractmethod
    def state_of(self, member: int) -> tuple[int, bool] | None:
        """(term, whether it leads); None for one that is down or does not answer."""

    @abstractmethod
    def applied_by(self, member: int) -> dict[int, bytes]:
        """What the member's application was given, by index, since the group began: commands of `start` alone, no
        entries of terms and no commands of clients. Empty for one that is down."""

    @abstractmethod
    def set_rules(self, rules: Sequence[Rule]) -> None:
        """Exactly these rules are in force when this returns."""

    @abstractmethod
    def message_counts(self) -> Iterable[Mapping[str, int | str]]:
        """Rows of `Plan.counts`, of all calls up to now."""

    @abstractmethod
    def crash(self, *members: int) -> None:
        """Kill them at once, peer and application; they stay down until `restart`. Their disks stay."""

    @abstractmethod
    def restart(self, *members: int) -> None:
        """Start them from their disks, all at once; returns when all of them run."""

    @abstractmethod
    def log_bytes(self, *, without: int | None = None) -> int:
        """Returns the size of the largest log, among all members but `without`."""

    @abstractmethod
    def save_snapshots(self) -> None:
        """Has each connected member take a snapshot, and waits for them."""

    @abstractmethod
    def snapshot_index(self, member: int) -> int:
        """Returns the index of the member's newest snapshot, or 0."""

    @abstractmethod
    def random(self) -> float:
        """From 0 to 1; the same in each run of the same seed."""

    def rounds(self, count: int) -> int:
        """Returns how many of a row's `count` rounds this kind of lab runs."""
        return count

    def draw(self, least: int, most: int) -> int:
        """Returns a random integer from `least` to `most`."""
        return least + int(self.random() * (most - least + 1))

    def choose(self, members: list[int]) -> int:
        """Returns a random one of the members."""
        return members[self.draw(0, len(members) - 1)]

    # -- the network, as the labs speak of it -------------------------------------------------------------------------

    def set_network(self, *, unreliable: bool, long_reordering: bool) -> None:
        """labrpc's profiles."""
        self._unreliable, self._long_reordering = unreliable, long_reordering
        self.set_rules(self.rules())

    def set_links(self, cut: set[tuple[int, int]]) -> None:
        """Exactly these links are cut, each in its direction; in force when this returns."""
        self._cut = cut
        self.set_rules(self.rules())

    def rules(self) -> tuple[Rule, ...]:
        """What the network does now. Calls over cut links always fail late (`long_delays`)."""
        plan = Plan()
        plan.long_delays()
        plan.unreliable(self._unreliable)
        plan.long_reordering(self._long_reordering)
        for src, dst in sorted(self._cut):
            plan.cut(src + self.first_number, dst + self.first_number)
        return plan.rules

    def rpc_count(self, *messages: type[Message]) -> int:
        """Calls between peers up to now, delivered or not: those with these messages; without any, all of `COUNTED`."""
        methods = frozenset(METHODS[message] for message in messages) or COUNTED
        return sum(
            int(row["offered"]) for row in self._rpcs() if row["part"] == Part.REQUEST and row["method"] in methods
        )

    def fetch_count(self) -> int:
        """Calls up to now by which members asked others for parts of a snapshot."""
        return sum(int(row["offered"]) for row in self.message_counts() if row["method"] == "read_snapshot")

    def rpc_bytes(self) -> int:
        """Bytes of their arguments and of their answers; those that were lost on their way count, too."""
        return sum(int(row["size_bytes"]) for row in self._rpcs())

    def _rpcs(self) -> list[Mapping[str, int | str]]:
        return [row for row in self.message_counts() if row["method"] in COUNTED]

    @property
    def members(self) -> range:
        """The ids of all members."""
        return range(self.size)

    def disconnect(self, *members: int) -> None:
        """Cut all links of these."""
        self.cut_off |= set(members)
        self._obey()

    def connect(self, *members: int) -> None:
        """Repair all links of these, to all who are connected."""
        self.cut_off -= set(members)
        self._obey()

    def connect_all(self) -> None:
        """Repair all."""
        self.connect(*self.members)

    def _obey(self) -> None:
        pairs = itertools.permutations(self.members, 2)
        self.set_links({pair for pair in pairs if self.cut_off.intersection(pair)})

    def partition(self, *sides: Iterable[int]) -> None:
        """Keeps only the links within each side. Sides may overlap, and a member on no side is isolated."""
        within = {pair for side in sides for pair in itertools.permutations(side, 2)}
        self.set_links(set(itertools.permutations(self.members, 2)) - within)

    @property
    def connected(self) -> list[int]:
        """The members that run and are connected."""
        return [member for member in self.members if member not in self.cut_off | self.down]

    def others(self, *members: int) -> list[int]:
        """Returns all members but the given ones."""
        return [member for member in self.members if member not in members]

    # -- what follows -------------------------------------------------------------------------------------------------

    def until[T](self, condition: Callable[[], T], within_s: float, what: str) -> T:
        """Polls until the result is true, and returns it. Fails after `within_s`."""
        deadline_s = self.now_s() + within_s
        while not (found := condition()):
            assert self.now_s() < deadline_s, f"not within {within_s:g} s: {what}"
            self.sleep(POLL_S)
        return found

    def next_command(self) -> bytes:
        """Returns a new, unique command."""
        return b"c%d" % next(self._commands)

    def next_commands(self, count: int) -> list[bytes]:
        """Returns `count` new commands."""
        return [self.next_command() for _ in range(count)]

    def start(self, member: int, command: bytes) -> int | None:
        """`start_all`, for one."""
        return self.start_all(member, [command])[0]

    def leaders(self) -> dict[int, list[int]]:
        """Returns the connected leaders by term. Fails if a term has two (Raft §5.2)."""
        found: dict[int, list[int]] = {}
        for member in self.connected:
            state = self.state_of(member)
            if state is not None and state[1]:
                found.setdefault(state[0], []).append(member)
        for term, leaders in found.items():
            assert len(leaders) == 1, f"{leaders} lead term {term}"
        return found

    def check_one_leader(self, within_s: float = LEADER_S) -> int:
        """The leader, once there is one, and no older one beside it any more."""
        (leader,) = self.until(self.only_leader, within_s, "one leads")
        return leader

    def only_leader(self) -> list[int]:
        """The leader of the one term that has any; nothing while there are more, or none."""
        found = list(self.leaders().values())
        return found[0] if len(found) == 1 else []

    def check_no_leader(self) -> None:
        """None of the connected leads."""
        assert not self.leaders(), f"{self.leaders()} lead, and there is no quorum"

    def check_terms(self, within_s: float = 0.0) -> int:
        """The one term of all who are connected."""
        self.until(lambda: len(self._terms()) == 1, within_s, "all have one term")
        return self._terms().pop()

    def _terms(self) -> set[int]:
        return {state[0] for member in self.connected if (state := self.state_of(member)) is not None}

    def committed(self, index: int) -> int:
        """How many members have applied what is at this index. Fails where two have applied different things."""
        return sum(index in self.checked_commands(member) for member in self.members)

    def checked_commands(self, member: int) -> dict[int, bytes]:
        """Returns what the member has applied, and checks it against all other members (Raft §5.4.3)."""
        applied = self.applied_by(member)
        if not applied.items() <= self._applied.items():  # mostly there is nothing new, and this is quick
            for index, command in applied.items():
                known = self._applied.setdefault(index, command)
                assert known == command, f"index {index}: member {member} applied {command!r}, another one {known!r}"
        return applied

    def nothing_at(self, index: int) -> None:
        """Asserts that no member has applied this index."""
        assert self.committed(index) == 0, f"{self.committed(index)} members have applied index {index} too early"

    def one(self, command: bytes | None = None, *, by: int, retry: bool = True, within_s: float = AGREE_S) -> int:
        """Commits a command, waits until at least `by` members have applied it, and returns its index.

        Without `retry`, the first accepted attempt must succeed.
        """
        command = command or self.next_command()
        deadline_s = self.now_s() + within_s
        while self.now_s() < deadline_s:
            term, leader = self._leading(deadline_s)
            index = self.start(leader, command)
            if index is None:
                self.sleep(PAUSE_S)
                continue
            until_s = min(self.now_s() + COMMIT_S, deadline_s)
            while self.now_s() < until_s:
                has = sum(self.checked_commands(member).get(index) == command for member in self.members)
                if has >= by:
                    return index
                if retry and self.state_of(leader) != (term, True):
                    break  # another one may know nothing of it
                self.sleep(POLL_S)
            assert retry, f"{command!r} was accepted at index {index}, and {by} members did not apply it in time"
        raise AssertionError(f"{by} members agreed on no command within {within_s:g} s")

    def _leading(self, deadline_s: float) -> tuple[int, int]:
        """The newest leader's term, and who of the connected it is: an older one may not know yet that it was deposed.
        Fails where nobody leads for `LEADER_S`, or until the deadline."""

        def newest() -> tuple[int, int] | None:
            return max(((term, member) for term, (member,) in self.leaders().items()), default=None)

        return self.until(newest, min(LEADER_S, deadline_s - self.now_s()), "somebody leads")

    def heal(self) -> int:
        """Repair all links: a command is committed within two seconds, and then all who run get it; its index."""
        self.connect_all()
        index = self.one(by=self.size // 2 + 1, within_s=COMMIT_S)
        running = self.size - len(self.down)
        self.until(lambda: self.committed(index) == running, AGREE_S, "those who were away have it, too")
        return index

    def offer_to_all(self, command: bytes) -> int | None:
        """Offers a command to every running member, even if cut off.

        Returns the last connected one that accepted it.
        """
        took = [member for member in self.members if self.start(member, command) is not None]
        return next((member for member in reversed(took) if member in self.connected), None)

    def agree(self, commands: list[bytes], *, by: int) -> None:
        """Like `one`, for several commands that are offered at once."""
        deadline_s = self.now_s() + AGREE_S
        missing = commands
        while missing:
            assert self.now_s() < deadline_s, f"{len(missing)} of {len(commands)} commands are not agreed on in time"
            _, leader = self._leading(deadline_s)
            if set(self.start_all(leader, missing)) == {None}:
                self.sleep(PAUSE_S)
                continue
            accepted_s = self.now_s()
            while missing and self.now_s() < accepted_s + COMMIT_S:
                applied = [set(self.checked_commands(member).values()) for member in self.members]
                missing = [command for command in missing if sum(command in each for each in applied) < by]
                if missing:
                    self.sleep(POLL_S)

    def wait(self, index: int, by: int, term: int) -> bytes | None:
        """What `by` members at least have applied there; None: the term moved on first."""
        deadline_s = self.now_s() + AGREE_S
        while self.committed(index) < by:
            if any(found > term for found in self._terms()):
                return None
            assert self.now_s() < deadline_s, f"{by} members did not apply index {index} within {AGREE_S:g} s"
            self.sleep(POLL_S)
        return self._applied[index]

    def check_logs_agree(self) -> None:
        """No two members have applied different things."""
        for member in self.members:
            self.checked_commands(member)
