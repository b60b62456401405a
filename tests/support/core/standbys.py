"""A leader that may put followers on standby, and what it sends to whom."""

from __future__ import annotations

from dataclasses import replace

from raft_actors.core.effects import Effect
from raft_actors.core.messages import AppendEntries
from tests.support.core.builders import SETTINGS, Peer, leader, log_of, requests

DELAY_MS = 20
THRIFTY = replace(SETTINGS, standby_delay_ms=DELAY_MS, append_entries_max=8, append_bytes_max=10_000)


def entries_sent(effects: list[Effect]) -> dict[int, int]:
    """How many entries go to which member."""
    return {to: len(each.entries) for to, each in requests(effects, AppendEntries).items() if each.entries}


def steady(peer: Peer | None = None) -> Peer:
    """A leader with a committed entry of its term, which all hold."""
    peer = peer or leader(log=log_of(1), settings=THRIFTY)
    peer.sync()
    for member in peer.state.configurations.others(peer.state.member_id):
        peer.accepted(member.member_id)
    assert peer.state.commit_index == peer.state.log.last.index
    return peer
