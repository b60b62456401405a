"""A run has a row for each call that waits, and for each request that the user marks, and explains their latencies."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import json
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from click.testing import CliRunner

from raft_actors import analysis, kv, simulate
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.parts import slowest_spans
from raft_actors.analysis.stats.trace import trace_events
from raft_actors.errors import ConfigError

GUIDE = Path(__file__).resolve().parents[3] / "docs" / "guide" / "analysis.md"
QUEUE_CALLS = ("join", "state", "qsize", "empty", "full", "dead_letters", "retry_dead", "drop_dead", "clear", "delete")


def parts_of(run: Run, op: str) -> pd.DataFrame:
    """Returns the parts of these spans, after checking those of all spans."""
    table = analysis.explain(run, "spans")
    ended = table[run.spans["t_return"].notna()]
    parts = ended.filter(like="_ms").drop(columns="latency_ms")
    assert (parts >= 0).all(axis=None)
    assert parts.sum(axis="columns").tolist() == pytest.approx(ended["latency_ms"].tolist(), abs=1e-4)
    return table[table["op"] == op]


def paths_in(run: Run) -> set[str]:
    """Returns the names of the trace's slices, such as "job/acquire/enter", after checking that they nest."""
    stacks: defaultdict[object, list[str]] = defaultdict(list)
    clocks: defaultdict[object, int] = defaultdict(int)
    paths = set()
    for event in json.loads(json.dumps(list(trace_events(run, run.ops)), allow_nan=False)):
        if event["ph"] != "M":
            track = event["pid"], event["cat"], event["id2"]["local"]
            assert event["ts"] >= clocks[track]
            clocks[track] = event["ts"]
            if event["ph"] == "b":
                stacks[track].append(event["name"])
                paths.add("/".join(stacks[track]))
            else:
                assert stacks[track].pop() == event["name"]
    assert not any(stacks.values())
    return paths


def hold(seconds: float) -> None:
    with kv.connect("jobs").lock("gpu"):
        time.sleep(seconds)


@pytest.fixture(scope="module")
def scheduler() -> Run:
    """The run of the manual's example."""
    blocks = [each.split("```")[0] for each in GUIDE.read_text().split("```python\n")]
    names: dict[str, Any] = {}
    exec(next(each for each in blocks if 'store.span("job"' in each), names)
    run: Run = names["sim"].run
    return run


class TestTheManualsScheduler:
    def test_its_slowest_job_has_waited_for_the_lock(self, scheduler: Run) -> None:
        slowest = parts_of(scheduler, "job").nlargest(1, "latency_ms")
        assert (slowest["cause"].item(), analysis.detail(slowest, "id").item() in range(20)) == ("lock wait", True)
        assert slowest["latency_ms"].item() > 2 * scheduler.ops["latency_ms"].max()

    def test_its_trace_nests(self, scheduler: Run) -> None:
        paths = paths_in(scheduler)
        assert {"job/claim/claim/disk", "job/acquire/enter", "job/transact/commit", "job/release/end_lease"} <= paths
        assert {path.split("/")[0] for path in paths} == {"job", "put"}

    @pytest.mark.slow
    def test_the_statistics_and_plots_take_spans(self, scheduler: Run) -> None:
        spans = scheduler.spans
        counts = analysis.summary(spans, by=["op", "fault"]).groupby("op")["count"].sum()
        assert (counts["acquire"], counts["transact"]) == (20, 20)
        assert set(analysis.compare(spans, spans).dropna(subset="ratio")["ratio"]) == {1}
        joined = analysis.concat({1: scheduler, 2: scheduler}, "spans", names=["seed"])
        assert analysis.explain(joined)["lock_wait_ms"].sum() == pytest.approx(
            2 * analysis.explain(scheduler, "spans")["lock_wait_ms"].sum()
        )
        for axes in (analysis.plot_breakdown(joined), analysis.plot_breakdown(scheduler, frame="spans")):
            assert "lock wait" in axes.get_legend_handles_labels()[1]
        for plot in (analysis.plot_percentiles, analysis.plot_latency, analysis.plot_rate):
            assert plot(scheduler, frame="spans").has_data()
        assert analysis.plot_tail(spans).has_data()
        with pytest.raises(ConfigError, match='"ops" or "spans"'):
            analysis.explain(scheduler, "rpcs")

    @pytest.mark.slow
    def test_the_report_shows_the_slowest_spans(self, scheduler: Run, tmp_path: Path) -> None:
        analysis.write_report(scheduler, analysis.check_run(scheduler), tmp_path / "report.html")
        assert "The slowest spans" in (tmp_path / "report.html").read_text()


