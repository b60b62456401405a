"""One run of a scenario: what decides it, and how it ended."""

from __future__ import annotations

import inspect
import random
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors.errors import ConfigError, PeerFailed, SafetyViolation, StartTimeout
from raft_actors.faults.model.rules import ROLES
from raft_actors.faults.random_lists import ELECTION_S, Entry
from raft_actors.simulation.backends import without_real_stores
from raft_actors.simulation.member_failures import member_failure
from raft_actors.simulation.places import Place, deepest_place
from raft_actors.simulation.ray_calls import gate
from raft_actors.simulation.ray_calls.objects import origin_of
from raft_actors.simulation.simulation import Simulation, simulate

Scenario: TypeAlias = Callable[[Simulation[Any]], object]

SPARE_S: Final = 120
"""Virtual seconds that a run may take beyond its faults and the first run, which each kill of a task may repeat."""
FIRST_RUN_S: Final = 300
"""The default time limit of the first run. With the hour of `simulate`, a deadlock would take minutes to report."""
AFTERMATH_S: Final = 2 * ELECTION_S
"""How long a run with a user's rules and with faults outlasts its scenario, which may not wait for any election."""
ALSO_FAILURES: Final = ("Failed", "CancelledError")
"""The errors of pytest and asyncio that fail a test, although they are no `Exception`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """Everything that decides a run."""

    scenario: Scenario
    seed: int
    options: Mapping[str, Any]
    """The arguments of `simulate`, except the seed."""
    faults: Sequence[Entry] = ()
    calm_s: float | None = None
    """How long the run without faults took, once that is known."""

    @property
    def has_rules(self) -> bool:
        """Whether Raft is under test, with a user's rules."""
        return self.options.get("rules") is not None

    @property
    def has_aftermath(self) -> bool:
        return self.has_rules and bool(self.faults)

    @property
    def arguments(self) -> dict[str, Any]:
        """All arguments of `simulate`."""
        arguments = {"seed": self.seed, **self.options}
        if self.calm_s is None:
            arguments.setdefault("time_limit_s", FIRST_RUN_S)
        else:
            work_s = self.calm_s * (1 + sum(each[2] == "kill" and each[3] not in ROLES for each in self.faults))
            arguments.setdefault("time_limit_s", round(work_s + sum(each[1] for each in self.faults)) + SPARE_S)
        return arguments

    def run(self, record_dir: str | None = None, *, is_exact: bool = False) -> TrialResult:
        """Does what the code of a `Counterexample` does. Raises what `simulate` raises, and Ctrl-C.

        Raises `ConfigError` if some of the scenario's code has escaped the simulation, since no fault could hit that.
        `is_exact` is that of `Variables`.
        """
        outer_state = random.getstate()
        try:
            random.seed(self.seed)
            seeded_state = random.getstate()
            result = self._simulate(record_dir, is_exact)
            variables, tasks = result.sim._ray.variables, result.sim._tasks
            killed = [each for each in sorted(variables.suspects) if tasks[each].processes[1:]]
            if is_exact:
                variables.require_unchanged_closures(killed)
            elif killed:  # another task may have made the change
                self.run(is_exact=True)
            return result._replace(has_drawn=random.getstate() != seeded_state)
        finally:
            random.setstate(outer_state)

    def _simulate(self, record_dir: str | None, is_exact: bool) -> TrialResult:
        try:
            sim = simulate(**self.arguments, record_dir=record_dir)
        except (SafetyViolation, StartTimeout) as failure:
            failure.add_note(f"This happened before the scenario began, in simulate(seed={self.seed}, ...).")
            raise
        sim._ray.variables.is_exact = is_exact
        if self.faults:
            sim.faults._play_random(self.faults)
        error, began_s, ended_s = None, sim.now_s, 0.0
        gate.install()
        try:
            with without_real_stores(sim._time.note_misuse), sim:
                try:
                    _reject_unstarted(self.scenario(sim), sim)
                    if self.has_aftermath:
                        sim.sleep(AFTERMATH_S)
                finally:
                    ended_s = sim.now_s
        except BaseException as failure:
            if not (isinstance(failure, Exception) or type(failure).__name__ in ALSO_FAILURES):
                raise
            error = failure
        if (misuse := sim._time.misuse) is not None:
            raise ConfigError(f"the scenario cannot be explored: {misuse}") from misuse
        # Unsafe rules also make the members' states differ, which is then not the state machine's fault.
        stopped = None if error is None or isinstance(error, SafetyViolation) else member_failure(sim._world)
        return TrialResult(self, sim, began_s, ended_s, error, stopped)


class TrialResult(NamedTuple):
    """A trial that has run."""

    trial: Trial
    sim: Simulation[Any]
    began_s: float
    """When the scenario began, as `sim.now_s`. The times of the faults and of the story count from then."""
    ended_s: float
    """When the scenario returned or raised."""
    error: BaseException | None
    """What the `with` block has raised; None if the scenario has passed."""
    member_failure: PeerFailed | None
    has_drawn: bool = False
    """Whether the run has used the module `random`."""

    @property
    def symptom(self) -> tuple[type[BaseException], Place | None] | None:
        """What two runs must share to count as the same failure. Messages may differ, as they hold values and times.

        A stopped member is the failure, whether the scenario then passes its checks, fails them or hangs.
        """
        if self.error is None:
            return None
        error, place = origin(self.member_failure or self.error)
        return type(error), place


def _reject_unstarted(returned: object, sim: Simulation[Any]) -> None:
    if inspect.iscoroutine(returned):
        returned.close()  # or Python would warn that it was never awaited
    if inspect.iscoroutine(returned) or inspect.isgenerator(returned) or inspect.isasyncgen(returned):
        advice = "pass a coroutine to sim.gather, and iterate over a generator"
        sim._time.note_misuse(ConfigError(f"it returns {returned!r:.80}, whose body has not run: {advice}"))


def origin(error: BaseException) -> tuple[BaseException, Place | None]:
    """Returns the error itself, or the first in a task group's, or the remote call's behind Ray's, with its line."""
    if (remote := origin_of(error)) is not None:
        cause, place = remote
        return origin(cause)[0], place or _deepest_place(error)
    return origin(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else (error, _deepest_place(error))


def _deepest_place(error: BaseException) -> Place | None:
    """If we only pass on the error of a user's state machine, the line in that class is the deepest."""
    frames = list(traceback.walk_tb(error.__traceback__))
    if type(error).__module__.startswith("raft_actors") and error.__cause__ is not None:
        frames += traceback.walk_tb(error.__cause__.__traceback__)
    return deepest_place(frames[::-1])
