"""The driver process of one run: it joins Ray as a new job, creates the actor, and calls the scenario.

runs.py starts this process, and the two exchange a `RunOrder` and a `ScenarioEnding` as files. When stdin is
closed, because the time is up or the test's process has died, this process notes where the scenario waits, and exits.
"""

from __future__ import annotations

import asyncio
import inspect
import io
import os
import pickle
import re
import sys
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import ray
from ray import cloudpickle
from ray.actor import ActorHandle
from ray.exceptions import RayActorError, RayError

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.addons.durable_actors.survival.probe import ask_monitor, attach_probe, monitor_of_job
from raft_actors.addons.durable_actors.survival.values import outline
from raft_actors.addons.durable_actors.wrapping.wrappers import instance_of
from raft_actors.errors import RaftActorsError
from raft_actors.kv.errors import Interrupted
from raft_actors.network import local_ray_internals
from raft_actors.network.actors import head_timeout, runtime_context
from raft_actors.network.head import ask_head

OUTLINE_S: Final = 20.0
OUTLINE_OF_BUSY_ACTOR_S: Final = 1.0
"""The scenario may have left a call open that never ends."""
RETRY_ADVICE: Final = (
    "Ray repeats a call after a crash only if neither max_restarts nor max_task_retries is 0. A call with "
    "retry_exceptions needs a max_task_retries of its own."
)
CRASH_REPORT: Final = re.compile(r"A worker died or was killed|Task \S+ failed\. There are \w+ retries remaining")


@dataclass(frozen=True, slots=True, kw_only=True)
class CrashTestCase:
    """What the user has asked to test. `assert_survives_crashes` describes the fields."""

    cls: type
    scenario: Callable[[Any], Any]
    args: Sequence[Any] | Callable[[], Sequence[Any]]
    kwargs: Mapping[str, Any]
    options: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOrder:
    """What the driver process is to do."""

    address: str
    namespace: str
    runtime_env: dict[str, Any]
    case: bytes
    """The pickled `CrashTestCase`. It is loaded inside the job, because the user's modules may use a store at once."""
    is_plain: bool


@dataclass(slots=True)
class ScenarioEnding:
    """How the scenario has ended."""

    kind: Literal["returned", "raised", "interrupted", "hung"]
    result: Any = None
    trace: str = ""
    """The traceback of the exception, or the lines in which the scenario hangs."""
    attributes: dict[str, str] | None = None
    """The actor's `outline` after the scenario. None: the actor did not answer."""


def main(folder: str) -> None:
    order: RunOrder = pickle.loads(Path(folder, "order").read_bytes())
    threading.Thread(target=_exit_with_the_test, args=(folder,), daemon=True).start()
    try:
        with local_ray_internals.reports_hidden(lambda report: CRASH_REPORT.search(report) is not None):
            ending = _dumps(_run(order))
    except Exception:
        ending = _dumps(ScenarioEnding("raised", trace=traceback.format_exc()))
    _exit(folder, ending)


def _run(order: RunOrder) -> ScenarioEnding:
    ray.init(
        address=order.address,
        namespace=order.namespace,
        runtime_env=order.runtime_env or None,
        job_config=actor_internals.job_with_import_path(_added_import_path()),
        logging_level="ERROR",
    )
    ask_monitor("job", runtime_context().get_job_id())
    case: CrashTestCase = pickle.loads(order.case)
    factory: Any = ray.remote(**case.options)(case.cls) if case.options else ray.remote(case.cls)
    attach_probe(actor_internals.class_and_options(factory)[0], is_plain=order.is_plain)
    args = case.args() if callable(case.args) else case.args
    with head_timeout():
        actor = ask_head(lambda: factory.remote(*args, **case.kwargs), once=True)
    ending = _play(case.scenario, actor)
    ask_monitor("scenario_end")
    _inspect(actor, ending)
    return ending


