"""Checks out another commit, to compare it with the working tree."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from raft_actors.kv.cli.demo_setup import fresh_directory
from tests.support.repository.sources import ROOT

HERE: Final = "here"
BASE: Final = "base"


@contextmanager
def compared_trees(base: str | None) -> Iterator[dict[str, Path]]:
    """The checkout of `base`, if there is a base, as `BASE`, and the working tree as `HERE`."""
    if base is None:
        yield {HERE: ROOT}
        return
    with checkout(ROOT, base) as tree:
        yield {BASE: tree, HERE: ROOT}


@contextmanager
def checkout(repository: Path, commit: str) -> Iterator[Path]:
    """Checks the commit out into a temporary folder. A folder with a checkout may stand in for the commit."""
    if Path(commit, "raft_actors").is_dir():
        yield Path(commit)
        return
    folder = fresh_directory("base")
    tree = folder / "tree"
    try:
        _git(repository, "worktree", "add", "--detach", str(tree), commit)
        yield tree
    finally:
        shutil.rmtree(folder)
        _git(repository, "worktree", "prune")


def commit_of(tree: Path) -> str:
    """Eight digits of the hash of the commit that is checked out in `tree`; without Git's files, the folder's name."""
    return _git(tree, "rev-parse", "HEAD")[:8] if (tree / ".git").exists() else tree.resolve().name


def _git(repository: Path, *words: str) -> str:
    done = subprocess.run(["git", "-C", str(repository), *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise click.ClickException(f"git {words[0]} {words[1]}: {done.stderr.strip().splitlines()[-1]}")
    return done.stdout
