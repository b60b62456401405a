"""Makes a temporary copy of the repository, and applies patches to the copy. The working tree is never changed."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.campaigns.mutants.mutant import Mutant

ROOT: Final = Path(__file__).resolve().parents[3]
UNFINISHED_BYTECODE: Final = shutil.ignore_patterns("*.pyc.*")
"""Another process may be writing such a file, and rename it during a copy."""

_GIT_S: Final = 60
_CODE: Final = ("raft_actors", "kv", "analysis", "tests")


class PatchRejected(RuntimeError):
    """The patch no longer applies. The message includes git's error."""


@contextmanager
def scratch_copy(root: Path = ROOT) -> Iterator[Path]:
    """Yields a temporary copy of all files that git does not ignore, and their bytecode. `root` must be a git clone."""
    listed = _git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    with tempfile.TemporaryDirectory(prefix="mutant-") as scratch:
        for name in filter(None, listed.split("\0")):
            source, target = root / name, Path(scratch, name)
            if os.path.lexists(source):  # a file may be listed and gone
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(source, target, follow_symlinks=False)
        for cache in (each for folder in _CODE for each in (root / folder).rglob("__pycache__")):
            # Compiling takes longer than most catches. A patched file has a new time, so its bytecode is not used.
            shutil.copytree(cache, scratch / cache.relative_to(root), ignore=UNFINISHED_BYTECODE, dirs_exist_ok=True)
        yield Path(scratch)


def apply(mutant: Mutant, tree: Path, *, undo: bool = False) -> None:
    """Put the bug into the tree, or take it out. Raises `PatchRejected`."""
    try:
        _git(tree, "apply", *(["--reverse"] if undo else []), "--whitespace=nowarn", str(mutant.patch))
    except subprocess.CalledProcessError as rejection:
        raise PatchRejected(f"{mutant.patch.name} does not fit any more: {rejection.stderr.strip()}") from rejection


def copy_files(mutant: Mutant, tree: Path, root: Path = ROOT) -> None:
    """Copies only the files that the mutant changes, which is enough to check that its patch applies."""
    for name in mutant.files:
        target = tree / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(root / name, target)


def _git(tree: Path, *arguments: str) -> str:
    """Runs git in `tree`, and hides any enclosing repository, in which `git apply` would silently skip files."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environment["GIT_CEILING_DIRECTORIES"] = str(tree.parent)
    answer = subprocess.run(
        ["git", *arguments], cwd=tree, env=environment, check=True, capture_output=True, text=True, timeout=_GIT_S
    )
    return answer.stdout
