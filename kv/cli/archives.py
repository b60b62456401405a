"""`raft-kv archive list`, `owners`, `verify` and `delete`. They access the archive directly, without a Ray cluster.

The *archive* is the data that a store uploads to its --storage-path. The commands wrap kv/admin/archives.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import click

from raft_actors import kv
from raft_actors.analysis.terminal import progress_bar
from raft_actors.kv.cli.options import Commands, Common, command_options, confirm, say, storage_option

if TYPE_CHECKING:
    from raft_actors.cluster.caller.status import MemberStatus

POINT_COLUMNS: Final = ("name", "owner", "index", "written", "size_bytes", "is_damaged")
OWNER_COLUMNS: Final = ("number", "acquired", "last_heartbeat", "ended", "about")


@click.group(cls=Commands)
def archive() -> None:
    """Inspect, verify or delete a store's archive.

    The archive is the data that a store uploads to its --storage-path, so that the store can be restored after its
    cluster is lost. These commands access the bucket or directory directly, and need no Ray cluster.

    \b
    Example:
      raft-kv --name jobs archive list s3://bucket/stores
    """


def _path_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds STORAGE_PATH, --storage-option and the global options. The command receives the first two as `**where`."""
    return command_options(click.argument("storage_path")(storage_option(function)))


@archive.command("list")
@_path_options
def list_points(common: Common, **where: Any) -> None:
    """List the restore points in an archive.

    STORAGE_PATH is the --storage-path that the store was started with, and --name selects the store. The command also
    prints the time ranges that can be restored. Pass a restore point's name, or a time, to `raft-kv start
    --restore-point`. If the bucket does not respond, the command fails after about a minute.
    """
    report = kv.admin.inspect_archive(common.name, **where)
    _show_points(common, report)
    for span in report.spans:
        say(_describe(span))
    if report.owners:
        say(describe_settings(report))
    say(_restore_forecast(report))


@archive.command()
@_path_options
def owners(common: Common, **where: Any) -> None:
    """List the current and previous owners of an archive.

    Only one running store at a time, the owner, may write to an archive. Each start acquires ownership under a new
    number. The command shows the last 20 owners, newest first, with their clusters and last heartbeats. STORAGE_PATH is
    the --storage-path that the store was started with, and --name selects the store.
    """
    common.show([_row(owner) for owner in kv.admin.inspect_archive(common.name, **where).owners], OWNER_COLUMNS)


@archive.command()
@_path_options
def verify(common: Common, **where: Any) -> None:
    """Check an archive for damaged or missing data.

    The command downloads and checks every object that a restore could need, then lists the restore points. It changes
    nothing, and exits with 1 if an object is damaged or missing. STORAGE_PATH is the --storage-path that the store was
    started with, and --name selects the store.
    """
    with progress_bar("verifying") as show:
        report = kv.admin.verify_archive(common.name, **where, progress=show)
    _show_points(common, report)
    if report.flaws:
        raise click.ClickException(f"The archive at {report.uri} is damaged. {_restore_forecast(report)}")
    say(f"The archive at {report.uri} is intact ({report.size_bytes:,} bytes). {_restore_forecast(report)}")


@archive.command()
@_path_options
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before deleting the archive.")
def delete(common: Common, yes: bool, **where: Any) -> None:
    """Delete an archive permanently.

    All restore points are deleted. The command fails if the store is still running, so shut the store down first.
    STORAGE_PATH is the --storage-path that the store was started with, and --name selects the store. Other files at
    that path are kept.
    """
    if not yes:
        report = kv.admin.inspect_archive(common.name, **where)
        confirm(f"Permanently delete the archive at {report.uri}, with all its restore points?")
    count = kv.admin.delete_archive(common.name, **where, on_progress=say)
    say(
        f"Deleted the archive ({count:,} objects)."
        if count
        else f"Store {common.name!r} has no archive at that path, so nothing was deleted."
    )


def describe_settings(of: kv.admin.ArchiveReport | MemberStatus) -> str:
    """Returns the archive's settings in force, as the options of `raft-kv start`."""
    return (
        f"Archive settings: --retain {of.retain_s:.10g} --retain-bytes-max {of.retain_bytes_max} "
        f"--upload-every {of.upload_every_s:.10g}"
    )


def _show_points(common: Common, report: kv.admin.ArchiveReport) -> None:
    common.show([_row(point) | _span_around(point, report) for point in report.points], POINT_COLUMNS)
    for flaw in report.flaws:
        say(flaw)


def _span_around(point: kv.admin.ArchivePoint, report: kv.admin.ArchiveReport) -> dict[str, Any]:
    """Returns the restorable time range around a point, for JSON and YAML. Both ends are None if its log was pruned."""
    spans = (span for span in report.spans if span.start <= point.written <= (span.end or point.written))
    row = next(map(_row, spans), {})
    return {"span_start": row.get("start"), "span_end": row.get("end")}


def _row(item: kv.admin.ArchivePoint | kv.admin.ArchiveOwner | kv.admin.ArchiveSpan) -> dict[str, Any]:
    return {name: field.isoformat() if isinstance(field, datetime) else field for name, field in asdict(item).items()}


def _describe(span: kv.admin.ArchiveSpan) -> str:
    end = "now" if span.end is None else span.end.isoformat()
    return f"Restorable: any time from {span.start.isoformat()} to {end} (owner {span.owner})."


def _restore_forecast(report: kv.admin.ArchiveReport) -> str:
    """Returns a sentence on what a restore from this archive would do."""
    if report.newest is not None:
        return f"A restore would use the restore point {report.newest}."
    if report.latest_intact is not None:
        return (
            "A restore would fail. Put the damaged or missing objects back, or start with "
            f"--restore-point {report.latest_intact}, the latest intact restore point."
        )
    return "No restore point is intact." if report.flaws else "Nothing has been uploaded to this archive yet."