@pytest.mark.slow
def test_a_long_wait_for_a_lock_is_reported_although_a_consumer_has_idled_for_longer(tmp_path: Path) -> None:
    with simulate(record_dir=str(tmp_path)) as sim:
        sim.task(hold, 8)
        sim.task(lambda: kv.connect("jobs").queue("idle").claim(timeout_s=20))
        sim.sleep(0.5)
        with sim.connect().lock("gpu"):
            sim.sleep(15)
    headline, *facts = was_anything_slow(sim.run)
    assert headline.text.startswith("Yes.")
    assert any("7.5" in each.text and "acquire of “gpu”" in each.text and "others held" in each.text for each in facts)
    path = sim.run.path
    assert analysis.close_run(path)
    pd.testing.assert_frame_equal(analysis.load_run(path).spans, sim.run.spans)
    options = ["--spans", "--by", "op", "--by", "phase"]
    for command in (["explain"], ["summary", *options], ["compare", *options, str(path)]):
        assert "acquire" in CliRunner().invoke(main, [*command, str(path)], catch_exceptions=False).output


@pytest.mark.slow
def test_a_leader_and_an_idle_watch_are_not_slow_and_a_span_hides_no_marked_span() -> None:
    def lead(term: object) -> None:
        sim.sleep(3)
        with store.span("batch"), store.span("job"):
            store.queue("q").put(1)

    with simulate() as sim:
        store = sim.connect()
        sim.task(lambda: list(kv.connect("jobs").watch("nothing")))
        store.election("e").run(lead)
    headline, *facts = was_anything_slow(sim.run)
    assert (headline.tone, headline.text) == ("good", "No recorded wait took as long as a second."), facts
    assert set(slowest_spans(sim.run)["op"]) == {"watch", "acquire", "batch", "job", "release"}


def test_each_call_that_waits_or_has_steps_gets_one_row_under_its_own_name() -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put("k", 1)
        queue, lock = store.queue("q"), store.lock("l")
        calls: list[tuple[str, Callable[[], object]]] = [
            ("acquire", lock.acquire),
            ("try_acquire", lock.try_acquire),
            ("release", lock.release),
            ("end", store.lease().end),
            ("wait", store.barrier("b", parties=1).wait),
            ("take", store.rate_limiter("r", per_s=5).take),
            ("run", lambda: store.election("e").run(lambda term: None)),
            ("observe", lambda: next(store.election("e").observe())),
            ("put", lambda: queue.put(1)),
            ("peek", queue.peek),
            ("get", queue.get),
            ("claim", lambda: queue.claim(timeout_s=0)),
            ("claim_many", lambda: queue.claim_many(2, timeout_s=0)),
            *((name, getattr(queue, name)) for name in QUEUE_CALLS),
            ("transact", lambda: store.transact(lambda tx: tx.get("k"))),
            ("wait_for", lambda: store.wait_for("k")),
            ("watch", lambda: store.watch("k").close()),
            ("scan_iter", lambda: list(store.scan_iter())),
            ("names", store.names),
            ("delete_prefix", lambda: store.delete_prefix("k")),
        ]
        for _, call in calls:
            call()
    spans, ops = sim.run.spans, sim.run.ops
    outermost = spans[spans["parent_id"].isna()]
    assert outermost["op"].tolist() == [name for name, _ in calls]
    assert outermost["verdict"].dropna().tolist() == ["rejected", "empty", "empty"]
    assert (spans["status"] == "ok").all()
    assert ops.loc[~ops["span_id"].isin(spans["span_id"]), "op"].tolist() == ["put", "grant_lease"]
    assert len(parts_of(sim.run, "run")) == 1


