"""`raft-kv demo`: loads real data, drops calls, kills the leader, and shows what that cost and that nothing is lost.

`run_demo` is the sequence of steps. demo_steps.py says how a step waits and fails.

1. Start a store that records its run, and load the test data (demo_setup.py).
2. Drop some calls, and then kill the leader, while clients read and write (`_work_through_faults`).
3. Only with `--all`: cause the failures of `_survive_more_failures`.
4. Read all data back, and analyse the recorded run (`describe_run`).

Progress goes to stderr, measurements and findings to stdout. The exit code is 0 only if every acknowledged write was
found exactly once, and every job was done.
"""

from __future__ import annotations

import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

from raft_actors import analysis, kv
from raft_actors.analysis import wording
from raft_actors.analysis.checker.history import Call, Op, Outcome
from raft_actors.analysis.checker.search import Judgement
from raft_actors.analysis.replay import REPLAY
from raft_actors.client.remote_recorder import find_recorder
from raft_actors.cluster.phases import RUN_RECORDED
from raft_actors.common.clock import TimeLimit
from raft_actors.faults.control import Faults
from raft_actors.kv.cli.demo_jobs import run_jobs
from raft_actors.kv.cli.demo_kills import own_kills_unreported
from raft_actors.kv.cli.demo_loss import folder_for_the_archive, lose
from raft_actors.kv.cli.demo_setup import (
    CLIENT_RATE,
    DemoClient,
    Killed,
    StatusPoller,
    connect_injector,
    ended_afterwards,
    faults_of,
    fresh_directory,
    fresh_name,
    kill_leader,
    library_words,
    load,
    ray_running,
    start_store,
)
from raft_actors.kv.cli.demo_steps import STALL_S, results_of, step
from raft_actors.kv.cli.options import say
from raft_actors.kv.cli.plugins import DemoOutcome, plugins
from raft_actors.kv.cli.progress import unlogged
from raft_actors.kv.cli.top import live_screen, screen
from raft_actors.network.actors import find_actor
from raft_actors.network.names import recorder_name, shell_words
from raft_actors.recording.schema import SETUP_CLIENT

# -- the live display -------------------------------------------------------------------------------------------------

LINE_INTERVAL_S: Final = 5.0
TABLE_INTERVAL_S: Final = 0.5


class LiveView:
    """Shows the members and the operations of a run, about as often as a reader can follow."""

    def __init__(self, clients: Sequence[DemoClient], run_s: float = 0.0) -> None:
        """`run_s` is the run's age in seconds. The view continues from that time, to match the run's charts."""
        self._clients = clients
        self._shown_s = time.monotonic()
        self._began_s = self._shown_s - run_s
        self.live = live_screen(sys.stderr)

    def show(self, status: kv.types.Status) -> None:
        """Shows the status and the operations, unless the last update was only a moment ago."""
        now_s, before_s = time.monotonic(), self._shown_s
        if now_s - before_s < (LINE_INTERVAL_S if self.live is None else TABLE_INTERVAL_S):
            return
        self._shown_s = now_s
        rows = operations([call for client in self._clients for call in client.calls], before_s, now_s)
        title = f"{now_s - self._began_s:5.1f} s   {in_words(status)}"
        if self.live is None:
            click.echo(f"{title}, {sum(row['ok'] for row in rows):,} operations answered", err=True)
        else:
            self.live.update(screen(title, rows), refresh=True)

    def say(self, sentence: str) -> None:
        text = f"{time.monotonic() - self._began_s:5.1f} s   {sentence}"
        if self.live is None:
            click.echo(text, err=True)
        else:
            self.live.console.print(text)


def in_words(status: kv.types.Status) -> str:
    """Describes the leader, the term and the number of running members."""
    running = sum(1 for member in status.members if member.state == "running")
    leader = "no leader" if status.leader is None else f"leader: member {status.leader}"
    term = max((member.term for member in status.members), default=0)
    return f"{leader}, term {term}, {running} of {len(status.members)} members running"


def operations(calls: Sequence[Call], begin_s: float, end_s: float) -> list[dict[str, Any]]:
    """Returns a row per operation: totals by outcome, and the acknowledged rate and median latency in this period."""
    rows = []
    for op in sorted({call.op.value for call in calls}):
        outcomes = Counter(call.outcome.value for call in calls if call.op.value == op)
        recent_ms = [
            ((call.returned or 0) - call.invoked) / 1e6
            for call in calls
            if call.op.value == op and call.outcome is Outcome.OK and (call.returned or 0) > begin_s * 1e9
        ]
        row = {"operation": op, "ok": outcomes["ok"], "not done": outcomes["not_done"], "unknown": outcomes["unknown"]}
        row["per second"] = round(len(recent_ms) / (end_s - begin_s))
        rows.append(row | {"p50 ms": round(median(recent_ms), 1) if recent_ms else None})
    return rows


