"""Damages and hangs the members' disks under load. The keeper must replace the members, and no write may be lost.

Each unit is a new store with default settings, on a cluster of its own with one free node. Three times, one member's
disk goes bad, and no person acts. After a fourth fault the keeper must do nothing, and `doctor` must say why. A disk
recovers only after its member has been replaced, so its node is the free node of the next repair.

A unit mostly waits, so `--workers` may be above the number of cores.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import ray

from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.cluster.members.actors import peers_of
from raft_actors.kv.cli.demo_setup import fresh_directory
from raft_actors.kv.cli.doctor import examine
from tests.campaigns.churn.counter import STORE
from tests.campaigns.churn.load import Load
from tests.campaigns.churn.verdict import MEMBERS, findings, longest_pause_s, why_not_whole
from tests.support.campaigns import Campaign, Finding, Options, UnitResult
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import eventually

ADDRESSES: Final = {rack: f"127.0.0.{number}" for number, rack in enumerate("abcd", start=2)}
RACKS: Final = {address: rack for rack, address in ADDRESSES.items()}
FAULTS: Final = (
    "a damaged log",
    "a stuck follower",
    "a damaged log, and a damaged snapshot on the leader",
    "a stuck leader",
    "a failing disk",
)
"""Unit n begins with fault n, and takes the next two."""
REPAIRS: Final = 3
LASTING_S: Final = 60.0
PATIENCE_S: Final = 300.0
STOPPED_S: Final = 60.0
"""How long the fourth fault is watched. The repair of a damaged log begins within half of that, on a busy machine."""
POLL_S: Final = 2.0
DEADLINE_S: Final = 2400.0


def run_unit(unit: int, *, first: int) -> UnitResult:
    root = fresh_directory("bad-disks")
    os.environ["RAFT_ACTORS_TEST_BAD_DISKS"] = "1"
    nodes = Nodes(root, tuple(ADDRESSES), forks=True, addresses=ADDRESSES)
    try:
        kv.start(STORE, start_timeout_s=PATIENCE_S).close()
        return Run(first + unit, root).play()
    finally:
        for control in root.glob("*.fault"):
            control.unlink()
        nodes.close()
        shutil.rmtree(root, ignore_errors=True)


class Run:
    """The faults of one store. A step that fails raises `AssertionError`."""

    def __init__(self, number: int, root: Path) -> None:
        self._number, self._root, self._began_s = number, root, time.monotonic()
        self._load = Load(number, is_steady=True)
        self._counts: Counter[str] = Counter()

    def play(self) -> UnitResult:
        found = []
        try:
            for step in range(REPAIRS):
                self._load.wait_for_progress()
                self._repair(FAULTS[(self._number + step) % len(FAULTS)])
            self._stop()
        except (AssertionError, kv.RaftActorsError) as failure:  # the record is still worth checking
            text = f"store {self._number}: {failure}\n{kv.status(STORE).rows()}"
            found.append(Finding(rule="a bad disk was not handled as documented", text=text))
        self._load.finish()
        counts = self._counts + Counter(self._load.record.amounts())
        return UnitResult(done=1, counters=counts, findings=(*found, *findings(self._load.record)))

    def _repair(self, fault: str) -> None:
        began_ns, victim = time.monotonic_ns(), self._inject(fault)
        if "stuck" in fault:
            _wait(lambda: any(row.disk_fault == "stuck" and "stuck" in str(row.error) for row in _members()))
            assert any(f"member {victim.id}: its disk is stuck" in each for each in examine(STORE).problems), "doctor"
        _wait(partial(_is_whole_without, victim))
        took_s = (time.monotonic_ns() - began_ns) / 1e9
        assert "damaged" in fault or took_s >= LASTING_S, f"the member was replaced after only {took_s:.0f} s"
        _wait(lambda: self._is_quarantined(victim))
        self._control(victim).unlink(missing_ok=True)
        self._load.wait_for_progress()
        pause_s = longest_pause_s(self._load.record, began_ns, time.monotonic_ns())
        self._report(f"whole after {took_s:.0f} s, and writes paused for {pause_s:.1f} s")
        self._counts[f"repaired: {fault}"] += 1

    def _stop(self) -> None:
        """Shows that the keeper leaves a fourth fault alone, and that the command in its advice works."""
        victim = self._inject(FAULTS[0])
        why = "has stopped replacing members with bad disks"
        _wait(lambda: why in str(kv.status(STORE).advice))
        time.sleep(STOPPED_S)
        listed = [row.directory_id for row in kv.membership(STORE).list(timeout_s=PATIENCE_S)]
        assert victim.directory_id in listed, "the keeper has made a fourth repair"
        (advice,) = (each for each in examine(STORE, PATIENCE_S).problems if why in each)
        assert f"member replace {victim.id}" in advice, advice
        self._report(f"doctor says: {advice}")
        kv.membership(STORE).replace(victim.id)
        _wait(lambda: not any(row.disk_repairs_stopped for row in _members()))
        self._counts["the keeper has stopped, and has said why"] += 1

    def _inject(self, fault: str) -> MemberStatus:
        (leader,) = _wait(lambda: (status := kv.status(STORE)) and [e for e in status.members if e.id == status.leader])
        followers = [row for row in _members() if row.id != leader.id]
        victim = leader if fault == "a stuck leader" else followers[self._number % len(followers)]
        if "snapshot" in fault:
            for _ in range(2):  # the second snapshot compacts the log, so a new member needs a snapshot
                self._load.wait_for_progress()
                ray.get(peers_of(STORE)[leader.id].save_snapshot.remote(), timeout=PATIENCE_S)
            for file in self._directory(leader).glob("*.snap"):
                _flip_a_bit(file)
        if "damaged" in fault:
            assert victim.pid is not None, "a running member has a process"
            os.kill(victim.pid, signal.SIGSTOP)
            _flip_a_bit(max(each for each in self._directory(victim).glob("*.seg") if each.stat().st_size > 1000))
            os.kill(victim.pid, signal.SIGKILL)  # a member reads its log only when it starts
        else:
            self._control(victim).write_text("stuck" if "stuck" in fault else "failing")
        self._report(f"{fault}: member {victim.id} on {victim.node}")
        return victim

    def _directory(self, member: MemberStatus) -> Path:
        return self._root / RACKS[str(member.node)] / STORE / str(member.id)

    def _control(self, member: MemberStatus) -> Path:
        """Returns the file that tests/support/cluster/workers/bad_disk.py reads on the member's node."""
        return self._root / f"{RACKS[str(member.node)]}.fault"

    def _is_quarantined(self, member: MemberStatus) -> bool:
        identities = self._directory(member).parent.glob(f"{member.id}.aside-*/IDENTITY")
        return any(str(member.directory_id) in each.read_bytes().hex() for each in identities)

    def _report(self, text: str) -> None:
        print(f"store {self._number}, {time.monotonic() - self._began_s:4.0f} s: {text}", file=sys.stderr, flush=True)


