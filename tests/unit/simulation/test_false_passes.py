"""`explore` kills a task after each of its writes, and rejects state whose changes it cannot see."""

from __future__ import annotations

import asyncio
import dis
import fcntl
import functools
import importlib
import io
import itertools
import logging
import multiprocessing
import queue
import re
import sqlite3
import sys
import tempfile
import threading
import time
import uuid
import zipfile
from abc import ABC
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
import ray
from ray.experimental import tqdm_ray

from raft_actors import ConfigError, Counterexample, explore, kv
from raft_actors.simulation.explore import search, shrinking
from raft_actors.simulation.explore.machine_check import AppliedCommands
from raft_actors.simulation.explore.outline import first_run
from raft_actors.simulation.explore.trial import Trial
from raft_actors.simulation.tasks import files
from tests.support.simulation.planted_bugs import Sim

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _only_crash_points(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other runs repeat the first one's result, which saves their time, and keeps them from finding the bugs."""
    monkeypatch.setattr(shrinking, "RUNS_MAX", 0)

    def trials(calm: Trial, _: object) -> Iterator[object]:
        return itertools.repeat(SimpleNamespace(run=functools.cache(calm.run)))

    monkeypatch.setattr(search, "trials", trials)


def two_submits(store: kv.Client, _: list[int]) -> None:
    store.submit_put("done", True)
    store.submit_put("result", 1)


def submit_and_put(store: kv.Client, _: list[int]) -> None:
    store.submit_put("done", True)
    store.put("result", 1)


def gathered(store: kv.Client, _: list[int]) -> None:
    async def write() -> None:
        await asyncio.gather(store.aio.put("done", True), store.aio.put("result", 1))

    asyncio.run(write())


def one_key_twice(store: kv.Client, _: list[int]) -> None:
    store.submit_put("done", False)
    store.submit_put("done", True)
    store.submit_put("result", 1)


def submit_and_outside(store: kv.Client, sent: list[int]) -> None:
    store.submit_put("done", True)
    sent.append(1)


def result_first(store: kv.Client, _: list[int]) -> None:
    store.submit_put("result", 1)
    store.submit_put("done", True)


def marked(write: Callable[[kv.Client, list[int]], None], *, is_remote: bool = False) -> Callable[[Sim], None]:
    def work(sent: list[int]) -> None:
        with kv.connect(timeout_s=None) as store:
            if not store.get("done"):
                write(store, sent)

    def scenario(sim: Sim) -> None:
        sent = sim.outside(list[int]())
        sim.gather(sim.task((lambda: ray.get(ray.remote(work).remote(sent))) if is_remote else lambda: work(sent)))
        sim.faults.heal()
        assert sent or sim.connect().get("result"), "done, and no result"

    return scenario


class TestWrites:
    @pytest.mark.slow(except_cases=2)
    @pytest.mark.parametrize("write", [two_submits, submit_and_put, gathered, one_key_twice, submit_and_outside])
    def test_a_kill_follows_each_one_and_the_code_repeats_it(self, write: Any) -> None:
        scenario = marked(write, is_remote=write is submit_and_put)
        with pytest.raises(Counterexample, match="done, and no result") as raised:
            explore(scenario, members=1, runs=30)
        with pytest.raises(AssertionError, match="done, and no result"):
            exec(raised.value.code, {"scenario": scenario})

    def test_the_right_order_passes(self) -> None:
        tried = explore(marked(result_first), members=1, runs=30)
        assert tried["crash_points_tried"] == tried["crash_points"] >= 6

    def test_awaited_writes_get_no_second_set_of_crash_points(self) -> None:
        async def work() -> None:
            await kv.connect(timeout_s=None).aio.put("a", 1)

        with mock.patch.object(search, "first_run", wraps=first_run) as first_runs:
            assert explore(lambda sim: sim.gather(sim.task(work)), members=1, runs=1)["crash_points"] == 2
        assert first_runs.call_count == 1


def order(remembered: dict[str, int]) -> None:
    store = kv.connect(timeout_s=None)
    if "id" not in remembered:
        remembered["id"] = store.counter("ids").add()
    store.put(f"orders/{remembered['id']}", "tea")


def with_nonlocal(_: object) -> Callable[[], None]:
    count = 0

    def work() -> None:
        nonlocal count
        count += 1
        order({})

    return work


def with_local_class(state: dict[str, int]) -> Callable[[], None]:
    class Base:
        def work(self) -> None:
            order(state)

    class Worker(Base):
        pass

    return lambda: Worker().work()


def run_without_faults(scenario: Callable[[Sim], object]) -> None:
    """Makes only the first run, which must pass."""
    assert first_run(Trial(scenario=scenario, seed=0, options={"members": 1}), AppliedCommands())[0].error is None


class TestClosures:
    @pytest.mark.parametrize(
        ("make", "name"),
        [
            (lambda state: lambda: order(state), "state"),
            (lambda state: lambda: (ray.put(1), order(state)), "state"),
            (lambda state: functools.partial(order, state), "remembered"),
            (lambda state: functools.partial(order, remembered=state), "remembered"),
            (lambda state: lambda unchanged=(), kept=state: order(kept), "kept"),
            (lambda state: lambda *, kept=state: order(kept), "kept"),
            (lambda state: functools.partial(lambda work: work(), lambda: order(state)), "state"),
            (with_nonlocal, "count"),
            (with_local_class, "state"),
        ],
    )
    def test_a_change_is_rejected_with_the_variables_name(self, make: Any, name: str) -> None:
        said = rf"variable '{name}' in the closure or the partial of the task 'task-1',.*sim\.outside"
        with pytest.raises(ConfigError, match=said):
            run_without_faults(lambda sim: sim.gather(sim.task(make({}))))

    def test_the_advice_is_accepted(self) -> None:
        run_without_faults(lambda sim: sim.gather(sim.task(functools.partial(order, sim.outside({})))))

    def test_a_change_that_only_follows_a_kill_is_rejected(self) -> None:
        def scenario(sim: Sim) -> None:
            seen = list[int]()

            def work() -> None:
                if kv.connect(timeout_s=None).counter("starts").add() > 1:
                    seen.append(1)

            sim.gather(sim.task(work))

        with pytest.raises(ConfigError, match="closure"):
            explore(scenario, members=1, runs=4)

    def test_a_driver_returns_its_results_and_a_final_check_may_collect_them(self) -> None:
        def main() -> list[object]:
            return [kv.connect(timeout_s=None).get("a"), ray.get(ray.remote(lambda: 7).remote())]

        def scenario(sim: Sim) -> None:
            [results] = sim.gather(sim.task(main))
            sim.faults.heal()
            sim.gather(sim.task(lambda: results.append(8)))
            assert results == [None, 7, 8]

        tried = explore(scenario, members=1, runs=8)
        assert tried["crash_points_tried"] == tried["crash_points"] > 1

    @pytest.mark.parametrize("changer", ["driver", "worker", "restarted worker"])
    def test_the_error_names_the_task_that_has_changed_a_shared_variable(self, changer: str) -> None:
        def scenario(sim: Sim) -> None:
            results = list[object]()

            def work() -> None:
                starts = kv.connect(timeout_s=None).counter("starts").add()
                if changer == ("worker" if starts == 1 else "restarted worker"):
                    results.append(0)

            def main() -> None:
                results.extend([ray.get(ray.put(7))] * (changer == "driver"))

            sim.gather(sim.task(work, label="worker"), sim.task(main, label="driver"))

        with pytest.raises(ConfigError, match=f"'results' in the closure .* task '{changer.rsplit(maxsplit=1)[-1]}'"):
            explore(scenario, members=1, runs=4)


class Ledger(ABC):  # noqa: B024
    """Has what a plain object may hold beside its data."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self.database, self.log, self.word = database, logging.getLogger("ledger"), re.compile("a")
        self.locks = threading.Lock(), threading.RLock(), threading.Condition(), threading.Event()
        self.others = queue.Queue[int](), io.StringIO(), mock.MagicMock(), asyncio.Lock()
        database.execute("CREATE TABLE ledger (line)")

    def add(self, line: str) -> None:
        with self.locks[0]:
            self.database.execute("INSERT INTO ledger VALUES (?)", [line])

    def lines(self) -> list[str]:
        return [line for [line] in self.database.execute("SELECT line FROM ledger")]

    def __getstate__(self) -> object:
        return vars(self) | {"database": self.lines()}


class TestOutside:
    @pytest.mark.parametrize("kind", ["Connection", "TextIOWrapper", "SimpleQueue", "part"])
    def test_what_hides_its_changes_is_rejected_unless_no_task_is_killed(self, kind: str, tmp_path: Path) -> None:
        with closing(sqlite3.connect(":memory:")) as database, (tmp_path / "ledger").open("w") as file:
            things = {"Connection": database, "TextIOWrapper": file}
            thing = (things | {"SimpleQueue": queue.SimpleQueue(), "part": SimpleNamespace(files=[file])})[kind]
            with pytest.raises(ConfigError, match=rf"holds a \S*{kind.replace('part', 'Wrapper')}, .*__getstate__"):
                run_without_faults(lambda sim: (sim.outside(thing), sim.gather(sim.task(lambda: order({})))))
            if kind == "Connection":
                run_without_faults(lambda sim: (sim.outside(thing), sim.connect().put("a", 1)))

    def test_the_advice_finds_the_bug_and_locks_do_no_harm(self) -> None:
        def pay(ledger: Ledger) -> None:
            kv.connect(timeout_s=None).get("began")
            if "receipt" not in ledger.lines():
                ledger.add("payment")
                time.sleep(0)
                ledger.add("receipt")

        def scenario(sim: Sim) -> None:
            with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
                sim.gather(sim.task(pay, ledger := sim.outside(Ledger(database))))
                assert ledger.lines().count("payment") == 1, "paid twice"

        with pytest.raises(Counterexample, match="paid twice"):
            explore(scenario, members=1, runs=6)


def append(path: str, line: str) -> None:
    with open(path, "a") as file:
        file.write(line)


def insert(path: str, line: str) -> None:
    with closing(sqlite3.connect(f"file:{path}?mode=rwc", uri=True)) as database:
        database.executescript(f"CREATE TABLE IF NOT EXISTS ledger (line); INSERT INTO ledger VALUES ('{line}')")


def text_of(path: str) -> str:
    return Path(path).read_text("latin-1") if Path(path).exists() else ""


class Book:
    def add(self, path: str, line: str) -> None:
        Path(f"{path}.new").write_text(text_of(path) + line)
        Path(f"{path}.new").replace(path)

    def pay(self, path: str) -> None:
        under_a_lock(path, self)


def paying(folder: Path, work: Callable[[str, Book], object]) -> Callable[[Sim], None]:
    def pay(path: str, book: Book) -> None:
        kv.connect(timeout_s=None).get("began")
        if "receipt" not in text_of(path):
            work(path, book)

    def scenario(sim: Sim) -> None:
        path = f"{tempfile.mkdtemp(dir=folder)}/ledger"
        uses_book = work in (in_a_method, under_a_lock_in_a_method, in_a_thread_in_a_method)
        sim.gather(sim.task(pay, path, sim.outside(Book()) if uses_book else Book()))
        assert text_of(path).count("payment") <= 1, "paid twice"

    return scenario


def in_two_steps(add: Callable[[str, str], object], path: str, *_: object) -> None:
    for line in ("payment", "receipt"):
        add(path, line)
        time.sleep(0)


def in_a_method(path: str, book: Book) -> None:
    in_two_steps(book.add, path)


def kept_open(path: str, _: Book, wait: Callable[[], object] = lambda: time.sleep(0)) -> None:
    with open(path, "ab", buffering=0) as file:
        file.write(b"payment")
        wait()
        file.write(b"receipt")
    time.sleep(0)


def in_a_thread(path: str, _: Book) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(Path(path).write_text, "payment, receipt").result()


def in_a_thread_in_a_method(path: str, book: Book) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(book.add, path, "payment, receipt").result()


def without_waits(path: str, _: Book) -> None:
    append(path, "payment")
    append(path, "receipt")


LOCK = threading.Lock()


def under_a_lock(path: str, book: Book) -> None:
    with LOCK:
        without_waits(path, book)


def under_a_lock_in_a_method(path: str, book: Book) -> None:
    book.pay(path)


def under_a_file_lock(path: str, book: Book) -> None:
    with open(f"{path}.lock", "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        without_waits(path, book)


def under_a_librarys_lock(path: str, _: Book) -> None:
    with threading._registry["locks"][0]:  # explore follows no variable of such a module
        Path(path).write_text("payment, receipt")


def opened_before_a_lock(path: str, _: Book) -> None:
    with open(path, "ab", buffering=0) as file, LOCK:
        file.write(b"payment")
        file.write(b"receipt")


def after_locks(path: str, book: Book) -> None:
    """These take locks, or fail to, and leave some locked as signals."""
    semaphore = threading.BoundedSemaphore()
    with LOCK, semaphore, ThreadPoolExecutor(1) as pool:
        assert not LOCK.acquire(blocking=False)
        threading.Event().wait(1e-6)
        for _ in range(3):
            pool.submit(int).result()
    without_waits(path, book)


def with_arrow(path: str, line: str) -> None:
    with pa.OSFile(path, "ab") as file:  # it causes no audit event
        time.sleep(0)
        file.write(line.encode())


def with_numpy(path: str, line: str) -> None:
    np.frombuffer((text_of(path) + line).encode(), "u1").tofile(path)


def in_a_transaction(path: str, _: Book) -> None:
    with closing(sqlite3.connect(path)) as database:
        database.execute("BEGIN")
        database.execute("CREATE TABLE IF NOT EXISTS ledger (line)")
        database.execute("INSERT INTO ledger VALUES ('payment, receipt')")
        database.commit()


def with_a_file_in_a_transaction(path: str, _: Book) -> None:
    with closing(sqlite3.connect(f"{path}.db", timeout=0)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS ledger (line)")
        with closing(database.cursor()) as cursor:
            cursor.execute("INSERT INTO ledger VALUES ('payment')")
        Path(path).write_text("payment, receipt")


def after_a_transaction(path: str, book: Book) -> None:
    with closing(sqlite3.connect(f"{path}.db", autocommit=False)) as database:
        with database:
            database.execute("CREATE TABLE IF NOT EXISTS ledger (line)")
        without_waits(path, book)


def as_an_archive(path: str, _: Book) -> None:
    with open(f"{path}.new", "wb") as file, zipfile.ZipFile(file, "w") as archive:  # it has a lock of its own
        archive.writestr("first", "payment")
        archive.writestr("second", "receipt")
    Path(f"{path}.new").replace(path)


def in_a_scratch_folder(path: str, _: Book) -> None:
    with tempfile.TemporaryDirectory(dir=Path(path).parent) as folder:
        with open(f"{folder}/ledger", "wb") as file:
            file.write(bytes(2**20))  # too large for the buffer
            file.write(b"payment, receipt")
        Path(file.name).replace(path)


class TestFiles:
    @pytest.mark.slow(except_cases=2)
    @pytest.mark.parametrize(
        "work",
        [
            after_locks,
            after_a_transaction,
            in_a_method,
            kept_open,
            *(functools.partial(in_two_steps, each) for each in (insert, with_arrow, with_numpy)),
        ],
    )
    def test_a_kill_follows_each_change_and_the_code_repeats_it(self, work: Any, tmp_path: Path) -> None:
        with pytest.raises(Counterexample, match="paid twice") as raised:
            explore(scenario := paying(tmp_path, work), members=1, runs=8)
        with pytest.raises(AssertionError, match="paid twice"):
            exec(raised.value.code, {"scenario": scenario})

    def test_a_kill_finds_a_file_empty_that_is_overwritten_in_place(self, tmp_path: Path) -> None:
        def work(path: str, _: Book) -> None:
            assert text_of(path) or not Path(path).exists(), "the file is empty"
            Path(path).write_text("checkpoint")

        with pytest.raises(Counterexample, match="the file is empty"):
            explore(paying(tmp_path, work), members=1, runs=4)

    @pytest.mark.parametrize("write", [print, tqdm_ray.safe_print], ids=["Python's print", "Ray's print"])
    def test_a_kill_finds_a_new_file_half_written(
        self, write: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("builtins.print", print)  # undoes what the first call of Ray's print sets up
        monkeypatch.setattr(tqdm_ray, "_manager", None)

        def work(path: str, _: Book) -> None:
            assert not text_of(path), "the file is half written"
            with open(path, "w") as file:
                write("payment", file=file, flush=True)
                write("receipt", file=file)

        with pytest.raises(Counterexample, match="the file is half written"):
            explore(paying(tmp_path, work), members=1, runs=8)

    @pytest.mark.parametrize("work", [under_a_lock, opened_before_a_lock, under_a_file_lock, in_a_thread])
    def test_a_change_that_no_kill_could_follow_is_rejected(self, work: Any, tmp_path: Path) -> None:
        with pytest.raises(ConfigError, match=r"test_false_passes\.py.*time\.sleep\(0\)"):
            explore(paying(tmp_path, work), members=1, runs=1)

    @pytest.mark.slow(except_cases=2)
    @pytest.mark.parametrize(
        "work",
        [
            lambda path, book: book.add(path, "payment, receipt"),
            in_a_scratch_folder,
            under_a_lock_in_a_method,
            in_a_thread_in_a_method,
            in_a_transaction,
            as_an_archive,
        ],
    )
    def test_a_correct_program_passes_unchanged(self, work: Any, tmp_path: Path) -> None:
        result = explore(paying(tmp_path, work), members=1, runs=20)
        assert result["crash_points_tried"] == result["crash_points"] > 0

    def test_no_task_is_killed_at_a_file_while_its_transaction_locks_a_database(self, tmp_path: Path) -> None:
        """The restarted task would find the database locked, which a real kill never causes."""
        with pytest.raises(ConfigError, match="or an SQLite transaction"):
            explore(paying(tmp_path, with_a_file_in_a_transaction), members=1, runs=12)

    @pytest.mark.parametrize("kind", [threading.Lock, threading.Condition, threading.Semaphore, multiprocessing.Lock])
    def test_no_task_is_killed_while_it_holds_a_librarys_lock(self, kind: Any, tmp_path: Path) -> None:
        """The restarted task would wait for that lock forever."""
        with (
            mock.patch.object(threading, "_registry", {"locks": [kind()]}, create=True),
            pytest.raises(ConfigError, match="or hold a lock"),
        ):
            explore(paying(tmp_path, under_a_librarys_lock), members=1, runs=12)

    def test_files_that_are_left_from_the_first_run_are_no_pass(self, tmp_path: Path) -> None:
        with (
            mock.patch.object(tempfile, "mkdtemp", return_value=tmp_path),
            pytest.raises(ConfigError, match=r"the second run differs.*keep no state"),
        ):
            explore(paying(tmp_path, without_waits), members=1, runs=1)

    def test_imports_logs_and_prints_are_no_changes(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        (tmp_path / "imported_late.py").touch()
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setattr(sys, "dont_write_bytecode", False)

        def work(path: str, _: Book) -> None:
            del sys.modules[importlib.import_module("imported_late").__name__]
            with closing(logging.FileHandler(f"{path}.log")) as handler:
                for _line in range(2):
                    handler.handle(logging.makeLogRecord({}))
                    print("working", flush=True)

        assert explore(paying(tmp_path, work), members=1, runs=1)["crash_points"] == 0


@pytest.mark.parametrize("is_left_waiting", [False, True])
def test_a_search_leaves_no_code_instrumented(is_left_waiting: bool, tmp_path: Path) -> None:
    """That would make all later runs, and the rest of the process, half as slow again."""

    def is_instrumented() -> bool:
        text_of(str(tmp_path / "missing"))
        return "INSTRUMENTED" in dis.Bytecode(text_of, adaptive=True).dis()

    def scenario(sim: Sim) -> None:
        if is_left_waiting:
            sim.task(lambda: time.sleep(100))
        paying(tmp_path, lambda path, _: append(path, "receipt"))(sim)

    sys.settrace(sys.gettrace())  # this clears what an earlier test may have left
    before = is_instrumented()
    explore(scenario, members=1, runs=1)
    assert is_instrumented() == before


def test_the_repetitions_of_a_failure_log_no_long_wait_again(caplog: pytest.LogCaptureFixture) -> None:
    def scenario(sim: Sim) -> None:
        with sim.connect().lock("gpu", ttl_s=600):
            sim.connect().lock("gpu", ttl_s=600).acquire()

    with pytest.raises(Counterexample, match="TimeLimitReached"):
        explore(scenario, members=1, time_limit_s=70)
    assert caplog.text.count("has kept a caller waiting") == 1


def test_a_kill_raises_no_exception_that_the_task_was_still_to_read() -> None:
    async def fail() -> None:
        raise KeyError

    async def worker() -> None:
        await asyncio.gather(fail(), kv.connect(timeout_s=None).aio.put("done", True), return_exceptions=True)

    assert explore(lambda sim: sim.gather(sim.task(worker)), members=1, runs=4)["faults"]["kill"]


def test_kills_that_leftover_state_has_sent_elsewhere_do_not_count() -> None:
    runs = itertools.count()

    def work(is_done: bool) -> None:
        store = kv.connect(timeout_s=None)
        for _ in range(20 if is_done else 0):
            store.get("done")
        store.put(uuid.uuid4().hex, True)

    def scenario(sim: Sim, *, keeps_state: bool) -> None:
        sim.task(work, keeps_state and next(runs) > 0)
        sim.sleep(1)

    with pytest.raises(ConfigError, match="a last run without faults differs from the first"):
        explore(functools.partial(scenario, keeps_state=True), members=1, runs=4)
    assert explore(functools.partial(scenario, keeps_state=False), members=1, runs=4)["crash_points_tried"] == 2


def test_the_audit_hook_outlives_its_module(tmp_path: Path) -> None:
    files.install_hook()
    with mock.patch.object(files, "PATH_COUNTS", None):  # as Python does while it exits
        assert (tmp_path / "log").write_text("exit") == 4


def test_a_database_in_a_closure_is_rejected() -> None:
    def scenario(sim: Sim) -> None:
        with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
            database.execute("create table paid (amount)")

            def pay() -> None:
                kv.connect(timeout_s=None).get("order")
                database.execute("insert into paid values (5)")

            sim.gather(sim.task(pay))

    with pytest.raises(ConfigError, match="closure"):
        explore(scenario, runs=2, members=1)


def test_a_remote_function_as_a_task_waits_for_its_submitted_writes() -> None:
    @ray.remote
    def work() -> None:
        store = kv.connect(timeout_s=None)
        store.get("result")
        store.submit_put("result", 1)

    def scenario(sim: Sim) -> None:
        store = sim.connect()
        store.get("result")
        sim.gather(sim.task(work))
        sim.faults.heal()
        assert store.get("result") == 1

    assert explore(scenario, runs=4, members=1)["crash_points_tried"] > 0


@pytest.mark.slow
def test_a_timeout_that_only_batches_meet_is_no_counterexample() -> None:
    def explore_with(timeout_s: float) -> object:
        async def work() -> None:
            store = kv.connect(timeout_s=None).aio
            await store.get("a")
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*(store.put(f"key/{number}", number) for number in range(40)))

        return explore(lambda sim: sim.gather(sim.task(work)), runs=1)

    with pytest.raises(ConfigError, match=r"batch_writes=False.*TimeoutError.*lengthen your timeouts"):
        explore_with(0.05)
    assert explore_with(60)
