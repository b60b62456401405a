"""What durable actors write into a recorded run, as `analysis` reads it: calls, commits, starts and gaps."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from raft_actors import analysis, kv
from raft_actors.addons.durable_actors.monitoring.measuring import UNMEASURED
from raft_actors.recording.schema import Row
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.addons.durable import DurableRig, after, answer_lost, begin, call, full, live, on_a_loop, settle
from tests.support.kv.recorded import recording_into

PAUSE_MS = 20
Finish: TypeAlias = Callable[[], analysis.Run]


def pause() -> None:
    time.sleep(PAUSE_MS / 1000)


class SlowToPickle:
    def __reduce__(self) -> tuple[Any, ...]:
        pause()
        return SlowToPickle, ()


@kv.durable
class Shop:
    def __init__(self) -> None:
        self.count = 0
        self.stock: Any = None
        self.orders = kv.Table[str, bytes]()

    def change(self, action: Callable[[Any], object] = id) -> int:
        self.count += 1
        action(self)
        return self.count

    def read(self) -> int:
        return self.count

    @kv.once(by="order")
    def pay(self, order: str, card: str) -> str:
        if not card:
            raise ValueError("secret message")
        return "secret result"

    def items(self) -> Iterator[int]:
        for _ in range(2):
            self.count += 1
            yield self.count


@pytest.fixture
def writer(rig: DurableRig, tmp_path: Path) -> Iterator[RunWriter]:
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=1, began="created")) as writer, recording_into(writer):
        yield writer


@pytest.fixture
def finish(writer: RunWriter) -> Finish:
    def load() -> analysis.Run:
        writer.close()
        run = analysis.load_run(writer.directory)
        assert not run.meta["malformed"], run.meta["first_malformed"]
        return run

    return load


@pytest.mark.long
def test_each_delay_is_charged_to_its_phase_and_only_once(rig: DurableRig, finish: Finish) -> None:
    shop, began_s = Shop(), time.perf_counter()
    shop.change(lambda _: pause())
    rig.writes.append(after(pause))
    shop.change()
    rig.writes.append(after(pause))
    for _ in shop.items():
        pause()
    shop.change(lambda shop: setattr(shop, "stock", SlowToPickle()))
    took_ms, run = 1000 * (time.perf_counter() - began_s), finish()
    for row, phase in [(0, "run_ms"), (1, "commit_ms"), (2, "commit_ms"), (2, "wait_ms"), (3, "pickle_ms")]:
        assert run.calls[phase][row] >= PAUSE_MS, (row, phase)
    assert run.calls["total_ms"].sum() <= took_ms
    assert not run.gaps
    assert analysis.check_run(run).judgement is analysis.Judgement.OK


def test_a_call_names_the_attribute_that_wrote_most_and_joins_to_its_commit(rig: DurableRig, finish: Finish) -> None:
    shop = Shop()
    shop.change(lambda shop: setattr(shop, "stock", os.urandom(300_000)))
    shop.change(lambda shop: shop.orders.update(first=os.urandom(100_000)))
    rig.writes.append(answer_lost)  # a barrier write and a read follow, which are not the commit
    shop.change()
    shop.read()
    run = finish()
    assert list(run.calls["attribute"].dropna()) == ["stock", "orders", "count"]
    assert list(run.calls["bytes"]) == pytest.approx([300_000, 100_000, 0, 0], abs=1000)
    joined = run.calls.merge(run.ops, on="op_id")
    assert list(joined["method"]) == ["change"] * 3
    assert joined["parts"].str.contains("/a/count").all()
    assert joined["op_id"].is_unique
    assert list(analysis.attribute_writes(run)["attribute"]) == ["stock", "orders", "count"]


def test_outcomes_are_recorded_and_no_data_of_the_user(rig: DurableRig, finish: Finish) -> None:
    shop = Shop()
    for _ in range(2):
        shop.pay("secret id", "secret card")
    with pytest.raises(ValueError, match="secret"):
        shop.pay("another", "")
    with pytest.raises(kv.InvalidArgument):
        shop.pay("secret id", "another card")
    rig.writes += [full, full]  # the second try asks for the overdraft
    with pytest.raises(kv.StoreFull):
        shop.change()
    shop.change(lambda shop: setattr(shop, "stock", 0x12345678))
    run = finish()
    assert not run.ops["parts"].str.contains("785634").any(), "the fingerprint shows the bytes of the pickle"
    assert list(run.calls["outcome"]) == ["returned", "replayed", "raised", "replayed", "failed", "returned"]
    assert list(run.calls["error"].dropna()) == ["ValueError", "InvalidArgument", "StoreFull"]
    assert list(run.calls["op_id"].notna()) == [True, False, False, False, False, True]
    assert run.calls["bytes"][4] == 0
    assert run.calls["call_id"][0] == run.calls["call_id"][1] != run.calls["call_id"][2]
    assert list(run.events["kind"]) == ["actor_start", "actor_loaded", "actor_reloaded"]
    assert not any(b"secret" in file.read_bytes() for file in run.path.iterdir())


@on_a_loop
async def test_overlapping_calls_keep_their_own_bytes(finish: Finish) -> None:
    @kv.durable
    class Feed:
        async def hold(self) -> None:
            self.held = os.urandom(5000)
            await asyncio.Event().wait()

        async def count(self) -> None:
            self.number = 1

    feed = Feed()
    held = begin("1", feed.hold)
    await settle()
    await begin("2", feed.count)
    held.cancel()
    await asyncio.wait([held])
    with pytest.raises(kv.Interrupted):
        await begin("1", Feed().hold)
    # Not by start time: that is computed when a call is recorded, so a pause can swap two calls that began together.
    calls = finish().calls.sort_values("method", kind="stable")
    assert list(calls["method"]) == ["count", "hold", "hold"]
    assert list(calls["outcome"]) == ["returned", "cancelled", "interrupted"]
    assert list(calls["attribute"].dropna()) == ["number", "held"]


def test_the_rows_that_a_kill_loses_are_a_gap_and_other_keys_are_still_checked(
    rig: DurableRig, writer: RunWriter, finish: Finish, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop()
    call("1", shop.change)
    with monkeypatch.context() as patch:
        patch.setattr(writer, "record", lambda *_: None)
        call("2", shop.change)
    killed_ns = writer.now_ns()
    rig.crash(shop)
    assert call("2", Shop().change) == 2
    (store := kv.connect()).put("other", 1)
    store.get("other")
    run = finish()
    (crash,) = analysis.actor_crashes(run).to_dict("records")
    assert run.calls["t_start"][0] < crash["t_last_seen"] < killed_ns < crash["t_next_start"]
    assert crash["gap_ms"] > crash["down_ms"] > 0 < crash["load_ms"]
    assert crash["replayed"] == 1
    (gap,) = run.gaps
    assert gap.startswith("rows of the durable actor 'it' may be missing from")
    verdict = analysis.check_run(run)
    assert (verdict.judgement, verdict.actors_left_out) == (analysis.Judgement.OK, ("it",))
    run.ops.loc[run.ops.index[-1], "version"] += 1
    assert analysis.check_run(run).judgement is analysis.Judgement.ILLEGAL


def test_a_start_is_sent_before_the_constructor_runs(writer: RunWriter, monkeypatch: pytest.MonkeyPatch) -> None:
    """The constructor may be what kills the process."""
    steps: list[str | None] = []
    monkeypatch.setattr(writer, "record", lambda _, row: steps.append(row.get("kind")))
    monkeypatch.setattr(writer, "flush", lambda: steps.append("sent"))
    kv.durable(type("Noting", (), {"__init__": lambda _: steps.append("__init__")}))()
    assert list(filter(None, steps)) == ["actor_start", "sent", "__init__", "actor_loaded", "sent"]


def test_an_error_of_the_recording_reaches_no_call(
    writer: RunWriter, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def record(frame: str, _: Row) -> None:
        assert frame not in ("calls", "commits")

    monkeypatch.setattr(writer, "record", record)
    assert Shop().change() == 1
    assert "a measurement of a durable actor was lost" in caplog.text


def test_nothing_is_measured_without_an_observer(rig: DurableRig) -> None:
    shop, seen = Shop(), []
    shop.change(lambda _: seen.append(live(shop).scheduler.call.measured))
    assert seen == [UNMEASURED]


@pytest.mark.long
def test_a_call_that_kills_a_restarted_process_has_a_row(
    writer: RunWriter, finish: Finish, monkeypatch: pytest.MonkeyPatch
) -> None:
    Shop()
    (restarted := Shop()).read()
    with monkeypatch.context() as patch:
        restarted.change(lambda _: patch.setattr(writer, "record", lambda *_: None))
    Shop()
    run = finish()
    assert run.meta["complete"]
    assert run.calls[["method", "outcome"]].to_numpy().tolist() == [["read", "returned"], ["change", "unfinished"]]
    assert list(analysis.actor_crashes(run)["unfinished"].fillna("-")) == ["-", "change"]
    assert list(analysis.call_times(run)["method"]) == ["read"]
    analysis.close_run(run.path)
    assert (converted := analysis.load_run(run.path)).meta["complete"]
    assert list(converted.calls["outcome"]) == ["returned", "unfinished"]


@pytest.mark.usefixtures("leases")
def test_write_behind_calls_join_their_later_commit_and_lost_ones_do_not(rig: DurableRig, finish: Finish) -> None:
    quick_shop = kv.durable(write_behind_s=60)(type("QuickShop", (Shop,), {}))
    shop = quick_shop()
    with kv.committed(shop):
        for _ in range(2):
            shop.change(lambda shop: setattr(shop, "stock", os.urandom(10_000)))
    shop.change()
    rig.crash(shop)
    quick_shop()
    run = finish()
    assert list(run.calls["write_behind"]) == [True] * 3
    assert list(run.calls["op_id"].isin(run.ops["op_id"])) == [True, True, False]
    assert list(run.calls["attribute"].dropna()) == ["stock"] * 2
    assert run.calls["bytes"].sum() == pytest.approx(10_000, abs=200)
    assert list(analysis.actor_crashes(run)["unconfirmed"]) == [1]


def test_a_diff_counts_for_its_attribute_and_a_removal_for_none(
    finish: Finish, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop()
    shop.change(lambda shop: shop.orders.update(first=b""))
    shop.change(lambda shop: setattr(shop, "stock", list(range(20_000))))
    shop.change(lambda shop: shop.stock.insert(0, "x" * 100))
    shop.change(lambda shop: [delattr(shop, name) for name in ("stock", "orders")])
    assert list(finish().calls["attribute"][1:]) == ["stock", "stock", "count"]
    assert "measurement" not in caplog.text
