"""Plays one run of the churn campaign. `run_unit` starts this module again, inside the cluster's namespaces."""

from __future__ import annotations

import argparse
import pickle
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Final

import ray
from ray.autoscaler.sdk import request_resources

from raft_actors import kv
from tests.campaigns.churn.counter import STORE
from tests.campaigns.churn.load import Load
from tests.campaigns.churn.losses import DRAINS, KILLS, Loss, Losses, schedule
from tests.campaigns.churn.usage import Sample, growth, measure, trends
from tests.campaigns.churn.verdict import Record, findings, longest_pause_s
from tests.support.campaigns.outcome import Finding, UnitResult
from tests.support.cluster.isolated_cluster import Cluster, NodeType, run_isolated
from tests.support.cluster.machines import HEAD
from tests.support.cluster.world import PATIENCE_S, eventually

IDLE_S: Final = 60.0
"""After this long, the autoscaler removes an idle worker. This is KubeRay's default."""
PACE: Final = 1.3
"""The losses are spread over `--churn`, at this multiple of the pace that `--losses` needs."""


def run_unit(_unit: int, *, options: argparse.Namespace) -> UnitResult:
    """All losses are one unit, because they hit one store. A file carries the options in, and the result out."""
    with tempfile.TemporaryDirectory(prefix="churn-result-", dir="/var/tmp") as folder:  # /tmp is not shared
        file = Path(folder, "exchange")
        file.write_bytes(pickle.dumps(options))
        code = run_isolated("-m", __name__, str(file))
        result = pickle.loads(file.read_bytes())
    if not isinstance(result, UnitResult):
        raise RuntimeError(f"the run ended with exit code {code} and without a result; its error is printed above")
    return result


def run(options: argparse.Namespace, cluster: Cluster) -> UnitResult:
    began_s = time.monotonic()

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
    until_s, is_complete = time.monotonic() + 60 * options.churn, False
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
                is_complete = True
                break
            time.sleep(max(0.0, loss.began / 1e9 + 60 * options.churn / (PACE * options.losses) - time.monotonic()))
    except (AssertionError, kv.RaftActorsError) as failure:  # the record is still worth checking
        found.append(Finding(rule="the run could not continue", text=f"after {len(played)} losses: {failure}"))
    if found:
        report(f"{found[0].rule}; stopping the load")
    load.finish()
    found += findings(load.record)
    counted = counters(played, load.record)
    if options.no_spare and is_complete:
        counted["workers launched"] = launched = len(ray.nodes()) - 1 - options.nodes
        if launched > (lost := sum(len(loss.nodes) for loss in played)):
            found.append(Finding(rule="the cluster grew too much", text=f"{launched} new workers for {lost} lost ones"))
        measured = trends(samples)
        report("\n".join(["the last hour:", *map(str, measured)]) if measured else "too short to judge the growth")
        found += growth(measured, is_required=options.churn > 60)
        found += shut_down(cluster, report)
    report("the aims for a pause of writes are 2,000 ms for a drain and 5,000 ms for a kill; a miss fails no run")
    return UnitResult(done=len(played), counters=counted, findings=tuple(found))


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


def main(file: Path) -> int:
    """Returns 1 if a check has failed, so that the logs are kept."""
    result = run(pickle.loads(file.read_bytes()), Cluster.inside())
    file.write_bytes(pickle.dumps(result))
    return int(bool(result.findings))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
