"""The log records which `version` of a user's class accepted each command, and another version refuses to apply it."""

from __future__ import annotations

import pytest

from raft_actors.application.host import ApplicationHost, ApplicationStopped
from raft_actors.application.settings import HostLimits, SessionLimits
from raft_actors.application.versions import Versions, versions_of
from raft_actors.errors import ConfigError
from raft_actors.protocol.application_messages import Provenance
from raft_actors.protocol.client_messages import Attempt, TooLarge
from tests.support.application.builders import (
    EPOCH,
    Committed,
    Journal,
    answers,
    apply,
    attached_host,
    attempt,
    attempt_at,
    copy_of,
    done,
    entry,
    entry_of,
    fence,
    propose,
    submit,
)
from tests.support.core.builders import directory


def host_of(version: int, *replays: int, limits: HostLimits | None = None, state: bytes = b"") -> ApplicationHost:
    host = ApplicationHost(Journal(), SessionLimits(), limits, versions=Versions(version, frozenset(replays)))
    if state:
        host.restore([memoryview(state)])
    host.attach(EPOCH)
    return host


def accepted_by(version: int, given: Attempt | None = None) -> Committed:
    host = host_of(version)
    submit(host, 1, given or attempt(by=f"v{version}"))
    return copy_of(propose(host))


def test_a_tag_changes_neither_the_answer_nor_the_hash_that_an_earlier_release_computes() -> None:
    host, without_versions = host_of(1), attached_host()
    submit(host, 1, attempt())
    proposal = propose(host)
    assert apply(host, 1, entry_of(proposal)) == apply(without_versions, 1, copy_of(proposal))
    assert answers(host) == {1: done(b"1", 1)}


@pytest.mark.parametrize(("logged", "own"), [(1, 2), (2, 1), (0, 1)])
def test_another_version_refuses_a_command_unless_it_replays_that_version(logged: int, own: int) -> None:
    host = host_of(own)
    with pytest.raises(ApplicationStopped, match=rf"class of version {logged}.*replays = \({logged},\)"):
        apply(host, 1, accepted_by(logged))
    assert host.stopped is not None
    assert (host.applied_index, host.stopped.wants_snapshot) == (0, False)
    assert apply(host_of(own, logged), 1, accepted_by(logged)).applied_index == 1


def test_entries_without_commands_and_those_of_earlier_releases_are_never_refused() -> None:
    assert apply(host_of(2), 1, entry(b"untagged"), accepted_by(1, attempt_at(fence(1)))).applied_index == 2


def test_the_next_version_continues_from_a_snapshot_before_the_refused_entry() -> None:
    old, log = host_of(1), (accepted_by(1), accepted_by(2))
    with pytest.raises(ApplicationStopped):
        apply(old, 1, *log)
    state = b"".join(old.snapshot(Provenance(computed_by=directory(0), agreed=None)))
    assert apply(host_of(2, state=state), 1, *log) == apply(attached_host(), 1, *log)


def test_a_batch_that_leaves_no_space_for_the_tag_is_too_large() -> None:
    large = attempt(1, bytes(100))
    host = host_of(1, limits=HostLimits(proposal_bytes_max=large.size_bytes))
    submit(host, 1, large)
    assert host.next_proposal() is None
    assert isinstance(answers(host)[1], TooLarge)


@pytest.mark.parametrize("attributes", [{}, {"version": lambda self: 7}, {"version": property(lambda self: 7)}])
def test_the_default_version_is_1(attributes: dict[str, object]) -> None:
    assert versions_of(type("Bank", (), attributes)) == Versions(1, frozenset())


@pytest.mark.parametrize(("name", "value"), [("version", "2"), ("version", -1), ("replays", 1), ("replays", ("1",))])
def test_an_invalid_attribute_is_named(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=f"Bank.{name} is"):
        versions_of(type("Bank", (), {name: value}))
