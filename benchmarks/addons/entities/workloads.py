"""The workloads of the benchmark of entities. Each runs in a side's process, and measures one turn on request.

The side of the base commit imports this module too, so only a workload's methods may use what that commit lacks.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any, Final

import psutil
import ray

from benchmarks.addons.durable.subjects import Counter
from benchmarks.addons.reserved import unreserved
from benchmarks.shapes.side import FILL_KEYS, Turn, cpu_s, wait_until_calm
from raft_actors import kv
from raft_actors.kv.testing import ManualClock, memory_store

ENTITY: Final = "entity"
ACTOR: Final = "durable actor"
PLAIN: Final = "empty Ray actor"
LIVE: Final = "live"
INACTIVE: Final = "inactive"
EMPTY: Final = "empty"
LARGE: Final = "large"
SINGLE_CALLS: Final = "single calls"
FRAME: Final = "to_frame"
EACH: Final = "read_durable"

ENTITY_COUNT: Final = 1000
OPEN_CALLS: Final = 64
LIVE_MAX: Final = 10
"""So few entities fit into a host of `Activating`."""
WAKING_LIVE_MAX: Final = 100
"""A fifth of a host's entities, so that each is deactivated before its next call. All open calls still fit."""
QUOTA_COUNT: Final = 100
HERD_COUNT: Final = 600
HERD_TRIES: Final = 3
HERD_TIMEOUT_S: Final = 300.0
MAIL: Final = ".durable/mail/"
DAY_S: Final = 86_400
POLL_S: Final = 0.05


class Session(Counter):
    """A counter with timers."""

    def __init__(self, _: str) -> None:
        super().__init__()

    def call_later(self, delay_s: float) -> int:
        kv.send(self.call, delay_s=delay_s, timer="idle")
        return self.count


class Alarm:
    """An async counter whose timer awaits a second. The times are those of `time.time`."""

    def __init__(self, _: str) -> None:
        self.count, self.rang_s = 0, 0.0

    async def call(self) -> int:
        self.count += 1
        return self.count

    async def ring_at(self, due_s: float) -> None:
        kv.send(self.ring, delay_s=max(0, due_s - time.time()), timer="alarm")  # 2.0.0 rejects less

    async def ring(self) -> None:
        await asyncio.sleep(1)
        self.rang_s = time.time()

    async def last_rang_s(self) -> float:
        return self.rang_s


def _sessions(store: str, name: str, **settings: Any) -> Any:
    return kv.entities(kv.durable(store=store)(type("Session", (Session,), {})), name, **settings)


def _call_each(sessions: Any, ids: Iterable[object], open_max: int = OPEN_CALLS) -> int:
    """Calls these entities in turn. Returns the number of calls."""
    references, count = deque[Any](), 0
    for entity_id in ids:
        if len(references) == open_max:
            ray.get(references.popleft())
        references.append(sessions[str(entity_id)].call.remote())
        count += 1
    ray.get(list(references))
    return count


def during(seconds: float, ids: Iterator[int]) -> Iterator[int]:
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        yield next(ids)


def timed(make_calls: Callable[[], int]) -> Turn:
    """`make_calls` returns the number of its calls. The CPU time is that of all processes of this side."""
    pids = dict.fromkeys(each.pid for each in (psutil.Process(), *psutil.Process().children(recursive=True)))
    before_s, began_s = cpu_s(pids), time.monotonic()
    count = make_calls()
    took_s, used_s = time.monotonic() - began_s, sum(x - before_s[pid] for pid, x in cpu_s(pids).items())
    return {"per_s": count / took_s, "wall_ms": 1000 * took_s / count, "cpu_ms": 1000 * used_s / count}


def _own_bytes(pids: Iterable[int]) -> int:
    """Returns the memory that these processes share with no other."""
    return sum(psutil.Process(pid).memory_full_info().uss for pid in set(pids))


