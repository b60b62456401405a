"""In place of a run, `load_run` and the commands take a folder of runs, and read the newest."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from raft_actors.analysis import RunError, load_run
from raft_actors.analysis.__main__ import main
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import op

DAY_1, DAY_2 = "20200101T000000Z", "20200102T000000Z"


def write(folder: Path, *names: str) -> None:
    """Writes these runs, a second apart, in 2021."""
    for number, name in enumerate(names):
        (folder / name).parent.mkdir(exist_ok=True)
        with RunWriter(folder / name, RunFacts(cluster_size=3)) as writer:
            writer.record("ops", op(1, 5))
        os.utime(folder / name / "meta.json", (1_610_000_000 + number,) * 2)


@pytest.mark.parametrize(
    ("written", "newest"),
    [
        ([f"{DAY_2}-a", f"{DAY_1}-b"], 0),
        ([f"{DAY_1}-a-run-9", f"{DAY_1}-a-run-10"], 1),
        (["before", "after"], 1),
        ([f"{DAY_1}-a", f"{DAY_2}-bench/seed-0"], 1),
    ],
    ids=["copied in another order", "of one second", "renamed", "of bench --seeds"],
)
def test_the_newest_of_several_runs_is_loaded_and_logged(
    written: list[str], newest: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(tmp_path, *written)
    assert load_run(tmp_path).path == tmp_path / written[newest]
    assert caplog.messages == [f"loading {tmp_path / written[newest]}, the newest of 2 runs"]


def test_a_lone_run_is_loaded_in_silence(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    write(tmp_path, "only")
    (tmp_path / "notes").mkdir()
    assert (load_run(tmp_path).path, caplog.messages) == (tmp_path / "only", [])


def test_a_run_is_loaded_even_if_it_holds_another(tmp_path: Path) -> None:
    write(tmp_path, "outer", "outer/inner")
    assert load_run(tmp_path / "outer").path == tmp_path / "outer"


def test_an_older_run_does_not_stand_in_for_a_damaged_one(tmp_path: Path) -> None:
    write(tmp_path, f"{DAY_1}-a", f"{DAY_2}-a")
    (tmp_path / f"{DAY_2}-a" / "meta.json").write_text("{")
    with pytest.raises(RunError, match="is not JSON"):
        load_run(tmp_path)


@pytest.mark.slow(except_cases=1)
@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "run_count", "file"),
    [("trace", 1, "trace.json"), ("report", 1, "report.html"), ("report", 2, "comparison.html")],
)
def test_a_command_writes_into_the_run_that_it_has_read(
    command: str, run_count: int, file: str, tmp_path: Path
) -> None:
    write(tmp_path, "old", "new")
    result = CliRunner().invoke(main, [command, *[str(tmp_path)] * run_count])
    assert result.stdout == f"{tmp_path / 'new' / file}\n"
    assert (tmp_path / "new" / file).exists()
