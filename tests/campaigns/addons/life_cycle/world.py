"""Plays one seed: begins its events without waiting for the end of the earlier ones, and then lets all end.

Half of the worlds are *calm*: no host is killed or stopped, the store works, and no deployment reaches its timeout.
model.py demands more of those. Each world leaves out some kinds of events, so that the other kinds meet more often.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import lifecycle
from raft_actors.addons.durable_actors.commit import outside
from raft_actors.addons.durable_actors.entities.caller import map_sender
from raft_actors.addons.durable_actors.entities.caller.in_memory import LocalStream, MemoryActor, MemoryRoute
from raft_actors.addons.durable_actors.entities.host import deactivation, host, row_group
from raft_actors.addons.durable_actors.messages import dispatcher
from raft_actors.addons.durable_actors.scheduling import pool
from raft_actors.errors import RaftActorsError
from raft_actors.kv.testing import ManualClock, memory_store
from tests.campaigns.addons.life_cycle.accounts import COLLECTION, AsyncLedgerAccount, SyncLedgerAccount
from tests.campaigns.addons.life_cycle.history import Errand, Occurrence, Verb, WorldHistory, labelled
from tests.campaigns.addons.life_cycle.model import LedgerModel
from tests.campaigns.addons.life_cycle.outages import HeldWrite, StoreFaults, clients_of
from tests.support.addons.durable import answer_lost, request_lost

EVENTS = 24
POLL_S = 0.004
COMMIT_S = 0.008
"""The most real seconds that the next event waits for each commit. There may be none to come."""
PATIENCE_S = 20.0
"""Real seconds for anything that has to happen once the faults have ended."""
SHORTER_WAITS = (
    (host, "TICK_S", 0.25),
    (host, "RELEASE_S", 0.02),
    (host, "POLL_S", POLL_S),
    (deactivation, "UNWIND_S", 0.02),
    (deactivation, "POLL_S", POLL_S),
    (lifecycle, "REBUILD_S", 0.02),
    (dispatcher, "SLEEP_S_MAX", 0.01),
    (dispatcher, "WATCH_AGAIN_S", 0.01),
    (outside, "POLL_S", POLL_S),
    (pool, "IDLE_S", 0.1),
)

CALLS: list[list[Verb]] = [[], ["add"], ["send"], ["send"], ["send"], ["raise"], ["send", "raise"]]
CALLS += [["pause"], ["pause", "add"], ["pause", "send"], ["add", "pause", "send"], ["raise at a repeat", "add"]]
LEAVING_CALLS: list[list[Verb]] = [["send", "leave"], ["pause", "leave", "send"], ["leave", "pause", "send"]]
ROWS: list[list[Verb]] = [*CALLS, ["raise at first", "add"], ["raise at first", "add"]]
"""A row that has raised without a change has no record, and must not run again behind a later row."""
REJECTED_ROWS: list[list[Verb]] = [["add", "spoil"], ["send", "spoil"], ["pause", "add", "spoil"]]
"""The rows that share a commit with such a row run again. The model allows that only in a world with faults."""
STREAMS: list[list[Verb]] = [["add", "pause", "send"], ["pause", "pause"], ["add", "add", "raise"]]
MESSAGES: list[list[Verb]] = [["add"], ["add"], ["add"], ["send"], ["pause", "add"]]
MESSAGES += [["add", "raise"], ["raise at first", "add"]]
LEAVING_MESSAGES: list[list[Verb]] = [["leave"], ["send", "leave"]]


class LifeCycleWorld:
    def __init__(self, seed: int, event_count: int = EVENTS) -> None:
        self._event_count = event_count
        self._random = choose = random.Random(seed)
        self.history, self._clock = WorldHistory(), ManualClock()
        self.is_calm, self.is_async = seed % 2 == 0, seed % 4 >= 2
        base = AsyncLedgerAccount if self.is_async else SyncLedgerAccount
        self._class = type("Account", (base,), {"history": self.history, "clock": self._clock})
        self._entities = [f"{seed}-{index}" for index in range(choose.randint(2, 3))]
        self._may_leave = choose.random() < 0.6
        chosen = choose.sample([self._cancel, self._delete, self._prune, self._deploy], choose.randint(2, 4))
        if not self.is_calm:
            faults = [self._restart, self._hold_and_restart, self._hold_creation, self._lose_write] * 2
            faults += [self._kill, self._stop, self._outage, self._let_records_expire]
            chosen += choose.sample(faults, choose.randint(1, 4))
        self._events = [self._call] * 8 + [self._stream, self._map, self._map, self._advance, self._advance, *chosen]
        self._later: dict[int, list[Callable[[], object]]] = {}
        """By the number of an event: what ends or begins just before that event."""
        self._position = 0
        self._answers: dict[Occurrence, Future[Any]] = {}

    def play(self) -> Counter[str]:
        """Returns how often each notable case has occurred. Raises `AssertionError`. Any exception has the world's
        history as a note, because the seed may never fail again."""
        try:
            self._play_events()
            return LedgerModel(self.history, is_calm=self.is_calm, is_async=self.is_async).judge()
        except Exception as failure:
            failure.add_note("\n".join(self.history.lines()))
            raise

    def _play_events(self) -> None:
        with contextlib.ExitStack() as stack:
            self._prepare(stack.enter_context(pytest.MonkeyPatch.context()))
            stack.enter_context(memory_store(clock=self._clock))
            self._accounts = self._start(self._settings())
            try:
                for self._position in range(self._event_count):  # noqa: B020
                    for action in self._later.pop(self._position, ()):
                        action()
                    self._random.choice(self._events)()
                    self._wait_for_commits(self._random.choice((0, 0, 1, 2, 4)))
            finally:
                self._end_faults()
            self._finish()

    def _prepare(self, patch: pytest.MonkeyPatch) -> None:
        for module, name, seconds in SHORTER_WAITS:
            patch.setattr(module, name, seconds)
        patch.setattr(map_sender, "PIECE_ENTITIES_MAX", self._random.choice((1, 2, 3)))
        patch.setattr(row_group, "OUTGOING_MAX", self._random.choice((1, 3, 100)))  # so that hosts leave rows out
        if not self.is_calm:  # a deletion that meets an outage leaves its mark
            patch.setattr(outside, "ABANDONED_S", 0.05)
            patch.setattr(outside.HeadReader.__init__, "__defaults__", (0.05,))
        for logger in map(logging.getLogger, ("raft_actors.kv", "asyncio")):
            patch.setattr(logger, "handle", lambda x: self.history.log.append((self.history.tick(), x.getMessage())))
        self._faults = StoreFaults(patch)
        self.history.follow_store(patch)

    def _wait_for_commits(self, count: int) -> None:
        """Paces the events by the hosts' progress, so that they overlap alike on a slow and on a fast machine."""
        commits, until_s = self.history.commits, time.monotonic() + count * COMMIT_S
        wanted = len(commits) + count
        while len(commits) < wanted and time.monotonic() < until_s and self._unanswered():
            time.sleep(POLL_S)

    def _unanswered(self) -> list[Occurrence]:
        return [each for each in self.history.occurrences if each.ended == math.inf]

    # -- calls --------------------------------------------------------------------------------------------------------

    def _errand(self, entity: str, verbs: Sequence[Verb]) -> Errand:
        choose, errands = self._random, self.history.errands
        errand = Errand(f"e{len(errands)}", entity, verbs)
        errands[errand.name] = errand
        if "pause" in verbs:
            self._after(12, errand.gate.open)
        if "send" in verbs:
            verbs = choose.choice([*MESSAGES, *LEAVING_MESSAGES * self._may_leave])
            errand.message = message = self._errand(choose.choice(self._entities), verbs)
            message.delay_s = choose.choice((0, 0, 1, 5, 100))
            message.timer = choose.choice((None, "alarm")) if message.entity == entity else None
        return errand

    def _call(self) -> None:
        verbs = self._random.choice([*CALLS, *LEAVING_CALLS * self._may_leave])
        self._submit("work", self._errand(self._random.choice(self._entities), verbs))

    def _stream(self) -> None:
        self._submit("stream", self._errand(self._random.choice(self._entities), self._random.choice(STREAMS)))

    def _submit(self, method: str, errand: Errand) -> Occurrence:
        self.history.occurrences.append(call := Occurrence(method, self.history.tick(), errand.entity, errand))
        try:
            answer = getattr(self._accounts[errand.entity], method).remote(labelled(errand.name))
        except RaftActorsError as error:
            call.error, call.ended = error, self.history.tick()
            return call
        future = self._answers[call] = (answer.completed() if method == "stream" else answer).future()
        if method == "stream":
            future.add_done_callback(lambda _: call.items.extend(_items_of(answer)))
        future.add_done_callback(lambda _: self._note_end(call, future.result))
        return call

    def _note_end(self, occurrence: Occurrence, outcome: Callable[[], Any]) -> None:
        try:
            occurrence.result = outcome()
        except BaseException as error:
            occurrence.error = error
        occurrence.ended_s, occurrence.ended = self._clock.now_s, self.history.tick()

    def _cancel(self) -> None:
        share = self._random.random()
        if calls := [call for call, answer in self._answers.items() if not answer.done()]:
            (call := calls[int(share * len(calls))]).is_cancelled = True
            self._answers[call].cancel()

    # -- operations, each in a thread of its own ----------------------------------------------------------------------

    def _operate(self, kind: str, job: Callable[[], object], **details: Any) -> None:
        self.history.occurrences.append(operation := Occurrence(kind, self.history.tick(), **details))
        threading.Thread(target=self._note_end, args=(operation, job), daemon=True).start()

    def _map(self) -> None:
        """The model judges each row like a call that lasts as long as the map."""
        choose = self._random
        operation = Occurrence("map", self.history.tick())
        kinds = [*ROWS, *LEAVING_CALLS * self._may_leave]
        if not (self.is_calm or self.is_async):
            kinds += REJECTED_ROWS * 2
        rows = []
        for entity in choose.choices(self._entities, k=choose.randint(2, 6)):
            errand = self._errand(entity, choose.choice(kinds))
            rows.append(Occurrence("row", operation.began, entity, errand, map=operation))
        timeout_s = None if self.is_calm else choose.choice((None, None, None, 4 * COMMIT_S))
        self.history.occurrences += [operation, *rows]
        job = partial(self._run_map, rows, timeout_s)
        threading.Thread(target=self._note_end, args=(operation, job), daemon=True).start()

    def _run_map(self, rows: list[Occurrence], timeout_s: float | None) -> None:
        labels = [labelled(row.errand.name) for row in rows if row.errand]
        statuses = ["answered"] * len(rows)
        try:
            results = self._accounts.map("work", [row.entity for row in rows], labels, timeout_s=timeout_s)
        except RaftActorsError as error:
            statuses = error.statuses
            results = [error if result is None else result for result in error.results]
        for row, status, result in zip(rows, statuses, results, strict=True):
            row.status = status
            if status == "answered":
                row.result = result
            else:
                row.error = result
            row.ended = self.history.tick()

    def _delete(self) -> None:
        entity = self._random.choice(self._entities)
        self._operate("delete", partial(self._accounts.delete, entity), entity=entity)

    def _prune(self) -> None:
        unchanged_s = self._random.choice((0, 1))
        self._operate("prune", partial(self._accounts.prune, unchanged_s=unchanged_s), unchanged_s=unchanged_s)

    def _settings(self) -> dict[str, Any]:
        choose = self._random.choice
        return {
            "hosts": choose((1, 2, 2)),
            "idle_s": choose((0, 2, 300, 300)),
            "live_max": choose((1, 100)),
            "graceful_shutdown_timeout_s": 10**6 if self.is_calm else choose((0, 2, 60)),
        }

    def _start(self, settings: dict[str, Any], *, replace: bool = False) -> kv.types.Entities:
        return kv.entities(self._class, COLLECTION, replace=replace, **settings)

    def _deploy(self) -> None:
        self._operate("deploy", partial(self._start, self._settings(), replace=True))

    def _start_soon(self) -> None:
        self._after(4, partial(self._operate, "start", partial(self._start, self._settings())))

    def _stop(self) -> None:
        self._operate("stop", self._accounts.stop)
        self._start_soon()

    # -- time and faults ----------------------------------------------------------------------------------------------

    def _after(self, events_max: int, action: Callable[[], object]) -> None:
        self._later.setdefault(self._position + self._random.randint(1, events_max), []).append(action)

    def _note(self, kind: str) -> None:
        self.history.occurrences.append(Occurrence(kind, tick := self.history.tick(), ended=tick))

    def _advance(self, seconds: float | None = None) -> None:
        """Unlike `ManualClock.advance`, this waits for no message, so deliveries overlap with the next events."""
        until_ms = self._clock._now_ms + round(1000 * (seconds or self._random.choice((1, 2, 3))))
        while self._clock._now_ms < until_ms:
            self._clock._step(until_ms)

    def _let_records_expire(self) -> None:
        self._advance(self._random.choice((61, 601)))

    @property
    def _route(self) -> MemoryRoute:
        route = self._accounts._route
        assert isinstance(route, MemoryRoute)
        return route

    def _some_host(self) -> MemoryActor | None:
        actors, share = list(self._route.actors.values()), self._random.random()
        return actors[int(share * len(actors))] if actors else None

    def _crash(self, actor: MemoryActor | None, *, restarts: bool) -> None:
        if actor is not None:
            self._note("restart" if restarts else "kill")
            with actor._lock:  # a dead host's errors must not leave it
                self._faults.dead.append(actor.host)
                actor.restart() if restarts else actor.kill()

    def _restart(self) -> None:
        self._crash(self._some_host(), restarts=True)

    def _kill(self) -> None:
        self._crash(self._some_host(), restarts=False)
        self._start_soon()

    def _hold_and_restart(self) -> None:
        """Kills a host during a call's commit or load, and lets that write reach the store later. The call's retry
        raises without a change, so the write must not apply after that answer."""
        errand = self._errand(self._random.choice(self._entities), ["raise at a repeat", "add"])
        spares_load, outlasts_answer = self._random.random() < 0.8, self._random.random() < 0.6
        held = HeldWrite(lambda _: bool(errand.runs) or not spares_load)
        if not outlasts_answer:
            self._after(6, held.released.set)
        answer = self._restart_during(held, errand)
        if answer is not None:
            self._note("held write")
            answer.add_done_callback(lambda _: held.released.set())

    def _hold_creation(self) -> None:
        """Kills a host during the first or second write of a new entity. The call's retry creates the entity, and only
        reads, so a deletion then leaves no key at all. The held write arrives last, and must not revive the entity."""
        entity = f"new-{self._position}-"
        spared_count = self._random.randint(0, 1)
        write_numbers = itertools.count()
        held = HeldWrite(lambda payload: entity.encode() in payload and next(write_numbers) == spared_count)

        def delete_and_release(answer: Future[Any]) -> None:
            with contextlib.suppress(RaftActorsError, CancelledError):
                answer.result()
            try:
                self._accounts.delete(entity)
            finally:
                held.released.set()
                assert held.ended.wait(PATIENCE_S)

        answer = self._restart_during(held, self._errand(entity, []))
        if answer is not None:
            self._note("held creation")
            self._operate("delete", partial(delete_and_release, answer), entity=entity)

    def _restart_during(self, held: HeldWrite, errand: Errand) -> Future[Any] | None:
        """Makes the call, and restarts its host once the write is held. Returns the call's answer, or None if the host
        has made no such write."""
        plan = self._route._plan
        actor = self._route.find(plan.hosts_of(errand.entity)[-1]) if plan and plan.hosts else None
        if actor is None:
            return None
        self._faults.held = actor.host, held
        answer = self._answers.get(self._submit("work", errand))
        is_held = answer is not None and held.reached.wait(10 * COMMIT_S)
        self._faults.held = None
        if not is_held:
            held.released.set()
            return None
        self._crash(actor, restarts=True)
        return answer

    def _outage(self) -> None:
        self._note("outage")
        self._faults.is_down = True
        self._after(4, partial(setattr, self._faults, "is_down", False))

    def _lose_write(self) -> None:
        self._note("lost request or answer")
        self._faults.writes.append(self._random.choice((answer_lost, request_lost)))

    # -- the end ------------------------------------------------------------------------------------------------------

    def _end_faults(self) -> None:
        for position in sorted(self._later):
            for action in self._later[position]:
                action()
        self._faults.writes.clear()

    def _finish(self) -> None:
        """Waits for all answers and messages, reads each ledger, and stops the hosts."""
        self._wait_for_answers()
        self._start(self._settings())
        until_s = time.monotonic() + PATIENCE_S  # afterwards the model names the messages that are left
        while self._has_work() and time.monotonic() < until_s:
            self._advance(100)
            time.sleep(2 * POLL_S)
        reads = [self._submit("work", self._errand(entity, [])) for entity in self._accounts.ids()]
        self._wait_for_answers()
        assert not any(each.error for each in reads), f"a last read has raised: {[x.error for x in reads]}"
        self._accounts.stop()
        killed = [client for each in self._faults.dead for client in clients_of(each)]
        self.history.objects[:] = [x for x in self.history.objects if not any(x.client is each for each in killed)]

    def _has_work(self) -> bool:
        """A cancelled call has its answer already, and may yet commit a message."""
        is_busy = any(actor.host._open_counts for actor in list(self._route.actors.values()))
        return is_busy or LedgerModel.has_waiting_messages(self._route.store)

    def _wait_for_answers(self) -> None:
        """A failure tells a hang from a starved machine, on which this thread can poll only rarely."""
        until_s, poll_count = time.monotonic() + PATIENCE_S, 0
        while waiting := self._unanswered():
            if time.monotonic() >= until_s:
                self.history.note_stacks(actor.host.loop for actor in list(self._route.actors.values()))
                names = [(each.kind, each.errand and each.errand.name) for each in waiting]
                polls = f"{poll_count} of at most {PATIENCE_S / POLL_S:.0f} polls"
                raise AssertionError(f"these get no answer in {PATIENCE_S:g} s, with {polls}: {names}")
            time.sleep(POLL_S)
            poll_count += 1


def _items_of(stream: LocalStream) -> list[int]:
    items = []
    for each in stream:
        with contextlib.suppress(Exception, CancelledError):
            items.append(each.result())
    return items
