"""A bucket that uses every freedom that `raft_actors.archive.bucket.Bucket` gives it."""

from __future__ import annotations

import asyncio
import enum
import random
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from raft_actors.archive.bucket import Listed
from raft_actors.errors import BucketUnreachable
from tests.simulation.group.checks.violation import Violation

Objects: TypeAlias = dict[str, tuple[bytes, float]]
"""Content and time of writing, by name."""

URI: Final = "s3://worlds/jobs"
EPOCH_S: Final = 1_800_000_000
"""The time of day when the loop's clock shows 0."""
LISTING_PASSES: Final = 3
SLOW_S: Final = (0.01, 1, 3, 8)
"""Of each leg of a slow call."""


class CallEffect(enum.Enum):
    """What becomes of one call."""

    ANSWERED = "call answered"
    SLOW = "call slow"
    REJECTED = "call rejected"
    ANSWER_LOST = "answer lost"
    LATE = "write late"
    """The call fails, and takes effect later."""
    REPEATED = "write repeated"
    """The client library lost the answer and sent the request again."""


class Server:
    """The objects, and the faults that all clients suffer."""

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random, counts: Counter[str]) -> None:
        self.loop, self.rng, self.counts = loop, rng, counts
        self.objects: Objects = {}
        self.vanished: Objects = {}
        self.fault_rate = 0.0
        self.faults: Sequence[CallEffect] = list(CallEffect)
        self.latencies_s: Sequence[float] = (0.01,)
        self.late_s: Sequence[float] = (0.5, 5, 40, 100, 4000)
        """How long a write that has failed may take to land."""
        self._late: dict[asyncio.TimerHandle, Callable[[], None]] = {}
        self.on_change: Callable[[str, str], None] = lambda name, how: None

    def draw_outcome(self) -> CallEffect:
        return self.rng.choice(self.faults) if self.rng.random() < self.fault_rate else CallEffect.ANSWERED

    def write(self, name: str, data: bytes, *, replaces: bool) -> bool:
        if name in self.objects and not replaces:
            return False
        self.objects[name] = data, EPOCH_S + self.loop.time()
        self.on_change(name, "written")
        return True

    def remove(self, name: str) -> None:
        if self.objects.pop(name, None) is not None:
            self.on_change(name, "deleted")

    def vanish(self, names: Sequence[str]) -> None:
        """Removes objects as an expiry rule does: at one moment, and unknown to their owner."""
        self.vanished |= {name: self.objects.pop(name) for name in names}

    def put_back(self) -> None:
        """Returns the vanished objects, as an operator does from the bucket's old versions."""
        for name, content in self.vanished.items():
            self.objects.setdefault(name, content)
        self.vanished.clear()

    def land_late(self, effect: Callable[[], object]) -> None:
        def land() -> None:
            del self._late[timer]
            timer.cancel()
            effect()

        timer = self.loop.call_later(self.rng.choice(self.late_s), land)
        self._late[timer] = land

    async def land_all(self) -> None:
        """Waits for the slowest calls, and then lands the writes that are still on their way."""
        await asyncio.sleep((LISTING_PASSES + 1) * max(SLOW_S) if self.counts[CallEffect.SLOW.value] else 0)
        for land in list(self._late.values()):
            land()


class Inspection:
    """The bucket as it is now, for the checks. It never suspends, fails or changes."""

    uri = URI

    def __init__(self, objects: Objects) -> None:
        self._objects = objects

    async def get(self, name: str) -> bytes | None:
        return _read(self._objects, name)

    async def get_many(self, names: Sequence[str]) -> list[bytes | None]:
        return [_read(self._objects, name) for name in names]

    async def list(self, folder: str = "", start_after: str = "") -> Sequence[Listed]:
        return _listed(self._objects, folder, start_after)

    async def create(self, name: str, data: bytes) -> bool:
        raise AssertionError(f"a reader creates {name}")

    async def put(self, name: str, data: bytes) -> None:
        raise AssertionError(f"a reader writes {name}")

    async def delete(self, names: Sequence[str]) -> None:
        raise AssertionError(f"a reader deletes {names}")


