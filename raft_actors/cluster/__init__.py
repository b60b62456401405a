"""Starts, finds, supervises and stops groups of Raft peers on a Ray cluster.

The first three folders each hold the code of one kind of process, and import only from the lines below their own:

    caller/     the driver, task or actor that starts, changes, backs up or stops a group
    keeper/     the actor that supervises a group
    restore/    the short-lived actors that write a new cluster's first data directory

These processes share the rest:

    members/    places, creates and finds the members' actors
    recording/  the directory of a recorded run
    settings/   the options of a start, and the settings that a group stores
    shipping/   brings the packages to the nodes that lack them
    *.py        the nodes, a store's history, and the deadline and phases of a long call

recorder.py cannot move into a folder: Ray imports it to look up a running recorder, even one of an earlier release.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# This name is imported on first use, so that a group without an archive does not load the archive's code.
if TYPE_CHECKING:
    from raft_actors.archive.location import parse_location as parse_location
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
