"""Safe and unsafe changes of Raft's rules, and a scenario in which `explore` tries them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from raft_actors import EntryId, Rules, Simulation


@dataclass(frozen=True)
class Quorums(Rules):
    """None keeps the majority."""

    election: int | None = None
    commit: int | None = None

    def election_quorum(self, voters: int) -> int:
        return self.election or super().election_quorum(voters)

    def commit_quorum(self, voters: int) -> int:
        return self.commit or super().commit_quorum(voters)


class AnyLog(Rules):
    def is_up_to_date(self, candidate: EntryId, voter: EntryId) -> bool:
        return True


class QuickCandidates(Rules):
    def election_timeout_ms(
        self, role: Literal["follower", "candidate"], failed_campaigns: int, configured: tuple[int, int]
    ) -> tuple[int, int]:
        """Candidates back off from a short timeout."""
        factor = 2 ** min(failed_campaigns, 5)
        return configured if role == "follower" else (23 * factor, 46 * factor)


UNSAFE: Final[dict[str, dict[str, Any]]] = {
    "any log wins a vote": {"members": 3, "rules": AnyLog()},
    "one vote elects": {"members": 3, "rules": Quorums(election=1)},
    "the leader commits alone": {"members": 3, "rules": Quorums(commit=1)},
    "three of five elect, and two commit": {"members": 5, "rules": Quorums(election=3, commit=2)},
}
"""The arguments of `explore`, like those of `SAFE`."""
SAFE: Final[dict[str, dict[str, Any]]] = {
    "Raft's own rules": {"members": 3, "rules": Rules()},
    "four of five elect, and two commit": {"members": 5, "rules": Quorums(election=4, commit=2)},
    "all three elect, and the leader commits alone": {"members": 3, "rules": Quorums(election=3, commit=1)},
    "candidates have a short timeout": {"members": 5, "rules": QuickCandidates()},
}


def puts_and_gets(sim: Simulation[Any]) -> None:
    store = sim.connect(timeout_s=None)
    for number in range(10):
        store.put("k", number)
        store.get("k")