def test_the_calls_of_coroutines_get_the_same_rows() -> None:
    async def program() -> None:
        aio = store.aio
        queue = aio.queue("q")
        await aio.put("k", 1)
        async with aio.span("job"), aio.lock("l"):
            await aio.barrier("b", parties=1).wait()
            await aio.rate_limiter("r", per_s=5).take()
            await queue.put(1)
            claim = await queue.claim()
            assert claim is not None
            await claim.ack()
            for name in QUEUE_CALLS:
                await getattr(queue, name)()
            await aio.transact(lambda tx: tx.get("k"))
            async with aio.transaction() as tx:
                await tx.get("k")
            await aio.wait_for("k")
            assert [key async for key, _ in aio.scan_iter()] == ["k"]
            await aio.election("e").run(lambda term: asyncio.sleep(0))
            await aio.delete_prefix("k")

    with simulate() as sim:
        store = sim.connect()
        sim.gather(program())
    spans = sim.run.spans
    assert spans.loc[spans["parent_id"] == spans["span_id"][0], "op"].tolist() == [
        *("acquire", "wait", "take", "put", "claim", "ack", *QUEUE_CALLS),
        *("transact", "transaction", "wait_for", "scan_iter", "run", "delete_prefix", "release"),
    ]
    assert parts_of(sim.run, "job")["own_code_ms"].item() < 0.1


@pytest.mark.slow
def test_a_due_time_applies_to_the_outermost_spans_of_its_block() -> None:
    with simulate() as sim:
        store = sim.connect()
        sim.sleep(1)
        with store.span("worker"), sim.due_at(sim.now_s - 0.3), store.span("job"):
            store.queue("q").put(1)
    assert [round(parts_of(sim.run, op)["sent_late_ms"].item()) for op in ("worker", "job", "put")] == [0, 300, 0]


def test_a_span_that_begins_together_with_the_span_around_it_is_still_inside() -> None:
    with simulate() as sim:
        store = sim.connect()
        with store.span("job"), pytest.raises(kv.Timeout):
            store.wait_for("k", timeout_s=1)
    sim.run.spans["t_invoke"] = sim.run.spans["t_invoke"].min()
    assert parts_of(sim.run, "job")["cause"].item() == "watch wait"


def test_a_wait_whose_coroutine_is_destroyed_has_not_succeeded() -> None:
    async def program() -> None:
        waiting = store.aio.wait_for("k")
        waiting.send(None)
        waiting.close()

    with simulate() as sim:
        store = sim.connect()
        sim.gather(program())
    assert sim.run.spans[["status", "error"]].to_numpy().tolist() == [["unknown", "GeneratorExit"]]


def test_each_kind_of_wait_has_its_own_part() -> None:
    with simulate() as sim:
        store = sim.connect()
        limiter, queue = store.rate_limiter("r", per_s=1, burst=1), store.queue("q")
        with store.span("job"):
            limiter.take()
            limiter.take()
            queue.put(1, delay_s=2)
            queue.get()
            with pytest.raises(kv.Timeout):
                store.barrier("b", parties=2).wait(timeout_s=3)
            with pytest.raises(kv.Timeout):
                store.wait_for("k", timeout_s=4)
            sim.sleep(5)
    job = parts_of(sim.run, "job").iloc[0]
    names = ["hand_over_ms", "rate_limit_ms", "queue_wait_ms", "barrier_wait_ms", "watch_wait_ms", "own_code_ms"]
    assert [round(job[name] / 1000) for name in names] == [0, 1, 2, 3, 4, 5]
    assert job["hand_over_ms"] == 0
    failed = sim.run.spans.dropna(subset="error")
    assert failed[["op", "status"]].to_numpy().tolist() == [["wait", "not_done"], ["wait_for", "not_done"]]


