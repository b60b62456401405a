"""The function of `Simulation.task` is a *job*: if a kill ends it, it is submitted again, as an operator would do."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from raft_actors.simulation.ray_calls.objects import origin_of
from raft_actors.simulation.tasks.retries import USED_UP
from raft_actors.simulation.tasks.task import SimulatedTask

JOB_RUNS_MAX: Final = 3


async def run_job(task: SimulatedTask, delay_s: float, *, at_most_once: bool) -> Any:
    """Returns the result of the last run, or None for a job that a kill has ended and that must not run again."""
    for _ in range(JOB_RUNS_MAX - 1):
        try:
            return await task.result()
        except Exception as error:
            if not _is_due_to_a_kill(error):
                raise
            sequel = "and is not submitted again" if at_most_once else "so the job is submitted again"
            task.process.ray.on_death(task.process.label, f"ends with {type(error).__name__}, {sequel}")
        task.lose_process()
        if at_most_once:
            return None
        await asyncio.sleep(delay_s)
        task.submit_again()
    return await task.result()


def _is_due_to_a_kill(error: BaseException) -> bool:
    if (remote := origin_of(error)) is not None:
        return _is_due_to_a_kill(remote[0])
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_due_to_a_kill, error.exceptions))
    return any(note.endswith(USED_UP) for note in getattr(error, "__notes__", ()))
