"""The table of tested platforms, and the steps that install the package on each and run first_day.py.

A `Row` is a build of Python and a way to install. All steps run as an ordinary user in a new home.
"""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

REPOSITORY: Final = Path(__file__).resolve().parents[3]
VERSION: Final = (REPOSITORY / ".python-version").read_text().strip()
STEP_S: Final = 900
NOT_INHERITED: Final = ("RAY_", "RAFT_", "PYTHON", "VIRTUAL_ENV", "CONDA_", "MAMBA_", "XDG_", "MAKE", "MFLAGS")
TYPE_CHECKERS: Final = ("mypy", "pandas-stubs", "pyright[nodejs]")
CHECKED: Final = """import ray
from raft_actors import analysis, kv

reveal_type(kv.connect("jobs").began)
reveal_type(analysis.load_run("runs/one").ops)


async def chat(sessions: kv.types.Entities) -> int:
    say = sessions["ann"].say
    total: int = ray.get(sessions["ann"].say.remote("hi")) + 1
    total += await say.remote("hi") + say.remote("hi").result()
    total += sum(ray.get(item) + 1 for item in say.remote("hi"))
    async for item in say.remote("hi"):
        total += await item
    answers = [sessions[user].say.remote("hi") for user in sessions]
    ready, answers = ray.wait(answers)
    return total + sum(ray.get(answers))
"""
"""A user's file outside the clone, which mypy and Pyright must accept."""


class Skipped(Exception):
    """This machine lacks what a row needs; the message says what."""


class Failed(Exception):
    """A step failed; the message has its command and the end of its output."""


@dataclass(frozen=True, slots=True)
class Row:
    build: Literal["conda", "system"]
    """conda-forge's build, or one on the PATH."""
    source: Literal["zip", "uv", "wheel", "sdist", "make"]
    """ "uv" installs the zip with uv; "make" runs `make demo` in a checkout."""

    @property
    def name(self) -> str:
        return f"{self.build}-{self.source}"


ROWS: Final = (
    Row("conda", "zip"),
    Row("conda", "uv"),
    Row("conda", "make"),
    Row("system", "wheel"),
    Row("system", "sdist"),
)


class Home:
    """A new home directory, and commands that run in it as an ordinary user: this one, or `nobody` in place of root."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._user = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        if self._user is not None:
            os.chown(path, self._user.pw_uid, self._user.pw_gid)
        kept = {name: value for name, value in os.environ.items() if not name.startswith(NOT_INHERITED)}
        self._environment = kept | {"HOME": str(path), "RAY_TMPDIR": str(path), "MAMBA_ROOT_PREFIX": f"{path}/mamba"}

    def run(self, *command: str | Path, folder: str = "", is_shown: bool = False) -> str:
        """Returns the command's output, unless its stdout `is_shown`. Raises `Failed`."""
        words = [str(word) for word in command]
        user = {} if self._user is None else {"user": self._user.pw_uid, "group": self._user.pw_gid, "extra_groups": []}
        try:
            done = subprocess.run(
                words,
                cwd=self.path / folder,
                env=self._environment,
                stdout=None if is_shown else subprocess.PIPE,
                stderr=subprocess.PIPE if is_shown else subprocess.STDOUT,
                text=True,
                timeout=STEP_S,
                check=False,
                **user,
            )
        except (OSError, subprocess.TimeoutExpired) as failure:
            raise Failed(f"{' '.join(words)}: {failure}") from failure
        output = done.stderr if is_shown else done.stdout
        if done.returncode != 0:
            raise Failed(f"{' '.join(words)} exited with {done.returncode}:\n" + "\n".join(output.splitlines()[-30:]))
        return output