@pytest.mark.parametrize("op", ["acquire", "claim", "put"])
def test_a_waiter_that_hears_late_has_a_hand_over(op: str) -> None:
    def wait() -> None:
        store = kv.connect("jobs", timeout_s=20)
        calls: dict[str, Callable[[], object]] = {
            "acquire": store.lock("x").acquire,
            "claim": store.queue("empty").claim,
            "put": lambda: store.queue("full").put(2),
        }
        with store.span("waiter"):
            calls[op]()

    with simulate() as sim:
        store = sim.connect()
        store.queue("full", 1).put(1)
        with store.lock("x"):
            waiter = sim.task(wait, label="waiter")
            sim.sleep(1)
            sim.faults.pause("waiter", for_s=2)
        store.queue("empty").put(1)
        store.queue("full").get()
        sim.gather(waiter)
    row = parts_of(sim.run, "waiter").iloc[0]
    assert (round(row["lock_wait_ms"] + row["queue_wait_ms"], -3), round(row["hand_over_ms"], -3)) == (1000, 2000)


def test_a_lock_that_expires_is_no_hand_over_of_an_earlier_release() -> None:
    with simulate() as sim:
        sim.task(hold, 1)
        sim.sleep(0.2)
        sim.task(hold, 100, label="dies")
        sim.sleep(0.2)
        last = sim.task(hold, 0)
        sim.sleep(2)
        sim.faults.kill("dies", stay_down=True)
        sim.gather(last)
    row = parts_of(sim.run, "acquire").iloc[-1]
    assert (row["cause"], row["hand_over_ms"]) == ("lock wait", 0)


def test_the_attempts_that_met_a_conflict_are_one_part() -> None:
    with simulate() as sim:
        store, other, values = sim.connect(), sim.connect(), [1, 2]

        def work(tx: kv.types.Transaction) -> None:
            tx.put("k", tx.get("k"))
            sim.sleep(1)
            if values:
                other.put("k", values.pop())

        store.transact(work)
        values.append(3)
        with pytest.raises(kv.Conflict), store.transaction() as tx:
            work(tx)
    row = parts_of(sim.run, "transact").iloc[0]
    assert (round(row["conflict_ms"], -3), round(row["own_code_ms"], -3)) == (2000, 1000)
    assert sim.run.spans["attempts"].iloc[0] == 3
    block = parts_of(sim.run, "transaction").iloc[0]
    assert (block["cause"], block["own_code_ms"]) == ("conflict", 0)


def test_operations_that_overlap_count_once_and_one_that_is_left_behind_does_not() -> None:
    async def fan_out() -> None:
        with store.aio.span("fan-out"):
            await asyncio.gather(*(store.aio.put(f"k{number}", number) for number in range(10)))
            await asyncio.sleep(0.1)

    with simulate() as sim:
        store = sim.connect()
        sim.gather(fan_out())
        with store.span("hurried"):
            future = store.submit_put("k", 1)
            sim.sleep(0.0005)
        future.result()
    assert parts_of(sim.run, "fan-out")["own_code_ms"].item() == pytest.approx(100, abs=0.5)
    assert parts_of(sim.run, "hurried")["own_code_ms"].item() == pytest.approx(0.5, abs=0.01)
    assert {"fan-out/put", "put"} <= paths_in(sim.run)


