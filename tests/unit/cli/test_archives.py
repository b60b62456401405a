"""`raft-kv archive` and its Python calls, on an archive in a real folder and with no Ray."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raft_actors import kv
from raft_actors.archive import owners
from raft_actors.archive.bucket import complete
from raft_actors.archive.formats import Owner
from raft_actors.archive.layout import Generation
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.starting import decide
from raft_actors.archive.survey import survey
from raft_actors.archive.uploading.inputs import EndCheck
from raft_actors.kv.admin import archives
from raft_actors.kv.cli.main import cli
from tests.support.archive import rig
from tests.support.s3 import S3


def write_archive(uri: str, options: dict[str, str] | None = None, *, ended: bool = True) -> rig.Path:
    """Writes an archive with two owners. The second has a snapshot and two later segments."""
    path = rig.Path()
    path.running(about={"job": "first"}).end()
    leader = path.running(about={"job": "second"})
    leader.snapshot()
    assert leader.flush(2)
    assert leader.flush(2)
    leader.run(11, ending=EndCheck.LISTED if ended else None)
    bucket = open_bucket(f"{uri}/jobs", options)
    for name, data in path.bucket.objects.items():
        complete(bucket.put(name, data))
    return path


def run(command: str, path: object, *words: str, stdin: str | None = None) -> Result:
    given = ["archive", command, str(path), "--name", "jobs", "--format", "json", *words]
    return CliRunner().invoke(cli, given, input=stdin, catch_exceptions=False)


def rows(result: Result) -> list[dict[str, object]]:
    return json.loads(result.stdout)


def test_the_points_and_the_owners_are_listed(tmp_path: Path) -> None:
    found = write_archive(str(tmp_path)).survey()
    listed = run("list", tmp_path)
    assert [row["name"] for row in rows(listed)] == [point.name for point in found.points]
    newer, older = kv.admin.inspect_archive("jobs", tmp_path).spans
    assert listed.stderr.splitlines() == [
        f"Restorable: any time from {newer.start.isoformat()} to now (owner 2).",
        f"Restorable: any time from {older.start.isoformat()} to {older.end.isoformat()} (owner 1).",
        "Archive settings: --retain 86400 --retain-bytes-max 10737418240 --upload-every 5",
        f"A restore would use the restore point {found.choose(None).name}.",
    ]
    assert (rows(listed)[0]["span_start"], rows(listed)[0]["span_end"]) == (newer.start.isoformat(), None)
    assert found.choose(rows(listed)[0]["written"]).name == found.choose(None).name
    assert next((row["number"], row["about"], row["ended"]) for row in rows(run("owners", tmp_path))) == (
        2,
        {"job": "second"},
        True,
    )


@pytest.mark.parametrize("harm", [lambda file: file.write_bytes(file.read_bytes()[:-1]), Path.unlink])
def test_verify_names_the_damaged_object_and_the_latest_intact_point(
    tmp_path: Path, harm: Callable[[Path], object]
) -> None:
    path = write_archive(str(tmp_path), ended=False)
    assert "is intact" in run("verify", tmp_path).stderr
    assert kv.admin.verify_archive("jobs", tmp_path)
    newest = path.survey().choose(None)
    harm(tmp_path / "jobs" / str(newest.segments[-1]))
    assert not kv.admin.verify_archive("jobs", tmp_path)
    earlier = path.survey().best(without={str(newest.segments[-1])}).name
    result = run("verify", tmp_path)
    assert result.exit_code == 1
    assert f"log-{newest.segments[-1].first:016d}" in result.stderr
    assert f"Put the damaged or missing objects back, or start with --restore-point {earlier}," in result.stderr
    assert next(row["name"] for row in rows(result) if not row["is_damaged"]) == earlier


def test_delete_asks_first_and_leaves_other_files(tmp_path: Path) -> None:
    count = len(write_archive(str(tmp_path)).bucket.objects)
    (tmp_path / "jobs" / "notes").touch()
    assert run("delete", tmp_path, stdin="n\n").exit_code == 1
    assert f"Deleted the archive ({count} objects)" in run("delete", tmp_path, stdin="y\n").stderr
    assert [file.name for file in (tmp_path / "jobs").iterdir()] == ["notes"]
    assert "has no archive at that path" in run("delete", tmp_path, "--yes").stderr
    assert "there is no archive at" in run("list", tmp_path).stderr


def test_the_archive_of_a_running_store_is_not_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write_archive(str(tmp_path), ended=False)
    claim = owners.Ownership(
        open_bucket(f"{tmp_path}/jobs"), path.survey().owner, lambda: path.now_s, path.rng, path.limits
    )

    class Time:
        def monotonic(self) -> float:
            return path.now_s

        def sleep(self, _: float) -> None:
            path.now_s += 10
            complete(claim.keep_alive())

    monkeypatch.setattr(archives, "time", Time())
    result = run("delete", tmp_path, "--yes")
    assert result.stderr.count("waiting to see whether owner 2 (job second) still runs") == 1
    assert "stop that store with `raft-kv --name jobs shutdown`" in result.stderr
    assert all((tmp_path / "jobs" / name).exists() for name in path.bucket.objects)


@pytest.mark.long
def test_the_commands_work_on_an_s3_bucket(s3: S3) -> None:
    write_archive(s3.uri, s3.options)
    endpoint = f"--storage-option=endpoint={s3.options['endpoint']}"
    assert "is intact" in run("verify", s3.uri, endpoint).stderr
    with s3.fault("forbidden"):
        assert "403 AccessDenied" in run("list", s3.uri, endpoint).stderr
    assert kv.admin.delete_archive("jobs", s3.uri, storage_options=s3.options) > 0
    assert complete(open_bucket(s3.uri, s3.options).list()) == []


@pytest.mark.long
def test_the_calls_import_no_ray(tmp_path: Path) -> None:
    write_archive(str(tmp_path))
    script = "import sys; from raft_actors import kv; assert kv.admin.verify_archive('jobs', sys.argv[1]).newest"
    subprocess.run([sys.executable, "-c", f"{script}; assert 'ray' not in sys.modules", tmp_path], check=True)


def test_foreign_files_are_ignored_and_reading_changes_nothing(tmp_path: Path) -> None:
    write_archive(str(tmp_path))
    (tmp_path / "jobs" / "checkpoint_000000").mkdir()
    (tmp_path / "jobs" / "checkpoint_000000" / "model.pt").touch()
    changed = {folder: folder.stat().st_mtime_ns for folder in tmp_path.rglob("*")}
    assert "is intact" in run("verify", tmp_path).stderr
    assert changed == {folder: folder.stat().st_mtime_ns for folder in tmp_path.rglob("*")}
    assert decide(complete(survey(open_bucket(f"{tmp_path}/jobs")))).point is not None


def test_a_partly_deleted_archive_fails_verification(tmp_path: Path) -> None:
    write_archive(str(tmp_path))
    complete(
        owners.create_owner_marker(
            open_bucket(f"{tmp_path}/jobs"), Owner(generation=Generation(3, "0" * 16), deleting=True)
        )
    )
    assert (run("verify", tmp_path).exit_code, kv.admin.inspect_archive("jobs", tmp_path).newest) == (1, None)
