"""Each operation of a simulated run is in the right row of a table, and the report tells what has happened."""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import Callable
from contextlib import suppress
from itertools import count, product
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from matplotlib.figure import Figure

from raft_actors import RaftConfig, analysis, kv, simulate
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.analysis.stats.gaps import gaps_of_run
from raft_actors.errors import PeerFailed
from raft_actors.faults import Faults
from raft_actors.kv.cli.bench_results import PLOTTED
from tests.support.analysis.runs import points_of
from tests.support.server.builders import Journal

pytestmark = pytest.mark.cpu_only


async def call_for_ever(store: kv.AsyncClient, op: str = "put") -> None:
    for number in count():
        await (store.put("k", number) if op == "put" else store.get("k"))


def text_of_report(run: analysis.Run, folder: Path) -> str:
    analysis.write_report(run, analysis.check_run(run), folder / "report.html")
    return html.unescape(re.sub(r'src="data:.*?"', "", (folder / "report.html").read_text()))


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize(
    ("kind", "op", "members"), [("kill", "put", 3), ("pause", "get", 5), ("isolate", "put", 5), ("kill", "get", 3)]
)
def test_an_outage_is_in_the_row_of_its_fault(kind: str, op: str, members: int) -> None:
    with simulate(members, seed=1) as sim:
        for _ in range(2):
            sim.spawn(call_for_ever(sim.connect().aio, op))
        sim.sleep(0.2)
        getattr(sim.faults, kind)("leader")
        sim.sleep(1.8)
    longest_ms = analysis.summary(sim.run, "fault")["max_ms"]
    assert (longest_ms[0] < 30, longest_ms[1] > 500) == (True, True)


def test_a_killed_server_counts_until_it_runs_again() -> None:
    with simulate(seed=1) as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.faults.kill("leader", only="server")
        store.put("k", 1)
        store.put("k", 2)
    assert list(sim.run.ops["fault"]) == ["none", "kill leader's server", "none"]


def test_a_slow_operation_keeps_its_step_of_a_sweep() -> None:
    with simulate() as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.faults.drop(request=1, method="submit")
        slow = store.submit_put("k", 1)
        sim.sleep(0.01)
        sim.faults.drop(request=0, method="submit")
        slow.result()
    assert sim.run.ops["fault"].iloc[-1] == "drop request=1 method=submit"


class TestRoles:
    def test_a_role_has_its_own_row(self) -> None:
        with simulate(seed=2) as sim:
            store = sim.connect()
            for role in ("follower", "leader") * 4:
                sim.faults.isolate(role)
                store.put("k", role)
                sim.faults.heal()
                sim.sleep(2)
        rows = analysis.summary(sim.run, "fault")[["fault", "isolate_node", "count"]].to_numpy().tolist()
        assert rows == [["isolate follower", "follower", 4], ["isolate leader", "leader", 4]]
        assert sim.run.faults["target"].nunique() > 1

    @pytest.mark.parametrize(
        ("inject", "name"),
        [
            (lambda f: f.kill("leader"), "kill leader"),
            (lambda f: f.kill("leader", only="peer"), "kill leader's peer"),
            (
                lambda f: f.kill("follower", 4, stay_down=True),
                "kill follower stay_down=True + kill member 4 stay_down=True",
            ),
            (lambda f: f.pause("follower", for_s=5), "pause follower for_s=5"),
            (lambda f: f.slow_disk("leader", 20), "slow_disk leader sync_ms=20"),
            (lambda f: f.cut("leader", "follower"), "cut src=leader dst=follower"),
            (lambda f: f.partition(["leader", "c-0"], ["follower", 4]), "partition leader,c-0|follower,4"),
            (lambda f: [f.isolate("follower") for _ in range(2)], "isolate follower (x2)"),
            (lambda f: f.isolate(f.pick("follower")), "isolate member 1"),
            (
                lambda f: (f.drop(request=0.1, reply=0.1, dst="follower"), f.drop(request=0.2, dst=1)),
                "drop reply=0.1 dst=follower + drop request=0.2 dst=1",
            ),
        ],
    )
    def test_a_fault_is_named_as_it_was_called(self, inject: Callable[[Faults], object], name: str) -> None:
        with simulate(5, seed=1) as sim:
            assert sim.faults.pick("leader") == 0
            inject(sim.faults)
            sim.connect().put("k", 1)
        assert list(sim.run.ops["fault"]) == [name]


