"""A named thread that can be stopped, and that reports its failure."""

from __future__ import annotations

import threading
from collections.abc import Callable

from raft_actors.errors import DaemonFailed


class Daemon:
    """A named thread that runs `body(stop)` until it is asked to stop. `stop()` raises the thread's failure, if any.

    `on_failure` is called once, in the failing thread, with the daemon's name and the exception. The whole peer then
    stops, because a peer that only partly works is worse for the group than a stopped peer.

    `wake` interrupts an unbounded wait in the body. It is called after `stop` is set, even if the body is not waiting.
    """

    def __init__(
        self,
        name: str,
        body: Callable[[threading.Event], None],
        on_failure: Callable[[str, BaseException], None],
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self._wake = wake
        self._body = body
        self._on_failure = on_failure
        self._stop = threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def ask_to_stop(self) -> None:
        """Set the stop event and return at once."""
        self._stop.set()
        self._wake()

    def stop(self, timeout_s: float) -> None:
        """Ask the thread to stop and wait at most `timeout_s`. Raises `DaemonFailed` if it failed or still runs."""
        self.ask_to_stop()
        if threading.current_thread() is not self._thread and self._thread.ident is not None:
            self._thread.join(max(0.0, timeout_s))
            if self._thread.is_alive():
                raise DaemonFailed(
                    f"{self.name}: did not end within {timeout_s:.1f} s after this thread was asked to stop: "
                    "check for a hung disk, then restart the member"
                )
        if self._failure is not None:
            raise DaemonFailed(f"{self.name}: {type(self._failure).__name__}: {self._failure}") from self._failure

    def wait(self) -> None:
        """Wait for the thread to exit, without a timeout. Call this only from a thread that blocks no caller."""
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        try:
            self._body(self._stop)
        except BaseException as failure:  # stored, reported, and raised again by stop()
            self._failure = failure
            self._on_failure(self.name, failure)
