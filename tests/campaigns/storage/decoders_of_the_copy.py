"""The decoders of a copy's objects and names, for fuzz.py."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raft_actors.copy import formats
from raft_actors.copy.layout import parse
from raft_actors.errors import CopyNewer
from tests.campaigns.storage.target import Decoder
from tests.support.copy.samples import SAMPLES, resealed

_DECODE: Final[dict[str, Callable[..., object]]] = {
    "claim": formats.decode_owner,
    "record": formats.decode_record,
    "sign": formats.decode_sign,
    "piece": formats.decode_piece,
    "part": formats.decode_part,
    "manifest": formats.decode_manifest,
}

COPY: Final[tuple[Decoder, ...]] = (
    *(
        Decoder(
            name=f"copy: {kind}",
            decode=partial(_DECODE[kind], sample.name),
            samples=(sample.data,),
            errors=(formats.BadObject, CopyNewer),
            encode=partial(sample.encode, sample.name),
            seal=resealed,
        )
        for kind, sample in SAMPLES.items()
    ),
    Decoder(
        name="copy: name",
        decode=lambda data: parse(data.decode(errors="replace")),
        samples=tuple(str(sample.name).encode() for sample in SAMPLES.values()),
        encode=lambda name: None if name is None else str(name).encode(),
        exact=True,
    ),
)
