"""`raft-kv load` reads back what `scan` and `dump` write, and brings no code unasked."""

from __future__ import annotations

import base64
import io
import json
import pickle
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.cli import keys
from raft_actors.kv.cli.options import Common
from raft_actors.kv.testing import memory_store
from tests.support.kv.dumps import Pipe, dump, run, scan


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[kv.Client]:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    with memory_store() as store, memory_store("new"):
        yield store


KEYS_WITH_CODE = [".durable/a", "serve/records/a", "serve/tasks/a"]
PICKLE = {"kv:pickle": base64.b64encode(pickle.dumps({1})).decode()}
LINES_WITH_CODE = [
    *({"key": key, "value": {"kv:bytes": "YQ=="}} for key in KEYS_WITH_CODE),
    {"key": KEYS_WITH_CODE[0], "value": "a", "ttl_s": 60},
    {"key": "a", "value": PICKLE},
    {"queue": "jobs", "value": PICKLE},
]


@pytest.mark.parametrize("line", LINES_WITH_CODE)
@pytest.mark.parametrize("option", ["", "--allow-pickle", "--dry-run"])
def test_no_file_but_a_dump_brings_code(line: dict[str, Any], option: str, store: kv.Client) -> None:
    files = {"jsonl": json.dumps(line), "json": json.dumps([line])}
    if line.get("key") in KEYS_WITH_CODE:
        files["csv"] = f"key,value\n{line['key']},a"
    for input_format, text in files.items():
        rejected = run(f"load - --input-format {input_format} {option}", text)
        assert rejected.exit_code == 1
        assert "--allow-pickle" in rejected.stderr
    assert (store.count(), store.queue("jobs").qsize()) == (0, 0)


@pytest.mark.parametrize("line", LINES_WITH_CODE)
@pytest.mark.parametrize("stream", [Pipe, io.BytesIO])
def test_a_dump_with_code_is_rejected_whole_and_loads_once_with_allow_pickle(
    line: dict[str, Any], stream: type[io.BytesIO], store: kv.Client
) -> None:
    lines = [{"key": "plain", "value": 1}, {"queue": "mail", "value": 1}, line]
    text = dump("".join(f"{json.dumps(each)}\n" for each in lines))
    for option in ("", "--input-format csv", "--dry-run"):
        rejected = run(f"load - {option}", text, stream)
        assert rejected.exit_code == 1
        assert "stdin:4: " in rejected.stderr
        assert "only with --allow-pickle" in rejected.stderr
    assert (store.count(), store.queue("mail").qsize()) == (0, 0)
    assert run("load - --allow-pickle", text, stream).exit_code == 0
    assert (store.count() + store.queue("jobs").qsize(), store.queue("mail").qsize()) == (2, 1)


def test_a_dump_of_plain_data_needs_no_option(store: kv.Client) -> None:
    lines = [{"key": key, "value": 1} for key in (".durable", "my/.durable/a", "serve/consumers/a")]
    text = dump("".join(f"{json.dumps(each)}\n" for each in [*lines, {"queue": "serve/records/a", "value": 1}]))
    assert run("load -", text).exit_code == 0
    assert (store.count(), store.queue("serve/records/a").qsize()) == (3, 1)


@pytest.mark.parametrize("values", [{}, {"a": (1, b"\xff"), 'b"],\\': {"é": [{}, -1e-9, None]}, "c": " x\n"}])
@pytest.mark.parametrize("way", ["pipe", "file", "one line"])
def test_load_reads_what_scan_writes(
    way: str, values: dict[str, object], store: kv.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keys, "PRINTED_KEYS_MAX", 2)
    for key, value in values.items():
        store.put(key, value)
    file = tmp_path / "keys.json"
    file.write_text(json.dumps(json.loads(scan())) if way == "one line" else scan())
    assert run(f"--name new load {'-' if way == 'pipe' else file}", scan()).exit_code == 0
    assert kv.connect("new").scan() == values


@pytest.mark.parametrize("header", ["Name,Code", "Name , Code", '"ID","Value"'])
def test_the_advice_for_an_ambiguous_header_works(header: str, store: kv.Client) -> None:
    text = f"{header}\nann,1\n"
    advice = run("load - --input-format csv", text).stderr.partition(": pass ")[2].partition(". If")[0]
    assert run(f"load - --input-format csv {advice}", text).exit_code == 0
    assert store.scan() == {"ann": "1"}
