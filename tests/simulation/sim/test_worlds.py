"""Runs the Raft simulator (world.py) on a sample of seeds, and tests its determinism and its failure reports.

These tests use a few dozen seeds, and test_rare_cases.py adds tuned worlds.
`make campaign NAME=sim` runs any number of seeds.
"""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raft_actors import simulation
from raft_actors.core.effects import DropReason, DropRequest, Effect
from raft_actors.core.events import Event, RequestReceived
from raft_actors.core.state import State
from raft_actors.core.step import step
from raft_actors.core.types import DirectoryId
from raft_actors.protocol.slices import SliceRequest
from tests.simulation.group.checks import Violation
from tests.simulation.sim.collector import each_world
from tests.simulation.sim.nemesis import Nemesis
from tests.simulation.sim.options import FAULTS, FILE_FAULTS, draw
from tests.simulation.sim.seeds import run_unit
from tests.simulation.sim.watch import MUST_BE_SEEN, Watch
from tests.simulation.sim.world import STILL_HAPPENINGS, Simulation, WorldFailed
from tests.support.model.store import CASES

pytestmark = pytest.mark.cpu_only

EVENTS = 400


def test_a_sample_of_seeds_passes_all_checks() -> None:
    for world in each_world(range(1, 11)):
        world.run(EVENTS)


def test_a_long_simulation_passes_all_checks() -> None:
    Simulation(5).run(4_000)


@pytest.mark.long
def test_a_seed_gives_the_same_trace_in_every_process() -> None:
    """Runs fifteen seeds in two processes with different hash seeds."""
    assert traces(hash_seed=1) == traces(hash_seed=2)


