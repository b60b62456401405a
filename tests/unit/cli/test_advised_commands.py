"""A command that is copied from a message into a shell acts on the same store and the same key."""

from __future__ import annotations

import json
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

pytestmark = pytest.mark.quick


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


def test_an_error_from_the_state_machine_names_the_store(store: kv.Client) -> None:
    store.set_quota(2**20)
    rejected = run("--name prod put key -", "x" * 2**20)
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