@contextmanager
def new_home() -> Iterator[Home]:
    """A home with the tracked files as they are now: `sources.zip`, and `sources.tar`, which keeps links."""
    disk = os.environ.get("PYTEST_DEBUG_TEMPROOT")
    with tempfile.TemporaryDirectory(prefix="", dir=disk) as path:  # a short name: Ray's sockets lie below it
        git = ["git", "-C", str(REPOSITORY), "-c", "user.name=test", "-c", "user.email=test@example.org"]
        try:
            now = subprocess.run([*git, "stash", "create"], capture_output=True, text=True, check=True).stdout.strip()
        except (OSError, subprocess.CalledProcessError) as failure:
            raise Skipped("the sources are taken from git, and this is no clone") from failure
        for archive in (Path(path, "sources.zip"), Path(path, "sources.tar")):
            subprocess.run([*git, "archive", "--prefix=raft-actors/", "-o", archive, now or "HEAD"], check=True)
            archive.chmod(0o644)
        yield Home(Path(path))


def play(row: Row, home: Home) -> None:
    """Installs and tests one platform. Raises `Skipped` or `Failed`."""
    python = _conda(home) if row.build == "conda" else _on_the_path(home)
    home.run("tar", "xf", "sources.tar")
    checkout = home.path / "raft-actors"
    scripts = (_make if row.source == "make" else _install)(row, python, checkout, home)
    home.run("mkdir", "-p", "project/analysis")
    home.run("cp", checkout / "tests/integration/platforms/first_day.py", "project")
    for own in ("kv.py", "analysis/__init__.py"):  # a user's own modules of these names must be left alone
        (home.path / "project" / own).write_text('raise SystemExit("a module of the user was loaded")\n')
    measure = ["measure"] if row.source == "make" else []
    page = checkout / "docs" / "index.md"
    home.run(scripts / "python", "first_day.py", page, *measure, folder="project", is_shown=True)


def _conda(home: Home) -> Path:
    conda = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
    if conda is None:
        raise Skipped("none of micromamba, mamba and conda is on the PATH")
    prefix = home.path / "conda"
    home.run(conda, "create", "-y", "-p", prefix, "--override-channels", "-c", "conda-forge", f"python={VERSION}")
    return prefix / "bin" / "python"


def _on_the_path(home: Home) -> Path:
    for folder in os.get_exec_path():
        python = Path(folder, f"python{VERSION}")
        with suppress(Failed):
            home.run(python, "-c", "import ensurepip, venv")
            return python
    raise Skipped(f"no python{VERSION} on the PATH can make a virtual environment for an ordinary user")


def _install(row: Row, python: Path, checkout: Path, home: Home) -> Path:
    """Installs into a new environment, and returns the folder of its programs."""
    home.run(python, "-m", "venv", "venv")
    scripts = home.path / "venv" / "bin"
    pinned = ("--constraint", checkout / "constraints.txt")
    installer: tuple[str | Path, ...] = (scripts / "pip", "install", *pinned)
    source = home.path / "sources.zip"
    if row.source in ("wheel", "sdist"):
        home.run(*installer, "build")
        home.run(scripts / "python", "-m", "build", "--outdir", "dist", checkout)  # the wheel is made from the sdist
        (source,) = (home.path / "dist").glob("*.whl" if row.source == "wheel" else "*.tar.gz")
    elif row.source == "uv":
        home.run(*installer, "uv")
        installer = (scripts / "uv", "pip", "install", "--python", scripts / "python", *pinned)
    home.run(*installer, f"raft-actors[analysis] @ {source.as_uri()}")
    return scripts


def _make(row: Row, python: Path, checkout: Path, home: Home) -> Path:
    """The README's `make demo`; then type checkers have to find the package from a file outside the checkout."""
    demo = home.run("make", "demo", f"PYTHON={python}", folder=checkout.name)
    if "Nothing lost" not in demo:
        raise Failed(f"make demo printed:\n{demo}")
    print("    make demo: nothing lost", flush=True)
    scripts = checkout / ".venv" / "bin"
    home.run(scripts / "pip", "install", "--constraint", checkout / "constraints.txt", *TYPE_CHECKERS)
    (home.path / "checked.py").write_text(CHECKED)
    for checker in (("mypy",), ("pyright", "--pythonpath", scripts / "python")):
        found = home.run(scripts / checker[0], *checker[1:], "checked.py")
        if "resumed" not in found or "DataFrame" not in found:
            raise Failed(f"{checker[0]} does not know the package's types:\n{found}")
        print(f"    {checker[0]} finds its types from a file outside the checkout", flush=True)
    return scripts