def _inspect(actor: Any, ending: ScenarioEnding) -> None:
    """Asks the actor for an outline of its attributes, and adds that to `ending`.

    A crash may have come after the scenario's last answer, so this function first waits for the restart. Then:

    - The actor answers with its outline: the normal case.
    - The actor could not load its state, is still starting, or its constructor has failed: a scenario that has
      returned now counts as having raised.
    - The actor does not answer for another reason, as when the scenario has killed it or left it busy: the run has no
      outline, which is no failure."""
    asked = actor_internals.call_function(actor, _outline_of_actor)
    while (notes := ray.get(monitor_of_job().notes.remote(with_points=False))).is_starting:
        if ray.wait([asked], timeout=0.2)[0]:
            break
    try:
        ending.attributes = ray.get(asked, timeout=OUTLINE_OF_BUSY_ACTOR_S if notes.open_calls else OUTLINE_S)
        problem = "it could not load its state" if ending.attributes is None else None
    except RayError as failure:
        problem = str(failure) if notes.is_starting or getattr(failure, "actor_init_failed", False) else None
    if problem is not None and ending.kind == "returned":
        ending.kind, ending.trace = "raised", f"The scenario has returned, but the actor has not started: {problem}"


def _added_import_path() -> list[str]:
    """Returns the folders that are not Python's own, such as the one that pytest adds for the test's module."""
    own = tuple(os.path.join(prefix, "lib") for prefix in (sys.prefix, sys.base_prefix))
    return [os.path.abspath(folder) for folder in sys.path if not folder.startswith(own)]


def _play(scenario: Callable[[Any], Any], actor: Any) -> ScenarioEnding:
    try:
        result = scenario(actor)
        return ScenarioEnding("returned", asyncio.run(result) if inspect.iscoroutine(result) else result)
    except BaseException as failure:  # `pytest.fail` raises no `Exception`
        trace = "The scenario has raised:\n" + _users_lines(traceback.extract_tb(failure.__traceback__))
        # Ray's error would also list each of our own frames in the actor.
        cause = getattr(failure, "cause", None) if isinstance(failure, RaftActorsError) else None
        trace += "".join(traceback.format_exception_only(cause or failure))
        if isinstance(failure, RayActorError):
            trace += RETRY_ADVICE
        return ScenarioEnding("interrupted" if isinstance(failure, Interrupted) else "raised", trace=trace)


def _users_lines(frames: traceback.StackSummary) -> str:
    hidden = __file__, "<string>", os.path.dirname(ray.__file__) + os.sep
    return "".join(traceback.format_list([frame for frame in frames if not frame.filename.startswith(hidden)]))


def _outline_of_actor(facade: object) -> dict[str, str] | None:
    """Runs in the actor. `facade`: the object that Ray has created. None: a durable actor has no loaded state."""
    if (instance := instance_of(facade)) is None:  # a run of the plain class
        return outline(facade)
    return None if instance.live is None else outline(instance.live.actor)


class _ValuePickler(cloudpickle.CloudPickler):  # type: ignore[misc]
    def persistent_id(self, value: object) -> None:
        if isinstance(value, ray.ObjectRef | ray.ObjectRefGenerator | ActorHandle):
            raise TypeError(f"an {type(value).__name__} cannot enter or leave a run")


def dumps(value: object) -> bytes:
    """Pickles what enters or leaves a run. An actor from outside the run would use the real store."""
    with io.BytesIO() as file:
        _ValuePickler(file).dump(value)
        return file.getvalue()


def _dumps(ending: ScenarioEnding) -> bytes:
    try:
        return dumps(ending)
    except Exception as failure:  # the user's objects may raise anything
        text = f"The scenario's result cannot be pickled ({failure}): return values, as from ray.get."
        return dumps(ScenarioEnding("raised", trace=text))


def _exit_with_the_test(folder: str) -> None:
    os.read(0, 1)  # nothing is ever written to stdin, so this returns when stdin is closed
    _exit(folder, _dumps(ScenarioEnding("hung", trace=_users_lines(cpython.stack_of(threading.main_thread())))))


def _exit(folder: str, ending: bytes) -> None:
    """Does not wait for the scenario's threads. Ray ends the job when it sees that the driver is gone."""
    try:
        (draft := Path(folder, str(threading.get_ident()))).write_bytes(ending)
        draft.replace(Path(folder, "ending"))
        sys.stdout.flush()
    finally:
        os._exit(0)
