"""`raft-kv demo`: loads real data, kills the leader, restarts the store, deletes its disks, and checks for lost data.

`run_demo` is the sequence of steps. demo_steps.py says how a step waits and fails.

1. Start a store that records its run, and load the test data (demo_setup.py).
2. Drop some calls, and then kill the leader, while clients read and write (`_work_through_faults`).
3. Run the step of each plugin (plugins.py), which kills a durable actor during its calls.
4. Restart the store, and kill a worker that holds a job (demo_jobs.py).
5. On a cluster of one machine, delete the store's data and restore it from the archive (demo_loss.py).
6. Read all data back, and check the recorded run for linearizability.

Progress goes to stderr, measurements and findings to stdout. The exit code is 0 only if every acknowledged write was
found exactly once, and every job was done.
"""

from __future__ import annotations

import math
import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, nullcontext
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

from raft_actors import analysis, kv
from raft_actors.analysis import wording
from raft_actors.analysis.checker.history import Call, Op, Outcome
from raft_actors.analysis.checker.search import Judgement
from raft_actors.client.remote_recorder import find_recorder
from raft_actors.faults.control import Faults
from raft_actors.kv.cli.demo_drops import DROP_SHARE, connect_injector, cost_of_drops
from raft_actors.kv.cli.demo_jobs import run_jobs
from raft_actors.kv.cli.demo_kills import own_kills_unreported
from raft_actors.kv.cli.demo_loss import folder_for_the_archive, lose
from raft_actors.kv.cli.demo_setup import (
    DemoClient,
    Killed,
    StatusPoller,
    ended_afterwards,
    faults_of,
    fresh_directory,
    fresh_name,
    kill_leader,
    library_words,
    load,
    ray_running,
)
from raft_actors.kv.cli.demo_steps import STALL_S, results_of, step
from raft_actors.kv.cli.options import say
from raft_actors.kv.cli.plugins import plugins
from raft_actors.kv.cli.top import live_screen, screen
from raft_actors.network.actors import find_actor
from raft_actors.network.names import recorder_name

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
            click.echo("   ".join([title, *map(_in_a_line, rows)]), err=True)
        else:
            self.live.update(screen(title, rows), refresh=True)

    def say(self, sentence: str) -> None:
        text = f"{time.monotonic() - self._began_s:5.1f} s   {sentence}"
        if self.live is None:
            click.echo(text, err=True)
        else:
            self.live.console.print(text, highlight=False, markup=False)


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


def _in_a_line(row: Mapping[str, Any]) -> str:
    latency = "" if row["p50 ms"] is None else f", p50 {row['p50 ms']} ms"
    failures = "".join(f", {row[outcome]} {outcome}" for outcome in ("unknown", "not done") if row[outcome])
    return f"{row['operation']} {row['ok']} ok ({row['per second']}/s{latency}{failures})"


# -- the steps --------------------------------------------------------------------------------------------------------

