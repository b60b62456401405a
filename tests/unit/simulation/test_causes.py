"""`explain` names what was done to a simulated group, and its parts add up."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pandas as pd
import pytest
from matplotlib.figure import Figure

from raft_actors import RunError, analysis, kv, simulate
from raft_actors.analysis.stats.parts import COLUMNS, breakdown, breakdown_lines
from tests.support.analysis.runs import op, run_of
from tests.support.repository.sources import ROOT
from tests.support.server.builders import Journal
from tests.support.simulation.episodes import DELAY_MS, INJECTIONS, labelled, simulated_episode

pytestmark = pytest.mark.cpu_only


def explained(run: analysis.Run) -> pd.DataFrame:
    table = analysis.explain(run)
    parts = table[list(COLUMNS.values())]
    assert table.index.equals(run.ops.index)
    assert parts.to_numpy().min() >= 0
    assert list(parts.sum(axis="columns")) == pytest.approx(list(run.ops["latency_ms"]))
    return table


@pytest.fixture(scope="module")
def slow_disks() -> analysis.Run:
    return simulated_episode("slow disks", clients=4, seconds=1)


@pytest.mark.slow(except_cases=2)
@pytest.mark.long
@pytest.mark.parametrize("name", list(INJECTIONS)[1:])
def test_each_slow_put_has_the_injected_cause(name: str) -> None:
    run = simulated_episode(name, seed=1, seconds=1.5)
    assert not explained(run)["unexplained_ms"].any()
    slow = labelled(run).query("latency_ms > 15")
    assert {*slow["is_right"]} == {True}
    if INJECTIONS[name].is_delay:
        assert DELAY_MS - 0.1 < slow[COLUMNS[INJECTIONS[name].causes[0]]].median() < DELAY_MS + 4


def test_a_queue_passes_the_blame_on(slow_disks: analysis.Run) -> None:
    puts = labelled(slow_disks)
    for queue in ("client_queue_ms", "server_queue_ms"):
        assert {*puts.nlargest(3, queue)["cause"]} == {"disk"}
    assert (puts["client_queue_ms"] > puts["disk_ms"]).any()


def test_a_write_that_is_held_back_has_the_cause_of_the_earlier_write_of_its_key() -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.faults.drop(request=1, method="submit")
        store.submit_put("k", 1)
        sim.sleep(0.001)
        sim.faults.heal()
        held = store.submit_put("k", 2)
        sim.sleep(0.03)
        store.put("passes", 0)
        held.result()
    row = explained(sim.run).iloc[2]
    assert (row["cause"], row["lost_calls_ms"], row["client_queue_ms"] > 30) == ("lost calls", 0, True)


def test_an_attempt_that_its_caller_gave_up_was_slow_and_not_lost() -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put("k", 0)
        for member in range(3):
            sim.faults.slow_disk(member, 1000)

        async def heal() -> None:
            await asyncio.sleep(0.5)
            sim.faults.heal()

        sim.spawn(heal())
        store.put("k", 1)
    row = explained(sim.run).iloc[-1]
    assert (sim.run.ops["attempts"].iloc[-1] > 1, row["cause"], row["lost_calls_ms"]) == (True, "disk", 0)
    assert row["disk_ms"] + row["delayed_appends_ms"] == pytest.approx(500, abs=5)  # the standby may decide


@pytest.mark.parametrize(("only", "cause"), [("peer", "server queue"), ("server", "client network")])
def test_a_stopped_leader_is_not_blamed_on_the_entry_ahead(only: Any, cause: str) -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.faults.pause("leader", only=only, for_s=0.1)
        store.put("k", 1)
    assert explained(sim.run)["cause"].iloc[-1] == cause


def test_reads_late_calls_and_failures() -> None:
    with simulate() as sim:
        store = sim.connect("c")
        store.put("k", 0)
        sim.faults.delay((20, 20), method="append_entries")
        store.get("k")
        store.get("k", consistency="stale")
        sim.sleep(1)
        with sim.due_at(sim.now_s - 0.5):
            store.get("k")
        sim.faults.kill("leader")
        store.get("k")
        store.put("k", 1)
        sim.faults.isolate("c")
        assert isinstance(store.submit_put("k", 2, timeout_s=0.9).exception(), kv.Timeout)
        assert isinstance(store.submit_put("k", 3, timeout_s=0.9).exception(), kv.NoQuorum)
    parts = explained(sim.run)
    assert list(parts["cause"][1:]) == [
        *("confirming leader", "client network", "sent late", "no leader"),
        *("member network", "unanswered", "finding leader"),
    ]
    assert (parts["confirming_leader_ms"][2], parts["unexplained_ms"].sum()) == (0, 0)


def test_the_time_of_a_users_machine_is_applying(monkeypatch: pytest.MonkeyPatch) -> None:
    """User code takes no virtual time, so this machine moves its server's clock."""
    spent_s = [0.0]

    class Slow(Journal):
        def apply(self, *arguments: Any) -> Any:
            spent_s[0] += 0.0002
            return super().apply(*arguments)

    with simulate(1, state_machine=Slow) as sim:
        monkeypatch.setattr(sim._world.members[0].application, "stopwatch_s", lambda: sim.now_s + spent_s[0])
        sim.connect().submit(b"command")
    (row,) = explained(sim.run).to_dict("records")
    assert (row["applying_ms"], row["unexplained_ms"]) == (0.2, 0)


