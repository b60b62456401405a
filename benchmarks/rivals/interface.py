"""`Rival`, the description of a system that the store is compared with, and helpers that run its servers."""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Final

END_TIMEOUT_S: Final = 10.0
START_TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.1
LOG_SHOWN: Final = 1000
"""In characters."""
VERSION: Final = re.compile(r"\d+(\.\d+)+")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rival:
    """Another system, and what has to be there before it can run."""

    name: str
    module: str | None
    """Has `started(directory)`, a context manager that starts the rival with its data there, and gives a `Candidate`
    and the versions. None: only its locks are measured (coordination.py)."""
    has_blocking_callers: bool = True
    program: str | None = None
    library: str | None = None
    install: str = ""
    """The command that installs both."""

    @property
    def is_installed(self) -> bool:
        """Whether its program and its library are found."""
        return (self.program is None or shutil.which(self.program) is not None) and (
            self.library is None or find_spec(self.library) is not None
        )


@contextmanager
def servers(commands: Sequence[Sequence[str]], log: Path) -> Iterator[None]:
    """Runs the commands during the block, with their output in `log`."""
    running: list[subprocess.Popen[bytes]] = []
    with log.open("ab") as output:
        try:
            for command in commands:
                running.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output))
            yield
        finally:
            for server in running:
                server.terminate()
            for server in running:
                try:
                    server.wait(END_TIMEOUT_S)
                except subprocess.TimeoutExpired:
                    server.kill()
                    server.wait()


def until_up[T](attempt: Callable[[], T], directory: Path) -> T:
    """Repeats the attempt until a new server answers. The error shows the end of the file `log` in `directory`."""
    until_s = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            return attempt()
        except Exception as error:  # each client library has errors of its own
            if time.monotonic() > until_s:
                log = (directory / "log").read_text()[-LOG_SHOWN:]
                raise TimeoutError(f"no answer in {START_TIMEOUT_S:.0f} s: {error}\n{log}") from error
        time.sleep(POLL_S)


def program_version(program: str) -> str:
    """The first number with dots in what `program --version` prints."""
    done = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    found = VERSION.search(done.stdout)
    return "of unknown version" if found is None else found[0]
