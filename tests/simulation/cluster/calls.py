"""Every method of the keeper's ports (raft_actors/cluster/keeper/ports.py), sorted by what a call can do to the world.

A world that crashes the keeper "everywhere" crashes it before each of the `CHANGING` calls. A crash at any other line
leaves the same world as a crash before the next such call. test_calls.py fails if a port's method is not listed here.
"""

from __future__ import annotations

from typing import Final


def _calls(**methods: str) -> frozenset[str]:
    return frozenset(f"{port}.{method}" for port, names in methods.items() for method in names.split())


CHANGING: Final = _calls(
    actors="create end send_genesis ask evacuate",
    nodes="preflight quarantine request request_machine cancel",
    records="write_start write_recovery write_cluster write_settings write_rollbacks",
    restorers="create kill begin ask begin_probe",
)
QUESTIONS: Final = _calls(
    actors="refresh describe statuses membership has_quorum archive_of_peers was_keeper_restarted",
    nodes="survey read_contents read_settings",
)
"""Calls that change nothing, and on whose answers the keeper decides. A world may inject a fault before each."""
UNOBSERVED: Final = _calls(
    actors="any_exist are_complete crashed state",
    nodes="live draining own_id is_pending",
    records="has_start read_recovery read_cluster read_settings read_rollbacks",
    restorers="about_this_cluster wait result wait_for_probe probe_failure",
)
"""The other calls that change nothing."""
EXIT: Final = "nodes.leave"
"""Ends the keeper's process, and so is a crash itself."""

CRASHED_IN_STARTS: Final = _calls(
    actors="create end send_genesis ask",
    nodes="preflight quarantine",
    records="write_start write_cluster write_settings write_rollbacks",
    restorers="create kill begin ask",
)
CRASHED_IN_RECOVERIES: Final = _calls(
    actors="create end ask",
    nodes="quarantine",
    records="write_recovery write_cluster write_settings",
    restorers="create kill begin",
)
CRASHED_IN_REPAIRS: Final = _calls(
    actors="create end ask evacuate",
    nodes="preflight quarantine request request_machine cancel",
    restorers="begin_probe",
)
"""The calls before which each simulation's test must have crashed the keeper. Together they are all of `CHANGING`."""