def test_neither_the_faults_nor_the_members_clocks_matter(slow_disks: analysis.Run) -> None:
    logs = slow_disks.logs
    skewed = logs.assign(t_change=logs["t_change"] + 10**9 * (1 + logs["member"]))
    assert explained(replace(slow_disks, logs=skewed, faults=pd.DataFrame())).equals(explained(slow_disks))


@pytest.mark.parametrize("kind", ["appended", "committed"])
def test_missing_rows_are_unexplained(slow_disks: analysis.Run, kind: str) -> None:
    logs, index = slow_disks.logs, slow_disks.ops["log_index"].max()
    kept = logs[(logs["kind"] != kind) | (logs["last_index"] < index)]
    last = explained(replace(slow_disks, logs=kept))[slow_disks.ops["log_index"] == index]
    assert (last["disk_ms"].max(), last["unexplained_ms"].min() >= DELAY_MS) == (0, True)


def test_an_operation_without_a_latency_has_no_parts() -> None:
    parts = analysis.explain(run_of([op(0, 5), op(1, 5, "unknown") | {"t_return": None}]))
    assert (parts["unexplained_ms"][0], parts.iloc[1].count()) == (5, 0)


@pytest.mark.parametrize(
    "ops",
    [
        [op(second, 5 if second < 50 else 1500) for second in range(100)],
        [op(second, 1, "not_done") if second < 30 else op(second, 1.1**second) for second in range(100)],
    ],
    ids=["half wait for long", "quick failures"],
)
def test_the_median_of_the_breakdown_is_the_p50_of_the_table(ops: list[dict[str, Any]]) -> None:
    run = run_of(ops, 100)
    p50_ms = analysis.summary(run, "op")["p50_ms"][0]
    assert breakdown(run, "op")["latency_ms"][0] == pytest.approx(p50_ms, rel=0.1)


def test_the_tail_of_the_breakdown_ranks_a_quick_failure_as_slowest() -> None:
    run = run_of([op(second, 1, "not_done") if second < 5 else op(second, 5) for second in range(100)], 100)
    table = breakdown(run, "op")
    assert table[["latency_ms", "failed_share"]].to_numpy().tolist() == [[5, 0], [1, 1]]
    assert [line.partition(":")[0] for line in breakdown_lines(table) if "100 % failed" in line] == ["put, tail"]
    texts = [each.get_text() for each in analysis.plot_breakdown(run, "op", ax=Figure().subplots()).texts]
    assert [text.partition(":")[0] for text in texts if "failed" in text] == ["tail 1 ms, 100 % failed"]


def test_the_breakdown_averages_the_middle_tenth_and_the_slowest_hundredth() -> None:
    run = run_of([*(op(ms, ms) for ms in range(1, 202)), op(0, 7, name="get")])
    rows = breakdown(run, "op")[["group", "count", "latency_ms"]].to_numpy().tolist()
    assert rows == [["get", 1, 7], ["get", 1, 7], ["put", 21, 101], ["put", 3, 200]]
    assert "the baseline and the 9 slowest of 202" in analysis.plot_breakdown(
        run, "op_id", ax=Figure().subplots()
    ).get_title("left")


def test_an_earlier_run_is_rejected() -> None:
    run = analysis.load_run(ROOT / "docs" / "examples" / "recorded_run")
    with pytest.raises(RunError, match="record the run again"):
        analysis.explain(replace(run, meta=run.meta | {"format": 14}))


