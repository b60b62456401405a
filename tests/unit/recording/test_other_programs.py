"""A run, and `raft-kv bench`, notice when other programs take the CPU of a machine."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from itertools import accumulate, count
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import ray

from raft_actors import analysis
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.analysis.overloads import overloads
from raft_actors.cluster import recorder
from raft_actors.cluster.recorder import RunRecorder
from raft_actors.cluster.recording import machines
from raft_actors.common.system import boot_id
from raft_actors.kv.cli import bench_cpu
from raft_actors.recording.other_programs import CpuSample, overloaded_ms, sample
from tests.support.kv.waiters import until

DRIVER, NODE = 77, ("node id", "10.0.0.2")


def samples_of(others_s: list[float]) -> list[CpuSample]:
    """The machine has two cores, of which our process takes one."""
    return [
        CpuSample(2.0 * number, 2, 2.0 * number + cpu_s, {1: 2.0 * number})
        for number, cpu_s in enumerate(accumulate([0, *others_s]))
    ]


@pytest.mark.parametrize(
    ("others_s", "busy_ms"),
    [([0, 1.2, 0.5], []), ([0, 2, 2, 0, 0], [6000]), ([2, 0, 0, 2], [4000, 2000])],
)
def test_a_benchmark_notes_each_overload_once(
    monkeypatch: pytest.MonkeyPatch, others_s: list[float], busy_ms: list[int]
) -> None:
    noted: list[int] = []
    monkeypatch.setattr(bench_cpu, "overloaded_ms", lambda _: overloaded_ms(samples_of(others_s)))
    with bench_cpu.watching_other_programs(noted.append):
        pass
    assert noted == busy_ms


def test_a_killed_member_is_no_other_program() -> None:
    assert list(overloaded_ms([CpuSample(0, 2, 0, {1: 0, 2: 0}), CpuSample(2, 2, 4, {1: 0})])) == [0]


def test_this_process_is_no_other_program() -> None:
    taken = sample()
    assert 0 < taken.own_s[os.getpid()] <= taken.machine_s


@pytest.mark.parametrize(("driver", "ours"), [(-1, {-1, -2, -3}), (-6, {-6, -2, -3, -4, -5})])
def test_another_ray_is_another_program_only_if_a_driver_has_started_ours(
    monkeypatch: pytest.MonkeyPatch, driver: int, ours: set[int]
) -> None:
    parents = {-1: 0, -2: -1, -3: -2, -4: 0, -5: -4, -6: 0, -7: 0}
    processes = [
        SimpleNamespace(pid=pid, info={"ppid": parent, "name": "raylet" if pid in (-2, -4) else "python"})
        for pid, parent in parents.items()
    ]
    monkeypatch.setattr(psutil, "process_iter", lambda _: processes)
    monkeypatch.setattr(psutil, "Process", lambda _: SimpleNamespace(cpu_times=lambda: (1, 1)))
    assert sample([driver]).own_s.keys() - {os.getpid()} == ours


def machine(*, others: int) -> Callable[[Collection[int]], CpuSample]:
    """Returns `sample` for two cores, of which `DRIVER` takes one and other programs `others`."""
    times_s = count(0, 2)

    def take(pids: Collection[int]) -> CpuSample:
        at_s = next(times_s)
        return CpuSample(at_s, 2, (1 + others) * at_s, {DRIVER: at_s} if DRIVER in pids else {})

    return take


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Callable[..., RunRecorder]]:
    monkeypatch.setattr(recorder, "LAST_ROWS_S", 0.0)
    monkeypatch.setattr(recorder, "peers_of", lambda _: {})
    monkeypatch.setattr(ray, "nodes", list)
    monkeypatch.setattr(machines, "SAMPLE_S", 0.01)
    monkeypatch.setattr(machines, "LAST_SAMPLE_S", 60.0)
    runs = []

    def start(*, others: int = 0) -> RunRecorder:
        monkeypatch.setattr(machines, "sample", machine(others=others))
        runs.append(RunRecorder("g", "created", 1, str(tmp_path), {}, starter_pid=DRIVER))
        return runs[-1]

    yield start
    for run in runs:
        run.close()


def overloaded_nodes(path: str) -> set[str | None]:
    return {each.node for each in overloads(analysis.load_run(path).events)}


def test_a_run_knows_of_an_overload_before_it_is_closed(start: Callable[..., RunRecorder]) -> None:
    run = start(others=1)
    until(lambda: overloaded_nodes(run.directory()) == {None})


@pytest.mark.parametrize(("others", "nodes"), [(0, set()), (1, {"10.0.0.2"})])
def test_each_machine_is_watched_and_its_drivers_are_no_other_programs(
    start: Callable[..., RunRecorder], monkeypatch: pytest.MonkeyPatch, others: int, nodes: set[str]
) -> None:
    take, taken = machine(others=others), []
    monkeypatch.setattr(machines, "sampler_on", lambda _: lambda pids: taken.append(pids) or take(pids))  # type: ignore[func-returns-value]
    run = start()
    run.add_process(boot_id(), None, None)
    run.add_process("another boot", NODE, DRIVER)
    until(lambda: len(taken) > 2)
    assert overloaded_nodes(run.close()) == nodes


def test_a_silent_machine_is_watched_again_after_its_next_message(
    start: Callable[..., RunRecorder], monkeypatch: pytest.MonkeyPatch
) -> None:
    samplers = []
    monkeypatch.setattr(machines, "SILENT_S", 0.0)
    monkeypatch.setattr(machines, "sampler_on", lambda node: samplers.append(node))  # noqa: PLW0108
    run = start()
    run.add_process("another boot", NODE, None)
    until(lambda: run.append([], {}, "another boot", 0, "sender", more_may_come=False) or len(samplers) > 1)  # type: ignore[func-returns-value]


def test_a_machine_that_cannot_be_measured_does_not_pass_for_a_quiet_one(
    start: Callable[..., RunRecorder], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "sampler_on", lambda _: 1 / 0)
    monkeypatch.setattr(machines, "SILENT_S", 0.05)
    run = start()
    run.add_process("another boot", NODE, None)

    def is_reported() -> bool:
        run.append([], {}, "another boot", 0, "sender", more_may_come=False)
        findings = was_anything_slow(analysis.load_run(run.directory()))
        return any("Whether node 10.0.0.2 was overloaded is not known" in each.text for each in findings)

    until(is_reported)
