"""Every method of the keeper's ports (raft_actors/cluster/keeper/ports.py), sorted by what a call can do to the world.

A world that crashes the keeper "everywhere" crashes it before each of the `CHANGING` calls, and at the moments
`WITHIN` the calls that change a member's two actors one after the other. A crash between two calls leaves the same
world as a crash before the next changing call. The simulated Ray has no server without a peer, which is what a crash
leaves between the kills of two actors whose node is gone.

test_calls.py fails if a port's method is not listed here.
"""

from __future__ import annotations

from typing import Final


def _calls(**methods: str) -> frozenset[str]:
    return frozenset(f"{port}.{method}" for port, names in methods.items() for method in names.split())


CHANGING: Final = _calls(
    actors="create end send_genesis ask evacuate renew_snapshot",
    nodes="preflight quarantine begin_quarantine request request_machine cancel",
    records="write_start write_recovery write_cluster write_settings write_rollbacks",
    restorers="create kill begin ask begin_probe",
)
WITHIN: Final = {
    "recreate": "`actors.create` has killed the member's unusable actors",
    "created": "`actors.create` has created the peer, but not the server",
    "server ended": "`actors.end` has killed the server, but not the peer",
    "peer left": "`actors.evacuate` has made a peer exit, but no server",
}
CHANGING_STEPS: Final = frozenset({"acquire_ownership", "stage", "begin", "settle", "release"})
"""`restorers.begin` and `restorers.ask` run one of the restorer's steps. These steps change the archive or a disk."""
OTHER_STEPS: Final = frozenset({"probe", "any_passes", "preview", "activity"})
RECORD_READS: Final = _calls(records="read_start read_recovery read_cluster read_settings")
QUESTIONS: Final = RECORD_READS | _calls(
    actors="refresh describe statuses membership has_quorum archive_of_peers any_exist",
    nodes="survey read_contents read_settings",
)
"""Calls that change nothing, and on whose answers the keeper decides. A world may inject a fault before each."""
UNOBSERVED: Final = _calls(
    actors="are_complete crashed server_failures state",
    nodes="live draining own_id is_pending",
    records="read_rollbacks",  # answers a caller; no check reads this record
    restorers="about_this_cluster wait result probe_failure",
)
"""The other calls that change nothing."""
OF_FAULTS: Final = "actors.end_faults"
"""Changes only the fault injector, which these worlds lack. The keeper repeats the call before it fills the slot."""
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
    actors="create end ask evacuate renew_snapshot",
    nodes="preflight quarantine begin_quarantine request request_machine cancel",
    restorers="begin_probe",
)
"""The calls before which each simulation's test must have crashed the keeper. Together they are all of `CHANGING`."""
