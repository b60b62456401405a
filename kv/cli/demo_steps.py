"""How a step of the demo waits, and how the step fails.

The demo has no time limit, because an overloaded machine is many times slower than a quiet one. A step waits for as
long as it makes progress, and a failure looks like this:

    Error: The demo failed while killing a durable actor: 133 of 200 calls are still open, and none has ended in 600 s.
    This machine is overloaded (load average 40 on 2 cores). Stop other programs, and run the demo again.
"""

from __future__ import annotations

import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Final

import click

from raft_actors.common.process import repeating
from raft_actors.errors import ConfigError, RaftActorsError
from raft_actors.kv.cli.options import say

STALL_S: Final = 600.0
"""Seconds without any progress after which a step gives up."""
REMINDER_S: Final = 15.0
"""Seconds between two lines that say that a step is still running."""


class NotInTime(RaftActorsError, TimeoutError):
    """Something did not happen in time. The message says what."""


@contextmanager
def step(doing: str, *, shows_progress: bool = False, command: str = "demo") -> Iterator[None]:
    """Runs one step, such as "loading the data". Turns any exception into a `ClickException` that names the step.

    A slow step prints that it is still running, unless the step `shows_progress` itself. The message calls the
    program by the name `command`, because the fault experiments of `raft-kv bench` have such steps too.
    """
    from ray.exceptions import RayError

    began_s = time.monotonic()

    def remind() -> None:
        say(f"Still {doing}, after {time.monotonic() - began_s:.0f} s.")

    try:
        with nullcontext() if shows_progress else repeating(remind, every_s=REMINDER_S, thread_name="demo-step"):
            yield
    except Exception as failure:
        if not isinstance(failure, RaftActorsError | RayError | OSError | click.ClickException):
            traceback.print_exception(failure)  # probably a bug, whose message alone says little
        cause = str(failure).strip().rstrip(".") or type(failure).__name__
        raise click.ClickException(
            f"The {command} failed while {doing}: {cause}.\n{_advice(failure, command)}"
        ) from failure


def _advice(failure: Exception, command: str) -> str:
    from raft_actors.cluster.caller.first_write import overload
    from raft_actors.kv.cli.ray_connection import NoRay

    if isinstance(failure, NoRay | ConfigError):  # the message says what to correct
        return f"Correct that, and run the {command} again."
    if isinstance(failure, OSError) and failure.filename is not None:
        return f"Run the {command} again with a --data-dir and a --record-dir that are writable and have free space."
    if isinstance(failure, TimeoutError) and (sentence := overload()) is not None:
        return f"{sentence}. Stop other programs, and run the {command} again."
    return (
        f"Fix that cause, and run the {command} again. If the cause is unclear, see Ray's logs, by default in "
        "/tmp/ray/session_latest/logs."
    )


def results_of(calls: Sequence[Any]) -> list[Any]:
    """Like `ray.get`. Raises `NotInTime` only if no further call ends within `STALL_S`."""
    import ray

    open_calls = list(calls)
    while open_calls:
        ended, open_calls = ray.wait(open_calls, timeout=STALL_S)
        if not ended:
            raise NotInTime(
                f"{len(open_calls)} of {len(calls)} calls are still open, and none has ended in {STALL_S:.0f} s"
            )
    results: list[Any] = ray.get(list(calls))
    return results
