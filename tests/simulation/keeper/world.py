"""One seeded start of a group: first under faults, then without faults until the start is complete.

The disks are empty, or hold a stopped group, or only the archive is left. They may also hold another store of the name,
or a group that a restore has replaced. A fault may strike before any call of the keeper: a machine stops, hangs, joins
or returns, the call fails, or the keeper crashes or is replaced.
"""

from __future__ import annotations

import inspect
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from ray.exceptions import RayActorError

from raft_actors.cluster import phases
from raft_actors.cluster.caller.deletion import own_directories
from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.ports import Pace
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.types import MemberId
from tests.simulation.cluster import calls
from tests.simulation.cluster.model.group import Directory
from tests.simulation.cluster.model.workload import directory_of
from tests.simulation.cluster.model.world import WITH_ARCHIVE, ModelObserver, ModelWorld
from tests.simulation.cluster.ports import CALL_S, SimulatedKeeper
from tests.simulation.cluster.processes import sleep
from tests.simulation.cluster.simulation import require
from tests.simulation.keeper.checks import Checks
from tests.support.cluster.options import options_of

HEALED_S: Final = 90.0
"""Seconds within which a start must complete once the faults have stopped."""


class StartObserver(ModelObserver):
    """Injects the faults between the keeper's calls, and checks each call."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._checks = Checks(world)

    def around_call(self, call: str, arguments: Sequence[Any], execute: Callable[[], Any]) -> Any:
        world, keeper = self.world, self.keeper
        if call in calls.RECORD_READS:
            return self._read_record(call, arguments, execute)
        self._count_procedures()
        fault_rate = world.ray.late_rate = world.next_fault_rate(keeper)
        self._may_inject_fault(call, fault_rate)
        if keeper.is_replaced:
            world.counts["call of a replaced keeper"] += 1
            sleep(world.rng.uniform(0, 1))
        shown = [each for each in arguments if isinstance(each, int | str | dict)]
        world.trace(f"{'old keeper' if keeper.is_replaced else 'keeper'}: {call} {shown or ''}")
        if not self.is_reconciling:  # tests/simulation/repairs has the reconciler's rules
            self._checks.before(call, arguments, keeper)
        self._may_fail(call, fault_rate)
        return super().around_call(call, arguments, execute)

    def _read_record(self, call: str, arguments: Sequence[Any], execute: Callable[[], Any]) -> Any:
        """Every check reads several records. The reads share the risk of one call and use up none of the world's faulty
        calls, or most faults would strike before a check has done anything."""
        fault_rate = self.world.ray.late_rate / len(calls.RECORD_READS)
        if fault_rate:
            self._may_inject_fault(call, fault_rate)
            self._may_fail(call, fault_rate)
        return super().around_call(call, arguments, execute)

    def _may_inject_fault(self, call: str, fault_rate: float) -> None:
        world = self.world
        if world.rng.random() < fault_rate:
            world.counts[f"fault before {call}"] += 1
            world.loop.call_soon(world.inject_fault)
            sleep(world.rng.choice((CALL_S, CALL_S, 1.0)))

    def _may_fail(self, call: str, fault_rate: float) -> None:
        if self.world.rng.random() < fault_rate / 8 and self.keeper.state.rejection is None:
            self.world.counts[f"error in {call}"] += 1
            raise ConnectionError("planted")

    def on_call(self, moment: str, *details: Any) -> None:
        if moment == "described":
            self._checks.described(*details)
        elif moment == "surveyed":
            self._checks.surveyed()
        super().on_call(moment, *details)

    def after_check(self, failure: Exception | None) -> None:
        self._checks.after_check(failure, self.keeper)
        super().after_check(failure)

    def _count_procedures(self) -> None:
        """Counts the functions from which the keeper makes this call, so that a test can tell what its worlds reach."""
        frame = inspect.currentframe()
        while frame := frame and frame.f_back:
            if "/cluster/keeper/" in frame.f_code.co_filename:
                self.world.counts[f"in {frame.f_code.co_name}"] += 1


class World(ModelWorld):
    expected_failures = (
        "planted",
        "unrelated Raft clusters",
        "has several directories",
        "did not answer",
        str(RayActorError()),
    )

    def __init__(self, seed: int, crash_at: int | None = None) -> None:
        super().__init__(seed, crash_at)
        rng = self.rng
        self.new_groups: set[bytes] = set()
        """The cluster ids of the empty groups that keepers have begun to create."""
        self._majorities: set[bytes] = set()
        self._disk_image: Directory | None = None
        members = rng.choice((1, 2, 3, 3, 3, 5))
        self.options = options_of(
            members,
            must_exist=rng.random() < 0.1,
            expected={"members": members} if rng.random() < 0.3 else {},
            replace_after_s=math.inf,  # tests/simulation/repairs replaces members
            **(WITH_ARCHIVE if rng.random() < 0.4 else {}),
        )
        self._faulty_calls = rng.choice((15, 30, 60, 120))
        self._fault_rate = rng.choice((0.0, 0.05, 0.1, 0.25))
        self._reuses_addresses = rng.random() < 0.5
        """Whether another machine may get the address of a machine that is down."""
        self.ray.launch_s = rng.choice((0.02, 0.2, 1.0))
        self.ray.pace = Pace(start_s=1.0, restorer_s=2.0, drain_s=5.0)
        self.ray.watchers.append(self._require_one_new_group)
        for _ in range(rng.randint(max(1, members - 1), members + 1)):
            self.ray.add()
        if rng.random() < 0.5:
            self._add_stopped_group()
        if seed % 5 == 4 and seed > 50:  # the tests name lower seeds for what they reach without this
            self._add_second_group()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.seed}, crash_at={self.crash_at})"

    def _add_stopped_group(self) -> None:
        ray, rng = self.ray, self.rng
        machines = [ray.machines[number % len(ray.machines)] for number in range(self.options.members)]
        group = self.model.add_group(machines, self.options)
        group.annotate(Annotations(settings={"replace_after_s": math.inf}))
        if self.options.archive is not None and rng.random() < 0.5:
            for machine in machines:
                machine.disk.clear()
            return
        if rng.random() < 0.4:  # an image of a disk, or the directory of a member that was replaced
            original, machine = rng.choice(list(self.model.data())), ray.add()
            if rng.random() < 0.5:
                extra = self._disk_image = replace(original, machine=machine)
            else:
                group.bootstrap(extra := self.model.new_directory(original.member_id, machine))
            machine.disk[extra.member_id], extra.extra_entries = extra, rng.choice((-4, 3))
        away = rng.choice((0.0, 0.3, 1.0))
        for machine in ray.machines:
            if rng.random() < away:
                ray.remove(machine)
        if not ray.listed:
            ray.add()

    def _add_second_group(self) -> None:
        """Adds machines with another store, or with a backup of the stopped group, restored while that was away."""
        ray, rng, model = self.ray, self.rng, self.model
        if model.groups and self.options.archive is None and rng.random() < 0.5:
            (source,), machines = model.groups.values(), [ray.add()]
            directory = machines[0].disk[0] = model.new_directory(MemberId(0), machines[0])
            restored = model.add_restored(source, directory, self.options.members)
            directory.extra_entries = -5
            restored.annotate(Annotations(settings={"replace_after_s": math.inf}))
        else:
            machines = [ray.add() for _ in range(self.options.members)]
            other = model.add_group(machines, replace(self.options, archive=None))
            other.annotate(Annotations(settings={"replace_after_s": math.inf}))
        away = rng.choice((0.0, 0.5, 1.0))
        for machine in machines:
            if rng.random() < away:
                ray.remove(machine)

    def new_observer(self) -> StartObserver:
        return StartObserver(self)

    def script(self) -> None:
        self.ray.create_keeper(self.options)
        self.wait(300, lambda: not (self._faulty_calls and self._fault_rate) or self.counts[phases.STOPPED])
        self._heal()
        if not self.wait(HEALED_S, self._outcome) and self.ray.keeper.state.phase == phases.AWAITING_NODES:
            self.trace("the caller of `start` asks for a recovery")
            self.counts["recovered in a start"] += 1
            self.is_start_waiting, self.first_loss_s, self._fault_rate = True, self.now_s - HEALED_S, 0.0
            self.wait(HEALED_S, self._outcome)
        elif not self._outcome() and self._waits_for_a_lost_directory():
            self.trace("an operator shuts the group down and starts it again")
            self.counts["started again by an operator"] += 1
            self.ray.kill_group()
            self.ray.records.clear()
            self.ray.create_keeper(self.options)
            self.wait(HEALED_S, self._outcome)
        require(outcome := self._outcome(), "the start does not complete", f"{self.ray.keeper.progress()}")
        self.counts[str(outcome)] += 1
        self._require_exact_deletion()

    # -- faults -------------------------------------------------------------------------------------------------------

    def next_fault_rate(self, keeper: SimulatedKeeper) -> float:
        """Returns the probability of a fault before the keeper's next call."""
        self._faulty_calls = max(0, self._faulty_calls - 1)
        return self._fault_rate if self._faulty_calls else 0.0

    def inject_fault(self) -> None:
        ray, rng = self.ray, self.rng
        machine = rng.choice(ray.machines)
        fault = rng.choice(("machine",) * 5 + ("hang", "hang", "join", "crash", "second keeper", "replace all"))
        if fault in ("crash", "second keeper"):
            ray.restart_keeper(keeps_running=fault == "second keeper")
        elif fault == "join":
            ray.add(machine.address if self._reuses_addresses else None)
        elif fault == "replace all":
            for each in ray.listed:
                ray.remove(each)
                ray.add(each.address if self._reuses_addresses else None)
            ray.restart_keeper()
        elif machine.node is None:
            ray.boot(machine, rng.choice((machine.address, None)))
            machine.answers = rng.random() < 0.6
        elif fault == "hang":
            machine.answers = not machine.answers
        elif len(ray.listed) > 1:
            ray.remove(machine)
        self.trace(f"hanging: {[each.address for each in ray.listed if not each.answers]}")
        ray.changed()

    def _heal(self) -> None:
        """All machines return, and an operator deletes the image of a disk."""
        self.trace("the faults stop")
        self._faulty_calls = 0
        if (image := self._disk_image) is not None and image.exists:
            self.ray.remove(image.machine)
            del image.machine.disk[image.member_id]
        for machine in self.ray.machines:
            self.ray.boot(machine, self.rng.choice((machine.address, None)))
            machine.answers = True
        self.ray.changed()

    # -- the result ---------------------------------------------------------------------------------------------------

    def _require_one_new_group(self) -> None:
        """Of the new groups that keepers have begun, at most one ever gets a majority, which could acknowledge writes.

        That does not hold if empty machines take over the addresses of machines with data: the keeper may then have no
        evidence of the first group.
        """
        if len(self.new_groups) > 1 and not self._reuses_addresses:
            holders = Counter(each.group.cluster_id for each in self.model.data())
            self._majorities.update(each for each in self.new_groups if 2 * holders[each] > self.options.members)
            require(len(self._majorities) < 2, "two new groups have a majority each")

    def _require_exact_deletion(self) -> None:
        """Plans a deletion of the group that serves, which must cover its history and nothing else."""
        ray, model = self.ray, self.model
        keeper, serving = ray.keeper, model.serving()
        if keeper.state.phase != phases.SUPERVISING or serving is None:
            return
        own = keeper.own_data()
        store = model.store_of(model.groups[own.genesis.cluster_id])
        found = [each for machine in ray.listed for each in model.probe(machine, machine.node).found]
        deleted = own_directories(own, found)
        for each in (each for each in found if each.genesis):
            is_own = model.store_of(model.groups[each.genesis.cluster_id]) is store
            require(is_own or each not in deleted, "a deletion removes another store's directory")
            source = model.sources.get(model.groups[each.genesis.cluster_id])
            if self.options.archive is None and source is not None and source.genesis == own.genesis:
                require(each not in deleted, "a deletion removes the only copy of the store's successor")
            else:
                require(not is_own or each in deleted, "a deletion leaves a directory of the store's history")
            if each.genesis != serving.genesis:
                self.counts["deletes a replaced cluster" if is_own else "spares another store"] += 1

    def _outcome(self) -> str | None:
        if (keeper := self.ray.keeper) is None:
            return None
        if keeper.state.rejection is not None:
            return "rejected"
        if keeper.state.phase == phases.SUPERVISING and (serving := self.model.serving()) is not None:
            require(self.model.archive.restorable in (None, serving.cluster_id), "a superseded cluster is started")
            voters = (actor for actor in self.ray.actors.values() if directory_of(actor) in serving.running.values())
            return keeper.state.began if all(actor.has_server for actor in voters) else None
        if len({self.model.store_of(each.group) for each in self.model.data()}) > 1:
            return "an operator must choose between unrelated clusters"
        return None

    def _waits_for_a_lost_directory(self) -> bool:
        """Whether the keeper waits for a directory that no machine has.

        For example, a node went down after Ray had started a member there, but before the member had a directory. A
        keeper that did not create the member cannot tell that from a disk that is away, so it waits for an operator.
        """
        keeper, has_data = self.ray.keeper, any(self.model.data())
        for member_id, why in keeper.state.waiting_for.items():
            member = keeper.state.configuration and keeper.state.configuration.find(member_id)
            held = [each.disk[member_id] for each in self.ray.machines if member_id in each.disk]
            exists = any(member is None or each.directory_id == member.directory_id for each in held)
            if why == plan.DIRECTORY_AWAY and not keeper.was_restarted and not has_data:
                exists = True
            if why == plan.LOST:
                exists = has_data
            if ("on no live node" in why or "bring the old directory back" in why) and not exists:
                return True
        return False