class Sizes:
    """The memory and the quota that one counter takes, as an `ENTITY` or as an `ACTOR`."""

    def __init__(self, store: str) -> None:
        self._store = store

    def turn(self, candidate: str, seconds: float) -> Turn:
        if candidate == ENTITY:
            return {"memory_bytes": self._entity_memory(), "quota_bytes": self._entity_quota()}
        with kv.connect(self._store) as store:
            before = store.quota().state_bytes
            durable = kv.durable(store=self._store, key="chat/user-1")(type("Session", (Counter,), {}))
            actor: Any = ray.remote(num_cpus=0)(durable).remote()
            ray.get(actor.call.remote())
            own_bytes = _own_bytes([ray.get(actor.pid.remote())])
            ray.kill(actor)
            return {"memory_bytes": own_bytes, "quota_bytes": store.quota().state_bytes - before}

    def _entity_memory(self) -> float:
        """The first calls start the hosts' threads, whose number does not depend on that of the entities."""
        sessions = _sessions(self._store, "memory")
        _call_each(sessions, first := [f"first-{number}" for number in range(4 * OPEN_CALLS)])
        pids = ray.get([sessions[each].pid.remote() for each in first[:OPEN_CALLS]])
        before = _own_bytes(pids)
        _call_each(sessions, range(ENTITY_COUNT))
        grown = _own_bytes(pids) - before
        sessions.stop()
        return grown / ENTITY_COUNT

    def _entity_quota(self) -> float:
        """A store in memory counts like any other, and its clock lets the call ids expire at once."""
        with memory_store("quota", clock=(clock := ManualClock())) as store:
            sessions, before = _sessions("quota", "chat"), store.quota().state_bytes
            for number in range(QUOTA_COUNT):
                sessions[f"user-{number}"].call.remote().result()
            clock.advance(DAY_S)
            return (store.quota().state_bytes - before) / QUOTA_COUNT

    def close(self) -> None:
        """Nothing outlasts a turn."""


class Calls:
    """Calls `count` entities in turn, with `open_max` calls in flight. `settings` are those of `kv.entities`."""

    def __init__(
        self, store: str, name: str, count: int = ENTITY_COUNT, open_max: int = OPEN_CALLS, **settings: Any
    ) -> None:
        self._sessions, self._ids = _sessions(store, name, **settings), itertools.cycle(range(count))
        self._open_max = open_max
        _call_each(self._sessions, range(count))

    def turn(self, candidate: str, seconds: float) -> Turn:
        return timed(lambda: _call_each(self._sessions, during(seconds, self._ids), self._open_max))

    def close(self) -> None:
        self._sessions.stop()


class Rows:
    """Gives each of `count` entities in one host `rows_each` rows, again and again: by `map`, or by `SINGLE_CALLS`."""

    def __init__(self, store: str, name: str, count: int, rows_each: int) -> None:
        self._sessions = _sessions(store, name, hosts=1)
        self._ids = [str(number) for number in range(count)] * rows_each
        self._next_ids = itertools.cycle(range(count))
        _call_each(self._sessions, range(count))

    def turn(self, candidate: str, seconds: float) -> Turn:
        if candidate == SINGLE_CALLS:
            return timed(lambda: _call_each(self._sessions, during(seconds, self._next_ids)))
        return timed(lambda: sum(self._map() for _ in during(seconds, itertools.count())))

    def _map(self) -> int:
        return len(self._sessions.map("call", self._ids))

    def close(self) -> None:
        self._sessions.stop()


class FirstCalls:
    """Calls entities of one host that do not exist yet, with `open_max` calls in flight."""

    def __init__(self, store: str, name: str, open_max: int) -> None:
        self._sessions = _sessions(store, name, hosts=1)
        self._new_ids = itertools.count()
        self._open_max = open_max

    def turn(self, candidate: str, seconds: float) -> Turn:
        return timed(lambda: _call_each(self._sessions, during(seconds, self._new_ids), self._open_max))

    def close(self) -> None:
        self._sessions.stop()


class ActorCalls:
    """Calls a durable actor, one call at a time."""

    def __init__(self, store: str) -> None:
        durable = kv.durable(store=store, key="lone-actor")(type("LoneCounter", (Counter,), {}))
        self._actor: Any = ray.remote(num_cpus=0)(durable).remote()
        ray.get(self._actor.call.remote())

    def turn(self, candidate: str, seconds: float) -> Turn:
        return timed(lambda: _call_each({"0": self._actor}, during(seconds, itertools.repeat(0)), open_max=1))

    def close(self) -> None:
        ray.kill(self._actor)


