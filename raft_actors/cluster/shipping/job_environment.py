"""Keeps a start independent of the runtime environment of the caller's job.

Ray gives each task and actor its creator's runtime environment, with no way to opt out. That environment may end with
the job, or may never work: under `uv run`, for example, Ray builds the project's environment again for its workers. So
if the job has an environment, a *helper process* creates what a start needs (`call_outside_job`). The helper is a
short-lived driver without an environment, in the folder `/`. Other calls create their tasks in the job, and name its
environment if those tasks do not run (`environment_advice`).

The caller writes one pickled request to the helper's stdin. The helper (`main`) answers with lines of pickled messages:

    {"installing": SENTENCE, "extra_s": 12.5}    progress; `extra_s` moves the caller's deadline
    {"result": VALUE} or {"error": EXCEPTION}    the last line
"""

from __future__ import annotations

import copy
import os
import pickle
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

import cloudpickle
import ray

from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.shipping.packages import packages_of
from raft_actors.common.failures import last_line
from raft_actors.errors import RaftActorsError
from raft_actors.network import ray_internals
from raft_actors.network.actors import inherited_environment
from raft_actors.network.head import check_head, note_change
from raft_actors.network.names import NAMESPACE

PROGRAM: Final = f"import sys; sys.path += sys.argv[1:]; from {__name__} import main; main()"
"""The helper process. Its arguments are the folders of our packages, which only the caller's `sys.path` may name."""
MESSAGE: Final = re.compile(rb"\nraft-actors: ([0-9a-f]+)\n")
"""A message from the helper process. Ray may print other lines."""
POLL_S: Final = 0.1


def environment_advice() -> str:
    """Returns a clause for the message that a task or an actor of this job has not run. It is empty unless the job has
    an environment that Ray must set up. It names no values, which may be credentials."""
    fields = sorted(each for each in inherited_environment().keys() - {"env_vars", "config"} if each[0] != "_")
    if not fields:
        return ""
    return (
        f"; this step runs in the job's runtime environment ({', '.join(fields)}), which Ray may be unable to set up: "
        "check that a task of this job runs, and under `uv run` set RAY_ENABLE_UV_RUN_RUNTIME_ENV=0"
    )


def call_outside_job[T](
    call: Callable[[Deadline, Callable[[str], None]], T],
    deadline: Deadline,
    *,
    timed_out: Callable[[str], RaftActorsError],
    failed: Callable[[str], RaftActorsError],
    report: Callable[[str], None] = lambda _: None,
    timeout_s_min: float = 0.0,
) -> T:
    """Returns `call(deadline, report)`, whose tasks and actors inherit no runtime environment from this job.

    The helper process has our packages, but none of the user's. It gets at least `timeout_s_min` seconds. Raises what
    `call` raises; `timed_out(what Ray is installing, or "")`; or `failed(why)` if the helper process crashes.
    """
    if not inherited_environment():
        return call(deadline, report)
    note_change()
    deadline_min_s = time.monotonic() + timeout_s_min
    helpers_deadline = copy.copy(deadline)  # all processes of a machine share the monotonic clock
    helpers_deadline.at_s = max(deadline.at_s, deadline_min_s)
    helper = _start_helper((ray.get_runtime_context().gcs_address, call, helpers_deadline))
    answer: dict[str, Any] = {}
    errors = None  # the helper's stderr, once the helper has exited
    seen = 0  # how many messages were handled; each `output` repeats the earlier ones
    with helper, ExitStack() as clean_up:
        clean_up.callback(helper.kill)
        # Ray takes a while to leave a driver. That must neither delay the caller, nor turn a result into a timeout.
        while errors is None and answer.keys().isdisjoint({"result", "error"}):
            check_head()
            if time.monotonic() > max(deadline.at_s, deadline_min_s):
                raise timed_out(answer.get("installing", ""))
            try:
                output, errors = helper.communicate(timeout=POLL_S)
            except subprocess.TimeoutExpired as running:
                output = running.output or b""
            for message in MESSAGE.findall(output)[seen:]:
                answer, seen = pickle.loads(bytes.fromhex(message.decode())), seen + 1
                if "installing" in answer:
                    deadline.at_s += answer["extra_s"]
                    report(answer["installing"])
    if "error" in answer:
        raise answer["error"]
    if "result" not in answer:
        why = last_line((errors or b"").decode(errors="replace"))
        raise failed(why or f"a helper process exited with code {helper.returncode}")
    result: T = answer["result"]
    return result


def _start_helper(request: object) -> subprocess.Popen[bytes]:
    folders = {os.path.dirname(package.path) for package in packages_of(for_buckets=False)}
    with tempfile.TemporaryFile() as stdin:
        stdin.write(cloudpickle.dumps(request))
        stdin.seek(0)
        return subprocess.Popen(
            [sys.executable, "-c", PROGRAM, *sorted(folders)],
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd="/",
            env=ray_internals.without_runtime_env(os.environ),
        )


def main() -> None:
    """Runs the helper process: reads a request from stdin, and writes its progress and its result to stdout."""
    address, call, deadline = pickle.load(sys.stdin.buffer)
    at_s = deadline.at_s

    def report(sentence: str) -> None:
        nonlocal at_s
        _send(installing=sentence, extra_s=deadline.at_s - at_s if deadline.is_default else 0)
        at_s = deadline.at_s

    ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, logging_level="ERROR")
    try:
        _send(result=call(deadline, report))
    except RaftActorsError as error:
        _send(error=error)


def _send(**message: object) -> None:
    sys.stdout.write(f"\nraft-actors: {pickle.dumps(message).hex()}\n")
    sys.stdout.flush()
