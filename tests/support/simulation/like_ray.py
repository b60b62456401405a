"""Small Ray programs, each with the outcome that Ray gives. The same table runs in a simulation and on a real Ray.

In a simulation, a program must give Ray's outcome. If it is outside the subset, it must be rejected instead.

A program waits for conditions, because the real Ray may run on a busy machine. Where one sleeps for a fixed time, a
delay cannot change its outcome.
"""

# The programs are written like a user's, and some mistakes in them are deliberate.
# ruff: noqa: F841, PLW0108, RUF012, UP028

from __future__ import annotations

import asyncio
import collections
import concurrent.futures
import functools
import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np
import ray
from ray import get as imported_get
from ray.exceptions import RayTaskError
from ray.util.queue import Queue

from raft_actors.errors import UnsupportedEnvironment


class Case(NamedTuple):
    program: Callable[[Log], Any]
    outcome: Any
    is_simulated: bool


CASES: dict[str, Case] = {}


def on_ray(outcome: Any, *, is_simulated: bool = True) -> Callable[[Any], None]:
    return lambda program: CASES.update({program.__name__: Case(program, outcome, is_simulated)})


class Log:
    """A file of words, which stands for the outside world."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def add(self, word):
        """Returns how often the word is now there."""
        with self.path.open("a") as file:
            file.write(f"{word}\n")
        return self.count(str(word))

    def all(self):
        return self.path.read_text().split()

    def count(self, word):
        return self.all().count(word)

    def until(self, word, count=1, limit_s=60):
        return until(lambda: self.count(word) >= count, limit_s)


def attempt(function, *arguments, **options):
    """The value, or the name of the error. A task's own error is shown as "Task:ValueError"."""
    try:
        return function(*arguments, **options)
    except UnsupportedEnvironment:
        raise
    except Exception as error:
        return f"Task:{type(error.cause).__name__}" if isinstance(error, RayTaskError) else type(error).__name__


def outcome(ref, timeout=60):
    return attempt(lambda: ray.get(ref, timeout=timeout))


def until(is_so, limit_s=60):
    """Returns whether the condition has come true in time."""
    return any(is_so() or time.sleep(0.05) for _ in range(limit_s * 20))


def is_free(name):
    return attempt(ray.get_actor, name) == "ValueError"


def settled(call):
    """Repeats a call while its actor restarts."""
    for _ in range(300):
        if (seen := outcome(call())) != "ActorUnavailableError":
            return seen
        time.sleep(0.2)


def worker(log, **options):
    @ray.remote
    class Worker:
        def __init__(self):
            self.start_number, self.seen = log.add("born"), []

        def ping(self):
            return self.start_number

        def note(self, word):
            log.add(word)
            self.seen.append(word)
            return self.start_number

        def notes(self):
            return self.seen

        def crash(self, times=99, after=None):
            if after:
                log.add("waiting"), log.until(after)
            if log.add("crash") <= times:
                os._exit(1)
            return self.start_number

        def fail(self):
            raise KeyError(log.add("fail"))

        def leave(self):
            ray.actor.exit_actor()

    return Worker.options(**options).remote()


def release_crash(log):
    """Lets a worker's `crash` continue, once the calls after it have been sent.

    Ray does not show that a call was sent. But a task that is submitted later leaves this process later.
    """
    log.until("waiting")
    ray.get(ray.remote(num_cpus=0)(lambda: log.add("go")).remote())


def crasher(log, **options):
    @ray.remote
    def crash():
        log.add("run")
        os._exit(1)

    return crash.options(**options).remote()


def gated(log, word, value=None):
    @ray.remote(num_cpus=0)
    def wait_for():
        log.until(word)
        return value

    return wait_for.remote()


# -- tasks ------------------------------------------------------------------------------------------------------------


@on_ray((True, "(ValueError('no', 7),)", "more", True, ["run"]))
def raising_task(log):
    @ray.remote
    def work():
        log.add("run")
        error = ValueError("no", 7)
        error.detail = "more"
        raise error

    try:
        ray.get(work.remote())
    except ValueError as error:
        return isinstance(error, RayTaskError), repr(error.args), error.detail, "in work" in str(error), log.all()


@on_ray(("WorkerCrashedError", 4))
def crashed_task(log):
    return outcome(crasher(log)), log.count("run")


@on_ray(("Task:ValueError", 3))
def listed_exceptions(log):
    @ray.remote(max_retries=5, retry_exceptions=[LookupError])
    def work():
        raise KeyError if log.add("run") < 3 else ValueError

    return outcome(work.remote()), log.count("run")


@on_ray(("WorkerCrashedError", 2))
def sys_exit_in_a_task(log):
    @ray.remote(max_retries=1)
    def work():
        log.add("run")
        sys.exit(0)

    return outcome(work.remote()), log.count("run")


@on_ray(["TypeError", "TypeError", "TypeError", "AttributeError", "ValueError", "ValueError"])
def wrong_calls_fail_in_the_caller(log):
    @ray.remote
    def work(one):
        return 1

    actor = worker(log)
    calls = work.remote, lambda: work.remote(threading.Lock()), lambda: actor.ping.remote(1), lambda: actor.absent
    return [*map(attempt, calls), attempt(ray.get, 7), attempt(ray.get, (ray.put(1),))]


@on_ray([1, 2, "Task:ValueError", "Task:ValueError"])
def several_returns(log):
    @ray.remote(num_returns=2)
    def split(values):
        return values

    return [outcome(ref) for values in ((1, 2), (1, 2, 3)) for ref in split.remote(values)]


# -- refs and copies --------------------------------------------------------------------------------------------------


@on_ray(([5, True, 5, 5], True, "found"))
def top_level_and_nested_refs(log):
    @ray.remote
    def inspect_arguments(top, nested, *, named):
        return top, isinstance(nested[0], ray.ObjectRef), ray.get(nested[0]), named, nested[0]

    ref = ray.put(5)
    *seen, back = ray.get(inspect_arguments.remote(ref, [ref], named=ref))
    return seen, back == ref, {ref: "found"}.get(back)