class Puts:
    """Puts values of 100 bytes from the driver, one at a time."""

    def __init__(self, store: str) -> None:
        self._client = kv.connect(store)

    def turn(self, candidate: str, seconds: float) -> Turn:
        return timed(lambda: self._put_each(during(seconds, itertools.cycle(range(ENTITY_COUNT)))))

    def _put_each(self, numbers: Iterable[int]) -> int:
        """Returns the number of puts."""
        count = 0
        for number in numbers:
            self._client.put(f"puts/{number}", "x" * 100)
            count += 1
        return count

    def close(self) -> None:
        self._client.close()


class _EmptyActor:
    async def call(self) -> None: ...


class CallsBesideAnEmptyActor(Calls):
    """`PLAIN` is an async Ray actor that does nothing. A host cannot take more calls than that actor."""

    def __init__(self, store: str) -> None:
        super().__init__(store, "one-host", hosts=1)
        self._actor: Any = ray.remote(num_cpus=0)(_EmptyActor).remote()

    def turn(self, candidate: str, seconds: float) -> Turn:
        if candidate != PLAIN:
            return super().turn(candidate, seconds)
        return timed(lambda: _call_each({"0": self._actor}, during(seconds, itertools.repeat(0))))

    def close(self) -> None:
        ray.kill(self._actor)
        super().close()


class Activating:
    """One call at a time, of a few `LIVE` entities, or of so many that each is `INACTIVE` again at its next call."""

    def __init__(self, store: str) -> None:
        self._sessions = _sessions(store, "activation", live_max=LIVE_MAX)
        inactive = range(LIVE_MAX, 20 * LIVE_MAX)
        self._ids = {LIVE: itertools.cycle(range(LIVE_MAX)), INACTIVE: itertools.cycle(inactive)}
        _call_each(self._sessions, inactive)

    def turn(self, candidate: str, seconds: float) -> Turn:
        """The CPU time is that of all processes, and includes putting another entity to sleep."""
        _call_each(self._sessions, range(LIVE_MAX))
        return timed(lambda: _call_each(self._sessions, during(seconds, self._ids[candidate]), open_max=1))

    def close(self) -> None:
        self._sessions.stop()


class Reading:
    """Reads an attribute of every entity, with `FRAME` or with `EACH`."""

    def __init__(self, store: str) -> None:
        self._client, self._sessions = kv.connect(store), _sessions(store, "frame")
        _call_each(self._sessions, range(ENTITY_COUNT))
        self._sessions.stop()
        self._ids = itertools.cycle(range(ENTITY_COUNT))

    def turn(self, candidate: str, seconds: float) -> Turn:
        """Each counter is 1, so the sum of what was read is the number of entities."""
        read = self._read_frame if candidate == FRAME else self._read_one
        return timed(lambda: sum(map(read, during(seconds, self._ids))))

    def _read_frame(self, _: int) -> int:
        return int(self._sessions.to_frame("count")["count"].sum())

    def _read_one(self, number: int) -> int:
        return int(kv.read_durable(self._client, f".entities/frame/{number}")["count"])

    def close(self) -> None:
        self._client.close()


