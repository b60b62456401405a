"""Simulator checks of each completed snapshot.

A snapshot must end at a committed entry, and name that entry's time and configuration. Its state hash must be the one
that the applications had at that index. Apart from its provenance, it must equal every other snapshot of the index.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.protocol.codec import FieldReader
from raft_actors.server.applier import read_version
from tests.simulation.group.checks.commits import Commits
from tests.simulation.group.checks.machines import Machines
from tests.simulation.group.checks.tree import Node, Tree
from tests.simulation.group.checks.violation import Violation


class Snapshots:
    """The checks, with a digest of every snapshot so far."""

    def __init__(self, tree: Tree, commits: Commits, machines: Machines) -> None:
        self._tree = tree
        self._commits = commits
        self._machines = machines
        self._states: dict[int, tuple[bytes, str]] = {}
        """Digest of the state at an index, without who computed it, and whose snapshot was the first."""

    def check_meta(self, meta: SnapshotMeta, whose: str) -> Node:
        """Checks a snapshot's metadata, and returns its last entry."""
        node = self._commits.find(meta.last, f"a snapshot of {whose}")
        assert node.entry is not None, "a snapshot covers at least one entry"
        at = node.configured_by
        claimed = (meta.stamp_ms, meta.configuration_id, meta.configuration)
        true = (node.entry.stamp_ms, _id_of(at), self._tree.configuration_of(node))
        if claimed != true:
            raise Violation("a snapshot says what it is", f"that of {whose} at {node}: {claimed}, and it is {true}")
        return node

    def check_term(self, node: Node, term: int, whose: str) -> None:
        """Checks that the disk's term is at least the term in which the snapshot's last entry was committed.

        Otherwise the member could, after a restart, follow an earlier leader that lacks the entry.
        """
        committed_in = self._commits.term_of(node.index)
        if term < committed_in:
            raise Violation(
                "a name waits for the term",
                f"{whose} has a snapshot of {node}, committed in term {committed_in}, and its disk has term {term}",
            )

    def check_state(self, meta: SnapshotMeta, fragments: Iterable[bytes], whose: str) -> None:
        """Checks the state in a snapshot."""
        if self._machines.known_to_differ:
            return  # and whose state continued from which snapshot is not known here
        reader = FieldReader(map(memoryview, fragments))
        read_version(reader)
        index, term, state_hash = reader.read(int), reader.read(int), reader.read(bytes)
        for kind in (bytes, int, bytes):
            reader.read(kind)  # who computed it
        digest = blake2b(digest_size=16)
        for fragment in reader.rest():
            digest.update(fragment)
        known = self._machines.hash_at(meta.last.index)
        first = self._states.setdefault(meta.last.index, (digest.digest(), whose))
        if (term, index) != (meta.last.term, meta.last.index) or state_hash != known or first[0] != digest.digest():
            raise Violation(
                "a snapshot holds the state it names",
                f"that of {whose} at {meta.last} has a state after {term}/{index}, "
                f"state hash {state_hash.hex()}, applications "
                f"{known.hex() if known else 'none'}; {'as' if first[0] == digest.digest() else 'unlike'} {first[1]}'s",
            )


def _id_of(node: Node) -> EntryId:
    return EntryId(Term(node.term), LogIndex(node.index))
