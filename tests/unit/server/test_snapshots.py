"""`Applier.snapshot` and `restore`: a restored applier behaves exactly like the original.

The snapshot is a stream of bytes with the client sessions, the state hash and the state machine's own state.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from raft_actors.core.types import DirectoryId, LogIndex
from raft_actors.protocol.application_messages import Applied, HashPoint, Provenance
from raft_actors.protocol.batches import Batch, checksum_commands
from raft_actors.protocol.codec import FieldReader, Malformed, join_fragments, pack_fields
from raft_actors.server.applier import ApplicationStopped, Applier
from raft_actors.server.settings import SessionLimits
from tests.support.server.builders import (
    EPOCH,
    OTHER_EPOCH,
    Committed,
    Journal,
    apply,
    apply_request,
    batch,
    entry,
    noop,
)

BY = b"directory-123456"
OWN = Provenance(computed_by=DirectoryId(BY), agreed=None)
FORMAT = "raft-actors state 3"
AT_5 = (FORMAT, 5, 1, bytes(16), BY, 0, bytes(16))
OF_C = (*AT_5, -1, 1, 5, 0, 1, b"c" * 16)
"""One session, last used in entry 5."""
LIMITS = SessionLimits(commands_max=6, sessions_max=4, idle_ms_max=3_000)


def applier(machine: object = None) -> Applier:
    return Applier(machine or Journal(), LIMITS)  # type: ignore[arg-type]


def restored(chunks: Iterable[bytes], machine: object = None) -> Applier:
    fresh = applier(machine)
    fresh.restore(map(memoryview, chunks))
    return fresh


def entries(seed: int, count: int) -> list[Committed]:
    """Commands of more clients than there may be sessions, some late, some twice, in bursts and after pauses."""
    rng, stamp_ms, drawn = random.Random(seed), 0, []
    for _ in range(count):
        stamp_ms += rng.choice((0, 10, 400, 2_000))
        batches = [_batch(rng, len(drawn)) for _ in range(rng.randrange(4))]
        drawn.append(entry(*batches, stamp_ms=stamp_ms) if batches else noop(stamp_ms=stamp_ms))
    return drawn


def _batch(rng: random.Random, index: int) -> Batch:
    sequence = rng.randrange(12)
    return batch(
        sequence,
        by=rng.choice("abcdefg"),
        acked_below=rng.randrange(sequence + 1),
        opens=rng.choice((None, index, rng.randrange(index + 1), rng.randrange(index + 1))),
    )


class TestRoundTrip:
    @pytest.mark.long
    @pytest.mark.parametrize("seed", range(40))
    def test_a_restored_applier_continues_like_the_original(self, seed):
        """Anything that the snapshot omitted would change a result, an eviction or the state hash."""
        drawn = entries(seed, 120)
        at = random.Random(seed).randrange(1, 100)
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, *drawn[:at])
        other = restored(original.snapshot(OWN))
        assert (other.applied_index, other.state_hash) == (at, original.state_hash)
        other.attach(OTHER_EPOCH)
        for begin in range(at, 120, 7):
            last = apply(original, begin + 1, *drawn[begin : begin + 7])
            mine = other.apply(apply_request(begin + 1, *drawn[begin : begin + 7], epoch=OTHER_EPOCH))
            assert isinstance(mine, Applied)
            assert (mine.applied_index, mine.state_hash) == (last.applied_index, last.state_hash)
        assert list(other.snapshot(OWN)) == list(original.snapshot(OWN))

    def test_a_retry_gets_its_first_answer(self):
        """The sessions are part of the state."""
        machine = Journal()
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, entry(batch(1, opens=0)))
        other = restored(original.snapshot(OWN), machine)
        other.attach(EPOCH)
        apply(other, 2, entry(batch(1)))
        assert machine.commands == [b"1"]

    def test_entries_applied_during_a_snapshot_are_not_in_it(self):
        original = applier()
        original.attach(EPOCH)
        drawn = entries(5, 40)
        apply(original, 1, *drawn[:20])
        expected, chunks = list(original.snapshot(OWN)), original.snapshot(OWN)
        apply(original, 21, *drawn[20:])
        fields = FieldReader(map(memoryview, chunks))
        assert (fields.read(str), fields.read(int)) == ("raft-actors state 3", 20)
        assert restored(expected).applied_index == 20

    def test_a_generator_machine_is_also_captured_at_the_call(self):
        """A generator runs only when its first fragment is requested, which would be after all session fields."""

        class Lazy(Journal):
            def snapshot(self) -> Iterator[bytes]:
                yield b"%d" % len(self.commands)

        original = applier(Lazy())
        original.attach(EPOCH)
        apply(original, 1, *entries(5, 20))
        count = len(original.machine.commands)
        fragments = original.snapshot(OWN)
        apply(original, 21, *entries(6, 20))
        assert len(original.machine.commands) > count
        assert list(fragments)[-1] == b"%d" % count

    @pytest.mark.long
    def test_equal_states_give_equal_bytes_whatever_the_hash_seed(self):
        program = (
            "from tests.unit.server.test_snapshots import *\n"
            "one = applier(); one.attach(EPOCH); apply(one, 1, *entries(3, 60))\n"
            "import hashlib; print(hashlib.sha256(b''.join(one.snapshot(OWN))).hexdigest())"
        )
        said = {
            subprocess.run(
                [sys.executable, "-c", program],
                env={**os.environ, "PYTHONHASHSEED": seed},
                cwd=Path(__file__).parents[3],
                capture_output=True,
                text=True,
                check=True,
            ).stdout
            for seed in ("1", "2")
        }
        assert len(said) == 1


class TestTheStream:
    def test_golden_bytes(self):
        """docs/internals/formats.md; a change needs another format."""
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, entry(batch(1, b"x", opens=0), stamp_ms=7))
        data = b"".join(original.snapshot(OWN))
        assert (
            data.hex()
            == (
                "b3"
                + b"raft-actors state 3".hex()
                + "01"
                + "01"
                + "c410"
                + original.state_hash.hex()
                + "c410"
                + BY.hex()
                + "00"  # nothing agreed
                + "c410"
                + bytes(16).hex()
                + "ff01"  # -1: nothing dropped
                "010701"  # one last use, at index 1, stamp 7, of one client
                "c410" + (b"c" + b"-" * 15).hex() + "0001"  # it acknowledged nothing, one result
                "01"
                + "ce"
                + f"{checksum_commands([b'x']):08x}"
                + "c404"
                + "91c40131"  # of sequence 1: checksum, [b"1"]
                "01000000" + "78"  # the machine's own: b"x"
            )
        )

    @pytest.mark.parametrize("agreed", [None, HashPoint(index=LogIndex(4), state_hash=b"a" * 16)])
    def test_the_provenance_round_trips(self, agreed):
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, *entries(1, 5))
        assert original.provenance is None
        provenance = Provenance(computed_by=DirectoryId(BY), agreed=agreed)
        assert restored(original.snapshot(provenance)).provenance == provenance

    @pytest.mark.parametrize("size", [1, 2, 3, 7, 50])
    def test_the_stream_may_be_split_anywhere(self, size):
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, *entries(9, 30))
        data = b"".join(original.snapshot(OWN))
        fragments = [data[at : at + size] for at in range(0, len(data), size)]
        reader = FieldReader(map(memoryview, fragments))
        whole = FieldReader(map(memoryview, [data]))
        for kind in (str, int, int, bytes, bytes, int, bytes, int, int):
            assert reader.read(kind) == whole.read(kind)
        assert b"".join(reader.rest()) == b"".join(whole.rest())

    def test_a_damaged_stream_raises_nothing_but_malformed(self):
        """Detecting all damage is the job of the storage's checksums."""
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, *entries(9, 30))
        data = b"".join(original.snapshot(OWN))
        rng = random.Random(1)
        for _ in range(600):
            changed = bytearray(data)
            changed[rng.randrange(len(changed))] = rng.randrange(256)
            try:
                restored([bytes(changed[: rng.choice((len(changed), rng.randrange(len(changed))))])])
            except Malformed:
                continue

    @pytest.mark.parametrize(
        "fields",
        [
            (),
            ("raft-actors state 1",),
            (FORMAT, 0, 0, bytes(16), BY, 0, bytes(16), -1, 0),
            (FORMAT, 5, 1, bytes(16), b"", 0, bytes(16), -1, 0),
            (FORMAT, 5, 1, bytes(16), BY, 6, bytes(16), -1, 0),
            (FORMAT, 5, 1, bytes(16), BY, 5, b"", -1, 0),
            (FORMAT, 5, 1, bytes(15), BY, 0, bytes(16), -1, 0),
            (FORMAT, b"5", 1, bytes(16), BY, 0, bytes(16), -1, 0),
            (*AT_5, 6, 0),
            (*AT_5, -1, 5),
            (*AT_5, -1, 1, 6, 0, 1, bytes(16), 0, 0),
            (*AT_5, -1, 1, 5, 0, 0),
            (*AT_5, -1, 1, 5, 0, 1, b"c", 0, 0),
            (*AT_5, -1, 1, 5, 0, 2, b"d" * 16, 0, 0, b"c" * 16, 0, 0),
            (*AT_5, -1, 2, 5, 0, 1, b"c" * 16, 0, 0, 4, 0, 1, b"d" * 16, 0, 0),
            (*OF_C, -1, 0),
            (*OF_C, 2, 7),
            (*OF_C, 2, 1, 1, 0, join_fragments([b"r"])),
            (*OF_C, 2, 2, 3, 0, join_fragments([b"r"]), 3, 0, join_fragments([b"r"])),
            (*OF_C, 2, 1, 3, 0, join_fragments([])),
            (*OF_C, 2, 1, 3, 0, b"r"),
            (*OF_C, 2, 1, 3, 0, join_fragments([b"r"] * 7)),
        ],
    )
    def test_impossible_fields_are_rejected(self, fields):
        with pytest.raises(Malformed):
            restored(pack_fields(fields))