class TestTheEndOfTheProgram:
    @pytest.mark.slow
    @pytest.mark.parametrize(("op", "members"), [("put", 3), ("get", 5)])
    def test_it_is_no_failure(self, op: str, members: int, tmp_path: Path) -> None:
        with simulate(members, record_dir=str(tmp_path)) as sim:
            store = sim.connect()
            for _ in range(4):
                sim.spawn(call_for_ever(store.aio, op))
            sim.sleep(0.5)
        analysis.close_run(sim.run.path)
        for run in (sim.run, analysis.load_run(sim.run.path, ops=[])):
            assert (run.ops["status"] != "ok").sum() == 4
            (row,) = analysis.summary(run).to_dict("records")
            assert (row["failed_share"], row["max_ms"] < 50) == (0, True)
        assert analysis.percentiles(sim.run)["failed_share"].max() == 0
        assert analysis.compare(sim.run, sim.run)["one_failed_share"].max() == 0
        assert was_anything_slow(sim.run)[0].tone == "good"
        assert analysis.check_run(sim.run)

    @pytest.mark.slow
    def test_a_run_without_any_latency_has_a_report(self, tmp_path: Path) -> None:
        with simulate() as sim:
            sim.connect().submit_put("k", 1)
        assert "1 operation of your program" in text_of_report(sim.run, tmp_path)
        for plot in (analysis.plot_tail, analysis.plot_latency, analysis.plot_percentiles):
            plot(sim.run, ax=(figure := Figure()).subplots())
            figure.draw_without_rendering()

    def test_the_columns_that_the_bench_plots_tell_it_from_a_failure(self) -> None:
        with simulate() as sim:
            sim.connect().submit_put("k", 1)
        assert analysis.summary(sim.run.ops[list(PLOTTED)], "fault")["failed_share"].item() == 0

    def test_a_longer_wait_is_a_failure(self) -> None:
        with simulate() as sim:
            store = sim.connect("c")
            sim.faults.isolate("c")
            store.submit_put("k", 1)
            sim.sleep(0.3)
        assert analysis.summary(sim.run)["failed_share"].item() == 1

    def test_a_callers_own_timeout_is_a_failure_also_in_a_filtered_frame(self) -> None:
        async def impatient(store: kv.AsyncClient) -> None:
            for number in count():
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1):
                        await store.put("k", number)
                        return

        with simulate() as sim:
            sim.faults.kill("leader")
            sim.gather(impatient(sim.connect().aio))
        cancelled = sim.run.ops.query("error == 'OperationError'")
        assert len(cancelled) > 3
        assert analysis.summary(cancelled[:-1])["failed_share"].item() == 1


@pytest.mark.parametrize(
    "write",
    [
        lambda store, value: store.put("k", value),
        lambda store, value: store.submit_put("k", value, ttl_s=5).result(),
        lambda store, value: store.put_many({"k": value}),
        lambda store, value: store.commit(then={"k": value}),
        lambda store, value: store.queue("q").put(value),
        lambda store, value: store.queue("q").put_nowait_batch([value]),
    ],
)
def test_pickling_is_the_clients_own_time(write: Callable[[kv.Client, object], object]) -> None:
    class SlowToPickle:
        def __reduce__(self) -> tuple[Any, ...]:
            sim.sleep(began_s + 0.5 - sim.now_s)
            store.submit_put("the batch ahead", 0)
            return dict, ()

    with simulate() as sim:
        store = sim.connect()
        store.put("k", 0)
        with sim.due_at(began_s := sim.now_s):
            write(store, SlowToPickle())
    row = analysis.explain(sim.run).iloc[1]
    assert (row["cause"], round(row["client_queue_ms"], -2), row["sent_late_ms"]) == ("client queue", 500, 0)
    assert gaps_of_run(sim.run).outages == []


