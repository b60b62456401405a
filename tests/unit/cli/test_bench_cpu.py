"""`raft-kv bench` notices when other programs take the CPU."""

from __future__ import annotations

import os
from itertools import accumulate

import psutil
import pytest

from raft_actors.kv.cli import bench_cpu


@pytest.mark.parametrize(
    ("others_s", "busy_ms"),
    [([0, 1.2, 0.5], []), ([0, 2, 2, 0, 0], [6000]), ([2, 0, 0, 2], [4000, 2000])],
)
def test_each_busy_time_is_noted_once(
    monkeypatch: pytest.MonkeyPatch, others_s: list[float], busy_ms: list[int]
) -> None:
    """The machine has two cores, of which the benchmark takes one."""
    monkeypatch.setattr(psutil, "cpu_count", lambda: 2)
    samples = [
        bench_cpu.CpuSample(2.0 * number, 2.0 * number + cpu_s, {1: 2.0 * number})
        for number, cpu_s in enumerate(accumulate([0, *others_s]))
    ]
    assert list(bench_cpu.busy_times_ms(samples)) == busy_ms


def test_a_killed_member_is_no_other_program() -> None:
    samples = [bench_cpu.CpuSample(0, 0, {1: 0, 2: 0}), bench_cpu.CpuSample(2, 2 * psutil.cpu_count(), {1: 0})]
    assert list(bench_cpu.busy_times_ms(samples)) == []


@pytest.mark.parametrize("owns_ray", [True, False])
def test_this_process_is_no_other_program(owns_ray: bool) -> None:
    sample = bench_cpu.sample(owns_ray=owns_ray)
    assert 0 < sample.own_s[os.getpid()] <= sample.machine_s
