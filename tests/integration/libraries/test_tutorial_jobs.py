"""docs/examples/indexer.py works if it is submitted as a job, and its code changes between two jobs."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from tests.support.cluster.bare_nodes import bare_cluster
from tests.support.repository.blocks import INDEXER
from tests.support.repository.tutorial import COMMANDS, OUTPUT, without_the_varying_count

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(1800)]


def test_each_job_prints_what_the_page_says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (folder := tmp_path / "job").mkdir()
    program = Path(shutil.copy(INDEXER, folder))

    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable, dashboard=True)
        submit = (Path(sys.executable).with_name("ray"), "job", "submit", f"--working-dir={folder}")
        address = f"--address=http://127.0.0.1:{cluster.dashboard_port}"

        def printed_by(command: str) -> str:
            with program.open("a") as source:
                source.write("# Another comment gives the job another folder.\n")
            output = tmp_path / "stdout"  # a job's log also has Ray's own lines
            cluster.command(*submit, address, "--", "sh", "-c", f"{command} > {output} || grep crash! {output}")
            return "".join(line for line in output.read_text().splitlines(keepends=True) if "(raylet)" not in line)

        printed = "".join(printed_by(command) for command in COMMANDS if not command.startswith("rm "))
    assert without_the_varying_count(printed) == without_the_varying_count(OUTPUT.replace("restored", "running"))