def traces(hash_seed: int) -> list[str]:
    code = (
        "from tests.simulation.sim.collector import each_seed\n"
        "from tests.simulation.sim.world import Simulation\n"
        "for seed in each_seed(range(1, 16)):\n"
        "    world = Simulation(seed, kept=None)\n"
        "    world.run(100)\n"
        "    print(world.trace())\n"
    )
    around = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    ended = subprocess.run([sys.executable, "-c", code], env=around, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    lines = ended.stdout.splitlines()
    assert len(set(lines)) == 15, "each world is another one"
    return lines


def test_equal_seeds_give_equal_traces_and_other_seeds_differ() -> None:
    worlds = [Simulation(seed, kept=None) for seed in (7, 7, 8)]
    for world in worlds:
        world.run(50)
    assert worlds[0].trace() == worlds[1].trace() != worlds[2].trace()


def test_a_failure_reports_seed_options_trace_and_replay_command(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(self: Watch, *_: object) -> None:
        raise Violation("a rule", "what was seen")

    monkeypatch.setattr(Watch, "role_changed", broken)
    with pytest.raises(WorldFailed) as failed:
        Simulation(3).run(EVENTS)
    text = str(failed.value)
    assert "seed 3, event" in text
    assert "a rule: what was seen" in text
    assert "python -m tests.simulation.sim replay 3 --events 400" in text
    assert "members = " in text
    assert "last events:" in text
    assert failed.value.rule == "a rule"


def test_an_exception_in_the_product_becomes_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.peer.engine.PeerEngine.written", lambda *_: 1 // 0)
    outcome = run_unit(0, first_seed=1, seeds_per_unit=1, events=EVENTS)
    assert [finding.rule for finding in outcome.findings] == ["ZeroDivisionError"]
    assert outcome.findings[0].replay == "python -m tests.simulation.sim replay 1 --events 400"


def test_a_peer_that_drops_a_correct_message_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(state: State, event: Event) -> list[Effect]:
        if isinstance(event, RequestReceived):
            return [DropRequest(request_id=event.request_id, reason=DropReason.MALFORMED)]
        return step(state, event)

    monkeypatch.setattr("raft_actors.peer.engine.step", reject)
    with pytest.raises(WorldFailed) as failed:
        Simulation(1).run(EVENTS)
    assert failed.value.rule == "correct peers are obeyed"


def test_a_simulation_that_never_converges_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.simulation.member.timers.SimulatedTimers._deadline_due", lambda *_: None)
    monkeypatch.setattr("tests.simulation.sim.rest.PROGRESS_US", 2_000_000)
    with pytest.raises(WorldFailed) as failed:
        Simulation(1).run(0)
    assert failed.value.rule == "progress"
    assert "nobody lead" in failed.value.what or "waits for" in failed.value.what


def test_a_permanently_stopped_machine_does_not_restart() -> None:
    """A restart that was scheduled earlier must not revive a replaced machine."""
    world = Simulation(1)
    machine = next(machine for machine in world.members.values() if machine.peer is not None)
    machine.bury()
    machine.start_peer()
    machine.start_server()
    assert (machine.peer, machine.application) == (None, None)


@pytest.mark.parametrize(
    ("is_attached", "is_asked_by_member", "ends"), [(True, False, False), (False, True, False), (False, False, True)]
)
def test_a_damaged_snapshot_ends_a_peer_only_if_its_server_needs_the_file(
    is_attached: bool, is_asked_by_member: bool, ends: bool
) -> None:
    """The nemesis damages only members that are down, so a drawn world almost never reads a damaged slice."""
    drawn = draw(random.Random(1))
    three = replace(drawn, members=3, places=3, learners=0, administered=False)
    config = replace(drawn.config, snapshot_log_bytes=2)
    world = Simulation(1, options=replace(three, files=True, faults=("isolate",), config=config))
    world.run(EVENTS)
    member, other, _ = world.members.values()
    peer, state = member.peer, member.engine.state
    assert member.disk.damage_snapshot()
    if not is_attached:
        peer.attachment.link.ended()
    request = SliceRequest(
        cluster_id=state.cluster_id,
        asker=other.directory_id if is_asked_by_member else DirectoryId(bytes(16)),
        term=state.snapshot.last.term,
        index=state.snapshot.last.index,
        offset=0,
        bytes_max=2**20,
        by_reference=False,
    )
    assert peer.slices.read(request) is None
    assert world.play_for(1, STILL_HAPPENINGS)
    assert (member.peer is not peer) == ends


def test_every_kind_of_fault_has_its_method_and_is_drawn_by_some_seed() -> None:
    assert all(callable(getattr(Nemesis, kind)) for kind in FAULTS + FILE_FAULTS)
    drawn = {kind for seed in range(300) for kind in draw(random.Random(seed)).faults}
    assert drawn == {*FAULTS, *FILE_FAULTS}


def test_every_size_is_drawn() -> None:
    assert {draw(random.Random(seed)).members for seed in range(200)} == {1, 2, 3, 4, 5, 6, 7}


def test_every_required_coverage_counter_is_incremented_somewhere() -> None:
    """A counter that nobody raises would fail a campaign of hours at its end."""
    paths = [path for folder in ("group", "sim") for path in (Path(__file__).parents[1] / folder).glob("*.py")]
    paths += Path(simulation.__file__).parent.rglob("*.py")
    sources = "".join(path.read_text() for path in paths if not path.name.startswith("test_"))
    named = {name for name in MUST_BE_SEEN if not name.startswith(("change rejected: ", "transfer "))}
    counted = {
        text for quoted in re.findall(r"count\(([^()]*)\)", sources) for text in re.findall(r'"([^"]+)"', quoted)
    }
    assert named - set(CASES) <= counted, "test_model.py shows that the model counts its cases"


@pytest.mark.long
def test_a_sample_of_seeds_covers_each_kind_of_membership_change() -> None:
    unseen = {
        "place added",
        "directory added",
        "directory joined",
        "member promoted",
        "member removed",
        "leader removed itself",
        "place kept empty",
        "directory set aside",
        "machine replaced that lives on",
        "transfer moved",
        "clients learned other members",
    }
    for world in each_world(range(41, 101)):
        if unseen and world.options.administered:
            world.run(EVENTS)
            unseen = {what for what in unseen if not world.watch.counts[what]}
    assert not unseen


def test_every_number_of_slots_is_drawn() -> None:
    drawn = [draw(random.Random(seed)) for seed in range(300)]
    assert {options.places for options in drawn if options.administered} == {1, 2, 3, 4, 5, 6, 7}
    assert all(options.places == options.members for options in drawn if not options.administered)
