"""`raft-kv load` reads files as people publish them: with their own names for the fields, and packed with gzip."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from raft_actors import kv
from raft_actors.kv.cli.options import Common
from raft_actors.kv.testing import memory_store
from tests.support.kv.dumps import dump, run

RECORDS = [{"sku": "a-1", "title": "Lamp", "stock": 3}, {"sku": 2, "title": {"de": "Tisch"}}]
LINES = "".join(f"{json.dumps(record)}\n" for record in RECORDS)
PAIR = '{"key": "a", "value": "1"}\n'
PACKED = gzip.compress(5000 * PAIR.encode())


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[kv.Client]:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    monkeypatch.chdir(tmp_path)
    with memory_store() as store:
        yield store


@pytest.mark.parametrize(("name", "text"), [("items.jsonl", LINES), ("items.json", json.dumps(RECORDS))])
def test_columns_names_the_fields_of_json_records_as_the_error_advises(store: kv.Client, name: str, text: str) -> None:
    Path(name).write_text(text)
    assert "--columns KEY VALUE" in run(f"load {name}").stderr
    assert run(f"load {name} --columns sku title").exit_code == 0
    assert dict(store.scan_iter()) == {"a-1": "Lamp", "2": {"de": "Tisch"}}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (LINES + '{"sku": "a-3"}', "in.jsonl:3: expected an object with the fields 'sku' and 'title'"),
        (LINES + "7", "in.jsonl:3: expected an object"),
        (LINES + '{"sku": null, "title": 1}', "in.jsonl:3: a key must be a string or a whole number"),
        (LINES + '{"sku": true, "title": 1}', "in.jsonl:3: a key must be a string or a whole number"),
        (LINES + '{"sku": ".durable/a", "title": 1}', "--allow-pickle"),
        (dump(PAIR), "leave out --columns"),
    ],
)
def test_a_record_without_those_fields_writes_nothing(store: kv.Client, text: str, message: str) -> None:
    Path("in.jsonl").write_text(text)
    assert message in run("load in.jsonl --columns sku title").stderr
    assert store.count() == 0


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("name", "text"),
    [("in.jsonl.gz", PAIR), ("in.json.gz", f"[{PAIR}]"), ("IN.CSV.GZ", "key,value\na,1\n"), ("in.gz", dump(PAIR))],
)
def test_a_packed_file_loads(store: kv.Client, name: str, text: str, encoding: str) -> None:
    Path(name).write_bytes(gzip.compress(text.encode(encoding)))
    assert run(f"load {name}").exit_code == 0
    assert dict(store.scan_iter()) == {"a": "1"}


@pytest.mark.parametrize(
    "data",
    [PAIR.encode(), PACKED[:3], PACKED[:-20], PACKED[:-8] + bytes(8), PACKED[:10] + 50 * b"\xff"],
    ids=["plain", "no header", "truncated", "wrong checksum", "garbled"],
)
def test_a_file_that_cannot_be_unpacked_writes_nothing(store: kv.Client, data: bytes) -> None:
    Path("in.jsonl.gz").write_bytes(data)
    assert "in.jsonl.gz: cannot unpack the file" in run("load in.jsonl.gz").stderr
    assert store.count() == 0


def test_an_endless_line_is_rejected_before_all_of_it_is_unpacked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.kv.cli.input_files.LINE_BYTES_MAX", 1000)
    Path("in.jsonl.gz").write_bytes(gzip.compress(10**6 * b"1") + b"never read")
    assert "the line has more than 1000 bytes" in run("load in.jsonl.gz").stderr
