"""`raft-kv dump` converts a backup file to JSON lines, which `raft-kv load` reads back. No Ray is needed."""

from __future__ import annotations

import io
import json
import stat
from contextlib import nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raft_actors import __version__, kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.client.sender import GroupClient
from raft_actors.kv.admin.backup import SavedStore
from raft_actors.kv.admin.saved_names import QueueName, SettingsName
from raft_actors.kv.cli.dump_format import dump_lines
from raft_actors.kv.cli.input_files import BadLine, FileLayout, InputFile
from raft_actors.kv.cli.load import LoadStopped, put_all
from raft_actors.kv.cli.main import cli
from raft_actors.kv.config import encode_settings
from raft_actors.kv.protocol.commands import encode_expiring, encode_put
from raft_actors.protocol.codec import pack_fields
from raft_actors.storage.backups import BackupReader
from tests.support.kv.backups import HOST_PART, LIMITS, saved, settings_of
from tests.support.kv.queues import QueueStore
from tests.support.kv.store import Store, to_encoded
from tests.support.kv.waiters import LONG_S
from tests.support.kv.watched import WatchedServers
from tests.support.s3 import S3

VALUES = {"a": (1, b"\xff", float("nan")), "b\n": {"z": 1.0, "a": -0.0}, "é": {1}}


@pytest.fixture
def backup(tmp_path: Path) -> str:
    """What `raft-kv snapshot save` writes of a store with `VALUES`, the newest of them written last."""
    store = Store(LIMITS)
    store.put("gone", 1)
    store.put_many(dict(reversed(VALUES.items())))
    store.delete("gone")
    state = b"".join([*pack_fields(HOST_PART), *store.snapshot()])
    return saved(tmp_path, settings_of(encode_settings(LIMITS)), state)


def run(*words: str) -> Result:
    result = CliRunner().invoke(cli, ["dump", *words], prog_name="raft-kv")
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def read(data: str) -> dict[str, object]:
    reading = InputFile(io.BytesIO(data.encode()), FileLayout(input_format=None, allow_pickle=True), "in")
    return {item.key: item.value for item in reading}


class TestLines:
    def test_a_dump_has_a_header_one_line_per_key_and_an_end_marker(self, backup: str) -> None:
        header, *keys, end = dump_lines(SavedStore(BackupReader(backup)))
        limits = {name: getattr(LIMITS, name) for name in ("key_bytes_max", "value_bytes_max", "batch_bytes_max")}
        assert json.loads(header) == {
            "raft-kv dump": 2,
            "written_by": __version__,
            "store": "old",
            "index": 5,
            "newest_version": 5,
            "limits": limits,
        }
        assert [(line["key"], line["version"]) for line in map(json.loads, keys)] == [("a", 4), ("b\n", 3), ("é", 2)]
        assert keys[1] == r'{"key": "b\n", "version": 3, "value": {"z": 1.0, "a": -0.0}}' + "\n"
        assert json.loads(end) == {"raft-kv dump": "end"}

    def test_a_dump_includes_queue_items_but_no_leased_keys(self, tmp_path: Path) -> None:
        """In another store, no lease would ever delete such a key."""
        store = QueueStore(LIMITS)
        store.put("engines/3", "address", lease=store.grant())
        store.put("a", 1)
        for name, values in {"mail": ["x"], "jobs": [1, {2}]}.items():
            store.enqueue(*values, name=name)
        store.claim(name="jobs", tries=2)
        state = b"".join([*pack_fields(HOST_PART), *store.snapshot()])
        text = run("--backup", saved(tmp_path, settings_of(encode_settings(LIMITS)), state)).stdout
        reading = InputFile(io.BytesIO(text.encode()), FileLayout(input_format=None, allow_pickle=True), "in")
        found = [(type(item.key), item.key, to_encoded(item.value)) for item in reading]
        assert found == [
            (str, "a", to_encoded(1)),
            (QueueName, "jobs", to_encoded(1)),
            (QueueName, "jobs", to_encoded({2})),
            (QueueName, "mail", to_encoded("x")),
            (SettingsName, "jobs", to_encoded({"tries": 2})),
            (SettingsName, "mail", to_encoded({})),
        ]

    def test_values_round_trip_without_being_unpickled(self, backup: str) -> None:
        found = read(run("--backup", backup).stdout)
        assert {key: to_encoded(value) for key, value in found.items()} == {
            key: to_encoded(value) for key, value in VALUES.items()
        }
        assert found["é"] == to_encoded(VALUES["é"])

    @pytest.mark.parametrize(
        ("change", "why"),
        [
            (lambda lines: lines[:-1], "truncated"),
            (lambda lines: [*lines[:-1], lines[-1][:5]], "not JSON"),
            (lambda lines: [*lines, *lines], "after the end"),
            (lambda lines: [lines[0].replace("2", "3", 1), *lines[1:]], "upgrade raft-actors"),
            (lambda lines: [lines[0].replace("2", "1", 1), *lines[1:]], "from before raft-actors 1.0.0"),
        ],
        ids=["last line", "last bytes", "twice", "newer", "older"],
    )
    def test_an_incomplete_dump_is_rejected(self, backup: str, change: object, why: str) -> None:
        lines = run("--backup", backup).stdout.splitlines(keepends=True)
        with pytest.raises(BadLine, match=why):
            read("".join(change(lines)))  # type: ignore[operator]

    def test_a_single_line_can_be_loaded_unless_it_holds_a_pickle(self, backup: str) -> None:
        lines = run("--backup", backup).stdout.splitlines(keepends=True)
        first, second, pickle = (
            InputFile(io.BytesIO(line.encode()), FileLayout(input_format="jsonl"), "in") for line in lines[1:4]
        )
        assert [item.key for item in (*first, *second)] == ["a", "b\n"]
        with pytest.raises(BadLine, match="only from a dump"):
            list(pickle)