def test_each_coroutine_has_its_own_spans_and_a_task_or_process_does_not_outlive_them() -> None:
    async def job(number: int) -> None:
        with store.aio.span("job", id=number):
            async with store.aio.lock("gpu"):
                await asyncio.sleep(1)
                await store.aio.put(f"job{number}", 1)

    async def late() -> None:
        await asyncio.sleep(0.1)
        await store.aio.put("late", 1)

    async def program() -> None:
        await asyncio.gather(job(0), job(1))
        with store.aio.span("starter"):
            task = asyncio.create_task(late())
        await task
        with contextlib.suppress(TimeoutError), store.aio.span("cancelled"):
            await asyncio.wait_for(store.aio.queue("none").claim(), 0.5)

    with simulate() as sim:
        store = sim.connect()
        sim.gather(program())
        with store.span("spawner"):
            sim.gather(sim.task(lambda: kv.connect("jobs").put("other process", 1)))
    spans, puts = sim.run.spans, sim.run.ops.query("op == 'put'")
    tags = puts["span_id"].map(analysis.detail(spans, "id").set_axis(spans["span_id"])).dropna()
    assert dict(zip(puts["key"][tags.index], tags, strict=True)) == {"job0": 0, "job1": 1}
    assert puts.loc[puts["span_id"].isna(), "key"].tolist() == ["late", "other process"]
    assert [round(ms, -3) for ms in parts_of(sim.run, "job")["lock_wait_ms"]] == [0, 1000]
    assert spans["error"].dropna().tolist() == ["TimeoutError", "CancelledError"]
    assert parts_of(sim.run, "cancelled")["cause"].item() == "queue wait"


def test_the_body_of_a_scans_loop_belongs_to_the_span_around_the_scan() -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put_many({"a": 1, "b": 2, "c": 3})
        with store.span("job"):
            for key, _ in store.scan_iter(limit=1):
                store.put(key, 0)
                if key == "b":
                    break
    ops = sim.run.ops.merge(sim.run.spans, on="span_id", suffixes=("", "_of_span"))
    assert ops[["op", "op_of_span"]].to_numpy().tolist() == [["scan", "scan_iter"], ["put", "job"]] * 2
    assert parts_of(sim.run, "job")["own_code_ms"].item() < 0.1
    assert (sim.run.spans["status"] == "ok").all()


def test_the_stores_causes_reach_the_span_and_its_lateness_counts_once() -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.sleep(1)
        sim.faults.kill("leader")
        with sim.due_at(sim.now_s - 0.3), store.span("job"):
            store.put("k", 1)
            store.queue("q").put(2)
    row = parts_of(sim.run, "job").iloc[0]
    assert (row["cause"], round(row["sent_late_ms"])) == ("no leader", 300)
    assert sim.run.spans["fault"].iloc[0] == "kill leader"
    assert {"job/put/no leader", "job/put/enqueue"} <= paths_in(sim.run)


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_a_span_that_never_ends_is_visible_with_its_tags_and_its_wait(is_async: bool) -> None:
    def worker() -> None:
        store = kv.connect("jobs")

        async def job() -> None:
            with store.aio.span("job", id=17):
                await store.aio.lock("gpu").acquire()

        if is_async:
            asyncio.run(job())
        with store.span("job") as span:
            span.tag(id=17)
            store.lock("gpu").acquire()

    with simulate() as sim:
        store = sim.connect()
        with store.span("holder"), store.lock("gpu"):
            sim.task(worker, label="worker")
            sim.sleep(2)
            assert sim.run.spans["t_return"].isna().tolist() == [True, False, True, True]
            sim.faults.kill("worker", stay_down=True)
    run = sim.run
    assert run.spans.loc[run.spans["t_return"].isna(), "op"].tolist() == ["job", "acquire"]
    assert (len(run.spans), run.meta["complete"], run.gaps) == (5, True, [])
    assert parts_of(run, "job")[["tags", "cause"]].to_numpy().tolist() == [['{"id": 17}', "lock wait"]]
    assert any("never ended: 2. The first is job (id=17)" in each.text for each in was_anything_slow(run))
    assert "job/acquire/enter" in paths_in(run)