# -- the steps --------------------------------------------------------------------------------------------------------

POLL_S: Final = 0.1
DROP_SHARE: Final = 0.1
"""The fraction of requests, and of replies, that the fault injector drops."""
QUIET_FOR: Final = 0.25
DROP_FOR: Final = 0.5
KILLED_FOR: Final = 0.25
"""The clients' time without a fault, with drops, and after the kill, as fractions of `--seconds`."""
LATENCY_COLUMNS: Final = ("fault", "count", "failed_share", "p50_ms", "p90_ms", "p99_ms")
TAIL_PARTS_SHOWN: Final = 3
FAULTS_SHOWN: Final = 20
CHECK_S: Final = 30.0
"""Time budget of the whole linearizability check. The write numbers decide most runs in a few seconds."""
VERDICTS: Final = {
    Judgement.OK: "The history is linearizable: one sequential order of the operations explains all results.",
    Judgement.ILLEGAL: "NOT LINEARIZABLE: no sequential order of the operations explains all results.",
    Judgement.UNKNOWN: "The check could not decide whether the history is linearizable. The report says why.",
}


def run_demo(
    address: str | None,
    *,
    members: int,
    clients: int,
    keys: int,
    seconds: float,
    data_dir: str | None,
    record_dir: str,
    seed: int,
    all_failures: bool,
) -> int:
    """Runs the demo with the command's options. Returns 0 if nothing was lost, else 1. Raises a `ClickException` that
    names the step that could not run."""
    with step("preparing the test data"):
        record_dir = str(Path(record_dir).expanduser().absolute())
        words = library_words(keys)
        say(f"The test data is {len(words):,} word counts from Python's standard library.")
        temporary = fresh_directory("demo") if data_dir is None else None
    data_dir = data_dir or str(temporary)
    name = fresh_name("demo")
    faults: list[str] = []

    def remove_temporary_data() -> None:
        if temporary is not None and not faults:  # data that has failed a check is evidence
            shutil.rmtree(temporary, ignore_errors=True)

    with unlogged(RUN_RECORDED), ExitStack() as stack:
        stack.callback(remove_temporary_data)
        with step("starting Ray" if address is None else "connecting to Ray"):
            stack.enter_context(own_kills_unreported())
            stack.enter_context(ray_running(address))
            background = stack.enter_context(ThreadPoolExecutor(1))  # joined after the shutdown, which ends its work
            stack.enter_context(ended_afterwards(name))
        with step("starting the store", shows_progress=True):
            start_store(
                name, members=members, data_dir=data_dir, record_dir=record_dir, record_values=True, faults=True
            )
            connecting = background.submit(connect_injector, name)  # its processes start during the next step
        with step("loading the data", shows_progress=sys.stderr.isatty()), _connect(name) as store:
            _load(store, words)
        with step("starting the fault injector"):
            injector = connecting.result()
        with step("dropping calls and killing the leader under load", shows_progress=True):
            workers = [
                DemoClient(
                    number=number,
                    store=_connect_warm(name, f"client-{number}"),
                    words=words,
                    rng=random.Random(seed * 1000 + number),
                )
                for number in range(clients)
            ]
            recorder = find_actor(recorder_name(name))
            run_path, run_ns = results_of([recorder.directory.remote(), recorder.now_ns.remote()])
            say(f"The run is recorded in {run_path}")
            killed = _work_through_faults(name, injector, workers, seconds, run_ns / 1e9)
        with step("waiting for Ray to restart the killed member"), StatusPoller(name) as poller:
            poller.wait_for(killed.is_back, "the killed member", STALL_S)
        outcomes = _survive_more_failures(name, members, data_dir) if all_failures else []
        with step("reading the data back"), _connect(name) as store:
            say("Reading all data back.")
            faults = [*faults_of(store, words, workers), *(fault for each in outcomes for fault in each.faults())]
        with step("cleaning up"):
            kv.shutdown(name, flush=False)
            stack.close()
    with step("analysing the recorded run"):
        report = Path(run_path) / "report.html"
        lines, has_no_violation = describe_run(run_path, report)
    click.echo("\n".join([*lines, *map(str, outcomes)]))
    exit_code = max(show_verdict(words, workers, faults, data_dir), int(not has_no_violation))
    if report.exists():
        click.echo(f"Report: {report}")
    return exit_code


