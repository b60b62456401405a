"""Runs the code of the README, the quickstart, the guide and docs/examples, and checks what it prints.

Each program runs in its own process, which joins the tests' Ray cluster.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.libraries.guests import SERVE_CAP
from tests.support.cluster.programs import joining_environment
from tests.support.cluster.world import PATIENCE_S, REPOSITORY
from tests.support.repository.blocks import (
    CHAT_MODULE,
    FIRST_PAGE,
    INDEXER,
    PAGES_ON_RAY,
    PROGRAMS,
    README,
    SWEEP,
    blocks,
    each_block,
)
from tests.support.simulation.examples import PRINTS

pytestmark = [pytest.mark.cluster, pytest.mark.long]

EXAMPLES = sorted(
    set((REPOSITORY / "docs" / "examples").glob("*.py")) - {SERVE_CAP, SWEEP, CHAT_MODULE, INDEXER, *PROGRAMS}
)
"""Without the example for Ray Serve, which tests/integration/libraries runs, and the programs of test_programs.py."""
MANY_STARTS = ("deploy.md", "state-machine.md")
"""These pages start several stores. In CI, test_restoring.py and test_new_code.py test what they show."""


@pytest.fixture(scope="module")
def environment(ray_cluster: None, a_real_disk: None) -> dict[str, str]:
    """The environment of an example's process, which makes it join the tests' Ray cluster."""
    return joining_environment()


def printed_by(program: Path, environment: dict[str, str]) -> str:
    """Runs the program, and returns its stdout without Ray's messages about killed workers."""
    ended = subprocess.run(
        [sys.executable, str(program)],
        cwd=program.parent,
        env=environment,
        capture_output=True,
        text=True,
        timeout=2 * PATIENCE_S,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return "".join(line for line in ended.stdout.splitlines(keepends=True) if "(raylet)" not in line)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.name)
@pytest.mark.slow
def test_example_prints_what_its_text_says(example: Path, environment: dict[str, str]) -> None:
    assert printed_by(example, environment) == PRINTS[example.name]


@pytest.mark.parametrize("runs", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_the_first_program_prints_what_its_page_says(runs: int, tmp_path: Path, environment: dict[str, str]) -> None:
    code, output = blocks(FIRST_PAGE, "python"), blocks(FIRST_PAGE, "text")
    assert "SIGKILL" in code, "the page shows no example that kills the leader"
    assert "A second run prints 3 and 4" in FIRST_PAGE.read_text()
    program = tmp_path / "first.py"
    second_output = output.replace("1\n2\n", "3\n4\n")
    for run, expected in enumerate([output, second_output][:runs], start=1):
        program.write_text(code.replace("kv.shutdown()", "kv.shutdown(delete_data=True)") if run == runs else code)
        assert printed_by(program, environment) == expected


def test_the_readmes_program_runs_as_pasted(tmp_path: Path, environment: dict[str, str]) -> None:
    (program := tmp_path / "pasted.py").write_text(blocks(README, "python"))
    header, *rows = printed_by(program, environment).splitlines()
    shown_header, *shown_rows = each_block(README, "text")[-1].splitlines()
    assert header.split() == shown_header.split()
    assert [row.split()[:-3] for row in rows] == [row.split()[:-3] for row in shown_rows]
    assert all(float(cell) > 0 for row in rows for cell in row.split()[-3:])


@pytest.mark.parametrize(
    "left_out", [pytest.param(MANY_STARTS, id="most pages"), pytest.param((), id="all", marks=pytest.mark.slow)]
)
def test_the_quickstart_and_the_guide_print_what_they_say(
    left_out: tuple[str, ...], tmp_path: Path, environment: dict[str, str]
) -> None:
    """In one process and on one store. Each page has globals of its own, so it has to import what it uses."""
    pages = [page for page in PAGES_ON_RAY if page.name not in left_out]
    steps = [
        f"exec(compile({blocks(page, 'python')!r}, {page.name!r}, 'exec'), {{'__name__': '__main__'}})"
        for page in pages
    ]
    program = tmp_path / "guide.py"
    program.write_text("\n".join([*steps, "from raft_actors import kv", "kv.shutdown('tutorial', delete_data=True)"]))
    assert printed_by(program, environment) == "".join(blocks(page, "text") for page in pages)
