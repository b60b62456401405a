"""Shows that the store needs nothing that is built on it: `python -m tests.store_alone`.

In a temporary copy of the repository, it deletes durable actors, Serve tasks and Optuna's journal, and takes their
names out of `LISTS`. It then runs the store's quick tests there, and a short fault experiment.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path
from typing import Final

from tests.campaigns.mutants.scratch import scratch_copy

PARTS: Final = {
    "raft_actors/addons/durable_actors": "raft_actors.addons.durable_actors",
    "raft_actors/optuna": "raft_actors.optuna",
    "raft_actors/serve": "raft_actors.serve",
}
"""The package of each folder to delete."""
LISTS: Final = (
    *("kv/__init__.py", "kv/admin/__init__.py", "kv/errors.py", "kv/testing/__init__.py", "kv/types.py"),
    "kv/cli/plugins.py",
)
"""The lazy lists of public names, and the command line's list. No other file is edited."""

_PART: Final = "|".join(map(re.escape, PARTS.values()))
_EXPORT: Final = re.compile(rf"^    from (?:{_PART})\S* import (\w+) as \1$", re.MULTILINE)
_PLUGIN: Final = re.compile(rf'^    "(?:{_PART})\S*": Section\(\n(?: {{8}}.*\n)*    \),\n', re.MULTILINE)


def delete_parts(tree: Path) -> None:
    for folder in PARTS:
        shutil.rmtree(tree / folder)
    for path in (tree / name for name in LISTS):
        text = _EXPORT.sub("    pass", path.read_text())
        path.write_text(_PLUGIN.sub("", text))


def create_environment(tree: Path) -> Path:
    """Creates `.venv` in the tree, with this Python's packages, and returns its Python.

    This Python would find a deleted folder again in the original, through the import hook of an editable install. A
    folder that a `.pth` file names brings its packages, but not its own `.pth` files, and so not that hook."""
    home = tree / ".venv"
    venv.create(home, symlinks=True)
    (home / "checkout").mkdir()
    (home / "checkout" / "raft_actors").symlink_to(tree / "raft_actors")
    [packages] = home.glob("lib/python*/site-packages")
    (packages / "original.pth").write_text(f"{home / 'checkout'}\n{sysconfig.get_path('purelib')}\n")
    for stamp in (".created", ".package", ".installed"):  # so that make installs nothing
        (home / stamp).touch()
    return home / "bin" / "python"


def main() -> int:
    environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "MAKEFLAGS")}
    on_a_real_disk = os.environ.get("PYTEST_DEBUG_TEMPROOT", "/var/tmp")
    with scratch_copy() as tree, tempfile.TemporaryDirectory(dir=on_a_real_disk) as data:
        delete_parts(tree)
        python = create_environment(tree)
        assert_gone = f"from importlib.util import find_spec; assert not any(map(find_spec, {[*PARTS.values()]}))"
        # The experiment fails if no call is dropped. At this share, the heartbeats alone make that very unlikely.
        bench = ["bench", "--drop=0.2", "--seconds=3", f"--data-dir={data}/members", f"--record-dir={data}/runs"]
        commands = (
            [python, "-c", assert_gone],
            ["make", "test", "VENV=.venv", "ARGS=--only=store"],
            [python, "-m", "raft_actors.kv", *bench],
        )
        for command in commands:
            if subprocess.run(command, cwd=tree, env=environment, check=False).returncode != 0:
                print(f"FAILED without {', '.join(PARTS)}: {' '.join(map(str, command))}")
                return 1
    print(f"The store works without {', '.join(PARTS)}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