def _members() -> tuple[MemberStatus, ...]:
    return kv.status(STORE).members


def _is_whole_without(victim: MemberStatus) -> bool:
    slots = kv.membership(STORE).list()
    if victim.directory_id in (slot.directory_id for slot in slots):
        raise ValueError(f"member {victim.id} has not been replaced")
    if why := why_not_whole(kv.status(STORE), slots, MEMBERS, lost=[str(victim.node)]):
        raise ValueError(why)
    return True


def _flip_a_bit(file: Path) -> None:
    with file.open("r+b") as opened:
        opened.seek(at := file.stat().st_size // 4)
        (byte,) = opened.read(1)
        opened.seek(at)
        opened.write(bytes([byte ^ 1]))


def _wait[T](condition: Callable[[], T]) -> T:
    """Polls seldom, because the wait is long, and each look asks every member."""

    def after_a_pause() -> T:
        time.sleep(POLL_S)
        return condition()

    return eventually(after_a_pause, PATIENCE_S)


def main() -> int:
    """0: nothing was found; 1: something was; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.bad_disks", description=__doc__)
    parser.add_argument("--stores", type=int, default=5, metavar="N", help="how many stores (default 5)")
    parser.add_argument("--first", type=int, default=0, metavar="N", help="the number of the first store (default 0)")
    Options.add_to(parser)
    parsed = parser.parse_args()
    campaign = Campaign(
        "bad-disks",
        units=parsed.stores,
        noun="stores",
        run_unit=partial(run_unit, first=parsed.first),
        parameters={"first": parsed.first, "stores": parsed.stores},
        unit_deadline_s=DEADLINE_S,
        units_per_process=1,
        options=Options.of(parsed),
    )
    return campaign.run().exit_code


if __name__ == "__main__":
    sys.exit(main())
