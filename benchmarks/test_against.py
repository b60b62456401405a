"""Tests the benchmark that compares two commits (against.py): its ratios, and the temporary checkout."""

from __future__ import annotations

import subprocess
from pathlib import Path

import click
import pytest

from benchmarks import against, connections
from benchmarks.addons.durable.actors import DURABLE
from benchmarks.addons.durable.comparison import base_rows, byte_rows, goal_rows
from benchmarks.addons.durable.table import NOT_SAVED
from benchmarks.shapes.side import Turn
from tests.support.checkouts import checkout, commit_of


def turns(*values: float) -> list[Turn]:
    return [{"per_s": value, "start_s": value} for value in values]


def test_a_slow_turn_slows_both_and_changes_no_ratio() -> None:
    measured = {"base": turns(10, 100, 20), "here": turns(30, 300, 20)}
    controls = {"base control": turns(5, 50, 10), "here control": turns(5, 50, 20)}
    (row,) = against.gain_rows({"far-16-put": measured | controls})
    assert list(row.values()) == ["far-16-put", "per_s", "20", "30", "3.00", "1.00 to 3.00", "1.00", "0.9", "must"]


def test_a_route_is_compared_with_the_base_and_with_etcd_if_that_was_measured() -> None:
    base, here, etcd = ([{"per_s": rate, "cpu_us": 1.0}] for rate in (100.0, 130.0, 65.0))
    results = {"far-put": {"base": base, "here": here, "etcd": etcd}, "far-get": {"base": base, "here": here}}
    rows = [(row["times the base"], row["reached"], row["times etcd"]) for row in connections.target_rows(results)]
    assert rows == [("1.30", "must", "2.00"), ("1.30", "MISSED", "-")]


@pytest.mark.parametrize(("here_ms", "reached"), [(4, "must"), (11, "must"), (12, "MISSED")])
def test_a_shorter_time_is_a_gain(here_ms: float, reached: str) -> None:
    (row,) = against.gain_rows({"start": {"base": turns(10), "here": turns(here_ms)}})
    assert row["reached"] == reached


def test_every_shape_has_the_same_target_against_the_base_whatever_its_goal() -> None:
    measured = {DURABLE: turns(20, 60), "a commit": turns(20, 60), NOT_SAVED: turns(50, 150)}
    results = {
        "history": {DURABLE: turns(60), "a saved plain list": turns(1)},
        "behind": measured,
        "dict": measured | {"a commit": turns(25, 75)},
    }
    assert [list(row.values()) for row in goal_rows(results)] == [
        ["history", "a saved plain list", "60.00", "60.00 to 60.00", "25", "50", "aim"],
        ["behind", NOT_SAVED, "0.40", "0.40 to 0.40", "0.5", "0.85", "MISSED"],
    ]
    assert [(row["shape"], row["against"], row["must"], row["reached"]) for row in base_rows(results)] == [
        ("behind", "a commit", "0.9", "must"),
        ("dict", "a commit", "0.9", "MISSED"),
    ]


@pytest.mark.parametrize(("size_bytes", "reached"), [(4001, "MISSED"), (4000, "must")])
def test_the_bytes_of_a_call_have_a_limit(size_bytes: float, reached: str) -> None:
    assert [row["reached"] for row in byte_rows({"dict-bytes": {DURABLE: [{"bytes": size_bytes}]}})] == [reached]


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


def test_checkout_provides_the_commits_files_and_removes_them_afterwards(repository: Path) -> None:
    with checkout(repository, "HEAD~1") as tree:
        assert (tree / "file").read_text() == "old"
        assert commit_of(tree) != commit_of(repository)
        assert len(commit_of(tree)) == 8
    assert not tree.parent.exists()
    listed = subprocess.run(
        ["git", "-C", str(repository), "worktree", "list"], capture_output=True, text=True, check=True
    )
    assert len(listed.stdout.splitlines()) == 1


def test_an_unknown_commit_is_named_in_the_error(repository: Path) -> None:
    with pytest.raises(click.ClickException, match="nowhere"), checkout(repository, "nowhere"):
        pass
