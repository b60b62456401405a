"""Runs a campaign: `python -m tests.campaigns NAME [OPTION ...]`. Without a name, it lists the campaigns.

A campaign exits with 0 only if it has run and found nothing. One that cannot run here says what it lacks, and fails.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Final, NamedTuple

from raft_actors.common.system import cpu_count

CORES: Final = cpu_count()


class Entry(NamedTuple):
    """What a campaign does, and how it is started."""

    purpose: str
    command: str
    """What follows `python -m`."""
    environment: Mapping[str, str] = {}


CAMPAIGNS: Final = {
    "sim": Entry("Simulate Raft clusters under random faults.", f"tests.simulation.sim run --workers {CORES}"),
    "sim-archives": Entry(
        "Simulate clusters that share an archive in a faulty bucket.",
        f"tests.simulation.archives run --workers {CORES}",
    ),
    "sim-repairs": Entry("Simulate a keeper among nodes that come, drain, die and return.", "tests.simulation.repairs"),
    "sim-clocks": Entry("Check that lease reads are fresh inside the bound on clocks.", "tests.campaigns.clocks"),
    "sim-members": Entry("Change members at random in simulations, and check each run.", "tests.simulation.members"),
    "sim-catalogue": Entry(
        "Simulate the scenarios of the Ruaft and MIT Raft test suites, on all seeds.",
        "pytest -n 2 --dist worksteal -o timeout=1800 -o faulthandler_timeout=0 "
        "tests/simulation/catalogue/test_catalogue.py",
    ),
    "storage": Entry(
        "Test the storage layer with crashes, corruption, I/O errors and malformed input.",
        "tests.campaigns.storage all",
    ),
    "durable-differential": Entry(
        "Compare durable classes with plain ones, on SCRIPTS=500 new random scripts.",
        f"pytest -q -n {CORES} -o timeout=0 tests/unit/addons/durable_actors/test_differential.py",
        {"DIFFERENTIAL_SCRIPTS": os.environ.get("SCRIPTS", "500")},
    ),
    "races": Entry(
        "Run the unit tests with random pauses in their threads.", "pytest -q -n 4 -p tests.support.races tests/unit"
    ),
    "mutants": Entry(
        "Insert known bugs into the code, one at a time, and check that each is caught.",
        f"tests.campaigns.mutants run --workers {CORES}",
    ),
    "catalogue": Entry(
        "Run the scenarios of the Ruaft and MIT Raft test suites on real actors.", "tests.campaigns.catalogue"
    ),
    "chaos": Entry(
        "Inject random faults into real actors, and check that the history is linearizable.", "tests.campaigns.chaos"
    ),
    "soak": Entry("Check that a store without faults keeps its leader and does not grow.", "tests.campaigns.soak"),
    "shutdowns": Entry(
        "Check that a group shuts down during any fault, and leaves nothing behind.",
        "pytest tests/integration/cluster/test_endings.py",
    ),
    "replace": Entry(
        "Kill a member and delete its disk under load, and check that it is replaced.", "tests.campaigns.replace"
    ),
    "bad-disks": Entry(
        "Damage and hang the disks of five stores under load, and check that their members are replaced.",
        "tests.campaigns.bad_disks",
    ),
    "lost-clusters": Entry(
        "Kill a whole Ray cluster, delete its disks, and restore from the archive.", "tests.campaigns.lost_clusters"
    ),
    "archive-accidents": Entry(
        "Test the archive with cloned disks, retried restores and missing objects.", "tests.campaigns.archive_accidents"
    ),
    "durable-actors": Entry(
        "Kill and pause durable actors, and check that each call applies once.", "tests.campaigns.addons.durable_actors"
    ),
    "entities": Entry(
        "Kill the hosts of 1,000 accounts and the leader, and check that each transfer and timer applies once.",
        "tests.campaigns.addons.entities",
    ),
    "life-cycle": Entry(
        "Overlap calls, deletions, deployments and faults of entities in memory, and compare with a plain model.",
        f"tests.campaigns.addons.life_cycle --workers {CORES}",
    ),
    "perfetto": Entry("Check that Perfetto reads every span of a trace (needs Node.js).", "tests.campaigns.perfetto"),
    "netns-chaos": Entry(
        "Partition the network between hosts (needs root, iproute2, nftables).", "tests.campaigns.netns chaos"
    ),
    "netns-snapshots": Entry(
        "Time a new member on a narrow or lossy link (needs root, iproute2, nftables).",
        "tests.campaigns.netns snapshots",
    ),
    "netns-firewall": Entry(
        "Call a store through a firewall, with Ray's token and TLS (needs root, iproute2, nftables, openssl).",
        "tests.campaigns.netns firewall",
    ),
    "netns-head": Entry(
        "Kill, freeze and disconnect Ray's head node (needs root, iproute2, nftables).", "tests.campaigns.netns head"
    ),
    "laptop": Entry(
        "Run the guide's experiment on three hosts, and check it on a fourth (needs root, iproute2, OpenSSH).",
        "tests.campaigns.laptop",
    ),
    "churn": Entry(
        "Drain and kill worker nodes under Ray's autoscaler (needs root, iproute2).", "tests.campaigns.churn"
    ),
    "host-churn": Entry(
        "Drain and kill the nodes of entities' hosts under Ray's autoscaler (needs root, iproute2).",
        "tests.campaigns.addons.host_churn",
    ),
    "power-cuts": Entry(
        "Cut the power of an ext4 file system on a loop device (needs root).", "tests.campaigns.power_cuts"
    ),
    "full-disks": Entry(
        "Fill the disks of three members, and check that the store recovers (needs root).", "tests.campaigns.full_disks"
    ),
}


def main(name: str = "--help", *options: str) -> int:
    """Replaces this process with the campaign, which then gets the signals and decides the exit code."""
    if name in CAMPAIGNS:
        entry = CAMPAIGNS[name]
        command = [sys.executable, "-m", *entry.command.split(), *options]
        os.execve(sys.executable, command, {**os.environ, **entry.environment})
    listing = "\n".join(f"  {name:<21} {entry.purpose}" for name, entry in CAMPAIGNS.items())
    if name in ("-h", "--help"):
        print(f"{__doc__}\n{listing}")
        return 0
    print(f"There is no campaign {name!r}. Choose one of these:\n\n{listing}", file=sys.stderr)
    return 2


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