def test_a_commit_is_true_only_if_its_conditions_held() -> None:
    with simulate() as sim:
        store = sim.connect()
        assert [bool(store.commit(compare=kv.version_of("k") == 0, then={"k": 1})) for _ in range(2)] == [True, False]


def test_the_report_of_a_run_without_spans_says_that_a_wait_for_a_lock_is_several_rows() -> None:
    with simulate() as sim, sim.connect().lock("x"):
        pass
    assert was_anything_slow(sim.run)[0].tone == "good"
    sim.run.meta["format"] = 16
    headline, *facts = was_anything_slow(sim.run)
    assert (headline.tone, "are single requests" in facts[-1].text) == ("open", True)


@pytest.mark.long
class TestReport:
    def test_it_shows_each_snapshot_and_explains_each_cause_once(self, tmp_path: Path) -> None:
        with simulate(config=RaftConfig(snapshot_log_bytes=50_000)) as sim:
            sim.connect("bench-setup").put("k", 0)
            store = sim.connect()
            sim.faults.isolate("follower")
            for number in range(40):
                store.put("k", "x" * 5000 + str(number))
                sim.sleep(0.2)
            sim.faults.heal()
            sim.sleep(5)
        how = analysis.detail(sim.run.events.query("kind == 'snapshot'"), "how").value_counts()
        text = text_of_report(sim.run, tmp_path)
        assert f"The members took {how['taken']} snapshots, of up to 5" in text
        assert "The members installed 1 snapshot from another member" in text
        assert "40 operations of the experiment, and 1 that prepare the experiment" in text
        assert text.count("the way from the leader to a follower and back") == 1
        axes = analysis.plot_members(sim.run, ax=Figure(figsize=(14, 3)).subplots())
        assert sum(len(points_of(line)) for line in axes.get_lines()) == how.sum()
        assert sum(bool(re.fullmatch(r"[\d.]+ kB\n[\d.]+ ms", each.get_text())) for each in axes.texts) == how.sum()

    @pytest.mark.slow
    def test_a_stopped_member_comes_first(self, tmp_path: Path) -> None:
        with pytest.raises(PeerFailed), simulate(record_dir=str(tmp_path), state_machine=Journal) as sim:  # noqa: PT012
            stopped_s = sim.now_s
            sim._world.failed(sim._world.members[1], "its state has diverged")
            sim.connect().submit(b"command")
        line = f"Member 1 stopped at {stopped_s:.1f} s: its state has diverged."
        assert re.findall('<p class="verdict (.*?)">(.*?)</p>', text_of_report(sim.run, tmp_path))[0] == ("bad", line)
        for command in ("summary", "check"):
            assert f"\x1b[31m{line}" in CliRunner().invoke(main, [command, str(sim.run.path)], color=True).stdout


@pytest.mark.slow
@pytest.mark.parametrize("parameter", [None, "drop_request"])
def test_the_runs_of_a_grid_form_curves(parameter: str | None) -> None:
    runs = {}
    for share, members, seed in product((0.2, 0, 0.1), (3, 5), (0, 1)):
        with simulate(members, seed=seed) as sim:
            store = sim.connect()
            store.put("warm", 0)
            if share:
                sim.faults.drop(request=share)
            for number in range(10):
                store.put("k", number)
        runs[share, members, seed] = sim.run
    ops = analysis.concat(runs, names=["drop", "members", "seed"])
    for rows, curve_count in ((ops, 2), (ops.query("members == 3"), 1)):
        axes = analysis.plot_sweep(rows, parameter, ax=Figure().subplots())
        assert [[x for x, _ in points_of(line)] for line in axes.get_lines()] == [[0, 0.1, 0.2]] * 3 * curve_count
