"""Time and threads, as the keeper and the restorer use them. A simulation passes in a clock with virtual time."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable


class BlockingClock:
    def now_s(self) -> float:
        """Returns monotonic seconds."""
        return time.monotonic()

    def wall_s(self) -> float:
        """Returns seconds since 1970, for times that outlive this process."""
        return time.time()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def event(self) -> threading.Event:
        return threading.Event()

    def lock(self) -> threading.Lock:
        return threading.Lock()

    def start_thread(self, name: str, function: Callable[[], object]) -> None:
        threading.Thread(target=function, name=name, daemon=True).start()
