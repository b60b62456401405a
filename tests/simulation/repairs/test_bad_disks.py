"""What the keeper does about a member whose disk is damaged, fails or hangs: scripted cases, and random worlds."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import pytest

from raft_actors.cluster.settings.annotations import Annotations, BadDisk, DiskRepairs
from raft_actors.cluster.settings.repetition import ORIGIN_BYTES_MAX
from raft_actors.config import ArchiveSettings
from tests.simulation.cluster.model.group import Directory
from tests.simulation.cluster.ray import Machine
from tests.simulation.repairs.bad_disks import BadDiskWorld, fail_member, heal_disk, spoil_disk
from tests.simulation.repairs.scenario import BY_ZONE, Scenario

pytestmark = pytest.mark.cpu_only


def member_on(world: Scenario, machine: Machine) -> Directory:
    group = world.model.serving()
    voters = (group.directories[each.directory_id] for each in group.in_force.configuration.voters())
    return next(each for each in voters if each.machine is machine)


def spoil(world: Scenario, fault: Any, machine: Machine | None = None) -> Directory:
    """Spoils the disk of the member on this machine, by default the first worker."""
    directory = member_on(world, machine or world.workers[0])
    if fault in ("stuck", "failing"):
        spoil_disk(world.ray, directory.machine, fault)
    else:
        fail_member(world.ray, directory, fault)
    return directory


def is_listed(directory: Directory) -> bool:
    return directory.group.in_force.configuration.is_voter(directory.directory_id)


@pytest.mark.parametrize(("fault", "wait_s"), [("damaged", 0), ("stuck", 60), ("failing", 60)])
def test_the_member_goes_to_a_free_node(fault: str, wait_s: float) -> None:
    @Scenario("abcd").play
    def _(world: Scenario) -> None:
        began_s, old = world.now_s, spoil(world, fault)
        assert world.wait(15, lambda: "by itself" in str(world.progress["advice"]))
        assert world.wait(90, lambda: not is_listed(old))
        assert wait_s < world.now_s - began_s < wait_s + 25
        world.heal()
        assert old.machine not in world.homes()
        assert (world.has_logged("repair=finish_move"), world.autoscaler.launched) == (fault == "stuck", [])
        assert old.exists == (fault != "damaged"), "the directory is quarantined, if its disk allows that"


@pytest.mark.parametrize(
    ("fault", "has_space", "stays"),
    [("damaged", True, True), ("damaged", False, False), ("stuck", True, False), ("failing", True, False)],
)
def test_without_a_free_node_only_a_damaged_member_stays_on_its_own(fault: str, has_space: bool, stays: bool) -> None:
    @Scenario().play
    def _(world: Scenario) -> None:
        world.model.nearly_full = set() if has_space else set(world.workers)
        old = spoil(world, fault)
        world.heal()
        assert (old.machine in world.homes(), len(world.autoscaler.launched)) == (stays, not stays)


def test_a_damaged_member_is_replaced_on_a_lone_machine() -> None:
    @Scenario("a").play
    def _(world: Scenario) -> None:
        old = spoil(world, "damaged", world.ray.machines[0])
        world.heal(machines=1)
        assert not old.exists


def test_a_member_stays_if_its_disk_recovers_during_the_move() -> None:
    @Scenario("abcd").play
    def _(world: Scenario) -> None:
        old = spoil(world, "stuck")
        assert world.wait(90, lambda: old.group.in_force.configuration.moves)
        heal_disk(world.ray, old.machine)
        world.heal()
        assert is_listed(old)
        assert world.has_logged("repair=cancel_move")


@pytest.mark.parametrize(
    ("zones", "fault", "node"),
    [("abcd", "damaged", 1), ("abcd", "failing", None), ("abcd", "stuck", None), ("abcb", "failing", 3)],
)
def test_the_new_member_keeps_to_its_placement(zones: str, fault: str, node: int | None) -> None:
    @Scenario(zones, placement=BY_ZONE).play
    def _(world: Scenario) -> None:
        (machine,) = (each for each in world.homes() if each.labels == BY_ZONE[1])
        old = spoil(world, fault, machine)
        assert world.wait(120, lambda: not is_listed(old) and len(world.homes()) == 3) == (node is not None)
        assert is_listed(old) if node is None else world.zones() == "abc"
        assert not world.autoscaler.launched


def test_a_member_keeps_its_labels_through_two_moves() -> None:
    @Scenario("abcdbb", placement=BY_ZONE).play
    def _(world: Scenario) -> None:
        for member_id in (1, 4):
            (machine,) = (each for each in world.homes() if each.labels == BY_ZONE[1])
            old = spoil(world, "stuck", machine)
            assert world.wait(120, lambda old=old: not is_listed(old))  # type: ignore[misc]
            world.heal()
            assert (old.member_id, world.zones()) == (member_id, "abc")
        assert world.has_logged("repair=finish_move") == 2


@pytest.mark.parametrize(("options", "fault"), [({"replace_after_s": math.inf}, "damaged"), ({}, "another state hash")])
def test_these_members_wait_for_a_person(options: dict[str, Any], fault: str) -> None:
    @Scenario("abcb", **options).play
    def _(world: Scenario) -> None:
        old = spoil(world, fault, world.workers[1])
        assert not world.wait(120, lambda: not is_listed(old) or world.autoscaler.pending)
        assert "by itself" not in world.progress["advice"]
        assert f"member replace {old.member_id}`" in world.progress["advice"]


def test_nothing_changes_while_the_disks_of_a_majority_hang() -> None:
    @Scenario("abcde").play
    def _(world: Scenario) -> None:
        before = world.homes()
        for machine in before:
            spoil_disk(world.ray, machine, "stuck")
        world.wait(120)
        assert "check the disks of members 0, 1" in world.progress["advice"]
        for machine in before:
            heal_disk(world.ray, machine)
        world.heal()
        assert (world.homes(), world.has_logged("repair=")) == (before, 0)


def test_the_keeper_stops_after_three_repairs_also_if_it_restarts() -> None:
    @Scenario("abcd").play
    def _(world: Scenario) -> None:
        for _ in range(3):
            spoil(world, "damaged", world.homes()[-1])
            world.heal()
            world.ray.restart_keeper()
        old = spoil(world, "damaged", world.homes()[-1])
        assert not world.wait(90, lambda: not is_listed(old))
        assert "has stopped replacing members with bad disks, after 3 such repairs" in world.progress["advice"]


def test_only_the_repairs_of_24_hours_count_and_they_fit_into_a_configuration() -> None:
    repairs, now_s = DiskRepairs(), 2_000_000_000
    disk = BadDisk(9999, bytes(16), "ffff:" * 7 + "ffff", is_usable=False, is_persistent=False)
    for pause_s in [43_200] * 20 + [43_199]:
        assert not repairs.are_used_up
        repairs = repairs.with_repair(disk, now_s := now_s + pause_s)
    assert repairs.are_used_up
    largest = Annotations(
        settings={"replace_after_s": 1e6 / 3, "recover_after_s": 1e6 / 3},
        target_spread=9,
        archive=ArchiveSettings(retain_s=1e9 / 3, retain_bytes_max=2**60, upload_every_s=1 / 3, given_by="0" * 32),
        origin="x" * ORIGIN_BYTES_MAX,
        disk_repairs=repairs,
    )
    assert Annotations.decode(largest.as_change().annotations).disk_repairs == repairs


def test_a_restarted_keeper_knows_the_kind_of_the_bad_disk() -> None:
    world = BadDiskWorld(629)
    world.breaks_restores = False
    assert world.run().counts["stall at end"]


def test_empty_successors_do_not_keep_a_restarted_keeper_from_a_recovery() -> None:
    world = BadDiskWorld(1143)
    world.breaks_restores = False
    assert world.run().counts["whole again after a recovery"]


def test_the_rules_hold_in_random_worlds() -> None:
    counts = sum((BadDiskWorld(seed).run().counts for seed in range(15)), Counter[str]())
    assert {"disk repair: move", "disk repair: replace", "all stuck", "a person replaces a member"} <= counts.keys()
