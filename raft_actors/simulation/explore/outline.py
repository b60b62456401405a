"""The first run of a scenario has no faults. It shows where the later runs can aim theirs."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, cast

from raft_actors.errors import ConfigError
from raft_actors.faults.random_lists import Write
from raft_actors.protocol.client_messages import decode_query
from raft_actors.recording.schema import SKEW_CLOCK, Row
from raft_actors.simulation.explore.machine_check import AppliedCommands
from raft_actors.simulation.explore.outside import OutsideChanges
from raft_actors.simulation.explore.stalls import STALL_LEAD_US, StallPoint
from raft_actors.simulation.explore.trial import Trial, TrialResult
from raft_actors.simulation.places import Place
from raft_actors.simulation.simulation import Simulation


@dataclass(slots=True)
class Outline:
    """The part of a scenario that faults can hit: up to its first `heal`, or else its end."""

    length_s: float = 0.0
    members: int = 0
    clients: list[str] = field(default_factory=list)
    """The labels, with those of the tasks. Ray's tasks and actors count only if they have called the store."""
    tasks: list[str] = field(default_factory=list)
    ray_tasks: set[str] = field(default_factory=set)
    """The tasks and actors with `@ray.remote`, whose death may end a job."""
    writes: list[Write] = field(default_factory=list)
    crash_points: dict[tuple[int, str], object] = field(default_factory=dict)
    """The line of code at each point that `explore` defines, by its microsecond and task."""
    missed_crash_points: dict[str, Place | None] = field(default_factory=dict)
    """By task: a line that changes the outside world, in a turn with two such changes."""
    unreadable: type | None = None
    """The class of a part of the outside world whose changes cannot be seen."""
    unwaiting_tasks: set[str] = field(default_factory=set)
    """The tasks that have changed a file, or begun a write without blocking. No kill could precede their next step."""
    has_calls: bool = False
    has_begun_task: bool = False
    has_task_calls: bool = False
    task_methods: set[str] = field(default_factory=set)
    """How tasks have called the store, such as "submit", even after `heal`. "reply" means a remote call's end."""
    has_stale_reads: bool = False
    stall_points: list[StallPoint] = field(default_factory=list)