@on_ray(
    (
        [[["late", "early"], ["never"]], [["late", "early"], ["never"]]],
        True,
        ("ValueError", "ValueError", ([], [])),
    )
)
def wait_keeps_the_order_of_its_input(log):
    never, late, early = gated(log, "end"), gated(log, "go"), gated(log, "begin")
    names = {never: "never", late: "late", early: "early"}
    log.add("begin"), ray.get(early), log.add("go"), ray.get(late)
    seen = [ray.wait([never, late, early], num_returns=n, timeout=0.3) for n in (2, 3)]
    one = ray.wait([never, late, early], timeout=0.3)  # Ray returns either of the two that are ready
    is_one_of_them = one in (([late], [never, early]), ([early], [never, late]))
    errors = attempt(ray.wait, [early, early]), attempt(ray.wait, [early], num_returns=2), ray.wait([])
    log.add("end")
    return [[[names[ref] for ref in part] for part in each] for each in seen], is_one_of_them, errors


@on_ray(("GetTimeoutError", "GetTimeoutError", 1, "done"))
def timeout_leaves_the_task_running(log):
    ref = gated(log, "go", "done")
    return outcome(ref, 0), outcome(ref, 0.2), log.add("go"), outcome(ref)


@on_ray("Task:ValueError")
def arrays_arrive_read_only(log):
    @ray.remote
    def change(array):
        array[0] = 1

    return outcome(change.remote(np.zeros(3)))


@on_ray((True, []))
def closures_are_copied(log):
    seen = []

    @ray.remote
    def work():
        seen.append("task")
        return "task" in seen

    return ray.get(work.remote()), seen


@on_ray((1, True, True))
def imported_names_and_init(log):
    ray.init(ignore_reinit_error=True)
    return imported_get(ray.put(1)), ray.is_initialized(), isinstance(worker(log), ray.actor.ActorHandle)


# -- actors -----------------------------------------------------------------------------------------------------------


@on_ray(([1, "ActorDiedError", "ActorDiedError", "ActorDiedError"], 0))
def dead_actor(log):
    actor = worker(log)
    refs = [actor.note.remote("before"), actor.crash.remote(after="go"), actor.note.remote("queued")]
    ray.get(refs[0]), log.add("go")
    return [*map(outcome, refs), outcome(actor.ping.remote())], log.count("queued")


@on_ray((["ActorUnavailableError", "ActorUnavailableError"], [], 0, 2))
def restart_without_retries(log):
    actor = worker(log, max_restarts=1)
    ray.get(actor.note.remote("before"))
    refs = [actor.crash.remote(after="go"), actor.note.remote("queued")]
    release_crash(log)
    return [*map(outcome, refs)], settled(actor.notes.remote), log.count("queued"), log.count("born")


@on_ray(("ActorUnavailableError", 0))
def call_with_one_retry_during_a_long_restart(log):
    @ray.remote(max_restarts=1)
    class Slow:
        def __init__(self):
            if log.add("born") == 2:
                log.until("go", limit_s=120)

        def run(self, word):
            return os._exit(1) if word == "crash" else log.add(word)

    actor = Slow.remote()
    outcome(actor.run.remote("crash")), log.until("born", 2)
    seen = outcome(actor.run.options(max_task_retries=1).remote("call"))
    log.add("go"), settled(lambda: actor.run.remote("restarted"))
    return seen, log.count("call")


@on_ray([["a"], ["b"]])
def class_attributes_are_per_actor(log):
    @ray.remote
    class Keeper:
        kept = []

        def keep(self, word):
            self.kept.append(word)
            return self.kept

    return [ray.get(Keeper.remote().keep.remote(word)) for word in "ab"]


@on_ray(([2, 2, 2], ["a", "b"], 1))
def restart_with_retries(log):
    actor = worker(log, max_restarts=1, max_task_retries=-1)
    ray.get(actor.note.remote("before"))
    refs = [actor.crash.remote(1, "go"), actor.note.remote("a"), actor.note.remote("b")]
    release_crash(log)
    return ray.get(refs), sorted(ray.get(actor.notes.remote())), log.count("before")


@on_ray(("ActorUnavailableError", "ActorUnavailableError", 2))
def queued_call_spends_its_retries(log):
    actor = worker(log, max_restarts=5, max_task_retries=1)
    ray.get(actor.ping.remote())
    first = actor.crash.options(max_task_retries=0).remote(1, "go")
    queued = actor.crash.remote(2)
    release_crash(log)
    return outcome(first), outcome(queued), log.count("crash")


@on_ray(("ActorDiedError", 2, 2))
def restarts_run_out(log):
    actor = worker(log, max_restarts=1, max_task_retries=-1)
    return outcome(actor.crash.remote()), log.count("crash"), log.count("born")


@on_ray(("ActorDiedError", "ActorDiedError", 1))
def failing_constructor(log):
    @ray.remote(max_restarts=2)
    class Broken:
        def __init__(self):
            raise KeyError(log.add("born"))

        def ping(self):
            pass

    actor = Broken.remote()
    return outcome(actor.ping.remote()), outcome(actor.ping.remote()), log.count("born")


@on_ray((("Task:KeyError", 1), "Task:KeyError", 4, 1))
def error_of_a_method(log):
    actor = worker(log, max_restarts=1, max_task_retries=2)
    plain = outcome(actor.fail.remote()), log.count("fail")
    return (
        plain,
        outcome(actor.fail.options(retry_exceptions=True).remote()),
        log.count("fail"),
        outcome(actor.ping.remote()),
    )


@on_ray((None, ["other", "first", 0, 1, 2, 3, 4]))
def waiting_argument_holds_up_only_its_caller(log):
    @ray.remote
    def other(actor):
        ray.get(actor.note.remote("other"))

    actor = worker(log)
    refs = [actor.note.remote(gated(log, "go", "first")), *(actor.note.remote(n) for n in range(5))]
    seen = outcome(other.remote(actor), 30)
    log.add("go"), ray.get(refs)
    return seen, ray.get(actor.notes.remote())


@on_ray("GetTimeoutError")
def plain_actor_takes_no_call_while_it_waits(log):
    @ray.remote
    class Selfish:
        def ask(self, me):
            return outcome(me.ping.remote(), 1)

        def ping(self):
            return "pong"

    actor = Selfish.remote()
    return outcome(actor.ask.remote(actor))


