"""Sets up logging in this package's own actors.

Ray prints an actor's stderr on the driver's terminal, so only warnings and errors go there. All lines go to a file
beside Ray's own: `worker-ID.raft.log` beside `worker-ID.err`.

`RAFT_ACTORS_LOG_LEVEL` sets one level for both. `INFO` logs changes of the members' states, roles and membership, and
`DEBUG` also their messages and writes.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from typing import Final

from raft_actors.network import ray_internals

LOG_LEVEL_VARIABLE: Final = "RAFT_ACTORS_LOG_LEVEL"
"""Sets the level of both the file and stderr. DEBUG logs every message."""
FILE_BYTES_MAX: Final = 50 * 2**20


def set_up_logging() -> None:
    """Adds the handlers, once per process. Without a log file, for example if Ray itself logs to the console, all lines
    go to stderr."""
    logger = logging.getLogger("raft_actors")
    wanted = logging.getLevelNamesMapping().get(os.environ.get(LOG_LEVEL_VARIABLE, "").upper())
    logger.setLevel(wanted or logging.INFO)
    if logger.handlers:
        return
    logger.addHandler(stderr := logging.StreamHandler())
    if path := ray_internals.stderr_path().removesuffix(".err"):
        with suppress(OSError):
            logger.addHandler(RotatingFileHandler(f"{path}.raft.log", "a", FILE_BYTES_MAX, 1, encoding="utf-8"))
            stderr.setLevel(wanted or logging.WARNING)
    for handler in logger.handlers:
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    logger.propagate = False