class Herd:
    """Starts hosts that find many overdue timers, and calls another entity in a loop until all timers have run."""

    def __init__(self, store: str) -> None:
        self._client, self._class = kv.connect(store), kv.durable(store=store)(type("Alarm", (Alarm,), {}))
        self._alarms = kv.entities(self._class, "herd")
        ray.get(self._alarms["probe"].call.remote())
        self._call_herd("last_rang_s")  # creating the entities takes longer than any later round of calls
        self._call_herd("last_rang_s")

    def turn(self, candidate: str, seconds: float) -> Turn:
        """The times begin when the hosts have started. The first call, which activates the called entity, counts too:
        otherwise that call could hide a stall."""
        self._stop_with_overdue_timers()
        stopped_s = time.time()
        self._alarms = kv.entities(self._class, "herd")
        probe, calls_s = self._alarms["probe"], list[float]()
        with ThreadPoolExecutor(1) as pool:
            timers_s = pool.submit(self._wait_for_the_timers)
            while not (calls_s and timers_s.done()):
                began_s = time.monotonic()
                ray.get(probe.call.remote())
                calls_s.append(time.monotonic() - began_s)
        turn = {"longest_s": max(calls_s), "first_s": calls_s[0], "timers_s": timers_s.result()}
        assert min(self._call_herd("last_rang_s")) > stopped_s
        return turn

    def _stop_with_overdue_timers(self) -> None:
        """The timers must become due only after the stop. If the machine was too slow for that, tries again."""
        for _ in range(HERD_TRIES):
            due_s = time.time() + 2 * self._round_s + 1
            self._call_herd("ring_at", due_s)
            self._alarms.stop()
            if self._client.count(MAIL) == HERD_COUNT:
                time.sleep(max(0, due_s - time.time()) + 1)
                return
            self._alarms = kv.entities(self._class, "herd")
        raise TimeoutError(f"timers ran before the hosts had stopped, {HERD_TRIES} times")

    def _wait_for_the_timers(self) -> float:
        """Returns the seconds until the last timer's commit. Asking the entities instead would activate them."""
        began_s = time.monotonic()
        while left := self._client.count(MAIL):
            if time.monotonic() > began_s + HERD_TIMEOUT_S:
                raise TimeoutError(f"{left} timers have not run after {HERD_TIMEOUT_S:.0f} s")
            time.sleep(POLL_S)
        return time.monotonic() - began_s

    def _call_herd(self, method: str, *arguments: object) -> list[Any]:
        """Calls each entity that has a timer, and remembers how long this round of calls took."""
        began_s = time.monotonic()
        results = ray.get([getattr(self._alarms[str(n)], method).remote(*arguments) for n in range(HERD_COUNT)])
        self._round_s = time.monotonic() - began_s
        return list(results)

    def close(self) -> None:
        self._alarms.stop()
        self._client.close()


class Quotas:
    """A candidate is the name of a function of quotas.py, which has its own store in memory."""

    def __init__(self, store: str) -> None:
        self._functions = import_module(f"{__package__}.quotas")

    def turn(self, candidate: str, seconds: float) -> Turn:
        return {"quota_bytes": getattr(self._functions, candidate)()}

    def close(self) -> None:
        """Nothing outlasts a turn."""


class Starts:
    """Restarts the only host of an `EMPTY` collection, or of a `LARGE` one in which each entity has a timer."""

    def __init__(self, store: str, count: int) -> None:
        """So many calls would take minutes. So the keys of one real entity are copied, before its host starts again."""
        sessions = _sessions(store, LARGE, hosts=1)
        ray.get(sessions["original"].call_later.remote(DAY_S))
        sessions.stop()
        with kv.connect(store, timeout_s=None) as client:
            records = client.get(f".durable/actors/.entities/{LARGE}/original")["records_generation"]  # they expire
            stored = {key: x for key, x in client.scan_iter(".durable/") if "original" in key and records not in key}
            copies = ((key.replace("original", f"user-{n}"), x) for n in range(count) for key, x in stored.items())
            while batch := dict(itertools.islice(copies, FILL_KEYS)):
                unreserved(client).put_many(batch)
            assert client.count(MAIL) == count + 1
        self._sessions = {name: _sessions(store, name, hosts=1) for name in (EMPTY, LARGE)}
        assert ray.get(self._sessions[LARGE]["user-0"].call.remote()) == 1
        for sessions in self._sessions.values():
            self._wait_for_a_timer(sessions["probe"])

    def turn(self, candidate: str, seconds: float) -> Turn:
        """The times begin at the SIGKILL. A host fires no timer before it has read them all."""
        probe = self._sessions[candidate]["probe"]
        wait_until_calm()
        os.kill(ray.get(probe.pid.remote()), signal.SIGKILL)
        began_s = time.monotonic()
        pid = ray.get(probe.pid.remote())
        answer_s = time.monotonic() - began_s
        slowest_s = self._wait_for_a_timer(probe)
        timer_s = time.monotonic() - began_s
        return {"answer_s": answer_s, "timer_s": timer_s, "slowest_s": slowest_s, "memory_bytes": _own_bytes([pid])}

    def _wait_for_a_timer(self, probe: Any) -> float:
        """Returns the seconds of the slowest call meanwhile."""
        before, slowest_s, count = ray.get(probe.call_later.remote(0)), 0.0, None
        while count in (None, before):
            time.sleep(POLL_S)
            began_s = time.monotonic()
            count = ray.get(probe.get.remote())
            slowest_s = max(slowest_s, time.monotonic() - began_s)
        return slowest_s

    def close(self) -> None:
        for sessions in self._sessions.values():
            sessions.stop()