def test_a_lost_call_is_the_cause_for_all_batches_behind_it() -> None:
    with simulate(seed=3) as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.faults.drop(request=1, method="submit")
        futures = [store.submit_put("k", 1)]
        sim.sleep(0.01)
        sim.faults.heal()
        futures += [store.submit_put("k", number) for number in range(2100)]
        futures[-1].result()
    assert sim.run.ops["batch"].nunique() > 4
    assert set(analysis.explain(sim.run)["cause"][1:]) == {"lost calls"}


def test_the_time_under_the_old_leader_is_no_part_of_an_election() -> None:
    with simulate(seed=3) as sim:
        store = sim.connect(timeout_s=30)
        store.put("k", 0)
        sim.faults.drop(request=1, method="submit")
        future = store.submit_put("k", 1)
        sim.sleep(6)
        sim.faults.kill("leader")
        sim.faults.heal()
        future.result()
    parts = analysis.explain(sim.run).iloc[-1]
    assert parts["cause"] == "lost calls"
    assert 300 < parts["no_leader_ms"] < 1500


def test_a_sync_that_outlasts_its_call_is_still_the_disk() -> None:
    with simulate(seed=3) as sim:
        store = sim.connect()
        store.put("k", 0)
        for member in range(3):
            sim.faults.slow_disk(member, 600)
        store.put("k", 1)
        store.put("k", 2)
    assert analysis.explain(sim.run)["cause"].iloc[-1] == "disk"


