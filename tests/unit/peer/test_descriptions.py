"""A peer's answers hold what keeper, starters and status read of them, and nothing that these do not know."""

from __future__ import annotations

from typing import get_type_hints

from raft_actors.peer.archiving import ArchiveRow
from raft_actors.peer.status import PeerDescription, PeerRow
from tests.unit.peer.node import QUICK, Begin, Node, genesis, wait_for_state

WHERE = {"node_id", "node", "goes_with", "pid", "rss_bytes", "cpu_s", "niceness", "version"}
"""Added by the actor."""
OF_A_ARCHIVE = get_type_hints(ArchiveRow).keys()
OF_A_DISK = {"path", "disk_free_bytes", "disk_total_bytes"}
"""This peer's storage is in memory."""


def test_a_running_peer_answers_with_every_field_and_no_other(begin: Begin) -> None:
    peer = begin(Node(genesis(1)), QUICK)
    wait_for_state(peer, "running")
    assert peer.status().keys() | WHERE | OF_A_DISK | OF_A_ARCHIVE == get_type_hints(PeerRow).keys()
    assert peer.describe().keys() | WHERE == get_type_hints(PeerDescription).keys()


def test_a_peer_that_does_not_run_answers_with_the_fields_of_any_state(begin: Begin) -> None:
    peer = begin(Node(), QUICK)
    wait_for_state(peer, "uninitialised")
    assert peer.status().keys() | WHERE == peer.describe().keys() | WHERE == get_type_hints(PeerDescription).keys()