POLL_S: Final = 0.1
DROP_AT: Final = 0.2
DROP_FOR: Final = 0.15
"""When the drops begin and how long they last, as fractions of the clients' time."""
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

    with ExitStack() as stack:
        stack.callback(remove_temporary_data)

        def start(**options: Any) -> kv.Client:
            began_s = time.monotonic()
            with kv.start(name, members=members, data_dir=data_dir, start_timeout_s=STALL_S, **options) as started:
                how = f"{started.began} with {members} members in {_since(began_s)}"
                say(f"Store {name!r} {how}. Its data is in {data_dir}.")
                return stack.enter_context(kv.connect(name, timeout_s=STALL_S, connect_timeout_s=STALL_S))

        with step("starting Ray" if address is None else "connecting to Ray"):
            stack.enter_context(own_kills_unreported())
            stack.enter_context(ray_running(address))
            background = stack.enter_context(ThreadPoolExecutor(1))  # joined after the shutdown, which ends its work
            stack.enter_context(ended_afterwards(name))
        with step("starting the store", shows_progress=True):
            store = start(record_dir=record_dir, record_values=True, faults=True)
            connecting = background.submit(connect_injector, name)  # its processes start during the next steps
        with step("loading the data", shows_progress=sys.stderr.isatty()):
            _load(store, words)
        with step("dropping calls and killing the leader under load", shows_progress=True):
            workers = [
                DemoClient(
                    number=number,
                    store=kv.connect(name, label=f"client-{number}", connect_timeout_s=STALL_S),
                    words=words,
                    rng=random.Random(seed * 1000 + number),
                )
                for number in range(clients)
            ]
            recorder = find_actor(recorder_name(name))
            run_path, run_ns = results_of([recorder.directory.remote(), recorder.now_ns.remote()])
            drops = _work_through_faults(name, connecting, workers, seconds, run_ns / 1e9)
        outcomes = []
        for plugin in plugins():
            with step(plugin.demo_title):
                outcomes.append(plugin.demo_step(store))
        with step("shutting the store down"):
            say("Shutting down all members, and restarting them on the same data.")
            store.close()
            kv.shutdown(name)
        with step("restarting the store", shows_progress=True):
            folder = folder_for_the_archive(data_dir)
            store = start(storage_path=folder)
        with step("killing a worker that holds a job"):
            outcomes.insert(0, run_jobs(store))
        if folder is not None:
            with step("deleting the store's data"):
                store.flush(timeout_s=STALL_S)
                store.close()
                say(
                    f"Killing the store's processes and deleting its data directories. Only the archive in {folder} "
                    "remains."
                )
                lose(name, data_dir)
            with step("restoring the store from its archive", shows_progress=True):
                take_over = kv.ArchiveConfig(take_over=True)  # skips the 30 s wait for the owner
                store = start(storage_path=folder, archive=take_over)
        with step("reading the data back"):
            say("Reading all data back.")
            faults = [*faults_of(store, words, workers), *(fault for each in outcomes for fault in each.faults())]
        with step("cleaning up"):
            store.close()
            kv.shutdown(name, flush=False)
            stack.close()
    with step("analysing the recorded run"):
        has_no_violation = show_run(run_path)
    click.echo("\n".join(["", drops, *map(str, outcomes)]))
    return max(show_verdict(words, workers, faults, data_dir), int(not has_no_violation))


def _load(store: kv.Client, words: Mapping[str, int]) -> None:
    began_s = time.monotonic()
    with click.progressbar(length=len(words), label="loading", file=sys.stderr) as bar:
        for count in load(store, words):
            bar.update(count)
    seconds = time.monotonic() - began_s
    say(f"Loaded {len(words):,} keys in {seconds:.1f} s ({len(words) / seconds:,.0f} per second).")


def _work_through_faults(
    name: str, connecting: Future[Faults], clients: Sequence[DemoClient], seconds: float, run_s: float
) -> str:
    """Runs the clients for `seconds`. Drops some calls in the first half, and kills the leader's process halfway
    through. Returns what the drops have cost."""
    view = LiveView(clients, run_s)
    with (
        StatusPoller(name) as poller,
        view.live or nullcontext(),
        ThreadPoolExecutor(len(clients), thread_name_prefix="demo") as threads,
    ):
        client_runs = [threads.submit(client.run) for client in clients]

        def run_until(until_s: float, done: Callable[[kv.types.Status], bool] = lambda _: False) -> None:
            while time.monotonic() < until_s and not done(poller.latest):
                view.show(poller.latest)
                _raise_failure(client_runs, POLL_S)

        try:
            began_s = time.monotonic()
            run_until(began_s + seconds * DROP_AT)
            run_until(math.inf, lambda _: connecting.done())
            injector, drop_s = connecting.result(), time.monotonic()
            injector.drop(request=DROP_SHARE, reply=DROP_SHARE)
            view.say(f"The fault injector now drops {DROP_SHARE:.0%} of all requests and replies.")
            run_until(time.monotonic() + seconds * DROP_FOR)
            injector.heal()
            heal_s = time.monotonic()
            view.say("The network is healed.")
            # The lost calls end first, or their cost would be mistaken for that of the kill.
            run_until(heal_s + STALL_S, lambda _: all(_has_called_since(client, heal_s) for client in clients))
            run_until(began_s + seconds / 2)
            killed = _kill(name, poller)
            peer = f"member {killed.member}, peer process {killed.pid}"
            view.say(f"Killed the leader of term {killed.term} with SIGKILL ({peer}).")
            run_until(time.monotonic() + STALL_S, killed.is_replaced)
            status = poller.wait_for(killed.is_replaced, "a new leader", timeout_s=0.0)
            # No duration is shown, because polling the status waits for the dead member. The recorded run has it.
            view.say(f"Member {status.leader} is the new leader. (This display lags; exact times follow at the end.)")
            run_until(began_s + seconds)
            run_until(time.monotonic() + STALL_S, killed.is_back)  # a busy machine needs longer than the clients work
        finally:
            for client in clients:
                client.stop.set()
        for work in client_runs:
            work.result()
    for client in clients:
        client.store.close()
    return cost_of_drops([call for client in clients for call in client.calls], began_s, drop_s, heal_s)


