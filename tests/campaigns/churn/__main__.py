"""Drains and kills the worker nodes of a store under load, while Ray's autoscaler replaces them with empty ones.

The store must repair itself. Run as root: `python -m tests.campaigns.churn`.

With `--no-spare`, the autoscaler has `min_workers=0`, so every new worker comes because the keeper has asked for it.
That run also checks that the store's processes do not grow, and that the cluster shrinks to its head in the end.
"""

from __future__ import annotations

import argparse
import ast
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any, Final

import ray
from ray.autoscaler.sdk import request_resources

from raft_actors import kv
from tests.campaigns.campaign import COMPLETE
from tests.campaigns.churn.counter import STORE
from tests.campaigns.churn.load import Load
from tests.campaigns.churn.losses import DEFAULT_KINDS, DRAINS, KILLS, TARGETS, Loss, Losses, schedule
from tests.campaigns.churn.usage import Sample, growth, measure, trends
from tests.campaigns.churn.verdict import Record, findings, longest_pause_s
from tests.campaigns.outcome import ROOT, Finding, UnitResult
from tests.campaigns.results import row_of, table, write_row
from tests.campaigns.state import RunState
from tests.support.cluster.isolated_cluster import Cluster, NodeType, run_isolated
from tests.support.cluster.machines import HEAD
from tests.support.cluster.world import PATIENCE_S, eventually

