"""A simulator check: records the clients' operations, and verifies that their history is linearizable.

Also, an acknowledged write must have been applied, and a write reported as "not done" must never be.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Final

from raft_actors.analysis.checker.by_version import judge_by_version
from raft_actors.analysis.checker.history import UNSEEN, Call, Found, Mismatch, Op, Outcome, Result, Written
from raft_actors.analysis.checker.search import Judgement, Verdict, judge
from raft_actors.kv.errors import VersionMismatch
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.results import decode_committed, decode_version
from tests.simulation.group.checks.commits import Commits
from tests.simulation.group.checks.machines import Machines
from tests.simulation.group.checks.violation import Violation

NOTHING: Final[Mapping[str, int]] = MappingProxyType({})
STEPS_MAX = 2_000_000
"""The search limit for one key. A typical history takes a few thousand steps, and the hardest seen 300,000."""


@dataclass(slots=True, kw_only=True)
class _Asked:
    client: str
    op: Op
    key: str
    invoked: int
    value: Hashable
    if_version: int | None
    depends_on: Mapping[str, int]
    also: str | None
    command: bytes | None


class Clients:
    """Every operation of every client."""

    def __init__(self, commits: Commits, machines: Machines) -> None:
        self._commits = commits
        self._machines = machines
        self._asked: dict[int, _Asked] = {}
        self.history: list[Call] = []
        self._unheard: dict[str, bytes] = {}
        """The unique commands whose outcome the client never learned."""
        self._joined: dict[str, _Asked] = {}
        """By operation: commits, which have more than one part."""

    def invoked(
        self,
        op_id: int,
        *,
        client: str,
        op: Op,
        key: str,
        at: int,
        value: Hashable = UNSEEN,
        if_version: int | None = None,
        depends_on: Mapping[str, int] = NOTHING,
        also: str | None = None,
        command: bytes | None = None,
    ) -> None:
        """A client begins an operation on one key. `command`: a write's bytes, if no other ever has the same.
        `depends_on`: keys and the versions that they must have for this write to happen; `also`: a key that it writes
        next.

        For stale reads nothing is promised that could be told here: leave them out.
        """
        self._asked[op_id] = _Asked(
            client=client,
            op=op,
            key=key,
            invoked=at,
            value=value,
            if_version=if_version,
            depends_on=depends_on,
            also=also,
            command=command,
        )
        if command is not None:
            self._machines.unique(command)

    def ended(
        self,
        op_id: int,
        *,
        at: int,
        outcome: Outcome,
        result: Result | Mapping[str, Found] | None = None,
        raw: bytes | None = None,
        index: int | None = None,
        term: int | None = None,
    ) -> None:
        """Records the end of an operation. A rejection (`Mismatch`, `WrongType`) counts as OK: the machines computed
        that. Of a scan `result` tells each key of its range.

        `raw`: the machine's own bytes; `index` and `term`: of the entry that gave the answer, where that is known.
        """
        asked = self._asked.pop(op_id)
        if isinstance(result, Mapping):
            for key, found in result.items():
                self._note(op_id, replace(asked, key=key), at, outcome, found)
        else:
            self._note(op_id, asked, at, outcome, result)
        if index is not None and term is not None:
            self._commits.acknowledged(index, term, f"{asked.op.value} {asked.key} of {asked.client}")
        if asked.command is not None:
            if outcome is Outcome.OK:
                self._machines.done(asked.command, raw)
            elif outcome is Outcome.NOT_DONE:
                self._machines.not_done(asked.command)

    def verdict(self) -> list[Verdict]:
        """Checks the history key by key, and then the order of versions across keys. Open operations count as unknown.

        Searching over all writes of unknown outcome would take too long, so the state machines' record decides them. A
        write that no machine applied is left out. An applied write is treated as completed at the end of the history,
        with its real version. This makes no illegal history legal: a read of an unapplied write, or of another version,
        still fits no order.
        """
        for op_id, asked in sorted(self._asked.items()):
            self._note(op_id, asked, None, Outcome.UNKNOWN, None)
        self._asked.clear()
        end = max((call.returned or call.invoked for call in self.history), default=0) + 1
        history = [
            part
            for call in self.history
            if (known := self._as_known(call, end)) is not None
            for part in self._parts_of(known)
        ]
        verdicts = judge(history, steps_max=STEPS_MAX)
        for verdict in verdicts:
            if verdict.judgement is Judgement.ILLEGAL:
                raise Violation("linearizability", str(verdict))
            if verdict.judgement is Judgement.UNKNOWN:
                raise Violation("linearizability is decided", str(verdict))
        order = judge_by_version(history)
        if order.judgement is Judgement.ILLEGAL:
            raise Violation("one order of all writes", str(order))
        return verdicts

    def _parts_of(self, call: Call) -> Iterator[Call]:
        """The call, and what else a commit wrote and depended on."""
        yield call
        asked = self._joined.get(call.op_id)
        if asked is None or not isinstance(call.result, Written):
            return
        if asked.also is not None:
            yield replace(call, key=asked.also, result=Written(version=call.result.version + 1))
        for key, version in asked.depends_on.items():
            read = Found(value=UNSEEN, version=version)
            yield replace(call, op=Op.GET, key=key, value=UNSEEN, if_version=None, result=read)

    def _as_known(self, call: Call, end: int) -> Call | None:
        """The call, with what the machines know of its outcome; None: it never happened, or was rejected."""
        command = self._unheard.get(call.op_id)
        if command is None:
            return call
        result = self._machines.result_of(command)
        if result is None:
            return None
        happened = written(command, result)
        if isinstance(happened, Mismatch):
            return None
        return replace(call, outcome=Outcome.OK, result=happened, returned=end)

    def _note(self, op_id: int, asked: _Asked, at: int | None, outcome: Outcome, result: Result | None) -> None:
        if outcome is Outcome.UNKNOWN and asked.command is not None:
            self._unheard[str(op_id)] = asked.command
        if asked.depends_on or asked.also is not None:
            self._joined[str(op_id)] = asked
        self.history.append(
            Call(
                op_id=str(op_id),
                client=asked.client,
                op=asked.op,
                key=asked.key,
                invoked=asked.invoked,
                returned=at,
                outcome=outcome,
                value=asked.value,
                if_version=asked.if_version,
                result=result,
            )
        )


def written(command: bytes, answer: bytes) -> Written | Mismatch:
    """What the machine's answer to a put or an append says, or to a commit that writes one key."""
    if command[0] == Opcode.COMMIT:
        committed = decode_committed(answer, then=("",), otherwise=())
        return Written(version=committed.versions[""]) if committed.held else Mismatch(current=None)
    try:
        return Written(version=decode_version(answer))
    except VersionMismatch as rejection:
        return Mismatch(current=rejection.current)
