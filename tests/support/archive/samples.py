"""One object of each kind that an archive holds, with its name, its value and its codec."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_digest

from raft_actors.archive import formats
from raft_actors.archive.layout import (
    Generation,
    HeartbeatName,
    ManifestName,
    Name,
    OwnerMarkerName,
    PartName,
    RecordName,
    SegmentName,
    Upload,
)
from raft_actors.core.entries import Command, Entry, Genesis, Noop, SnapshotMeta
from raft_actors.core.types import EntryId, LogIndex, Term
from tests.support.archive.rig import CONFIGURATION


class Sample(NamedTuple):
    name: Name
    value: Any
    encode: Callable[[Any, Any], bytes]
    decode: Callable[[Any, bytes | None], Any]

    @property
    def data(self) -> bytes:
        return self.encode(self.name, self.value)


def resealed(data: bytes) -> bytes:
    """Returns the modified object with a recomputed checksum."""
    return data[:-8] + xxh3_64_digest(data[:-8])


def _at(term: int, index: int) -> EntryId:
    return EntryId(Term(term), LogIndex(index))


_GENERATION: Final = Generation(7, "0123456789abcdef")
_UPLOAD: Final = Upload(_GENERATION, LogIndex(40), Term(3), "fedcba9876543210", time_us=2**50)
_MANIFEST: Final = ManifestName(_UPLOAD, 1)
_SEGMENT: Final = SegmentName(_GENERATION, LogIndex(41), LogIndex(43), Term(4), time_us=2**50 + 1)
_PAYLOADS: Final = (Noop(), Command(data=b"put"), CONFIGURATION)

SAMPLES: Final = {
    "claim": Sample(
        OwnerMarkerName(7),
        formats.Owner(generation=_GENERATION, start_id="keeper", about={"session": "s"}, floor_us=2**50),
        lambda _, owner: formats.encode_owner(owner),
        formats.decode_owner,
    ),
    "record": Sample(
        RecordName(Generation(8, "00000000000000ff"), b"c" * 16),
        formats.Record(base=_MANIFEST, segments=(_SEGMENT,), continues=True, start_id="keeper", began_us=2**50 + 2),
        formats.encode_record,
        formats.decode_record,
    ),
    "heartbeat": Sample(
        HeartbeatName(_GENERATION),
        formats.Heartbeat(nonce="n", index=43, snapshot_index=40, ended=True),
        formats.encode_heartbeat,
        formats.decode_heartbeat,
    ),
    "segment": Sample(
        _SEGMENT,
        formats.ArchivedSegment(
            Term(3),
            tuple(Entry(id=_at(4, at), payload=payload, stamp_ms=at) for at, payload in enumerate(_PAYLOADS, 41)),
        ),
        formats.encode_segment,
        formats.decode_segment,
    ),
    "part": Sample(PartName(_UPLOAD, 1), b"state", formats.encode_part, formats.decode_part),
    "manifest": Sample(
        _MANIFEST,
        formats.Manifest(
            genesis=Genesis(cluster_id=b"b" * 16, group="jobs", configuration=CONFIGURATION, settings=b"settings"),
            meta=SnapshotMeta(
                last=_at(3, 40), stamp_ms=9, read_lease_ms=5, configuration_id=_at(2, 6), configuration=CONFIGURATION
            ),
        ),
        formats.encode_manifest,
        formats.decode_manifest,
    ),
}
