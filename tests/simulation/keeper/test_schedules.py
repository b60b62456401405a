"""Fixed sequences of node failures on the simulated Ray. The random worlds reach these sequences only rarely."""

from __future__ import annotations

import pytest

from raft_actors.cluster import phases
from raft_actors.cluster.caller.deletion import own_directories
from raft_actors.cluster.nodes import pin_to_address
from tests.simulation.cluster.model.group import Group
from tests.simulation.cluster.model.world import WITH_ARCHIVE, ModelObserver, ModelWorld
from tests.simulation.cluster.ray import Machine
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


@pytest.mark.parametrize("at_first", ["all nodes", "a minority of the other store", "one member of one store"])
def test_a_start_does_not_choose_between_two_stores(at_first: str) -> None:
    class TwoStores(Schedule):
        def script(self) -> None:
            self.options, self.ray.launch_s, ray = options_of(3), 1.0, self.ray
            machines = [ray.add() for _ in range(6)]
            real = self.model.add_group(machines[:3], self.options)
            self.model.add_group(machines[3:], self.options)
            away = {"all nodes": [], "a minority of the other store": machines[4:]}.get(at_first, machines[1:])
            for machine in away:
                ray.remove(machine)
            ray.create_keeper(self.options)
            if at_first == "one member of one store":
                assert self.wait(30, lambda: real.running)
                for machine in away:
                    ray.boot(machine, None)
            assert self.wait(30, lambda: ray.keeper and ray.keeper.state.rejection)
            assert "2 different stores" in str(ray.keeper.state.rejection)
            assert (ray.actors, self.model.serving()) == ({}, None)

            for machine in machines[3:]:
                machine.disk.clear()
            ray.kill_group()
            ray.create_keeper(self.options)
            assert self.wait(30, lambda: real.is_confirmed)

    TwoStores(0).run()


def test_a_running_store_keeps_its_data_although_another_returns_and_all_actors_are_lost() -> None:
    class LateStore(Schedule):
        def script(self) -> None:
            own, ray = self.start_group(1, free_machines=0), self.ray
            other = self.model.add_group([machine := ray.add()], self.options)
            machine.disk[0].extra_entries = 100
            ray.kill_actor(ray.actors[0])
            ray.restart_keeper()
            assert self.wait(30, lambda: own.is_confirmed and ray.keeper and ray.keeper.state.has_started)
            assert (other.running, ray.keeper.own_data().genesis) == ({}, own.genesis)

    LateStore(0).run()


def test_a_deletion_spares_the_store_on_whose_disk_ray_has_restarted_the_only_member() -> None:
    class OtherDisk(Schedule):
        def script(self) -> None:
            self.start_group(1, free_machines=0)
            ray, model = self.ray, self.model
            ray.remove(old := ray.machines[0])
            other = model.add_group([machine := ray.add(old.address)], self.options)
            ray.restart_keeper()
            assert self.wait(30, lambda: other.running and ray.keeper and ray.keeper.state.genesis)
            assert own_directories(ray.keeper.own_data(), model.probe(machine, machine.node).found) == set()

    OtherDisk(0).run()


def test_the_restore_of_a_backup_starts_although_a_whole_old_majority_has_longer_logs() -> None:
    class OldMajority(Schedule):
        def script(self) -> None:
            self.options, self.ray.launch_s, ray, model = options_of(3), 1.0, self.ray, self.model
            old = model.add_group([ray.add() for _ in range(3)], self.options)
            directory = model.new_directory(0, machine := ray.add())
            machine.disk[0], directory.extra_entries = directory, -5
            restored = model.add_restored(old, directory, 3)
            ray.create_keeper(self.options)
            assert self.wait(30, lambda: restored.is_confirmed or old.running)
            assert old.running == {}

    OldMajority(0).run()


