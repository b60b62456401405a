"""Two commits side by side: the ratio is taken within each turn, and another commit's files are found and removed."""

from __future__ import annotations

import subprocess
from concurrent.futures import Future
from contextlib import nullcontext
from pathlib import Path

import click
import pytest

from tests.benchmarks import against
from tests.benchmarks import turn as one_turn
from tests.benchmarks.against import Turn, rows


def turn(value: float) -> Turn:
    """A turn in which all measures are the same."""
    return {load: dict.fromkeys(("puts_per_s", "p50_ms"), value) for load in ("1", "256 awaited")}


def test_a_slow_turn_slows_both_and_changes_no_ratio() -> None:
    found = rows([turn(10), turn(100), turn(20)], [turn(5), turn(50), turn(20)])
    assert [(row["at a time"], row["measure"]) for row in found] == [
        ("1", "puts_per_s"),
        ("1", "p50_ms"),
        ("256 awaited", "puts_per_s"),
        ("256 awaited", "p50_ms"),
    ]
    assert {tuple(list(row.values())[2:]) for row in found} == {(20.0, 20.0, 0.5, 0.5, 1.0)}


class Store:
    """One that answers at once."""

    def get(self, key: str, *, timeout_s: float) -> None:
        pass

    def submit_put(self, key: str, value: str, *, timeout_s: float) -> Future[int]:
        done: Future[int] = Future()
        done.set_result(1)
        return done


def test_a_turn_measures_the_same_under_every_load(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(one_turn, "start_ray", lambda: None)
    monkeypatch.setattr(one_turn, "WARM_UP_S", 0.01)
    monkeypatch.setattr(one_turn.kv, "start", lambda name, data_dir: nullcontext(Store()))
    monkeypatch.setattr(one_turn.kv, "shutdown", lambda name: None)
    measured = one_turn.main(str(tmp_path), 0.05)
    assert measured.pop("1 get")["p50_ms"] > 0
    assert list(measured) == ["1", "256", "1024", "256 awaited"]
    names = {"puts_per_s", "p50_ms", "cpu_us_per_put", "driver_cpu_us_per_put"}
    assert all(set(measures) == names and measures["puts_per_s"] > 0 for measures in measured.values())


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """Two commits; the file holds "old", then "new"."""
    root = tmp_path / "repository"
    me = ("-c", "user.name=a test", "-c", "user.email=test@example.com")
    subprocess.run(["git", "init", "--quiet", str(root)], check=True)
    for text in ("old", "new"):
        (root / "file").write_text(text)
        subprocess.run(["git", "-C", str(root), "add", "file"], check=True)
        subprocess.run(["git", "-C", str(root), *me, "commit", "--quiet", "-m", text], check=True)
    return root


def test_the_other_commits_files_are_there_meanwhile(repository: Path) -> None:
    with against.checkout(repository, "HEAD~1") as tree:
        assert (tree / "file").read_text() == "old"
    assert not tree.parent.exists()
    listed = subprocess.run(
        ["git", "-C", str(repository), "worktree", "list"], capture_output=True, text=True, check=True
    )
    assert len(listed.stdout.splitlines()) == 1


def test_a_commit_that_is_not_there_is_named(repository: Path) -> None:
    with pytest.raises(click.ClickException, match="nowhere"), against.checkout(repository, "nowhere"):
        pass
