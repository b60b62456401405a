"""The commands for backup and disaster recovery: `raft-kv snapshot save`, `snapshot restore`, `dump` and `recover`.

The commands wrap kv/admin/backup.py. A backup is a binary snapshot; a *dump* is JSON lines (dump_format.py).
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final

import click

from raft_actors import kv
from raft_actors.archive.transfers import uploaded
from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.cluster.phases import STARTED
from raft_actors.common.command_line import FOLDER
from raft_actors.common.system import sync
from raft_actors.config import MIB
from raft_actors.errors import MembershipError
from raft_actors.kv.cli.dump_format import dump_lines
from raft_actors.kv.cli.options import Commands, Common, command_options, confirm, say, stdin, storage_option
from raft_actors.kv.cli.progress import showing_progress, unlogged
from raft_actors.kv.cli.render import rows_text
from raft_actors.kv.cli.start_options import (
    archive_arguments,
    archive_options,
    start_arguments,
    start_options,
    unsafe_data_dir_option,
)
from raft_actors.network.names import shell_command, with_group

if TYPE_CHECKING:
    from raft_actors.cluster.caller.backup import Backup

HOLDING_COLUMNS: Final = ("member", "node", "last_index", "last_term", "snapshot_index", "commit_index")
BACKUP_COLUMNS: Final = ("file", "member", "index", "term", "state_bytes")
MEMBER_COLUMNS: Final = ("id", "node", "state", "role", "term", "leader", "commit_index", "snapshot_index", "error")
WITHOUT_FORCE: Final = (
    "--from creates a new cluster from one member's data. Acknowledged writes that only the other members hold will "
    "be lost, and those members can never rejoin. If a majority of the members is permanently lost, add "
    f"--force-new-cluster to confirm. If a majority still works, use {shell_command(None, 'member replace')} instead."
)


@click.group(cls=Commands)
def snapshot() -> None:
    """Save a store to a backup file, or restore one.

    A backup holds the complete state of a store at one moment. For continuous backups, start the store with
    --storage-path instead.
    """


force_option = click.option("--force", is_flag=True, help="Overwrite FILE if it already exists.")


@snapshot.command()
@command_options
@click.argument("file", type=click.Path(allow_dash=True, dir_okay=False))
@force_option
@storage_option
def save(common: Common, file: str, force: bool, storage_options: dict[str, str] | None) -> None:
    """Save the running store to a backup file.

    FILE is a local path, a bucket URI such as s3://bucket/monday.backup, or `-` for stdout. The backup holds all keys,
    values, versions and client sessions, including every write that was acknowledged before the command began. The
    store keeps serving requests. Restore the file with `raft-kv snapshot restore`.
    """
    if file == "-":
        with _scratch_directory() as folder:
            path = os.path.join(folder, "backup")
            _save(common, path)
            with _reporting_write_errors(file), open(path, "rb") as backup:
                shutil.copyfileobj(backup, sys.stdout.buffer)
        return
    saved = _save(common, file, force=force, storage_options=storage_options)
    row = {"file": file} | {column: getattr(saved, column) for column in BACKUP_COLUMNS[1:]}
    common.show([row], BACKUP_COLUMNS)


def _save(common: Common, file: str, **options: Any) -> Backup:
    with common.connected(), showing_progress() as on_progress:
        return kv.admin.save_snapshot(
            common.name,
            file,
            **options,
            timeout_s=common.timeout or USE_DEFAULT,
            on_progress=on_progress,
        )


@snapshot.command()
@command_options
@click.argument("file", type=click.Path(allow_dash=True, dir_okay=False))
@start_options("as many as the saved store had")
def restore(common: Common, file: str, **options: Any) -> None:
    """Start a new store from a backup file.

    FILE was written by `raft-kv snapshot save`. It is a local path, a bucket URI, or `-` for stdin. The whole file is
    verified first. The new store gets the name given by --name; no store of that name may be running or have data on
    a live node. The command prints the new store's members.

    \b
    Example:
      raft-kv --name staging snapshot restore prod.backup
    """
    with ExitStack() as stack:
        path = file
        if file == "-":  # a restore reads the file twice
            path = os.path.join(stack.enter_context(_scratch_directory()), "stdin")
            with _reporting_write_errors(path), open(path, "wb") as spooled:
                shutil.copyfileobj(stdin(), spooled)
        stack.enter_context(common.connected())
        # --storage-option applies both to the bucket that holds FILE and to the bucket of the new store's archive.
        of_both_buckets = {"storage_options": options.pop("storage_options")}
        size_bytes = _restore(common, path, start_arguments(common, options) | of_both_buckets)
        say(f"Store {common.name!r} is restored, with {size_bytes:,} bytes of state, and accepts requests.")
        _wait_for_members(common)
        found = kv.status(common.name)
    common.show(found.rows(), MEMBER_COLUMNS)


@click.command()
@command_options
@click.argument("file", default="-", type=click.Path(allow_dash=True, dir_okay=False))
@force_option
@click.option(
    "--backup",
    type=click.Path(dir_okay=False),
    help="Export the contents of this backup file from `raft-kv snapshot save`, instead of a running store. Needs no "
    "Ray cluster.",
)
@storage_option
def dump(common: Common, file: str, force: bool, backup: str | None, storage_options: dict[str, str] | None) -> None:
    """Export keys, values and queue items as text.

    FILE is a local path or a bucket URI; without FILE the dump goes to stdout. The dump has one JSON object per line.
    `raft-kv load` imports it, also into later versions of raft-actors.

    The dump shows the store at one moment, and includes every write that was acknowledged before the command began, and
    the stored settings of queues and similar objects. Pickled values are exported without being unpickled. Locks, and
    keys that are attached to a lease, are left out.

    The quota is left out too, and so are the records that keep a client's retried write from being applied twice. The
    command first saves a temporary backup, which needs space beside FILE, or in TMPDIR for a pipe or a bucket.
    """
    with nullcontext(file) if file == "-" else uploaded(file, storage_options, replace=force) as local:
        _dump(common, local, force, backup, storage_options)


def _dump(common: Common, file: str, force: bool, backup: str | None, storage_options: dict[str, str] | None) -> None:
    """Dumps `backup`, or else a new backup of the running store, to stdout or a local file that appears only whole."""
    from raft_actors.kv.admin.backup import SavedStore, open_backup

    if file != "-" and not force and os.path.lexists(file):
        raise click.ClickException(f"{file} exists: give another name, or --force to overwrite it.")
    with _scratch_directory(file) as folder:
        if backup is None:
            backup = os.path.join(folder, "backup")
            _save(common, backup)
        with open_backup(backup, storage_options) as reader, _reporting_write_errors(file):
            lines = map(str.encode, dump_lines(SavedStore(reader)))
            if file == "-":
                sys.stdout.buffer.writelines(lines)
                return
            descriptor, temporary_path = tempfile.mkstemp(dir=folder)  # readable by its owner alone, like a backup
            with open(descriptor, "wb") as temporary:
                temporary.writelines(lines)
                temporary.flush()
                sync(descriptor)
            os.replace(temporary_path, file)


def _scratch_directory(file: str = "-") -> tempfile.TemporaryDirectory[str]:
    """Creates a private directory for unfinished files: next to FILE, or for `-` in the temporary directory."""
    with _reporting_write_errors(file):
        return tempfile.TemporaryDirectory(prefix="raft-kv-", dir=None if file == "-" else os.path.dirname(file) or ".")


@contextmanager
def _reporting_write_errors(file: str) -> Iterator[None]:
    """Turns an `OSError` while writing FILE into a one-sentence error."""
    try:
        yield
    except BrokenPipeError:  # the reader has closed stdout
        raise
    except OSError as rejection:
        where = "stdout" if file == "-" else file
        why = f"Cannot write to {where}: {rejection.strerror or rejection}. Check the permissions and the free space."
        raise click.ClickException(why) from rejection


@click.command()
@command_options
@click.option(
    "--from",
    "member",
    type=click.IntRange(0),
    metavar="ID",
    help="Rebuild the store from the data of this surviving member. Choose the member with the most recent log. "
    "Requires --force-new-cluster.",
)
@click.option(
    "--from-archive",
    is_flag=True,
    help="Rebuild the store from the archive at its storage path, instead of from a member. Writes since the last "
    "upload are lost.",
)
@click.option(
    "--force-new-cluster",
    is_flag=True,
    help="Confirm, for --from, that the other members are permanently lost. They can never rejoin the store, and "
    "writes that only they hold are lost.",
)
@click.option(
    "--data-dir",
    type=FOLDER,
    help="The --data-dir that the store was started with. Needed only with --from, if no part of the store is "
    "running. [default: $RAFT_ACTORS_HOME or ~/.raft_actors]",
)
@archive_options
@unsafe_data_dir_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before recovering.")
def recover(common: Common, member: int | None, from_archive: bool, yes: bool, **options: Any) -> None:
    """Rebuild a store that has lost most of its members.

    Use this only if a majority of the members is permanently lost, because it can lose acknowledged writes. If the
    members can come back, wait for them. If a majority still works, use `raft-kv member replace`.

    The command says what may be lost and asks for confirmation. It then stops the remaining members, and rebuilds the
    store from one member's data (--from) or from the archive at its --storage-path (--from-archive). For --from, choose
    the member with the newest log, and add --force-new-cluster to confirm that the lost members must never return.

    \b
    Examples:
      raft-kv --name prod recover --from 0 --force-new-cluster
      raft-kv --name prod recover --from-archive
    """
    if from_archive == (member is not None):  # both, or neither
        raise click.UsageError("Give either --from ID, to recover from a member's data, or --from-archive.")
    if from_archive and any(value for name, value in options.items() if name != "force_new_cluster"):
        raise click.UsageError(
            "--from-archive reuses the options of the running store, so leave out the other options. If no part of "
            f"the store is running, restore it with {shell_command(common.name, 'start --storage-path URI')} instead."
        )
    if not from_archive and not options["force_new_cluster"]:
        raise click.ClickException(with_group(WITHOUT_FORCE, common.name))
    with common.connected(), unlogged(STARTED):
        if member is None:
            _recover_from_archive(common, yes)
        else:
            _recover_from_member(common, member, yes, options)
        source = "its archive" if from_archive else f"member {member}"
        say(f"Store {common.name!r} is recovered from {source}, and accepts requests.")
        _wait_for_members(common)
        found = kv.status(common.name)
    common.show(found.rows(), MEMBER_COLUMNS)


def _recover_from_archive(common: Common, yes: bool) -> None:
    if not yes:
        confirm(
            f"Writes since the last upload to the archive will be lost permanently. Stop store {common.name!r} and "
            "restore it from its archive?"
        )
    with showing_progress() as on_progress:
        kv.admin.recover_from_archive(
            common.name, start_timeout_s=common.timeout or USE_DEFAULT, on_progress=on_progress
        ).close()


def _recover_from_member(common: Common, member: int, yes: bool, options: Mapping[str, Any]) -> None:
    plan = kv.admin.plan_recovery(common.name, member, data_dir=options["data_dir"])
    rows = [
        {column: getattr(each, column) for column in HOLDING_COLUMNS} | {"error": each.problem}
        for each in plan.holdings
    ]
    say(rows_text(rows, "table", (*HOLDING_COLUMNS, "error")))
    for risk in plan.risks():
        say(f"- {risk}")
    if not yes:
        confirm(
            f"The other members will never be able to rejoin. Rebuild store {common.name!r} from the data of member "
            f"{member}?"
        )
    with showing_progress() as on_progress:
        kv.admin.recover(
            plan,
            force_new_cluster=True,
            data_dir=options["data_dir"],
            **archive_arguments(options),
            config=kv.Config(allow_unsafe_data_dir=True) if options["allow_unsafe_data_dir"] else None,
            start_timeout_s=common.timeout or USE_DEFAULT,
            on_progress=on_progress,
        ).close()


def _wait_for_members(common: Common) -> None:
    """Waits until all members vote: a restored store starts with one voter. After a timeout the keeper continues."""
    try:
        with showing_progress() as on_progress:
            kv.membership(common.name).wait_for_all(timeout_s=common.timeout or USE_DEFAULT, on_progress=on_progress)
    except MembershipError as late:
        say(
            "The store accepts requests, but not all members have joined yet. They will join automatically; until "
            f"then, the store may not survive the loss of a member. Details: {late}"
        )


# -- progress ----------------------------------------------------------------------------------------------------------


def _restore(common: Common, path: str, arguments: dict[str, Any]) -> int:
    """Restores the store from the backup at `path`, and returns the size of its state in bytes."""
    done_bytes = total_bytes = 0

    def advance(more_bytes: int) -> None:
        nonlocal done_bytes
        done_bytes += more_bytes
        on_progress(f"restoring from the backup: {done_bytes / MIB:.1f} of {total_bytes / MIB:.1f} MiB")

    def verified(state_bytes: int) -> None:
        nonlocal done_bytes, total_bytes
        done_bytes, total_bytes = 0, state_bytes
        advance(0)

    with showing_progress() as on_progress, unlogged(STARTED):
        on_progress("verifying the backup")
        kv.admin.restore_snapshot(
            path, common.name, **arguments, verified=verified, progress=advance, on_progress=on_progress
        ).close()
    return total_bytes
