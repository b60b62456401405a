"""`sys.exit()` in a user's state machine is handled like any other exception, and does not end the server's process."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest

from raft_actors.core.types import DirectoryId, LogIndex
from raft_actors.protocol.application_messages import Provenance
from raft_actors.protocol.client_messages import QueryDone
from raft_actors.server.applier import ApplicationStopped, Applier
from raft_actors.server.machine import create_machine
from raft_actors.server.settings import SessionLimits, Ticket
from tests.support.server.builders import LATE_MS, Journal, apply, apply_request, attached_applier, entry, query_answers

OWN = Provenance(computed_by=DirectoryId(b"directory-123456"), agreed=None)


class Exiting(Journal):
    """A state machine whose methods call `sys.exit()`."""

    def apply(self, index: int, command: bytes) -> bytes:
        sys.exit("of a user")

    def query(self, request: bytes) -> bytes:
        sys.exit("of a user")

    def snapshot(self) -> Iterator[bytes]:
        yield b"a fragment"
        sys.exit("of a user")

    def restore(self, chunks: Iterator[memoryview]) -> None:
        sys.exit("of a user")


def test_exit_in_a_query_fails_that_query() -> None:
    applier = attached_applier(Exiting())
    applier.read(Ticket(1), [b""], LogIndex(0), LATE_MS)
    answer = query_answers(applier)[1]
    assert isinstance(answer, QueryDone)
    assert answer.failed[0].why.startswith("SystemExit in query")


def test_exit_in_a_command_stops_the_replica() -> None:
    with pytest.raises(ApplicationStopped, match="SystemExit in apply"):
        attached_applier(Exiting()).apply(apply_request(1, entry(b"a")))


def test_exit_in_a_snapshot_fails_that_snapshot() -> None:
    fragments = attached_applier(Exiting()).snapshot(OWN)
    with pytest.raises(RuntimeError, match="SystemExit"):
        list(fragments)


def test_exit_in_a_restore_fails_that_restore() -> None:
    applier = attached_applier()
    apply(applier, 1, entry(b"a"))
    with pytest.raises(RuntimeError, match="SystemExit"):
        Applier(Exiting(), SessionLimits()).restore(map(memoryview, applier.snapshot(OWN)))


def test_exit_in_the_factory_raises_runtime_error() -> None:
    with pytest.raises(RuntimeError, match="SystemExit"):
        create_machine(lambda settings: sys.exit("of a user"), b"")
