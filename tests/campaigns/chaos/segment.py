"""Runs one segment of the chaos campaign: starts Ray, a store and clients, injects faults, heals, and checks."""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from random import Random
from typing import Final

from raft_actors import RaftConfig, faults, kv
from raft_actors.protocol.slices import INLINE_BYTES_MAX
from tests.campaigns.chaos.disturbance import Disturbance
from tests.campaigns.chaos.driver import BALLAST
from tests.campaigns.chaos.drivers import Driver
from tests.campaigns.chaos.kinds import KINDS
from tests.campaigns.chaos.members import rack_of
from tests.campaigns.chaos.scene import Scene
from tests.campaigns.chaos.verdict import Found, Row, check_final_state, check_history, wait_until
from tests.support.campaigns import Finding, UnitResult
from tests.support.cluster.three_nodes import RACKS, Nodes
from tests.support.cluster.world import checks_every_event, eventually

SIZES: Final = (3, 5)
"""The group sizes, which alternate between segments."""
DRIVERS: Final = 2
CLIENTS: Final = 4
"""The clients in each driver."""
REPLACE_AFTER_S: Final = 10.0
WRITE_S: Final = 20.0
SNAPSHOT_LOG_BYTES: Final = 100_000
BALLAST_BYTES: Final = 4 * INLINE_BYTES_MAX
"""Smaller snapshots travel within Ray's calls, where neither a full object store nor a dead owner is in their way."""


def run_segment(unit: int, *, minutes: float, seed: int) -> UnitResult:
    """Injects faults for `minutes`, and checks the run. Keeps the files if there is a finding."""
    directory = Path(tempfile.mkdtemp(prefix="chaos-", dir="/var/tmp"))
    try:
        found, row, effective = _play(unit, minutes, seed, directory)
    except BaseException:
        print(f"segment {unit}: what was recorded stays in {directory}", file=sys.stderr, flush=True)
        raise
    if found:
        print(f"segment {unit}: what was recorded stays in {directory}", file=sys.stderr, flush=True)
    else:
        shutil.rmtree(directory)
    again = f"python -m tests.campaigns.chaos --seed {seed} --only {unit} --segment-minutes {minutes:g}"
    return UnitResult(
        counters={"seconds": int(row["seconds"]), "answered": int(row["answered"]), **effective},
        findings=tuple(Finding(rule=rule, text=text, replay=again) for rule, text in found),
        rows=(row,),
    )


def _play(unit: int, minutes: float, seed: int, directory: Path) -> tuple[Found, Row, Counter[str]]:
    """What was found, the row of the table, and how often each kind took effect."""
    size, group = SIZES[unit % len(SIZES)], f"chaos{unit}"
    clients = [f"c{number}" for number in range(DRIVERS * CLIENTS)]
    found: Found = []
    nodes = Nodes(directory / "nodes", RACKS[:1])
    try:
        with contextlib.ExitStack() as stack:
            # They connect while there is one node: a driver belongs to any of those on its machine, and dies with it.
            drivers = [
                stack.enter_context(Driver(nodes.address, group, seed + unit, clients[number::DRIVERS]))
                for number in range(DRIVERS)
            ]
            for rack in RACKS[1:]:
                nodes.add(rack)
            store = stack.enter_context(
                kv.start(
                    group,
                    members=size,
                    data_dir="$NODE_DATA",
                    placement=[{"rack": rack_of(member)} for member in range(size)],
                    config=kv.Config(raft=RaftConfig(snapshot_log_bytes=SNAPSHOT_LOG_BYTES)),
                    record_dir=str(directory / "run"),
                    record_values=True,
                    replace_after_s=REPLACE_AFTER_S,
                    faults=True,
                )
            )
            stack.callback(kv.shutdown, group)
            eventually(lambda: checks_every_event(group, 0))  # or the segment would silently check less
            store.put(BALLAST, bytes(BALLAST_BYTES), timeout_s=WRITE_S)
            injector = stack.enter_context(faults.connect(group, seed=seed + unit))
            scene = Scene(
                group,
                size,
                Random(f"{seed} {unit}"),
                clients=clients,
                faults=injector,
                nodes=nodes,
            )
            disturbance = Disturbance(scene, KINDS)
            began_s = time.monotonic()
            for driver in drivers:
                driver.go()
            disturbance.run_for(minutes * 60)
            for reason, count in disturbance.postponed.most_common(3):
                print(f"segment {unit}: postponed {count} times: {reason}", file=sys.stderr, flush=True)
            injector.heal()
            for driver in drivers:
                driver.stop()
            found += [("a driver failed", why) for driver in drivers if (why := driver.end())]
            seconds = time.monotonic() - began_s  # clients continued until now
            healed_s = wait_until(scene.is_whole)
            if healed_s is None:
                found.append(("not whole when all is healed", "\n".join(map(str, kv.status(group).members))))
            found += [("a last look", why) for why in check_final_state(store)]
            effective = disturbance.effective()
    finally:
        with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
            nodes.close()
    faulty, row = check_history(directory / "run", clients, seconds, disturbance.failures)
    facts: Row = {"segment": unit, "members": size, "seconds": round(seconds), "faults": disturbance.count}
    healed: Row = {"healed_s": round(-1.0 if healed_s is None else healed_s, 1)}
    return found + faulty, facts | row | healed, effective
