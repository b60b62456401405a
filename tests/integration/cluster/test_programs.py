"""The complete programs of the manual survive the death of an actor, of their driver, and of their cluster.

Each ends like an uninterrupted run, skips its finished work, and prints what is expected. The two programs that need
Ray Data or Serve are in tests/integration/addons/libraries/test_programs.py.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from pathlib import Path

import psutil
import pytest

from raft_actors import kv
from tests.support.cluster.bare_nodes import BareCluster, bare_cluster
from tests.support.cluster.programs import Program, empty_store, kill_actors

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.usefixtures("a_real_disk")]


def number_in(line: str, position: int) -> int:
    return int(line.split()[position])


@pytest.mark.usefixtures("ray_cluster")
def test_the_batch_job_reads_no_finished_file_again_and_cleans_up(tmp_path: Path) -> None:
    program, texts, report = Program("batch_job.py", tmp_path), tmp_path / "texts", tmp_path / "report.json"
    first, after_kill = program.outputs
    with empty_store("batch"):
        with program.killed_afterwards() as driver:
            assert driver.read(2) == first[:2]
            kill_actors("Progress")
            assert driver.read(2) == first[2:4]
        with kv.connect("batch") as store:
            finished = [texts / name for name in kv.read_durable(store, f"count:{texts}")["counts"]]
        contents = {path: path.read_text() for path in finished}
        for path in finished:
            path.write_text("")  # a second reading would change the report

        skipping, *rest = program.run()
        assert (skipping, rest) in [(after_kill[0], after_kill[1:]), ("skipping 4 of 6 files", after_kill[2:])]
        continued = report.read_text()

        report.unlink()
        for path, text in contents.items():
            path.write_text(text)
        assert program.run() == first, "the finished job has left no state"
        assert continued == report.read_text()


@pytest.mark.usefixtures("ray_cluster")
def test_the_parameter_server_ends_with_the_same_weights(tmp_path: Path) -> None:
    program, weights = Program("parameter_server.py", tmp_path), tmp_path / "weights.npy"
    first, after_kill, _ = program.outputs
    with empty_store("training"):
        assert program.run() == first
        uninterrupted = weights.read_bytes()
        weights.unlink()

    with empty_store("training"):
        with program.killed_afterwards() as driver:
            assert driver.read(2) == first[:2]
            kill_actors("ParameterServer")
            assert driver.read(2) == first[2:4]
        starting, *rest = program.run()
        assert 30 <= (step := number_in(starting, -1)) <= 40
        assert rest == after_kill[1 if step < 40 else 2 :]
        assert weights.read_bytes() == uninterrupted


@pytest.mark.usefixtures("ray_cluster")
def test_each_transfer_is_made_once(tmp_path: Path) -> None:
    program = Program("transfers.py", tmp_path)
    first, after_kill, _ = program.outputs
    with empty_store("bank"):
        assert program.run() == first

    with empty_store("bank"):
        with program.killed_afterwards() as driver:
            assert driver.read(1) == first[:1]
            kill_actors("AccountHost")
            assert driver.read(2) == first[1:3]
        *_, counts, balances = program.run()
        assert 30 <= (skipped := number_in(counts, 2)) <= 40
        assert counts == f"{60 - skipped} made, {skipped} skipped"
        assert balances == first[-1] == after_kill[-1]


@pytest.mark.parametrize(
    ("name", "store", "lines", "skipped_at", "finished"),
    [("batch_job.py", "batch", 4, (0, 1), 3), ("transfers.py", "bank", 3, (-2, 2), 30)],
    ids=["batch job", "transfers"],
)
def test_a_program_continues_on_a_new_cluster(
    name: str, store: str, lines: int, skipped_at: tuple[int, int], finished: int, tmp_path: Path
) -> None:
    """The tests above show that the first output is that of an uninterrupted run."""
    program = Program(name, tmp_path)

    def environment_of(cluster: BareCluster) -> dict[str, str]:
        cluster.root.mkdir()
        cluster.add("head", sys.executable)
        return cluster.environment | {"RAY_ADDRESS": cluster.address, "STORAGE_PATH": str(tmp_path / "archive")}

    with bare_cluster(tmp_path / "old") as old, program.killed_afterwards(environment_of(old)) as driver:
        assert driver.read(lines) == program.outputs[0][:lines]
        old.run(f"kv.connect({store!r}).flush(timeout_s=60)")  # instead of waiting for the next regular upload
    shutil.rmtree(old.root)

    with bare_cluster(tmp_path / "new") as new:
        printed = program.run(environment_of(new))
    line, word = skipped_at
    assert number_in(printed[line], word) >= finished
    assert printed[-1] == program.outputs[0][-1]


def test_the_batch_job_continues_after_the_kill_of_a_driver_that_owns_its_cluster(tmp_path: Path) -> None:
    """The next run starts another Ray cluster at once, and finds the store on the same disk."""
    program = Program("batch_job.py", tmp_path)
    first, after_kill = program.outputs
    environment = os.environ | {
        "RAY_ADDRESS": "local",  # never a cluster that runs on the developer's machine
        "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": str(100 * 2**20),
        "RAFT_ACTORS_HOME": str(tmp_path / "home"),
    }
    old_cluster: list[psutil.Process] = []
    try:
        with program.killed_afterwards(environment) as driver:
            assert driver.read(4) == first[:4]
            old_cluster = psutil.Process(driver.pid).children(recursive=True)
            assert any(process.name() == "raylet" for process in old_cluster)
        skipping, *rest = program.run(environment)
    finally:
        for process in old_cluster:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
    assert (skipping, rest) in [(after_kill[0], after_kill[1:]), ("skipping 4 of 6 files", after_kill[2:])]


@pytest.mark.usefixtures("ray_cluster")
@pytest.mark.parametrize(("name", "store"), [("parameter_server.py", "training"), ("transfers.py", "bank")])
def test_a_second_run_has_nothing_left_to_do(name: str, store: str, tmp_path: Path) -> None:
    program = Program(name, tmp_path)
    with empty_store(store):
        program.run()
        assert program.run()[-2:] == program.outputs[-1]