def _has_called_since(client: DemoClient, time_s: float) -> bool:
    return bool(client.calls) and client.calls[-1].invoked >= time_s * 1e9


def _raise_failure(client_runs: Sequence[Future[None]], within_s: float) -> None:
    """Waits `within_s` seconds, but raises a client's exception as soon as one fails."""
    for work in wait(client_runs, within_s, FIRST_EXCEPTION).done:
        work.result()


def _kill(name: str, poller: StatusPoller) -> Killed:
    """Kills the leader's process, and records the kill in the run."""
    status = poller.wait_for(lambda status: status.leader is not None, "a leader", STALL_S)
    recorder = find_recorder(name)
    killed = kill_leader(status)
    if recorder is not None:
        row = {"fault_id": "kill-1", "kind": "kill", "target": str(killed.member), "t_start": recorder.now_ns()}
        recorder.record("faults", row | {"t_end": row["t_start"], "params": {"only": "peer"}})
        recorder.flush()
    return killed


# -- the final report -------------------------------------------------------------------------------------------------


def show_run(path: str) -> bool:
    """Prints the run's numbers and writes its report; prints one sentence instead if the analysis is not installed.
    Returns False if the history is not linearizable."""
    try:
        analysis.close_run(path)
        run = analysis.load_run(path)
        summary, gaps, faults = analysis.summary(run), analysis.leader_gaps(run), analysis.unavailability(run)
    except ImportError as missing:
        click.echo(f"{missing} Then run: raft-analysis report {path}")
        return True
    click.echo(f"\noperations\n{wording.table(summary)}\n\nfaults and leader changes")
    for fault, params in zip(faults.to_dict("records"), run.faults["params"], strict=True):
        name = wording.fault_name(fault["kind"], fault["target"], params)
        elected = "" if math.isnan(ms := fault["elect_ms"]) else f", a leader was elected {wording.number(ms)} ms later"
        click.echo(f"{name} at {fault['t_start'] / 1e9:.1f} s{elected}")
    for change in gaps[gaps["leader_before"].notna()].to_dict("records"):
        gap = "unknown" if math.isnan(ms := change["gap_ms"]) else f"{wording.number(ms)} ms"
        click.echo(
            f"term {change['term']}: leadership moved from member {change['leader_before']} to member "
            f"{change['leader_after']}; time without responses to writes or reads: {gap}"
        )
    say("Checking whether the history is linearizable, and writing the report.")
    verdict, page = analysis.check_run(run, time_budget_s=CHECK_S), Path(path) / "report.html"
    analysis.write_report(run, verdict, page)
    click.echo("\n".join(["", VERDICTS[verdict.judgement], *verdict.limits, f"Report: {page}"]))
    return verdict.judgement is not Judgement.ILLEGAL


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
        f"once. Other writes: {outcomes['unknown']:,} with an unknown outcome, {outcomes['not_done']:,} not applied."
    )
    return 0


def _since(began_s: float) -> str:
    return f"{time.monotonic() - began_s:.1f} s"
