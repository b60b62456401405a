"""Fixed sequences of node failures on the simulated Ray. The random worlds reach these sequences only rarely."""

from __future__ import annotations

import pytest

from raft_actors.cluster import phases
from raft_actors.cluster.nodes import pin_to_address
from tests.simulation.cluster.model.group import Group
from tests.simulation.cluster.model.world import WITH_ARCHIVE, ModelObserver, ModelWorld
from tests.support.cluster.options import options_of

pytestmark = pytest.mark.cpu_only


class Schedule(ModelWorld):
    """A world without random incidents."""

    def new_observer(self) -> ModelObserver:
        return ModelObserver(self)

    def start_group(self, size: int, free_machines: int) -> Group:
        """Member i runs on machine i."""
        self.options, self.ray.launch_s = options_of(size), 1.0
        machines = [self.ray.add() for _ in range(size + free_machines)]
        group = self.model.add_group(machines[:size], self.options)
        self.ray.create_keeper(self.options)
        assert self.wait(30, lambda: self.counts["records.write_start"])
        return group


def test_an_empty_successor_does_not_make_a_lost_group_look_new() -> None:
    """An empty machine takes the address of the only voter, while the successor starts and the keeper restarts."""

    class LostVoter(Schedule):
        def script(self) -> None:
            group, ray = self.start_group(1, free_machines=1), self.ray
            ray.drain(old := ray.machines[0], 30)
            assert ray.changes.wait_for(lambda: len(ray.actors) == 2, 30)
            ray.remove(old)
            ray.add(old.address)
            ray.restart_keeper()
            self.wait(20)
            assert [actor.status()["state"] for actor in ray.actors.values()] == ["uninitialised"] * 2
            assert list(self.model.groups.values()) == [group]

    LostVoter(0).run()


@pytest.mark.parametrize("keeper_restarts", [False, True])
def test_learners_with_an_old_configuration_do_not_hide_the_voters_whose_disks_return(keeper_restarts: bool) -> None:
    """Both voters leave before their successors have caught up, and return under new addresses."""

    class SlowLearners(Schedule):
        def script(self) -> None:
            group, ray = self.start_group(2, free_machines=3), self.ray
            ray.drain(ray.machines[0], 30)  # so the genesis, which is all that a learner knows, is outdated
            self.wait(35)
            group.catch_up_s, voters = 30, [actor.machine for actor in ray.actors.values()]
            for machine in voters:
                ray.drain(machine, 20)
            self.wait(25)
            assert [each.has_caught_up for each in group.running.values()] == [False, False]
            if keeper_restarts:
                ray.restart_keeper()
            for machine in voters:
                ray.boot(machine, None)
            assert self.wait(60, lambda: group.is_confirmed)

    SlowLearners(0).run()


def test_a_start_does_not_wait_for_a_new_member_whose_node_died_before_it_had_a_directory() -> None:
    class EarlyDeath(Schedule):
        def script(self) -> None:
            self.options, self.ray.launch_s, ray = options_of(3), 1.0, self.ray
            for _ in range(4):
                ray.add()
            ray.create_keeper(self.options)
            assert ray.changes.wait_for(lambda: ray.actors and ray.actors[0].phase == "starting", 30)
            ray.remove(ray.actors[0].machine)
            assert self.wait(30, self.model.serving)

    EarlyDeath(0).run()


def test_a_start_recovers_if_the_restored_members_node_dies_before_the_member_runs() -> None:
    """The restarted keeper finds no trace of that member, and creates empty members. One of those loses its node too.
    The others have kept their nodes, but they hold no data, so the majority is lost."""

    class LostRestore(Schedule):
        def script(self) -> None:
            self.options, self.ray.launch_s, ray = options_of(3, **WITH_ARCHIVE), 1.0, self.ray
            machines = [ray.add() for _ in range(5)]
            self.model.add_group(machines[:3], self.options)
            for machine in machines:
                machine.disk.clear()
            ray.create_keeper(self.options)
            assert ray.changes.wait_for(lambda: 0 in ray.actors, 30)
            ray.remove(ray.actors[0].machine)
            ray.restart_keeper()
            self.first_loss_s = self.now_s
            assert ray.changes.wait_for(lambda: 1 in ray.actors and ray.actors[1].phase == "starting", 30)
            ray.remove(ray.actors[1].machine)
            ray.restart_keeper()
            assert self.wait(60, lambda: ray.keeper and ray.keeper.state.phase == phases.AWAITING_NODES)
            self.is_start_waiting = True
            assert self.wait(90, lambda: self.recovery and self.recovery.is_complete and self.model.serving())

    LostRestore(0).run()


def test_an_interrupted_bootstrap_completes_although_an_empty_machine_has_the_first_members_address() -> None:
    """Only member 0 has the genesis, and runs on the empty machine. Both disks return under new addresses."""

    class HalfBootstrapped(Schedule):
        def script(self) -> None:
            self.options, self.ray.launch_s, ray = options_of(2), 1.0, self.ray
            machines = [ray.add() for _ in range(2)]
            group = self.model.add_group(machines, self.options)
            machines[1].disk[1].group = None
            for member_id, machine in enumerate(machines):
                ray.create_actor(member_id, pin_to_address(machine.address), None)
            assert ray.changes.wait_for(lambda: all(actor.peer for actor in ray.actors.values()), 30)
            for machine in machines:
                ray.remove(machine)
            ray.add(machines[0].address)
            for machine in machines:
                ray.boot(machine, None)
            ray.create_keeper(self.options)
            assert self.wait(60, lambda: group.is_confirmed)

    HalfBootstrapped(0).run()


def test_a_restarted_keeper_creates_no_empty_member_while_all_disks_are_away() -> None:
    class NewMachines(Schedule):
        def script(self) -> None:
            self.start_group(3, free_machines=3)
            for machine in self.ray.machines[:3]:
                self.ray.remove(machine)
            self.ray.restart_keeper()
            self.wait(15)
            assert [machine.disk for machine in self.ray.listed] == [{}, {}, {}]

    NewMachines(0).run()


def test_a_member_on_an_empty_disk_moves_to_its_own_directory_when_that_returns() -> None:
    class TakenAddress(Schedule):
        def script(self) -> None:
            group, ray = self.start_group(2, free_machines=0), self.ray
            ray.remove(old := ray.machines[0])
            ray.add(old.address)
            assert self.wait(10, lambda: ray.actors[0].peer)
            ray.boot(old, None)
            assert self.wait(30, lambda: group.is_confirmed)

    TakenAddress(0).run()