@pytest.mark.slow(except_cases=2)
@pytest.mark.parametrize(("members", "op"), [(3, "put"), (5, "get")])
@pytest.mark.parametrize("down", ["with the leader", "followers", "all"])
def test_a_search_without_a_living_leader_is_no_leader(members: int, op: str, down: str) -> None:
    with simulate(members, seed=1) as sim:
        store = sim.connect(timeout_s=3)
        store.put("k", 0)
        leader = sim.faults.pick("leader")
        order = sorted(range(members), key=lambda member: (member == leader) == (down == "followers"))
        sim.faults.kill(*order[: members if down == "all" else members // 2 + 1], stay_down=True)
        for _ in range(3):
            assert (store.submit_put("k", 1) if op == "put" else store.submit_get("k")).exception()
    assert list(explained(replace(sim.run, faults=pd.DataFrame()))["cause"][1:]) == ["no leader"] * 3


def test_a_client_that_is_cut_off_has_a_leader_even_if_samples_are_rare() -> None:
    with simulate() as sim:
        store = sim.connect("c", timeout_s=3)
        store.put("k", 0)
        sim.faults.isolate("c")
        for _ in range(3):
            assert store.submit_put("k", 1).exception()
    samples = sim.run.samples
    for kept in (samples, samples[samples["t_sample"] // 500_000_000 % 3 == 0], samples[:0]):
        assert not explained(replace(sim.run, samples=kept))["no_leader_ms"].any()


@pytest.mark.parametrize("members", [3, 5])
def test_a_queue_passes_on_no_more_than_its_backlog_took(members: int) -> None:
    with simulate(members, seed=1) as sim:
        store = sim.connect()
        for number in range(40):
            if number == 10:
                sim.faults.pause("leader", only="peer", for_s=0.3)
            store.submit_put(f"k{number}", 0)
            sim.sleep(0.02)
    causes = explained(sim.run).query("latency_ms > 40")["cause"]
    assert (len(causes) > 10, {*causes}) == (True, {"server queue"})


@pytest.mark.slow(except_cases=2)
@pytest.mark.parametrize("op", ["put", "get"])
@pytest.mark.parametrize(("members", "idle_s", "for_s"), [(3, 0.05, 1), (5, 0.3, 1), (3, 0.1, 0.8), (3, None, 0.35)])
def test_a_stalled_server_is_the_servers_queue(op: str, members: int, idle_s: float | None, for_s: float) -> None:
    """Without `idle_s`, the server has read the call before it stalls."""
    with simulate(members, seed=1) as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.sleep(idle_s or 0)
        future = store.submit_put("k", 1) if op == "put" else store.submit_get("k")
        sim.sleep(0 if idle_s else 0.001)
        sim.faults.pause("leader", only="server", for_s=for_s)
        future.result()
    row = explained(sim.run).iloc[-1]
    assert (row["cause"], row["server_queue_ms"] > 900 * for_s) == ("server queue", True)
    assert analysis.summary(sim.run, "fault")["warning"].isna().all()


def driven(per_s: float, disturb: Callable[[Any], object], op: str = "put", members: int = 3) -> pd.DataFrame:
    """Explains 150 blocking calls with due times. `disturb` comes before the 50th."""
    with simulate(members, seed=1) as sim:
        store = sim.connect()
        store.put("k", 0)
        began_s = sim.now_s
        for number in range(150):
            if number == 50:
                disturb(sim)
            sim.sleep(max(0, began_s + number / per_s - sim.now_s))
            with sim.due_at(began_s + number / per_s):
                store.put("k", number) if op == "put" else store.get("k")
    return explained(sim.run)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "op", "members"), [("kill", "put", 3), ("isolate", "get", 5), ("pause", "put", 5)])
def test_lateness_has_the_cause_of_the_slow_call_before(kind: str, op: str, members: int) -> None:
    late = driven(50, lambda sim: getattr(sim.faults, kind)("leader"), op, members).query("latency_ms > 30")
    assert (len(late) > 30, {*late["cause"]}) == (True, {"no leader"})


@pytest.mark.slow
def test_a_driver_that_asks_for_too_much_is_late_because_of_its_calls() -> None:
    late = driven(1000, lambda _: None).query("latency_ms > 30")
    assert (len(late) > 30, {*late["cause"]} <= {"client network", "member network"}) == (True, True)


@pytest.mark.slow(except_cases=2)
@pytest.mark.parametrize("threads", [1, 8])
@pytest.mark.parametrize(
    ("disk_ms", "pause_s", "work_s", "cause"),
    [(40, 0, 0, "disk"), (0, 1, 0, "sent late"), (0, 0, 0.03, "sent late"), (20, 0, 0.2, "sent late")],
    ids=["slow disks", "sleeps once", "works too long", "works far longer than slow disks"],
)
def test_a_blocking_driver_is_late_because_of_steadily_slow_calls_or_by_itself(
    threads: int, disk_ms: int, pause_s: float, work_s: float, cause: str
) -> None:
    async def drive(key: str) -> None:
        for number in range(60):
            due_s = began_s + number / 50
            await asyncio.sleep(max(work_s, due_s - sim.now_s, pause_s if number == 10 else 0))
            with sim.due_at(due_s):
                await store.aio.put(key, number)

    with simulate(seed=1) as sim:
        store = sim.connect()
        store.put("k", 0)
        for member in range(3):
            sim.faults.slow_disk(member, disk_ms)
        began_s = sim.now_s
        sim.gather(*(sim.spawn(drive(f"k{number}")) for number in range(threads)))
    late = explained(sim.run).query("sent_late_ms > 200")
    assert (len(late) > 30, {*late["cause"]}) == (True, {cause})


def test_a_driver_that_waits_for_no_answer_is_late_by_itself_although_its_calls_are_slow() -> None:
    with simulate(seed=1) as sim:
        store = sim.connect()
        store.put("k", 0)
        for member in range(3):
            sim.faults.slow_disk(member, 40)
        began_s, futures = sim.now_s, []
        for number in range(100):
            sim.sleep(0.03)
            with sim.due_at(began_s + number / 50):
                futures.append(store.submit_put(f"k{number}", 0))
        for future in futures:
            future.result()
    late = explained(sim.run).query("sent_late_ms > 200")
    assert (len(late) > 30, {*late["cause"]}) == (True, {"sent late"})


def test_the_label_of_a_bar_begins_with_its_largest_part(slow_disks: analysis.Run) -> None:
    """In the made run, two of the three slowest gets have the cause "applying", but the network is the largest part."""
    timed = {"queued_us": 0, "seeking_us": 0, "lost_us": 0, "server_wait_us": 0}
    slowest = [op(at, 100, name="get") | timed | {"apply_us": us} for at, us in enumerate((51_000, 51_000, 0))]
    made = run_of([*slowest, *(op(5, 1, name="get") for _ in range(250))])
    for run, label in ((made, "client network"), (slow_disks, "client queue (cause: disk)")):
        texts = analysis.plot_breakdown(run, "op", ax=Figure().subplots()).texts
        assert [each.get_text().split(": ", 1)[1] for each in texts if each.get_text().startswith("tail")] == [label]
