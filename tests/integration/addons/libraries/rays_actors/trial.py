"""`Trial`: one run of a scenario on one actor class, with or without a SIGKILL in the middle."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import ray

from raft_actors.addons.durable_actors.process import advice
from tests.support.cluster.world import eventually, kill_process

ANSWER_S: Final = 120.0
"""For a call that may have to wait until a new process has imported one of Ray's libraries."""
REACTION_S: Final = 20.0
"""For what a running actor does at once or never."""


@dataclass
class Trial:
    cls: Any
    folder: Path
    kills: bool = True
    options: dict[str, Any] = field(default_factory=dict)
    """For `ray.remote`."""
    awaited_warning: str = ""
    """`crash` waits for this text, because some warnings take 10 s."""
    actor: Any = None
    pid: int | None = None
    is_killed: bool = False

    def start(self, *args: Any, **options: Any) -> Any:
        log = self.folder / "warnings"

        def copy_warnings(_: object) -> int:
            log.write_text("".join(f"{message % details}\n" for (message, _), details in advice.WARNED.items()))
            handler = logging.FileHandler(log)
            handler.addFilter(lambda record: record.funcName == "warn_once")
            advice.LOG.addHandler(handler)
            return os.getpid()

        self.actor = ray.remote(num_cpus=0, **self.options, **options)(self.cls).remote(*args)
        self.pid = self.call("__ray_call__", copy_warnings)
        return self.actor

    def call(self, method: str, *args: Any) -> Any:
        return ray.get(getattr(self.actor, method).remote(*args), timeout=ANSWER_S)

    def warnings(self) -> str:
        """Returns the warnings about the class that the first process has logged."""
        return (self.folder / "warnings").read_text() if self.pid else ""

    def crash(self) -> None:
        """Returns when the next process answers."""
        eventually(lambda: self.awaited_warning in self.warnings())
        if self.kills:
            kill_process(self.pid)
            self.is_killed = True
            assert self.call("__ray_call__", lambda _: os.getpid()) != self.pid


def soon(references: Any) -> Any:
    return ray.get(references, timeout=REACTION_S)


def happens(condition: Callable[[], object]) -> bool:
    try:
        return bool(eventually(condition, REACTION_S))
    except AssertionError:
        return False
