"""`Rules`: the five decisions of Raft that a simulation may change. A real group always has the defaults.

Raft uses a majority for two purposes, so the core never counts "a majority", but one of two quorums. Where its comments
say majority, they describe the default.

election quorum    votes and pre-votes (election.py)
commit quorum      commits (replication.py); rounds of reads (reads.py), which must meet every election quorum just as
                   commits must; and all that asks whether a leader can commit: check quorum (election.py), log_time.py,
                   free_space.py, standby.py, and the removal of a voter (membership.py)
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from raft_actors.core.configuration import majority
from raft_actors.core.types import EntryId


class Rules:
    """Raft's rules. To change one, override its method, and pass an instance to `simulate` or `explore` as `rules`.

    The members then run their real code with your rule, and the simulation checks whether Raft has stayed safe. All
    members share the object, so a method's result must depend only on its arguments and on constants. A store on Ray
    takes no rules. The sections (§) are those of the extended Raft paper.

    Example:
        class Flexible(raft_actors.Rules):  # for five members
            def election_quorum(self, voters: int) -> int:
                return 4

            def commit_quorum(self, voters: int) -> int:
                return 2

        with raft_actors.simulate(members=5, rules=Flexible()) as sim:
            sim.connect().put("a", 1)
    """

    def election_quorum(self, voters: int) -> int:
        """How many votes elect a leader, its own included: a majority (§5.2). A pre-vote needs as many.

        A term has at most one leader only if any two election quorums share a voter.

        Args:
            voters: The number of voters, which a change of members alters. The result must be from 1 to `voters`.
        """
        return majority(voters)

    def commit_quorum(self, voters: int) -> int:
        """How many voters must store an entry to commit it, the leader included: a majority (§5.3).

        As many must confirm a read, have free space for a write, and answer a leader that is to stay in office.

        Committed entries survive, and reads are linearizable, only if every commit quorum shares a voter with every
        election quorum: the two sizes must add up to more than `voters`. While a member is added or removed, the
        quorums of the old and the new voters must meet too.

        Args:
            voters: As for `election_quorum`.
        """
        return majority(voters)

    def is_up_to_date(self, candidate: EntryId, voter: EntryId) -> bool:
        """Whether a candidate's log deserves a vote or a pre-vote: the later term wins, then the longer log (§5.4.1).

        This rule makes sure that a new leader has every committed entry.

        Args:
            candidate: The `term` and the `index` of the candidate's last entry. `EntryId` compares them in this order.
            voter: Those of the voter's last entry.
        """
        return candidate >= voter

    def may_commit(self, entry: EntryId, current_term: int) -> bool:
        """Whether a leader commits an entry that a commit quorum has stored: only one of its own term (§5.4.2).

        An entry of an earlier term may still be overwritten by a later leader (Figure 8). It is committed along with
        the first entry after it for which this rule holds.

        Args:
            entry: The newest entry that a commit quorum has stored.
            current_term: The leader's term.
        """
        return entry.term == current_term

    def election_timeout_ms(
        self, role: Literal["follower", "candidate"], failed_campaigns: int, configured: tuple[int, int]
    ) -> tuple[int, int]:
        """The least and the most whole milliseconds of a member's next election timeout: always `configured` (§5.2).

        The member draws from this range, by the simulation's seed, whenever it restarts its timer. Availability
        depends on this rule, and safety does not. It is not asked for the first campaign of a new group, nor when the
        leader's process is known to have ended, as after `faults.kill`: the followers then campaign in turn at once.

        Args:
            role: "candidate" while the member asks for votes or pre-votes, and otherwise "follower".
            failed_campaigns: How many of its campaigns have ended without a leader, since it last knew one.
            configured: The range of `simulate(election_timeout_ms=...)`, or else that of the `RaftConfig`. Its least
                value also says for how long a member that has heard a leader rejects pre-votes.
        """
        return configured

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"


def commit_quorum_reached(rules: Rules, values: Sequence[int]) -> int:
    """The highest number that a commit quorum has reached; `values` holds one number for each voter.

    For example, if three voters have stored the entries up to 9, 7 and 4, a majority has reached 7.
    """
    ranked = sorted(values, reverse=True)
    return ranked[rules.commit_quorum(len(ranked)) - 1]
