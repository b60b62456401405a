"""A recorded run reveals no value, unless it has `record_values`. The checker judges runs of both forms."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raft_actors import analysis, kv
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.answers import was_anything_lost
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.client.sender import GroupClient
from raft_actors.kv.server.machine import KVMachine
from raft_actors.recording.fingerprints import READ_BYTES_MAX, Fingerprinter
from raft_actors.recording.schema import RawValue, Row
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.client.world import FakeGroup, FakeServers

SECRET = "open-sesame-1234"


def record(path: Path, work: Callable[[kv.Client], object], **facts: Any) -> RunWriter:
    servers = FakeServers(FakeGroup(machine=lambda: KVMachine(kv.Limits())))
    with (
        RunWriter(path, RunFacts(cluster_size=1, began="created", **facts)) as writer,
        kv.Client("test", timeout_s=30, make_client=lambda: GroupClient("test", servers), record=writer) as store,
    ):
        work(store)
    return writer


def use_every_call(store: kv.Client) -> None:
    store.put("k", SECRET)
    store.get("k")
    store.append("log", SECRET)
    store.append("log", "!")
    store.get("log")
    store.put_many({"a": SECRET})
    store.get_many(["a", "k"])
    store.commit(compare=[], then={"b": SECRET})
    store.counter("n").add(0x12345678)
    store.get("n")
    with store.transaction() as transaction:
        transaction.put("c", transaction.get("k"))
        transaction.add(store.counter("n"), 0)
    store.scan()


def files_of(directory: Path) -> bytes:
    return b"".join(path.read_bytes() for path in directory.iterdir())


@pytest.mark.long
def test_no_call_leaves_a_value_or_the_key_of_the_hash_in_a_file(tmp_path: Path) -> None:
    writer = record(tmp_path, use_every_call)
    run = analysis.load_run(tmp_path)
    assert (run.meta["reveals_values"], run.meta["malformed"]) == (False, {})
    verdict = analysis.check_run(run)
    assert (verdict.judgement, verdict.appends_by_size) == (Judgement.OK, True)
    for hidden in (SECRET.encode(), bytes.fromhex("12345678"), writer.fingerprinter._secret):
        for spelling in (hidden, hidden.hex().encode(), repr(hidden).encode()):
            assert spelling not in files_of(tmp_path) + repr(writer.fingerprinter).encode()
    assert hashlib.sha256(SECRET.encode()).hexdigest()[:16].encode() not in files_of(tmp_path)


@pytest.mark.long
def test_record_values_keeps_the_form_that_needs_no_key(tmp_path: Path) -> None:
    record(tmp_path, use_every_call, reveals_values=True)
    run = analysis.load_run(tmp_path)
    assert (run.meta["reveals_values"], run.ops["value"][0]) == (True, f"str:16:{SECRET.encode().hex()}")
    verdict = analysis.check_run(run)
    assert (verdict.judgement, verdict.appends_by_size) == (Judgement.OK, False)


def fingerprint(fingerprinter: Fingerprinter, key: str, body: bytes, kind: str = "str") -> str:
    return str(fingerprinter.apply("ops", {"key": key, "value": RawValue(kind, body)})["value"])


def test_a_hash_shows_equality_only_within_one_key_of_one_run() -> None:
    one, other = Fingerprinter(), Fingerprinter()
    assert fingerprint(one, "pin", b"7") == fingerprint(one, "pin", b"7")
    different = [
        (one, "pin", b"7"),
        (one, "pin", b"8"),
        (one, "counter", b"7"),
        (other, "pin", b"7"),
        (one, "pi", b"n7"),
    ]
    assert len({fingerprint(*each)[-32:] for each in different}) == len(different)


def new_bytes(fingerprinter: Fingerprinter, body: bytes, key: str = "k", op: str = "get", **more: object) -> bytes:
    value = RawValue("str", body)
    row: Row = {"key": key, "value": value} if op in ("get", "put") else {"parts": {key: [1, value]}}
    return bytes.fromhex(fingerprinter.apply("ops", row | {"op": op} | more).get("new_bytes", {}).get(key, ""))


@pytest.mark.parametrize("op", ["get", "get_many", "scan"])
def test_only_with_record_values_does_a_read_record_its_new_bytes(op: str) -> None:
    long, revealing = SECRET.encode() * 2, Fingerprinter(reveals_values=True)
    assert not new_bytes(Fingerprinter(), long, op=op)
    assert not new_bytes(revealing, long, ".durable/data/a/0/a/pin", op)
    assert not new_bytes(revealing, long, op=op, consistency="stale")
    assert not new_bytes(revealing, long, op="put")
    reads = [long, long, long + b"more", b"other" + long]
    assert [new_bytes(revealing, body, op=op) for body in reads] == [long, b"", b"more", b"other" + long]


def test_a_process_records_a_limited_number_of_bytes() -> None:
    revealing = Fingerprinter(reveals_values=True)
    sizes = [len(new_bytes(revealing, bytes(READ_BYTES_MAX // 3), key)) for key in "abcd"]
    assert sizes == [READ_BYTES_MAX // 3] * 2 + [0, 0]


def test_a_durable_state_and_a_once_id_have_a_keyed_hash_even_with_record_values() -> None:
    runs = [Fingerprinter(reveals_values=True) for _ in range(2)]
    assert len({fingerprint(run, ".durable/data/a/0/a/pin", b"7") for run in runs}) == 2
    assert len({run.apply("calls", {"key": "a", "call_id": RawValue("str", b"7")})["call_id"] for run in runs}) == 2


def row(op: str, at: int, body: bytes | None = None, **more: Any) -> Row:
    value = {} if body is None else {"key": "k", "value": RawValue("str", body)}
    return {"op_id": f"at {at}", "client": "c", "op": op, "status": "ok", "t_invoke": at, "t_return": at} | value | more


def write(path: Path, rows: list[Row], **facts: Any) -> analysis.Run:
    with RunWriter(path, RunFacts(cluster_size=1, began="created", **facts)) as writer:
        for each in rows:
            writer.record("ops", each)
    return analysis.load_run(path)


@pytest.mark.parametrize("prefix", [".durable/data/a/0/c/", ".durable/data/a/0/c/z", ".durable/mail/a/s/f/"])
def test_keys_that_are_named_by_their_content_are_renamed_and_still_checked(tmp_path: Path, prefix: str) -> None:
    """The new names have another order, so a page of a scan must not seem to have missed keys."""
    keys = [f"{prefix}{number:032x}" for number in range(1, 21)]

    def parts(numbers: range) -> Row:
        return {keys[number]: [number + 1, RawValue("bytes", b"x")] for number in numbers}

    rows = [
        row("put_many", 1, parts=parts(range(20))),
        row("scan", 2, parts=parts(range(10)), scanned={"prefix": prefix, "start_after": None, "more": True}),
        row("scan", 3, parts=parts(range(10, 20)), scanned={"prefix": prefix, "start_after": keys[9], "more": False}),
        row("delete_prefix", 4, scanned={"prefix": prefix, "start_after": None, "until": keys[9]}),
        row("compare", 5, conditions=dict.fromkeys(keys[:10], 0)),
        row("get", 6, key=keys[0], found=False),
    ]
    verdict = analysis.check_run(write(tmp_path, rows, reveals_values=True))
    assert (verdict.judgement, len(verdict.keys)) == (Judgement.OK, 20)
    assert not any(key.encode() in files_of(tmp_path) for key in keys)


def appends_and_reads(*seen: bytes) -> list[Row]:
    reads = [row("get", 3 + at, body, version=2, found=True) for at, body in enumerate(seen)]
    return [row("put", 1, b"a", version=1), row("append", 2, b"b", version=2), *reads]


class TestAppends:
    @pytest.mark.parametrize(
        ("seen", "with_hashes", "with_values"),
        [
            ([b"ab", b"ab"], "ok", "ok"),
            ([b"a"], "illegal", "illegal"),
            ([b"abb"], "illegal", "illegal"),
            ([b"ab", b"ba"], "illegal", "illegal"),
            ([b"ba"], "ok", "illegal"),
        ],
        ids=["right", "lost", "applied twice", "two values of one version", "wrong bytes of the right size"],
    )
    def test_what_each_form_finds(self, tmp_path: Path, seen: list[bytes], with_hashes: str, with_values: str) -> None:
        for reveals, expected in ((False, with_hashes), (True, with_values)):
            run = write(tmp_path / str(reveals), appends_and_reads(*seen), reveals_values=reveals)
            verdict = analysis.check_run(run)
            assert (verdict.judgement.value, verdict.appends_by_size) == (expected, not reveals)
            assert [each.judgement.value for each in judge(analysis.run_calls(run))] == [expected]

    @pytest.mark.long
    def test_the_verdict_says_that_it_rests_on_sizes_and_versions(self, tmp_path: Path) -> None:
        run = write(tmp_path, appends_and_reads(b"ab"))
        said = "only by sizes and versions"
        assert said in CliRunner().invoke(main, ["check", str(tmp_path)]).stdout
        assert json.loads(CliRunner().invoke(main, ["check", str(tmp_path), "--format=json"]).stdout)["appends_by_size"]
        assert any(said in finding.text for finding in was_anything_lost(run, analysis.check_run(run)))
        analysis.write_porcupine(analysis.run_calls(run), export := StringIO())
        assert export.getvalue().count('"type": "hash"') == 3

    def test_a_run_of_an_earlier_format_reveals_values_and_is_checked_in_full(self, tmp_path: Path) -> None:
        write(tmp_path, appends_and_reads(b"ba"), reveals_values=True)
        meta = json.loads((tmp_path / "meta.json").read_text())
        del meta["reveals_values"]
        (tmp_path / "meta.json").write_text(json.dumps(meta | {"format": 13}))
        run = analysis.load_run(tmp_path)
        assert (run.meta["reveals_values"], analysis.check_run(run).judgement) == (True, Judgement.ILLEGAL)
