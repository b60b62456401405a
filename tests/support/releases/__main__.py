"""Writes this release's data: one store in two generations, which ends in a crash. It takes about a minute."""

from __future__ import annotations

import json
import logging
import os
import shutil
import signal
import tarfile
import tempfile
from pathlib import Path

import ray
from packaging.version import Version

from raft_actors import kv
from raft_actors.archive.folder import TEMPORARY
from raft_actors.cluster.caller.lifecycle import member_rows
from raft_actors.kv.protocol.encoded import ITEM
from raft_actors.kv.server.queue_entries import EntryState, is_index, parse_entry
from tests.support.releases import FOLDER, NAME, ReleaseData, guests
from tests.support.releases.replay import content_of, format_numbers, histories, history_of_backup, outcomes, vocabulary
from tests.support.releases.workload import Workload

LOG = logging.getLogger("release data")
BACKUP_ATTEMPTS = 10


def first_generation(live: ReleaseData) -> None:
    """Ends in order, and leaves only the copy."""
    with start(live) as store:
        guests.leave(store)
    kv.shutdown(NAME, delete_data=True)


def second_generation(live: ReleaseData, kept: ReleaseData) -> tuple[int, str]:
    """Leaves every kind of state in a snapshot, and every kind of command behind it. Returns an index and its state
    hash."""
    store = start(live)
    assert store.began == "restored"
    workload = Workload(store)
    workload.run("snapshot/")
    for _ in range(2):  # so much log that the copy gets a snapshot too
        store.put("padding", bytes(600_000))
    store.delete("padding")
    store.flush()
    save_backup(workload, kept)
    workload.run("log/")
    members = kv.membership(NAME)
    members.remove(members.add())
    store.flush()
    (member,) = kv.status(NAME).members
    assert member.pid is not None
    # The index must come in one answer with its hash. `last_applied` is the peer's, and leases are being renewed.
    server = member_rows(NAME, 60)[0].server
    assert server is not None
    store.flush()
    os.kill(member.pid, signal.SIGSTOP)  # its files are now as a crash would leave them
    try:
        shutil.copytree(live.data_dir / NAME / "0", kept.data_dir / NAME / "0", ignore=shutil.ignore_patterns("LOCK"))
        shutil.copytree(live.storage_path, kept.storage_path, ignore=shutil.ignore_patterns(f"{TEMPORARY}*"))
    finally:
        os.kill(member.pid, signal.SIGCONT)
    workload.close()
    kv.shutdown(NAME)
    return server["applied_index"], server["state_hash"]


def save_backup(workload: Workload, kept: ReleaseData) -> None:
    """Takes a snapshot while waiters have reservations. These last a second, which a busy machine may miss."""
    for attempt in range(BACKUP_ATTEMPTS):
        workload.reserve(f"backup {attempt}/")
        kept.backup.unlink(missing_ok=True)
        kv.admin.save_snapshot(NAME, str(kept.backup))
        keys = [key for block in content_of(history_of_backup(kept)).blocks for key in block.keys]
        if {parse_entry(key).state for key in keys if key.startswith(ITEM) and not is_index(key)} == set(EntryState):
            return
    raise SystemExit("no snapshot has every state of a queue's waiter: try again on a machine that is less busy")


def start(live: ReleaseData) -> kv.Client:
    archive = kv.ArchiveConfig(upload_every_s=1)
    return kv.start(NAME, members=1, data_dir=str(live.data_dir), storage_path=live.storage_path, archive=archive)


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main() -> None:
    target = FOLDER / f"{kv.__version__}.tar.xz"
    if target.exists() and not Version(kv.__version__).is_devrelease:
        raise SystemExit(f"{target.name} is the data of a release, and is never written again: raise the version first")
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        live, kept, trial = (ReleaseData(Path(folder, name)) for name in ("live", "kept", "trial"))
        kept.root.mkdir()
        ray.init(
            address="local", num_cpus=2, include_dashboard=False, object_store_memory=100 * 2**20, log_to_driver=False
        )
        try:
            first_generation(live)
            index, state_hash = second_generation(live, kept)
        finally:
            ray.shutdown()
        shutil.copytree(kept.root, trial.root)
        found = histories(trial)
        for name in ("directory", "copy", "older snapshot"):
            assert found[name].replay(until=index).state_hash.hex() == state_hash, (
                f"the {name} is not what the server applied"
            )
        facts = {"formats": format_numbers(), "vocabulary": vocabulary(), "outcomes": outcomes(found)}
        kept.facts_path.write_text(json.dumps(facts, indent=1))
        with tarfile.open(target, "w:xz") as archive:
            archive.add(kept.root, arcname=".", filter=without_owner)
    LOG.info("wrote %s; check it with pytest tests/unit/kv/test_release_data.py", target)


if __name__ == "__main__":
    main()
