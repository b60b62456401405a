"""The decoders of an archive's objects and names, for fuzz.py."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raft_actors.archive import formats
from raft_actors.archive.layout import Generation, HeartbeatName, RevisionName, parse
from raft_actors.config import ArchiveSettings
from raft_actors.errors import ArchiveTooNew, ArchiveTooOld
from tests.support.archive.samples import SAMPLES, resealed
from tests.support.storage.target import Decoder

_DECODE: Final[dict[str, Callable[..., object]]] = {
    "claim": formats.decode_owner,
    "record": formats.decode_record,
    "heartbeat": formats.decode_heartbeat,
    "segment": formats.decode_segment,
    "part": formats.decode_part,
    "manifest": formats.decode_manifest,
}

_HEARTBEAT: Final = HeartbeatName(Generation(7, "0123456789abcdef"))
_SETTINGS: Final = ArchiveSettings(given_by="s", revision=1)
_CHANGE: Final = RevisionName(_HEARTBEAT.generation, 1)
_NAMES_WITH_TIMES: Final = (
    b"lives/00000007-0123456789abcdef/log-0000000000000041-0000000000000043-4-1800000000000000",
    b"lives/00000007-0123456789abcdef/snapshot-0000000000000040-3-fedcba9876543210-1800000000000000"
    b".manifest-000001-0000000000000041",
)

ARCHIVE: Final[tuple[Decoder, ...]] = (
    *(
        Decoder(
            name=f"archive: {kind}",
            decode=partial(_DECODE[kind], sample.name),
            samples=(sample.data,),
            errors=(formats.BadObject, ArchiveTooNew, ArchiveTooOld),
            encode=partial(sample.encode, sample.name),
            seal=resealed,
        )
        for kind, sample in SAMPLES.items()
    ),
    Decoder(
        name="archive: heartbeat with a retention",
        decode=partial(formats.decode_object, _HEARTBEAT),
        samples=(formats.encode_heartbeat(_HEARTBEAT, formats.Heartbeat(nonce="n", start_id="s", settings=_SETTINGS)),),
        errors=(formats.BadObject, ArchiveTooNew, ArchiveTooOld),
        encode=partial(formats.encode_heartbeat, _HEARTBEAT),
        seal=resealed,
    ),
    Decoder(
        name="archive: settings",
        decode=partial(formats.decode_settings, _CHANGE),
        samples=(formats.encode_settings(_CHANGE, _SETTINGS),),
        errors=(formats.BadObject, ArchiveTooNew, ArchiveTooOld),
        encode=partial(formats.encode_settings, _CHANGE),
        seal=resealed,
    ),
    Decoder(
        name="archive: name",
        decode=lambda data: parse(data.decode(errors="replace")),
        samples=tuple(str(sample.name).encode() for sample in SAMPLES.values()) + _NAMES_WITH_TIMES,
        encode=lambda name: None if name is None else str(name).encode(),
        exact=True,
    ),
)
