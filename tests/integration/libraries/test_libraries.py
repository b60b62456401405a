"""Tests that a store can be used and started inside Ray's libraries, a submitted job and a notebook.

The scripts are in programs/. Nearly all of them need Ray's extras.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import ray

from tests.integration.libraries.guests import PROGRAM_S, check_program
from tests.support.cluster.programs import joining_environment
from tests.support.repository.blocks import DOCS, ENTITIES_PAGE, blocks, each_block

pytestmark = [pytest.mark.libraries, pytest.mark.cluster]


@pytest.mark.parametrize(
    ("command", "starts"),
    [
        pytest.param("python with_pool.py", ("pool",), id="pool"),
        pytest.param("python with_data.py", ("data-function", "data-class"), id="data"),
        pytest.param("python with_serve.py", ("serve",), id="serve"),
        pytest.param("python serve_cap.py", (), id="an example for serve"),
        pytest.param("python with_tune.py", ("tune",), id="tune"),
        pytest.param("python with_optuna.py", (), id="optuna under tune"),
        pytest.param("python with_train.py", ("train",), id="train"),
        pytest.param(  # without the address, a job of Ray 2.61 joins the Ray that this machine has started last
            "ray job submit --working-dir . -- env RAY_ADDRESS={address} python submitted.py",
            ("job-driver", "job-task"),
            id="submitted job",
        ),
        pytest.param("jupyter execute notebook.ipynb", ("notebook", "notebook-task"), id="notebook"),
    ],
)
def test_a_program_can_use_and_start_a_store(
    command: str, starts: tuple[str, ...], whole_ray: None, tmp_path: Path
) -> None:
    check_program(command.format(address=ray.get_runtime_context().gcs_address), starts, tmp_path / "programs")


RAY_DATA_SCRIPT = """
import os, pathlib, signal, sys, traceback, pyarrow, ray
from raft_actors import kv

ray.init()
{guide}
credit_and_survive = credit_batch

def credit_batch(batch):
    answer = credit_and_survive(batch)
    if not os.path.exists({killed!r}):
        pathlib.Path({killed!r}).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return answer

payments = [dict(user=f"user-{{n % 3}}", payment_id=n, amount=1) for n in range(1500)]
answers = credit_all(ray.data.from_items(payments, override_num_blocks=1)).take_all()
print("balances", wallets.map("credit", ["user-0", "user-1", "user-2"], [0, 0, 0]))
assert [each["balance"] for each in answers] == [1 + n // 3 for n in range(1500)]

def credit_cy(amounts):
    credit_all(ray.data.from_arrow(pyarrow.table(dict(user=["cy"] * 3, payment_id=[1, 2, 3], amount=amounts))))

try:
    credit_cy([5, None, 7])
except Exception:
    traceback.print_exc(file=sys.stdout)
print("with a null", wallets.map("credit", ["cy"], [0]))
credit_cy([5, 6, 7])
print("corrected", wallets.map("credit", ["cy"], [0]))
wallets.stop()
"""


def test_the_guides_ray_data_job_credits_once_despite_a_kill_and_a_null(whole_ray: None, tmp_path: Path) -> None:
    guide = "".join(each for each in each_block(ENTITIES_PAGE, "python") if "credit_once" in each)
    killed = tmp_path / "killed"
    script = tmp_path / "script.py"
    script.write_text(RAY_DATA_SCRIPT.format(guide=guide.replace('"tutorial"', '"running"'), killed=str(killed)))
    printed = subprocess.check_output([sys.executable, script], env=joining_environment(), text=True, timeout=PROGRAM_S)
    assert killed.exists()
    assert "balances [500, 500, 500]" in printed
    assert "has its first error at row 1 (TypeError)" in printed
    assert "with a null [12]" in printed
    assert "corrected [18]" in printed


def test_the_guides_test_on_ray_starts_a_ray_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "test_jobs.py").write_text(blocks(DOCS / "guide" / "testing.md", "python"))
    command = [sys.executable, "-m", "pytest", "-p", "raft_actors.kv.pytest_plugin", "-k", "on_ray"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=PROGRAM_S)
