"""A user's class refuses the commands of another `version`, and the snapshots of a higher one."""

from __future__ import annotations

import io
import itertools
import tarfile
from collections.abc import Iterable, Iterator
from types import SimpleNamespace

import pytest

from raft_actors.errors import ConfigError, SnapshotGone
from raft_actors.protocol.application_messages import MACHINE_STOPPED, OTHER_VERSION, Provenance
from raft_actors.protocol.client_messages import Attempt, TooLarge
from raft_actors.server.applier import ApplicationStopped, Applier, MachineFailed
from raft_actors.server.settings import HostLimits, SessionLimits
from raft_actors.server.versions import Versions, versions_of
from tests.support.core.builders import directory
from tests.support.server.builders import (
    EPOCH,
    Committed,
    Journal,
    answers,
    apply,
    attached_applier,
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


def applier_of(version: int, *replays: int, limits: HostLimits | None = None, state: bytes = b"") -> Applier:
    applier = Applier(Journal(), SessionLimits(), limits, versions=Versions(version, frozenset(replays)))
    if state:
        applier.restore([memoryview(state)])
    applier.attach(EPOCH)
    return applier


def accepted_by(version: int, given: Attempt | None = None) -> Committed:
    applier = applier_of(version)
    submit(applier, 1, given or attempt(by=f"v{version}"))
    return copy_of(propose(applier))


def test_a_tag_changes_neither_the_answer_nor_the_hash_that_an_earlier_release_computes() -> None:
    applier, without_versions = applier_of(1), attached_applier()
    submit(applier, 1, attempt())
    proposal = propose(applier)
    assert apply(applier, 1, entry_of(proposal)) == apply(without_versions, 1, copy_of(proposal))
    assert answers(applier) == {1: done(b"1", 1)}


@pytest.mark.parametrize(("logged", "own"), [(1, 2), (2, 1), (0, 1)])
def test_another_version_refuses_a_command_unless_it_replays_that_version(logged: int, own: int) -> None:
    applier = applier_of(own)
    with pytest.raises(ApplicationStopped, match=rf"class of version {logged}.*replays = \({logged},\)"):
        apply(applier, 1, accepted_by(logged))
    assert applier.stopped is not None
    assert (applier.applied_index, applier.stopped.wants_snapshot) == (0, False)
    assert apply(applier_of(own, logged), 1, accepted_by(logged)).applied_index == 1


def test_entries_without_commands_and_those_of_earlier_releases_are_never_refused() -> None:
    assert apply(applier_of(2), 1, entry(b"untagged"), accepted_by(1, attempt_at(fence(1)))).applied_index == 2


def test_the_next_version_continues_from_a_snapshot_before_the_refused_entry() -> None:
    old, log = applier_of(1), (accepted_by(1), accepted_by(2))
    with pytest.raises(ApplicationStopped):
        apply(old, 1, *log)
    state = b"".join(old.snapshot(Provenance(computed_by=directory(0), agreed=None)))
    assert apply(applier_of(2, state=state), 1, *log) == apply(attached_applier(), 1, *log)


def snapshot_of(applier: Applier) -> bytes:
    apply(applier, applier.applied_index + 1, entry(b"untagged"))
    return b"".join(applier.snapshot(Provenance(computed_by=directory(0), agreed=None)))


@pytest.mark.parametrize(("written", "own"), [(2, 1), (1, 0), (2**62, 1)])
def test_a_lower_version_refuses_a_snapshot_unless_it_replays_that_version(written: int, own: int) -> None:
    state = snapshot_of(applier_of(written))
    advice = rf"class of version {written}.*replays = \({written},\).*discards whatever its `restore` ignores"
    with pytest.raises(ApplicationStopped, match=advice) as refusal:
        applier_of(own, state=state)
    assert str(refusal.value).startswith(MACHINE_STOPPED)  # so the next start retries the member
    assert OTHER_VERSION in str(refusal.value)  # so a recovery may continue from the member
    rolled_back = snapshot_of(applier_of(own, written, state=state))
    assert applier_of(own, state=rolled_back).applied_index == 2


def test_snapshots_of_lower_versions_and_of_earlier_releases_are_never_refused() -> None:
    earlier, own = snapshot_of(attached_applier()), snapshot_of(applier_of(5))
    assert own == b"\xb3raft-actors state 4\x05" + earlier.removeprefix(b"\xb3raft-actors state 3")
    for version, state in ((0, earlier), (5, own), (6, own)):
        assert applier_of(version, state=state).applied_index == 1


def test_two_classes_that_refuse_each_others_data_name_a_way_out_that_discards_nothing() -> None:
    new, log = applier_of(2), (accepted_by(2), accepted_by(1))
    with pytest.raises(ApplicationStopped, match=r"replays = \(1,\).*or if version 1 refuses this class's snapshot"):
        apply(new, 1, *log)
    state = b"".join(new.snapshot(Provenance(computed_by=directory(0), agreed=None)))
    with pytest.raises(ApplicationStopped):
        applier_of(1, state=state)
    assert apply(applier_of(2, 1, state=state), 1, *log) == apply(attached_applier(), 1, *log)


def test_a_batch_that_leaves_no_space_for_the_tag_is_too_large() -> None:
    large = attempt(1, bytes(100))
    applier = applier_of(1, limits=HostLimits(proposal_bytes_max=large.size_bytes))
    submit(applier, 1, large)
    assert applier.next_proposal() is None
    assert isinstance(answers(applier)[1], TooLarge)


@pytest.mark.parametrize("attributes", [{}, {"version": lambda self: 7}, {"version": property(lambda self: 7)}])
def test_the_default_version_is_1(attributes: dict[str, object]) -> None:
    assert versions_of(type("Bank", (), attributes)) == Versions(1, frozenset())


@pytest.mark.parametrize(("name", "value"), [("version", "2"), ("version", -1), ("replays", 1), ("replays", ("1",))])
def test_an_invalid_attribute_is_named(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=f"Bank.{name} is"):
        versions_of(type("Bank", (), {name: value}))


class ReadsOneChunk(Journal):
    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.commands = [bytes(next(chunks))]


class RebuildsItsIndex(Journal):
    def snapshot(self) -> Iterator[bytes]:
        return itertools.chain(super().snapshot(), [bytes(5000)])

    def restore(self, chunks: Iterator[memoryview]) -> None:
        next(chunks)


class InTarFile(Journal):
    """A reader of a tar stream stops before the padding."""

    def snapshot(self) -> Iterator[bytes]:
        with tarfile.open(fileobj=(file := io.BytesIO()), mode="w|") as archive:
            archive.addfile(tarfile.TarInfo("state"))
        yield file.getvalue()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        stream = SimpleNamespace(read=lambda _: bytes(next(chunks, b"")))
        assert tarfile.open(fileobj=stream, mode="r|", bufsize=512).getnames() == ["state"]  # noqa: SIM115


def chunks_of(kind: type[Journal], version: int = 1) -> list[memoryview]:
    applier = Applier(kind(), SessionLimits(), versions=Versions(version, frozenset()))
    applier.attach(EPOCH)
    applier.machine.apply(0, bytes(3000 if kind is ReadsOneChunk else 3))
    state = memoryview(snapshot_of(applier))
    return [state[at : at + 512] for at in range(0, len(state), 512)]


def restore_with(kind: type[Journal], chunks: Iterable[memoryview]) -> Applier:
    applier = Applier(kind(), SessionLimits(), versions=Versions(1, frozenset()))
    applier.restore(chunks)
    return applier


class TestAWholeRestore:
    def test_a_class_that_loses_the_unread_chunks_is_refused_and_a_corrected_class_gets_everything(self) -> None:
        chunks = chunks_of(ReadsOneChunk)
        with pytest.raises(MachineFailed, match=r"left \d+ of 3016 bytes unread.*read all chunks, even those"):
            restore_with(ReadsOneChunk, chunks)
        assert restore_with(Journal, chunks).machine.query(b"") == b":" + bytes(3000) + b",untagged"

    @pytest.mark.parametrize("kind", [RebuildsItsIndex, InTarFile])
    def test_unread_bytes_alone_are_no_error(self, kind: type[Journal]) -> None:
        assert restore_with(kind, chunks_of(kind)).applied_index == 1

    def test_a_class_may_ignore_what_another_version_has_written(self) -> None:
        assert restore_with(ReadsOneChunk, chunks_of(ReadsOneChunk, version=0)).applied_index == 1

    @pytest.mark.parametrize("reaction", ["swallows", "raises another", "exits", "never meets it"])
    def test_an_error_of_the_chunks_fails_the_restore_whatever_the_class_does(self, reaction: str) -> None:
        class Careless(Journal):
            def restore(self, chunks: Iterator[memoryview]) -> None:
                try:
                    next(chunks) if reaction == "never meets it" else super().restore(chunks)
                except Exception as failure:
                    if reaction != "swallows":
                        raise (SystemExit if reaction == "exits" else ValueError) from failure

        def cut_off() -> Iterator[memoryview]:
            yield from chunks_of(ReadsOneChunk)[:2]
            raise SnapshotGone("the peer has restarted")

        with pytest.raises(SnapshotGone):
            restore_with(Careless, cut_off())