RESULTS: Final = ROOT / "docs" / "results" / "churn.csv"
IDLE_S: Final = 60.0
"""After this long, the autoscaler removes an idle worker. This is KubeRay's default."""
PACE: Final = 1.3
"""The losses are spread over `--minutes`, at this multiple of the pace that `--losses` needs."""
WITH_SPARE: Final = {"losses": 20, "minutes": 0.0, "nodes": 3, "kind": DEFAULT_KINDS, "target": TARGETS}
NO_SPARE: Final = {"losses": 30, "minutes": 90.0, "nodes": 2, "kind": ("drain", *KILLS), "target": ("any member",)}
"""No loss aims at the keeper, whose restart would hide a leak, or at the leader, which would take a person's act."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.churn", description=__doc__)
    parser.add_argument(
        "--no-spare", action="store_true", help="min_workers=0, 2 workers, an archive; 30 losses and 90 minutes"
    )
    parser.add_argument("--losses", type=int, help="at least this many; a pair of nodes is one loss (default 20)")
    parser.add_argument("--minutes", type=float, help="continue the losses for at least this long (default 0)")
    parser.add_argument("--target", action="append", choices=TARGETS, help="only this target; may be repeated")
    parser.add_argument("--autoscaler", type=int, choices=(1, 2), default=2, help="its version (default 2)")
    parser.add_argument("--kind", action="append", choices=(*DRAINS, *KILLS), help="only this kind; may be repeated")
    parser.add_argument(
        "--option",
        action="append",
        type=store_option,
        default=[],
        metavar="NAME=VALUE",
        help="an argument of kv.start, such as replace_after_s=5; may be repeated (default: none)",
    )
    parser.add_argument("--nodes", type=int, help="worker nodes at the start (default 3)")
    parser.add_argument("--containers", action="store_true", help="every node's disk ends with its container")
    parser.add_argument("--whole-within-s", type=float, help="the wait after each loss (default 180)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--no-record", action="store_true", help="write nothing to docs/results")
    options = parser.parse_args()
    for name, default in (NO_SPARE if options.no_spare else WITH_SPARE).items():
        if getattr(options, name) is None:
            setattr(options, name, default)
    # Without a spare node, a repair includes a node's launch, which the autoscaler may have to repeat.
    options.whole_within_s = options.whole_within_s or (360.0 if options.no_spare else 180.0)
    if options.losses < 1 or options.nodes < 2:
        parser.error("a run needs at least 1 loss and 2 worker nodes")
    return options


def store_option(text: str) -> tuple[str, Any]:
    """Parses NAME=VALUE. A value that is not a Python literal is a string."""
    name, value = text.split("=", 1)
    try:
        return name, ast.literal_eval(value)
    except (ValueError, SyntaxError):
        return name, value


def run(options: argparse.Namespace, cluster: Cluster) -> int:
    """Returns 1 if a check has failed, otherwise 0."""
    started, began_s = datetime.now(UTC), time.monotonic()

    def report(text: str) -> None:
        print(f"churn: {time.monotonic() - began_s:4.0f} s: {text}", file=sys.stderr, flush=True)

    ray._private.worker.print_to_stdstream = lambda *_, **__: None  # Ray's long reports of each lost node
    start(options, cluster)
    losses = Losses(cluster, Random(options.seed), options.whole_within_s)
    report(f"the store has started: {members()}")
    load = Load(options.seed, is_steady=options.no_spare)
    played: list[Loss] = []
    found: list[Finding] = []
    samples: list[Sample] = []
    until_s, end = time.monotonic() + 60 * options.minutes, "stopped"
    try:
        load.wait_for_progress()
        for number, (kind, target) in enumerate(schedule(options.kind, options.target), start=1):
            if target == "leader":
                losses.aim_at_leader()
                load.wait_for_progress()  # the transfer's pause is not part of the loss
            played.append(loss := losses.play(kind, target))
            name = f"loss {number}, {describe(loss)}"
            if loss.problem is not None:
                text = f"{name}: after {loss.whole_after_s:.0f} s, {loss.problem}"
                found.append(Finding(rule="the store did not become whole by itself", text=text))
                break
            pause_s = longest_pause_s(load.record, loss.began, loss.ended)
            report(f"{name}: writes paused for {pause_s:.1f} s, whole after {loss.whole_after_s:.0f} s: {members()}")
            load.wait_for_progress()
            if options.no_spare:
                samples += (latest := list(measure(cluster)))
                report("MiB, threads, open files: " + "; ".join(map(str, latest)))
            if number >= options.losses and time.monotonic() >= until_s:
                end = COMPLETE
                break
            time.sleep(max(0.0, loss.began / 1e9 + 60 * options.minutes / (PACE * options.losses) - time.monotonic()))
    except (AssertionError, kv.RaftActorsError) as failure:  # the record is still worth checking
        found.append(Finding(rule="the run could not continue", text=f"after {len(played)} losses: {failure}"))
    if found:
        report(f"{found[0].rule}; stopping the load")
    load.finish()
    found += findings(load.record)
    counted = counters(played, load.record)
    if options.no_spare and end == COMPLETE:
        counted["workers launched"] = launched = len(ray.nodes()) - 1 - options.nodes
        if launched > (lost := sum(len(loss.nodes) for loss in played)):
            found.append(Finding(rule="the cluster grew too much", text=f"{launched} new workers for {lost} lost ones"))
        measured = trends(samples)
        report("\n".join(["the last hour:", *map(str, measured)]) if measured else "too short to judge the growth")
        found += growth(measured, is_required=options.minutes > 60)
        found += shut_down(cluster, report)
    state = RunState(started=started.strftime("%Y-%m-%dT%H:%M:%SZ"), parameters=parameters(options), code="")
    state.add(0, UnitResult(done=len(played), counters=counted, findings=tuple(found)))
    state.seconds = time.monotonic() - began_s
    print_verdict(state)
    if not options.no_record:
        write_row(RESULTS, row_of(state, noun="losses", end=end, planned=1, workers=1))
    return int(bool(found))


def start(options: argparse.Namespace, cluster: Cluster) -> None:
    """Starts the cluster and the store. Without spare nodes, a job brings the first workers, and then ends."""
    least, most = (0, options.nodes + 3) if options.no_spare else (options.nodes, options.nodes)
    cluster.start_head(
        autoscale={"worker": NodeType(min_workers=least, max_workers=most, container=options.containers)},
        autoscaler_version=options.autoscaler,
        idle_timeout_s=IDLE_S,
        container=options.containers,
    )
    request_resources(num_cpus=options.nodes)
    eventually(lambda: len(cluster.live_nodes()) > options.nodes)
    archive = {"storage_path": cluster.root / "archive"} if options.no_spare else {}
    kv.start(STORE, **{"start_timeout_s": PATIENCE_S, **archive, **dict(options.option)}).close()
    request_resources(num_cpus=0)
    nodes = {member.node for member in kv.status(STORE).members}
    assert (HEAD in nodes, len(nodes)) == (True, 3), f"the store is not on the head and two workers: {members()}"


def shut_down(cluster: Cluster, report: Callable[[str], None]) -> list[Finding]:
    """Shuts the store down, and checks that the autoscaler then removes all workers."""
    try:
        kv.shutdown(STORE)
        eventually(lambda: cluster.live_nodes().keys() == {HEAD}, IDLE_S + PATIENCE_S)
    except (AssertionError, kv.RaftActorsError) as failure:
        text = f"the live nodes are {sorted(cluster.live_nodes())}: {failure}"
        return [Finding(rule="the cluster did not shrink to its head", text=text)]
    report("after the shutdown, the cluster has shrunk to its head")
    return []


def members() -> str:
    status = kv.status(STORE)
    return ", ".join(f"{each.id} on {each.node}{' (leader)' * (each.id == status.leader)}" for each in status.members)


def describe(loss: Loss) -> str:
    victims = f" (with the {', the '.join(loss.victims)})" if loss.victims else ""
    return f"{loss.kind} of {' and '.join(loss.nodes)}{victims}"


def parameters(options: argparse.Namespace) -> dict[str, Any]:
    return {
        **{
            name: getattr(options, name)
            for name in ("losses", "minutes", "nodes", "no_spare", "autoscaler", "containers", "seed")
        },
        "targets": ", ".join(options.target),
        "kinds": " ".join(options.kind),
        "options": " ".join(f"{name}={value}" for name, value in options.option),
    }


def counters(played: Sequence[Loss], record: Record) -> Counter[str]:
    counted = Counter(record.amounts())
    counted.update(f"losses: {loss.kind}" for loss in played)
    counted.update(f"losses with the {victim}" for loss in played for victim in loss.victims)
    counted.update(f"client errors: {name}" for name in record.errors)
    for name, kinds in (("drains", DRAINS), ("kills", KILLS)):
        if of_kind := [loss for loss in played if loss.kind in kinds]:
            pause_s = max(longest_pause_s(record, loss.began, loss.ended) for loss in of_kind)
            counted[f"{name}: longest pause of writes, ms"] = round(1000 * pause_s)
        if times_s := [loss.whole_after_s for loss in of_kind if loss.problem is None]:
            counted[f"{name}: longest time until whole, s"] = round(max(times_s))
            counted[f"{name}: median time until whole, s"] = round(statistics.median(times_s))
    return counted


def print_verdict(state: RunState) -> None:
    facts = [("losses", str(state.items)), ("seconds", f"{state.seconds:,.0f}")]
    print(f"churn\n{table(facts, state.counters)}")
    print("The aims for a pause of writes are 2,000 ms for a drain and 5,000 ms for a kill; a miss fails no run.")
    for finding in state.findings:
        print(f"\nFAILED: {finding['rule']}\n{finding['text']}")
    if not state.findings:
        print("\nPASSED: the store became whole by itself after each loss, and the load's record passes every check")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(run_isolated(partial(run, parse_arguments())))