@on_ray(([["first"], "ActorAlreadyExistsError", "ValueError", True], "ValueError", []))
def named_actor(log):
    first = worker(log, name="one")
    ray.get(first.note.remote("first"))
    again = ray.get(worker(log, name="one", get_if_exists=True).notes.remote())
    seen = [again, attempt(worker, log, name="one"), attempt(ray.get_actor, "two"), ray.get_actor("one") == first]
    ray.kill(first), outcome(first.ping.remote()), until(lambda: is_free("one"))
    return seen, attempt(ray.get_actor, "one"), outcome(worker(log, name="one").notes.remote())


@on_ray(("ActorDiedError", "ActorDiedError", 1))
def kill(log):
    actor = worker(log, max_restarts=-1, max_task_retries=-1)
    ray.get(actor.ping.remote())
    running = actor.crash.remote(after="never")
    log.until("waiting"), ray.kill(actor)
    return outcome(running), outcome(actor.ping.remote()), log.count("born")


@on_ray(("ActorDiedError", "ActorDiedError", 1), is_simulated=False)
def exit_actor(log):
    actor = worker(log, max_restarts=1)
    return outcome(actor.leave.remote()), outcome(actor.ping.remote()), log.count("born")


@on_ray([1, 3])
def async_actor_interleaves(log):
    class Account:
        total = begun = 0

        async def add(self, at_once):
            seen, self.begun = self.total, self.begun + 1
            await asyncio.sleep(0.5)  # lets in any call that may overlap
            while self.begun < at_once:
                await asyncio.sleep(0.05)
            self.total = seen + 1

        def read(self):
            return self.total

    totals = []
    for options, at_once in (({}, 3), ({"max_concurrency": 1}, 1)):
        actor = ray.remote(Account).options(**options).remote()
        ray.get(actor.read.remote())
        ray.get([actor.add.remote(at_once) for _ in range(3)], timeout=60)
        totals.append(ray.get(actor.read.remote()))
    return totals


@on_ray([True, True], is_simulated=False)
def threaded_actor(log):
    @ray.remote(max_concurrency=2)
    class Pair:
        def meet(self):
            log.add("here")
            return log.until("here", 2)

    actor = Pair.remote()
    return ray.get([actor.meet.remote(), actor.meet.remote()])


# -- owners -----------------------------------------------------------------------------------------------------------


@on_ray((1, "ValueError"))
def last_handle_is_dropped(log):
    actor = worker(log, name="dropped")
    ref = actor.note.remote("queued")
    del actor
    done = outcome(ref)
    del ref
    until(lambda: is_free("dropped"))
    return done, attempt(lambda: ray.get_actor("dropped") and "still there")


@on_ray(("WorkerCrashedError", True, ["born", "began"]))
def child_task_dies_with_its_parent(log):
    """The child's actor ends with the child, which shows when that has happened."""

    @ray.remote
    def child():
        actor = worker(log, name="of the child")
        ray.get(actor.ping.remote())
        log.add("began"), log.until("never", limit_s=120), log.add("ended")

    @ray.remote(max_retries=0)
    def parent():
        ref = child.remote()
        log.until("began")
        os._exit(1)

    return outcome(parent.remote()), until(lambda: is_free("of the child")), log.all()


@on_ray(("OwnerDiedError", "inner"))
def finished_result_outlives_its_owner(log):
    """Ray sends a small result along with its ref, if it is ready by then."""

    @ray.remote
    def small():
        return "inner"

    @ray.remote
    class Owner:
        def make(self):
            ray.get(ref := small.remote())
            return [ref, gated(log, "end")]

    owner = Owner.remote()
    inner, unfinished = ray.get(owner.make.remote())
    ray.kill(owner)
    return outcome(unfinished), outcome(inner)  # the first waits for the owner's death


@on_ray(7)
def generic_actor(log):
    @ray.remote
    class Box(Generic[TypeVar("T")]):
        def echo(self, value):
            return value

    return outcome(Box.remote().echo.remote(7))


LIBRARY_LOCK = threading.Lock()


class LibraryWithLocks:
    locks = {"a": threading.Lock()}

    def count(self):
        return len(self.locks)


class LibraryBase:
    @staticmethod
    def is_locked():
        return LIBRARY_LOCK.locked()


@on_ray(False)
def imported_base_class_is_not_pickled(log):
    @ray.remote
    class Derived(LibraryBase):
        def ask(self):
            return self.is_locked()

    return outcome(Derived.remote().ask.remote())


@on_ray(1)
def imported_class_with_a_container_of_locks(log):
    return outcome(ray.remote(LibraryWithLocks).remote().count.remote())


@on_ray("Task:StopIteration")
def exhausted_iterator(log):
    return outcome(ray.remote(lambda: next(iter([]))).remote())


@on_ray(["TypeError", "TypeError", 1])
def options_of_a_method(log):
    actor = worker(log)
    options = {"num_cpus": 1}, {"max_retries": 2}, {"name": "ping"}
    return [attempt(lambda given: ray.get(actor.ping.options(**given).remote()), each) for each in options]


# -- the edge of the subset -------------------------------------------------------------------------------------------


@on_ray(("Task:TaskCancelledError", ["began", "finally"]))
def cancel(log):
    @ray.remote
    def work():
        try:
            log.add("began"), log.until("never")
        finally:
            log.add("finally")

    ref = work.remote()
    log.until("began"), ray.cancel(ref)
    return outcome(ref), log.all()


