"""`kv.testing.assert_survives_crashes`, with which a user's test checks that a durable actor survives being killed.

This file checks the arguments, and pickles the class and the scenario for the runs' processes. verdict.py then chooses
the runs and compares their results, and runs.py makes each run as a Ray job.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from ray import cloudpickle

from raft_actors.addons.durable_actors.calls.methods import WRAPPED
from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.addons.durable_actors.process.ray_process import is_actor_factory
from raft_actors.addons.durable_actors.store import Config
from raft_actors.addons.durable_actors.survival.driver import CrashTestCase, dumps
from raft_actors.addons.durable_actors.survival.failure import CrashTestFailed
from raft_actors.addons.durable_actors.survival.runs import scenario_runner
from raft_actors.addons.durable_actors.survival.verdict import CrashTest, sample_points
from raft_actors.addons.durable_actors.wrapping.wrappers import SETTINGS
from raft_actors.backends import crash_test_store
from raft_actors.client.timeouts import limit_s
from raft_actors.common.checks import checked, number
from raft_actors.common.signatures import annotation_advice
from raft_actors.errors import ConfigError

_RUN_LIMIT: Final = number("seconds above 0, or None for no limit", lambda s: s > 0)


def _check_args(name: str, args: object) -> object:
    if not (callable(args) or isinstance(args, tuple | list)):
        raise ConfigError(f"{name} is no tuple, list or function: pass the constructor's arguments as in args=(5,)")
    return args


@checked(args=_check_args, timeout_s=_RUN_LIMIT, start_timeout_s=_RUN_LIMIT)
def assert_survives_crashes(
    actor_class: Any,
    scenario: Callable[[Any], Any],
    *,
    args: Sequence[Any] | Callable[[], Sequence[Any]] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
    allow_interrupted: bool = False,
    compare_with_plain: bool = True,
    max_crashes: int | None = 20,
    seed: int = 0,
    timeout_s: float | None = 60.0,
    start_timeout_s: float | None = 240.0,
    config: Config | None = None,
    on_progress: Callable[[str], object] | None = None,
) -> list[str]:
    """Checks that a scenario gets the same result from a durable actor, wherever the actor's process is killed.

    The scenario runs on the plain class, then on the durable class, and then once for each crash point: before and
    after each commit, and at the end of each call that commits nothing. Ray restarts the actor in a new process.
    A class with `write_behind_s` is tested with write-behind off.

    Each run is a Ray job with its own process and namespace, in which every store name means an empty test store. The
    function uses the Ray cluster that this process is connected to, or else starts a local one. It removes the store
    and all actors of the runs. If this process is killed, the next crash test on that cluster removes the store.

    - The scenario's return values are compared like `==`, with three differences: types must match, NaN equals NaN, and
      arrays and objects without `__eq__` are compared by content. Round floats whose last digits may vary.
    - The scenario runs in another process, with your import path and your job's runtime environment. Patches of the
      test's process do not apply there. You cannot pass an actor handle or `ObjectRef` into a run, or return one. If
      the constructor needs a handle, create it in a function, as in `args=lambda: (Helper.remote(),)`.
    - Only the given actor is killed. Durable actors that it creates stay durable, even in the run on the plain class.
    - Overlapping calls are grouped into different commits in each run, so a run may end before its crash point. Such a
      run has no crash, and the progress output says so. The test fails if no run with a crash could be compared.
    - `kv.start` in a run connects to the test's store. If it passes new limits, the run is repeated on a store with
      those. `kv.shutdown` does nothing. Backups, restores, recoveries and `kv.admin.delete_archive` raise
      `ConfigError`.
    - What is not isolated: files, buckets, other services, and an actor that your code looks up with an explicit
      `namespace=`.
    - Detached actors and placement groups of a run are removed. A detached actor without a name cannot be removed, so
      the test raises `ConfigError` if one is still alive.

    Args:
        actor_class: A class with `@kv.durable`, with or without `@ray.remote`.
        scenario: A sync or async function that takes the actor's handle, and returns what it has seen. The result must
            be the same in each run, and must not depend on the order of overlapping calls.
        args: The constructor's arguments. Or a function that returns them in each run, and may create other actors.
        kwargs: The constructor's keyword arguments.
        options: Ray's options for the actor, such as `max_concurrency`. `namespace` and `lifetime` are ignored.
            With `across_jobs=True`, the actor's name defaults to the name of the class.
        allow_interrupted: Whether a call may raise `Interrupted`. If the scenario catches the error, its result is
            compared as usual. If not, that run is skipped.
        compare_with_plain: If False, the reference is the durable run without a crash. That also holds for a class that
            uses `kv.atomic`, `kv.enqueue` or `kv.once`, or that has `__setstate__` and fails as a plain class.
        max_crashes: If there are more crash points, a sample of this size is tested. None: all are tested.
        seed: Chooses that sample.
        timeout_s: Seconds after which a run counts as hung, not counting the actor's starts. None: no limit.
        start_timeout_s: Seconds for the actor's start and restart in one run together. None: no limit.
        config: The settings of the test's store. Defaults to `Config()`, with the limits that a run passes to
            `kv.start`.
        on_progress: Called with a line of text before each run. By default, the lines are printed to stderr.

    Returns:
        The crash points that the actor has survived, such as "after commit 3, in finish('b')".

    Raises:
        CrashTestFailed: A run has failed. This is an `AssertionError` that names the crash point and the difference.
        ConfigError: The class is not durable, an argument is invalid or cannot be pickled, the test also uses the
            fixture `kv_store`, or a run passes `kv.start` other limits than those in `config`.
        StartTimeout: The test's store did not start in time.

    Example:
        def scenario(tracker):
            ray.get([tracker.finish.remote(task) for task in "abc"])
            return ray.get(tracker.report.remote())

        def test_tracker_survives():
            kv.testing.assert_survives_crashes(Tracker, scenario, args=(5,))
    """
    __tracebackhide__ = True  # pytest then shows the user's line, and not this docstring
    cls, own_options = _unwrap(actor_class)
    limits_s = limit_s(timeout_s), limit_s(start_timeout_s)
    if not (max_crashes is None or max_crashes > 0):
        raise ConfigError("max_crashes must be above 0, or None for no limit")
    if crash_test_store() is not None:
        raise ConfigError(
            "assert_survives_crashes was called inside one of its own runs, which import your module: call it from a "
            'test function, or under `if __name__ == "__main__":`'
        )
    given = {**own_options, **(options or {})}
    options = {name: value for name, value in given.items() if name not in ("namespace", "lifetime")}
    if getattr(cls, SETTINGS).across_jobs:  # such a class does not start without a name or a key
        options["name"] = options.get("name") or cls.__name__
    case = _pickled(CrashTestCase(cls=cls, scenario=scenario, args=args, kwargs=kwargs or {}, options=options))
    on_progress = on_progress or partial(print, file=sys.stderr, flush=True)
    if getattr(cls, SETTINGS).write_behind_s is not None:
        on_progress(
            f"{cls.__name__}: write-behind is off in this test. With it, a crash also loses the latest answered calls, "
            "unless a kv.committed block has covered them"
        )
    on_progress(f"{cls.__name__}: starting a store for the test")
    with scenario_runner(config) as runner:
        test = CrashTest(cls, partial(runner.run, case, *limits_s), on_progress, allow_interrupted=allow_interrupted)
        try:
            if compare_with_plain and not _has_once(cls):
                test.run_plain()
            return test.run_crashes(sample_points(test.run_durable(), max_crashes, seed))
        except CrashTestFailed as failure:
            raise failure.with_traceback(None) from None


def _unwrap(actor_class: Any) -> tuple[type, Mapping[str, Any]]:
    """Returns the class that the user wrote, and the options of its `@ray.remote`."""
    is_remote = is_actor_factory(type(actor_class))
    cls, options = actor_internals.class_and_options(actor_class) if is_remote else (actor_class, {})
    if not (isinstance(cls, type) and hasattr(cls, SETTINGS)):
        raise ConfigError(
            f"{actor_class!r:.80} is not a durable class: pass a class with @kv.durable, and give Ray's options as in "
            'options={"name": "tracker"}'
        )
    return actor_internals.users_class(cls), options


def _has_once(cls: type) -> bool:
    methods = (getattr(function, WRAPPED, None) for _, function in inspect.getmembers(cls, inspect.isfunction))
    return any(method is not None and method.once_by is not None for method in methods)


def _pickled(case: CrashTestCase) -> bytes:
    with contextlib.ExitStack() as stack:
        for name in {case.cls.__module__, getattr(case.scenario, "func", case.scenario).__module__}:
            if _is_only_in_memory(name) and name not in cloudpickle.cloudpickle.list_registry_pickle_by_value():
                cloudpickle.register_pickle_by_value(sys.modules[name])
                stack.callback(cloudpickle.unregister_pickle_by_value, sys.modules[name])
        try:
            return dumps(case)
        except Exception as failure:  # the user's objects may raise anything
            advice = annotation_advice(failure) or "create that object inside the scenario, or pass a function as args="
            raise ConfigError(
                f"each run has its own process, but the class, the scenario or an argument cannot be pickled "
                f"({failure}): {advice}"
            ) from failure


def _is_only_in_memory(module: str) -> bool:
    """Whether another process could not import the module, as under `pytest --import-mode=importlib`."""
    if module == "__main__" or module not in sys.modules:
        return False
    return not any(finder.find_spec(module.partition(".")[0], None) for finder in sys.meta_path)