def _connect(name: str) -> kv.Client:
    """Returns a patient client. The analysis checks its operations, but leaves them out of the latencies."""
    return kv.connect(name, label=SETUP_CLIENT, timeout_s=STALL_S, connect_timeout_s=STALL_S)


def _connect_warm(name: str, label: str) -> kv.Client:
    """Returns a client that has found the leader, or that search would be the tail of the time without a fault."""
    store = kv.connect(name, label=label, connect_timeout_s=STALL_S)
    store._calls.shared.get()  # opens the label's connection, which the next client shares
    with kv.Client(name, label=label, faults=True, timeout_s=STALL_S) as unrecorded:
        unrecorded.delete("demo/absent")
    return store


def _survive_more_failures(name: str, members: int, data_dir: str) -> list[DemoOutcome]:
    """Kills a durable actor (plugins.py), restarts the store, and kills a worker that holds a job (demo_jobs.py). On a
    cluster of one machine, it then deletes the store's data, and restores that from the archive (demo_loss.py)."""
    outcomes = []
    for plugin in plugins():
        with step(plugin.demo_title), _connect(name) as store:
            outcomes.append(plugin.demo_step(store))
    with step("shutting the store down"):
        say("Shutting down all members, and restarting them on the same data.")
        kv.shutdown(name)
    with step("restarting the store", shows_progress=True):
        folder = folder_for_the_archive(data_dir)
        start_store(name, members=members, data_dir=data_dir, storage_path=folder)
    with step("killing a worker that holds a job"), _connect(name) as store:
        outcomes.append(run_jobs(store))
    if folder is not None:
        with step("deleting the store's data"):
            with _connect(name) as store:
                store.flush(timeout_s=STALL_S)
            say(f"Killing the store's processes and deleting its data. Only the archive in {folder} remains.")
            lose(name, data_dir)
        with step("restoring the store from its archive", shows_progress=True):
            take_over = kv.ArchiveConfig(take_over=True)  # skips the 30 s wait for the owner
            start_store(name, members=members, data_dir=data_dir, storage_path=folder, archive=take_over)
    return outcomes


def _load(store: kv.Client, words: Mapping[str, int]) -> None:
    began_s = time.monotonic()
    with click.progressbar(length=len(words), label="Loading the data.", file=sys.stderr) as bar:
        for count in load(store, words):
            bar.update(count)
    seconds = time.monotonic() - began_s
    say(f"Loaded {len(words):,} keys in {seconds:.1f} s ({len(words) / seconds:,.0f} per second).")


def _work_through_faults(
    name: str, injector: Faults, clients: Sequence[DemoClient], seconds: float, run_s: float
) -> Killed:
    """Runs the clients for at least `seconds`: without a fault, with dropped calls, and through the leader's death."""
    view = LiveView(clients, run_s)
    with StatusPoller(name) as poller, view.live or nullcontext():

        def show_for(duration_s: float, or_until: Callable[[kv.types.Status], bool] = lambda _: False) -> None:
            limit = TimeLimit(duration_s)
            while not limit.has_passed and not or_until(poller.latest):
                view.show(poller.latest)
                time.sleep(POLL_S)

        view.say(f"The clients now read and write, {len(clients) * CLIENT_RATE:.0f} times a second.")
        with _running(clients):
            show_for(seconds * QUIET_FOR)

        injector.drop(request=DROP_SHARE, reply=DROP_SHARE)
        view.say(f"The fault injector now drops {wording.percent(DROP_SHARE)} of all requests and replies.")
        with _running(clients):
            show_for(seconds * DROP_FOR)
        injector.heal()
        view.say("The network is healed.")

        with _running(clients):
            show_for(POLL_S)  # so that the leader dies at work
            killed = _kill(name)
            view.say(f"Killed the leader with SIGKILL (member {killed.member}, peer process {killed.pid}).")
            show_for(seconds * KILLED_FOR)
            show_for(STALL_S, or_until=killed.is_replaced)
            status = poller.wait_for(killed.is_replaced, "a new leader", timeout_s=0.0)
        view.say(f"Member {status.leader} has taken over.")
    for client in clients:
        client.store.close()
    return killed


@contextmanager
def _running(clients: Sequence[DemoClient]) -> Iterator[None]:
    """Runs the clients during the block. Their open operations then end, so that those do not meet the next fault."""
    for client in clients:
        client.stop.clear()
    with ThreadPoolExecutor(len(clients), thread_name_prefix="demo") as threads:
        try:
            client_runs = [threads.submit(client.run) for client in clients]
            yield
        finally:
            for client in clients:
                client.stop.set()
    for work in client_runs:
        work.result()


