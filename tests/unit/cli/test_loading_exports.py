"""`raft-kv load` reads back what `scan` and `dump` write, brings no code unasked, and never mixes two moments of a
durable state."""

from __future__ import annotations

import base64
import io
import json
import pickle
import shlex
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raft_actors import kv
from raft_actors.kv.cli import keys
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.durable_actors.layout import ActorKeys
from raft_actors.kv.durable_actors.store import unreserved
from raft_actors.kv.testing import memory_store
from raft_actors.serve.task_records import task_keys
from tests.support.kv.waiters import LONG_S

pytestmark = pytest.mark.quick

ANN = ".entities/shops/ann"


@kv.durable
class Shop:
    def __init__(self, owner: str) -> None:
        self.total = 0
        self.sales = kv.Table[str, int]()

    def sell(self, day: str) -> int:
        self.total += 10
        self.sales[day] = 10
        return self.total


class Pipe(io.BytesIO):
    def seekable(self) -> bool:
        return False


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[kv.Client]:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    with memory_store() as store, memory_store("new"):
        yield store


def run(command: str, stdin: str = "", stream: type[io.BytesIO] = Pipe) -> Result:
    return CliRunner().invoke(cli, shlex.split(command), input=stream(stdin.encode()), catch_exceptions=False)


def scan() -> str:
    return run("scan --format json").stdout


def json_lines() -> str:
    return "".join(f"{json.dumps(row)}\n" for row in json.loads(scan()))


def dump(lines: str | None = None) -> str:
    return '{"raft-kv dump": 2}\n' + (lines or json_lines()) + '{"raft-kv dump": "end"}\n'


def sell(owner: str, day: str) -> Any:
    return kv.entities(Shop, "shops", hosts=1)[owner].sell.remote(day).result(LONG_S)


KEYS_WITH_CODE = [ActorKeys(ANN).manifest, *task_keys("queue", "id")]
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
        files["csv"] = f"{line['key']},a"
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
        assert "`raft-kv load --allow-pickle`" in rejected.stderr
    assert (store.count(), store.queue("mail").qsize()) == (0, 0)
    assert run("load - --allow-pickle", text, stream).exit_code == 0
    assert (store.count() + store.queue("jobs").qsize(), store.queue("mail").qsize()) == (2, 1)


def test_a_dump_of_plain_data_needs_no_option(store: kv.Client) -> None:
    lines = [{"key": key, "value": 1} for key in (".durable", "my/.durable/a", "serve/consumers/a")]
    text = dump("".join(f"{json.dumps(each)}\n" for each in [*lines, {"queue": "serve/records/a", "value": 1}]))
    assert run("load -", text).exit_code == 0
    assert (store.count(), store.queue("serve/records/a").qsize()) == (3, 1)


def test_mondays_dump_is_rejected_on_tuesday_and_the_advice_brings_monday_back(store: kv.Client) -> None:
    sell("ann", "monday")
    store.put("!first", "monday")
    monday = dump()
    sell("ann", "tuesday")
    store.put("!first", "tuesday")
    rejected = run("load - --allow-pickle", monday)
    assert kv.read_durable(store, ANN) == {"total": 20, "sales": {"monday": 10, "tuesday": 10}}
    assert (rejected.exit_code, store.get("!first")) == (1, "tuesday")
    assert f"copy_durable(store, {ANN!r}, {ANN!r}, from_store=new_store)" in rejected.stderr
    assert run("--name new load - --allow-pickle", monday).exit_code == 0
    kv.admin.copy_durable(store, ANN, ANN, from_store=kv.connect("new"))
    assert kv.read_durable(store, ANN) == {"total": 10, "sales": {"monday": 10}}


@pytest.mark.parametrize("part", ["manifest", "head", "notes", "others_messages"])
def test_one_changed_or_added_key_of_a_state_rejects_the_load(part: str, store: kv.Client) -> None:
    sell("ann", "monday")
    unreserved(kv.connect("new")).put(getattr(ActorKeys(ANN), part), "other")
    assert "nothing was written" in run("--name new load - --allow-pickle", dump()).stderr
    assert kv.connect("new").count() == 1


@pytest.mark.parametrize("stream", [Pipe, io.BytesIO])
def test_a_load_that_has_stopped_at_any_line_can_be_repeated(stream: type[io.BytesIO], store: kv.Client) -> None:
    sell("ann", "monday")
    kv.types.Entities("default", "shops").stop()
    lines = dump().splitlines(keepends=True)
    for count in range(1, len(lines)):
        assert "truncated" in run("--name new load - --allow-pickle", "".join(lines[:count]), stream).stderr
    assert run("--name new load - --allow-pickle", "".join(lines), stream).exit_code == 0
    assert kv.connect("new").scan() == store.scan()


@pytest.mark.parametrize("day", ["monday", "monday" * 1000], ids=["small", "compressed"])
def test_a_dump_brings_back_an_entity_that_has_just_been_deleted(day: str) -> None:
    sell("ann", day)
    monday = dump()
    sell("ann", "tuesday")
    kv.types.Entities("default", "shops").delete("ann")
    assert run("load - --allow-pickle", monday).exit_code == 0
    assert sell("ann", "wednesday") == 20
    assert list(kv.read_durable(kv.connect(), ANN)["sales"]) == [day, "wednesday"]


def test_other_states_and_the_running_hosts_stay(store: kv.Client) -> None:
    sell("ann", "monday")
    monday = dump()
    kv.types.Entities("default", "shops").stop()
    store.delete_prefix(".durable/")
    sell("ann/2", "tuesday")
    plans = store.scan(".durable/collections/")
    assert run("load - --allow-pickle", monday).exit_code == 0
    assert store.scan(".durable/collections/") == plans
    assert (sell("ann", "friday"), sell("ann/2", "friday")) == (20, 20)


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
    advice = run("load - --input-format csv", text).stderr.partition(": pass ")[2].partition(", or")[0]
    assert run(f"load - --input-format csv {advice}", text).exit_code == 0
    assert store.scan() == {"ann": "1"}
