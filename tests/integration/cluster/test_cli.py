"""Tests the commands of `raft-kv` against a running store: their stdout, stderr and exit codes."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray

from raft_actors import kv
from raft_actors.storage.directory import write_stopped
from tests.support.as_macos import IS_MACOS
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import PATIENCE_S, all_running, eventually, kill_process, shutting_down

pytestmark = pytest.mark.cluster

PATIENT_DOCTOR = ("doctor", "--timeout", str(PATIENCE_S))
"""On a busy machine, the doctor reports checks that exceed its default timeout as problems."""


@pytest.fixture(scope="module")
def shell(ray_cluster: None, module_data_dir: str) -> Iterator[Shell]:
    """A store that was started from the shell, for all tests that leave it running."""
    with shutting_down("cli") as name:
        shell = Shell(name)
        assert [row["state"] for row in shell.rows("start", "--data-dir", module_data_dir)] == ["running"] * 3
        yield shell


class TestKeysAndValues:
    def test_get_prints_the_string_that_put_wrote(self, shell: Shell) -> None:
        version = int(shell.out("put", "greeting", "hello\tworld"))
        assert shell.out("get", "greeting") == "hello\tworld"
        # any member answers a stale read, and one that lags a moment behind does not have the key yet
        eventually(lambda: shell.run("get", "greeting", "--consistency", "stale").stdout == "hello\tworld\n")
        assert shell.run("get", "greeting", "--consistency", "lease").stdout == "hello\tworld\n"
        assert int(shell.out("append", "greeting", "!")) > version
        assert shell.out("get", "greeting", "--format", "json") == '"hello\\tworld!"'

    def test_a_json_value_round_trips(self, shell: Shell) -> None:
        shell.out("put", "document", '{"a": [1, null]}', "--json")
        assert shell.rows("get", "document") == {"a": [1, None]}

    def test_a_value_from_stdin_round_trips_byte_for_byte(self, shell: Shell) -> None:
        certificate = "-----BEGIN\r\n" + "x" * 200_000 + "\n"
        shell.out("put", "certificate", "-", stdin=certificate)
        assert shell.run("get", "certificate", "--raw").stdout_bytes == certificate.encode()
        shell.out("put", "balance", "-100")
        assert shell.out("get", "balance") == "-100"

    def test_get_shows_versions_and_put_checks_if_version(self, shell: Shell) -> None:
        version = shell.rows("put", "once", "1", "--if-version", "0")["version"]
        assert "has version" in shell.fails("put", "once", "2", "--if-version", "0")
        assert shell.rows("get", "once", "--versioned") == {"key": "once", "version": version, "value": "1"}
        assert int(shell.out("put", "once", "2", "--if-version", str(version))) > version

    def test_a_missing_key_gives_exit_code_1_and_a_message(self, shell: Shell) -> None:
        assert "no key 'nowhere'" in shell.fails("get", "nowhere")
        assert "no key 'nowhere'" in shell.fails("delete", "nowhere")
        shell.out("put", "gone", "x")
        assert shell.rows("delete", "gone") == {"key": "gone", "deleted": True}
        assert "no key 'gone'" in shell.fails("get", "gone")

    def test_a_scan_goes_page_by_page(self, shell: Shell) -> None:
        for key in ("s/a", "s/b", "s/c"):
            shell.out("put", key, key.upper())
        first = shell.run("scan", "s/", "--limit", "2")
        assert first.stdout.split() == ["key", "value", "s/a", "S/A", "s/b", "S/B"]
        assert f"To continue, run: raft-kv --name {shell.name} scan s/ --limit 2 --start-after s/b" in first.stderr
        assert shell.rows("scan", "s/", "--start-after", "s/b") == [{"key": "s/c", "value": "S/C"}]

    def test_a_pickle_is_not_opened_unless_asked(self, shell: Shell) -> None:
        with kv.connect(shell.name) as store:
            store.put("pickled", {1})
        assert "Pass --allow-pickle" in shell.fails("get", "pickled", code=2)
        assert shell.out("get", "pickled", "--allow-pickle") == '{"kv:repr": "{1}"}'

    def test_a_rejected_command_prints_the_reason(self, shell: Shell) -> None:
        assert "a key must be" in shell.fails("put", "", "x")
        shell.out("put", "no-string", '{"a": 1}', "--json")
        assert "use put" in shell.fails("append", "no-string", "x")


class TestLoad:
    def test_a_file_is_loaded_whole(self, shell: Shell, tmp_path: Path) -> None:
        file = tmp_path / "words.csv"
        file.write_text("key,value\n" + "".join(f"w/{number:04},{number}\n" for number in range(1200)))
        assert shell.rows("load", str(file)) == {"file": str(file), "written": 1200}
        assert len(shell.rows("scan", "w/", "--limit", "5000")) == 1200

    def test_load_reads_from_stdin(self, shell: Shell) -> None:
        shell.out("load", "-", "--input-format", "jsonl", stdin='{"key": "from-stdin", "value": [1]}\n')
        assert shell.rows("get", "from-stdin") == [1]

    def test_load_reports_a_bad_line_and_writes_nothing(self, shell: Shell, tmp_path: Path) -> None:
        file = tmp_path / "bad.csv"
        file.write_text("key,value\nb/1,one\nb/2,two\nb/3\nb/4,four\n")
        stderr = shell.fails("load", str(file))
        assert f"{file}:4: expected 2 fields and found 1" in stderr
        assert shell.rows("scan", "b/") == []

    def test_load_reports_the_line_of_a_value_that_is_too_large(self, shell: Shell, tmp_path: Path) -> None:
        file = tmp_path / "large.csv"
        file.write_text("key,value\nl/1,one\nl/2," + "x" * 2_000_000 + "\nl/3,three\n")
        stderr = shell.fails("load", str(file))
        assert f"{file}:3: the encoded value has at least 2000000 bytes" in stderr
        assert shell.rows("scan", "l/") == []


class TestDump:
    def test_dump_and_load_preserve_values_exactly(self, shell: Shell, tmp_path: Path) -> None:
        values = {"d/-": (1, 1.0, b"\xff", -0.0, {"b": "", "a": [None]}), "d/\n": "two\r\nlines\n", "d/p": {1}}
        file = tmp_path / "store.jsonl"
        with kv.connect(shell.name, allow_pickle=False) as closed, kv.connect(shell.name) as store:
            store.put_many(values)
            before = closed.scan("d/")
            assert shell.out("dump", str(file)) == ""
            assert "exists" in shell.fails("dump", str(file))
            assert shell.out("dump").splitlines()[1:] == file.read_text("utf-8").splitlines()[1:]
            for key in values:
                store.delete(key)
            count = len(file.read_text("utf-8").splitlines()) - 2
            assert shell.rows("load", str(file), "--allow-pickle") == {"file": str(file), "written": count}
            after = closed.scan("d/")
            assert (after, repr(after)) == (before, repr(before))
            assert store.get("d/p") == {1}


class TestManagementCommands:
    def test_status_and_list_say_who_leads(self, shell: Shell) -> None:
        eventually(lambda: all_running(shell.name))
        assert "Keeper: supervising." in shell.run("status").stderr
        members = shell.rows("status")
        (leader,) = [row["id"] for row in members if row["role"] == "leader"]
        ours = [row for row in shell.rows("list") if row["name"] == shell.name]
        assert ours == [{"name": shell.name, "members": 3, "running": 3, "leader": leader, "has_quorum": True}]

    def test_status_of_another_name_names_the_only_store(self, shell: Shell) -> None:
        advice = re.search(r"--name ([\w.-]+)", Shell("default").fails("status", code=2))
        assert advice is not None
        assert Shell(advice[1]).rows("status")

    def test_start_attaches_to_a_running_store_and_rejects_other_options(self, shell: Shell) -> None:
        assert len(shell.rows("start")) == 3
        assert "members: given 5, running 3" in shell.fails("start", "--members", "5")

    def test_a_bench_measures_both_operations_and_leaves_no_key(self, shell: Shell) -> None:
        rows = shell.rows("bench", "--seconds", "0.2", "--outstanding", "1", "--outstanding", "8")
        loads = [(row["load"], row["operation"]) for row in rows]
        assert loads == [(f"{name}, closed loop of {limit}", name) for name in ("put", "get") for limit in (1, 8)]
        assert all(row["per_s"] > 0 and 0 < row["p50_ms"] <= row["max_ms"] for row in rows)
        assert shell.rows("scan", "raft-kv-bench/") == []

    def test_doctor_finds_nothing_wrong_with_a_healthy_store(self, shell: Shell, module_data_dir: str) -> None:
        eventually(lambda: all_running(shell.name))
        found = shell.rows(*PATIENT_DOCTOR)
        assert found["problems"] == []
        assert any("experimental, not yet run on a Mac" in risk for risk in found["risks"]) == IS_MACOS
        (node,) = found["nodes"]
        assert (node["data_root"], node["fsync_ms"] > 0) == (module_data_dir, True)
        assert [row["path"] for row in found["data"]] == [f"{module_data_dir}/{shell.name}/{id}" for id in range(3)]
        assert all(row["peer_ms"] > 0 and row["server_ms"] > 0 and row["data"] for row in found["members"])
        assert not list(Path(module_data_dir).glob("tmp*")), "what doctor measured with is gone"

    def test_an_unknown_store_or_member_is_named_in_the_error(self, shell: Shell) -> None:
        nobody = Shell("nobody")
        for words, code in ((["status"], 2), (["get", "k"], 2), (["shutdown"], 1), (["restart-member", "0"], 1)):
            assert "'nobody'" in nobody.fails(*words, code=code)
        assert "has no member 7" in shell.fails("restart-member", "7")

    def test_doctor_works_before_anything_runs(self, ray_cluster: None) -> None:
        result = Shell("nobody").run(*PATIENT_DOCTOR, "--format", "json")
        assert result.exit_code == 0, result.output
        assert json.loads(result.stdout)["members"] == []
        assert "is not running" in result.stderr


@pytest.mark.long
class TestUnhealthyStore:
    @pytest.mark.slow
    def test_a_stopped_member_is_seen_by_doctor_and_runs_again_when_restarted(
        self, shell: Shell, module_data_dir: str
    ) -> None:
        before = eventually(lambda: all_running(shell.name))
        write_stopped(f"{module_data_dir}/{shell.name}/2", "planted by a test")
        kill_process(before[2].pid)
        eventually(lambda: kv.status(shell.name).members[2].state == "failed")
        doctor = shell.run("doctor")
        assert doctor.exit_code == 1
        assert "PROBLEM member 2: its state is 'failed': member 2 stopped before (planted by a test)" in doctor.stderr
        assert [row["state"] for row in shell.rows("restart-member", "2")] == ["running"]
        assert eventually(lambda: all_running(shell.name))

    @pytest.mark.slow
    @pytest.mark.long
    def test_without_a_majority_status_and_writes_fail(self, shell: Shell) -> None:
        stopped = [member.pid for member in eventually(lambda: all_running(shell.name))[:2] if member.pid]
        try:
            for pid in stopped:
                os.kill(pid, signal.SIGSTOP)
            status = shell.run("status", "--format", "json")
            assert (status.exit_code, len(json.loads(status.stdout))) == (1, 3)
            # The third member may name a stopped leader until its election timeout.
            eventually(lambda: "has no quorum" in shell.run("status", "--timeout", "1").stderr)
            assert shell.fails("put", "k", "v", "--timeout", "0.5")
        finally:
            for pid in stopped:
                os.kill(pid, signal.SIGCONT)
        assert int(shell.out("put", "k", "v", "--timeout", "30")) > 0

    @pytest.mark.slow
    @pytest.mark.long
    def test_shutdown_keeps_the_data_and_only_delete_data_removes_it(self, group_name: str, data_dir: str) -> None:
        shell = Shell(group_name)
        shell.out("start", "--data-dir", data_dir, "--members", "1")
        shell.out("put", "k", "v")
        assert shell.out("shutdown") == ""
        shell.out("start", "--data-dir", data_dir, "--members", "1")
        assert shell.out("get", "k") == "v"
        assert shell.run("shutdown", "--delete-data", stdin="n\n").exit_code == 1
        assert shell.out("get", "k") == "v"
        shell.out("shutdown", "--delete-data", "--yes")
        assert not (Path(data_dir) / group_name).exists()


@pytest.mark.slow
@pytest.mark.long
def test_one_cli_process_reads_what_another_wrote(shell: Shell) -> None:
    def raft_kv(*words: str) -> str:
        address = ray.get_runtime_context().gcs_address
        done = subprocess.run(
            [sys.executable, "-m", "raft_actors.kv", "--address", address, "--name", shell.name, *words],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    raft_kv("put", "met", "here")
    assert raft_kv("get", "met") == "here\n"


UNSENT, REJECTED = "`export RAY_AUTH_MODE=token`", "rejected the token"


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("mode", "said"),
    [
        ({}, REJECTED),
        ({"RAY_AUTH_MODE": "disabled"}, UNSENT),
        ({"RAY_AUTH_MODE": "token"}, REJECTED),
    ],
    ids=["unset", "disabled", "token"],
)
def test_an_auth_token_is_sent_when_ray_would_send_it_and_a_failure_is_one_line(
    ray_cluster: None, tmp_path: Path, mode: dict[str, str], said: str
) -> None:
    """The tests' Ray requires a token, like every Ray that `ray.init` starts."""
    (tmp_path / ".ray").mkdir()
    (tmp_path / ".ray" / "auth_token").write_text("0" * 64)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")}
    done = subprocess.run(
        [sys.executable, "-m", "raft_actors.kv", "list", "--address", ray.get_runtime_context().gcs_address],
        env=environment | {"HOME": str(tmp_path)} | mode,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1), done.stderr
    assert said in done.stderr