def _kill(name: str) -> Killed:
    """Kills the leader's process, and records the kill in the run."""
    recorder = find_recorder(name, enrols=False)
    with StatusPoller(name) as poller:  # a new one, because the drops may have caused an election
        status = poller.wait_for(lambda status: status.leader is not None, "a leader", STALL_S)
    killed = kill_leader(status)
    if recorder is not None:
        row = {"fault_id": "kill-1", "kind": "kill", "target": str(killed.member), "t_start": recorder.now_ns()}
        recorder.record("faults", row | {"t_end": row["t_start"], "params": {"only": "peer"}})
        recorder.flush()
    return killed


# -- the final report -------------------------------------------------------------------------------------------------


def describe_run(path: str, report: Path) -> tuple[list[str], bool]:
    """Writes the run's report and replay. Returns its results as text, which is one sentence if the analysis is not
    installed, and False if the history is not linearizable."""
    say("Analysing the recorded run, and writing its report.")
    try:
        analysis.close_run(path)
        run = analysis.load_run(path)
        verdict = analysis.check_run(run, time_budget_s=CHECK_S)
        run.replay(report.with_name(REPLAY))
        analysis.write_report(run, verdict, report)
    except ImportError as missing:
        return [f"{missing} Then run: {shell_words('raft-analysis', 'report', path)}"], True
    latencies = analysis.summary(run, "fault")
    lines = ["", "Latency for each fault", wording.table(latencies[list(LATENCY_COLUMNS)])]
    lines += _disturbance_lines(run, latencies.dropna(subset="warning")["fault"].tolist())
    lines += ["", "The tail (the slowest 1 %): its mean latency, and what that was made of", *_tail_lines(run)]
    lines += ["", *_failover_lines(run), VERDICTS[verdict.judgement], *verdict.limits]
    return lines, verdict.judgement is not Judgement.ILLEGAL


def _disturbance_lines(run: analysis.Run, disturbed: Sequence[str]) -> Iterator[str]:
    """Yields one line if rows of the latencies are `disturbed`. It says what stalled, and when."""
    from raft_actors.analysis.stats.disturbances import warnings_of_steps  # it needs pandas

    if disturbed:
        ops = run.ops[run.ops["fault"].isin(disturbed)]
        (evidence,) = warnings_of_steps(run, ops, steps=0, step_count=1)["evidence"]
        rows = " and ".join(f'"{fault}"' for fault in disturbed)
        yield f"This machine has disturbed the {'rows' if disturbed[1:] else 'row'} {rows}: {evidence}."


def _tail_lines(run: analysis.Run) -> Iterator[str]:
    """Yields a line for each fault, with the mean latency of its slowest operations, and the largest parts of that."""
    from raft_actors.analysis.stats import parts  # they need pandas
    from raft_actors.analysis.stats.faults import NO_FAULT

    rows = parts.breakdown(run, "fault").to_dict("records")
    tails = [row for row in rows if row["band"] == "tail" and row["group"] != NO_FAULT]
    width = max((len(row["group"]) for row in tails), default=0)
    for row in tails:
        shares = Counter(
            {
                cause: round(100 * row[column] / row["latency_ms"])
                for cause, column in parts.COLUMNS.items()
                if row[column] > 0
            }
        )
        largest = ", ".join(f"{share} % {cause}" for cause, share in shares.most_common(TAIL_PARTS_SHOWN) if share)
        yield f"{row['group']:>{width}} {wording.duration(row['latency_ms']):>8}{parts.failures_in(row)}: {largest}"


def _failover_lines(run: analysis.Run) -> Iterator[str]:
    for fault in analysis.unavailability(run).dropna(subset=["elect_ms", "gap_ms"]).to_dict("records"):
        if fault["kind"] == "kill":
            elected, gap = wording.duration(fault["elect_ms"]), wording.duration(fault["gap_ms"])
            yield f"A new leader was elected {elected} after the kill. The clients had no answer for {gap}."


def show_verdict(
    words: Mapping[str, int], clients: Sequence[DemoClient], faults: Sequence[str], data_dir: str | None
) -> int:
    """Prints what was lost, or that nothing was. Returns the exit code."""
    for fault in faults[:FAULTS_SHOWN]:
        click.echo(f"ERROR {fault}")
    if faults:
        click.echo(f"DATA LOST. Failed checks: {len(faults):,}. The store's data is kept in {data_dir}.")
        return 1
    outcomes = Counter(call.outcome.value for client in clients for call in client.calls if call.op is not Op.GET)
    click.echo(
        f"Nothing lost: {len(words):,} loaded keys and {outcomes['ok']:,} acknowledged writes are present exactly "
        f"once.\nOther writes: {outcomes['unknown']:,} with an unknown outcome, {outcomes['not_done']:,} not applied."
    )
    return 0
