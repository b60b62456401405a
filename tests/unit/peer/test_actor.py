"""The docstring of the peer's actor is a reader's map of its calls, so it must not fall out of date."""

from __future__ import annotations

import inspect
import re

from raft_actors.peer.actor import RayPeer
from raft_actors.peer.maintenance import MaintainablePeer

IN_PROCESS = {"receive", "running", "read"}
"""The public methods that no other process calls."""


def test_the_docstring_lists_every_call_and_marks_those_of_maintenance() -> None:
    lines = (inspect.getdoc(RayPeer) or "").splitlines()
    rows = [line.rpartition(":")[2] for line in lines if line.startswith(" ")]
    listed = set(re.findall(r"\w+\*?", " ".join(rows)))
    calls = {name for name in dir(RayPeer) if not name.startswith("_")} - IN_PROCESS
    assert listed == {f"{name}*" if name in vars(MaintainablePeer) else name for name in calls}
