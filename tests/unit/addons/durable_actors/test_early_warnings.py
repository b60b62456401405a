"""The warnings about what a crash would break: each comes once, and its cure silences it and gives the plain result.

The tests run without Ray. tests/integration/addons/test_durable_methods.py kills the cured classes.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import watchdog
from raft_actors.addons.durable_actors.process import advice
from raft_actors.addons.durable_actors.scheduling import mutex
from tests.support.addons import advised
from tests.support.addons.advised import block_until, durable, is_reached, warnings
from tests.support.addons.durable import begin, live, on_a_loop, settle
from tests.support.kv.waiters import LONG_S, until

pytestmark = pytest.mark.usefixtures("rig")


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    return tmp_path / "gate"


@pytest.fixture
def pool(gate: Path) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as pool:
        yield pool
        gate.touch()


def let_time_pass(actor: object, seconds: float = 10) -> None:
    watch = watchdog._Watch()
    for now_s in 0, seconds:
        watch.check(live(actor), now_s)


@pytest.mark.parametrize("cls", [advised.Crawler, advised.CuredCrawler])
@on_a_loop
async def test_an_async_loop_is_logged_without_a_commit_and_with_half_of_one(
    cls: type, gate: Path, caplog: pytest.LogCaptureFixture
) -> None:
    crawler = durable(cls)()
    crawling = begin("a", crawler.crawl, gate)
    await asyncio.to_thread(until, lambda: is_reached(gate))
    for _ in range(2):
        let_time_pass(crawler)
        await settle()
    assert crawler.get("pages") == [0, 1]
    gate.touch()
    assert await crawling == await advised.Crawler().crawl(gate)
    assert warnings() == ({("crawl", "without a commit"), ("crawl", "half")} if cls is advised.Crawler else set())
    assert caplog.text.count("@kv.resumable") == caplog.text.count("__setstate__") == len(warnings())
    assert "pages" not in caplog.text


@on_a_loop
async def test_interrupted_advises_the_mark_with_the_repair_and_never_exclusive(gate: Path) -> None:
    cls = durable(advised.Crawler)
    crawler = cls()
    downloading = begin("a", crawler.download, gate)
    await settle()
    crawler.get("free")
    gate.touch()
    with pytest.raises(kv.Interrupted, match=r"@kv.resumable.*__setstate__") as raised:
        await begin("a", cls().download, gate)
    assert "exclusive" not in str(raised.value)
    await asyncio.gather(downloading, return_exceptions=True)


@pytest.mark.parametrize("cls", [advised.Trainer, advised.CuredTrainer])
def test_a_sync_loop_is_logged_as_long_and_as_keeping_others_waiting(
    cls: type, gate: Path, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = durable(cls)()
    training = pool.submit(trainer.train, gate)
    until(lambda: is_reached(gate))
    let_time_pass(trainer, 9)
    assert not warnings()
    let_time_pass(trainer)
    with monkeypatch.context() as patch:
        patch.setattr(mutex, "SLOW_SYNC_S", 0)
        live(trainer).scheduler.mutex.check_holder()  # a timer or a thread waits, and no call
        assert ("train", "one at a time") not in warnings()
        live(trainer).scheduler.mutex.check_holder(live(trainer).constructor)
    assert warnings() == (
        {("train", "without a commit"), ("train", "one at a time")} if cls is advised.Trainer else set()
    )
    gate.touch()
    assert training.result(LONG_S) == advised.Trainer().train(gate)


@on_a_loop
async def test_a_method_that_waits_for_another_call_works_as_a_coroutine(gate: Path, pool: ThreadPoolExecutor) -> None:
    plain, cured = advised.Signal(), durable(advised.CuredSignal)()
    expected, waiting = pool.submit(plain.wait, gate), begin("a", cured.wait, gate)
    await settle()
    let_time_pass(cured)
    await settle()
    plain.send()
    cured.send()
    gate.touch()
    assert await waiting == expected.result(LONG_S)
    assert not warnings()


@pytest.mark.parametrize("way", ["task", "thread", "closure", "pool"])
@pytest.mark.parametrize("case", ["lasts", "ends", "foreign", "from __init__", "has __setstate__"])
@on_a_loop
async def test_only_lasting_work_that_nothing_restarts_is_logged(
    way: str, case: str, gate: Path, pool: ThreadPoolExecutor
) -> None:
    started: list[Any] = []

    class Poller:
        def __init__(self) -> None:
            if case == "from __init__":
                self.start()

        def start(self) -> None:
            work = block_until if case == "foreign" else self.work
            if way == "task":
                started.append(asyncio.create_task(asyncio.to_thread(work, gate)))
            elif way == "pool":
                started.append(asyncio.wrap_future(pool.submit(work, gate)))
            else:
                target = work if way == "thread" else lambda gate: (work, block_until(gate))
                threads.append(threading.Thread(target=target, args=(gate,)))
                threads[-1].start()

        def work(self, gate: Path) -> None:
            block_until(gate)

        async def ping(self) -> None:
            pass

    async def end() -> None:
        gate.touch()
        await asyncio.gather(*started)
        for thread in threads:
            thread.join()

    threads: list[threading.Thread] = []
    hook = {"__setstate__": lambda self, state: None} if case == "has __setstate__" else {}
    poller = durable(type("Poller", (Poller,), hook))()
    if case != "from __init__":
        poller.start()
    await asyncio.to_thread(until, lambda: is_reached(gate))
    await poller.ping()
    if case == "ends":
        await end()
    let_time_pass(poller)
    await end()
    assert warnings() == ({("start", "nothing would restart")} if case == "lasts" else set())
    assert any("use kv.send(self.method, delay_s=...)" in text for text, _ in advice.WARNED) == (case == "lasts")


@on_a_loop
async def test_a_method_waits_for_a_thread_with_blocks_in_the_way_that_the_warning_advises() -> None:
    @kv.durable
    class Writer:
        def __init__(self) -> None:
            self.jobs: queue.Queue[int] = queue.Queue()
            self.done: list[int] = []

        def _work(self) -> None:
            with kv.atomic(self):
                self.done.append(self.jobs.get())
                self.jobs.task_done()

        async def write(self, job: int) -> list[int]:
            self.jobs.put(job)
            thread = threading.Thread(target=self._work)
            thread.start()
            await asyncio.to_thread(self.jobs.join)
            await asyncio.to_thread(thread.join)
            return self.done

    assert await Writer().write(1) == [1]
    assert await Writer().write(2) == [1, 2]


@dataclass(repr=False)
class SecretStr:
    """Stands for pydantic's class, which the check knows only by its name."""

    value: str


