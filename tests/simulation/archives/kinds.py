"""Names each world by a kind and a number, and says what a campaign of them must bring about."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final

from tests.simulation.archives.bucket import CallEffect
from tests.simulation.archives.drains import drain_at_random
from tests.simulation.archives.random_worlds import act_at_random, world_of
from tests.simulation.archives.stepwise import CALLS, EPISODES, INTERRUPTIONS, OPTIONS, interrupt_episode
from tests.simulation.archives.world import Script, World
from tests.simulation.cluster.simulation import WorldFailed
from tests.support.campaigns import Finding, UnitResult

RANDOM: Final = "random"
DRAINS: Final = "drains"
SEEDED: Final = (RANDOM, DRAINS)
KINDS: Final = (*SEEDED, *EPISODES)

SEEN_IN_A_SAMPLE: Final = (
    *(outcome.value for outcome in CallEffect),
    *(f"interrupted by {each.__name__}" for each in INTERRUPTIONS),
    *(f"{kind} {how}" for kind in ("segment", "part", "manifest") for how in ("written", "deleted")),
    *(f"start: {how}" for how in ("create", "resume", "adopt", "restore", "chosen point", "recovery")),
    *(f"the keeper recovers from the {source}" for source in ("survivor", "archive")),
    "minority quarantined",
    "keeper crashed",
    "store survived a drain",
    "store recovered after a drain",
    "archive deleted",
    "start rejected: ArchiveInUse",
    "flush returned",
    "flush rejected: Superseded",
    "superseded store rejects writes",
    "pending generation rejects a write",
    "pending leader restarted",
    "upload by a replaced leader",
    "listing of no moment",
    "snapshot behind a gap",
    "recent time removed",
    "old time rejected",
    "time of an earlier generation restored",
    "disks cloned",
    "start rejected: MAYBE_A_CLONE",
    "local data quarantined",
    "start: path unreadable",
    "drill restored",
    "objects vanished",
    "configuration restored",
    "orderly end",
    "damage rejected",
    "damage cost nothing",
)
SEEN_IN_A_CAMPAIGN: Final = (
    *SEEN_IN_A_SAMPLE,
    *(
        f"start rejected: {error}"
        for error in ("BucketUnreachable", "RecoveryRejected", "ArchiveDamaged", "ARCHIVE_FOREIGN", "NO_SUCH_POINT")
    ),
    "start: path unwritable",
    "cluster died in a start",
    "node lost in a start",
    "the lost majority resumes",
    "a start continues from a survivor",
    "flush timed out",
    "process stalled before a call",
    "overlap restored",
    "point of three generations restored",
)


def make(kind: str, number: int) -> tuple[World, Script]:
    if kind == RANDOM:
        return world_of(number), act_at_random
    if kind == DRAINS:
        return world_of(number, has_drains=True), drain_at_random
    return World(0, OPTIONS.get(kind)), partial(interrupt_episode, kind, number)


def last_number(episode: str) -> int:
    """Returns the number of the world that interrupts an episode's last call. Raises `WorldFailed`."""
    world, script = make(episode, 0)
    world.play(script)
    return world.counts[CALLS] * len(INTERRUPTIONS)


def run_unit(unit: int, *, units: Sequence[tuple[str, range]]) -> UnitResult:
    kind, numbers = units[unit]
    counters: Counter[str] = Counter()
    findings = []
    for number in numbers:
        world, script = make(kind, number)
        try:
            world.play(script)
        except WorldFailed as failed:
            replay = f"python -m tests.simulation.archives search {kind} --first {number} --count 1"
            findings.append(Finding(rule=failed.rule, text=str(failed), replay=replay))
        counters += world.counts + Counter([f"worlds: {kind}"])
    return UnitResult(done=len(numbers), counters=counters, findings=tuple(findings))