class Restores(Schedule):
    """A world in which a backup is restored."""

    def restore(self, source: Group, size: int) -> Group:
        """Writes member 0's directory on a new machine."""
        machine = self.ray.add()
        machine.disk[0] = self.model.new_directory(0, machine)
        return self.model.add_restored(source, machine.disk[0], size)

    def restore_and_serve(self, source: Group) -> tuple[Group, list[Machine]]:
        """Returns a stopped group of three, and its machines. All are down."""
        ray, restored = self.ray, self.restore(source, 3)
        machines = [ray.machines[-1], ray.add(), ray.add()]
        ray.create_keeper(self.options)
        assert self.wait(90, lambda: len(restored.committed.configuration.voters()) == 3)
        self.wait(5)
        ray.kill_group()
        ray.records.clear()
        for machine in machines:
            ray.remove(machine)
        return restored, machines

    def add_absent_group(self) -> tuple[Group, list[Machine]]:
        self.options, self.ray.launch_s = options_of(3), 1.0
        machines = [self.ray.add() for _ in range(3)]
        group = self.model.add_group(machines, self.options)
        for machine in machines:
            self.ray.remove(machine)
        return group, machines


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("nodes_up", [1, 3])
def test_a_restore_with_a_single_voter_neither_beats_its_sibling_nor_gives_way(nodes_up: int, size: int) -> None:
    """It may have been abandoned before the other members joined, or may hold the latest writes."""

    class Siblings(Restores):
        def script(self) -> None:
            ray, (source, _) = self.ray, self.add_absent_group()
            _, machines = self.restore_and_serve(source)
            self.restore(source, size)
            for machine in machines[:nodes_up]:
                ray.boot(machine, None)
            ray.create_keeper(self.options)
            assert self.wait(30, lambda: self.model.serving() or (ray.keeper and ray.keeper.state.rejection))
            assert (ray.actors, self.model.serving()) == ({}, None)
            assert "2 different stores" in str(ray.keeper.state.rejection)

    Siblings(0).run()


@pytest.mark.parametrize("other_nodes_up", [1, 2])
def test_of_two_restores_of_one_backup_only_one_with_the_sole_majority_starts(other_nodes_up: int) -> None:
    class Siblings(Restores):
        def script(self) -> None:
            ray, (source, _) = self.ray, self.add_absent_group()
            other, other_machines = self.restore_and_serve(source)
            in_use, machines = self.restore_and_serve(source)
            for machine in machines[1:] + other_machines[:other_nodes_up]:
                ray.boot(machine, None)
            ray.create_keeper(self.options)
            assert self.wait(30, lambda: self.model.serving() or (ray.keeper and ray.keeper.state.rejection))
            assert (self.model.serving(), other.running) == (in_use if other_nodes_up == 1 else None, {})

    Siblings(0).run()


@pytest.mark.parametrize("does_majority_return", [False, True])
def test_a_replaced_cluster_whose_node_comes_first_gives_way(does_majority_return: bool) -> None:
    class LateSuccessor(Restores):
        def script(self) -> None:
            ray, (old, old_machines) = self.ray, self.add_absent_group()
            in_use, machines = self.restore_and_serve(old)
            ray.boot(old_machines[0], None)
            ray.create_keeper(self.options)
            assert self.wait(30, lambda: ray.keeper and ray.keeper.state.genesis == old.genesis)
            for machine in machines + (old_machines[1:] if does_majority_return else []):
                ray.boot(machine, None)
            assert self.wait(30, self.model.serving)
            assert (self.model.serving(), old.running) == (in_use, {})

    LateSuccessor(0).run()


def test_a_deletion_spares_a_store_that_an_unfinished_start_has_not_found() -> None:
    class LateArrival(Schedule):
        def script(self) -> None:
            self.options, ray, model = options_of(1, placement=({"rack": "none"},)), self.ray, self.model
            ray.add()
            ray.create_keeper(self.options)
            assert self.wait(30, lambda: ray.actors)
            own = ray.keeper.own_data()
            model.add_group([machine := ray.add()], self.options)
            found = model.probe(machine, machine.node).found
            assert own_directories(own, found) == set()
            assert self.wait(30, lambda: own_directories(ray.keeper.own_data(), found)), "the start now opens it"

    LateArrival(0).run()
