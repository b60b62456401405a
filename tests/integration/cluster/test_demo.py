"""Runs a small version of the demo on real Ray, and checks its output and the run that it records.

The demo drops calls, kills a leader, and verifies that nothing is lost. The failures of `--all` are in the slow tier.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import matplotlib
import pytest
import ray

from raft_actors import analysis
from raft_actors.analysis.wording import duration
from raft_actors.kv.cli.demo_kills import kill_process, own_kills_unreported
from tests.support.cluster.world import eventually, forking_variables

pytestmark = [pytest.mark.cluster, pytest.mark.long]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory, a_real_disk: None) -> Path:
    return tmp_path_factory.mktemp("demo")


@pytest.fixture(scope="module")
def output(directory: Path) -> str:
    return run_demo(directory)


def run_demo(directory: Path, *options: str) -> str:
    """The output of one demo. The demo starts its own Ray, as for a new user without an auth token."""
    arguments = ["--keys=2500", "--seconds=2", *options]
    places = [f"--data-dir={directory / 'data'}", f"--record-dir={directory / 'runs'}"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")}
    environment["HOME"] = str(directory)
    environment["MPLCONFIGDIR"] = matplotlib.get_cachedir()  # a new home would list all fonts again
    command = [sys.executable, "-m", "raft_actors.kv", "demo", *arguments, *places]
    with forking_variables() as variables:
        done = subprocess.run(
            command,
            env=environment | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=280,
            check=False,
        )
    assert done.returncode == 0, done.stdout
    assert not re.findall(r".*(?:raylet|A worker died|token|\.cc:\d+|\.py:\d+).*", done.stdout), "log lines of Ray"
    return done.stdout


def test_the_start_the_run_and_the_report_are_each_named_once(output: str, directory: Path) -> None:
    assert re.findall(r"created|resumed|restored", output) == ["created"]
    before_paths = re.findall(rf"(.*) {re.escape(str(directory / 'runs'))}", output)
    assert before_paths == ["The run is recorded in", "Report:"]


def test_the_demo_ends_on_one_screen_with_the_cost_of_each_fault(output: str) -> None:
    ending = output[output.index("Latency for each fault") :]
    *lines, report = ending.splitlines()
    assert report.startswith("Report: ")
    assert sum(len(line) // 101 + 1 for line in lines) <= 21, ending
    for fault in ("none", "drop request=0.1 reply=0.1", r"kill peer \d"):
        assert re.search(rf"^ *{fault} +[1-9][\d,]* +[\d.]+ % +\d", ending, re.MULTILINE), ending
        assert fault == "none" or re.search(rf"^ *{fault} +[\d.]+ m?s: \d+ % \w", ending, re.MULTILINE), ending


@pytest.mark.slow
@pytest.mark.usefixtures("a_real_disk")
def test_nothing_is_lost_with_an_actor_a_worker_or_all_disks(tmp_path: Path) -> None:
    output = run_demo(tmp_path, "--all")
    assert re.search(r"Killed the actor \(process \d+\) with [1-9]\d* calls in flight", output)
    assert "Each call took effect once: 200 of 200" in output

    killed = re.search(r"Killed worker 0 \(process \d+\) while it held job (\d+)", output)
    assert killed, output
    assert re.search(rf"No job lost: all 100 are done\. Worker [12] did job {killed[1]} of the killed worker", output)

    assert re.findall(r"(\w+) with 3 members", output) == ["created", "resumed", "restored"]
    assert re.search(r"Only the archive .*\n(.*\n)*Store .* restored with 3 members .*\n(.*\n)*Nothing lost", output)

    (path,) = (tmp_path / "runs").iterdir()
    run = analysis.load_run(path)
    assert list(analysis.actor_crashes(run)["key"]) == ["demo/tickets"]
    assert "later gap" not in run.gaps[0], "an actor that ends without a crash sends its last rows"
    assert "Tickets (demo/tickets) had 1 restart" in (path / "report.html").read_text()


def test_a_death_that_the_demo_did_not_cause_is_reported(ray_cluster: None, capsys: pytest.CaptureFixture[str]) -> None:
    @ray.remote(num_cpus=0)
    class Worker:
        def pid(self) -> int:
            return os.getpid()

    workers = [Worker.remote(), Worker.remote()]
    killed, crashed = ray.get([worker.pid.remote() for worker in workers])
    printed: list[str] = []

    def is_reported(pid: int) -> bool:
        printed.append(capsys.readouterr().out)
        return f"Worker PID: {pid} " in "".join(printed)

    with own_kills_unreported():
        kill_process(killed, ray.util.get_node_ip_address())
        with pytest.raises(ray.exceptions.RayActorError):
            ray.get(workers[0].pid.remote())
        os.kill(crashed, signal.SIGKILL)
        eventually(lambda: is_reported(crashed))
    assert not is_reported(killed)


def test_a_process_on_another_node_is_killed_by_a_task(ray_cluster: None, monkeypatch: pytest.MonkeyPatch) -> None:
    node = ray.util.get_node_ip_address()
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "another node")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        kill_process(process.pid, node)
        assert process.wait(timeout=30) == -signal.SIGKILL


def test_dropped_calls_and_a_killed_leader_lose_nothing(output: str, directory: Path) -> None:
    assert "Nothing lost: 2,500 loaded keys" in output
    assert "NaN" not in output

    (path,) = (directory / "runs").iterdir()
    assert "linearizable: one sequential order of the operations explains all results" in output
    assert f"Report: {path / 'report.html'}" in output
    assert (path / "report.html").stat().st_size > 50_000
    assert '<a href="replay.html">' in (path / "report.html").read_text()
    assert "is elected leader of term" in (path / "replay.html").read_text()
    run = analysis.load_run(path)
    assert run.meta["complete"]
    assert set(run.ops["op"]) == {"put_many", "get", "get_many", "put", "append"}
    assert list(run.faults["kind"]) == ["drop", "kill"]
    assert run.faults["t_end"].notna().all()
    _, kill = run.faults.to_dict("records")
    gaps = analysis.leader_gaps(run)
    (change,) = gaps[gaps["t_leader"] > kill["t_start"]].to_dict("records")
    assert change["leader_before"] == kill["target"]
    events = run.events[(run.events["member"] == kill["target"]) & (run.events["kind"] == "state")]
    came_back = events[events["t_event"] > kill["t_start"]]
    assert not came_back.empty
    assert change["leader_after"] != kill["target"] or came_back["t_event"].min() < change["t_leader"]
    assert change["recovered"]
    _, cost = analysis.unavailability(run).to_dict("records")
    assert f"elected {duration(cost['elect_ms'])} after the kill" in output
    assert f"no answer for {duration(cost['gap_ms'])}" in output