class TestPreconditions:
    def test_an_applier_that_has_applied_entries_cannot_be_restored(self):
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, *entries(1, 3))
        chunks = list(original.snapshot(OWN))
        with pytest.raises(AssertionError):
            original.restore(map(memoryview, chunks))

    def test_a_stopped_applier_gives_no_snapshot(self):
        class Broken(Journal):
            def apply(self, index: int, command: bytes) -> bytes:
                raise RuntimeError

        original = applier(Broken())
        original.attach(EPOCH)
        with pytest.raises(ApplicationStopped):
            apply(original, 1, entry(batch(1, opens=0)))
        with pytest.raises(ApplicationStopped):
            original.snapshot(OWN)

    def test_a_fragment_that_is_not_bytes_raises_type_error(self):
        class Wrong(Journal):
            def snapshot(self) -> Iterator[bytes]:
                yield "text"  # type: ignore[misc]

        original = applier(Wrong())
        original.attach(EPOCH)
        apply(original, 1, entry(batch(1, opens=0)))
        with pytest.raises(TypeError, match="bytes"):
            list(original.snapshot(OWN))

    def test_state_hashes_from_before_the_snapshot_are_not_reported_again(self):
        """They were compared already, or computed by another."""
        original = applier()
        original.attach(EPOCH)
        apply(original, 1, *entries(1, 1_100))
        assert original.hash_points()[0].index < original.applied_index
        other = restored(original.snapshot(OWN))
        assert other.hash_points() == original.hash_points()[-1:]
        assert other.applied_index == LogIndex(1_100)