@on_ray(1, is_simulated=False)
def call_from_a_thread(log):
    """Whatever else it does, the thread must not reach a real Ray."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: ray.get(ray.put(1))).result()


@on_ray([0, 1, 2], is_simulated=False)
def generator_task(log):
    @ray.remote
    def count():
        for number in range(3):
            yield number

    return [ray.get(ref) for ref in count.remote()]


@on_ray(("job", [1, 1]))
def actor_pool_and_queue(log):
    queue, pool = Queue(), ray.util.ActorPool([worker(log)])
    queue.put("job")
    return queue.get(), list(pool.map(lambda actor, word: actor.note.remote(word), "ab"))


@on_ray(True, is_simulated=False)
def placement_group(log):
    group = ray.util.placement_group([{"CPU": 1}])
    ready = group.wait(30)
    ray.util.remove_placement_group(group)
    return ready


@on_ray(True)
def runtime_context(log):
    @ray.remote(max_restarts=1, max_task_retries=1)
    class Aware:
        def ask(self):
            if log.add("run") == 1:
                os._exit(1)
            return ray.get_runtime_context().was_current_actor_reconstructed

    return outcome(Aware.remote().ask.remote())


# -- further edges ----------------------------------------------------------------------------------------------------


@on_ray([3, 8, "Child", 5])
def inherited_actor(log):
    class Base:
        def __init__(self, n):
            self.n = n

        def get(self):
            return self.n

    @ray.remote
    class Child(Base):
        def __init__(self, n, *, more=1):
            super().__init__(n + more)

        @staticmethod
        def double(n):
            return 2 * n

        @classmethod
        def name(cls):
            return cls.__name__

        def __call__(self, n):
            return n

    child = Child.remote(ray.put(1), more=2)
    return ray.get([child.get.remote(), child.double.remote(4), child.name.remote(), child.__call__.remote(5)])


@on_ray((True, True))
def dropped_ref_still_runs(log):
    worker(log).note.remote("call"), ray.remote(lambda: log.add("task")).remote()
    return log.until("call"), log.until("task")


@on_ray(("ActorDiedError", "Task:KeyError", "taken"))
def failed_argument_of_an_actor(log):
    @ray.remote
    class Holder:
        def __init__(self, value):
            pass

        def take(self, value):
            return "taken"

    bad, good = ray.remote(lambda: {}[0]).remote(), Holder.remote(1)
    return outcome(Holder.remote(bad).take.remote(1)), outcome(good.take.remote(bad)), outcome(good.take.remote(1))


@on_ray(2)
def kill_frees_the_name_at_once(log):
    first = worker(log, name="again")
    ray.get(first.ping.remote()), ray.kill(first)
    return outcome(worker(log, name="again").ping.remote())


@on_ray("done")
def crash_by_a_signal(log):
    @ray.remote(max_retries=1)
    def work():
        if log.add("run") == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return "done"

    return outcome(work.remote())


@on_ray((True, "ActorDiedError"), is_simulated=False)
def built_in_methods_of_an_actor(log):
    actor = worker(log)
    ready = attempt(lambda: ray.get(actor.__ray_ready__.remote()))
    attempt(lambda: actor.__ray_terminate__.remote())
    return ready, outcome(actor.ping.remote())


@on_ray(True, is_simulated=False)
def clean_up_when_the_handle_is_dropped(log):
    @ray.remote
    class ActorWithShutdownHook:
        def __ray_shutdown__(self):
            log.add("tidied")

        def ping(self):
            pass

    ray.get(ActorWithShutdownHook.remote().ping.remote())
    return log.until("tidied")


@on_ray("ValueError")
def async_function_as_a_task(log):
    async def work():
        return 1

    return attempt(lambda: ray.get(ray.remote(work).remote()))


@on_ray("Task:TaskCancelledError")
def interrupt_inside_a_task(log):
    @ray.remote
    def work():
        raise KeyboardInterrupt

    try:
        return outcome(work.remote())
    except KeyboardInterrupt:
        return "KeyboardInterrupt"


# -- after Ray's documentation: fault tolerance -----------------------------------------------------------------------


@on_ray([1, 2, 3, 1, 2, 3, 1, 2, 3, "ActorDiedError", "ActorDiedError"])
def actor_that_exits_after_each_third_call(log):
    @ray.remote(max_restarts=2, max_task_retries=-1)
    class Counter:
        count = 0

        def increment(self):
            if self.count == 3:
                os._exit(0)
            self.count += 1
            return self.count

    counter = Counter.remote()
    return [outcome(counter.increment.remote()) for _ in range(11)]


@on_ray((True, "pong", "pong"))
def detached_actor_outlives_its_creator(log):
    @ray.remote(max_restarts=-1)
    class Child:
        def ping(self):
            return "pong"

    @ray.remote
    class Parent:
        def create(self):
            self.owned, self.detached = Child.remote(), Child.options(name="orphan", lifetime="detached").remote()
            ray.get([self.owned.ping.remote(), self.detached.ping.remote()])
            return self.owned, self.detached, os.getpid()

    parent = Parent.remote()
    owned, detached, pid = ray.get(parent.create.remote())
    os.kill(pid, signal.SIGKILL)
    has_died = until(lambda: outcome(owned.ping.remote()) == "ActorDiedError")
    seen = has_died, outcome(detached.ping.remote()), outcome(ray.get_actor("orphan").ping.remote())
    ray.kill(detached)
    return seen


@on_ray(["OwnerDiedError", "OwnerDiedError", "OwnerDiedError"])
def objects_die_with_their_owner(log):
    @ray.remote
    def large():
        return bytes(200_000)

    @ray.remote
    class Owner:
        def create(self):
            refs = [ray.put("small"), large.remote()]
            ray.wait(refs, num_returns=2)
            return [*refs, gated(log, "end")]

    owner = Owner.remote()
    refs = ray.get(owner.create.remote())
    ray.kill(owner), until(lambda: all(outcome(ref) == "OwnerDiedError" for ref in reversed(refs)))
    return [outcome(ref) for ref in refs]


@on_ray((2, True, 2))
def kill_with_a_restart(log):
    actor = worker(log, max_restarts=1, max_task_retries=-1)
    ray.get(actor.ping.remote())
    ray.kill(actor, no_restart=False), log.until("born", 2)
    second = outcome(actor.ping.remote())
    ray.kill(actor, no_restart=False)
    return second, until(lambda: outcome(actor.ping.remote()) == "ActorDiedError"), log.count("born")


@on_ray(("Task:ValueError", 4))
def crashes_and_exceptions_share_a_methods_retries(log):
    @ray.remote(max_restarts=-1)
    class Flaky:
        @ray.method(max_task_retries=20, retry_exceptions=[KeyError])
        def run(self):
            number = log.add("run")
            if number == 2:
                os._exit(1)
            raise KeyError if number < 4 else ValueError

    return outcome(Flaky.remote().run.remote()), log.count("run")


@on_ray(("Task:RuntimeError", 4, "Task:RuntimeError", 5))
def retry_exceptions_has_three_retries(log):
    @ray.remote(retry_exceptions=True)
    def flaky():
        raise RuntimeError(log.add("run"))

    return outcome(flaky.remote()), log.count("run"), outcome(flaky.options(max_retries=0).remote()), log.count("run")


@on_ray([(["first", "a"], "stored"), (["first", "b"], "stored")])
def constructor_gets_its_arguments_again(log):
    @ray.remote(max_restarts=1, max_task_retries=1)
    class Keeper:
        def __init__(self, items, stored):
            self.items, self.stored = items, stored

        def add(self, item):
            self.items.append(item)
            if log.add("add") == 2:
                os._exit(1)
            return self.items, self.stored

    stored = ray.put("stored")
    keeper = Keeper.remote(["first"], stored)
    return [ray.get(keeper.add.remote(item)) for item in "ab"]


@on_ray(2)
def crash_in_a_constructor_is_a_restart(log):
    @ray.remote(max_restarts=1)
    class Late:
        def __init__(self):
            if log.add("born") == 1:
                os._exit(1)

        def ping(self):
            return log.count("born")

    return outcome(Late.remote().ping.remote())


@on_ray((["Task:KeyError", "Task:WorkerCrashedError", "Task:KeyError", "Task:WorkerCrashedError"], 0))
def errors_travel_through_callers_and_arguments(log):
    @ray.remote
    def fail():
        raise KeyError("deep")

    @ray.remote
    def call(function):
        return ray.get(function())

    @ray.remote
    def take(value):
        log.add("taken")

    def crash():
        return crasher(log, max_retries=0)

    refs = call.remote(lambda: fail.remote()), call.remote(crash), take.remote(fail.remote()), take.remote(crash())
    return [outcome(ref) for ref in refs], log.count("taken")


@on_ray(("UnserializableException", "Task:RayError", "ValueError('only a value')", "GetTimeoutError", "Task:TypeError"))
def awkward_errors_and_results(log):
    class Picky(Exception):
        def __init__(self, *, code):
            super().__init__(code)

    @ray.remote
    def fail(kind):
        raise Picky(code=1) if kind == "picky" else ValueError(threading.Lock())

    returned = ray.remote(lambda: ValueError("only a value")).remote()
    rays_own = ray.remote(lambda: ray.exceptions.GetTimeoutError()).remote()
    unpicklable = ray.remote(lambda: threading.Lock()).remote()
    return (
        outcome(fail.remote("picky")),
        outcome(fail.remote("lock")),
        repr(outcome(returned)),
        outcome(rays_own),
        outcome(unpicklable),
    )


@on_ray(("Task:KeyError", 1))
def list_with_a_failed_ref_does_not_wait(log):
    slow, failed = gated(log, "end"), ray.remote(lambda: {}[0]).remote()
    seen = outcome([slow, failed], 30), len(ray.wait([failed])[0])
    log.add("end")
    return seen


@on_ray(2)
def retried_parent_starts_its_child_again(log):
    @ray.remote(num_cpus=0)
    def child():
        return log.add("child")

    @ray.remote
    def parent():
        number = ray.get(child.remote())
        return os._exit(1) if number == 1 else number

    return outcome(parent.remote())


# -- after Ray's documentation: patterns ------------------------------------------------------------------------------


@on_ray(10)
def nested_tasks(log):
    @ray.remote(num_cpus=0)
    def total(numbers):
        if len(numbers) <= 2:
            return sum(numbers)
        return sum(ray.get([total.remote(numbers[:2]), total.remote(numbers[2:])]))

    return ray.get(total.remote([1, 2, 3, 4]))


@on_ray((3, True))
def limit_of_pending_calls(log):
    actor, pending, most = worker(log), [], 0
    for number in range(20):
        if len(pending) >= 3:
            _, pending = ray.wait(pending)
        pending.append(actor.note.remote(number))
        most = max(most, len(pending))
    return most, ray.get(actor.notes.remote()) == list(range(20))


@on_ray(([11, 1], 2))
def globals_are_copied_at_the_first_call(log):
    scope = {"__name__": "__main__", "ray": ray, "limit": 1}
    exec(
        "@ray.remote\nclass Reader:\n"
        "    def raise_limit(self):\n        global limit\n        limit += 10\n"
        "    @staticmethod\n    def read():\n        return limit",
        scope,
    )
    first = scope["Reader"].remote()
    scope["limit"] = 2
    second = scope["Reader"].remote()
    first.raise_limit.remote()
    return ray.get([first.read.remote(), second.read.remote()]), scope["limit"]


@on_ray((False, True, [1]))
def arguments_and_results_are_separate_copies(log):
    @ray.remote
    def compare(one, other, pair):
        return one is other, pair[0] is pair[1], one

    items = [1]
    ref = compare.remote(items, items, (items, items))
    items.append(2)
    ray.get(ref)[2].append(3)
    return ray.get(ref)


@on_ray((1, True))
def supervisor_takes_its_workers_along(log):
    @ray.remote
    class Supervisor:
        def __init__(self):
            self.worker = worker(log, name="supervised")

        def ask(self):
            return ray.get(self.worker.ping.remote())

    supervisor = Supervisor.remote()
    first = ray.get(supervisor.ask.remote())
    del supervisor
    return first, until(lambda: is_free("supervised"))


@on_ray((1, True))
def borrowed_handle_ends_with_its_holder(log):
    @ray.remote
    class Holder:
        def hold(self, actor):
            self.actor = actor
            return ray.get(actor.ping.remote())

    holder = Holder.remote()
    ray.get(holder.hold.remote(worker(log, name="borrowed")))
    time.sleep(1)  # nothing must happen in this time
    while_held = outcome(ray.get_actor("borrowed").ping.remote())
    ray.kill(holder)
    return while_held, until(lambda: is_free("borrowed"))


@on_ray(1)
def actor_from_a_finished_task(log):
    actor = ray.get(ray.remote(lambda: worker(log)).remote())
    time.sleep(2)  # nothing must happen in this time
    return outcome(actor.ping.remote())


@on_ray(([["east"], []], "ValueError", "ValueError"))
def namespaces(log):
    actors = [worker(log, name="twin", namespace=namespace) for namespace in ("east", "west")]
    ray.get(actors[0].note.remote("east"))
    found = [ray.get(ray.get_actor("twin", namespace=namespace).notes.remote()) for namespace in ("east", "west")]
    return found, attempt(ray.get_actor, "twin"), attempt(worker, log, get_if_exists=True)


@on_ray(([1, 2], (1, 2), None))
def returns_of_a_method(log):
    @ray.remote
    class Splitter:
        @ray.method(num_returns=2)
        def split(self):
            return 1, 2

    splitter = Splitter.remote()
    whole, nothing = (splitter.split.options(num_returns=count).remote() for count in (1, 0))
    return ray.get(splitter.split.remote()), ray.get(whole), nothing


@on_ray((["TypeError", "TypeError", "ValueError", "TypeError", "ValueError", "TypeError"], "TypeError", []))
def wrong_uses_of_the_functions(log):
    @ray.remote
    class Empty:
        def ping(self):
            pass

    ref, actor = ray.put(1), Empty.remote()
    calls = [(ray.put, ref), (ray.wait, ref), (ray.kill, ref), (ray.get, [1]), (ray.get_actor, ""), (Empty.remote, 1)]
    return [attempt(*each) for each in calls], attempt(actor.ping), ray.get([])


@on_ray(1, is_simulated=False)
def negative_timeout(log):
    return ray.get(ray.put(1), timeout=-1)


@on_ray(([0, 2, 4], [0, 2, 4]))
def helpers_of_ray_util(log):
    double = ray.remote(lambda number: 2 * number)
    completed = ray.util.as_completed([double.remote(number) for number in range(3)])
    return sorted(completed), sorted(ray.util.map_unordered(double, range(3)))


@on_ray(([0, 1, 2], "Task:Empty"))
def queue_between_tasks(log):
    @ray.remote(num_cpus=0)
    def consume(queue):
        return [queue.get() for _ in range(3)]

    queue = Queue(maxsize=1)
    consumed = consume.remote(queue)
    for number in range(3):
        queue.put(number)
    return ray.get(consumed), attempt(queue.get, timeout=0.1)


# -- after Ray's documentation: asyncio -------------------------------------------------------------------------------


@on_ray(((1, True, 2, None), [0, 1, 2]))
def refs_as_awaitables_and_futures(log):
    same, failed, slow = ray.remote(lambda value: value), ray.remote(lambda: {}[0]).remote(), gated(log, "end")

    async def main():
        gathered = await asyncio.gather(same.remote(1), failed, return_exceptions=True)
        try:
            await asyncio.wait_for(slow, 0.2)
        except TimeoutError:
            log.add("end")
        wrapped = await asyncio.wrap_future(same.remote(2).future())
        return gathered[0], isinstance(gathered[1], KeyError), wrapped, await slow

    futures = [same.remote(number).future() for number in range(3)]
    return asyncio.run(main()), sorted(each.result() for each in concurrent.futures.as_completed(futures))


@on_ray(("GetTimeoutError", True))
def async_actor_as_a_signal(log):
    @ray.remote
    class Signal:
        def __init__(self):
            self.event, self.has_loop = asyncio.Event(), asyncio.get_running_loop() is not None

        def send(self):
            self.event.set()

        async def wait(self):
            await self.event.wait()
            return self.has_loop

    flag = Signal.remote()
    waiting = flag.wait.remote()
    early = outcome(waiting, 0.5)
    flag.send.remote()
    return early, outcome(waiting)


@on_ray((10, "late"))
def waiting_argument_holds_up_no_call_of_an_async_actor(log):
    @ray.remote
    class Notes:
        notes = []

        async def note(self, word):
            self.notes.append(word)
            return self.notes

    actor = Notes.remote()
    ray.get(actor.note.remote("up"))
    late = actor.note.remote(gated(log, "go", "late"))
    ray.get([actor.note.remote(number) for number in range(8)]), log.add("go")
    return len(ray.get(late)), ray.get(late)[-1]


@on_ray(("survived", "slept", 2, "survived"))
def async_actor_retries_its_open_calls(log):
    @ray.remote(max_restarts=1, max_task_retries=1)
    class Sleeper:
        async def sleep(self):
            if log.add("began") == 1:
                await asyncio.sleep(100)
            return "slept"

        async def crash(self):
            return os._exit(1) if log.add("crash") == 1 else "survived"

        async def ask(self, me):
            return await me.crash.remote()

    actor = Sleeper.remote()
    sleeping = actor.sleep.remote()
    log.until("began")
    return outcome(actor.crash.remote()), outcome(sleeping), log.count("began"), outcome(actor.ask.remote(actor))


@on_ray("placed", is_simulated=False)
def custom_resources(log):
    return outcome(ray.remote(resources={"node:__internal_head__": 0.01})(lambda: "placed").remote())


@on_ray("set", is_simulated=False)
def runtime_environment(log):
    return outcome(ray.remote(runtime_env={"env_vars": {"WORD": "set"}})(lambda: os.environ.get("WORD")).remote())


@on_ray(("PendingCallsLimitExceeded", 1), is_simulated=False)
def limit_of_an_actors_queue(log):
    actor = worker(log, max_pending_calls=1)
    actor.crash.remote(0, "go")
    return attempt(actor.ping.remote), log.add("go")


@on_ray("ActorDiedError", is_simulated=False)
def sys_exit_in_an_actor(log):
    @ray.remote(max_restarts=1)
    class Leaver:
        def leave(self):
            sys.exit(0)

    return outcome(Leaver.remote().leave.remote())


@on_ray(1, is_simulated=False)
def pickled_handle(log):
    actor = worker(log)
    return outcome(pickle.loads(pickle.dumps(actor)).ping.remote())


# -- what a crash, a kill and the end of an owner leave behind ---------------------------------------------------------


class ImportedBase:
    imported, count = set(), 0


@on_ray([([1, 1, 1, 1], 1), ([2, 2, 2, 2], 2), ([1, 1, 1, 1], 1)])
def class_attributes_die_with_the_actor(log):
    class Base(ImportedBase):
        inherited = set()

    class Cache:
        def __init__(self):
            self.keys = []

    @ray.remote(max_restarts=1)
    class Sender(Base):
        recent, cache = collections.deque(), Cache()

        def note(self, key):
            self.imported.add(key), self.inherited.add(key), self.recent.append(key), self.cache.keys.append(key)
            ImportedBase.count += 1
            kept = ImportedBase.imported, Base.inherited, self.recent, self.cache.keys
            return list(map(len, kept)), self.count

        def crash(self):
            os._exit(1)

    sender = Sender.remote()
    before = ray.get([sender.note.remote(key) for key in "ab"])
    outcome(sender.crash.remote())
    return [*before, settled(lambda: sender.note.remote("c"))]


@functools.cache
def cached_list():
    return []


@on_ray([["a"], ["b"], ["a", "c"]])
def each_process_has_its_own_cache(log):
    @ray.remote(num_cpus=0)
    class Keeper:
        def keep(self, word):
            cached_list().append(word)
            return cached_list()

    first, second = Keeper.remote(), Keeper.remote()
    return [ray.get(actor.keep.remote(word)) for actor, word in zip((first, second, first), "abc", strict=True)]


def uses_of_a_name(log, name):
    time.sleep(2)  # nothing must happen in this time
    again = outcome(worker(log, name=name, get_if_exists=True).ping.remote())
    return again if isinstance(again, str) else "new"


@on_ray(("ActorDiedError", False, "ActorAlreadyExistsError", True))
def crashed_actor_keeps_its_name_until_its_last_handle_is_dropped(log):
    first = worker(log, name="crashed")
    outcome(first.crash.remote())
    seen = uses_of_a_name(log, "crashed"), is_free("crashed"), attempt(worker, log, name="crashed")
    del first
    return *seen, until(lambda: is_free("crashed"), 10)


@on_ray(("ActorDiedError", True))
def kill_frees_the_name_of_a_crashed_actor(log):
    first = worker(log, name="crashed-and-killed")
    seen = outcome(first.crash.remote())
    ray.kill(first)
    return seen, until(lambda: is_free("crashed-and-killed"), 10)


@on_ray("new")
def crash_frees_the_name_of_a_detached_actor(log):
    outcome((first := worker(log, name="detached", lifetime="detached")).crash.remote())
    return uses_of_a_name(log, "detached")


@on_ray("ActorDiedError")
def actor_whose_constructor_has_raised_keeps_its_name(log):
    @ray.remote
    class Broken:
        def __init__(self):
            raise KeyError

        def ping(self):
            pass

    outcome((first := Broken.options(name="broken").remote()).ping.remote())
    return uses_of_a_name(log, "broken")


@on_ray(True)
def killed_actor_may_still_write(log):
    @ray.remote(num_cpus=0)
    class Writer:
        def write(self, path):
            while True:
                with open(path, "a") as file:
                    file.write("x")
                time.sleep(0.0005)

    def writes_late(path):
        (writer := Writer.remote()).write.remote(path)
        until(path.exists), ray.kill(writer)
        size = path.stat().st_size
        time.sleep(0.5)  # a killed actor may never write again, so there is no condition to wait for
        return path.stat().st_size > size

    return any(writes_late(log.path.with_suffix(f".{number}")) for number in range(30))


@on_ray([10, "ActorDiedError"])
def large_argument_is_lost_with_its_sender(log):
    @ray.remote(num_cpus=0, max_restarts=-1)
    class Model:
        def __init__(self, weights):
            self.weights = weights

        def size(self):
            return len(self.weights)

        def crash(self):
            os._exit(1)

    @ray.remote(num_cpus=0)
    class Creator:
        def create(self, size):
            ray.get(Model.options(name=f"model-{size}", lifetime="detached").remote(bytes(size)).size.remote())

    creator, sizes = Creator.options(name="creator").remote(), (10, 200_000)
    ray.get([creator.create.remote(size) for size in sizes]), ray.kill(creator)
    # Ray does not report when it has freed a dead owner's objects, so there is no condition to wait for.
    until(lambda: outcome(creator.create.remote(None)) == "ActorDiedError"), time.sleep(2)
    models = [ray.get_actor(f"model-{size}") for size in sizes]
    seen = [outcome(model.crash.remote()) and settled(model.size.remote) for model in models]
    list(map(ray.kill, models))
    return seen


@on_ray((1, 3))
def ray_method_counts_only_below_another_decorator(log):
    def timed(method):
        return functools.wraps(method)(lambda *arguments: method(*arguments))

    @ray.remote
    class Sender:
        @ray.method(max_task_retries=2, retry_exceptions=True)
        @timed
        def above(self):
            raise KeyError(log.add("above"))

        @timed
        @ray.method(max_task_retries=2, retry_exceptions=True)
        def below(self):
            raise KeyError(log.add("below"))

    sender = Sender.remote()
    outcome(sender.above.remote()), outcome(sender.below.remote())
    return log.count("above"), log.count("below")


@on_ray(("WorkerCrashedError", 3))
def crashes_and_exceptions_share_a_tasks_retries(log):
    @ray.remote(max_retries=2, retry_exceptions=True)
    def work():
        raise KeyError if log.add("run") == 1 else os._exit(1)

    return outcome(work.remote()), log.count("run")


@on_ray("ready")
def async_constructor(log):
    @ray.remote
    class Service:
        async def __init__(self):
            await asyncio.sleep(0.1)
            self.state = "ready"

        async def ask(self):
            return self.state

    return outcome(Service.remote().ask.remote())


# -- after Ray's documentation: fault tolerance -----------------------------------------------------------------------


def endless(log, **options):
    @ray.remote(num_cpus=0)
    def work():
        try:
            log.add("began"), log.until("end")
        finally:
            log.add("finally")

    return work.options(**options).remote()


@on_ray(("TaskCancelledError", ["began"]))
def cancel_by_force(log):
    ref = endless(log)
    log.until("began"), ray.cancel(ref, force=True)
    return outcome(ref), log.all()


@on_ray(("Task:TaskCancelledError", 1))
def cancelled_task_is_not_retried(log):
    ref = endless(log, retry_exceptions=True)
    log.until("began"), ray.cancel(ref)
    return outcome(ref), log.count("began")


@on_ray((7, "TypeError"))
def cancel_after_the_end(log):
    ray.get(ref := ray.remote(lambda: 7).remote()), ray.cancel(ref)
    return outcome(ref), attempt(ray.cancel, [ref])


@on_ray("caught")
def task_that_catches_its_cancellation(log):
    @ray.remote
    def work():
        try:
            log.add("began"), log.until("never")
        except KeyboardInterrupt:
            return "caught"

    ref = work.remote()
    log.until("began"), ray.cancel(ref)
    return outcome(ref)


@on_ray([True, False])
def cancel_reaches_the_children(log):
    def reaches(recursive, count):
        parent = ray.remote(num_cpus=0)(lambda: ray.get(endless(log))).remote()
        log.until("began", count), ray.cancel(parent, recursive=recursive), outcome(parent)
        return log.until("finally", count, 60 if recursive else 2)

    seen = [reaches(True, 1), reaches(False, 2)]
    log.add("end")
    return seen


@on_ray(("ValueError", "TaskCancelledError", ["began", "True"], "pong"))
def plain_actor_can_poll_for_a_cancellation(log):
    @ray.remote
    class Poller:
        def poll(self):
            log.add("began"), log.add(until(ray.get_runtime_context().is_canceled))

        def ping(self):
            return "pong"

    actor = Poller.remote()
    running = actor.poll.remote()
    log.until("began")
    forced = attempt(ray.cancel, running, force=True)
    ray.cancel(running)
    return forced, outcome(running), log.all(), outcome(actor.ping.remote())


@on_ray(True)
def cancelled_call_that_waits_in_a_plain_actor_may_run_unaware(log):
    @ray.remote
    class Sender:
        def hold(self, count):
            log.add("began"), log.until("go", count)

        def send(self):
            log.add(ray.get_runtime_context().is_canceled())

    def runs_unaware(actor, count):
        _, queued = actor.hold.remote(count), actor.send.remote()
        # Ray does not tell the caller when a call or its cancellation has reached the actor's queue.
        log.until("began", count), time.sleep(0.5), ray.cancel(queued), time.sleep(0.5), log.add("go")
        return outcome(queued) == "TaskCancelledError" and log.all()[-1] == "False"

    return any(runs_unaware(Sender.remote(), count) for count in range(1, 30))


@on_ray(("Task:TaskCancelledError", ["began", "cancelled"]))
def cancel_a_call_of_an_async_actor(log):
    @ray.remote
    class Sleeper:
        async def sleep(self):
            try:
                log.add("began"), await asyncio.sleep(100)
            except asyncio.CancelledError:
                log.add("cancelled")
                raise

    actor = Sleeper.remote()
    ref = actor.sleep.remote()
    log.until("began"), ray.cancel(ref)
    return outcome(ref), log.until("cancelled") and log.all()


@on_ray(("ActorDiedError", None))
def queue_shutdown(log):
    queue = Queue()
    actor = queue.actor
    queue.put(1), queue.shutdown()
    return outcome(actor.qsize.remote()), queue.actor


@on_ray((1, "ActorDiedError", "ActorDiedError", "ActorDiedError"))
def terminate_comes_after_earlier_calls_and_is_final(log):
    actor = worker(log, name="terminated", max_restarts=1)
    refs = actor.ping.remote(), actor.__ray_terminate__.remote()
    return *map(outcome, refs), outcome(actor.ping.remote()), uses_of_a_name(log, "terminated")


def ids():
    context = ray.get_runtime_context()
    return [getattr(context, f"get_{kind}_id")() for kind in ("job", "node", "worker", "task", "actor")]


@on_ray(([8, 56, 56, None, None], [8, 56, 56, 48, None], [True, True, False, False, True], 1))
def ids_of_a_driver_and_a_task(log):
    @ray.remote
    def work():
        log.add(ray.get_runtime_context().get_task_id())
        return os._exit(1) if len(log.all()) == 1 else ids()

    own, other = ids(), ray.get(work.remote())
    lengths = [[each and len(each) for each in found] for found in (own, other)]
    return *lengths, [a == b for a, b in zip(own, other, strict=True)], len(set(log.all()))


@on_ray(([True, True, False, False, True], 32, [False, "aware", True], [True, "aware", True]))
def context_of_an_actor_across_a_restart(log):
    @ray.remote(max_restarts=1)
    class Aware:
        def __init__(self):
            self.is_restarted = ray.get_runtime_context().was_current_actor_reconstructed

        def ask(self):
            context = ray.get_runtime_context()
            is_itself = context.current_actor == ray.get_actor("aware")
            return ids(), [self.is_restarted, context.get_actor_name(), is_itself]

        def crash(self):
            os._exit(1)

    actor = Aware.options(name="aware").remote()
    first, before = ray.get(actor.ask.remote())
    outcome(actor.crash.remote())
    second, after = settled(actor.ask.remote)
    return [a == b for a, b in zip(first, second, strict=True)], len(first[4]), before, after


@on_ray({}, is_simulated=False)
def resources_in_the_runtime_context(log):
    return ray.get(ray.remote(num_cpus=0)(lambda: ray.get_runtime_context().get_assigned_resources()).remote())


# -- a whole job, whose outcome shows only after its driver has ended --------------------------------------------------


def job_with_an_orphan(log, lifetime):
    """A finished task leaves a child that ticks until "end". It outlives the job only below a detached actor."""

    @ray.remote(num_cpus=0)
    def child():
        log.add(os.getpid()), until(lambda: log.add("tick") and log.count("end"), 120)

    @ray.remote(num_cpus=0)
    class Starter:
        def start(self):
            ray.get(ray.remote(num_cpus=0)(lambda: [child.remote()]).remote())

    starter = Starter.options(name="starter", namespace=f"orphan-{lifetime}", lifetime=lifetime).remote()
    ray.get(starter.start.remote())
    assert log.until("tick")


ORPHAN_SURVIVES = {None: False, "detached": True}
"""By the `lifetime` of `job_with_an_orphan`."""