class TestFiles:
    def test_the_file_is_private_and_replaced_only_with_force(self, backup: str, tmp_path: Path) -> None:
        file = tmp_path / "old.jsonl"
        assert run(str(file), "--backup", backup).exit_code == 0
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        whole = file.read_text("utf-8")
        assert whole == run("--backup", backup).stdout
        rejected = run(str(file), "--backup", backup)
        assert (rejected.exit_code, rejected.stdout) == (1, "")
        assert "exists: give another name, or --force" in rejected.stderr
        file.write_text("another")
        assert run(str(file), "--backup", backup, "--force").exit_code == 0
        assert file.read_text("utf-8") == whole
        assert {path.name for path in tmp_path.iterdir()} == {"file", "old.jsonl"}

    def test_a_damaged_backup_leaves_no_dump_file(self, backup: str, tmp_path: Path) -> None:
        data = bytearray(Path(backup).read_bytes())
        data[-1] ^= 1
        Path(backup).write_bytes(data)
        rejected = run(str(tmp_path / "old.jsonl"), "--backup", backup)
        assert rejected.exit_code == 1
        assert "is damaged" in rejected.stderr
        assert {path.name for path in tmp_path.iterdir()} == {"file"}

    def test_dump_reports_an_unwritable_path(self, backup: str, tmp_path: Path) -> None:
        rejected = run(str(tmp_path / "none" / "old.jsonl"), "--backup", backup)
        assert rejected.exit_code == 1
        assert "No such file or directory. Check the permissions" in rejected.stderr


class TestAKeyThatExpires:
    @pytest.fixture
    def text(self, tmp_path: Path) -> str:
        """The dump of a store at the log time 10 s."""
        store = Store(LIMITS)
        store.put("stays", 1)
        for key, ttl_ms in (("later", 70_500), ("overdue", 9_000)):
            store.apply(encode_expiring(ttl_ms, encode_put(key, to_encoded({1}), limits=LIMITS)))
        state = b"".join([*pack_fields(HOST_PART), *store.snapshot()])
        return run("--backup", saved(tmp_path, settings_of(encode_settings(LIMITS)), state, stamp_ms=10_000)).stdout

    @pytest.mark.parametrize("is_rejected", [False, True], ids=["as a batch", "one by one"])
    def test_a_key_is_loaded_with_its_remaining_ttl(self, text: str, is_rejected: bool) -> None:
        assert [json.loads(line).get("ttl_s") for line in text.splitlines()[1:-1]] == [60.5, 0.001, None]
        servers = WatchedServers()
        if is_rejected:
            text = text.replace('{"raft-kv dump": "end"}', '{"key": "", "value": 1}\n{"raft-kv dump": "end"}')
        reading = InputFile(io.BytesIO(text.encode()), FileLayout(input_format=None, allow_pickle=True), "in")
        with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as store:
            with pytest.raises(LoadStopped) if is_rejected else nullcontext():
                put_all(store, reading, written=lambda _: None)
            for passed_ms, keys in ((60_499, ["later", "stays"]), (1, ["stays"])):
                servers.group.stamp_ms += passed_ms
                store.delete("no such key")
                assert list(store.scan()) == keys

    @pytest.mark.parametrize("ttl_s", ["0", "null", '"60"'])
    def test_an_invalid_ttl_names_its_line(self, text: str, ttl_s: str) -> None:
        with pytest.raises(BadLine, match="in:2: ttl_s="):
            read(text.replace("60.5", ttl_s))


@pytest.mark.long
def test_backup_and_dump_may_be_in_a_bucket(backup: str, s3: S3) -> None:
    bucket, endpoint = open_bucket(s3.uri, s3.options), f"--storage-option=endpoint={s3.options['endpoint']}"
    complete(bucket.put("backup", Path(backup).read_bytes()))
    words = (f"{s3.uri}/dump", "--backup", f"{s3.uri}/backup", endpoint)
    assert run(*words).exit_code == 0
    assert complete(bucket.get("dump")) == run("--backup", f"file://{backup}").stdout_bytes
    assert f"{s3.uri}/dump exists" in run(*words).stderr

    complete(bucket.put("backup", Path(backup).read_bytes()[:-1]))
    assert f"{s3.uri}/backup is damaged" in run(*words, "--force").stderr
    loaded = CliRunner().invoke(cli, ["load", f"{s3.uri}/dump", "--dry-run", "--allow-pickle", endpoint])
    assert f"Keys: {len(VALUES)}. This was a dry run" in loaded.stderr
