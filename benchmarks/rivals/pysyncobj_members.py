"""Runs a PySyncObj cluster of three processes as a benchmark `Candidate`. Run as a script, this is a follower.

The caller's process is the leader, which saves a hop. By default PySyncObj sends only every 100 ms, so the periods here
are the shortest that helped. Its journal is never synced, so it survives a process crash but not a power cut.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from benchmarks.rivals.interface import START_TIMEOUT_S, servers
from tests.support.bucket_servers import free_ports

if TYPE_CHECKING:  # a follower's process needs no Ray
    from benchmarks.shapes.candidates import AsyncCall

MEMBERS: Final = 3
SEND_PERIOD_S: Final = 0.002
TICK_PERIOD_S: Final = 0.001
LEADER_ELECTION_S: Final = (0.4, 0.6)
FOLLOWER_ELECTION_S: Final = (5.0, 8.0)
"""So long that only the caller's process stands for election."""
POLL_S: Final = 0.05


class ReplicatedDict(SyncObj):  # type: ignore[misc]
    """One member's copy."""

    def __init__(self, address: str, others: Sequence[str], journal: str, election_s: tuple[float, float]) -> None:
        config = SyncObjConf(
            appendEntriesPeriod=SEND_PERIOD_S,
            autoTickPeriod=TICK_PERIOD_S,
            journalFile=journal,
            raftMinTimeout=election_s[0],
            raftMaxTimeout=election_s[1],
            connectionTimeout=2 * FOLLOWER_ELECTION_S[1],
            connectionRetryTime=POLL_S,
        )
        super().__init__(address, others, config)
        self._values: dict[str, str] = {}

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: str, value: str) -> None:
        """Set one key."""
        self._values[key] = value


@dataclass(frozen=True, slots=True)
class PySyncObj:
    """The candidate. Its members run only for a turn: their short periods would slow the turns of others."""

    directory: Path

    @asynccontextmanager
    async def awaited_put(self) -> AsyncIterator[AsyncCall]:
        addresses = [f"127.0.0.1:{port}" for port in free_ports(MEMBERS)]
        with TemporaryDirectory(dir=self.directory) as folder:
            followers = [
                [sys.executable, "-m", __name__, f"{folder}/journal-{member}", address, *addresses]
                for member, address in enumerate(addresses[1:], start=1)
            ]
            with servers(followers, self.directory / "log"):
                member = ReplicatedDict(addresses[0], addresses[1:], f"{folder}/journal-0", LEADER_ELECTION_S)
                try:
                    await _until_it_leads(member)
                    yield partial(_awaited, member.put)
                finally:
                    member.destroy()


@contextmanager
def started(directory: Path) -> Iterator[tuple[PySyncObj, str]]:
    """Each turn will keep its journals in `directory`."""
    yield PySyncObj(directory), f"PySyncObj {version('pysyncobj')}"


async def _until_it_leads(member: ReplicatedDict) -> None:
    until_s = time.monotonic() + START_TIMEOUT_S
    while not (member._isLeader() and member.isReady() and all(map(member.isNodeConnected, member.otherNodes))):
        if time.monotonic() > until_s:
            raise TimeoutError(f"the caller's process does not lead after {START_TIMEOUT_S:.0f} s")
        await asyncio.sleep(POLL_S)


def _awaited(call: Callable[..., Any], *arguments: str) -> asyncio.Future[Any]:
    """A replicated call, whose callback comes in PySyncObj's own thread."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Any] = loop.create_future()

    def ended(result: Any, failure: int) -> None:
        if answer.done():
            return  # its caller has left
        if failure == FAIL_REASON.SUCCESS:
            answer.set_result(result)
        else:
            answer.set_exception(RuntimeError(f"PySyncObj rejected, reason {failure}"))

    call(*arguments, callback=lambda result, failure: loop.call_soon_threadsafe(ended, result, failure))
    return answer


def follow(journal: str, address: str, addresses: Sequence[str]) -> None:
    """Be a member until the process is ended."""
    ReplicatedDict(address, [each for each in addresses if each != address], journal, FOLLOWER_ELECTION_S)
    while True:
        time.sleep(START_TIMEOUT_S)


if __name__ == "__main__":
    follow(sys.argv[1], sys.argv[2], sys.argv[3:])
