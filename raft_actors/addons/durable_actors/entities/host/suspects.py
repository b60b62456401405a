"""Bars an entity that keeps killing its host, so that the host's other entities get their answers.

Suppose that a call of Eve runs out of memory while Ann and Bob have open calls. Ray retries all three in each new
process. So a restarted host notes on Ray's head which entities are running, before their code begins. Those that were
running at a death are the next process's *suspects*, and run one at a time. The last to begin is the likeliest
cause, and goes first:

    process 1    notes nothing                               dies
    process 2    notes Ann, Bob and Eve                      dies: each has 1 death
    process 3    runs Eve alone, while Ann and Bob wait      dies: Eve has 2 deaths
    process 4    runs Ann, Bob and Eve, the only suspect     dies: Eve has 3 deaths, Ann and Bob 1
    process 5    Eve's calls raise for ten minutes

A death at which several suspects ran does not show the cause. So such a death bars an entity only if it is the entity's
sixth in a row, and those suspects run alone for twice as long in the next process.

Ray's head may lose this history. The history can only replace a run by an error, so no state depends on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final

from raft_actors.addons.durable_actors.process.advice import log_error
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.kv.errors import DurableActorError

NOTE_ALL_S: Final = 10.0
"""Seconds for which a restarted host notes every entity. Ray's retries arrive in that time."""
ALONE_S: Final = 5.0
"""Seconds after which the next suspect begins anyway. The running one may be a long stream, or wait for that one.
The time doubles with each further death of the running one."""
DEATHS_MAX: Final = 3
SHARED_DEATHS_MAX: Final = 6
"""The limit if several suspects were running at the last death."""
BARRED_S: Final = 600.0


class EntitySuspects:
    """What one process of a host knows about its earlier deaths. Only the host's event loop uses it."""

    def __init__(self, process: Process) -> None:
        self._process = process
        is_restarted = process.is_restarted()
        history = process.read_history() if is_restarted else None
        earlier_deaths, barred_until_s = json.loads(history or "[{}, {}]")  # see `_history`
        deaths = {entity_id: count + 1 for entity_id, count in earlier_deaths.items()}
        earlier_suspects = [entity_id for entity_id, count in earlier_deaths.items() if count > 0]
        deaths_max = SHARED_DEATHS_MAX if len(earlier_suspects) > 1 else DEATHS_MAX
        self._deaths: dict[str, int] = {entity_id: count for entity_id, count in deaths.items() if count < deaths_max}
        """The suspects, each with the number of deaths in a row at which it was running."""
        self._first_suspect = next(reversed(self._deaths), None)
        """The suspect that began last in the previous process, and so runs first in this one."""
        self._may_others_begin = asyncio.Event()
        """Set once the first suspect has arrived, or another suspect has waited `ALONE_S` for it."""
        now_s = time.time()
        self._barred_until_s: dict[str, float] = {
            entity_id: until_s for entity_id, until_s in barred_until_s.items() if until_s > now_s
        }
        for entity_id in deaths.keys() - self._deaths.keys():
            self._barred_until_s[entity_id] = now_s + BARRED_S
            log_error("%s", _barred(entity_id))
        self._notes_all_until_s = math.inf if is_restarted else -math.inf
        """Until this time, every running entity is noted. Afterwards, only the suspects are."""
        self._running = Counter[str]()
        """The noted calls of each entity, in the order in which the entities have begun."""
        self._alone_lock = asyncio.Lock()
        """Held by the suspect that runs alone."""
        self._save_lock = asyncio.Lock()
        self._is_write_begun = True
        """False while the history has a change that no write, finished or under way, includes."""
        self._forgetting: asyncio.Task[None] | None = None
        """Keeps the task of `forget` alive."""
        if is_restarted:  # or a death in which no entity has a part would count against the same suspects again
            process.write_history(self._history())

    def begin_countdown(self) -> None:
        """Begins the `NOTE_ALL_S`. Call this once the host has read its messages. Until then, the call that kills the
        host may be waiting for the store."""
        self._notes_all_until_s = min(self._notes_all_until_s, time.monotonic() + NOTE_ALL_S)

    def objection(self, entity_id: str) -> DurableActorError | None:
        """Returns the error for a call of a barred entity."""
        if self._barred_until_s.get(entity_id, 0) > time.time():
            return _barred(entity_id)
        return None

    def forget(self, entity_id: str) -> None:
        """Lifts the bar of an entity that was deleted, and forgets its deaths."""
        if entity_id in self._barred_until_s:
            del self._barred_until_s[entity_id]
        elif entity_id in self._deaths:
            del self._deaths[entity_id]
        else:
            return
        self._forgetting = asyncio.create_task(self._save())

    @contextlib.asynccontextmanager
    async def watching(self, entity_id: str) -> AsyncIterator[None]:
        """Wraps the load and the call of an entity, so that a death meanwhile counts against the entity."""
        is_suspect = entity_id in self._deaths
        if not is_suspect and time.monotonic() > self._notes_all_until_s:
            yield
            return
        isolation = self._alone(entity_id) if is_suspect else contextlib.nullcontext()
        async with isolation:
            self._running[entity_id] += 1
            try:
                await self._save()
                yield
            finally:
                self._running[entity_id] -= 1
                if not self._running[entity_id]:
                    del self._running[entity_id]
                    # The entity has run without a death, so it is no longer a suspect. But during `NOTE_ALL_S` it stays
                    # one, because the retry of its call that kills the host may still arrive.
                    if time.monotonic() > self._notes_all_until_s:
                        self._deaths.pop(entity_id, None)
                await self._save()

    @contextlib.asynccontextmanager
    async def _alone(self, entity_id: str) -> AsyncIterator[None]:
        """Runs the block while no other suspect runs, but holds the others back for only a limited time."""
        alone_s = ALONE_S * 2 ** (self._deaths[entity_id] - 1)
        # Let the first suspect go ahead. Its work may be a timer, which arrives after Ray's retries, or never.
        if entity_id != self._first_suspect:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ALONE_S):
                    await self._may_others_begin.wait()
        self._may_others_begin.set()
        await self._alone_lock.acquire()
        with contextlib.ExitStack() as releases:  # releases the mutex once: at the timer, or else at the block's end
            releases.callback(self._alone_lock.release)
            timer = asyncio.get_running_loop().call_later(alone_s, releases.close)
            releases.callback(timer.cancel)
            yield

    async def _save(self) -> None:
        """Returns when Ray's head has the present history. The calls that arrive during one write share the next."""
        self._is_write_begun = False
        await asyncio.shield(self._save_if_changed())

    async def _save_if_changed(self) -> None:
        async with self._save_lock:
            if not self._is_write_begun:
                self._is_write_begun = True
                await asyncio.to_thread(self._process.write_history, self._history())

    def _history(self) -> str:
        """Returns what the next process learns if this one dies now: the running entities with their deaths so far, and
        the barred ones with the end of their bar. For example: [{"ann": 0, "eve": 2}, {"joe": 1800000600.0}]."""
        deaths_of_running = {entity_id: self._deaths.get(entity_id, 0) for entity_id in self._running}
        return json.dumps([deaths_of_running, self._barred_until_s])


def _barred(entity_id: str) -> DurableActorError:
    return DurableActorError(
        f"the entity {entity_id!r} was running during at least {DEATHS_MAX} deaths of its host in a row, so it does "
        f"not run for {BARRED_S:g} s: remove the cause, such as a lack of memory, and read the entity's state before "
        "you call again. Deleting the entity, or kv.entities(..., replace=True), lets the entity run at once",
        outcome="unknown",
    )
