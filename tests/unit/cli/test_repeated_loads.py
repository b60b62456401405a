"""`raft-kv load` writes nothing of a bad file, and following its advice never doubles a queue."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.errors import Timeout
from raft_actors.kv.cli import load
from raft_actors.kv.cli.options import Common
from raft_actors.kv.recipes.queue import Queue
from raft_actors.kv.testing import memory_store
from tests.support.kv.dumps import dump, run

JOBS = list(range(5))
LINES = [{"key": "a", "value": 1}, *({"queue": "jobs", "value": job} for job in JOBS)]
TEXT = "".join(f"{json.dumps(line)}\n" for line in LINES)


@pytest.fixture(autouse=True, params=["kept in memory", "parsed twice"])
def store(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[kv.Client]:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    monkeypatch.setattr(load, "BATCH_COUNT_MAX", 2)
    if request.param == "parsed twice":
        monkeypatch.setattr(load, "KEPT_BYTES_MAX", 0)
    with memory_store() as store:
        yield store


def jobs(store: kv.Client) -> list[object]:
    return list(store.queue("jobs").peek().values())


def lose_second_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second batch of queue items is written, but its call times out."""
    send, calls = Queue._load, list[object]()

    def unanswered(self: Queue, items: Any) -> None:
        send(self, items)
        calls.append(items)
        if len(calls) == 2:
            raise Timeout("no answer", outcome="unknown")

    monkeypatch.setattr(Queue, "_load", unanswered)


def test_a_cut_dump_writes_nothing(store: kv.Client) -> None:
    assert "truncated" in run("load -", dump(TEXT).removesuffix('{"raft-kv dump": "end"}\n')).stderr
    assert (store.count(), jobs(store)) == (0, [])
    assert run("load -", dump(TEXT)).exit_code == 0
    assert jobs(store) == JOBS


@pytest.mark.parametrize("option", ["", "--dry-run"])
@pytest.mark.parametrize(
    "bad",
    [
        {"key": "", "value": 1},
        {"key": "b", "value": 2**70},
        {"queue": "", "value": 1},
        {"queue": "jobs", "value": 1, "delay_s": -1},
    ],
)
def test_a_line_that_no_store_takes_is_found_before_any_write(bad: object, option: str, store: kv.Client) -> None:
    rejected = run(f"load - {option}", dump(f"{TEXT}{json.dumps(bad)}\n"))
    assert re.search(r"stdin:8: .*Nothing was written", rejected.stderr)
    assert (rejected.exit_code, store.count(), jobs(store)) == (1, 0, [])


def test_a_value_above_the_limit_of_the_store_is_found_before_any_write(store: kv.Client) -> None:
    assert run("load -", dump(TEXT + json.dumps({"key": "b", "value": "x" * 2**21}) + "\n")).exit_code == 1
    assert (store.count(), jobs(store)) == (0, [])


@pytest.mark.parametrize(("choice", "unfinished"), [("add", 6), ("replace", 5)])
def test_a_queue_that_has_an_item_needs_a_choice(choice: str, unfinished: int, store: kv.Client) -> None:
    queue = store.queue("jobs", maxsize=10)
    queue.put("claimed")
    assert queue.claim() is not None
    assert f"--queues {choice}" in run("load -", dump(TEXT)).stderr
    assert (store.count(), jobs(store)) == (0, [])
    assert run(f"load - --queues {choice}", dump(TEXT)).exit_code == 0
    assert (jobs(store), queue.state().unfinished, queue.state().maxsize) == (JOBS, unfinished, 10)


def test_the_advice_after_an_outage_gives_each_item_once(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    lose_second_answer(monkeypatch)
    [advice] = re.findall(r"--queues \w+", run("load -", dump(TEXT)).stderr)
    assert run("load -", dump(TEXT)).exit_code == 1
    assert run(f"load - {advice}", dump(TEXT)).exit_code == 0
    assert jobs(store) == JOBS


def test_the_advice_after_an_outage_keeps_other_items(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    store.queue("jobs").put("earlier")
    lose_second_answer(monkeypatch)
    advice = run("load - --queues add", dump(TEXT)).stderr
    assert "those up to stdin:4, and any that `raft-kv --name default queue QUEUE` shows" in advice
    assert re.findall(r"--queues \w+", advice) == ["--queues add"]
    rest = "".join(f"{json.dumps(line)}\n" for line in LINES[1:] if line["value"] not in jobs(store))
    assert run("load - --queues add", dump(rest)).exit_code == 0
    assert jobs(store) == ["earlier", *JOBS]


def test_put_reads_json_with_a_byte_order_mark_and_keeps_it_in_a_string(store: kv.Client) -> None:
    run("put parsed - --json", '\ufeff{"lr": 0.5}\r\n')
    run("put text -", "\ufeffa")
    assert store.scan() == {"parsed": {"lr": 0.5}, "text": "\ufeffa"}
