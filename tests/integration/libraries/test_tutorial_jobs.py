"""The tutorial works if each program is submitted as a job, and its code changes between two jobs."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from tests.support.cluster.bare_nodes import bare_cluster
from tests.support.repository.tutorial import PAGE, follow

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(1800)]

ON_A_RUNNING_CLUSTER = {
    "--crash\nrm -r ~/raft-tutorial/data\n": "--crash\n",
    "the store was restored": "the store was running",
}
"""What the page says differs in a job."""


def test_each_job_prints_what_the_page_says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (folder := tmp_path / "job").mkdir()
    page = PAGE.read_text()
    for local, in_a_job in ON_A_RUNNING_CLUSTER.items():
        page = page.replace(local, in_a_job)

    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable, dashboard=True)
        submit = (Path(sys.executable).with_name("ray"), "job", "submit", f"--working-dir={folder}")
        address = f"--address=http://127.0.0.1:{cluster.dashboard_port}"

        def printed_by(command: str) -> str:
            if command.startswith("rm -r ~/"):
                shutil.rmtree(tmp_path / command.removeprefix("rm -r ~/"))
                return ""
            with (folder / "sources.py").open("a") as sources:
                sources.write("# Another comment gives the job another folder.\n")
            output = tmp_path / "stdout"  # a job's log also has Ray's own lines
            cluster.command(*submit, address, "--", "sh", "-c", f"{command} > {output} || grep crash! {output}")
            return "".join(line for line in output.read_text().splitlines(keepends=True) if "(raylet)" not in line)

        follow(page, folder, printed_by)