class Connection:
    """The bucket as one process sees it. A request that was sent takes effect even if the process dies."""

    uri = URI

    def __init__(self, server: Server, before_call: Callable[[str], Awaitable[CallEffect]]) -> None:
        """`before_call` gets a description of each call. It may delay the call, and returns its outcome."""
        self._server = server
        self._before_call = before_call

    async def create(self, name: str, data: bytes) -> bool:
        return await self._write(f"create {name}", lambda: self._server.write(name, data, replaces=False))

    async def put(self, name: str, data: bytes) -> None:
        await self._write(f"put {name}", lambda: self._server.write(name, data, replaces=True))

    async def delete(self, names: Sequence[str]) -> None:
        for name in self._server.rng.sample(list(names), len(names)):
            await self._write(f"delete {name}", lambda name=name: self._server.remove(name))  # type: ignore[misc]

    async def get(self, name: str) -> bytes | None:
        outcome = await self._begin(f"get {name}")
        await self._travel(outcome)
        data = _read(self._server.objects, name)
        await self._end(outcome)
        return data

    async def get_many(self, names: Sequence[str]) -> list[bytes | None]:
        return [await self.get(name) for name in names]

    async def list(self, folder: str = "", start_after: str = "") -> Sequence[Listed]:
        """Each name is examined at one of several moments, in no order."""
        server = self._server
        outcome = await self._begin(f"list {folder}/")
        salt = server.rng.randbytes(4)
        found: list[Listed] = []
        for number in range(LISTING_PASSES):
            await self._travel(outcome)
            found += [
                each for each in _listed(server.objects, folder, start_after) if _pass_of(each.name, salt) == number
            ]
        found.sort()
        server.counts["listing of no moment"] += found != _listed(server.objects, folder, start_after)
        await self._end(outcome)
        return found

    async def _write[T](self, what: str, effect: Callable[[], T]) -> T:
        server, outcome = self._server, await self._begin(what)
        if outcome is CallEffect.LATE:
            server.land_late(effect)
            raise BucketUnreachable(f"{URI}: {what} timed out")
        result: asyncio.Future[T] = server.loop.create_future()
        server.loop.call_later(self._latency_s(outcome), lambda: result.set_result(effect()))
        answer = await asyncio.shield(result)
        if outcome is CallEffect.REPEATED:
            await self._travel(outcome)
            answer = effect()
        await self._end(outcome)
        return answer

    async def _begin(self, what: str) -> CallEffect:
        outcome = await self._before_call(what)
        self._server.counts[outcome.value] += 1
        if outcome is CallEffect.REJECTED:
            await self._travel(outcome)
            raise BucketUnreachable(f"{URI}: {what} was rejected")
        return outcome

    async def _end(self, outcome: CallEffect) -> None:
        await self._travel(outcome)
        if outcome in (CallEffect.ANSWER_LOST, CallEffect.LATE):
            raise BucketUnreachable(f"{URI}: the connection was reset")

    async def _travel(self, outcome: CallEffect) -> None:
        await asyncio.sleep(self._latency_s(outcome))

    def _latency_s(self, outcome: CallEffect) -> float:
        return self._server.rng.choice(SLOW_S if outcome is CallEffect.SLOW else self._server.latencies_s)


class ReadOnly(Connection):
    """A connection whose user has promised to change nothing."""

    async def _write[T](self, what: str, effect: Callable[[], T]) -> T:
        raise Violation("restore_from only reads", what)


def _read(objects: Objects, name: str) -> bytes | None:
    return objects[name][0] if name in objects else None


def _listed(objects: Objects, folder: str, start_after: str) -> list[Listed]:
    prefix = f"{folder}/" if folder else ""
    names = sorted(name for name in objects if name.startswith(prefix) and name > start_after)
    return [Listed(name, len(objects[name][0]), objects[name][1]) for name in names]


def _pass_of(name: str, salt: bytes) -> int:
    return zlib.crc32(name.encode() + salt) % LISTING_PASSES
