"""The simulations crash the keeper before every method of its ports that changes something."""

from __future__ import annotations

import inspect

import pytest

from raft_actors.cluster.keeper.ports import Nodes
from raft_actors.cluster.keeper.records import KeeperRecords
from raft_actors.cluster.keeper.restorers import Restorers
from raft_actors.cluster.members.actors import Actors
from tests.simulation.cluster import calls

pytestmark = pytest.mark.cpu_only


def test_every_method_of_a_port_is_known_to_change_something_or_not() -> None:
    ports = {"actors": Actors, "nodes": Nodes, "records": KeeperRecords, "restorers": Restorers}
    methods = [
        f"{port}.{name}"
        for port, kind in ports.items()
        for name, _ in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_")
    ]
    listed = [*calls.CHANGING, *calls.QUESTIONS, *calls.UNOBSERVED, calls.OF_FAULTS, calls.EXIT]
    assert sorted(methods) == sorted(listed)


def test_every_changing_call_is_a_crash_point_in_some_simulation() -> None:
    assert calls.CRASHED_IN_STARTS | calls.CRASHED_IN_RECOVERIES | calls.CRASHED_IN_REPAIRS == calls.CHANGING