class _Watcher:
    """Fills an outline while the scenario runs."""

    def __init__(self, sim: Simulation[Any], outline: Outline) -> None:
        self._sim = sim
        self._outline = outline
        self._began_us = sim._time.now_us
        self._is_done = False
        sim._injector.on_heal = self.finish
        sim._recorder.on_client_call = self._note_call
        sim._recorder.on_operation_end = self._note_operation
        sim._time.on_process_start = self._note_start
        sim._ray.on_reply = self._note_reply
        self._outside = OutsideChanges(sim._ray.outside, sim._time.note_misuse)
        sim._time.on_turn_begin, sim._time.on_turn_end = self._outside.begin_turn, self._note_turn
        sim._time.on_first_turn = self._outside.follow
        self._callers: set[str] = set()
        self._effects: object = (0, None)

    @property
    def _elapsed_us(self) -> int:
        return self._sim._time.now_us - self._began_us

    def _note_start(self, task: str) -> None:
        if not self._is_done:  # a pause at the very microsecond would not yet find the task
            self._outline.stall_points.append(StallPoint(self._elapsed_us + 1, task))

    def _note_crash_point(self, label: str, line: object = None, ago_us: int = 0) -> None:
        """Runs as an event at that moment, to see whether a kill would find anything to end."""
        if not self._is_done and not (task := self._sim._tasks[label]).has_ended and task.process.is_alive:
            line = line or (task.process.waiting_place(), *dict.fromkeys(task.process.loop.waiting_places()))
            self._outline.crash_points[self._elapsed_us - ago_us, label] = line

    def _note_turn(self, task: str) -> None:
        self._outside.check()
        places = self._outside.places
        if self._outside.has_used_files:
            self._sim._unwaiting_tasks.add(task)
        if not self._is_done and len(places) > 1:
            self._outline.missed_crash_points.setdefault(task, places[0] or places[1])
        if (effects := (self._sim._ray.call_count, self._outside.state)) != self._effects or places:
            self._effects = effects
            self._sim._time.after(1, self._note_crash_point, task)

    def _note_reply(self, callee: str, caller: str, name: str, delay_us: int) -> None:
        if not self._is_done:  # a Ray program need not call the store
            self._outline.has_calls = True
            self._outline.task_methods.add("reply")
            line = callee.rpartition("-")[0], name
            for after_us, *point in ((1, callee, line), (1, caller), (delay_us + 1, callee, line)):
                self._sim._time.after(after_us, self._note_crash_point, *point)
            self._outline.stall_points.append(StallPoint(self._elapsed_us + 1, caller))

    def _note_operation(self, row: Row) -> None:
        """A task that is paused while an answer is on its way stalls between that call and its next line."""
        if not self._is_done and row["client"] in self._sim._tasks:
            took_us = self._sim._time.now_us - cast("int", row["t_invoke"]) // 1000
            at_us = self._elapsed_us - min(took_us // 2, STALL_LEAD_US)
            self._outline.stall_points.append(StallPoint(at_us, str(row["client"])))

    def _note_call(self, client: str, method: str, data: bytes) -> None:
        is_task = self._sim._time.calling_task is not None
        if is_task:
            self._outline.task_methods.add(method)
        if self._is_done:
            return
        self._callers.add(client)
        self._outline.has_task_calls |= is_task
        self._outline.has_calls = True
        if method == "submit":
            self._outline.writes.append(Write(self._elapsed_us, client))
            for ago_us in (2, 0) if is_task else ():  # before the request has left, and afterwards
                self._sim._time.after(1, self._note_crash_point, client, None, ago_us)
        elif method == "query" and decode_query(data).consistency == "stale":
            self._outline.has_stale_reads = True

    def finish(self) -> None:
        if self._is_done:
            return
        self._is_done = True
        self._outside.stop()
        sim, outline = self._sim, self._outline
        outline.length_s = sim.now_s - self._began_us / 1e6
        outline.members = len(sim._world.genesis.configuration.members)
        silent = {label for label, task in sim._tasks.items() if task.is_remote} - self._callers
        outline.clients = [label for label in sim._recorder.clients if label not in silent]
        outline.tasks = list(map(str, sim._tasks))
        outline.ray_tasks = {str(label) for label, task in sim._tasks.items() if not task.is_plain}
        outline.unreadable, outline.unwaiting_tasks = self._outside.unreadable, set(sim._unwaiting_tasks)
        outline.has_begun_task = any(task.has_begun for task in sim._tasks.values())


def first_run(calm: Trial, applied: AppliedCommands) -> tuple[TrialResult, Outline]:
    """Also fills `applied`. Raises `ConfigError` if the scenario injects faults, or leaves them no target."""
    outline = Outline()

    def observed(sim: Simulation[Any]) -> object:
        watcher = _Watcher(sim, outline)
        applied.listen(sim._world)
        try:
            return calm.scenario(sim)
        finally:
            watcher.finish()

    result = replace(calm, scenario=observed).run(is_exact=True)
    if any(row["kind"] != SKEW_CLOCK for row in result.sim.faults.faults()) or result.sim._injector.list_count:
        raise ConfigError(
            "the scenario injects faults itself, which explore could neither vary nor shrink: remove those calls, "
            "except sim.faults.heal() and skew_clock, or run the scenario with raft_actors.simulate"
        )
    if result.error is None:
        _require_targets(outline, result.sim)
        if calm.has_rules and not outline.writes:
            raise ConfigError(
                "the scenario writes nothing before it ends or calls heal(), so the members' logs would never differ, "
                "and most unsafe rules would pass: make several writes first"
            )
    return result._replace(trial=calm), outline


def _require_targets(outline: Outline, sim: Simulation[Any]) -> None:
    if outline.length_s == 0:
        raise ConfigError(
            "no virtual time passes before the scenario ends or calls heal(), so no fault could hit it: call the store "
            "or sim.gather first, and sim.faults.heal() only before the final checks"
        )
    if not outline.has_calls:
        raise ConfigError(
            "no simulated client makes a call before the scenario ends or calls heal(), so no fault could hit one: get "
            "the clients from sim.connect, or run the code that calls kv.connect with sim.task"
        )
    if outline.tasks and not outline.has_begun_task:
        raise ConfigError(
            "no task has begun before the scenario ends or calls heal(), so no fault could hit one: wait for the tasks "
            "with sim.gather or sim.sleep first, and start a task that only checks the result after heal()"
        )
    if "submit" in outline.task_methods and not outline.has_task_calls:
        raise ConfigError(
            "tasks write to the store, but no task calls it before heal(), so no fault could hit their calls: start "
            "the tasks and wait for them with sim.gather or sim.sleep first, and call sim.faults.heal() only before "
            "the final checks; if a final check has to write, make it with sim.connect"
        )
    has_ray_processes = any(task.is_remote for task in sim._tasks.values())
    if has_ray_processes and not outline.task_methods:
        raise ConfigError(
            "the scenario starts Ray tasks or actors, but none of their calls ends before the scenario ends or calls "
            "heal(), so no fault could hit one: wait for them with ray.get in the driver, wait for the driver with "
            "sim.gather, and call sim.faults.heal() only before the final checks"
        )
    sim._ray.variables.require_unchanged_closures(outline.tasks)
    if (kind := outline.unreadable) is not None and outline.tasks:
        raise ConfigError(
            f"an object of sim.outside is or holds a {kind.__module__}.{kind.__qualname__}, whose changes explore "
            "cannot see, so no kill would follow them: let a list or a dict stand for it, or wrap it in a class whose "
            "__getstate__ returns its content"
        )
    for task, place in outline.missed_crash_points.items():
        if not (sim._ray.batch_writes and task in outline.unwaiting_tasks):
            raise ConfigError(  # for an unwaiting task, the run with `batch_writes=False` decides
                f"the task {task!r} changes the outside world twice without waiting, near {place}, so no kill could "
                "come between the changes: call time.sleep(0) after the first. If they are one atomic step, run in "
                "another thread or after flock(), or hold a lock or an SQLite transaction, make both in a method of "
                "an object that you pass to sim.outside instead. Files and SQLite databases belong to the outside world"
            )