def test_a_run_shows_only_the_scalars_that_the_user_tags() -> None:
    tags = {"id": 17, "name": "x" * 999, "ok": True, "none": None, "raw": b"secret", "nan": float("nan"), "n": 10**9999}
    with simulate() as sim:
        store = sim.connect()
        with pytest.raises(KeyError), store.span("job", **tags):
            raise KeyError("secret")
        for wrong in (b"secret", "\ud800"):
            with pytest.raises(kv.InvalidArgument):
                store.wait_for(wrong)  # type: ignore[arg-type]
    row = sim.run.spans.iloc[0]
    assert json.loads(row["tags"]) == tags | {"name": "x" * 200, "raw": "<bytes>", "nan": "<float>", "n": "<int>"}
    assert (row["status"], row["error"], sim.run.gaps) == ("unknown", "KeyError", [])
    assert "secret" not in sim.run.spans.to_csv()


def test_an_unrecorded_store_takes_spans_and_checks_their_names() -> None:
    with kv.testing.memory_store() as store:
        with store.span("job", id=1) as span, store.lock("gpu"):
            span.tag(done=True)
            assert store.transact(lambda tx: tx.get("k", 5)) == 5
        with pytest.raises(ConfigError, match="pass a str"):
            store.span(17)  # type: ignore[arg-type]


def spans_of_keys(run: Run) -> dict[str, str | None]:
    names = dict(zip(run.spans["span_id"], run.spans["op"], strict=True))
    return {key: names.get(span) for key, span in zip(run.ops["key"], run.ops["span_id"], strict=True)}


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_span_in_a_generator_has_its_operations_and_not_its_consumers(is_moved: bool) -> None:
    with simulate(seed=1, members=1) as sim:
        store = sim.connect()

        def stream(name: str) -> Iterator[object]:
            with store.span(name):
                yield store.put(f"{name}/first", 1)
                yield store.put(f"{name}/second", 1), store.delete_prefix("delete_prefix/")

        @contextlib.contextmanager
        def request() -> Iterator[None]:
            with store.span("request"):
                yield

        with request():
            for number, running in enumerate([stream("left"), stream("right")] * 3):
                with store.span("step"):
                    contextvars.Context().run(next, running, None) if is_moved else next(running, None)
                    store.put(f"step/{number}", 1)
                store.put(f"request/{number}", 1)
    found = {key: span for key, span in spans_of_keys(sim.run).items() if isinstance(key, str)}
    assert len(found) >= 16
    assert found == {key: key.partition("/")[0] for key in found}


def test_a_span_in_an_async_generator_has_the_tasks_that_it_awaits() -> None:
    with simulate(seed=1, members=1) as sim:
        store = sim.connect().aio

        async def stream() -> AsyncIterator[object]:
            async with store.span("stream"):
                yield await asyncio.gather(store.put("a", 1))

        async def consume() -> None:
            async for _ in stream():
                await asyncio.gather(store.put("b", 1))

        sim.gather(consume())
    assert spans_of_keys(sim.run) == {"a": "stream", "b": None}


@pytest.fixture
def in_a_span() -> Iterator[tuple[Any, kv.Client]]:
    with simulate(seed=1, members=1) as sim, (store := sim.connect()).span("test"):
        yield sim, store


def test_a_fixtures_span_covers_its_test(in_a_span: tuple[Any, kv.Client]) -> None:
    sim, store = in_a_span
    store.put("a", 1)
    assert sim.run.ops["span_id"].notna().tolist() == [True]


def test_tasks_that_share_a_span_object_keep_their_own_rows() -> None:
    with simulate(seed=1, members=1) as sim:
        span = sim.connect().span("job")

        async def work(start_s: int) -> None:
            await asyncio.sleep(start_s)
            async with span:
                await asyncio.sleep(4)
                span.tag(start_s=start_s)

        sim.gather(*map(work, range(4)))
    spans = sim.run.spans.sort_values("t_invoke")
    assert spans["latency_ms"].tolist() == pytest.approx([4000] * 4, abs=1)
    assert [json.loads(tags) if isinstance(tags, str) else tags for tags in spans["tags"]] == [
        {"start_s": start_s} for start_s in range(4)
    ]