@pytest.mark.parametrize(
    ("name", "value", "subject"),
    [
        ("api_key", "sk-1", "Subject.api_key"),
        ("_DB_PASSWORD", "sk-1", "Subject._DB_PASSWORD"),
        ("client_secret", "sk-1", "Subject.client_secret"),
        ("token", SecretStr("sk-1"), "Subject.token"),
        ("settings", {"token": SecretStr("sk-1")}, "a SecretStr inside Subject"),
        ("has_password", True, None),
        ("secretary", "sk-1", None),
    ],
)
def test_a_saved_secret_gets_one_warning_until_it_is_transient(
    store: kv.Client, caplog: pytest.LogCaptureFixture, name: str, value: object, subject: str | None
) -> None:
    class Holder:
        def set(self, **attributes: object) -> None:
            vars(self).update(attributes)

    def warned(**settings: Any) -> list[str]:
        advice.WARNED.clear()
        caplog.clear()
        actor = durable(Holder, key="it", **settings)()
        for note in "ab":
            actor.set(**{name: value}, note=note)
        assert "sk-1" not in caplog.text
        return [text.partition(" is saved")[0] for text in caplog.messages if "a secret in transient=" in text]

    assert warned() == ([subject] if subject else [])
    assert (warned(transient=[name]), kv.read_durable(store, "it")) == ([], {"note": "b"})
