"""The data commands of `raft-kv`: `get`, `put`, `append`, `delete`, `scan`, `load`, `locks`, `unlock` and `watch`.

Click's `CliRunner` runs them against a fake client on a real state machine.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raft_actors import kv
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.protocol.encoded import pack
from raft_actors.kv.protocol.leases import CONTENDERS_MAX, encode_enter
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.protocol.results import Contender
from raft_actors.kv.protocol.values import decode
from tests.support.kv.store import Store, to_encoded
from tests.support.kv.waiters import entry

pytestmark = pytest.mark.quick


class Client(Store):
    """The client methods that the commands use. It never unpickles."""

    @property
    def _requests(self) -> Requests:
        return Requests(group="test", allow_pickle=False, limits=self.machine.limits)

    def get_versioned(self, key: str, *, consistency: str = "linearizable") -> Any:  # type: ignore[override]
        found = self.page(key, limit=1).items.get(key)
        return found and kv.types.Versioned(decode(found.value, allow_pickle=False), found.version)

    def get(self, key: str) -> Any:
        return (found := self.get_versioned(key)) and found.value

    def put(self, key: str, value: Any, *, ttl_s: float | None = None, **options: Any) -> int:
        assert ttl_s is None, "no key of these tests expires"
        return super().put(key, value, **options)

    def scan(self, *arguments: Any, timeout_s: float | None = None, **options: Any) -> dict[str, Any]:
        return super().scan(*arguments, **options)

    def scan_iter(
        self, prefix: str, *, start_after: str | None, limit: int, consistency: str
    ) -> Iterator[tuple[str, Any]]:
        while page := self.scan(prefix, start_after=start_after, limit=limit):
            yield from page.items()
            start_after = next(reversed(page))

    changes: Sequence[kv.types.Change] = ()

    def watch(self, prefix: str, *, since: int | None = None) -> Any:
        return nullcontext(self.changes)

    def contenders(self, prefix: str, *, limit: int | None = None) -> list[Contender]:
        request = self._requests.contenders(prefix, limit)
        return request.decode(self.machine.query(request.data))

    def end_lease(self, lease_id: int) -> bool:
        return self.end(lease_id)

    def enter(self, line: str, holder: bytes) -> None:
        self.apply(encode_enter(entry(line, 10_000, holder), limits=self.machine.limits))

    def submit_put_many(
        self, values: Mapping[str, object], *, timeout_s: float | None = None
    ) -> Future[dict[str, int]]:
        run_ok: Future[dict[str, int]] = Future()
        run_ok.set_result(self.put_many(values))
        return run_ok


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Client:
    client = Client()

    @contextmanager
    def of_the_test(_: Common, *, allow_pickle: bool = False) -> Iterator[Client]:
        yield client

    monkeypatch.setattr(Common, "store", of_the_test)
    return client


def run(*words: str, stdin: str | bytes | None = None) -> Result:
    result = CliRunner().invoke(cli, words, input=stdin, prog_name="raft-kv")
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def run_ok(*words: str, stdin: str | bytes | None = None) -> Result:
    result = run(*words, stdin=stdin)
    assert result.exit_code == 0, result.output
    return result


class TestADashIsStdin:
    @pytest.mark.parametrize("text", ["-----BEGIN\r\nx\n", "", "\n", "-", "x" * 1_000_000, "7", "ü"])
    def test_text_from_stdin_round_trips_exactly(self, store: Client, text: str) -> None:
        run_ok("put", "k", "-", stdin=text.encode())
        assert store.get("k") == text
        assert run_ok("get", "k", "--raw").stdout_bytes == text.encode()

    @pytest.mark.parametrize("data", [b"\x00\xff\n", b"", b"text"])
    def test_bytes_from_stdin_round_trip(self, store: Client, data: bytes) -> None:
        run_ok("put", "k", "-", "--bytes", stdin=data)
        run_ok("append", "k", "-", "--bytes", stdin=data)
        assert store.get("k") == 2 * data
        assert run_ok("get", "k", "--raw").stdout_bytes == 2 * data

    def test_json_from_stdin_can_be_put_and_appended(self, store: Client) -> None:
        run_ok("put", "k", "-", "--json", stdin='[1,\n{"kv:tuple": []}]\n')
        run_ok("append", "k", "-", "--json", stdin="[2]")
        assert store.get("k") == [1, (), 2]

    def test_a_literal_dash_can_be_given_as_json(self, store: Client) -> None:
        run_ok("put", "k", '"-"', "--json")
        assert store.get("k") == "-"
        assert run_ok("get", "k").stdout == "-\n"

    @pytest.mark.parametrize(
        ("words", "stdin", "why"),
        [
            ([], b"\xff", "Pass --bytes"),
            (["--json"], b"{", "not JSON"),
            (["--json"], b'{"kv:pickle": "gASVBwAAAAAAAACPlChLAZAu"}', "can run arbitrary code"),
            (["--json", "--bytes"], b"1", "--json and --bytes cannot be combined"),
        ],
    )
    def test_invalid_input_is_rejected_and_nothing_is_stored(
        self, store: Client, words: list[str], stdin: bytes, why: str
    ) -> None:
        result = run("put", "k", "-", *words, stdin=stdin)
        assert (result.exit_code, result.stdout) == (2, "")
        assert why in result.stderr.replace("\n", " ")
        assert not len(store.machine)


class TestArgumentsThatBeginWithADash:
    @pytest.mark.parametrize("word", ["-100", "-5h", "-.5", "-x", "-x=1", "-h1"])
    def test_one_dash_begins_an_ordinary_key_or_value(self, store: Client, word: str) -> None:
        run_ok("put", word, word, "--if-version", "0")
        assert store.get(word) == word
        assert run_ok("get", word).stdout == f"{word}\n"
        assert run_ok("scan", word, "--format", "json").stdout.count(word) == 2
        run_ok("append", word, word)
        run_ok("delete", word)
        assert not len(store.machine)

    @pytest.mark.parametrize(
        "words", [["put", "k", "--jsn"], ["put", "k", "v", "--jsn"], ["scan", "--limt=5"], ["get", "--stael"]]
    )
    def test_two_dashes_begin_an_unknown_option(self, store: Client, words: list[str]) -> None:
        result = run(*words)
        assert (result.exit_code, result.stdout) == (2, "")
        assert "No such option" in result.stderr
        assert "Did you mean" in result.stderr
        assert not len(store.machine)

    def test_anything_after_the_separator_is_a_key_or_value(self, store: Client) -> None:
        run_ok("put", "--", "--k", "--json")
        assert store.get("--k") == "--json"
        assert run_ok("get", "--", "--k").stdout == "--json\n"

    def test_h_alone_asks_for_help(self, store: Client) -> None:
        assert run_ok("put", "-h").stdout == run_ok("put", "--help").stdout


class TestScan:
    @pytest.mark.long
    def test_scan_prints_all_keys_across_pages(self, store: Client) -> None:
        for begin in range(0, 12_000, 4_000):
            store.put_many({f"{number:05}": number for number in range(begin, begin + 4_000)})
        result = run_ok("scan", "--format", "json")
        assert [row["value"] for row in json.loads(result.stdout)] == list(range(12_000))
        assert result.stderr == ""

    def test_scan_mentions_more_keys_only_if_there_are_any(self, store: Client) -> None:
        store.put_many({"a": 1, "b": 2, "c": 3})
        assert (
            "Stopped at 2 keys. To continue, run: raft-kv --name default scan --limit 2 --start-after b"
            in run_ok("scan", "--limit", "2").stderr
        )
        for words in (["--limit", "3"], ["--limit", "1", "--start-after", "b"], ["x", "--limit", "1"]):
            assert run_ok("scan", *words).stderr == ""

    def test_load_accepts_the_json_of_scan(self, store: Client) -> None:
        values = {"b": (b"\xff", -0.0), "f": float("inf"), "t": "\x9b"}
        store.put_many(values)
        rows = json.loads(run_ok("scan", "--format", "json").stdout)
        for key in values:
            store.delete(key)
        lines = "\n".join(map(json.dumps, rows))
        assert run_ok("load", "-", "--input-format", "jsonl", stdin=lines).stderr == "stdin: JSON lines\n"
        assert {key: to_encoded(store.get(key)) for key in values} == {
            key: to_encoded(value) for key, value in values.items()
        }


class TestLoad:
    def test_load_reports_duplicate_keys(self, store: Client) -> None:
        result = run_ok("load", "-", "--input-format", "csv", "--format", "json", stdin="key,value\na,1\na,2\nb,3\n")
        assert json.loads(result.stdout) == {"file": "-", "written": 2}
        assert "3 values for 2 keys. The last value of each key wins." in result.stderr
        assert store.get("a") == "2"

    def test_a_dry_run_shows_what_is_understood_and_writes_nothing(self, store: Client) -> None:
        words = ["load", "-", "--input-format", "csv", "--dry-run", "--format", "json"]
        result = run_ok(*words, stdin='value,key\n"1,5",price\n' + "".join(f"{n},{n}\n" for n in range(20)))
        assert json.loads(result.stdout)[0] == {"key": "price", "value": "1,5"}
        assert result.stderr == "stdin: CSV, separated by ','; the first line names the columns\n" + (
            "Only the first 10 are shown.\nKeys: 21. This was a dry run, so nothing was written.\n"
        )
        assert run(*words, stdin="key,value\na,1\nb\n").exit_code == 1
        assert not len(store.machine)

    @pytest.mark.parametrize(
        ("file_name", "text", "advice"),
        [
            ("in.csv", "product;cost in €\nprice;1,5\n", "--columns product 'cost in €'"),
            ("in.tsv", "Prices\nValue\tKey\n1,5\tprice\n", "--skip-lines 1"),
            ("in.csv", 'price,"1,5"\n', "--no-header"),
            ("in.csv", "key;value;,key,value\nprice;1,5;\n", "--delimiter ';'"),
            ("in.txt", "key;value\nprice;1,5\n", "--input-format csv"),
        ],
    )
    def test_an_unclear_file_loads_after_following_the_advice(
        self, store: Client, tmp_path: Path, file_name: str, text: str, advice: str
    ) -> None:
        (file := tmp_path / file_name).write_text(text, "utf-8")
        rejected = run("load", str(file))
        assert rejected.exit_code != 0
        assert advice in rejected.stderr
        assert not len(store.machine)
        run_ok("load", str(file), *shlex.split(advice))
        assert store.scan() == {"price": "1,5"}

    def test_blanks_around_a_field_need_a_choice(self, store: Client) -> None:
        words, line = ["load", "-", "--input-format", "csv", "--no-header"], 'k1, "hello"\n'
        assert "stdin:1: a key or value has blanks around it" in run(*words, stdin=line).stderr
        assert not len(store.machine)
        for blanks, value in (("strip", "hello"), ("keep", ' "hello"')):
            run_ok(*words, "--blanks", blanks, stdin=line)
            assert store.get("k1") == value

    def test_warnings_are_printed(self, store: Client) -> None:
        result = run("load", "-", "--input-format", "csv", "--no-header", stdin="a,'x'\n")
        assert "stdin:1: single quotes are loaded as data" in result.stderr
        assert store.get("a") == "'x'"

    def test_invalid_layout_options_are_rejected(self, store: Client) -> None:
        for words in (["--delimiter", ";;"], ["--delimiter", '"'], ["--columns", "a", "b", "--no-header"]):
            assert run("load", "-", "--input-format", "csv", *words, stdin="a,1\n").exit_code == 2
        assert run("load", "-", "--input-format", "jsonl", "--delimiter", ";", stdin="a;1\n").exit_code == 2
        run_ok("load", "-", "--input-format", "csv", "--delimiter", "tab", stdin="key\tvalue\na\t1,5\n")
        assert store.get("a") == "1,5"


class TestLocks:
    """`raft-kv locks` and `raft-kv unlock`."""

    def test_locks_lists_contenders_in_order_and_unlock_removes_them(self, store: Client) -> None:
        assert run_ok("locks").stdout.startswith("name")
        for process in (1, 2):
            store.enter("weights", pack("host", process, "trainer", 10**15))
        store.grant(10_000, b"of another client")
        rows = json.loads(run_ok("locks", "--format", "json").stdout)
        assert [(row["name"], row["state"], row["process"]) for row in rows] == [
            ("weights", "holding", 1),
            ("weights", "waiting (1 ahead)", 2),
            (None, "lease", None),
        ]
        assert "Released 'weights' from trainer, process 1 on host" in run_ok("unlock", "weights").stderr
        assert "holding" in run_ok("locks", "wei").stdout.splitlines()[1]
        run_ok("unlock", "weights", "--id", str(rows[1]["id"]))
        assert run("unlock", "weights").exit_code == 1

    def test_locks_are_listed_before_plain_leases(self, store: Client) -> None:
        """A registry of a thousand workers would hide them all."""
        for _ in range(CONTENDERS_MAX):
            store.grant()
        store.enter("weights", pack("host", 1, "trainer", 10**15))
        shown = run_ok("locks")
        assert "weights" in shown.stdout.splitlines()[1]
        assert "the first 1,000 holders and waiters are shown" in shown.stderr

    def test_unlock_works_with_more_contenders_than_can_be_listed(self, store: Client) -> None:
        for process in range(CONTENDERS_MAX + 2):
            store.enter("weights", pack("host", process, "trainer", 10**15))
        last_id = store.contenders("weights", limit=1)[0].lease_id + CONTENDERS_MAX + 1
        unlisted = run("unlock", "weights", "--id", str(last_id))
        assert (unlisted.exit_code, "than the 1,000 that can be listed" in unlisted.stderr) == (2, True)
        assert "process 0 on host" in run_ok("unlock", "weights").stderr


class TestWatch:
    def test_watch_prints_each_change(self, store: Client) -> None:
        store.changes = [kv.types.Change(key="a", kind="put", value=(1,), version=3, previous_version=0)]
        assert run_ok("watch", "a").stdout == '3  put  a  {"kv:tuple": [1]}\n'
        row = {"version": 3, "kind": "put", "key": "a", "value": {"kv:tuple": [1]}}
        assert json.loads(run_ok("watch", "--format", "json").stdout) == row
