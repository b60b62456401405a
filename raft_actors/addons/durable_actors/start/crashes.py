"""Stops a poison call, which kills every process that runs it, and slows down any other crash loop.

For that, each process of an actor leaves a *crash history* for the next process.

Suppose that `parse(bad_file)` runs out of memory. Ray restarts the actor and retries the call, which kills the next
process too. So a retried call is noted as a *suspect* before its method begins, and the next process counts a death
against each suspect. A first attempt is not noted, so its death has to be assumed:

    process 1    first attempt                           runs, and dies
    process 2    finds no suspect: assumes 1 death       notes the suspect, runs, and dies
    process 3    finds the suspect: 2 deaths             notes the suspect, runs, and dies
    process 4    finds the suspect: 3 deaths             the call raises instead of running

An async actor differs in two ways. Ray does not say which of its calls are retries, but the retries arrive soon after a
restart. So a restarted process notes the calls of its first minute. And its calls overlap, so a death counts against
every open call, and the limit is ten instead of three. Running each suspect alone would deadlock calls that wait for
each other.

Any other crash loop is only slowed down, because no call can be blamed for it. From the fifth consecutive restart
on, each start pauses, for up to 30 s. A process that lives for a minute resets that count.

The history also carries three unrelated facts to the next process:

- `loss`: why calls that write-behind had answered were lost. This stays until one caller has been told.
- `has_loaded`: whether the actor has loaded a state before. Only at its first load does an actor reject a state that
  another job has left (start/succession.py).
- `groups`: the placement groups of the last `__init__`, which the next process has to remove
  (process/placement_groups.py).

`Process.write_history` keeps the history on Ray's head node, and may lose it. No saved state depends on the history.

Static methods and `__ray_call__` can be poison calls too. The first death counts even if the call was only waiting. A
resumable call resets its count at each committed change, and raises `Interrupted` at the limit. The pause before a
start is 1 s at first, and doubles while the actor answers no call.
"""

from __future__ import annotations

import json
import threading
import time
from typing import Final, NamedTuple

from raft_actors.addons.durable_actors.process.advice import LOG, log_error
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter, Latch, Timers
from raft_actors.cluster.start_reports import TIMES_MAX
from raft_actors.kv.errors import DurableActorError, Interrupted

DEATHS_MAX: Final = 3
ASYNC_DEATHS_MAX: Final = 10
COUNTED_CALLS_MAX: Final = 1000
"""The most calls whose deaths the history keeps, and the most that one process of an async actor notes as suspects. By
default, Ray runs that many calls of an async actor at once."""
CAUSE_LENGTH_MAX: Final = 2000
QUICK_RESTARTS: Final = 4
"""The number of consecutive restarts that have no pause."""
PAUSE_S_MIN: Final = 1.0
PAUSE_S_MAX: Final = 30.0
STABLE_AFTER_S: Final = 60.0
"""A process that runs for this many seconds after its start resets the count of consecutive restarts."""


class _Suspect(NamedTuple):
    task_id: str
    deaths: int
    """The deaths that were counted against the call before this process."""


