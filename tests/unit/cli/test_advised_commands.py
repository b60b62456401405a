"""A command that is copied from a message into a shell acts on the same store and the same key."""

from __future__ import annotations

import ast
import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.survey import survey
from raft_actors.errors import ArchiveRejected
from raft_actors.kv.cli.options import Common
from raft_actors.kv.testing import memory_store
from tests.support.archive.rig import Path as ArchivePath
from tests.support.kv.dumps import run
from tests.support.repository.sources import FOLDERS, ROOT


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[kv.Client]:
    monkeypatch.setattr(Common, "connected", lambda _: nullcontext())
    with memory_store("prod") as store:
        yield store


def pasted(command: str) -> str:
    """Returns the arguments that a shell passes to `raft-kv`, in the form that `run` takes."""
    shell = subprocess.run(["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True, timeout=60)
    program, *words, _ = shell.stdout.decode().split("\0")
    assert program == "raft-kv"
    return shlex.join(words)


@pytest.mark.parametrize("prefix", ["data\\", 'it\'s "$HOME" `a` *!', "--", "é\n\x1b[1m'\\"])
def test_a_scan_continues_where_it_stopped(prefix: str, store: kv.Client) -> None:
    keys = [f"{prefix}{number}" for number in range(3)]
    store.put_many(dict.fromkeys([*keys, "\U0010ffff"], 1))
    found, command = [], f"--name prod --format json scan --limit 1 -- {shlex.quote(prefix)}"
    for _ in keys:
        result = run(command)
        found += [row["key"] for row in json.loads(result.stdout)]
        advice = result.stderr.partition("To continue, run: ")[2].removesuffix("\n")
        assert advice.isprintable()
        command = advice and pasted(advice)
    assert (found, command) == (keys, "")


def test_a_scan_advises_no_command_that_a_shell_cannot_pass(store: kv.Client) -> None:
    store.put_many({"a\0b": 1, "c": 1})
    assert run("--name prod scan --limit 1").stderr.endswith("Raise --limit.\n")


@pytest.mark.parametrize("command", ["--name prod put key -", "put key - --name prod"])
def test_an_error_from_the_state_machine_names_the_store(command: str, store: kv.Client) -> None:
    store.set_quota(2**20)
    rejected = run(command, "x" * 2**20)
    assert run(pasted(rejected.stderr.split("`")[1])).exit_code == 0


def test_a_timeout_names_the_store() -> None:
    with raft_actors.simulate() as sim:
        store = sim.connect()
        store.put("a", 1)
        sim.faults.drop(request=1.0)
        with pytest.raises(kv.OperationError) as failure:
            store.get("a", timeout_s=1)
        assert f"`raft-kv --name {shlex.quote(store.group)} status`" in str(failure.value)


def test_the_advice_of_an_archive_names_that_archive(tmp_path: Path) -> None:
    folder = tmp_path / "my stores"
    (folder / "prod").mkdir(parents=True)
    path = ArchivePath()
    path.running()
    bucket = open_bucket(str(folder / "prod"))
    for each in complete(path.bucket.list()):
        complete(bucket.put(each.name, complete(path.bucket.get(each.name)) or b""))
    with pytest.raises(ArchiveRejected) as rejection:
        complete(survey(bucket)).choose("absent")
    listed = run(pasted(str(rejection.value).split("`")[1]))
    assert rejection.value.details["points"][0] in listed.stdout


def test_no_message_spells_out_a_command_that_acts_on_a_store() -> None:
    """Only `shell_command` may. A help text has no store, and neither have the commands in `of_no_store`."""
    of_no_store = re.compile(r"`raft-kv list`|`raft-kv snapshot save` wrote")
    found = []
    for file in (file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")):
        if "raft-kv " not in (text := file.read_text()):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        prose = [node for node in nodes if isinstance(node, ast.keyword) and node.arg == "help"]
        exempt = {part for node in prose for part in ast.walk(node)}
        exempt |= {node.value for node in nodes if isinstance(node, ast.Expr)}  # docstrings
        found += [
            f"{file.name}:{node.lineno}"
            for node in nodes
            if isinstance(node, ast.Constant) and node not in exempt
            if re.search(r"`raft-kv |raft-kv --", of_no_store.sub("", str(node.value)))
        ]
    assert found == []
