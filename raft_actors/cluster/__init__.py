"""Starts, finds, supervises and stops groups of Raft peers on a Ray cluster.

Each folder holds the code of one kind of process, and imports only from the lines below its own:

    caller/     the driver, task or actor that starts, changes, backs up or stops a group
    keeper/     the actor that supervises a group
    restore/    the short-lived actors that write a new cluster's first data directory
    *.py        what several of these processes share, and the actor that records a run (recorder.py)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# This name is imported on first use, so that a group without an archive does not load the archive's code.
if TYPE_CHECKING:
    from raft_actors.archive.location import parse_location as parse_location
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