class CrashHistory:
    """The history as one process knows it. Thread-safe."""

    def __init__(self, process: Process, class_name: str, *, is_async: bool) -> None:
        self._process = process
        self._class_name = class_name
        self._is_async = is_async
        self._calls_to_note = COUNTED_CALLS_MAX
        """How many more calls an async actor notes as suspects. There is a limit because each note is a write to Ray's
        head node."""
        self._lock = threading.Lock()
        self.is_restarted: Final = process.has_own_process and process.is_restarted()
        stored = process.read_history() if self.is_restarted else None
        found = json.loads(stored) if stored else {}
        self.was_planned: bool = found.get("is_planned", False)
        """Whether the previous process has exited on purpose."""
        self._is_exiting_on_purpose = False
        """Whether this process is about to exit on purpose."""
        self.has_loaded: bool = found.get("has_loaded", False)
        """Whether `note_load` was called in any process of the actor."""
        self.loss: str | None = found.get("loss")
        """Why answered calls could not be committed. None: there were none, or a caller has been told."""
        self.groups: list[str] = found.get("groups", [])
        """The ids of the placement groups that the latest `__init__` has made."""
        self._consecutive_restarts: int = 0
        """The number of consecutive restarts, this one included."""
        self.restarts_s: list[int] = []
        """When the actor has restarted, consecutively or not, for `raft-kv doctor`."""
        if self.is_restarted:
            self._consecutive_restarts = found.get("restarts", 0) + 1
            restarts_s = [*found.get("restarts_s", ()), int(time.time())]
            self.restarts_s = restarts_s[-TIMES_MAX:]
        # Count the previous process's death against each of its suspects, unless it has exited on purpose.
        suspects = {} if self.was_planned else found.get("suspects", {})
        deaths = found.get("deaths", {}) | {task_id: count + 1 for task_id, count in suspects.items()}
        self._deaths: dict[str, int] = dict(list(deaths.items())[-COUNTED_CALLS_MAX:])
        """The deaths counted against each call, by Ray's task id. A poison call stays here even after it has raised its
        error, because that answer may be lost, and Ray would then retry the call again."""
        self._assumed_deaths = 0 if suspects or self.was_planned else 1
        """The deaths to assume for a retried call that is not in `_deaths`. A call's first attempt is never noted as a
        suspect. So if the previous process has died without a suspect, that death counts against each retried call."""
        self._suspects: dict[ActorCall, _Suspect] = {}
        """The calls that a death now would count against. A call stays here until the next one begins, because
        committing the call or sending its result may still kill the process."""

    # -- the process --------------------------------------------------------------------------------------------------

    @property
    def pause_s(self) -> float:
        if self._consecutive_restarts <= QUICK_RESTARTS:
            return 0.0
        doublings = min(self._consecutive_restarts - QUICK_RESTARTS - 1, 32)  # bounded, or the power would overflow
        return min(PAUSE_S_MIN * 2.0**doublings, PAUSE_S_MAX)

    async def before_start(self, waiter: CallWaiter) -> None:
        """Counts this restart, and pauses after many consecutive restarts."""
        if self.is_restarted:
            self._save()
        if self.pause_s:
            LOG.warning(
                "the durable actor %s is in a crash loop, so this restart waits %g s: see the log of its earlier "
                "processes for the cause, and ray.kill the actor to end the loop",
                self._class_name,
                self.pause_s,
            )
            await waiter.wait(Latch(), self.pause_s)  # a sleep: nothing opens this latch

    def after_start(self, timers: Timers) -> None:
        """Sets a timer that ends the series of consecutive restarts, if this process lives for `STABLE_AFTER_S`."""

        async def note_stable(_: CallWaiter) -> None:
            self._note_stable()

        if self.is_restarted:
            timers.run_later(None, STABLE_AFTER_S, note_stable)

    def note_load(self) -> None:
        """Called after a start that would have rejected the state of another job. Later starts skip that check."""
        with self._lock:
            self.has_loaded = True
            self._save()

    def _note_stable(self) -> None:
        """Ends the series of restarts. Ray's retries have arrived by now, so no death is assumed for later calls, and
        an async actor notes no further suspects."""
        with self._lock:
            self._consecutive_restarts = 0
            self._assumed_deaths = 0
            self._calls_to_note = 0
            self._clear_ended_suspects()
            self._save()

    def note_groups(self, ids: list[str]) -> None:
        with self._lock:
            self.groups = ids.copy()
            self._save()

    def exit_as_planned(self) -> None:
        """Restarts the process, without counting a death against any call. calls/lifecycle.py calls this when the next
        object needs a new process, as when a discarded object has left threads."""
        with self._lock:
            self._is_exiting_on_purpose = True
            self._save()
        self._process.restart()

    # -- calls --------------------------------------------------------------------------------------------------------

    def before_body(self, call: ActorCall, method: str, *, has_progress: bool) -> DurableActorError | None:
        """Called in a restarted process, before the user's method runs. Notes the call as a suspect if it may be a
        retry. Returns an error instead if the call has killed too many processes, and must not run again.
        `has_progress`: whether a part of the call is committed."""
        self._calls_to_note -= 1
        task_id = self._process.call_id(method) if self._may_be_retry() else None  # None: the call is no suspect
        if task_id is None and not self._suspects:
            return None
        with self._lock:
            must_save = self._clear_ended_suspects()
            deaths = 0 if task_id is None else self._deaths.get(task_id, self._assumed_deaths)
            may_run = deaths < (ASYNC_DEATHS_MAX if self._is_async else DEATHS_MAX)
            if task_id is not None and may_run:
                call.on_progress = self._note_progress
                self._suspects[call] = _Suspect(task_id, deaths)
                must_save = True
            if must_save:
                self._save()
        if may_run:
            return None
        return _poison_call_error(call.name, deaths, has_progress=has_progress)

    def _may_be_retry(self) -> bool:
        if self._is_async:  # Ray does not say, but the retries are among the first calls
            return self._calls_to_note >= 0
        return self._process.is_retry()

    def _note_progress(self, call: ActorCall) -> None:
        """Resets the deaths of an open call, because a change of that call was committed. A long training loop may lose
        its node many times, and is no poison call as long as it makes progress."""
        with self._lock:
            suspect = self._suspects.get(call)
            if suspect is not None and suspect.deaths > 0:
                self._suspects[call] = _Suspect(suspect.task_id, deaths=0)
                self._deaths.pop(suspect.task_id, None)
                self._save()
        self.note_answer(call)

    def note_answer(self, call: ActorCall) -> None:
        """Called when a call is answered or has made progress. Shortens the next restart's pause to the minimum,
        because the actor does useful work between its crashes.

        If the previous process has exited on purpose, as after a failed commit, only a call that has committed
        something counts. With a full store, for example, reads still succeed while each write causes another
        restart."""
        if self._consecutive_restarts > QUICK_RESTARTS and (call.commit.has_part or not self.was_planned):
            with self._lock:
                self._consecutive_restarts = min(self._consecutive_restarts, QUICK_RESTARTS)
                self._save()

    def note_loss(self, cause: str) -> None:
        """Keeps the reason why write-behind has lost answered calls, for `take_loss` in this or a later process."""
        with self._lock:
            self.loss = cause[:CAUSE_LENGTH_MAX]
            self._save()

    def take_loss(self) -> str | None:
        """Returns the cause of a loss to one caller only."""
        with self._lock:
            cause, self.loss = self.loss, None
            if cause is not None:
                self._save()
        return cause

    def _clear_ended_suspects(self) -> bool:
        """Removes the suspects whose calls have ended, and returns whether there were any."""
        count_before = len(self._suspects)
        self._suspects = {call: suspect for call, suspect in self._suspects.items() if call.is_open}
        return len(self._suspects) < count_before

    def _save(self) -> None:
        history = {
            "restarts": self._consecutive_restarts,
            "restarts_s": self.restarts_s,
            "is_planned": self._is_exiting_on_purpose,
            "suspects": {suspect.task_id: suspect.deaths for suspect in self._suspects.values()},
            "deaths": self._deaths,
            "loss": self.loss,
            "has_loaded": self.has_loaded,
            "groups": self.groups,
        }
        self._process.write_history(json.dumps(history))


def _poison_call_error(name: str, deaths: int, *, has_progress: bool) -> DurableActorError:
    message = (
        f"the actor's process has died {deaths} times during this call of {name}, so the call was not run again, "
        f"and {'only its earlier progress is' if has_progress else 'none of its changes are'} saved: remove the cause, "
        "such as a lack of memory, and make a new call"
    )
    log_error("%s", message)
    return Interrupted(message) if has_progress else DurableActorError(message, outcome="not_done")
