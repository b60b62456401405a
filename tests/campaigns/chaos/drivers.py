"""Starts and stops the chaos campaign's client processes (driver.py)."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from types import TracebackType
from typing import IO, Final, Self

from tests.support.campaigns.outcome import ROOT

END_S: Final = 60.0


class Driver:
    """A context manager for one client process, which is connected to Ray."""

    def __init__(
        self, address: str, group: str, seed: int, labels: Sequence[str], *, prefix: Sequence[str] = ()
    ) -> None:
        """`prefix` goes before the command, to run it on another host."""
        self._process = subprocess.Popen(
            [*prefix, sys.executable, "-m", "tests.campaigns.chaos.driver", address, group, str(seed), *labels],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> Self:
        if _pipe(self._process.stdout).readline() != "connected\n":
            self._process.kill()
            raise RuntimeError(f"a driver did not connect: {_pipe(self._process.stderr).read()[-3000:]}")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, failure: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.wait()

    def go(self) -> None:
        """Starts the clients."""
        _pipe(self._process.stdin).write("go\n")
        _pipe(self._process.stdin).flush()

    def stop(self) -> None:
        """Tells the clients to stop after their current operations."""
        _pipe(self._process.stdin).close()
        self._process.stdin = None  # or `communicate` would flush it

    def end(self) -> str:
        """Waits for the process after `stop`. Returns its error, or ""."""
        try:
            _, stderr = self._process.communicate(timeout=END_S)
        except subprocess.TimeoutExpired:
            return f"it did not end within {END_S:.0f} s"
        return "" if self._process.returncode == 0 else f"{self._process.returncode}: {stderr[-3000:]}"


def _pipe(stream: IO[str] | None) -> IO[str]:
    assert stream is not None, "made with pipes"
    return stream
