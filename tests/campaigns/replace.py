"""Kills a member and deletes its disk under load. The keeper must replace the member, and no write may be lost.

The reported time runs from the SIGKILL until three voters are up to date again: for a follower, then for the leader.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from raft_actors import kv
from raft_actors.config import MIB
from raft_actors.errors import RaftActorsError
from raft_actors.kv.cli.demo_setup import StatusPoller, fresh_directory
from raft_actors.kv.cli.demo_steps import NotInTime
from tests.support.campaigns import Campaign, Options, UnitResult
from tests.support.measuring.figures import Figure, as_unit_result
from tests.support.measuring.load import Puts
from tests.support.measuring.nodes import ray_of_nodes
from tests.support.measuring.stores import wait_until_whole

RACKS: Final = ("a", "b", "c")
STORE_BYTES: Final = 100 * MIB
NAME: Final = "replace"
REPLACE_AFTER_S: Final = 10.0
PUTS_PER_S: Final = 100
BLOCK: Final = "x" * 1000
KEYS_BEFORE: Final = 20_000
WHOLE_S: Final = 60.0
STRENGTH_S_MAX: Final = 60.0
PATIENCE_S: Final = 180.0
DEADLINE_S: Final = 1800.0
POLL_S: Final = 0.2
LAG_MAX: Final = 10
"""The lag in entries that counts as up to date. Under load, a follower is always slightly behind."""


def run_unit(_unit: int) -> UnitResult:
    """Kill and wipe a follower, then the leader. Raises `NotInTime`."""
    directory = fresh_directory("replace")
    try:
        with ray_of_nodes(RACKS, STORE_BYTES):
            store = kv.start(
                NAME,
                data_dir=str(directory),
                placement=[{"rack": rack} for rack in RACKS],
                replace_after_s=REPLACE_AFTER_S,
            )
            try:
                with store:
                    return _replace_two(store, directory, partial(print, file=sys.stderr))
            finally:
                kv.shutdown(NAME)
    finally:
        shutil.rmtree(directory)


def _replace_two(store: kv.Client, directory: Path, progress: Callable[[str], None]) -> UnitResult:
    store.put_many({f"before/{number:06}": BLOCK for number in range(KEYS_BEFORE // 4)}, timeout_s=60)
    acknowledged = [f"before/{number:06}" for number in range(KEYS_BEFORE // 4)]
    figures = []
    with StatusPoller(NAME) as watch, Puts(store, PUTS_PER_S, lambda number: f"beside/{number:08}") as puts:
        for who in ("a follower", "the leader"):
            status = wait_until_whole(watch, len(RACKS), WHOLE_S)
            leads = status.leader
            victim = next(m for m in status.members if (m.id == leads) == (who == "the leader"))
            began_s = time.monotonic()
            assert victim.pid is not None, "a member in step has a process"
            lost = (directory / NAME / str(victim.id)).rename(directory / "lost")  # at once, as a disk goes
            os.kill(victim.pid, signal.SIGKILL)
            shutil.rmtree(lost)
            progress(f"member {victim.id}, {who}, is killed and its disk removed")
            _wait_for_replacement(victim.id, victim.directory_id, progress, began_s)
            seconds = time.monotonic() - began_s
            figures.append(
                Figure(name=f"{who} lost: full strength after", value=seconds, unit="s", at_most=STRENGTH_S_MAX)
            )
    acknowledged += puts.acknowledged
    progress(f"looking for {len(acknowledged):,} acknowledged keys")
    lost = []
    for at in range(0, len(acknowledged), 1000):
        keys = acknowledged[at : at + 1000]
        found = store.get_many(keys, timeout_s=60)
        lost += [key for key in keys if key not in found]
    figures += [
        Figure(name=f"acknowledged puts at {PUTS_PER_S}/s meanwhile", value=len(puts.acknowledged)),
        Figure(name="puts that ended otherwise", value=puts.failed),
        Figure(name="slowest put", value=puts.slowest_s, unit="s"),
        loss := Figure(name="acknowledged keys lost", value=len(lost), at_most=0),
    ]
    return as_unit_result(figures, required=[loss], details=" ".join(lost))


def _wait_for_replacement(
    member_id: int, lost_directory: str | None, progress: Callable[[str], None], began_s: float
) -> None:
    """Waits until the slot has a new directory that runs, votes and has caught up."""
    reported = ""
    while time.monotonic() - began_s < PATIENCE_S:
        try:
            rows = {row.id: row for row in kv.membership(NAME).list()}
            running = [member for member in kv.status(NAME).members if member.state == "running"]
        except RaftActorsError as failure:  # no leader at this moment
            sentence, whole = str(failure), False
        else:
            slot = rows[member_id]
            sentence = f"member {member_id} is {slot.is_}"
            in_step = all(row.lag is not None and row.lag <= LAG_MAX for row in rows.values())
            replaced = slot.is_ == "voter" and slot.directory_id != lost_directory
            whole = replaced and in_step and len(running) == len(RACKS)
        if sentence != reported:
            progress(f"{time.monotonic() - began_s:5.1f} s  {sentence}")
        reported = sentence
        if whole:
            return
        time.sleep(POLL_S)
    raise NotInTime(f"member {member_id} was not replaced within {PATIENCE_S:.0f} s ({reported}); see its log")


def main() -> int:
    """0: nothing was found; 1: something was; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.replace", description=__doc__)
    Options.add_to(parser)
    options = Options.of(parser.parse_args())
    campaign = Campaign(
        "replace", units=1, noun="runs", run_unit=run_unit, parameters={}, unit_deadline_s=DEADLINE_S, options=options
    )
    return campaign.run().exit_code


if __name__ == "__main__":
    sys.exit(main())
