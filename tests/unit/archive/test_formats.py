"""The names and encodings of archive objects: those of release 1.0.0 stay readable, and unknown fields are skipped."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raft_actors.archive import formats
from raft_actors.archive.layout import parse
from raft_actors.errors import ArchiveTooOld
from tests.support.archive.samples import SAMPLES, resealed

GOLDEN = json.loads((Path(__file__).parent / "objects_of_format_2.json").read_text())
"""For each kind, the name and the bytes that release 1.0.0 writes. Never regenerate it."""


def changed(data: bytes, **fields: object) -> bytes:
    length = int.from_bytes(data[12:16], "little")
    text = json.dumps(json.loads(data[16 : 16 + length]) | fields).encode()
    return resealed(data[:12] + len(text).to_bytes(4, "little") + text + data[16 + length :])


@pytest.mark.parametrize("kind", SAMPLES)
def test_an_object_of_the_first_release_is_read_like_a_new_one(kind: str) -> None:
    sample, (name, text) = SAMPLES[kind], GOLDEN[kind]
    assert (parse(name), str(sample.name)) == (sample.name, name)
    assert sample.decode(sample.name, bytes.fromhex(text)) == sample.value
    assert sample.decode(sample.name, sample.data) == sample.value


@pytest.mark.parametrize("kind", SAMPLES)
def test_an_object_of_format_1_is_rejected_as_too_old(kind: str) -> None:
    sample = SAMPLES[kind]
    with pytest.raises(ArchiveTooOld, match="raft-kv --name NAME snapshot save"):
        sample.decode(sample.name, resealed(sample.data[:8] + b"\1" + sample.data[9:]))


def test_a_name_of_format_1_is_not_ignored() -> None:
    assert parse(f"lives/00000007-{'0' * 16}/log-{1:016d}-{2:016d}-1") is not None


@pytest.mark.parametrize("kind", SAMPLES)
def test_an_unknown_field_is_skipped(kind: str) -> None:
    sample = SAMPLES[kind]
    assert sample.decode(sample.name, changed(sample.data, later={"a": [1]})) == sample.value


@pytest.mark.parametrize("kind", SAMPLES)
def test_each_changed_byte_and_another_name_are_damage(kind: str) -> None:
    sample = SAMPLES[kind]
    data = sample.data
    flipped = [data[:at] + bytes([data[at] ^ 2]) + data[at + 1 :] for at in range(len(data))]
    for harmed in [*flipped, changed(data, name="other")]:
        with pytest.raises(formats.BadObject):
            sample.decode(sample.name, harmed)


@pytest.mark.parametrize(
    "name", ["owners/7", "owners/000000007", "owners/00000007/", f"lives/00000007-{'0' * 16}/log-{2:016d}-{1:016d}-1"]
)
def test_a_noncanonical_name_is_not_parsed(name: str) -> None:
    assert parse(name) is None
